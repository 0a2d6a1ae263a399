//! The log on disk, in raft-engine.

use common::Result;
use raft::eraftpb::{Entry, HardState};
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use std::path::Path;

/// raft-engine can store many groups, and we have one.
const GROUP: u64 = 1;
const HARD_STATE_KEY: &[u8] = b"state";

/// Tells raft-engine the type of our entries.
struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

pub struct Disk {
    engine: Engine,
    batch: LogBatch,
}

impl Disk {
    pub fn create(dir: &Path) -> Result<Disk> {
        let config = Config {
            dir: dir.to_str().ok_or("the directory's name is not UTF-8")?.into(),
            // Zero turns compression off.
            batch_compression_threshold: ReadableSize(0),
            // These are smaller than the defaults, so that files are recycled in a short run too.
            target_file_size: ReadableSize::mb(64),
            purge_threshold: ReadableSize::mb(512),
            ..Config::default()
        };
        Ok(Disk { engine: Engine::open(config)?, batch: LogBatch::default() })
    }

    /// Writes the entries and the hard state with one fsync.
    pub fn store(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<()> {
        self.batch.add_entries::<Entries>(GROUP, entries)?;
        self.batch.put_message(GROUP, HARD_STATE_KEY.to_vec(), hard_state)?;
        self.engine.write(&mut self.batch, true)?;
        Ok(())
    }

    /// Drops the entries before `index`.
    pub fn compact(&self, index: u64) -> Result<()> {
        self.engine.compact_to(GROUP, index);
        self.engine.purge_expired_files()?;
        Ok(())
    }
}
