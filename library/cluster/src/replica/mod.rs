//! What runs on a replica's own thread. Each of these owns those below it:
//!
//! ```text
//!     the core's Replica
//!     └── Driver            implements the core's two traits
//!         ├── Machine       applies the log to the user's state
//!         ├── Snapshotter   takes snapshots in the background
//!         └── Router        sends and receives envelopes
//!             ├── Gate      decides which packets we may act on, and whether we have ended
//!             └── Leader    our part in everybody's calls, while we lead
//!                 └── Pacer decides when to propose
//! ```
//!
//! Begin with `state_lock` and `shared`, which are all that other threads see. `home` and
//! `admission` get a replica as far as being a member. Then read `machine`, `snapshotter`, `pacer`,
//! `leader`, `gate`, `router`, `driver`, and `start`, which puts them together. Only the simulator
//! needs `simulated`.

mod admission;
mod driver;
mod gate;
pub(crate) mod home;
mod leader;
mod machine;
mod pacer;
mod router;
pub(crate) mod shared;
mod simulated;
mod snapshotter;
pub(crate) mod start;
mod state_lock;
