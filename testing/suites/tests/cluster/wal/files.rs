//! Helpers that create directories for tests, and read and write their files.

use super::changes::Update;
use little_raft::Storage;
use little_raft_cluster::storage::{ClusterID, DiskStorage, Identity};
use little_raft_simulator::conformance::Write;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use tempfile::TempDir;
use test_support::dir_in_memory;

/// The files of a directory, by name.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

pub(crate) fn identity() -> Identity {
    Identity { cluster: ClusterID::from(7), replica: 1 }
}

pub(crate) fn create(dir: impl AsRef<Path>) -> io::Result<()> {
    DiskStorage::create(dir, identity())
}

/// The directory of a new replica.
pub(crate) fn new_dir() -> TempDir {
    let dir = dir_in_memory();
    create(&dir).expect("created");
    dir
}

pub(crate) fn open(dir: &Path) -> DiskStorage<Write> {
    DiskStorage::open(dir, identity()).expect("opened").with_segment_size(3_000)
}

pub(crate) fn load(dir: &Path) -> io::Result<Option<Update>> {
    open(dir).load()
}

fn is_log(name: &str) -> bool {
    name.ends_with(".segment") || name.ends_with(".snapshot")
}

/// The segments and the snapshots in a directory.
pub(crate) fn read_files(dir: &Path) -> Files {
    let mut files = Files::new();
    for file in fs::read_dir(dir).expect("a directory") {
        let path = file.expect("a file").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        if is_log(&name) {
            files.insert(name, fs::read(path).expect("read"));
        }
    }
    files
}

/// Replaces the segments and snapshots in a directory with these.
pub(crate) fn write_files(dir: &Path, files: &Files) {
    for file in fs::read_dir(dir).expect("a directory") {
        let path = file.expect("a file").path();
        if is_log(&path.to_string_lossy()) {
            fs::remove_file(path).expect("removed");
        }
    }
    for (name, content) in files {
        fs::write(dir.join(name), content).expect("written");
    }
}
