//! A replicated key-value database that speaks etcd's API, built on [`little_raft_cluster`].
//!
//! `ARCHITECTURE.md` explains the design, defines the terms that we use, and follows one write
//! through the code. After that, we suggest reading the modules in this order:
//!
//! 1. [`store`] is the replicated state machine.
//! 2. [`database`] runs a node with that store, and batches requests for it.
//! 3. [`api`] implements etcd's gRPC services. [`locks`] has the logic of locks and leases, and
//!    `clock` keeps their time.
//! 4. [`http`] serves them on the client port, along with JSON, metrics and the status page.
//! 5. `budget`, `space` and `dispatcher` put bounds on memory, disk space and the cost of watches.
//! 6. [`config`], [`etcd`], [`backup`], `restore`, [`offline`], [`snapshot`] and `cli` can each be
//!    read on their own.
//!
//! The remaining modules are small helpers. Look up `compaction`, [`directory`], `metrics`,
//! [`proto`], `tls` and [`yaml`] when you come across them.

pub mod api;
pub mod backup;
mod budget;
mod clock;
mod compaction;
pub mod config;
pub mod database;
pub mod directory;
mod dispatcher;
pub mod etcd;
pub mod http;
pub mod locks;
mod metrics;
pub mod offline;
pub mod proto;
mod restore;
pub mod snapshot;
mod space;
pub mod store;
mod tls;
pub mod yaml;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, ignoring poisoning.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The message of an error's root cause. The outer layers tend to say no more than "transport
/// error".
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
