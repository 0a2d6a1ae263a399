//! A store with transactions and a running digest: how commands share a commit, and what if it fails.

use crate::rows::Method;
use crate::support::*;
use little_raft_cluster::backup::{Recovery, inspect, recover};
use little_raft_cluster::store::Scan;
use little_raft_cluster::{Batch, Error, Handle, Position, SnapshotWriter, Store, StoreResult};
use parking_lot::Mutex;
use std::io::Read;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};

/// As with LMDB through heed 0.23, whose keys have at most 511 bytes.
const MAX_KEY_BYTES: usize = 511;

#[derive(Clone, Default)]
struct Keys {
    disk: Arc<Mutex<Disk>>,
    command: Arc<Method>,
    commit: Arc<Method>,
    takes_any_key: bool,
}

#[derive(Default)]
struct Disk {
    keys: Vec<String>,
    /// It serves as the running digest.
    count: u64,
    position: Option<Position>,
}

impl Keys {
    fn all(&self) -> Vec<String> {
        self.disk.lock().keys.clone()
    }
}

impl Store for Keys {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let mut changes = Vec::new();
        let position = batch.for_each(|key, _| {
            changes.push(key);
            self.command.pass()
        })?;
        self.commit.pass()?;
        if !self.takes_any_key && changes.iter().any(|key| key.len() > MAX_KEY_BYTES) {
            return Err("a key is too long".into());
        }
        let mut disk = self.disk.lock();
        disk.count += changes.len() as u64;
        disk.keys.extend(changes);
        disk.position = Some(position);
        Ok(())
    }

    fn sync(&mut self) -> StoreResult<()> {
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let store = self.clone();
        SnapshotWriter::borrowing(move |freeze| {
            // Like many a read transaction, this cannot move to another thread.
            let view = Rc::new(store.all());
            Ok(serde_json::to_writer(freeze.done(), &*view)?)
        })
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut disk = self.disk.lock();
        disk.keys = serde_json::from_reader(from)?;
        disk.count = disk.keys.len() as u64;
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.disk.lock().position)
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(Some(self.disk.lock().count))
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        let store = self.clone();
        let scan = Scan::borrowing(move |freeze| {
            let view = store.all();
            freeze.done();
            Ok(view.len() as u64)
        });
        scan.map(Some)
    }

    fn name_of(_: &String) -> Option<&'static str> {
        Some("insert")
    }
}

/// Nothing but the test's own commands causes a commit on these.
fn quiet_disks(voters: usize) -> Disks {
    let mut disks = Disks::new(voters, 0);
    disks.config.snapshot_bytes = usize::MAX;
    disks.config.consistency_check_interval = Some(100 * DEADLINE);
    disks.config.call_timeout = DEADLINE;
    disks
}

fn start_with_a_key<const N: usize>(disks: &Disks) -> ([Keys; N], [Handle<Keys>; N]) {
    let stores: [Keys; N] = std::array::from_fn(|_| Keys::default());
    let replicas = std::array::from_fn(|i| disks.try_start(i + 1, stores[i].clone()).unwrap());
    replicas[0].submit("first".into()).wait().unwrap();
    replicas.iter().for_each(|replica| insist(|| replica.read(|_| ()).wait()));
    (stores, replicas)
}

#[test]
fn entries_that_wait_for_the_store_share_a_commit_and_nobody_is_answered_before_it() {
    let disks = quiet_disks(1);
    let ([store], [replica]) = start_with_a_key(&disks);
    let commits = store.commit.calls();
    let gate = store.commit.gate.lock();
    let mut calls = Vec::new();
    // Until the store has applied some, a replica sends no more commands than these.
    for _ in 0..32 {
        let index = replica.status().unwrap().commit;
        calls.push(replica.submit("key".into()));
        wait_for_status(&replica, |status| status.commit > index);
    }
    assert!(!format!("{calls:?}").contains("is_done: true"));
    drop(gate);
    calls.into_iter().for_each(|call| call.wait().unwrap());
    // Two would do, but a batch also ends if its thread has been kept waiting.
    assert!(store.commit.calls() - commits < 16);
}

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn a_read_that_is_never_polled_again_holds_up_no_write() {
    let disks = quiet_disks(1);
    let ([store], [replica]) = start_with_a_key(&disks);
    let mut forgotten = replica.read_at(replica.bookmark(), Keys::all);
    let commits = store.commit.calls();
    let gate = store.commit.gate.lock();
    let second = replica.submit("second".into());
    wait_until("the commit", || store.commit.calls() > commits);
    assert!(poll(&mut forgotten).is_pending());
    drop(gate);
    second.wait().unwrap();
    replica.submit("third".into()).wait().unwrap();
    assert_eq!(forgotten.wait().unwrap(), ["first", "second", "third"]);
}

/// Puts a bad key between good ones in one entry, and lets the replica fail twice.
fn fail_a_commit(disks: &Disks) -> Keys {
    let ([store], [replica]) = start_with_a_key(disks);
    let (is_held, held) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    replica.observe_log_writes(move |_| _ = (is_held.send(()), released.recv()));
    let _before = replica.submit("a".into());
    held.recv().unwrap();
    let calls = ["b", &"k".repeat(600), "c"].map(|key| replica.submit(key.into()));
    drop(release);
    for call in calls {
        assert_eq!(call.wait(), Err(Error::OutcomeUnknown));
    }
    replica.wait_until_stopped().unwrap_err();
    drop(replica);
    disks.try_start(1, store.clone()).and_then(|it| it.wait_until_stopped()).unwrap_err();
    store
}

#[test]
fn a_failed_commit_is_not_acknowledged_and_the_restart_blames_the_right_command() {
    let disks = quiet_disks(1);
    let store = fail_a_commit(&disks);
    let fatal = inspect(disks.dir(1), "main").unwrap().unwrap().fatal_command.unwrap();
    assert_eq!((fatal.number, fatal.name.as_deref()), (2, Some("insert")));
    let recovery = Recovery::from_quorum().before_fatal_command();
    let recovered = recover([disks.dir(1)], "main", recovery, |_| Ok(store.clone())).unwrap();
    assert_eq!(recovered.state.all(), ["first", "a", "b"]);
}

#[test]
fn a_store_goes_on_in_the_middle_of_an_entry_once_it_is_mended() {
    let disks = quiet_disks(1);
    let mended = Keys { takes_any_key: true, ..fail_a_commit(&disks) };
    let keys = disks.try_start(1, mended).unwrap().read(Keys::all).wait().unwrap();
    assert_eq!(keys, ["first", "a", "b", &"k".repeat(600), "c"]);
}

#[test]
fn a_command_that_is_stuck_is_named() {
    let disks = quiet_disks(1);
    let ([store], [replica]) = start_with_a_key(&disks);
    let _gate = store.command.gate.lock();
    let _call = replica.submit("key".into());
    wait_until("its name", || replica.health().reason.contains("`insert` has not returned"));
}

#[test]
fn a_store_that_has_lost_a_row_behind_its_digest_is_found_after_a_start() {
    let disks = Disks::new(3, 0).calm();
    let (stores, [_first, _second, third]) = start_with_a_key(&disks);
    third.snapshot().wait().unwrap();
    drop(third);
    stores[2].disk.lock().keys.clear();
    wait_until_diverged(&disks.try_start(3, stores[2].clone()).unwrap());
}

#[test]
fn a_store_that_has_lost_a_row_behind_its_digest_is_found_on_request() {
    let disks = quiet_disks(3).calm();
    let (stores, [first, _second, third]) = start_with_a_key(&disks);
    wait_for_agreement(&first);
    stores[2].disk.lock().keys.clear();
    insist(|| first.check_consistency().wait());
    wait_until_diverged(&third);

    // Its stored digest still matches the agreed one.
    drop(third);
    let third = disks.try_start(3, stores[2].clone()).unwrap();
    assert!(matches!(third.read(|_| ()).wait(), Err(Error::Diverged { .. })));
}
