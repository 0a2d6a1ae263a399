//! A directory records its owner, and is never created by accident.

use super::changes::next_vote;
use super::files::{create, identity, load, new_dir, open, read_files};
use little_raft::{Snapshot, Storage};
use little_raft_cluster::storage::{ClusterID, DiskStorage, Identity, read_identity};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use test_support::dir_in_memory;

fn open_error(dir: impl AsRef<Path>, identity: Identity) -> ErrorKind {
    DiskStorage::<String>::open(dir, identity).expect_err("it must be refused").kind()
}

#[test]
fn an_unmounted_volume_is_not_a_first_start() {
    let mount_point = dir_in_memory();
    assert_eq!(open_error(&mount_point, identity()), ErrorKind::NotFound);
    assert_eq!(open_error(mount_point.path().join("data"), identity()), ErrorKind::NotFound);
    assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0, "nothing was left behind");
}

#[test]
fn the_directory_of_another_replica_or_cluster_is_refused() {
    let dir = new_dir();
    assert_eq!(read_identity(&dir).unwrap(), identity());
    let other_replica = Identity { replica: 2, ..identity() };
    assert_eq!(open_error(&dir, other_replica), ErrorKind::InvalidInput);
    let other_cluster = Identity { cluster: ClusterID::random(), ..identity() };
    assert_eq!(open_error(&dir, other_cluster), ErrorKind::InvalidInput);
}

#[test]
fn a_directory_that_is_in_use_is_not_created_again() {
    let dir = new_dir();
    assert_eq!(create(&dir).unwrap_err().kind(), ErrorKind::AlreadyExists);
    let foreign = dir_in_memory();
    fs::write(foreign.path().join("letter.txt"), "Dear Ann").unwrap();
    assert_eq!(create(&foreign).unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(fs::read_dir(&foreign).unwrap().count(), 1, "nothing was left behind");
}

#[test]
fn an_interrupted_create_can_be_repeated() {
    let dir = dir_in_memory();
    fs::write(dir.path().join("lock"), "").unwrap();
    fs::write(dir.path().join("identity.new"), "little_ra").unwrap();
    fs::write(dir.path().join("000000000001.segment"), "").unwrap();
    create(&dir).unwrap();
    assert_eq!(read_identity(&dir).unwrap(), identity());
}

#[test]
fn one_wrong_bit_or_another_format_version_is_an_error() {
    let dir = new_dir();
    let path = dir.path().join("identity");
    let text = fs::read_to_string(&path).unwrap();
    for bit in 0..8 * text.len() {
        let mut bytes = text.clone().into_bytes();
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, bytes).unwrap();
        assert_eq!(open_error(&dir, identity()), ErrorKind::InvalidData, "bit {bit}");
    }
    fs::write(&path, text.replace("little_raft_disk 1", "little_raft_disk 2")).unwrap();
    let error = read_identity(&dir).unwrap_err().to_string();
    assert!(error.contains("has format version 2"), "{error}");
}

fn with_snapshot() -> super::changes::Update {
    let snapshot = Snapshot { last_included_index: 0, last_included_term: 0, data: vec![1] };
    little_raft::LogUpdate { snapshot: Some(snapshot), ..next_vote(&None) }
}

#[test]
#[cfg(unix)] // Windows does not let anybody move a directory with open files.
fn a_replica_leaves_a_directory_alone_that_has_taken_the_place_of_its_own() {
    let parent = dir_in_memory();
    let dir = parent.path().join("data");
    create(&dir).unwrap();
    let mut storage = open(&dir);
    storage.load().unwrap();
    storage.persist(next_vote(&None)).unwrap();
    fs::rename(&dir, parent.path().join("old")).unwrap();
    DiskStorage::create(&dir, Identity { cluster: ClusterID::random(), replica: 1 }).unwrap();
    assert!(storage.persist(with_snapshot()).is_err());
    assert!(read_files(&dir).values().all(Vec::is_empty));
}

#[cfg(unix)]
#[test]
fn nothing_is_acknowledged_once_the_directory_has_moved() {
    let dir = new_dir();
    let elsewhere = new_dir();
    let mut storage = open(dir.path());
    storage.load().unwrap();
    storage.persist(next_vote(&None)).unwrap();
    fs::rename(&dir, elsewhere.path().join("moved")).unwrap();
    assert!(storage.persist(next_vote(&None)).is_err());
}

#[test]
fn a_snapshot_without_its_log_is_not_a_first_start() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().unwrap();
    storage.persist(next_vote(&None)).unwrap();
    storage.persist(with_snapshot()).unwrap();
    drop(storage);
    fs::remove_file(dir.path().join("000000000001.segment")).unwrap();
    assert_eq!(load(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);
    assert_eq!(read_files(dir.path()).len(), 1, "the snapshot is still there");
}

/// Writes a vote to the log in this directory, and returns the path of its segment.
fn vote(dir: &Path) -> PathBuf {
    let mut storage = DiskStorage::open(dir, read_identity(dir).unwrap()).unwrap();
    storage.load().unwrap();
    storage.persist(next_vote(&None)).unwrap();
    dir.join("000000000001.segment")
}

#[test]
fn an_identity_without_a_log_is_not_a_first_start() {
    let dir = new_dir();
    fs::remove_file(vote(dir.path())).unwrap();
    assert_eq!(load(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn a_log_without_an_identity_is_not_adopted_by_a_new_replica() {
    let dir = new_dir();
    vote(dir.path());
    fs::remove_file(dir.path().join("identity")).unwrap();
    assert_eq!(create(&dir).unwrap_err().kind(), ErrorKind::AlreadyExists);
}

#[test]
fn a_segment_of_another_replica_or_cluster_is_refused() {
    for (cluster, replica) in [(identity().cluster, 2), (ClusterID::from(8), 1)] {
        let other = dir_in_memory();
        DiskStorage::create(&other, Identity { cluster, replica }).unwrap();
        let dir = new_dir();
        fs::copy(vote(other.path()), vote(dir.path())).unwrap();
        assert_eq!(load(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
