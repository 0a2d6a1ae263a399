//! Simulates a power failure during a write, by trying every state that the files could be left in.

use super::changes::{Update, entry, next_update, next_vote};
use super::files::{Files, identity, load, new_dir, read_files, write_files};
use little_raft::Storage;
use little_raft_cluster::storage::{DiskStorage, append};
use little_raft_simulator::conformance::Write;
use tempfile::TempDir;

const SECTOR: usize = 512;

/// The states that the files go through on the way from `before` to `after`.
struct CrashStates {
    files: Files,
    states: Vec<Files>,
    /// Whether the write reused the file of an old segment.
    reuses_segment: bool,
}

impl CrashStates {
    fn new(before: &Files, after: &Files) -> CrashStates {
        let files = before.clone();
        let mut crash = CrashStates { files, states: Vec::new(), reuses_segment: false };
        crash.write_snapshot(after);
        crash.change_segments(after);
        crash.write_record(after);
        crash
    }

    fn add_with(&mut self, name: &str, content: Vec<u8>) {
        let mut state = self.files.clone();
        state.insert(name.to_owned(), content);
        self.states.push(state);
    }

    /// The snapshot is written first.
    fn write_snapshot(&mut self, after: &Files) {
        for (name, content) in after {
            if name.ends_with(".snapshot") && !self.files.contains_key(name) {
                for length in 0..content.len() {
                    self.add_with(name, content[..length].to_vec());
                }
                self.files.insert(name.clone(), content.clone());
            }
        }
    }

    /// Then the next segment is begun, in the file of the oldest if that is no longer needed. Any
    /// others are only deleted after the record.
    fn change_segments(&mut self, after: &Files) {
        self.states.push(self.files.clone());
        let (name, _) = last_segment(after);
        if self.files.contains_key(name) {
            return;
        }
        let oldest = self.files.keys().find(|it| it.ends_with(".segment")).expect("a segment");
        let mut without_it = self.files.clone();
        let content = without_it.remove(oldest).expect("a file");
        let dir = new_dir();
        write_files(dir.path(), &without_it);
        self.reuses_segment = !after.contains_key(oldest) && load(dir.path()).is_ok();
        if self.reuses_segment {
            self.files = without_it;
        }
        self.files.insert(name.to_owned(), if self.reuses_segment { content } else { Vec::new() });
        self.states.push(self.files.clone());
    }

    /// The record is written last.
    fn write_record(&mut self, after: &Files) {
        let (name, new) = last_segment(after);
        let mut old = self.files[name].clone();
        let is_longer = new.len() > old.len();
        old.resize(old.len().max(new.len()), 0);
        let changed = |offset: &usize| old.get(*offset) != new.get(*offset);
        let start = (0..new.len()).find(changed).expect("a write changes the file");
        let end = (0..new.len()).rfind(changed).expect("a write changes the file") + 1;
        let start = start / SECTOR * SECTOR;
        for length in start..end {
            // If the file is being extended, any amount may be missing at the end.
            if is_longer {
                self.add_with(name, new[..length].to_vec());
            }
        }
        // Any of the sectors may be missing.
        let count = (end - start).div_ceil(SECTOR);
        for chosen in 0..1_usize << count.min(8) {
            let mut mixed = old.clone();
            for sector in 0..count {
                let offset = start + sector * SECTOR;
                let sector_end = new.len().min(offset + SECTOR);
                if chosen >> (sector % 8) & 1 == 1 {
                    mixed[offset..sector_end].copy_from_slice(&new[offset..sector_end]);
                }
            }
            self.add_with(name, mixed);
        }
    }
}

fn last_segment(files: &Files) -> (&str, &Vec<u8>) {
    let mut segments = files.iter().filter(|(name, _)| name.ends_with(".segment"));
    let (name, content) = segments.next_back().expect("a segment");
    (name, content)
}

/// A storage that we check after each write.
struct Checked {
    dir: TempDir,
    storage: DiskStorage<Write>,
    persisted: Option<Update>,
}

impl Checked {
    fn open(dir: TempDir, segment_size: u64) -> Checked {
        let storage = DiskStorage::open(dir.path(), identity());
        let storage = storage.map(|storage| storage.with_segment_size(segment_size));
        let mut storage = storage.expect("opened");
        let persisted = storage.load().expect("loaded");
        Checked { dir, storage, persisted }
    }

    /// Persists an update, and checks that a crash at any moment would leave either the old state
    /// or the new one. Returns the states that we tried.
    fn persist(&mut self, update: Update) -> CrashStates {
        let before = read_files(self.dir.path());
        let persisted_before = self.persisted.clone();
        append(&mut self.persisted, update.clone());
        self.storage.persist(update).expect("persisted");
        // This also waits for the thread that deletes old segments.
        assert_eq!(self.storage.load().expect("loaded"), self.persisted);
        let crash = CrashStates::new(&before, &read_files(self.dir.path()));
        let crashed = new_dir();
        for (number, state) in crash.states.iter().enumerate() {
            write_files(crashed.path(), state);
            let loaded = load(crashed.path()).expect("a crash is no corruption");
            let is_whole = loaded == persisted_before || loaded == self.persisted;
            assert!(is_whole, "state {number} after {persisted_before:?} is {loaded:?}");
        }
        crash
    }
}

/// Returns how many times the file of an old segment was reused.
fn check_writes(segment_size: u64, count: usize) -> usize {
    let mut checked = Checked::open(new_dir(), segment_size);
    let mut reused = 0;
    for _ in 0..count {
        let crash = checked.persist(next_update(&checked.persisted));
        reused += usize::from(crash.reuses_segment);
    }
    reused
}

#[test]
fn a_crash_during_a_write_leaves_all_of_it_or_nothing() {
    assert!(check_writes(2_000, 24) > 2);
}

/// The twelfth write compacts all entries, so the segments hold nothing but a term and a vote.
#[test]
fn a_crash_at_the_start_of_a_segment_loses_no_vote() {
    assert!(check_writes(1, 14) > 1);
}

#[test]
fn parts_of_two_torn_writes_do_not_mix() {
    let mut checked = Checked::open(new_dir(), 3_000);
    for _ in 0..3 {
        checked.persist(next_update(&checked.persisted));
    }
    let persisted = checked.persisted.clone();
    let mut first = next_vote(&persisted);
    first.entries.push(entry(first.term, 1_200));
    let mut second = first.clone();
    second.entries[0] = entry(first.term + 2, 1_200);
    let crash = checked.persist(first);
    // The record has three sectors, of which any may be missing. The last state has all of them.
    for state in crash.states.iter().rev().take(8).skip(1) {
        let dir = new_dir();
        write_files(dir.path(), state);
        let mut checked = Checked::open(dir, 3_000);
        assert_eq!(checked.persisted, persisted);
        checked.persist(second.clone());
    }
}
