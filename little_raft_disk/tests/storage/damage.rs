//! Files that are damaged, missing or of another program.

use crate::changes::{entry, next_change, next_vote, saved_after};
use crate::files::{load, new_folder, open, read_files, write_files};
use little_raft::{Snapshot, Storage};
use std::fs;
use std::io::ErrorKind;

const SECTOR: usize = 512;

#[test]
fn one_wrong_bit_in_a_record_is_an_error_with_its_place() {
    let folder = new_folder();
    let mut storage = open(folder.path());
    storage.load().expect("loaded");
    for count in 0..9 {
        storage.persist(next_change(&saved_after(count))).expect("saved");
    }
    drop(storage);
    let files = read_files(folder.path());
    assert_eq!(files.len(), 4, "two segments, a snapshot and the lock");
    for (name, content) in &files {
        let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        for place in 0..used.next_multiple_of(SECTOR) {
            let mut damaged = files.clone();
            damaged.get_mut(name).expect("a file")[place] ^= 1 << (place % 8);
            write_files(folder.path(), &damaged);
            let loaded = load(folder.path());
            let Err(error) = loaded else { panic!("byte {place} of {name} is wrong: {loaded:?}") };
            let error = error.to_string();
            let sector = place / SECTOR * SECTOR;
            let expected = format!("{name} is damaged at byte {sector}: ");
            assert!(error.contains(&expected), "{error}, not {expected}");
        }
    }
    write_files(folder.path(), &files);
    assert_eq!(load(folder.path()).expect("loaded"), saved_after(9));
}

#[test]
fn a_lost_sector_before_the_last_record_is_an_error() {
    let folder = new_folder();
    let mut storage = open(folder.path());
    storage.load().expect("loaded");
    storage.persist(next_vote(&None)).expect("saved");
    storage.persist(next_vote(&saved_after(1))).expect("saved");
    drop(storage);
    let mut files = read_files(folder.path());
    files.get_mut("000000000001.segment").expect("a segment")[..SECTOR].fill(0);
    write_files(folder.path(), &files);
    let error = load(folder.path()).expect_err("the first save is lost").to_string();
    assert!(error.contains("000000000001.segment is damaged at byte 0: "), "{error}");
}

#[test]
fn a_missing_file_is_an_error() {
    let folder = new_folder();
    let mut storage = open(folder.path());
    storage.load().expect("loaded");
    for count in 0..5 {
        let mut change = next_vote(&saved_after(count));
        change.first = count + 1;
        change.entries.push(entry(change.term, 4_000));
        if count == 2 {
            let data = Vec::new();
            change.snapshot =
                Some(Snapshot { last_included_index: 1, last_included_term: 1, data });
        }
        storage.persist(change).expect("saved");
    }
    drop(storage);
    let files = read_files(folder.path());
    assert_eq!(files.len(), 7, "five segments, a snapshot and the lock");
    let expected = [
        ("000000000001.segment", "has lost entry 1: "),
        ("000000000002.segment", "000000000001.segment is damaged at byte 4608: "),
        ("000000000003.segment", "000000000002.segment is damaged at byte 4608: "),
        ("000000000004.segment", "000000000003.segment is damaged at byte 4608: "),
        ("000000000003.snapshot", "000000000003.snapshot: No such file"),
    ];
    for (name, expected) in expected {
        write_files(folder.path(), &files);
        fs::remove_file(folder.path().join(name)).expect("removed");
        let error = load(folder.path()).expect_err("a file is missing").to_string();
        assert!(error.contains(expected), "without {name}: {error}");
    }
}

#[test]
fn a_record_of_another_type_is_an_error() {
    let folder = new_folder();
    let mut storage = open(folder.path());
    storage.load().expect("loaded");
    storage.persist(next_change(&None)).expect("saved");
    drop(storage);
    let mut storage = little_raft_disk::DiskStorage::<String>::open(folder.path()).expect("opened");
    let error = storage.load().expect_err("another type");
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert!(error.to_string().contains("000000000001.segment"), "{error}");
}

#[test]
fn a_snapshot_is_written_once_even_if_it_is_larger_than_a_segment() {
    let folder = new_folder();
    let mut storage = open(folder.path());
    storage.load().expect("loaded");
    let mut change = next_vote(&None);
    let data = vec![1; 100_000];
    change.snapshot = Some(Snapshot { last_included_index: 0, last_included_term: 0, data });
    storage.persist(change).expect("saved");
    let before = read_files(folder.path());
    storage.persist(next_vote(&None)).expect("saved");
    let after = read_files(folder.path());
    assert!(before.keys().eq(after.keys()), "no other file was necessary");
    assert!(after["000000000001.segment"].len() < 3_000);
}
