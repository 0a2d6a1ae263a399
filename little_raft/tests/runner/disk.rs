//! What a replica has persisted.

use super::LogUpdate;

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
        assert_eq!(change.base.index + entries.len() + 1, change.first, "the log has a gap");
        entries.extend(change.entries);
        let first = change.base.index + 1;
        let snapshot = change.snapshot.or(snapshot);
        self.persisted = Some(LogUpdate { first, entries, snapshot, ..change });
    }
}
