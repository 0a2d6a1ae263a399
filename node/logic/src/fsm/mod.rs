//! The replicated state machine, which consists of the user's state, client sessions, idempotency
//! keys, timers and result digests.
//!
//! Start with [`machine`], which applies entries and must behave identically on every node.
//! [`applier`] wraps it with everything that is local to one node, such as replies, waiting queries
//! and watchers. [`service`], [`state`] and [`context`] are the parts that users see.

pub(crate) mod activity;
pub mod applier;
pub mod context;
mod keys;
pub mod machine;
pub mod migration;
pub mod program;
pub mod recover;
mod results;
pub mod service;
mod sessions;
pub mod shared;
pub mod snapshot;
pub mod state;
mod system;
pub mod tasks;
pub mod timers;
pub mod views;
