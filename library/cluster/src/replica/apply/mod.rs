//! Applies the log to the user's store. Most of what differs between a `State` and a `Store` is in
//! this module.
//!
//! The `worker` takes committed entries from the core, and passes them to the `applier`, which
//! calls the store with a `batch` of them. `mode` says on which thread that happens,
//! `snapshot_policy` when to take a snapshot, and `copy_costs` whether a digest is worth a clone.

pub(crate) mod applier;
pub(crate) mod batch;
mod copy_costs;
pub(crate) mod mode;
pub(crate) mod snapshot_policy;
pub(crate) mod worker;
