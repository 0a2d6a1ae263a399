//! The replicated state machine: the user's state, the sessions of the clients, idempotency keys,
//! timers and result digests.

pub(crate) mod activity;
pub(crate) mod applier;
pub(crate) mod context;
mod keys;
pub(crate) mod machine;
pub(crate) mod replay;
mod results;
pub(crate) mod service;
mod sessions;
pub(crate) mod shadow;
pub(crate) mod shared;
pub(crate) mod state;
mod system;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
pub(crate) mod timers;
