#![doc = include_str!("../README.md")]

mod channels;
mod endpoint;
mod error;
mod handle;
mod hosted;
mod memory;
mod plain;
#[cfg(feature = "tcp")]
mod tcp;
mod test_cluster;

pub use channels::ChannelNetwork;
pub use endpoint::{Endpoint, Remote};
pub use error::Error;
pub use handle::{Config, Handle};
pub use memory::{MemoryStorage, append, append_to};
pub use plain::{Command, Plain, State};
#[cfg(feature = "tcp")]
pub use tcp::TcpNetwork;
pub use test_cluster::TestCluster;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex even if a thread has panicked with it. The panic is reported where it happened,
/// and those who wait for that thread must still be told that it has ended.
fn lock<V>(mutex: &Mutex<V>) -> MutexGuard<'_, V> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
