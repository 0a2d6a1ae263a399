//! Files that each release has written, which all later releases must be able to read. They are in
//! `testing/fixtures/RELEASE/NAME/`, and `docs/formats.md` explains how to add more. Those of a
//! published release are frozen.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{env, fs};
use tempfile::TempDir;

/// Patch releases never change a format, so they share their fixtures.
const RELEASE: &str =
    concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));

/// Returns a temporary copy of the fixture `name` of each release that has one.
///
/// If the current release has none yet and `WRITE_FIXTURES` is set, we first let `write` create it
/// in an empty directory. An existing fixture is never overwritten.
///
/// # Panics
/// If the current release has no such fixture, or a file cannot be copied.
pub fn fixtures(name: &str, write: impl FnOnce(&Path)) -> Vec<TempDir> {
    fixtures_by_release(name, write).into_values().collect()
}

/// Like [`fixtures`], but with the release of each, such as "0.4".
pub fn fixtures_by_release(name: &str, write: impl FnOnce(&Path)) -> BTreeMap<String, TempDir> {
    // Two tests may use the same fixture, and only one of them must write it.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures");
    let current = root.join(RELEASE).join(name);
    if !current.exists() {
        let may_write = env::var_os("WRITE_FIXTURES").is_some();
        assert!(may_write, "testing/fixtures/{RELEASE}/{name} is missing: see docs/formats.md");
        let written = TempDir::new().unwrap();
        write(written.path());
        copy_dir(written.path(), &current);
    }
    let mut copies = BTreeMap::new();
    for release in fs::read_dir(root).unwrap() {
        let release = release.unwrap();
        let fixture = release.path().join(name);
        if fixture.exists() {
            let copy = TempDir::new().unwrap();
            copy_dir(&fixture, copy.path());
            copies.insert(release.file_name().into_string().unwrap(), copy);
        }
    }
    copies
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        let copy = to.join(entry.file_name());
        if path.is_dir() {
            copy_dir(&path, &copy);
            continue;
        }
        let mut bytes = fs::read(&path).unwrap();
        // A segment of the WAL is preallocated with a megabyte of zeros, which it can do without.
        if path.extension().is_some_and(|extension| extension == "segment") {
            let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            bytes.truncate(used.next_multiple_of(512));
        }
        fs::write(copy, bytes).unwrap();
    }
}
