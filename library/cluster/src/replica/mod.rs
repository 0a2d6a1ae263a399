//! What runs on a replica's own threads. Each of these owns those below it:
//!
//! ```text
//!     the core's Replica
//!     └── Driver            implements the core's two traits
//!         ├── Applier       queues the log for the machine, on a thread of its own if need be
//!         │   └── Machine   calls the user's store
//!         ├── Snapshotter   decides when to take a snapshot
//!         ├── Divergence    checks our digests against those of a quorum
//!         └── Router        sends and receives envelopes
//!             ├── Gate      decides which packets we may act on, and whether we have ended
//!             ├── Downloads fetches a snapshot from the leader
//!             ├── Monitor   knows how we and our peers are doing, and adapts the timeouts
//!             └── Leader    our part in calls, transfers, comparisons and placement, while we lead
//!                 └── Pacer decides when to propose
//! ```
//!
//! Begin with `state_lock`, `watch`, `shared` and `health`, which are all that other threads see.
//! `home` and `admission` get a replica as far as being a member. Then read `snapshotter`,
//! `machine`, `applier`, `monitor`, `pacer`, `leader`, `gate`, `router`, `driver`, and `start`,
//! which puts them together. Only the simulator needs `simulated`.

mod admission;
mod applier;
mod driver;
mod gate;
mod health;
pub(crate) mod home;
mod leader;
mod machine;
mod monitor;
mod notices;
mod pacer;
mod router;
pub(crate) mod shared;
mod simulated;
mod snapshotter;
pub(crate) mod start;
mod state_lock;
mod watch;
