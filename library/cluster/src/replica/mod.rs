//! What runs on a replica's own thread.
//!
//! `driver` implements the core's two traits, and passes what it hears on to `calls`, to the
//! network and to `machine`, which holds the user's state. `snapshots` takes snapshots of that in
//! the background, and `pacer` decides when a leader proposes. `shared` is all that other threads
//! see, and `start` puts the parts together.

mod driver;
mod machine;
mod pacer;
pub(crate) mod shared;
mod snapshots;
pub(crate) mod start;
