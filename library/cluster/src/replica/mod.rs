//! What runs on a replica's own thread. Each of these owns those below it:
//!
//! ```text
//!     the core's Replica
//!     └── Driver            implements the core's two traits
//!         ├── Machine       applies the log to the user's state
//!         ├── Snapshotter   takes snapshots in the background
//!         └── Router        sends and receives envelopes
//!             └── Leader    our part in everybody's calls, while we lead
//!                 └── Pacer decides when to propose
//! ```
//!
//! Begin with `state_lock` and `shared`, which are all that other threads see. Then read `machine`,
//! `snapshotter`, `pacer`, `leader`, `router`, `driver`, and `start`, which puts them together.
//! Only the simulator needs `simulated`.

mod driver;
mod leader;
mod machine;
mod pacer;
mod router;
pub(crate) mod shared;
mod simulated;
mod snapshotter;
pub(crate) mod start;
mod state_lock;
