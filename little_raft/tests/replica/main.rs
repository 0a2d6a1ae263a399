//! Tests what `Replica` promises to its user, on real threads.
//!
//! No test sleeps for a fixed time. Each waits for a condition, with a deadline that even a busy
//! machine can meet.

#[path = "../common/mod.rs"]
mod common;

mod clock;
mod clusters;
mod logging;
mod notifications;
mod outcomes;
mod published;
mod reads;
mod slow;
mod snapshots;
mod stopping;
mod support;
