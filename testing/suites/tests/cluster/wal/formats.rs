//! The files of this release and of earlier ones, and files from the future.

use super::files::{create, identity, read_files, write_files};
use little_raft::{Entry, LogId, LogUpdate, Membership, Snapshot, Storage};
use little_raft_cluster::storage::DiskStorage;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use test_support::dir_in_memory;
use test_support::fixtures;

type Update = LogUpdate<String, String>;

/// A log in which all numbers differ, so that two fields cannot change places unnoticed.
fn sample() -> Update {
    let mut membership = Membership::default();
    membership.voters.insert(1);
    membership.outgoing.insert(2);
    membership.learners.insert(3);
    let membership = Arc::new(membership);
    let transitions = Arc::new(vec!["short".into(), "more than one sector ".repeat(30)]);
    let data = "the state".into();
    LogUpdate {
        term: 7,
        voted_for: Some(4),
        base: LogId { term: 5, index: 10 },
        membership: membership.clone(),
        first: 11,
        entries: vec![Entry { term: 6, transitions, membership: Some(membership) }],
        snapshot: Some(Snapshot { last_included_index: 10, last_included_term: 5, data }),
    }
}

/// Writes two segments and a snapshot.
fn write(dir: &Path) {
    create(dir).unwrap();
    let mut storage = DiskStorage::open(dir, identity()).unwrap().with_segment_size(1);
    storage.load().unwrap();
    storage.persist(Update { term: 6, voted_for: None, ..sample() }).unwrap();
    storage.persist(Update { first: 12, entries: Vec::new(), snapshot: None, ..sample() }).unwrap();
}

fn load(dir: &Path) -> io::Result<Option<Update>> {
    DiskStorage::open(dir, identity())?.load()
}

#[test]
fn the_log_of_every_release_can_be_loaded() {
    for dir in fixtures("disk", write) {
        assert_eq!(load(dir.path()).unwrap(), Some(sample()));
    }
}

#[test]
fn we_write_the_very_bytes_of_a_fixture() {
    let dir = dir_in_memory();
    write(dir.path());
    let written = read_files(dir.path());
    assert!(fixtures("disk", write).iter().any(|stored| read_files(stored.path()) == written));
}

#[test]
fn a_sector_of_a_newer_version_is_refused_and_left_unchanged() {
    let dir = dir_in_memory();
    write(dir.path());
    let files = read_files(dir.path());
    assert_eq!(files.len(), 3);
    for name in files.keys() {
        let mut newer = files.clone();
        let sector = &mut newer.get_mut(name).unwrap()[..512];
        assert_eq!(sector[..4], *b"LRW\x01");
        sector[3] = 2;
        let checksum = crc32fast::hash(&[&sector[..4], &sector[8..]].concat());
        sector[4..8].copy_from_slice(&checksum.to_le_bytes());
        write_files(dir.path(), &newer);
        let error = load(dir.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(error.to_string().contains(&format!("{name} has format version 2")), "{error}");
        assert_eq!(read_files(dir.path()), newer);
    }
}
