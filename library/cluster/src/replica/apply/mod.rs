//! Applies the log.

pub(crate) mod applier;
pub(crate) mod snapshot_policy;
pub(crate) mod worker;
