//! The ways in which a call to a replica can fail.

use std::fmt;

/// Why a call failed. [`is_definite`](Self::is_definite) says whether it could still take effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The call may have taken effect, or may still do so. It was on its way to the leader when it
    /// timed out, when this replica stopped, or when a snapshot replaced this replica's log. A
    /// membership change also ends like this if the leader changes and the new one refuses it.
    /// Repeat it to learn why.
    OutcomeUnknown,
    /// The call timed out without any effect, usually because there is no leader.
    Timeout,
    /// Too many calls are waiting already; see
    /// [`Config::max_pending_bytes`](crate::Config::max_pending_bytes).
    Busy,
    /// This replica is not a member of the group. It was removed, or has not been added yet.
    NotMember,
    /// This replica has just started, and has yet to catch up with what it may have shown before.
    NotCurrent,
    /// The log has a command or a snapshot that this version of the program cannot read exactly,
    /// for this reason. See [`State`](crate::State#changing-your-types).
    Outdated(little_raft_codec::Error),
    /// The replica has stopped. [`Handle::wait_until_stopped`](crate::Handle::wait_until_stopped)
    /// says why.
    Stopped,
    /// The command cannot be serialized and read back, for this reason.
    Unserializable(little_raft_codec::Error),
    /// The command has 1 GiB or more.
    TooLarge,
    /// The snapshot could not be encoded or written. The reason was logged.
    SnapshotFailed,
    /// After the membership change, too few voters would be up to date to form a quorum.
    NoQuorum,
    /// The replica that was supposed to become a voter was removed before it caught up.
    Removed,
    /// The replica that was supposed to become the leader is not a voter.
    NotVoter,
    /// The other replica did not take over the leadership within an election timeout. It still may.
    TransferFailed,
}

impl Error {
    /// Returns true if the call definitely had no effect and never will, which makes it safe to
    /// retry. Only a membership change may have taken a first step: adding a learner, or moving the
    /// leadership.
    pub fn is_definite(&self) -> bool {
        !matches!(self, Error::OutcomeUnknown | Error::TransferFailed)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Error::OutcomeUnknown => {
                "the call may or may not have taken effect: check whether it did before you retry"
            }
            Error::Timeout => {
                "the call timed out and had no effect: check that a quorum is connected"
            }
            Error::Busy => "too many calls are waiting at this replica: try again soon",
            Error::NotMember => "this replica is not a member of the group: ask one that is",
            Error::NotCurrent => {
                "this replica has just started and is still catching up: try again soon"
            }
            Error::Outdated(reason) => {
                return write!(
                    f,
                    "this replica cannot read a command or a snapshot ({reason}): upgrade its \
                     program, or see `State` if you have removed or renamed a field"
                );
            }
            Error::Stopped => "the replica has stopped: ask another one",
            Error::Unserializable(reason) => {
                return write!(f, "the command cannot be stored ({reason}): change its type");
            }
            Error::TooLarge => "the command must be smaller than 1 GiB: split it up",
            Error::SnapshotFailed => {
                "the snapshot has failed: see the replica's log for the reason"
            }
            Error::NoQuorum => {
                "too few of the remaining voters are up to date to form a quorum: start them, or \
                 add others first"
            }
            Error::Removed => "the new replica was removed before it could become a voter",
            Error::NotVoter => "the leadership can only be transferred to a voter",
            Error::TransferFailed => {
                "the other replica did not take over the leadership: check that it is running"
            }
        };
        f.write_str(text)
    }
}

impl std::error::Error for Error {}
