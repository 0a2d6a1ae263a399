//! Replicates an ordinary Rust struct across several servers.
//!
//! This program is a job queue, and contains both the server and the client:
//!
//! ```no_run
//! use little_raft_node::cli::serve;
//! use little_raft_node::replicated;
//! use serde::{Deserialize, Serialize};
//! use std::{collections::VecDeque, env, error::Error};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Queue {
//!     jobs: VecDeque<String>,
//! }
//!
//! #[replicated]
//! impl Queue {
//!     pub fn push(&mut self, job: &str) -> usize {
//!         self.jobs.push_back(job.to_string());
//!         self.jobs.len()
//!     }
//!
//!     pub fn take(&mut self) -> Option<String> {
//!         self.jobs.pop_front()
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn Error>> {
//!     let queue = QueueClient::connect(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]);
//!     let arguments: Vec<String> = env::args().collect();
//!     match arguments.get(1).map(String::as_str) {
//!         Some("push") => println!("{} jobs are waiting", queue.push(&arguments[2]).wait()?),
//!         Some("take") => println!("took {:?}", queue.take().wait()?),
//!         _ => serve::<Queue>()?,
//!     }
//!     Ok(())
//! }
//! ```
//!
//! `#[replicated]` generates `QueueClient`, which has the same methods as `Queue`. You can call
//! them from any machine, and each returns a [`Call`] that you can [`wait`](Call::wait) on or
//! `.await`. Calls are linearizable, and a write is fsynced on a quorum before it returns; see the
//! [guarantees](guide::guarantees). Every node runs every write, so writes must be deterministic.
//!
//! Start a node on each server, either with `cli::serve` (from the feature `cli`), which reads
//! the command line, or with [`Node::open`] in a program of your own. The [`guide`] covers the
//! rest.
//!
//! Most programs only need the names on this page. The modules are for particular jobs: [`status`]
//! for monitoring, [`testing`] for your tests, [`offline`] for working with backups, and
//! [`transport`] for a network of your own.

// Imports the log macros that prefix each line with the cluster and the node.
#[macro_use]
extern crate little_raft_node_logic;

// `docs/architecture.md` explains these modules, and which may import which.
mod client;
mod net;
mod runtime;
mod storage;

#[cfg(feature = "cli")]
pub mod cli;
pub mod testing;

pub use client::{Bootstrap, Call, Client, Connect};
pub use little_raft_node_logic::config::NodeID;
pub use little_raft_node_logic::error::{CallError, Error, ErrorKind};
pub use little_raft_node_logic::fsm::context::{
    OrStop, now, should_yield, term, version, yield_to_writes,
};
pub use little_raft_node_logic::fsm::service::Service;
pub use little_raft_node_logic::fsm::state::{Durable, Export, Records, StoreResult};
pub use little_raft_node_logic::proto::message::Consistency;
pub use little_raft_node_macros::replicated;
#[cfg_attr(not(feature = "tls"), doc(hidden))]
pub use net::tls::Tls;
pub use runtime::builder::NodeBuilder;
pub use runtime::node::Node;
pub use runtime::pending::Pending;
// For `little_raft_node_simulator`, which copies the store of a durable state to simulate a crash.
#[doc(hidden)]
pub use storage::state_dir::copy_dir;

/// What nodes report about themselves and their cluster. You get these from [`Node::status`] and
/// [`Client::status`].
pub mod status {
    pub use crate::runtime::node::Leadership;
    pub use little_raft::ReplicaID;
    pub use little_raft_node_logic::proto::status::{
        CallSite, CatchUpStep, ClusterStatus, Member, MemberState, NodeStatus, Progress,
    };
}

/// How a node calls a state, for the code that `#[replicated]` generates and for our own packages.
#[doc(hidden)]
pub mod service {
    // kv uses this to notice that the clocks were set forward.
    pub use little_raft_node_logic::fsm::context::leader_time;
    // little_raft_node_sqlite uses this to check only the last of several schemas.
    pub use little_raft_node_logic::fsm::context::migration_target;
    pub use little_raft_node_logic::fsm::service::{Methods, Migrate, NoResult, answer, decode};
    pub use little_raft_node_logic::fsm::state::{Capture, InMemory, Storable};
}

/// For programs that do networking of their own, either to connect the nodes through something
/// other than TCP or to open more ports next to the node's.
pub mod transport {
    pub use crate::net::transport::{Arrivals, Transport};
    pub use crate::runtime::builder::resolve_own;
    pub use little_raft_node_logic::proto::frame::ConnectionID;
}

/// Tools for backups and for the data directory of a stopped node. None of them needs a running
/// cluster, and none of them modifies its input.
pub mod offline {
    pub use crate::runtime::offline::{
        DataDirSummary, Inspection, MigrationTrial, has_data, inspect, pack, recover,
        try_migration, unpack,
    };
}

/// Used by the code that `#[replicated]` generates.
#[doc(hidden)]
pub mod macros {
    pub use little_raft_node_logic::codec::values::{as_bytes, read_back, try_argument};
    pub use little_raft_node_logic::fsm::service::answer_bytes;
    pub use little_raft_node_logic::fsm::state::Kind;
    pub use serde_bytes::Bytes;
    use std::time::SystemTime;

    /// Pairs a timer's due time, if it has one, with the name of the method to call.
    pub fn timer(
        time: Option<impl Into<SystemTime>>, method: &'static str,
    ) -> Option<(SystemTime, &'static str)> {
        Some((time?.into(), method))
    }
}

/// The guide.
///
/// | | |
/// |---|---|
/// | Tutorial | [`testing`](guide::testing) |
/// | Write it | [`asynchronous`](guide::asynchronous), [`reads`](guide::reads), [`leader`](guide::leader), [`timers`](guide::timers), [`on_disk`](guide::on_disk) |
/// | Run it | [`operations`](guide::operations), [`upgrading`](guide::upgrading), [`security`](guide::security), [`runbook`](guide::runbook) |
/// | Reference | [`guarantees`](guide::guarantees), [`types`](guide::types), [`limits`](guide::limits), [`command_line`](guide::command_line), [`monitoring`](guide::monitoring) |
pub mod guide {
    // These are the pages in `docs/`, after `build.rs` has adapted their links.
    #[doc = include_str!(concat!(env!("OUT_DIR"), "/testing.md"))]
    pub mod testing {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/async.md"))]
    pub mod asynchronous {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/reads.md"))]
    pub mod reads {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/leader.md"))]
    pub mod leader {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/timers.md"))]
    pub mod timers {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/on-disk.md"))]
    #[doc = concat!(
        "## With redb\n```no_run\n",
        include_str!("../docs/on-disk/with_redb.rs"),
        "```"
    )]
    pub mod on_disk {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/operations.md"))]
    pub mod operations {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/upgrading.md"))]
    pub mod upgrading {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/security.md"))]
    pub mod security {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/runbook.md"))]
    pub mod runbook {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/guarantees.md"))]
    pub mod guarantees {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/types.md"))]
    pub mod types {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/limits.md"))]
    pub mod limits {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/command-line.md"))]
    pub mod command_line {}

    #[doc = include_str!(concat!(env!("OUT_DIR"), "/monitoring.md"))]
    pub mod monitoring {}
}
