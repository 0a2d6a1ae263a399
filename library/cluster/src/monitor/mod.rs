//! How replicas are doing, and what follows from that. Nothing in here blocks, except for
//! `release`.
//!
//! `status` is what an operator sees. Replicas tell each other their `stats`, from which each
//! derives its `timeouts`. The leader also makes an `group_health` of them, and uses that to decide on
//! the `placement` of the leadership.
//!
//! `verifier` and `consistency_check` find a replica whose state differs, for which they need `release`.
//! `notes` are for the user's program.

pub(crate) mod group_health;
pub(crate) mod notes;
pub(crate) mod peer_stats;
pub(crate) mod placement;
pub(crate) mod timeouts;
