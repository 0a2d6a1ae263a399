//! The twin of `Raft.tla`, which explains the model: the protocol in `little_raft/src`.
//!
//! `state` has the variables, `steps` the next-state relation, and `properties` the invariants.
//! `bounded` is the twin of `Bounded.tla`.

mod bounded;
mod properties;
mod state;
mod steps;

pub use bounded::Bounded;
pub use properties::{Invariant, Situation};
pub use state::{Body, Entry, Log, LogId, Membership, Message, Messages, NOOP};
pub use state::{Node, Recovery, Replica, Replicas, Role, State, Stored};
pub use steps::{Raft, Rule, Step};
