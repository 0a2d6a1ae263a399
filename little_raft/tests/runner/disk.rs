//! What a replica has persisted.

use super::{Entry, LogUpdate};
use little_raft::{Index, LogId, Membership, ReplicaID, Term};

/// The storage of one replica. It outlives a crash.
#[derive(Default)]
pub(crate) struct Disk {
    /// Everything that was persisted, as one change that starts from nothing.
    pub(crate) persisted: Option<LogUpdate>,
}

impl Disk {
    pub(crate) fn persist(&mut self, change: LogUpdate) {
        let mut entries = Vec::new();
        let mut snapshot = None;
        if let Some(persisted) = self.persisted.take() {
            for (index, entry) in (persisted.first..).zip(persisted.entries) {
                if index > change.base.index && index < change.first {
                    entries.push(entry);
                }
            }
            snapshot = persisted.snapshot;
        }
        assert_eq!(change.base.index + entries.len() + 1, change.first, "law: the log has no gaps");
        entries.extend(change.entries);
        let first = change.base.index + 1;
        let snapshot = change.snapshot.or(snapshot);
        self.persisted = Some(LogUpdate { first, entries, snapshot, ..change });
    }

    pub(crate) fn term(&self) -> Term {
        self.persisted.as_ref().map_or(0, |persisted| persisted.term)
    }

    pub(crate) fn voted_for(&self) -> Option<ReplicaID> {
        self.persisted.as_ref()?.voted_for
    }

    pub(crate) fn last_index(&self) -> Index {
        self.persisted
            .as_ref()
            .map_or(0, |persisted| persisted.base.index + persisted.entries.len())
    }

    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        let persisted = self.persisted.as_ref()?;
        persisted.entries.get(index.checked_sub(persisted.first)?)
    }

    /// Whether this entry is persisted, or was removed because a snapshot contains it.
    pub(crate) fn holds(&self, id: LogId) -> bool {
        let base = self.persisted.as_ref().map_or(0, |persisted| persisted.base.index);
        id.index <= base || self.entry(id.index).is_some_and(|entry| entry.term == id.term)
    }

    /// The configuration in force: the last one in the log, committed or not (§6).
    pub(crate) fn membership(&self) -> Option<&Membership> {
        let persisted = self.persisted.as_ref()?;
        let in_log = persisted.entries.iter().rev().find_map(|entry| entry.membership.as_ref());
        Some(in_log.unwrap_or(&persisted.membership))
    }
}
