//! The cluster that the page of the lab shows.
//!
//! The replicas are the [`Protocol`](little_raft_protocol::Protocol) of the library. Around them are a simulated
//! clock, network and disks. Everything is deterministic, so a run can go back in time, and a link
//! can lead to any moment of it.
//!
//! * [`world`]: the clock and the network; [`node`]: a machine with a replica and a disk.
//! * [`action`]: what a visitor can do, and how a link describes it; [`run`]: goes back in time.
//! * [`lessons`]: guided runs. [`playback`]: traces of tests.
//! * [`explain`], [`why`]: answers in words.
//! * [`lab`]: the requests of the page.

pub mod action;
pub mod explain;
// Elsewhere, functions with such short names could clash with those of other libraries.
#[cfg(target_arch = "wasm32")]
mod exports;
pub mod lab;
pub mod lessons;
pub mod node;
pub mod playback;
pub mod run;
mod warnings;
pub mod why;
pub mod world;
