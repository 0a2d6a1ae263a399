//! The ways in which a call to a replica can fail.

use little_raft::{RejectionReason, ReplicaID};
use little_raft_disk::encoding;
use std::fmt;

/// Why a call failed. Use [`is_definite`](Self::is_definite) to find out whether it could still
/// take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// This replica is not the leader.
    NotLeader {
        /// The leader, if this replica knows it.
        leader: Option<ReplicaID>,
    },
    /// This replica is not a member of the cluster. It was removed, or has not been added yet.
    NotMember,
    /// The transition was refused, because it can be serialized but not deserialized.
    Unreadable,
    /// The transition was refused, because it does not fit into a message of 1 GiB.
    TooLarge,
    /// The transition was refused, because it is nested more than 128 levels deep. Each struct,
    /// tuple, enum, collection and `Some` counts as a level.
    TooDeep,
    /// The command was applied, but the state machine did not call
    /// [`Command::apply`](crate::Command::apply), so there is no outcome to return.
    NoOutcome,
    /// The replica that was supposed to become a voter was removed before it caught up.
    Removed,
    /// The other replica did not take over the leadership within an election timeout.
    TransferFailed,
    /// A new leader replaced the transition's entry before it was committed.
    Overwritten,
    /// The leader rejected a membership change or a leadership transfer, or it cannot accept
    /// transitions because a transfer is in progress.
    Rejected(RejectionReason),
    /// This replica lost the leadership during the call, which may or may not take effect.
    OutcomeUnknown,
    /// There was no outcome within [`Config::call_timeout`](crate::Config::call_timeout).
    Timeout,
    /// The replica has stopped, before or during the call.
    /// [`Handle::wait_until_stopped`](crate::Handle::wait_until_stopped) says why.
    Stopped,
}

impl Error {
    /// Returns true if the call definitely had no effect and never will, which makes it safe to
    /// retry.
    pub fn is_definite(&self) -> bool {
        // A refused transition had no effect either, but a retry would only be refused again.
        self.is_worth_retrying()
            || matches!(
                self,
                Error::Rejected(_) | Error::Unreadable | Error::TooLarge | Error::TooDeep
            )
    }

    /// Whether the same call is safe to repeat, and may succeed later or at another replica.
    pub(crate) fn is_worth_retrying(&self) -> bool {
        match self {
            Error::NotLeader { .. } | Error::NotMember | Error::Overwritten => true,
            Error::Rejected(reason) => *reason != RejectionReason::InvalidTransferee,
            _ => false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Error::NotLeader { leader: Some(leader) } => {
                return write!(f, "this replica is not the leader: ask replica {leader}");
            }
            Error::NotLeader { leader: None } | Error::Rejected(RejectionReason::NotLeader) => {
                "this replica is not the leader, and does not know who is: try again soon"
            }
            Error::NotMember => "this replica is not a member of the cluster: ask one that is",
            Error::Unreadable => {
                return write!(f, "the transition was refused: {}", encoding::Error::Unreadable);
            }
            Error::TooDeep => {
                return write!(f, "the transition was refused: {}", encoding::Error::TooDeep);
            }
            Error::TooLarge => "the transition was refused: it must be smaller than 1 GiB",
            Error::NoOutcome => {
                "the command was applied, but has no outcome: call `Command::apply` in \
                 `apply_transition`"
            }
            Error::Removed => "the new replica was removed before it could become a voter",
            Error::TransferFailed => {
                "the other replica did not take over the leadership: check that it is running"
            }
            Error::Overwritten => "a new leader has overwritten the transition: submit it again",
            Error::Rejected(RejectionReason::TransferInProgress) => {
                "the leadership is being transferred: try again soon"
            }
            Error::Rejected(RejectionReason::ChangeInProgress) => {
                "another membership change is still in progress: try again soon"
            }
            Error::Rejected(RejectionReason::NoQuorum) => {
                "too few of the new voters have caught up to form a quorum: start them, and add \
                 them as learners first"
            }
            Error::Rejected(RejectionReason::InvalidTransferee) => {
                "the leadership can only be transferred to another voter"
            }
            Error::Rejected(reason) => return write!(f, "the request was rejected: {reason:?}"),
            Error::OutcomeUnknown => {
                "the replica lost the leadership, but the call may still take effect: check \
                 whether it did before you retry"
            }
            Error::Timeout => {
                "the call timed out, but may still take effect: check that a quorum is \
                 connected"
            }
            Error::Stopped => {
                "the replica has stopped, but the call may still take effect: ask another replica"
            }
        };
        f.write_str(text)
    }
}

impl std::error::Error for Error {}
