//! Applies the log to the user's store. Only this module treats a `State` and a `Store`
//! differently.
//!
//! The `worker` takes committed entries from the core, and passes them to the `applier`, which
//! calls the store with a `batch` of them. `mode` says on which thread that happens, and
//! `snapshot_policy` when to take a snapshot.

pub(crate) mod applier;
pub(crate) mod batch;
pub(crate) mod mode;
pub(crate) mod snapshot_policy;
pub(crate) mod worker;
