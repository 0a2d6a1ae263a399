//! Model checking of [`little_raft_protocol::Protocol`]: not of a model of it, but of the code itself.
//!
//! A state consists of the replicas, what they have persisted, and the messages in flight. An
//! action gives one replica one input, or is a fault. `stateright` visits every state that any
//! order of actions leads to, within the [`Bounds`], and checks the invariants of Raft on each
//! step.

mod bounds;
mod fingerprint;
mod model;
mod print;
mod properties;
mod record;
mod replica;

pub use bounds::{Bounds, Budget, Network};
pub use model::{Action, ClusterModel, State};
pub use print::print_path;
pub use record::record_path;
pub use replica::{CrashPoint, Entry, Input, Packet, Replica, Running, Transition};
