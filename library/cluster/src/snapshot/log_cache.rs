//! A copy of the core's log. The core keeps its log private, so we follow what it persists. The
//! entries are shared with the core, so this takes little memory.

use crate::protocol::check::{CheckResult, Finding, LoggedRounds};
use crate::protocol::entry::{ENTRY_BYTES, Transition, entry_size, last_entry, with_snapshot};
use crate::protocol::snapshot::SnapshotData;
use crate::storage::updates::append;
use little_raft::{Entry, Index, LogId, LogUpdate, Membership};
use std::ops::RangeInclusive;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct LogCache {
    log: Option<LogUpdate<Transition, ()>>,
    /// The last entry of the latest snapshot or checkpoint. `snapshot_file` has the same entry, or
    /// `None` for a checkpoint.
    pub(crate) snapshot: LogId,
    snapshot_file: Option<LogId>,
    rounds: LoggedRounds,
}

impl LogCache {
    /// Merges in what the storage has just loaded or persisted.
    pub(crate) fn on_update(&mut self, update: LogUpdate<Transition, SnapshotData>) {
        if let Some(snapshot) = &update.snapshot {
            self.snapshot = snapshot.last();
            self.snapshot_file = snapshot.data.has_bytes().then(|| snapshot.last());
        }
        for (index, entry) in (update.first..).zip(&update.entries) {
            for transition in entry.transitions.iter() {
                match transition {
                    Transition::ComputeHash { hashing, .. } => {
                        self.rounds.latest = index;
                        self.rounds.hashing = *hashing;
                    }
                    // We treat `result.round` as a committed index, so it has to lie before the
                    // result's own entry.
                    Transition::VerifyHash(
                        result @ CheckResult { finding: Finding::Agreed(_), .. },
                    ) if result.round < index => {
                        self.rounds.agreed = Some(*result);
                    }
                    _ => {}
                }
            }
        }
        append(&mut self.log, with_snapshot(update, None));
    }

    pub(crate) fn rounds(&self) -> LoggedRounds {
        self.rounds
    }

    /// The latest agreed round, if it is about the state after this entry.
    pub(crate) fn agreed_for(&self, index: Index) -> Option<CheckResult> {
        self.rounds.agreed.filter(|agreed| self.is_about(agreed.round, index))
    }

    /// Whether a start from the state after this entry has a digest to match, or may soon have one.
    pub(crate) fn has_round_for(&self, index: Index) -> bool {
        self.agreed_for(index).is_some() || self.is_about(self.rounds.latest, index)
    }

    /// Whether the round at index `round` hashed the state after `index`. That is the case if no
    /// command lies between the two entries.
    fn is_about(&self, round: Index, index: Index) -> bool {
        let is_command = |it: &Transition| matches!(it, Transition::Commands { .. });
        let mut between = self.iter(round + 1..=index);
        (self.base().index..=index).contains(&round)
            && !between.any(|(_, entry)| entry.transitions.iter().any(is_command))
    }

    /// The entries that we have in this range, with their indices.
    pub(crate) fn entries(&self, range: RangeInclusive<Index>) -> Vec<(Index, Entry<Transition>)> {
        self.iter(range).map(|(index, entry)| (index, entry.clone())).collect()
    }

    /// The size of the entries in this range, or `max_bytes` if they take more.
    pub(crate) fn bytes_in(&self, range: RangeInclusive<Index>, max_bytes: usize) -> usize {
        let mut bytes = 0;
        for (_, entry) in self.iter(range) {
            bytes += ENTRY_BYTES + entry_size(entry);
            if bytes >= max_bytes {
                return max_bytes;
            }
        }
        bytes
    }

    fn iter(
        &self, range: RangeInclusive<Index>,
    ) -> impl Iterator<Item = (Index, &Entry<Transition>)> {
        let (first, last) = range.into_inner();
        self.log.iter().flat_map(move |log| {
            let all = (log.first..).zip(&log.entries);
            all.skip(first.saturating_sub(log.first)).take_while(move |(index, _)| *index <= last)
        })
    }

    /// The whole log as one update, without its snapshot.
    pub(crate) fn to_update(&self) -> Option<LogUpdate<Transition, ()>> {
        self.log.clone()
    }

    /// The last entry of the snapshot that a start would load. A checkpoint does not count.
    pub(crate) fn snapshot_file(&self) -> Option<LogId> {
        self.snapshot_file
    }

    pub(crate) fn set_snapshot_file(&mut self, last: LogId) {
        self.snapshot_file = Some(last);
    }

    /// The last entry that was compacted.
    pub(crate) fn base(&self) -> LogId {
        self.log.as_ref().map(|log| log.base).unwrap_or_default()
    }

    pub(crate) fn last(&self) -> LogId {
        self.log.as_ref().map(last_entry).unwrap_or_default()
    }

    /// The membership in effect at an index, which must not be before the base.
    pub(crate) fn membership_at(&self, index: Index) -> Arc<Membership> {
        let Some(log) = &self.log else { return Arc::default() };
        let entries = log.entries.iter().take(index.saturating_sub(log.base.index));
        let latest = entries.filter_map(|entry| entry.membership.as_ref()).next_back();
        latest.unwrap_or(&log.membership).clone()
    }
}
