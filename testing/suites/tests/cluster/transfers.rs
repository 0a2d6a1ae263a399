//! Snapshots that take many packets.

use crate::proxy::proxy;
use crate::rows::*;
use crate::support::*;
use little_raft_cluster::health::SnapshotTask;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Handle, Host};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

const MIB: usize = 1 << 20;
/// The size of the store, in rows of a MiB.
const ROWS: usize = 32;

/// A lone leader with a large store, and a second host behind a proxy.
struct Setup {
    group: Group,
    leader: Handle<Rows>,
    proxy: String,
    /// How many bytes the proxy has got for the second host.
    sent: Arc<AtomicUsize>,
}

impl Setup {
    /// The proxy calls `harm` with the offset of each chunk in the stream, and the chunk itself.
    fn new(harm: impl Fn(usize, &mut Vec<u8>) + Send + Sync + 'static) -> Setup {
        let mut group = Group::new(1, 1, true);
        group.disks.config.snapshot_bytes = usize::MAX;
        group.disks.config.consistency_check_interval = None;
        let [leader] = group.bootstrap();
        for _ in 0..ROWS - 2 {
            leader.submit("x".repeat(MIB)).wait().unwrap();
        }
        write_and_compact(&leader);
        Setup::with(group, leader, harm)
    }

    fn with(
        group: Group, leader: Handle<Rows>,
        harm: impl Fn(usize, &mut Vec<u8>) + Send + Sync + 'static,
    ) -> Setup {
        let sent = Arc::new(AtomicUsize::new(0));
        let counter = sent.clone();
        let filter =
            move |_, bytes: &mut Vec<u8>| harm(counter.fetch_add(bytes.len(), SeqCst), bytes);
        let proxy = proxy(group.disks.address(2).into(), Arc::new(filter));
        Setup { group, leader, proxy, sent }
    }

    fn start_follower(&self) -> Handle<Rows> {
        let disks = &self.group.disks;
        let transport = Transport::tcp_at(disks.address(2));
        let host = Host::open_with(disks.dir(2), CLUSTER, &self.proxy, transport).unwrap();
        host.start("main", disks.config.clone(), self.group.machine(2).open()).unwrap()
    }
}

#[test]
fn a_transfer_ends_although_no_connection_lasts_long_enough_for_it() {
    const LIFETIME: usize = 12 * MIB;
    let setup = Setup::new(|before, bytes| {
        // A frame with a wrong checksum makes its receiver hang up.
        if before / LIFETIME != (before + bytes.len()) / LIFETIME {
            bytes[0] ^= 1;
        }
    });
    let follower = setup.start_follower();
    insist(|| setup.leader.add_learner(&setup.proxy).wait());
    assert_eq!(rows_at(&follower), ROWS);
    assert_eq!(setup.group.machine(2).restore.calls(), 1);
}

#[test]
fn a_transfer_is_not_restarted_by_later_snapshots() {
    let gate = Arc::new(Mutex::new(()));
    let proxys_gate = gate.clone();
    let setup = Setup::new(move |before, _| {
        if before > 4 * MIB {
            drop(proxys_gate.lock());
        }
    });
    let gate = gate.lock();
    let follower = setup.start_follower();
    insist(|| setup.leader.add_learner(&setup.proxy).wait());
    wait_until("the transfer", || setup.sent.load(SeqCst) > 4 * MIB);
    write_and_compact(&setup.leader);
    drop(gate);
    assert_eq!(rows_at(&follower), ROWS + 2);
    assert_eq!(setup.group.machine(2).restore.calls(), 1);
}

#[test]
fn a_transfer_shows_its_progress_and_goes_on_after_a_restart_of_the_follower() {
    const HELD_AT: usize = 24 * MIB;
    let gate = Arc::new(Mutex::new(()));
    let proxys_gate = gate.clone();
    let setup = Setup::new(move |before, _| {
        if before > HELD_AT {
            drop(proxys_gate.lock());
        }
    });
    let gate = gate.lock();
    let follower = setup.start_follower();
    insist(|| setup.leader.add_learner(&setup.proxy).wait());
    for (replica, task) in [
        (&follower, SnapshotTask::Receiving),
        (&setup.leader, SnapshotTask::Sending(follower.id())),
    ] {
        wait_until("most of the snapshot", || {
            let mut progress = replica.health().progress.into_iter().filter(|it| it.task == task);
            progress.any(|it| it.bytes as usize > HELD_AT - 2 * MIB && it.total > Some(it.bytes))
        });
    }
    drop(follower);
    drop(gate);
    let follower = setup.start_follower();
    assert_eq!(rows_at(&follower), ROWS);
    let sent = setup.sent.load(SeqCst);
    assert!(sent < ROWS * MIB + HELD_AT * 2 / 3, "{sent} bytes were sent");
    wait_until_eq(
        || (setup.leader.health().progress, follower.health().progress),
        (vec![], vec![]),
    );
}

/// A follower misses some MiB of writes that leave nothing behind, while the store has `data` MiB.
/// Returns how many bytes it is then sent, and how many snapshots it restores.
fn cost_of_absence(
    keeps_position: bool, snapshot_bytes: usize, data: usize, missed: usize,
) -> (usize, usize) {
    let mut group = Group::new(1, 1, keeps_position);
    group.disks.config.snapshot_bytes = snapshot_bytes;
    group.disks.config.catch_up_bytes = 512 * MIB;
    let [leader] = group.bootstrap();
    let mut setup = Setup::with(group, leader, |_, _| ());
    let write = |text: &str, count| {
        (0..count).for_each(|_| _ = setup.leader.submit(text.repeat(MIB)).wait().unwrap())
    };
    let follower = setup.start_follower();
    insist(|| setup.leader.add_learner(&setup.proxy).wait());
    write("x", data);
    assert_eq!(rows_at(&follower), data);
    drop(follower);
    write("#", missed);
    // What the leader keeps for the follower also survives a restart.
    drop(setup.leader);
    setup.leader = setup.group.start(1);
    assert_eq!(rows_at(&setup.leader), data);

    setup.sent.store(0, SeqCst);
    let restore = &setup.group.machine(2).restore;
    let usual_restores = restore.calls() + usize::from(!keeps_position);
    assert_eq!(rows_at(&setup.start_follower()), data);
    (setup.sent.load(SeqCst), restore.calls() - usual_restores)
}

#[test]
fn catching_up_costs_the_smaller_of_the_log_and_a_snapshot() {
    for (keeps_position, snapshot_bytes) in [(true, MIB), (true, 64 * MIB), (false, MIB)] {
        for (data, missed) in [(3, 8), (8, 5)] {
            let (sent, _) = cost_of_absence(keeps_position, snapshot_bytes, data, missed);
            assert!(
                sent < data.min(missed) * MIB / 4 * 5,
                "{sent} bytes for {data} or {missed} MiB, {keeps_position}"
            );
        }
    }
}

#[test]
fn a_follower_that_is_a_few_megabytes_behind_gets_the_log() {
    for keeps_position in [false, true] {
        let (_, restores) = cost_of_absence(keeps_position, 0, 0, 3);
        assert_eq!(restores, 0);
    }
}
