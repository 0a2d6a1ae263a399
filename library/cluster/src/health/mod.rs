//! What replicas tell each other about themselves. Nothing in here blocks, except for `release`.
//!
//! `divergence` and `tally` find a replica whose state differs, for which they need `release`.
//! `notes` are for the user's program.

pub(crate) mod divergence;
pub(crate) mod notes;
pub(crate) mod release;
pub(crate) mod tally;
