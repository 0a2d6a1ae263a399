//! A node's metrics registry.

use crate::directory::GROUP;
use little_raft_admin::Reporter;
use little_raft_cluster::health::{Health, Histogram};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The registry of one node. Nodes that share a process, as in `kv demo`, each have their own.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Arc<PrometheusRecorder>,
    /// Turns the library's health report into its usual metrics.
    library: Arc<Mutex<Reporter>>,
    /// When this node last sent a whole backup, since its start.
    last_backup: Arc<Mutex<Option<Instant>>>,
}

impl Metrics {
    pub(crate) fn new() -> io::Result<Metrics> {
        let builder =
            PrometheusBuilder::new().set_buckets(&Histogram::BOUNDS).map_err(io::Error::other)?;
        Ok(Metrics {
            registry: Arc::new(builder.build_recorder()),
            library: Arc::default(),
            last_backup: Arc::default(),
        })
    }

    /// Runs `register` so that the metrics it creates end up in this registry.
    pub(crate) fn scope<T>(&self, register: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(&*self.registry, register)
    }

    /// Updates the library's metrics. We call `health` under our lock, because counts that arrive out
    /// of order would look like a restart.
    pub(crate) fn report(&self, health: impl FnOnce() -> Option<Health>) {
        let mut reporter = crate::lock(&self.library);
        let mut health = health();
        if let Some((health, at)) = health.as_mut().zip(*crate::lock(&self.last_backup)) {
            health.gauges.insert("little_raft_backup_age_seconds".into(), at.elapsed().as_secs());
        }
        self.scope(|| reporter.update(&health.map(|it| (GROUP.into(), it)).into_iter().collect()));
    }

    /// Takes note of a backup that a client has received to its end.
    pub(crate) fn on_backup(&self) {
        *crate::lock(&self.last_backup) = Some(Instant::now());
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
