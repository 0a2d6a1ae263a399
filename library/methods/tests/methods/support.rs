//! A cluster on the loopback interface. The tests of `little_raft_sqlite` use it too.

#![allow(dead_code)] // No test binary needs all of it.

use little_raft_cluster::backup;
use little_raft_cluster::health::Phase;
use little_raft_cluster::transport::Transport;
use little_raft_methods::{Config, Host, Replicated, Service, ServiceStore};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;
use test_support::free_address;
pub use test_support::wait_for;

/// A generous timeout, for very busy machines.
const PATIENCE: Duration = Duration::from_secs(60);

/// Its nodes are numbered from 0.
pub struct Cluster {
    pub dir: TempDir,
    pub config: Config,
}

impl Cluster {
    pub fn new(count: usize) -> Cluster {
        let mut config = Config::new((0..count).map(|_| free_address())).bootstrapping();
        config.call_timeout = PATIENCE;
        config.consistency_check_interval = Some(Duration::from_millis(500));
        Cluster { dir: TempDir::new().unwrap(), config }
    }

    pub fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    pub fn start<S: Service>(&self, id: usize) -> Replicated<S> {
        self.start_with(id, |store| store)
    }

    pub fn start_all<S: Service, const COUNT: usize>(&self) -> [Replicated<S>; COUNT] {
        std::array::from_fn(|id| self.start(id))
    }

    pub fn start_with<S: Service>(
        &self, id: usize, adjust: impl FnOnce(ServiceStore<S>) -> ServiceStore<S>,
    ) -> Replicated<S> {
        let host = Host::open(self.path(id), "test", &self.config.seeds[id]).unwrap();
        let store = adjust(ServiceStore::open(host.dir().join("state/main")).unwrap());
        let start = |config, store| host.start("main", config, store);
        Replicated::start_with(self.config.clone(), store, start).unwrap()
    }

    /// Starts one more node, which asks to become a voter. `config` must have had `joining()` since
    /// the members started.
    pub fn join<S: Service>(&mut self) -> Replicated<S> {
        self.config.seeds.push(free_address());
        self.start(self.config.seeds.len() - 1)
    }

    /// Restarts a node that has caught up with another release, and waits until it serves.
    pub fn upgrade<Old: Service, New: Service>(&self, old: Replicated<Old>) -> Replicated<New> {
        let id = self.config.seeds.iter().position(|it| it == old.handle().address()).unwrap();
        let _ = old.handle().read_barrier().wait();
        drop(old);
        let new = self.start(id);
        wait_for_phase(&new, Phase::Serving);
        new
    }

    /// Returns a new cluster of one node, which has the data of a backup.
    pub fn restore<S: Service>(backup: &Path) -> (Cluster, Replicated<S>) {
        let mut cluster = Cluster::new(1);
        cluster.config = cluster.config.restoring();
        let node = cluster.start_with(0, |mut store| {
            backup::restore(backup, &mut store).unwrap();
            store
        });
        (cluster, node)
    }
}

/// Starts a lone node. Its address is a part of its data, and its clock stands still, or the
/// idempotency keys in the fixtures would expire.
pub fn start_for_fixtures<S: Service>(dir: &Path, backup: Option<&Path>) -> Replicated<S> {
    let transport = Transport::tcp_at("127.0.0.1:0");
    let host = Host::open_with(dir, "fixtures", "node:7000", transport).unwrap();
    let mut store = ServiceStore::open(dir.join("state")).unwrap();
    let mut config = Config::new(["node:7000"]).bootstrapping();
    config.call_timeout = PATIENCE;
    if let Some(backup) = backup {
        backup::restore(backup, &mut store).unwrap();
        config = config.restoring();
    }
    let store = store.with_clock(|| UNIX_EPOCH + Duration::from_secs(1_800_000_000));
    Replicated::start_with(config, store, |config, it| host.start("main", config, it)).unwrap()
}

pub fn make_leader<S: Service>(node: &Replicated<S>) {
    let transfer = || node.handle().transfer_leadership(node.handle().address()).wait().ok();
    wait_for("the transfer", transfer);
}

pub fn wait_for_warning<S: Service>(node: &Replicated<S>, text: &str) {
    wait_for(text, || node.handle().health().warnings.into_iter().find(|it| it.contains(text)));
}

pub fn wait_for_phase<S: Service>(node: &Replicated<S>, phase: Phase) {
    wait_for(&phase.to_string(), || (node.handle().health().phase == phase).then_some(()));
}

/// This only works for a release that raises the version.
pub fn wait_until_enabled<S: Service>(node: &Replicated<S>) {
    wait_for("the version", || (node.version() == S::VERSION).then_some(()));
}

pub fn gauge<S: Service>(node: &Replicated<S>, name: &str) -> u64 {
    node.handle().health().gauges[&format!("little_raft_{name}")]
}
