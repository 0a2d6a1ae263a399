//! The replicas of a `TestCluster` run what those of a `Host` run.

use crate::support::{Disks, calm, wait_until};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Batch, Handle, SnapshotWriter, Store, StoreResult};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

/// A store without data, which counts what its replica asks of it. Clones share their counts.
#[derive(Clone, Default)]
struct Spy {
    commands: Arc<AtomicUsize>,
    space_estimates: Arc<AtomicUsize>,
}

impl Store for Spy {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        batch.for_each(|(), _term| {
            self.commands.fetch_add(1, SeqCst);
            Ok(())
        })?;
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        Ok(SnapshotWriter::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn Read) -> StoreResult<()> {
        Ok(())
    }

    fn snapshot_space(&self) -> Option<u64> {
        self.space_estimates.fetch_add(1, SeqCst);
        Some(0)
    }
}

/// A cluster of one replica, which takes no snapshots while it runs.
fn cluster_of(spy: &Spy) -> TestCluster<Spy> {
    let mut config = calm(1);
    config.snapshot_bytes = usize::MAX;
    config.consistency_check_interval = None;
    let spy = spy.clone();
    TestCluster::start_with(config, move |_| Ok(spy.clone())).without_audit()
}

#[test]
fn a_test_cluster_looks_after_its_store_and_its_files_as_a_host_does() {
    let check = |replica: &Handle<Spy>, spy: &Spy| {
        replica.submit(()).wait().unwrap();
        wait_until("a call of `snapshot_space`", || spy.space_estimates.load(SeqCst) > 0);
        wait_until("a log in files", || replica.health().log_bytes > Some(0));
    };
    let disks = Disks::new(1, 0);
    let on_host = Spy::default();
    check(&disks.try_start(1, on_host.clone()).unwrap(), &on_host);
    let in_test = Spy::default();
    check(cluster_of(&in_test).replica(1), &in_test);
}

#[test]
fn a_stop_saves_the_state_and_a_crash_does_not() {
    let spy = Spy::default();
    let mut cluster = cluster_of(&spy);
    cluster.submit(()).unwrap();
    cluster.restart(1);
    assert_eq!(cluster.read(|spy| spy.commands.load(SeqCst)), Ok(2));

    assert!(cluster.replica(1).stop().unwrap().has_saved);
    cluster.restart(1);
    assert_eq!(cluster.read(|spy| spy.commands.load(SeqCst)), Ok(2));
}
