//! What every storage must do, as a test suite to run against yours.
//!
//! ```
//! use little_raft_sim::MemoryStorage;
//! use little_raft_sim::conformance::{Place, Write, check};
//!
//! struct Memory(MemoryStorage<Write>);
//!
//! impl Place for Memory {
//!     type Storage = MemoryStorage<Write>;
//!
//!     fn open(&mut self) -> std::io::Result<Self::Storage> {
//!         Ok(self.0.clone())
//!     }
//! }
//!
//! check(|| Memory(MemoryStorage::default()));
//! ```

use crate::{Random, append};
use little_raft::{
    Entry, Index, LogId, LogUpdate, Membership, ReplicaID, Snapshot, StateMachineTransition,
    Storage, Term,
};
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The transition that the suite saves.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Write {
    /// Different for each transition.
    pub number: u64,
    /// Up to 300 bytes.
    pub content: Vec<u8>,
}

impl StateMachineTransition for Write {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.number
    }
}

/// Where a storage keeps its data, for example a directory. Dropping it may remove the data.
pub trait Place {
    /// The storage under test.
    type Storage: Storage<Write>;

    /// Opens the storage of this place. It is new, or it has what was saved there before. The
    /// previous one has been dropped.
    ///
    /// # Errors
    /// Those of the storage.
    fn open(&mut self) -> std::io::Result<Self::Storage>;
}

/// A place whose storage can be made to fail.
pub trait FailingPlace: Place {
    /// Makes the next save fail, at a point that depends on the number: before anything is written,
    /// after everything is written, or in between.
    fn fail_next_save(&mut self, storage: &mut Self::Storage, point: usize);
}

/// Checks that a storage loads what was saved, after each of hundreds of changes like those of
/// replicas: new entries, truncations, compactions and snapshots.
///
/// # Panics
/// At the first difference, with what was saved and what was loaded.
pub fn check<P: Place>(new: impl Fn() -> P) {
    for seed in 0..20 {
        let mut place = new();
        let mut writer = Writer::new(seed);
        let mut storage = open(&mut place);
        assert_eq!(load(&mut storage), None, "a new storage holds nothing");
        for number in 0..40 {
            let change = writer.next_change();
            append(&mut writer.saved, change.clone());
            storage.persist(change).expect("the storage must save this change");
            if writer.random.random_ratio(1, 4) {
                drop(storage);
                storage = open(&mut place);
                let loaded = load(&mut storage);
                assert_eq!(loaded, writer.saved, "after save {number} with seed {seed}");
            }
        }
    }
}

/// Checks that a save which fails has happened either as a whole or not at all, that the storage
/// refuses further saves after it, and that it continues from there when it is opened again.
///
/// # Panics
/// At the first rule that is broken.
pub fn check_failures<P: FailingPlace>(new: impl Fn() -> P) {
    for seed in 0..40 {
        let mut place = new();
        let mut writer = Writer::new(seed);
        let mut storage = open(&mut place);
        load(&mut storage);
        for point in 0..30 {
            let before = writer.saved.clone();
            let change = writer.next_change();
            append(&mut writer.saved, change.clone());
            let fails = writer.random.random_ratio(1, 2);
            if fails {
                place.fail_next_save(&mut storage, point);
            }
            let result = storage.persist(change.clone());
            assert_eq!(result.is_err(), fails, "a save must fail only on request: {result:?}");
            if !fails {
                continue;
            }
            assert!(storage.persist(change).is_err(), "after an error, the storage must not save");
            drop(storage);
            storage = open(&mut place);
            let loaded = load(&mut storage);
            let is_whole = loaded == before || loaded == writer.saved;
            let after = &writer.saved;
            assert!(is_whole, "half a save: {loaded:?} is neither {before:?} nor {after:?}");
            writer.saved = loaded;
        }
    }
}

fn open<P: Place>(place: &mut P) -> P::Storage {
    place.open().expect("the storage must open")
}

fn load(storage: &mut impl Storage<Write>) -> Option<LogUpdate<Write>> {
    storage.load().expect("the storage must load")
}

/// Makes changes like those of a replica.
struct Writer {
    random: Random,
    /// What the storage must hold.
    saved: Option<LogUpdate<Write>>,
    /// The number of the latest transition.
    number: u64,
}

impl Writer {
    fn new(seed: u64) -> Writer {
        Writer { random: Random::seed_from_u64(seed), saved: None, number: 0 }
    }

    fn next_change(&mut self) -> LogUpdate<Write> {
        let Some(saved) = self.saved.clone() else {
            let base = LogId::default();
            let membership = self.membership();
            let entries = self.entries(0, 1);
            let first = 1;
            let snapshot = None;
            return LogUpdate {
                term: 1,
                voted_for: None,
                base,
                membership,
                first,
                entries,
                snapshot,
            };
        };
        let is_new_term = self.random.random_ratio(1, 5);
        let mut change = LogUpdate {
            term: saved.term + usize::from(is_new_term),
            voted_for: if is_new_term { None } else { saved.voted_for },
            base: saved.base,
            membership: saved.membership.clone(),
            first: saved.first + saved.entries.len(),
            entries: Vec::new(),
            snapshot: None,
        };
        if change.voted_for.is_none() && self.random.random() {
            change.voted_for = Some(3);
        }
        match self.random.random_range(0..8) {
            0 => self.truncate(&saved, &mut change),
            1 => self.compact(&saved, &mut change),
            2 => self.install(&saved, &mut change),
            3 => {
                self.compact(&saved, &mut change);
                self.truncate(&saved, &mut change);
            }
            _ => {}
        }
        let previous_term = term_at(&saved, change.first - 1).unwrap_or(change.base.term);
        change.entries = self.entries(previous_term, change.term);
        change
    }

    /// Replaces the last entries, but none that the snapshot includes.
    fn truncate(&mut self, saved: &LogUpdate<Write>, change: &mut LogUpdate<Write>) {
        let snapshot = change.snapshot.as_ref().or(saved.snapshot.as_ref());
        let least = snapshot.map_or(saved.first, |snapshot| snapshot.last_included_index + 1);
        change.first = self.random.random_range(least..=change.first);
    }

    /// Takes a new snapshot, and removes the entries up to the previous one.
    fn compact(&mut self, saved: &LogUpdate<Write>, change: &mut LogUpdate<Write>) {
        let previous = saved.snapshot.as_ref().map_or(LogId::default(), Snapshot::last);
        let last = saved.first + saved.entries.len() - 1;
        if last > previous.index {
            let index = self.random.random_range(previous.index + 1..=last);
            let term = term_at(saved, index).expect("the log holds what no snapshot includes");
            change.snapshot = Some(self.snapshot(LogId { term, index }));
            if change.base != previous {
                change.base = previous;
                change.membership = self.membership();
            }
        }
    }

    /// Replaces the whole log by a snapshot of the leader.
    fn install(&mut self, saved: &LogUpdate<Write>, change: &mut LogUpdate<Write>) {
        let snapshot = saved.snapshot.as_ref().map_or(0, |snapshot| snapshot.last_included_index);
        let last = saved.first + saved.entries.len() - 1;
        let index = self.random.random_range(snapshot + 1..last + 9);
        change.base = LogId { term: change.term, index };
        change.membership = self.membership();
        change.first = index + 1;
        change.snapshot = Some(self.snapshot(change.base));
    }

    fn snapshot(&mut self, last: LogId) -> Snapshot<Vec<u8>> {
        let length = self.random.random_range(0..3_000);
        Snapshot {
            last_included_index: last.index,
            last_included_term: last.term,
            data: vec![self.random.random(); length],
        }
    }

    /// A few entries, whose terms do not fall.
    fn entries(&mut self, previous_term: Term, term: Term) -> Vec<Entry<Write>> {
        let mut entries = Vec::new();
        let mut least = previous_term.max(1);
        for _ in 0..self.random.random_range(0..6) {
            least = self.random.random_range(least..=term);
            entries.push(self.entry(least));
        }
        entries
    }

    fn entry(&mut self, term: Term) -> Entry<Write> {
        if self.random.random_ratio(1, 6) {
            let membership = Some(self.membership());
            return Entry { term, transitions: Arc::default(), membership };
        }
        let mut transitions = Vec::new();
        for _ in 0..self.random.random_range(1..6) {
            self.number += 1;
            let length = self.random.random_range(0..300);
            let content = vec![self.random.random(); length];
            transitions.push(Write { number: self.number, content });
        }
        Entry { term, transitions: Arc::new(transitions), membership: None }
    }

    fn membership(&mut self) -> Arc<Membership> {
        Arc::new(Membership {
            voters: self.replicas(1),
            outgoing: self.replicas(0),
            learners: self.replicas(0),
        })
    }

    fn replicas(&mut self, least: usize) -> BTreeSet<ReplicaID> {
        let count = self.random.random_range(least..4);
        let mut replicas = BTreeSet::new();
        for _ in 0..count {
            replicas.insert(self.random.random_range(0..9));
        }
        replicas
    }
}

/// The term of the entry at an index, if there is one.
fn term_at(saved: &LogUpdate<Write>, index: Index) -> Option<Term> {
    let place = index.checked_sub(saved.first)?;
    saved.entries.get(place).map(|entry| entry.term)
}
