//! What the storage does after crashes, with corrupt files, on a full disk and with two processes.

mod changes;
mod corruption;
mod crashes;
mod files;
mod formats;
mod identity;
mod processes;

use little_raft::{Entry, LogId, LogUpdate, Snapshot, Storage};
use little_raft_cluster::storage::DiskStorage;
use little_raft_simulator::conformance::{Fixture, Write, check};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use tempfile::TempDir;

struct Dir(TempDir);

impl Fixture for Dir {
    type Storage = DiskStorage<Write>;

    fn open(&mut self) -> io::Result<DiskStorage<Write>> {
        Ok(DiskStorage::open(self.0.path(), files::identity())?.with_segment_size(10_000))
    }
}

#[test]
fn the_storage_conforms() {
    check(|| Dir(files::new_dir()));
}

#[test]
fn persist_needs_a_loaded_storage() {
    let dir = files::new_dir();
    let mut storage = files::open(dir.path());
    let error = storage.persist(changes::next_update(&None)).expect_err("not loaded");
    assert!(error.to_string().contains("was not loaded"), "{error}");
}

#[test]
fn nothing_is_persisted_after_a_failed_write() {
    let dir = files::new_dir();
    let mut storage = files::open(dir.path()).with_segment_size(1);
    storage.load().expect("loaded");
    storage.persist(changes::next_vote(&None)).expect("persisted");
    // The second segment cannot be created, because there is a directory with its name.
    let obstacle = dir.path().join("000000000002.segment");
    std::fs::create_dir(&obstacle).expect("created");
    let error = storage.persist(changes::next_update(&None)).expect_err("no file");
    assert!(error.to_string().contains("000000000002.segment"), "{error}");
    std::fs::remove_dir(&obstacle).expect("removed");
    let error = storage.persist(changes::next_update(&None)).expect_err("a write has failed");
    assert!(error.to_string().contains("a write has failed"), "{error}");
}

/// A type that cannot read back what it has written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteOnly {
    #[serde(skip_deserializing)]
    amount: u32,
}

#[test]
fn transitions_that_cannot_be_read_back_are_refused() {
    let dir = files::new_dir();
    let mut storage: DiskStorage<WriteOnly> =
        DiskStorage::open(dir.path(), files::identity()).expect("opened");
    storage.load().expect("loaded");
    let transitions = Arc::new(vec![WriteOnly { amount: 1 }]);
    let error = storage.persist(LogUpdate {
        term: 1,
        voted_for: None,
        base: LogId::default(),
        membership: Arc::default(),
        first: 1,
        entries: vec![Entry { term: 1, transitions, membership: None }],
        snapshot: None,
    });
    let error = error.expect_err("they could never be loaded");
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn a_snapshot_that_cannot_be_read_back_is_refused_and_the_log_stays() {
    let dir = files::new_dir();
    let open = || DiskStorage::<Write, WriteOnly>::open(&dir, files::identity()).unwrap();
    let log = LogUpdate {
        term: 1,
        voted_for: None,
        base: LogId::default(),
        membership: Arc::default(),
        first: 1,
        entries: vec![changes::entry(1, 10)],
        snapshot: None,
    };
    let mut storage = open();
    storage.load().expect("loaded");
    storage.persist(log.clone()).expect("persisted");

    let data = WriteOnly { amount: 3 };
    let snapshot = Snapshot { last_included_index: 1, last_included_term: 1, data };
    let base = snapshot.last();
    let snapshot = Some(snapshot);
    let compaction = LogUpdate { base, first: 2, entries: Vec::new(), snapshot, ..log.clone() };
    assert_eq!(storage.persist(compaction).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    drop(storage);
    assert_eq!(open().load().expect("loaded"), Some(log));
}

#[test]
fn types_can_change_and_a_compacted_transition_can_be_deleted() {
    #[derive(Clone, Serialize, Deserialize)]
    enum Old {
        Toggle,
        Deposit(u32),
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Deposit(i64),
        Charge(i64),
    }

    let dir = files::new_dir();
    let persist = |update| {
        let mut storage = DiskStorage::<Old>::open(&dir, files::identity()).unwrap();
        storage.load().unwrap();
        storage.persist(update).unwrap();
    };
    let entry = |old| Entry { term: 1, transitions: Arc::new(vec![old]), membership: None };
    let log = LogUpdate {
        term: 1,
        voted_for: None,
        base: LogId::default(),
        membership: Arc::default(),
        first: 1,
        entries: vec![entry(Old::Toggle), entry(Old::Deposit(100))],
        snapshot: None,
    };
    persist(log.clone());
    assert_eq!(DiskStorage::<New>::read(&dir).unwrap_err().kind(), io::ErrorKind::InvalidData);

    let snapshot = Snapshot { last_included_index: 1, last_included_term: 1, data: Vec::new() };
    let base = snapshot.last();
    persist(LogUpdate { base, first: 3, entries: Vec::new(), snapshot: Some(snapshot), ..log });
    let loaded = DiskStorage::<New>::read(&dir).unwrap().unwrap();
    assert_eq!(*loaded.entries[0].transitions, [New::Deposit(100)]);
}

#[cfg(unix)]
#[test]
fn only_the_owner_can_read_the_files() {
    use std::os::unix::fs::PermissionsExt;

    let parent = test_support::dir_in_memory();
    let dir = parent.path().join("new");
    files::create(&dir).unwrap();
    let mut storage = files::open(&dir);
    storage.load().unwrap();
    // Enough updates for a snapshot and several segments.
    for count in 0..40 {
        storage.persist(changes::next_update(&changes::persisted_after(count))).unwrap();
    }
    // While the storage is open, another thread deletes its old files.
    drop(storage);
    let paths = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
    for path in paths.chain([dir.clone()]) {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
    }
}
