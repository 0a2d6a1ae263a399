//! The replicated state machine: the user's state, the sessions of the clients, idempotency keys,
//! timers and result digests.

pub(crate) mod activity;
pub mod applier;
pub mod context;
mod keys;
pub mod machine;
pub mod migration;
pub mod program;
pub mod replay;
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
