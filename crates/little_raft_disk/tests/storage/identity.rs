//! A directory knows whose it is, and is never created by accident.

use crate::files::{create, empty_dir, identity, new_dir};
use little_raft_disk::{ClusterID, DiskStorage, Identity, read_identity};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

fn open_error(dir: impl AsRef<Path>, identity: Identity) -> ErrorKind {
    DiskStorage::<String>::open(dir, identity).expect_err("it must be refused").kind()
}

#[test]
fn an_unmounted_volume_is_not_a_first_start() {
    let mount_point = empty_dir();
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
    let foreign = empty_dir();
    fs::write(foreign.path().join("letter.txt"), "Dear Ann").unwrap();
    assert_eq!(create(&foreign).unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(fs::read_dir(&foreign).unwrap().count(), 1, "nothing was left behind");
}

#[test]
fn an_interrupted_create_can_be_repeated() {
    let dir = empty_dir();
    fs::write(dir.path().join("lock"), "").unwrap();
    fs::write(dir.path().join("identity.new"), "little_ra").unwrap();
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
