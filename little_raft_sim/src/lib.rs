//! Simulated clusters of [Little Raft](little_raft) for tests: in virtual time, on a network that
//! loses, repeats, delays and misdelivers messages, with transports that give wrong hints, slow
//! disks, and replicas that crash at any point.
//! Everything that happens follows from one seed, so each failure can be repeated.
//!
//! The simulator runs the [`Raft`](little_raft::Raft) that you use, not a model of it. After each event
//! it checks these laws. It judges what replicas send, save, apply and answer.
//!
//! | law | |
//! | --- | --- |
//! | one leader per term | |
//! | terms and votes | the term on a disk never falls, a replica votes once in a term, and a leader has the durable votes of a quorum |
//! | log matching | an index and a term stand for one entry, and for the same entries before it |
//! | commit rule | a leader commits only what is durable on a majority of the voters, of both groups during a change of the members, and only through an entry of its own term |
//! | leader completeness | a new leader has all committed entries |
//! | committed entries stay | |
//! | same transitions, same states | all replicas apply the same transitions in the same order, each once, also after crashes |
//! | promises are durable | a replica neither acknowledges nor applies what it has not saved |
//! | leaders know their followers | what a leader believes about a follower is true of its disk |
//! | changes of the members | happen only on request, one after another, and never to voters that have not caught up |
//! | configuration in force | is the latest one in the log |
//! | order of indices | snapshot, applied, committed and last entry are in order and do not go back |
//! | outcomes | a proposal ends once, and what is reported as refused is never applied |
//! | no stale reads | a read sees everything that was committed before it |
//! | linearizability | one order of all calls explains what clients have seen |
//! | the cluster works | if a majority is connected, transitions are applied and reads are answered. When all faults have ended, replicas also catch up and join, and every proposal and read ends, also at replicas that are no members any more |
//! | an idle cluster is quiet | it sends only heartbeats, and saves nothing |
//! | storage | a storage loads what was saved |
//! | start, panic | a replica starts with what it has saved, and no code panics |
//!
//! # Your own struct, replicated with `little_raft_node`
//!
//! [`check`] tests it with one line, and [`check_upgrade`] tests a new version of it. They run on
//! [`node`], which simulates whole nodes and their clients.
//!
//! # Your own state machine and storage
//!
//! Implement [`Subject`], and run it with many seeds:
//!
//! ```
//! use little_raft_sim::{Registers, Simulation};
//!
//! for seed in 0..5 {
//!     let mut simulation = Simulation::new(Registers::default(), seed);
//!     simulation.run().unwrap_or_else(|broken| panic!("seed {seed} breaks {broken}"));
//! }
//! ```
//!
//! `examples/your_state_machine.rs` has a state machine and a storage of its own.
//!
//! When a seed fails, [`Simulation::traced`] writes down what happens, and [`shrink()`] searches for a
//! simpler run. [`Simulation::recorded`] writes a file that the lab (`examples/lab`) shows in the browser.
//! [`Counters`] show what a run has really tested.
//!
//! # Parts that can be used alone
//!
//! * [`MemoryStorage`] keeps what a replica saves in memory.
//! * [`conformance`] is a test suite for storages.
//! * [`linearizability`] judges what the clients of your program have seen.
//! * [`trace`] writes down what a cluster does, also outside of the simulator.

mod address;
mod clock;
pub mod conformance;
mod counters;
mod disturb;
mod durable;
mod faults;
mod laws;
pub mod linearizability;

mod network;
#[cfg(feature = "node")]
pub mod node;
mod record;
mod registers;
#[cfg(feature = "node")]
mod service;
mod settle;
mod shrink;
mod simulation;
mod subject;
pub mod trace;
mod turn;

pub use address::free_address;
pub use counters::Counters;
pub use faults::{Faults, PerMillion};
pub use laws::Broken;
pub use little_raft_cluster::{MemoryStorage, append, append_to};
pub use registers::{Access, Bank, REGISTERS, Register, Registers, Value, Values, Write};
#[cfg(feature = "node")]
pub use service::{Check, check, check_upgrade};
pub use shrink::shrink;
pub use simulation::Simulation;
pub use subject::{Ending, Subject};

/// The source of random numbers.
pub type Random = rand::rngs::Xoshiro256PlusPlus;
