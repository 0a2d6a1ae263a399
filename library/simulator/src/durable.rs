//! What the disk of one replica must hold. The invariants keep their own record of it, so they do
//! not depend on the storage under test.

use crate::violation::{INDEX_ORDER, LOG_MATCHING, ONE_VOTE_PER_TERM, Violation, violation};
use little_raft::{Entry, Index, LogId, LogUpdate, Membership, ReplicaID, Term};
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use std::sync::Arc;

/// The hash of a transition or an entry.
pub(crate) type Digest = u64;

/// An entry without its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) term: Term,
    pub(crate) digest: Digest,
}

impl Summary {
    pub(crate) fn of<T: Hash>(entry: &Entry<T>) -> Summary {
        Summary { term: entry.term, digest: digest_of(entry) }
    }
}

/// Everything that a replica has persisted.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Durable {
    pub(crate) term: Term,
    pub(crate) voted_for: Option<ReplicaID>,
    pub(crate) base: LogId,
    pub(crate) snapshot: LogId,
    /// The entries after the base.
    entries: VecDeque<Summary>,
    /// The configurations, each with the index from which it is in force.
    memberships: BTreeMap<Index, Arc<Membership>>,
}

impl Durable {
    pub(crate) fn last(&self) -> LogId {
        let term = self.entries.back().map_or(self.base.term, |entry| entry.term);
        LogId { term, index: self.base.index + self.entries.len() }
    }

    /// The term of the entry at an index, if the log has it.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let position = index.checked_sub(self.base.index + 1)?;
        self.entries.get(position).map(|entry| entry.term)
    }

    /// Whether an entry is durable here, or was compacted.
    pub(crate) fn has(&self, id: LogId) -> bool {
        id.index <= self.base.index || self.term_at(id.index) == Some(id.term)
    }

    pub(crate) fn memberships(&self) -> impl DoubleEndedIterator<Item = &Arc<Membership>> {
        self.memberships.values()
    }

    /// Merges an update, if Raft allows it.
    pub(crate) fn persist<T: Hash, D>(
        &mut self, update: &LogUpdate<T, D>,
    ) -> Result<(), Violation> {
        self.persist_vote(update.term, update.voted_for)?;
        let snapshot = update.snapshot.as_ref().map_or(self.snapshot, |snapshot| snapshot.last());
        if snapshot.index < self.snapshot.index || update.base.index < self.base.index {
            return violation(
                INDEX_ORDER,
                format!("snapshot {snapshot:?} or the base moves backwards"),
            );
        }
        if update.base.index > snapshot.index {
            let base = update.base;
            return violation(INDEX_ORDER, format!("base {base:?} is after {snapshot:?}"));
        }
        self.truncate(update.first, update.base)?;
        self.compact(update.base, update.membership.clone());
        self.snapshot = snapshot;
        for entry in &update.entries {
            // A replica persists the term 0 until it has recovered.
            if entry.term < self.last().term || (1..entry.term).contains(&self.term) {
                let last = self.last();
                return violation(LOG_MATCHING, format!("term {} after {last:?}", entry.term));
            }
            self.entries.push_back(Summary::of(entry));
            if let Some(membership) = &entry.membership {
                self.memberships.insert(self.last().index, membership.clone());
            }
        }
        if self.term_at(snapshot.index) != Some(snapshot.term) {
            return violation(INDEX_ORDER, format!("snapshot {snapshot:?} is not in the log"));
        }
        Ok(())
    }

    fn persist_vote(&mut self, term: Term, voted_for: Option<ReplicaID>) -> Result<(), Violation> {
        let changes_vote = self.voted_for.is_some() && self.voted_for != voted_for;
        if term < self.term || (term == self.term && changes_vote) {
            let before = (self.term, self.voted_for);
            let after = (term, voted_for);
            return violation(
                ONE_VOTE_PER_TERM,
                format!("(term, vote) {before:?}, then {after:?}"),
            );
        }
        self.term = term;
        self.voted_for = voted_for;
        Ok(())
    }

    /// Removes the entries from `first` on.
    fn truncate(&mut self, first: Index, base: LogId) -> Result<(), Violation> {
        let next = self.last().index + 1;
        let replaces_log = first == base.index + 1 && base.index >= next;
        if first <= base.index || (first > next && !replaces_log) {
            return violation(INDEX_ORDER, format!("persists from {first} on, after {next}"));
        }
        self.entries.truncate(first - self.base.index - 1);
        self.memberships.split_off(&first);
        Ok(())
    }

    /// Removes the entries up to the base.
    fn compact(&mut self, base: LogId, membership: Arc<Membership>) {
        if self.term_at(base.index) == Some(base.term) {
            self.entries.drain(..base.index - self.base.index);
        } else {
            self.entries.clear();
        }
        self.base = base;
        self.memberships.retain(|index, _| *index > base.index);
        self.memberships.insert(base.index, membership);
    }
}

pub(crate) fn digest_of(content: &impl Hash) -> Digest {
    Hashing::default().hash_one(content)
}

/// Hashes the same on every machine and in every run.
pub(crate) type Hashing = BuildHasherDefault<Mixer>;
/// A map whose order is the same in every run.
pub(crate) type Map<K, V> = std::collections::HashMap<K, V, Hashing>;

/// A small hasher that multiplies and rotates.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mixer(u64);

impl Hasher for Mixer {
    fn finish(&self) -> u64 {
        let mixed = (self.0 ^ (self.0 >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed ^ (mixed >> 29)
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_u8(&mut self, word: u8) {
        self.write_u64(word.into());
    }
}
