//! Directories for tests, and what is in them.

use crate::changes::Update;
use little_raft::Storage;
use little_raft_disk::DiskStorage;
use little_raft_sim::conformance::Write;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use tempfile::TempDir;

/// The files of a directory, by name.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// A directory in memory, if possible, where an fsync takes no time.
pub(crate) fn new_dir() -> TempDir {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    dir.expect("a directory")
}

pub(crate) fn open(dir: &Path) -> DiskStorage<Write> {
    DiskStorage::with_segment_size(dir, 3_000).expect("opened")
}

pub(crate) fn load(dir: &Path) -> io::Result<Option<Update>> {
    open(dir).load()
}

pub(crate) fn read_files(dir: &Path) -> Files {
    let mut files = Files::new();
    for file in fs::read_dir(dir).expect("a directory") {
        let path = file.expect("a file").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        files.insert(name, fs::read(path).expect("read"));
    }
    files
}

/// Makes these the files of the directory.
pub(crate) fn write_files(dir: &Path, files: &Files) {
    for file in fs::read_dir(dir).expect("a directory") {
        let path = file.expect("a file").path();
        fs::remove_file(path).expect("removed");
    }
    for (name, content) in files {
        fs::write(dir.join(name), content).expect("written");
    }
}
