//! A replicated key-value database on [`little_raft_node`].
//!
//! Read it in this order:
//!
//! 1. [`store`]: what is replicated;
//! 2. [`database`]: a running node with its store;
//! 3. [`api`]: the services of etcd;
//! 4. [`http`]: the port for clients, JSON and the page;
//! 5. `budget`, `space` and `dispatcher`: what bounds the memory, the disk, and the cost of watches.

pub mod api;
pub mod backup;
mod batches;
mod budget;
pub mod config;
pub mod database;
mod dispatcher;
pub mod http;
mod metrics;
pub mod proto;
mod space;
mod status;
pub mod store;
mod tls;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if a thread has panicked with it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The first cause of an error, which tells most.
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
