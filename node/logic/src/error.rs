//! The errors of a node, and the errors of a call.

use crate::logging::trace_rule;
use std::{fmt, io};

/// Why a node could not start, has stopped, or could not do what you asked. The message says what
/// happened and what to do about it.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    kind: ErrorKind,
    text: String,
}

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The configuration is invalid, or does not match the data directory.
    InvalidConfig,
    /// An error from the operating system, such as a full disk or an address that is in use.
    Io(io::ErrorKind),
    /// A file is corrupt or missing, or has a different format version.
    Corrupt,
    /// The data directory is an older copy of a member's.
    StaleData,
    /// The leader's log conflicts with a committed entry, which means that other nodes have lost
    /// data.
    LogConflict,
    /// A method returned a different result on this node than on a quorum.
    Diverged,
    /// This program cannot read the log or a snapshot.
    IncompatibleProgram,
    /// A function panicked.
    Panicked,
    /// A method reported a failure of this machine; see [`OrStop`](crate::fsm::context::OrStop).
    MachineFailed,
    /// This node's state is not fresh enough for the read that you asked for.
    NotCurrent,
    /// The node is no longer running.
    Stopped,
}

impl Error {
    /// Creates an error. `text` should say what happened, to what, and what to do about it.
    #[track_caller]
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Error {
        trace_rule();
        Error { kind, text: text.into() }
    }

    /// The kind of this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

/// Prints the kind and then the message. The message is not quoted or escaped, because this is also
/// what users see when `main` returns an error.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.text)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        let kind = match error.kind() {
            io::ErrorKind::InvalidData => ErrorKind::Corrupt,
            kind => ErrorKind::Io(kind),
        };
        Error::new(kind, error.to_string())
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match error.kind {
            ErrorKind::Io(kind) => kind,
            ErrorKind::InvalidConfig => io::ErrorKind::InvalidInput,
            ErrorKind::Corrupt => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// Why a call failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The call has had no effect, and never will. The text says why. A new call may succeed later.
    #[error("the call was not done: {0}")]
    NotDone(String),
    /// The method did not run, and retrying the same call won't help. Either its arguments are too
    /// large or cannot be serialized, or its key is invalid or has already been used with different
    /// arguments. A migration that fails, or a request that the node cannot read, also ends with
    /// this error. The text says which.
    #[error("the call was not done: {0}")]
    Invalid(String),
    /// The method ran and panicked. Whatever it changed before the panic stays changed, unless the
    /// state rolls it back, as a SQLite state does. You will find the panic in the nodes' logs.
    #[error(
        "the method panicked; see the nodes' logs. Whatever it changed before the panic stays \
         changed, unless the state rolls it back"
    )]
    Panicked,
    /// The wait timed out before there was an answer, so the method may or may not have run. The
    /// call continues until you drop it, and you can wait for it again to find out. This is the
    /// only error that is not final.
    ///
    /// You also get this from a change to the cluster if the leader refuses one step after an
    /// earlier step may already have been taken. The client logs the reason, and the status shows
    /// how far the change got.
    #[error("no answer in time: if the call is a write, it may or may not have been done")]
    Unknown,
    /// The call had to be resent, but the cluster had forgotten this client by then, which happens
    /// after a day, after 100,000 newer clients, or in a restore from a backup. The method may or
    /// may not have run. Later calls on the same client work as usual.
    #[error("the cluster has forgotten this client, so the call may or may not have been done")]
    Expired,
    /// The method ran, but we cannot give you its result. The text says why. The nodes may be
    /// running another version of the program in which the result has a different type. Or the
    /// result was large, got lost in transit, and has since been dropped by the nodes.
    #[error("the call was done, but its result cannot be read: {0}")]
    Unreadable(String),
}

/// Prints the variant and then the message. This is also what users see when `main` returns an
/// error, and a bare `Unknown` would not tell them much.
impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let variant = match self {
            CallError::NotDone(_) => "NotDone",
            CallError::Invalid(_) => "Invalid",
            CallError::Panicked => "Panicked",
            CallError::Unknown => "Unknown",
            CallError::Expired => "Expired",
            CallError::Unreadable(_) => "Unreadable",
        };
        write!(f, "{variant}: {self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_unwrap_shows_the_kind_and_the_message() {
        let error = Error::new(ErrorKind::Corrupt, "the log is \"gone\"");
        assert_eq!(format!("{error:?}"), "Corrupt: the log is \"gone\"");
        let error = CallError::Unknown;
        assert_eq!(format!("{error:?}"), format!("Unknown: {error}"));
    }
}
