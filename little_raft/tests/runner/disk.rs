//! What a replica has persisted.

use super::LogUpdate;

/// The storage of one replica. It outlives a crash.
#[derive(Default)]
pub(crate) struct Disk {
    /// Everything that was persisted, merged into a single update.
    pub(crate) persisted: Option<LogUpdate>,
}

impl Disk {
    pub(crate) fn persist(&mut self, update: LogUpdate) {
        let mut entries = Vec::new();
        let mut snapshot = None;
        if let Some(persisted) = self.persisted.take() {
            for (index, entry) in (persisted.first..).zip(persisted.entries) {
                if index > update.base.index && index < update.first {
                    entries.push(entry);
                }
            }
            snapshot = persisted.snapshot;
        }
        assert_eq!(update.base.index + entries.len() + 1, update.first, "the log has a gap");
        entries.extend(update.entries);
        let first = update.base.index + 1;
        let snapshot = update.snapshot.or(snapshot);
        self.persisted = Some(LogUpdate { first, entries, snapshot, ..update });
    }
}
