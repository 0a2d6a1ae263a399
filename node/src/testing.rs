//! Helpers for testing your program.
//!
//! To test your methods without a node, call them on a plain value of your state. [`at`],
//! [`at_term`] and [`at_version`] set what they would otherwise get from the cluster, and
//! [`run_timers`] fires the timers that are due.
//!
//! To test real nodes, [`NodeBuilderExt`] gives one a wrong clock or a slow disk, and [`NodeExt`]
//! crashes it. The `little_raft_node_simulator` package adds a network that you can partition, and
//! whole simulated clusters. The [guide](crate::guide::testing) walks you through all of this.
//!
//! ```
//! use little_raft_node::testing::{NodeBuilderExt, NodeExt};
//! use little_raft_node::{Node, replicated};
//! use std::{thread, time::Duration};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! #[replicated]
//! impl Counter {
//!     pub fn increment(&mut self) -> u64 {
//!         self.0 += 1;
//!         self.0
//!     }
//! }
//!
//! let dir = tempfile::tempdir()?;
//! let open = || Node::<Counter>::open(dir.path()).member(1, [(1, "127.0.0.1:0")]).bootstrap();
//!
//! let node = open().before_fsync(|| thread::sleep(Duration::from_millis(10))).start()?;
//! assert_eq!(node.client().increment().wait()?, 1);
//! node.halt()?;
//!
//! let restarted = open().start()?;
//! assert_eq!(restarted.client().increment().wait()?, 2);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use crate::runtime::builder::NodeBuilder;
use crate::runtime::node::Node;
use little_raft_node_logic::error::Error;
pub use little_raft_node_logic::fsm::context::{at, at_term, at_version};
pub use little_raft_node_logic::fsm::timers::run_timers;
use std::time::SystemTime;

/// Adds methods to [`NodeBuilder`] that make the node's machine misbehave.
pub trait NodeBuilderExt: sealed::Sealed {
    /// Replaces the machine's wall clock, so that you can test what happens when it is wrong.
    fn clock(self, clock: fn() -> SystemTime) -> Self;

    /// Calls `wait` before each write of the WAL, so that you can test what happens when the disk
    /// is slow or hangs.
    fn before_fsync(self, wait: fn()) -> Self;
}

impl<S> NodeBuilderExt for NodeBuilder<S> {
    fn clock(mut self, clock: fn() -> SystemTime) -> Self {
        self.host().clock = clock;
        self
    }

    fn before_fsync(mut self, wait: fn()) -> Self {
        self.host().before_fsync = wait;
        self
    }
}

/// Adds a method to [`Node`] that simulates a crash.
pub trait NodeExt: sealed::Sealed {
    /// Like [`Node::stop`], but stops immediately, without handing over the leadership.
    ///
    /// # Errors
    /// If the node had already stopped because of an error.
    fn halt(&self) -> Result<(), Error>;
}

impl<S> NodeExt for Node<S> {
    fn halt(&self) -> Result<(), Error> {
        self.stop_abruptly().wait()
    }
}

/// Nobody else can implement the traits above, so we are free to add methods to them.
mod sealed {
    pub trait Sealed {}

    impl<S> Sealed for crate::runtime::node::Node<S> {}
    impl<S> Sealed for crate::runtime::builder::NodeBuilder<S> {}
}
