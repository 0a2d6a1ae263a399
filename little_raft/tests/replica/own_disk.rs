//! A state machine that keeps its state on a disk of its own.

use crate::support::*;
use crossbeam_channel::{bounded, never};
use little_raft::{Body, Entry, LogId, Message, Snapshot, Storage};
use little_raft_simulator::initial_membership;
use std::io::{self, ErrorKind};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// A follower that has two committed entries, `[1, 2, 3]` and `[4, 5]`. Its time slice ended when
/// it called `method`, and its storage fails at the next write. We run that first iteration by hand,
/// because the timer decides where a slice ends in `start`.
fn paused_follower(user: &Arc<Mutex<User>>, method: &'static str) -> TestReplica {
    // One call persists the entries, and the other is for `start` to load them.
    let storage = TestStorage { memory: Memory::default(), user: user.clone(), successes: 2 };
    let mut replica = new_replica(user).joining().with_storage(storage);
    let entry = |numbers: &[usize]| {
        let transitions = Arc::new(numbers.iter().copied().map(Write).collect());
        Entry { term: 1, transitions, membership: None }
    };
    let entries = vec![entry(&[1, 2, 3]), entry(&[4, 5])];
    let body = Body::Append { prev: LogId::default(), entries, commit: 2, sent_at: Duration::ZERO };
    let alarm = Arc::new(AtomicBool::new(false));
    lock(user).inbox.push(Message::new(2, 1, 1, body));
    lock(user).event = Some((method, Event::Ring(alarm.clone())));
    replica.iterate(true, || false, &alarm).unwrap();
    replica
}

/// Runs a replica that finds `body` in its inbox, from the leader of a new term.
fn start_with(replica: TestReplica, user: &Mutex<User>, body: TestBody) -> io::Result<()> {
    let (notify, recv_msg) = bounded(1);
    lock(user).inbox.push(Message::new(3, 1, 2, body));
    notify.send(()).unwrap();
    replica.start(recv_msg, never())
}

#[track_caller]
fn assert_has_only_the_first_entry(user: &Mutex<User>) {
    let user = lock(user);
    assert_eq!(user.written, [1, 2, 3]);
    assert_eq!(user.applied_index, 1);
}

#[test]
fn a_halt_finishes_the_half_applied_entry_and_no_other() {
    let user = Arc::default();
    let replica = paused_follower(&user, "apply_transition");
    assert_eq!(lock(&user).written, [1]);
    lock(&user).halt = true;
    replica.start(never(), never()).unwrap();
    assert_has_only_the_first_entry(&user);
}

#[test]
fn a_halt_between_entries_applies_nothing() {
    let user = Arc::default();
    let replica = paused_follower(&user, "register_applied_index");
    lock(&user).halt = true;
    replica.start(never(), never()).unwrap();
    assert_has_only_the_first_entry(&user);
}

/// The snapshot has replaced the log in memory, but the state machine must not see it, because it
/// is not durable.
#[test]
fn a_snapshot_that_cannot_be_persisted_leaves_no_entry_half_applied() {
    let user = Arc::default();
    let replica = paused_follower(&user, "apply_transition");
    let snapshot = Snapshot { last_included_index: 9, last_included_term: 2, data: vec![] };
    let membership = Arc::new(initial_membership([2, 3]));
    let body = Body::InstallSnapshot { snapshot, membership, sent_at: Duration::ZERO };
    let error = start_with(replica, &user, body).expect_err("the disk is full");
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    assert_has_only_the_first_entry(&user);
}

#[test]
fn a_failed_storage_finishes_the_half_applied_entry_and_no_other() {
    let user = Arc::default();
    let replica = paused_follower(&user, "apply_transition");
    // The heartbeat says that both entries are committed, but its term cannot be persisted.
    let prev = LogId { term: 1, index: 2 };
    let body = Body::Append { prev, entries: vec![], commit: 2, sent_at: Duration::ZERO };
    let error = start_with(replica, &user, body).expect_err("the disk is full");
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    assert_has_only_the_first_entry(&user);
}

#[test]
fn a_poisoned_state_machine_does_not_get_the_rest_of_an_entry() {
    let user: Arc<Mutex<User>> = Arc::default();
    let replica = paused_follower(&user, "apply_transition");
    let poisoned = user.clone();
    let panic = thread::spawn(move || {
        let _guard = poisoned.lock();
        std::panic::resume_unwind(Box::new("a panic of the user"));
    });
    assert!(panic.join().is_err());
    replica.start(never(), never()).expect_err("the mutex is poisoned");
    assert_eq!(lock(&user).written, [1]);
}

#[test]
fn the_log_is_compacted_although_the_replica_restarts_often() {
    const DELTA: usize = 100;
    const STARTS: usize = 25;
    const WRITES_PER_START: usize = 39;
    let mut storage = Memory::default();
    // The user outlives its replicas, as a state on disk does.
    let user = Arc::default();
    let alarm = AtomicBool::new(false);
    for _ in 0..STARTS {
        let mut replica = new_replica(&user).with_storage(storage.clone()).with_snapshots(DELTA);
        replica.load().unwrap();
        while replica.raft.leader.is_none() {
            replica.raft.now = replica.raft.now.max(replica.raft.deadline());
            replica.iterate(false, || false, &alarm).unwrap();
        }
        lock(&user).pending.extend((1..=WRITES_PER_START).map(Write));
        replica.iterate(false, || true, &alarm).unwrap();
        // This iteration persists the snapshot, if there is one.
        replica.iterate(false, || false, &alarm).unwrap();
    }
    // With its no-op, each start applies 40 transitions, so every third one takes a snapshot.
    assert_eq!(lock(&user).written.len(), STARTS * (WRITES_PER_START + 1));
    assert_eq!(lock(&user).count("create_snapshot"), STARTS / 3);
    let stored = storage.load().unwrap().unwrap();
    let length: usize = stored.entries.iter().map(|entry| entry.transitions.len()).sum();
    assert!(length <= 2 * DELTA, "the log holds {length} transitions");
}
