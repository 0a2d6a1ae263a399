//! Any struct with methods, replicated on several servers.
//!
//! This program is a queue of jobs, with its servers and its client:
//!
#![doc = concat!("```no_run\n", include_str!("../examples/queue.rs"), "```")]
//!
//! `#[replicated]` writes `QueueClient`, which has the same methods. They can be called from anywhere, and
//! return a [`Call`]: call [`wait`](Call::wait) on it, or `.await` it. Each call is done exactly once,
//! in the same order on every server, and is on the disks of a majority before it returns.
//!
//! Start a node on each server with [`serve`], which reads the command line, or with [`Node::open`] in a
//! program of your own.
//!
//! The [`guide`] has a page for each of these: [the types that a state and a call may
//! hold](guide::types), [a large state](guide::large_state), [a state in
//! SQLite](guide::sqlite), [async programs](guide::asynchronous), [reacting to
//! changes](guide::watching), [timers](guide::timers), [dead nodes](guide::dead_node), [backups](guide::backups),
//! [monitoring](guide::monitoring), [upgrades](guide::upgrading), [tests](guide::testing) and
//! [security](guide::security).

// For the code that `#[replicated]` writes in unit tests.
#[cfg(test)]
extern crate self as little_raft_node;

#[macro_use]
mod logging;

// `docs/node.md` in the repository explains these modules, and which may import which.
mod budget;
#[cfg(feature = "cli")]
mod cli;
mod client;
mod codec;
mod config;
mod error;
mod fsm;
mod metrics;
mod net;
mod proto;
mod runtime;
mod server;
mod session;
#[doc(hidden)]
pub mod simulation;
mod storage;
mod time;

#[cfg(feature = "cli")]
pub use cli::{serve, serve_while, serve_with};
pub use client::{Call, Client, Connect};
pub use config::NodeID;
pub use error::{CallError, Error, ErrorKind};
pub use fsm::context::{OrStop, at, at_term, at_version, now, term, version};
pub use fsm::service::{Methods, NoResult, Service, answer, decode};
pub use fsm::state::{Capture, Durable, Export, Records, State, Storable, StoreResult};
pub use fsm::timers::run_timers;
pub use little_raft::ReplicaID;
pub use little_raft_macros::replicated;
#[cfg(feature = "tls")]
pub use net::tls::Tls;
pub use net::transport::{Arrivals, MemoryNetwork, Transport};
pub use proto::frame::ConnectionID;
pub use proto::message::Consistency;
pub use proto::status::{CallSite, ClusterStatus, Member, MemberState, NodeStatus};
pub use runtime::builder::{NodeBuilder, ordinal};
pub use runtime::node::{Leadership, Node};
pub use runtime::offline::{DataDirSummary, Inspection, inspect, recover};
pub use runtime::pending::Pending;
pub use runtime::signals::{StopSignal, told_to_stop};

/// For the code that `#[replicated]` writes.
#[doc(hidden)]
pub mod macros {
    pub use crate::codec::values::{as_bytes, read_back, try_argument};
    pub use crate::fsm::service::answer_bytes;
    pub use crate::fsm::state::Kind;
    pub use serde_bytes::Bytes;
    use std::time::SystemTime;

    /// When to call a method.
    pub fn timer(
        time: Option<impl Into<SystemTime>>, method: &'static str,
    ) -> Option<(SystemTime, &'static str)> {
        Some((time?.into(), method))
    }
}

/// How to do things that every service needs sooner or later.
pub mod guide {
    #[doc = include_str!("../docs/types.md")]
    pub mod types {}

    #[doc = include_str!("../docs/large-state.md")]
    pub mod large_state {}

    #[doc = include_str!("../docs/async.md")]
    pub mod asynchronous {}

    #[doc = include_str!("../docs/watching.md")]
    pub mod watching {}

    #[doc = include_str!("../docs/timers.md")]
    pub mod timers {}

    #[doc = include_str!("../docs/dead-node.md")]
    pub mod dead_node {}

    #[doc = include_str!("../docs/backups.md")]
    pub mod backups {}

    #[doc = include_str!("../docs/monitoring.md")]
    pub mod monitoring {}

    #[doc = include_str!("../docs/upgrading.md")]
    pub mod upgrading {}

    #[doc = include_str!("../docs/testing.md")]
    pub mod testing {}

    #[doc = include_str!("../docs/security.md")]
    pub mod security {}
}
