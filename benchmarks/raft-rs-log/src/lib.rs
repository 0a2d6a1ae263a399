//! The `Storage` from which raft-rs reads its log, in the benchmarks with and without a disk.
//!
//! Tuning: it takes the entries of a `Ready`, whereas raft-rs's `MemStorage` would clone them.

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError, util};
use std::collections::VecDeque;

const VOTERS: [u64; 3] = [1, 2, 3];

/// A log in memory.
#[derive(Default)]
pub struct Log {
    pub hard_state: HardState,
    /// The entries after index `compacted`, whose term was `compacted_term`.
    entries: VecDeque<Entry>,
    compacted: u64,
    compacted_term: u64,
}

impl Log {
    /// The index of the last entry that was dropped.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    fn last(&self) -> u64 {
        self.compacted + self.entries.len() as u64
    }

    /// Replaces any entries from the first new one on.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        self.entries.truncate((first.index - self.compacted - 1) as usize);
        self.entries.extend(entries);
    }

    /// Drops the entries up to and including `until`.
    pub fn compact(&mut self, until: u64) {
        if until <= self.compacted {
            return;
        }
        self.compacted_term = self.entries[(until - self.compacted - 1) as usize].term;
        self.entries.drain(..(until - self.compacted) as usize);
        self.compacted = until;
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), ConfState::from((VOTERS, []))))
    }

    fn entries(
        &self, low: u64, high: u64, max_size: impl Into<Option<u64>>, _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted {
            return Err(Error::Store(StorageError::Compacted));
        }
        let range = (low - self.compacted - 1) as usize..(high - self.compacted - 1) as usize;
        let mut entries = self.entries.range(range).cloned().collect();
        util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted {
            return Ok(self.compacted_term);
        }
        let position =
            index.checked_sub(self.compacted + 1).ok_or(Error::Store(StorageError::Compacted))?;
        let entry = self.entries.get(position as usize);
        entry.map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        // Never needed, because our leaders keep the entries that a follower lacks.
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
