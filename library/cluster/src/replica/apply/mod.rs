//! Applies the log to the user's store, on a thread of its own.
//!
//! The `worker` takes committed entries from the core, and passes them to the `applier`, which
//! calls the store with a `batch` of them. `snapshot_policy` says when to take a snapshot.

pub(crate) mod applier;
pub(crate) mod batch;
pub(crate) mod snapshot_policy;
pub(crate) mod worker;
