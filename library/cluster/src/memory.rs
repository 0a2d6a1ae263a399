//! An in-memory storage.

use little_raft::{LogUpdate, Storage};
use little_raft_sans_io::append;
use parking_lot::Mutex;
use std::io::Result;
use std::sync::Arc;

/// A storage for tests and experiments. It keeps everything in memory, so the data outlives a
/// [`Replica`](little_raft::Replica) but not the process. Clones share the same data.
///
/// ```
/// use little_raft_cluster::{ChannelNetwork, Config, Handle, MemoryStorage};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value += amount; self.value }
/// # }
///
/// let network = ChannelNetwork::default();
/// let storage = MemoryStorage::default();
/// // The second replica takes over the storage of the first, and continues where that one stopped.
/// for expected in [1, 2] {
///     let endpoint = network.endpoint(1);
///     let replica = Handle::start(Config::for_tests(1), endpoint, storage.clone(), Sum::default())?;
///     assert_eq!(replica.submit(1).wait()?, expected);
///     replica.stop()?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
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
