#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// Read the modules in this order:
//
// 1. `simulation` is the builder, and `plan` what it builds. `methods` adds `#[replicated]`.
// 2. `client` is what the user's closures can call.
// 3. `program` runs on each machine. `nemesis` injects faults, and `operator` directs the run.
// 4. `observer` checks what the replicas apply, and `story` records what has happened.
// 5. `seeds` runs one seed after the other, and explains a failure. `summary` describes a success.
mod client;
#[doc(hidden)]
pub mod engine;
#[cfg(feature = "methods")]
mod methods;
mod nemesis;
mod observer;
mod operator;
mod plan;
mod program;
mod seeds;
mod simulation;
mod story;
mod summary;

pub use client::{bookkeeping, outside, process_memory};
pub use client::{elapsed, is_upgraded, note, random, sleep, unique_id, wall_clock};
pub use little_raft_cluster::testing::TestCluster;
#[cfg(feature = "methods")]
pub use little_raft_methods::check::{Check, check, check_upgrade};
pub use little_raft_system::thread::block_on;
#[cfg(feature = "methods")]
pub use methods::simulate_methods;
#[doc(hidden)]
pub use program::crash_now_and_then;
pub use seeds::Failure;
pub use simulation::{Simulation, simulate, simulate_store};
