// The README defines these links as paths in the repository, which would be dead on docs.rs. In
// Markdown, the first definition of a link wins.
//! [cluster]: little_raft_cluster
//! [controllers]: Leadership
//! [growing]: Replicated::follow
//! [sqlite]: https://docs.rs/little_raft_sqlite
//! [testkit]: https://docs.rs/little_raft_testkit
//! [types]: little_raft_cluster::State#changing-your-types
//! [upgrades]: little_raft_cluster::State#changing-your-types

//!
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// This package only uses the documented API of the library. Time, threads and locks come from
// `little_raft_system`, so that the simulator can replace them. Read the modules in this order:
//
// 1. `context`, `state`, `service`, `console` and `error` are what a user's methods see and provide.
// 2. `header`, `keys`, `records` and `command` are what we add to the state and to the log.
// 3. `timers`, `migration`, `clock`, `upgrade` and `views` make decisions, and do no I/O.
// 4. `service_store` is the `Store`. `state_dir` has its files, and `shared` its status, which
//    `health` explains to an operator.
// 5. `maintenance` is the thread that publishes notes, and submits what the cluster does by itself.
// 6. `replicated` starts the replica and that thread, and `call` carries out the user's calls.
// 7. `offline`, `cli`, `check` and `test_cluster` are tools.

// For the code that `#[replicated]` generates in our own tests.
#[cfg(test)]
extern crate self as little_raft_methods;

mod call;
mod clock;
mod command;
mod context;
mod error;
mod frozen;
mod header;
mod health;
mod keys;
mod maintenance;
mod migration;
mod pace;
mod records;
mod replicated;
mod service;
mod service_store;
mod shared;
mod state;
mod state_dir;
#[cfg(feature = "check")]
mod test_cluster;
mod throttle;
mod timers;
mod undo;
mod upgrade;
mod views;

#[cfg(feature = "check")]
pub mod check;
#[cfg(feature = "cli")]
pub mod cli;
pub mod console;
pub mod offline;

pub use call::{Call, Consistency};
pub use context::{OrStop, now, should_yield, term, version, yield_to_writes};
pub use error::CallError;
pub use little_raft_cluster::feed::{Cursor, Feed, Page};
pub use little_raft_cluster::{Advice, Bookmark, Config, Error, Host, Leadership, StoreResult};
pub use little_raft_methods_macros::replicated;
pub use replicated::Replicated;
pub use service::Service;
pub use service_store::ServiceStore;

/// Lets you test your methods in a cluster in one process, or on a plain value, by setting what they
/// would get from the cluster.
pub mod testing {
    pub use crate::context::{at, at_term, at_version};
    #[cfg(feature = "check")]
    pub use crate::test_cluster::TestCluster;
    pub use crate::timers::run_timers;
}

/// For the code that `#[replicated]` generates, for `little_raft_sqlite`, and for the simulator.
#[doc(hidden)]
pub mod macros {
    pub use crate::command::{Command, Outcome};
    pub use crate::console::Console;
    pub use crate::context::{Seed, migration_target, peek_at_time, seed, with_seed};
    pub use crate::replicated::Caller;
    pub use crate::service::{Methods, Migrate, NoResult, Reply, decode};
    pub use crate::state::{
        Durable, InMemory, KeyTable, OnDisk, Records, Shrinking, WriteSnapshot,
    };
    pub use crate::state_dir::SCRATCH_PREFIX;
    pub use crate::timers::{DueTime, TimerResult};
    pub use little_raft_cluster::feed::{Boundary, Excerpt, Lookup, Mark, Origin};
    pub use little_raft_cluster::store::check_room;
    pub use little_raft_system::descriptors::open_patiently;
    pub use serde_bytes::ByteBuf;
}
