//! A conformance test suite for implementations of [`Storage`].
//!
//! ```
//! use little_raft_simulator::MemoryStorage;
//! use little_raft_simulator::conformance::{Fixture, Write, check};
//!
//! struct Memory(MemoryStorage<Write>);
//!
//! impl Fixture for Memory {
//!     type Storage = MemoryStorage<Write>;
//!
//!     fn open(&mut self) -> std::io::Result<Self::Storage> {
//!         Ok(self.0.clone())
//!     }
//! }
//!
//! check(|| Memory(MemoryStorage::default()));
//! ```

use crate::Random;
use little_raft::{
    Entry, Index, LogId, LogUpdate, Membership, ReplicaID, Snapshot, StateMachineTransition,
    Storage, Term,
};
use little_raft_cluster::storage::append;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The transition that the suite persists.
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
pub trait Fixture {
    /// The storage under test.
    type Storage: Storage<Write>;

    /// Opens the fixture's storage, which holds whatever was persisted there before. The previous
    /// instance is always dropped first.
    ///
    /// # Errors
    /// If the storage cannot be opened.
    fn open(&mut self) -> std::io::Result<Self::Storage>;
}

/// A fixture whose storage can be made to fail.
pub trait FailingFixture: Fixture {
    /// Makes the next write fail. `point` selects when: before anything is written, after
    /// everything is written, or in between.
    fn fail_next_persist(&mut self, storage: &mut Self::Storage, point: usize);
}

/// Checks that a storage loads what was persisted, after each of hundreds of realistic updates: new
/// entries, truncations, compactions and snapshots.
///
/// # Panics
/// At the first difference, with what was persisted and what was loaded.
pub fn check<P: Fixture>(new: impl Fn() -> P) {
    for seed in 0..20 {
        let mut fixture = new();
        let mut writer = Writer::new(seed);
        let mut storage = open(&mut fixture);
        assert_eq!(load(&mut storage), None, "a new storage holds nothing");
        for number in 0..40 {
            let update = writer.next_update();
            append(&mut writer.persisted, update.clone());
            storage.persist(update).expect("the storage must persist this update");
            if writer.random.random_ratio(1, 4) {
                drop(storage);
                storage = open(&mut fixture);
                let loaded = load(&mut storage);
                assert_eq!(loaded, writer.persisted, "after write {number} with seed {seed}");
            }
        }
    }
}

/// Checks that a failed write is atomic, that the storage then refuses further writes, and that it
/// works again once it is reopened.
///
/// # Panics
/// At the first violation.
pub fn check_failures<P: FailingFixture>(new: impl Fn() -> P) {
    for seed in 0..40 {
        let mut fixture = new();
        let mut writer = Writer::new(seed);
        let mut storage = open(&mut fixture);
        load(&mut storage);
        for point in 0..30 {
            let before = writer.persisted.clone();
            let update = writer.next_update();
            append(&mut writer.persisted, update.clone());
            let fails = writer.random.random_ratio(1, 2);
            if fails {
                fixture.fail_next_persist(&mut storage, point);
            }
            let result = storage.persist(update.clone());
            assert_eq!(result.is_err(), fails, "a write must fail only on request: {result:?}");
            if !fails {
                continue;
            }
            assert!(
                storage.persist(update).is_err(),
                "after an error, the storage must not persist"
            );
            drop(storage);
            storage = open(&mut fixture);
            let loaded = load(&mut storage);
            let is_whole = loaded == before || loaded == writer.persisted;
            let after = &writer.persisted;
            assert!(
                is_whole,
                "a write was only partly persisted: {loaded:?} is neither {before:?} nor {after:?}"
            );
            writer.persisted = loaded;
        }
    }
}

fn open<P: Fixture>(fixture: &mut P) -> P::Storage {
    fixture.open().expect("the storage must open")
}

fn load(storage: &mut impl Storage<Write>) -> Option<LogUpdate<Write>> {
    storage.load().expect("the storage must load")
}

/// Generates the kinds of updates that a replica would.
struct Writer {
    random: Random,
    /// What the storage must hold.
    persisted: Option<LogUpdate<Write>>,
    /// The number of the latest transition.
    number: u64,
}

impl Writer {
    fn new(seed: u64) -> Writer {
        Writer { random: Random::seed_from_u64(seed), persisted: None, number: 0 }
    }

    fn next_update(&mut self) -> LogUpdate<Write> {
        let Some(persisted) = self.persisted.clone() else {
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
        let mut update = LogUpdate {
            term: persisted.term + usize::from(is_new_term),
            voted_for: if is_new_term { None } else { persisted.voted_for },
            base: persisted.base,
            membership: persisted.membership.clone(),
            first: persisted.first + persisted.entries.len(),
            entries: Vec::new(),
            snapshot: None,
        };
        if update.voted_for.is_none() && self.random.random() {
            update.voted_for = Some(3);
        }
        match self.random.random_range(0..8) {
            0 => self.truncate(&persisted, &mut update),
            1 => self.compact(&persisted, &mut update),
            2 => self.install(&persisted, &mut update),
            3 => {
                self.compact(&persisted, &mut update);
                self.truncate(&persisted, &mut update);
            }
            _ => {}
        }
        let previous_term = term_at(&persisted, update.first - 1).unwrap_or(update.base.term);
        update.entries = self.entries(previous_term, update.term);
        update
    }

    /// Replaces the last entries, but none that the snapshot includes.
    fn truncate(&mut self, persisted: &LogUpdate<Write>, update: &mut LogUpdate<Write>) {
        let snapshot = update.snapshot.as_ref().or(persisted.snapshot.as_ref());
        let least = snapshot.map_or(persisted.first, |snapshot| snapshot.last_included_index + 1);
        update.first = self.random.random_range(least..=update.first);
    }

    /// Takes a new snapshot, and removes the entries up to the previous one.
    fn compact(&mut self, persisted: &LogUpdate<Write>, update: &mut LogUpdate<Write>) {
        let previous = persisted.snapshot.as_ref().map_or(LogId::default(), Snapshot::last);
        let last = persisted.first + persisted.entries.len() - 1;
        if last > previous.index {
            let index = self.random.random_range(previous.index + 1..=last);
            let term =
                term_at(persisted, index).expect("the log holds every entry after the snapshot");
            update.snapshot = Some(self.snapshot(LogId { term, index }));
            if update.base != previous {
                update.base = previous;
                update.membership = self.membership();
            }
        }
    }

    /// Replaces the whole log with a snapshot from the leader.
    fn install(&mut self, persisted: &LogUpdate<Write>, update: &mut LogUpdate<Write>) {
        let snapshot =
            persisted.snapshot.as_ref().map_or(0, |snapshot| snapshot.last_included_index);
        let last = persisted.first + persisted.entries.len() - 1;
        let index = self.random.random_range(snapshot + 1..last + 9);
        update.base = LogId { term: update.term, index };
        update.membership = self.membership();
        update.first = index + 1;
        update.snapshot = Some(self.snapshot(update.base));
    }

    fn snapshot(&mut self, last: LogId) -> Snapshot<Vec<u8>> {
        let length = self.random.random_range(0..3_000);
        Snapshot {
            last_included_index: last.index,
            last_included_term: last.term,
            data: vec![self.random.random(); length],
        }
    }

    /// A few entries with non-decreasing terms.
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
        let mut membership = Membership::default();
        membership.voters = self.replicas(1);
        membership.outgoing = self.replicas(0);
        membership.learners = self.replicas(0);
        Arc::new(membership)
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
fn term_at(persisted: &LogUpdate<Write>, index: Index) -> Option<Term> {
    let offset = index.checked_sub(persisted.first)?;
    persisted.entries.get(offset).map(|entry| entry.term)
}
