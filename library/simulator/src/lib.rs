//! Deterministic simulation testing for [Little Raft](little_raft): clusters in virtual time, on a
//! network that drops, duplicates, delays and misdelivers messages, with transports that give wrong
//! hints, slow disks, and replicas that crash at any point. A seed determines the whole run, so
//! each failure can be reproduced.
//!
//! The simulator runs the code that you use, not a model of it: the whole
//! [`Replica`](little_raft::Replica), through its traits. After each event it checks the
//! [`invariants`] of Raft. It also checks these properties:
//!
//! | property | |
//! | --- | --- |
//! | linearizability | one order of all calls explains what clients have seen |
//! | liveness | if a quorum is connected, transitions are applied and reads are answered. Once all faults stop, replicas also catch up and join, and every proposal and read gets an outcome, even at replicas that were removed |
//! | quiescence | an idle cluster sends only heartbeats, and persists nothing |
//! | traits | a `Replica` calls the traits as their documentation promises, for example in what it reports about each transition |
//! | storage | a storage loads what was persisted |
//! | start, panic | a replica starts from what it has persisted, and no code panics |
//!
//! This package is for programs that implement the traits of `little_raft`. To test a `State` or a
//! struct with `#[replicated]` methods, use `little_raft_testkit`.
//!
//! # Your own state machine and storage
//!
//! Implement [`Subject`], and run it with many seeds:
//!
//! ```
//! use little_raft_simulator::{Registers, Simulation};
//!
//! for seed in 0..5 {
//!     let mut simulation = Simulation::new(Registers::default(), seed);
//!     simulation.run().unwrap_or_else(|violation| panic!("seed {seed} violates {violation}"));
//! }
//! ```
//!
//! `examples/your_state_machine.rs` has a state machine and a storage of its own.
//!
//! When a seed fails, [`Simulation::traced`] records what happens, and [`shrink()`] searches for a
//! simpler run. [`Counters`] show what a run has really tested.
//!
//! # Parts that can be used alone
//!
//! * [`MemoryStorage`] keeps what a replica persists in memory.
//! * [`invariants`] checks any cluster of `Raft`s that you drive yourself with [`ready`].
//! * [`conformance`] is a test suite for storages.
//! * [`linearizability`] checks what the clients of your program have seen.

mod clock;
pub mod conformance;
mod counters;
mod driving;
mod durable;
mod effects;
mod faults;
mod host;
mod hosted;
pub mod invariants;
mod iteration;
pub mod linearizability;
mod liveness;
mod nemesis;
mod network;
mod node;
mod registers;
mod replay;
mod shrink;
mod simulation;
mod subject;
mod text;
mod violation;
mod wipes;

pub use counters::Counters;
pub use driving::{Ready, initial_membership, ready};
pub use faults::{Faults, PerMillion};
pub use little_raft_cluster::storage::MemoryStorage;
pub use little_raft_cluster::storage::{append, append_to};
pub use registers::{Access, Bank, Register, Registers, Value, Values, Write};
pub use shrink::shrink;
pub use simulation::Simulation;
pub use subject::{ProposalOutcome, Subject};
pub use violation::Violation;

/// The source of random numbers.
pub type Random = rand::rngs::Xoshiro256PlusPlus;
