//! A storage in memory.

use little_raft::{LogUpdate, Storage};
use little_raft_protocol::append;
use parking_lot::Mutex;
use std::io::Result;
use std::sync::Arc;

/// Keeps everything in memory, where it outlives a [`Replica`](little_raft::Replica) but not the
/// process: for tests and experiments. Clones share what is stored.
#[derive(Clone, Debug)]
pub struct MemoryStorage<T, D = Vec<u8>> {
    stored: Arc<Mutex<Option<LogUpdate<T, D>>>>,
}

impl<T, D> Default for MemoryStorage<T, D> {
    fn default() -> Self {
        MemoryStorage { stored: Arc::new(Mutex::new(None)) }
    }
}

impl<T: Clone + Send + Sync, D: Clone + Send> Storage<T, D> for MemoryStorage<T, D> {
    fn load(&mut self) -> Result<Option<LogUpdate<T, D>>> {
        Ok(self.stored.lock().clone())
    }

    fn persist(&mut self, update: LogUpdate<T, D>) -> Result<()> {
        append(&mut self.stored.lock(), update);
        Ok(())
    }
}
