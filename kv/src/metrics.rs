//! A node's metrics registry. It collects the library's metrics and kv's own, and renames or
//! duplicates those that etcd's dashboards know under another name.

use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use std::io;
use std::sync::Arc;

/// The bucket boundaries of all histograms, in seconds. They include the thresholds of etcd's
/// alerts.
const BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// etcd calls a request slow if it takes longer than this, in seconds.
const SLOW: f64 = 0.1;

/// The registry of one node. Nodes that share a process, as in `kv demo`, each have their own.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Arc<PrometheusRecorder>,
}

/// One of the library's histograms that we also report under etcd's name.
struct Aliased {
    original: Histogram,
    alias: Histogram,
    /// Counts the samples above [`SLOW`].
    slow: Counter,
}

impl Metrics {
    pub(crate) fn new() -> io::Result<Metrics> {
        let builder = PrometheusBuilder::new().set_buckets(&BUCKETS).map_err(io::Error::other)?;
        let metrics = Metrics { registry: Arc::new(builder.build_recorder()) };
        // The node's threads register a few metrics later, outside any `scope`. Those go to the
        // global recorder, which is the first registry created in this process.
        let _ = metrics::set_global_recorder(metrics.clone());
        Ok(metrics)
    }

    /// Runs `register` so that the metrics it creates end up in this registry.
    pub(crate) fn scope<T>(&self, register: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(self, register)
    }

    /// Renders all metrics in Prometheus' text format.
    pub(crate) fn render(&self) -> String {
        self.registry.handle().render()
    }

    /// Sorts the samples into their buckets. Without this, they pile up until the next scrape.
    pub(crate) fn run_upkeep(&self) {
        self.registry.handle().run_upkeep();
    }
}

impl Recorder for Metrics {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.registry.describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.registry.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.registry.describe_histogram(key, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let (name, label) = match key.name() {
            "little_raft_peer_sent_bytes_total" => ("etcd_network_peer_sent_bytes_total", "To"),
            "little_raft_peer_received_bytes_total" => {
                ("etcd_network_peer_received_bytes_total", "From")
            }
            _ => return self.registry.register_counter(key, metadata),
        };
        let member = key.labels().find(|label| label.key() == "member");
        let id: usize = member.and_then(|member| member.value().parse().ok()).unwrap_or_default();
        let renamed = Key::from_parts(name, &[(label, format!("{id:x}"))]);
        self.registry.register_counter(&renamed, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.registry.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        let original = self.registry.register_histogram(key, metadata);
        let alias = match key.name() {
            "little_raft_wal_fsync_duration_seconds" => "etcd_disk_wal_fsync_duration_seconds",
            "little_raft_commit_duration_seconds" => "etcd_disk_backend_commit_duration_seconds",
            _ => return original,
        };
        let slow = match key.name() {
            "little_raft_commit_duration_seconds" => self
                .register_counter(&Key::from_static_name("etcd_server_slow_apply_total"), metadata),
            _ => Counter::noop(),
        };
        let alias = self.registry.register_histogram(&Key::from_static_name(alias), metadata);
        Histogram::from_arc(Arc::new(Aliased { original, alias, slow }))
    }
}

impl HistogramFn for Aliased {
    fn record(&self, value: f64) {
        self.original.record(value);
        self.alias.record(value);
        self.slow.increment(u64::from(value > SLOW));
    }
}
