//! Scripted tests of [`Server`](super::Server).
//!
//! The simulator finds the faults that nobody thought of, but only with luck, and it says little
//! about why. These tests take one rule at a time, build exactly the situation in which it matters,
//! and take milliseconds. `rig` has the machinery.

mod backups;
mod bootstrap;
mod clock;
mod compaction;
mod connections;
mod copies;
mod divergence;
mod formats;
mod in_place;
mod leading;
mod log;
mod members;
mod migrations;
mod moves;
mod reads;
mod releases;
mod rig;
mod snapshots;
mod transfers;
mod trust;
mod views;
