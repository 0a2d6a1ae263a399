//! What `Replica` promises to its user, on real threads.
//!
//! No test waits for a fixed time: each waits for a condition, with a deadline that a busy machine
//! can keep.

#[path = "../common/mod.rs"]
mod common;

mod clock;
mod clusters;
mod notifications;
mod outcomes;
mod published;
mod reads;
mod slow;
mod snapshots;
mod stopping;
mod support;
