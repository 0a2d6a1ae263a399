//! What is replicated: the user's state, the sessions of the clients, and the addresses of the nodes. Its thread,
//! its snapshots and its backups.

pub(crate) mod applier;
pub(crate) mod backup;
pub(crate) mod context;
pub(crate) mod files;
pub(crate) mod keys;
pub(crate) mod limits;
pub(crate) mod machine;
pub(crate) mod metrics;
pub(crate) mod progress;
mod replies;
pub(crate) mod results;
pub(crate) mod saver;
pub(crate) mod second_copy;
pub(crate) mod service;
pub(crate) mod sessions;
pub mod simulation;
pub(crate) mod snapshots;
pub(crate) mod tasks;
pub(crate) mod timers;
pub(crate) mod transition;
