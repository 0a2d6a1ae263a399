//! The targets of our log lines. Each names a subject, so that an operator can filter by it.

/// Backups, restores, and the groups that a restore has replaced.
pub(crate) const BACKUPS: &str = "little_raft_cluster::backups";
/// The comparison of the replicas' data, and the repairs after it.
pub(crate) const CONSISTENCY: &str = "little_raft_cluster::consistency";
pub(crate) const LEADER: &str = "little_raft_cluster::leader";
pub(crate) const MEMBERS: &str = "little_raft_cluster::members";
pub(crate) const NETWORK: &str = "little_raft_cluster::network";
/// How a replica starts, stops, hangs or fails.
pub(crate) const REPLICA: &str = "little_raft_cluster::replica";
pub(crate) const SNAPSHOTS: &str = "little_raft_cluster::snapshots";
pub(crate) const STORAGE: &str = "little_raft_cluster::storage";
/// Why a replica is not a member yet. [`NotMemberReason`](crate::error::NotMemberReason) documents it.
pub(crate) const WAITING: &str = "little_raft_cluster::waiting";
