//! The simulated cluster behind the lab's page.
//!
//! The replicas are the library's real [`Raft`](little_raft::raft::Raft), surrounded by
//! a simulated clock, network and disks. Everything is deterministic, which lets a run go back in
//! time, and lets a link point to any moment in it.
//!
//! * [`world`] is the clock and the network, and [`node`] is a machine with a replica and a disk.
//! * [`action`] defines what a visitor can do and how a link encodes it, and [`run`] goes back in
//!   time.
//! * [`lessons`] has the guided runs.
//! * [`explain`] and [`why`] write the explanations.
//! * [`lab`] handles the page's requests, and [`view`] is what it says about a replica.

pub mod action;
pub mod explain;
// On other targets, symbols with such short names could clash with those of other libraries.
#[cfg(target_arch = "wasm32")]
mod exports;
pub mod lab;
pub mod lessons;
pub mod node;
pub mod run;
pub mod view;
mod warnings;
pub mod why;
mod words;
pub mod world;
