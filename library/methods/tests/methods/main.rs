//! Real nodes in one process, with their data on disk.

#![allow(unreachable_pub, missing_docs)] // Only public methods are replicated.

mod calls;
mod formats;
mod keys;
mod panics;
#[path = "../check/seats.rs"]
mod seats;
mod support;
mod time;
mod upgrades;
mod varying;
