//! Disks that are slow, or hang.

use crate::support::{Cluster, wait_for};
use little_raft_node::testing::NodeBuilderExt;
use little_raft_node::{Connect, NodeID};
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// Starts three nodes that call these functions before their WAL writes. Node 1 leads.
fn start(disks: [fn(); 3]) -> Cluster {
    let mut cluster = Cluster::prepare(3, None);
    for (id, disk) in (1..).zip(disks) {
        let node = cluster.builder(id).before_fsync(disk).start().unwrap();
        cluster.nodes.insert(id, node);
    }
    cluster.client().draw("a").wait().unwrap();
    cluster.client().client().transfer_leadership(1).wait().unwrap();
    cluster
}

#[test]
fn with_slow_disks_a_cluster_keeps_its_leader_and_can_elect_another() {
    static MILLISECONDS: AtomicU64 = AtomicU64::new(0);
    let disk = || thread::sleep(Duration::from_millis(MILLISECONDS.load(Ordering::Relaxed)));
    let mut cluster = start([disk, disk, disk]);
    let tickets = cluster.client().with_timeout(Duration::from_secs(60));
    assert_eq!(tickets.draw("a").wait(), Ok(2));
    let term = || tickets.client().status().wait().unwrap().nodes[&NodeID(1)].term;
    let before = term();
    MILLISECONDS.store(1500, Ordering::Relaxed);
    for number in 3..=4 {
        assert_eq!(tickets.draw("a").wait(), Ok(number));
    }
    assert_eq!(term(), before);
    cluster.halt(1);
    assert_eq!(tickets.draw("a").wait(), Ok(5));
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    static DISK: RwLock<()> = RwLock::new(());
    let cluster = start([|| drop(DISK.read()), || {}, || {}]);
    let tickets = cluster.client().with_timeout(Duration::from_secs(60));
    let _hangs = DISK.write().unwrap();
    assert_eq!(tickets.draw("a").wait(), Ok(2));
    wait_for("another leader", || cluster.nodes[&2].status().leader.filter(|id| *id != NodeID(1)));
}
