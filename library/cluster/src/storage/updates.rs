//! The reference implementation of how a storage merges updates.

use little_raft::LogUpdate;

/// Merges `update` into `stored`, which starts out as `None`. Given the same sequence of updates,
/// every storage must return the resulting value from
/// [`Storage::load`](little_raft::Storage::load).
pub fn append<T, D>(stored: &mut Option<LogUpdate<T, D>>, update: LogUpdate<T, D>) {
    match stored {
        None => *stored = Some(update),
        Some(stored) => append_to(stored, update),
    }
}

/// Like [`append`], for when there has been at least one earlier update.
pub fn append_to<T, D>(stored: &mut LogUpdate<T, D>, update: LogUpdate<T, D>) {
    // The update replaces the old entries from `update.first` on.
    let kept = update.first.saturating_sub(stored.first);
    stored.entries.truncate(kept);
    // Entries up to the new base have been compacted.
    let compacted = update.base.index.saturating_sub(stored.base.index);
    let removed = compacted.min(stored.entries.len());
    stored.entries.drain(..removed);
    stored.entries.extend(update.entries);
    stored.first = update.base.index + 1;
    stored.base = update.base;
    stored.membership = update.membership;
    stored.term = update.term;
    stored.voted_for = update.voted_for;
    if update.snapshot.is_some() {
        stored.snapshot = update.snapshot;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft::{Entry, LogId, Membership, Snapshot};
    use std::sync::Arc;

    fn entry(term: usize, transition: u8) -> Entry<u8> {
        Entry { term, transitions: Arc::new(vec![transition]), membership: None }
    }

    fn update(base: LogId, first: usize, entries: Vec<Entry<u8>>) -> LogUpdate<u8, ()> {
        let membership = Arc::new(Membership::default());
        LogUpdate { term: 9, voted_for: None, base, membership, first, entries, snapshot: None }
    }

    fn snapshot(index: usize, term: usize) -> Option<Snapshot<()>> {
        Some(Snapshot { last_included_index: index, last_included_term: term, data: () })
    }

    const NOTHING: LogId = LogId { term: 0, index: 0 };

    #[test]
    fn an_update_replaces_entries_from_its_first_on() {
        let mut stored = None;
        append(&mut stored, update(NOTHING, 1, vec![entry(1, 1), entry(1, 2), entry(1, 3)]));
        append(&mut stored, update(NOTHING, 4, vec![entry(1, 4)]));
        append(&mut stored, update(NOTHING, 3, vec![entry(2, 5)]));
        let expected = update(NOTHING, 1, vec![entry(1, 1), entry(1, 2), entry(2, 5)]);
        assert_eq!(stored, Some(expected));
    }

    #[test]
    fn an_update_removes_entries_up_to_its_base() {
        let mut stored = None;
        append(&mut stored, update(NOTHING, 1, vec![entry(1, 1), entry(1, 2), entry(1, 3)]));
        let base = LogId { term: 1, index: 2 };
        let mut compaction = update(base, 4, vec![entry(1, 4)]);
        compaction.snapshot = snapshot(3, 1);
        append(&mut stored, compaction);
        let mut expected = update(base, 3, vec![entry(1, 3), entry(1, 4)]);
        expected.snapshot = snapshot(3, 1);
        assert_eq!(stored, Some(expected.clone()));

        // The snapshot stays until there is another one.
        append(&mut stored, update(base, 5, vec![]));
        assert_eq!(stored, Some(expected));
    }

    #[test]
    fn an_installed_snapshot_replaces_the_whole_log() {
        for index in [2, 3, 7] {
            let mut stored = None;
            append(&mut stored, update(NOTHING, 1, vec![entry(1, 1), entry(1, 2), entry(1, 3)]));
            let mut installed = update(LogId { term: 4, index }, index + 1, vec![entry(4, 9)]);
            installed.snapshot = snapshot(index, 4);
            append(&mut stored, installed.clone());
            assert_eq!(stored, Some(installed));
        }
    }
}
