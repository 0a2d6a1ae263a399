//! Tests what `Replica` promises to its user, on real threads.
//!
//! A test only sleeps to play a slow method. Otherwise it waits for a condition, with a deadline that
//! even a busy machine can meet.

#[path = "../common/mod.rs"]
mod common;

mod backlog;
mod clock;
mod clusters;
mod logging;
mod notifications;
mod outcomes;
mod own_disk;
mod published;
mod reads;
mod slow;
mod snapshots;
mod stopping;
mod support;
