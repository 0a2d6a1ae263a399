//! A node's metrics registry.

use crate::directory::GROUP;
use little_raft_admin::metrics_of;
use little_raft_cluster::health::{Health, Histogram};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The registry of one node. Nodes that share a process, as in `kv demo`, each have their own.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Arc<PrometheusRecorder>,
    /// When this node last sent a whole backup, since its start.
    last_backup: Arc<Mutex<Option<Instant>>>,
}

impl Metrics {
    pub(crate) fn new() -> io::Result<Metrics> {
        let builder =
            PrometheusBuilder::new().set_buckets(&Histogram::BOUNDS).map_err(io::Error::other)?;
        Ok(Metrics { registry: Arc::new(builder.build_recorder()), last_backup: Arc::default() })
    }

    /// Runs `register` so that the metrics it creates end up in this registry.
    pub(crate) fn scope<T>(&self, register: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(&*self.registry, register)
    }

    /// Takes note of a backup that a client has received to its end.
    pub(crate) fn on_backup(&self) {
        *crate::lock(&self.last_backup) = Some(Instant::now());
    }

    /// Renders all metrics in Prometheus' text format. The library's are computed from `health`.
    pub(crate) fn render(&self, mut health: Health) -> String {
        if let Some(at) = *crate::lock(&self.last_backup) {
            health.gauges.insert("little_raft_backup_age_seconds".into(), at.elapsed().as_secs());
        }
        self.registry.handle().render() + &metrics_of(&[(GROUP.into(), health)].into())
    }

    /// Sorts the samples into their buckets. Without this, they pile up until the next scrape.
    pub(crate) fn run_upkeep(&self) {
        self.registry.handle().run_upkeep();
    }
}
