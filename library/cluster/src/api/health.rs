//! What a replica tells its operator.

use super::error::FenceReason;
use super::phase::Phase;
use super::statistics::Statistics;
use little_raft::{Index, ReplicaID, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// How a replica and its group are doing; see [`Handle::health`](crate::Handle::health).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// The address of this replica.
    pub address: String,
    /// What the replica is doing.
    pub phase: Phase,
    /// Why the replica is not serving, and what to do about that. This is empty while it serves.
    pub reason: String,
    /// Why the replica is fenced, or `None` if it is not.
    pub fenced: Option<FenceReason>,
    /// Whether a restored group has [replaced](crate::Error::Obsolete) this replica's group.
    pub is_obsolete: bool,
    /// Whether the replica has just started or loaded a snapshot, and has yet to compare its state
    /// with the others'.
    pub is_verifying: bool,
    /// Whether the replica refuses calls because of a [dispute](crate::Error::Disputed).
    #[serde(default)]
    pub is_disputed: bool,
    /// Says where two members have the same values in another order, if the latest
    /// [requested check](crate::Handle::check_consistency) under this leader has found that. Both
    /// members go on serving, because the field may be a set.
    #[serde(default)]
    pub order_difference: Option<String>,
    /// Problems that don't stop the replica, such as a disk that is filling up or a peer that it
    /// has to ignore. The messages are for people, and may change in any release.
    pub warnings: Vec<String>,
    /// Whether the host is reachable from other machines, and lets in peers without its
    /// [secret](crate::transport::Transport::with_secret), because its list of secrets includes
    /// `none`. This also appears in `warnings`.
    #[serde(default)]
    pub is_secret_optional: bool,
    /// Why the replica's latest snapshot failed, if it did. The error also appears in `warnings`.
    pub snapshot_error: Option<String>,
    /// The address of the leader, if this replica is hearing from one.
    pub leader: Option<String>,
    /// The current term.
    pub term: Term,
    /// The index up to which the log is committed, as far as this replica knows.
    pub commit: Index,
    /// The index up to which this replica has applied the log.
    pub applied: Index,
    /// How long a committed entry has been waiting for a busy store, if the wait is longer than
    /// [`Config::call_timeout`](crate::Config::call_timeout). Calls time out meanwhile, although
    /// the phase is `Serving`. The delay also appears in `warnings`.
    pub overdue_backlog: Option<Duration>,
    /// The last entry in the replica's latest snapshot or checkpoint, or 0 if it has none.
    pub snapshot_index: Index,
    /// The index at which the replica's log begins. It has compacted the entries before that, although
    /// it may keep some on disk for a member that is behind.
    pub log_start: Index,
    /// The size of the log's files, in bytes. `None` if the replica is not a member yet, or has only
    /// just started.
    pub log_bytes: Option<u64>,
    /// The voters and learners, in the order of their addresses. They include any change that has
    /// returned `Ok` at this replica. The details about each are what the leader saw a moment ago.
    /// Without a leader, their phase is [`Unknown`](Phase::Unknown).
    pub members: Vec<MemberHealth>,
    /// Whether any one voter may go down, because the [ready](MemberHealth::is_ready) voters would
    /// still be a quorum. This is false during a membership change, and with fewer than three
    /// voters. For an idle group, see also [`Handle::probe_voters`](crate::Handle::probe_voters).
    pub can_spare_a_voter: bool,
    /// The snapshots and backups that this replica is working on.
    pub progress: Vec<SnapshotProgress>,
    /// How long the latest write to the replica's log took, including the fsync.
    pub write_time: Duration,
    /// The free space on the disk with the replica's directory, in bytes. `None` if we cannot tell.
    pub free_bytes: Option<u64>,
    /// The space that the replica's log and a backup or a follower's snapshot may take. The replica
    /// warns while `free_bytes` is lower. `None` if `free_bytes` is `None`.
    pub needed_bytes: Option<u64>,
    /// What the replica has counted since its start. This is not serialized.
    #[serde(skip)]
    pub statistics: Statistics,
    /// What the program [has to say](crate::Handle::amend_health) about itself, as sentences.
    pub details: Vec<String>,
    /// The program's own metrics, by their names in Prometheus.
    pub gauges: BTreeMap<String, u64>,
}

/// The latest consistency check in which a member has taken part, since it caught up after its
/// start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastCheck {
    /// The entry after which the states were compared.
    pub index: Index,
    /// Whether the member's digest matched the other members' digests. False if the member has no
    /// digest.
    pub agrees: bool,
    /// Whether the members' digests differed and none had a quorum, or this member's data does not
    /// match its own [digest](crate::Store::digest).
    pub differs: bool,
    /// The latest check up to `index` that was [requested](crate::Handle::check_consistency), or 0.
    pub requested: Index,
}

/// One voter or learner in a [`Health`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The member's ID. While a member is being replaced, two IDs can have the same address.
    pub id: ReplicaID,
    /// The address of the member's host.
    pub address: String,
    /// Whether the member has a vote.
    pub is_voter: bool,
    /// What the member is doing.
    pub phase: Phase,
    /// The index up to which the member has durably stored the leader's log.
    pub stored: Index,
    /// The index up to which the member has applied the log.
    pub applied: Index,
    /// A snapshot or a backup that the member is working on.
    pub progress: Option<SnapshotProgress>,
    /// The member's result in its latest consistency check.
    pub last_check: Option<LastCheck>,
    /// Some time after the entry at this index, the member verified the files that it needs to
    /// restart.
    pub files_checked: Index,
    /// Set if the member is a learner that gets a vote once it is ready.
    pub promotion: Option<Promotion>,
}

/// How long a learner has been waiting for its [vote](crate::Handle::add_voter).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Promotion {
    /// The time since the vote was asked for, by the leaders' wall clocks.
    pub age: Duration,
    /// How long the current leader has seen no progress from the learner.
    pub idle: Duration,
}

impl MemberHealth {
    /// Whether the group can count on this member, because it is [serving](Phase::Serving). A ready
    /// member is in touch with the leader, and its store has applied all that it has missed, and
    /// keeps within a few election timeouts of the fastest store. Having the log is not enough.
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Whether the member is [ready](Self::is_ready), and has been compared with the other members
    /// since its start without any difference. Wait for this before you upgrade the next replica.
    pub fn has_passed_check(&self) -> bool {
        self.is_ready() && self.last_check.is_some_and(|check| !check.differs)
    }

    pub(crate) fn unknown(id: ReplicaID, address: String, is_voter: bool) -> MemberHealth {
        let phase = Phase::Unknown;
        MemberHealth {
            id,
            address,
            is_voter,
            phase,
            stored: 0,
            applied: 0,
            progress: None,
            last_check: None,
            files_checked: 0,
            promotion: None,
        }
    }
}

/// The note that a member [published](crate::Handle::publish_note) last, as far as we have heard.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Note {
    /// The content of the note.
    pub bytes: Vec<u8>,
    /// How long ago the note was published, not counting the time on the network. No wall clock is
    /// involved.
    pub age: Duration,
    /// Whether we have heard from the process that published this note since any other member last
    /// started. If all members' notes are confirmed, their processes have run at the same time.
    /// Otherwise, one member may have been stopped for a rollback just before the last one was
    /// upgraded.
    pub is_confirmed: bool,
}

/// What a subscriber is told about its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The leader, if this replica is hearing from one.
    pub leader: Option<ReplicaID>,
    /// The replica's current term. It reveals that a leader was deposed and then elected again, and
    /// it can fence a leader's commands; see [`Batch::for_each`](crate::Batch::for_each).
    ///
    /// A group counts its terms from the time of its bootstrap, in milliseconds. So terms also grow
    /// across a restore, if the clocks are about right and `usize` has 64 bits.
    pub term: Term,
    /// The index up to which the log has been applied here. It grows whenever the state changes,
    /// and is 0 while [`Handle::read_stale`](crate::Handle::read_stale) has nothing to show.
    /// Just after a start, a read may still be refused for a moment, because the replica hides its
    /// state again whenever it finds a digest in the log that it has yet to compare.
    pub applied: Index,
}

/// How far a replica has got with a snapshot or a backup; see [`Health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotProgress {
    /// What the replica is doing.
    pub task: SnapshotTask,
    /// How many bytes are done.
    pub bytes: u64,
    /// The total number of bytes, which is unknown while a snapshot or a backup is being written.
    pub total: Option<u64>,
    /// How long ago the task began.
    pub age: Duration,
    /// For how long `bytes` has not changed. After 15 election timeouts, the replica warns.
    pub idle: Duration,
}

/// What a replica is doing with a snapshot or a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SnapshotTask {
    /// The replica is writing its store to a snapshot.
    Writing,
    /// The replica is sending a snapshot to this member.
    Sending(ReplicaID),
    /// The replica is receiving a snapshot from the leader.
    Receiving,
    /// The replica is reading a snapshot to check its checksum.
    Verifying,
    /// The replica is replacing its data with a snapshot.
    Restoring,
    /// The replica is writing its store to a backup.
    BackingUp,
}

impl fmt::Display for SnapshotTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SnapshotTask::Writing => "writing a snapshot",
            SnapshotTask::Sending(_) => "sending a snapshot",
            SnapshotTask::Receiving => "receiving a snapshot",
            SnapshotTask::Verifying => "verifying a snapshot",
            SnapshotTask::Restoring => "restoring a snapshot",
            SnapshotTask::BackingUp => "writing a backup",
        })
    }
}
