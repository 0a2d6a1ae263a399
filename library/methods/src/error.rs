//! The ways in which a call can fail.

use little_raft_cluster::{Advice, Error};
use std::fmt;

/// Why a call has no result. [`advice`](Self::advice) says whether to repeat the call.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallError {
    /// The replica could not get the call through, for example for lack of a quorum. After
    /// [`Error::OutcomeUnknown`], the method may or may not have run.
    Replica(Error),
    /// The method has not run, but a later call may succeed. The text says why.
    NotDone(String),
    /// The method has not run, and the same call would fail again. Its arguments are too large or
    /// cannot be serialized, or its key is invalid. A migration that fails ends like this too. The
    /// text says which.
    Invalid(String),
    /// An earlier call with this idempotency key has run, but with another method or other
    /// arguments. A retry can fail like this too, if it has rebuilt a `HashSet` among the
    /// arguments, or if a release has changed their types.
    KeyInUse,
    /// The method ran and panicked, and its changes were rolled back. The exception is an in-memory
    /// state from Little Raft 0.3, which keeps the changes until every member has been upgraded.
    Panicked,
    /// An earlier call with this idempotency key has run, but its result could not be stored, or
    /// has another type in this release.
    Unreadable(String),
}

impl CallError {
    /// Says whether the method may have run, and if not, whether a retry can help. With an idempotency
    /// key, a retry is safe in any case. The advice after [`KeyInUse`](Self::KeyInUse) is to give up: this
    /// call has not run, although an earlier call with its key has.
    pub fn advice(&self) -> Advice {
        match self {
            CallError::Replica(error) => error.advice(),
            CallError::Panicked | CallError::Unreadable(_) => Advice::OutcomeUnknown,
            CallError::NotDone(_) => Advice::Retry,
            CallError::Invalid(_) | CallError::KeyInUse => Advice::GiveUp,
        }
    }

    pub(crate) fn not_enabled(method: &str) -> CallError {
        CallError::NotDone(format!(
            "`{method}` cannot be called yet, because the nodes don't all run this release, or its \
             migration has not succeeded"
        ))
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        match error {
            Error::Invalid(reason) => CallError::Invalid(reason),
            _ => CallError::Replica(error),
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Replica(error) => error.fmt(f),
            CallError::NotDone(reason) | CallError::Invalid(reason) => {
                write!(f, "the call was not done: {reason}")
            }
            CallError::KeyInUse => f.write_str(
                "a call with this key was done earlier, with another method or other arguments: \
                 if this is a new call and not a retry, give the call a new key",
            ),
            CallError::Panicked => f.write_str("the method has panicked: see the node's log"),
            CallError::Unreadable(reason) => {
                write!(f, "the call was done earlier, but its result cannot be read: {reason}")
            }
        }
    }
}

/// This is also what users see when `main` returns an error, so it is the message.
impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for CallError {}
