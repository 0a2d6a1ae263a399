//! The fixtures of a release never change. They stand for the data of its users, so a test that only
//! passes with other fixtures has found a bug.

use crate::{read, root};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The minor version of each release, such as "0.3", which is the name of its fixtures' directory.
fn released_versions() -> BTreeSet<String> {
    let releases = read("testing/released/releases.txt");
    let lines = releases.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.rsplit_once('.').unwrap().0.to_string()).collect()
}

/// A line for each file below `dir`, with its checksum, its size and its path from `base`.
fn describe(dir: &Path, base: &Path) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            lines.extend(describe(&path, base));
            continue;
        }
        let bytes = fs::read(&path).unwrap();
        let name = path.strip_prefix(base).unwrap().to_str().unwrap().replace('\\', "/");
        lines.insert(format!("{:08x} {} {name}", crc32fast::hash(&bytes), bytes.len()));
    }
    lines
}

#[test]
fn the_fixtures_of_a_release_never_change() {
    let versions = released_versions();
    assert!(versions.contains("0.3"));
    for version in versions {
        let checksums = read(&format!("testing/released/checksums/{version}.txt"));
        let frozen: BTreeSet<String> = checksums.lines().map(String::from).collect();
        let dir = root().join("testing/fixtures").join(&version);
        let found = describe(&dir, &dir);
        let lost: Vec<_> = frozen.difference(&found).collect();
        let unknown: Vec<_> = found.difference(&frozen).collect();
        assert!(
            lost.is_empty() && unknown.is_empty(),
            "testing/fixtures/{version} is frozen: see docs/formats.md\n\
             changed or gone: {lost:#?}\nchanged or new: {unknown:#?}"
        );
    }
}
