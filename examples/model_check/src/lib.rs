//! A model checker for [`little_raft::raft::Raft`] and [`little_raft::Replica`]. It runs the
//! real code, not a model of it.
//!
//! A state consists of the replicas, what they have persisted, and the messages in flight. An
//! action either gives one input to one replica, or injects a fault. `stateright` visits every
//! state that any sequence of actions can reach within the [`Bounds`], and checks Raft's invariants
//! at each step.

mod bounds;
mod clients;
mod explore;
mod fingerprint;
mod hosted;
mod input;
mod model;
mod print;
mod properties;
mod replica;
mod setup;
mod state;

pub use bounds::{Bounds, Budget, Network};
pub use clients::Clients;
pub use explore::page;
pub use input::{Input, Packet};
pub use model::{Action, ClusterModel};
pub use print::print_path;
pub use replica::{CrashPoint, Replica, Running};
pub use setup::{Entry, Transition};
pub use state::State;
