//! All the decisions that a `little_raft_node` node makes, without any of its I/O.
//!
//! **Depend on `little_raft_node`, not on this package.** It re-exports the types that are meant
//! for users. Everything else is only public so that the node's runtime and its simulator can reach
//! it, and may change in any release.
//!
//! The logic takes events and the time, and returns actions: send these bytes, fsync this entry,
//! apply that one. `little_raft_node` carries the actions out with threads, files and sockets. The
//! simulator in `little_raft_node_simulator` carries out the same actions on models, which is why a
//! seed can repeat a run of a whole cluster exactly. That only works as long as nothing here opens
//! a file, reads a clock, starts a thread or draws a global random number. The runtime is in
//! another package, out of reach, and `clippy.toml` rules out the parts of the standard library
//! that do such things.
//!
//! Start with [`server::Server`] for a node, [`fsm::applier::Applier`] for the replicated state,
//! and [`session::Session`] for a client. `docs/architecture.md` in `little_raft_node` explains how
//! they fit together.

#[macro_use]
pub mod logging;

pub mod budget;
pub mod codec;
pub mod config;
pub mod error;
pub mod fsm;
pub mod known_cluster;
pub mod meter;
pub mod metrics;
pub mod proto;
pub mod server;
pub mod session;
pub mod simulation;
pub mod time;
