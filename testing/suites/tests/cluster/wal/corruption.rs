//! Files that are corrupt, missing, or written by another program.

use super::changes::{entry, next_update, next_vote, persisted_after};
use super::files::{identity, load, new_dir, open, read_files, write_files};
use little_raft::{Snapshot, Storage};
use little_raft_cluster::storage::DiskStorage;
use std::fs;
use std::io::ErrorKind;

const SECTOR: usize = 512;

#[test]
fn one_wrong_bit_in_a_record_is_an_error_with_its_offset() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().expect("loaded");
    for count in 0..9 {
        storage.persist(next_update(&persisted_after(count))).expect("persisted");
    }
    drop(storage);
    let files = read_files(dir.path());
    assert_eq!(files.len(), 3, "two segments and a snapshot");
    for (name, content) in &files {
        let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        for offset in 0..used.next_multiple_of(SECTOR) {
            let mut corrupt = files.clone();
            corrupt.get_mut(name).expect("a file")[offset] ^= 1 << (offset % 8);
            write_files(dir.path(), &corrupt);
            let loaded = load(dir.path());
            // All entries of this segment are compacted.
            if name == "000000000001.segment" {
                assert_eq!(loaded.expect("loaded"), persisted_after(9));
                continue;
            }
            let Err(error) = loaded else { panic!("byte {offset} of {name} is wrong: {loaded:?}") };
            let error = error.to_string();
            let sector = offset / SECTOR * SECTOR;
            let expected = format!("{name} is corrupt at byte {sector}, ");
            assert!(error.contains(&expected), "{error}, not {expected}");
        }
    }
    write_files(dir.path(), &files);
    assert_eq!(load(dir.path()).expect("loaded"), persisted_after(9));
}

#[test]
fn a_lost_sector_before_the_last_record_is_an_error() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().expect("loaded");
    storage.persist(next_vote(&None)).expect("persisted");
    storage.persist(next_vote(&persisted_after(1))).expect("persisted");
    drop(storage);
    let mut files = read_files(dir.path());
    files.get_mut("000000000001.segment").expect("a segment")[..SECTOR].fill(0);
    write_files(dir.path(), &files);
    let error = load(dir.path()).expect_err("the first write is lost").to_string();
    assert!(error.contains("000000000001.segment is corrupt at byte 0, "), "{error}");
}

/// This is a limitation of the format, which the README mentions.
#[test]
fn a_truncated_newest_segment_is_a_shorter_log() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().expect("loaded");
    let first = Some(next_vote(&None));
    storage.persist(next_vote(&None)).expect("persisted");
    storage.persist(next_vote(&first)).expect("persisted");
    drop(storage);
    let whole = read_files(dir.path());
    for length in [SECTOR, SECTOR + 100] {
        let mut files = whole.clone();
        files.get_mut("000000000001.segment").expect("a segment").truncate(length);
        write_files(dir.path(), &files);
        assert_eq!(DiskStorage::read(dir.path()).expect("read"), first);
        assert_eq!(read_files(dir.path()), files, "`read` changes nothing");
        assert_eq!(load(dir.path()).expect("loaded"), first);
    }
}

#[test]
fn a_missing_file_is_an_error() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().expect("loaded");
    for count in 0..5 {
        let mut update = next_vote(&persisted_after(count));
        update.first = count + 1;
        update.entries.push(entry(update.term, 4_000));
        if count == 2 {
            let data = Vec::new();
            update.snapshot =
                Some(Snapshot { last_included_index: 1, last_included_term: 1, data });
        }
        storage.persist(update).expect("persisted");
    }
    drop(storage);
    let files = read_files(dir.path());
    assert_eq!(files.len(), 6, "five segments and a snapshot");
    let expected = [
        ("000000000001.segment", "has lost entry 1: "),
        ("000000000002.segment", "000000000001.segment is corrupt at byte 4608, "),
        ("000000000003.segment", "000000000002.segment is corrupt at byte 4608, "),
        ("000000000004.segment", "000000000003.segment is corrupt at byte 4608, "),
        ("000000000003.snapshot", "000000000003.snapshot: "),
    ];
    for (name, expected) in expected {
        write_files(dir.path(), &files);
        fs::remove_file(dir.path().join(name)).expect("removed");
        let error = load(dir.path()).expect_err("a file is missing").to_string();
        assert!(error.contains(expected), "without {name}: {error}");
    }
}

#[test]
fn a_log_of_which_only_an_empty_later_segment_is_left_is_not_taken_for_a_new_one() {
    let dir = new_dir();
    drop(open(dir.path()));
    let segment = |number: u64| dir.path().join(format!("{number:012}.segment"));
    fs::rename(segment(1), segment(5)).expect("renamed");
    assert_eq!(load(dir.path()).expect_err("records are missing").kind(), ErrorKind::InvalidData);
}

#[test]
fn a_record_of_another_type_is_an_error() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().expect("loaded");
    storage.persist(next_update(&None)).expect("persisted");
    drop(storage);
    let mut storage = DiskStorage::<String>::open(dir.path(), identity()).expect("opened");
    let error = storage.load().expect_err("another type");
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert!(error.to_string().contains(dir.path().to_str().unwrap()), "{error}");
}

#[test]
fn a_snapshot_is_written_once_even_if_it_is_larger_than_a_segment() {
    let dir = new_dir();
    let mut storage = open(dir.path());
    storage.load().expect("loaded");
    let mut update = next_vote(&None);
    let data = vec![1; 100_000];
    update.snapshot = Some(Snapshot { last_included_index: 0, last_included_term: 0, data });
    storage.persist(update).expect("persisted");
    let before = read_files(dir.path());
    storage.persist(next_vote(&None)).expect("persisted");
    let after = read_files(dir.path());
    assert!(before.keys().eq(after.keys()), "no other file was necessary");
    assert!(after["000000000001.segment"].len() < 3_000);
}

#[test]
fn an_update_at_an_impossible_index_is_refused_and_leaves_nothing_behind() {
    for first in [0, usize::MAX] {
        let dir = new_dir();
        let mut storage = open(dir.path());
        storage.load().unwrap();
        let mut update = next_vote(&None);
        update.first = first;
        assert_eq!(storage.persist(update).unwrap_err().kind(), ErrorKind::InvalidData);
        drop(storage);
        assert!(load(dir.path()).unwrap().is_none());
    }
}
