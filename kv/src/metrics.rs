//! A node's metrics registry.

use little_raft_admin::Gauges;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use std::io;
use std::sync::{Arc, Mutex};

/// The bucket boundaries of all histograms, in seconds. They include the thresholds of etcd's
/// alerts.
const BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The registry of one node. Nodes that share a process, as in `kv demo`, each have their own.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Arc<PrometheusRecorder>,
    /// Turns the library's health report into its usual metrics.
    pub(crate) library: Arc<Mutex<Gauges>>,
}

impl Metrics {
    pub(crate) fn new() -> io::Result<Metrics> {
        let builder = PrometheusBuilder::new().set_buckets(&BUCKETS).map_err(io::Error::other)?;
        Ok(Metrics { registry: Arc::new(builder.build_recorder()), library: Arc::default() })
    }

    /// Runs `register` so that the metrics it creates end up in this registry.
    pub(crate) fn scope<T>(&self, register: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(&*self.registry, register)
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
