//! An in-memory storage.

use super::updates::append;
use little_raft::{LogUpdate, Storage};
use little_raft_system::sync::Mutex;
use std::io::Result;
use std::sync::Arc;

/// A storage for tests and experiments. It keeps everything in memory, so the data outlives a
/// [`Replica`](little_raft::Replica) but not the process. Clones share the same data.
///
/// ```
/// use little_raft_cluster::storage::MemoryStorage;
///
/// // Pass a clone to `Replica::with_storage` at every start.
/// let storage: MemoryStorage<String> = MemoryStorage::default();
/// ```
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
