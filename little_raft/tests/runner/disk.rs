//! What a replica has saved.

use super::{Entry, LogUpdate};
use little_raft::{Index, LogId, Membership, ReplicaID, Term};

/// The storage of one replica. It outlives a crash.
#[derive(Default)]
pub(crate) struct Disk {
    /// Everything that was saved, as one change that starts from nothing.
    pub(crate) saved: Option<LogUpdate>,
}

impl Disk {
    pub(crate) fn save(&mut self, change: LogUpdate) {
        let mut entries = Vec::new();
        let mut snapshot = None;
        if let Some(saved) = self.saved.take() {
            for (index, entry) in (saved.first..).zip(saved.entries) {
                if index > change.base.index && index < change.first {
                    entries.push(entry);
                }
            }
            snapshot = saved.snapshot;
        }
        assert_eq!(change.base.index + entries.len() + 1, change.first, "law: the log has no gaps");
        entries.extend(change.entries);
        let first = change.base.index + 1;
        let snapshot = change.snapshot.or(snapshot);
        self.saved = Some(LogUpdate { first, entries, snapshot, ..change });
    }

    pub(crate) fn term(&self) -> Term {
        self.saved.as_ref().map_or(0, |saved| saved.term)
    }

    pub(crate) fn voted_for(&self) -> Option<ReplicaID> {
        self.saved.as_ref()?.voted_for
    }

    pub(crate) fn last_index(&self) -> Index {
        self.saved.as_ref().map_or(0, |saved| saved.base.index + saved.entries.len())
    }

    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        let saved = self.saved.as_ref()?;
        saved.entries.get(index.checked_sub(saved.first)?)
    }

    /// Whether this entry is saved, or was removed because a snapshot contains it.
    pub(crate) fn holds(&self, id: LogId) -> bool {
        let base = self.saved.as_ref().map_or(0, |saved| saved.base.index);
        id.index <= base || self.entry(id.index).is_some_and(|entry| entry.term == id.term)
    }

    /// The configuration in force: the last one in the log, committed or not (§6).
    pub(crate) fn membership(&self) -> Option<&Membership> {
        let saved = self.saved.as_ref()?;
        let in_log = saved.entries.iter().rev().find_map(|entry| entry.membership.as_ref());
        Some(in_log.unwrap_or(&saved.membership))
    }
}
