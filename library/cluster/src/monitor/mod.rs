//! Watches how the replicas are doing, and adapts the timeouts and the leadership to that. Nothing
//! in here blocks.
//!
//! * `peer_stats`: the latest stats that each peer has sent us.
//! * `timeouts`: stretches the election timeout while disks are slow.
//! * `index_history`: turns a lag in entries into a lag in time.
//! * `readiness`: decides on which members a planned step may rely.
//! * `group_health`: the leader's report on all members.
//! * `placement`: decides when a leader hands over, and to whom.
//! * `notes`: a few bytes that the user's program publishes to the other members.
//! * `housekeeping`: decides in which iterations a busy replica looks at all that.
//! * `announcements`: the log lines for a new leader, new members and an installed snapshot.

pub(crate) mod announcements;
pub(crate) mod group_health;
pub(crate) mod housekeeping;
pub(crate) mod index_history;
pub(crate) mod notes;
pub(crate) mod peer_stats;
pub(crate) mod placement;
pub(crate) mod readiness;
pub(crate) mod timeouts;
