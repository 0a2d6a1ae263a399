//! Why a node does not start or has stopped, and why a call has no result.

use std::{fmt, io};

/// Why a node does not start, has stopped, or cannot do something. The text says what happened, to
/// what, and what to do.
#[derive(Clone, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    text: String,
}

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The configuration is invalid, or does not fit the data directory.
    InvalidConfig,
    /// The operating system has reported this, such as a full disk or an address in use.
    Io(io::ErrorKind),
    /// A file is corrupt, missing, or of another format version.
    Corrupt,
    /// The data directory is a clone, or was rolled back to an older copy.
    StaleData,
    /// The leader's log conflicts with a committed entry: other nodes have lost data.
    LogConflict,
    /// A method has returned a different result here than on a quorum.
    Diverged,
    /// This program cannot read the log or a snapshot.
    IncompatibleProgram,
    /// A function has panicked.
    Panicked,
    /// A method has said that this machine has failed, see [`OrStop`](crate::fsm::context::OrStop).
    MachineFailed,
    /// The state of this node has not caught up as far as a read needs.
    NotCurrent,
    /// The node does not run any more.
    Stopped,
}

impl Error {
    /// `text` says what happened, to what, and what to do.
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Error {
        Error { kind, text: text.into() }
    }

    /// The kind of this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The same text, because this is what a `main` that returns an error shows.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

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

/// Why a call has no result.
#[derive(Clone, PartialEq, Eq)]
pub enum CallError {
    /// The method was not called, and this call never will call it. The text says why. A new call
    /// may succeed later.
    NotDone(String),
    /// The method was not called, and the same call can never succeed. Its arguments are too large
    /// or cannot be serialized, its key is too long, or its key was used before, for a call with
    /// other arguments. The text says which.
    Invalid(String),
    /// The method was called, and has panicked. What it had changed before stays changed, unless
    /// the state undoes it, as a SQLite state does. The log of the nodes shows the panic.
    Panicked,
    /// The wait ran out before there was an answer, so the method may or may not have been called.
    /// The call goes on until you drop it: wait for it again to find out. This is the only error
    /// that is not final.
    ///
    /// The wait for a change of the cluster also ends like this if the leader refuses a step after
    /// an earlier one may have been taken. The client logs why, and the status shows how far the
    /// change has come.
    Unknown,
    /// The call had to be sent again, but the cluster has forgotten this client in the meantime:
    /// after a day, or after 100,000 newer clients. The method may or may not have been called.
    /// Further calls work.
    Expired,
    /// The method was called, but its result cannot be read here. The text says why. Perhaps the
    /// nodes run another version of the program, where it has another type. Or it was large, got
    /// lost on its way, and the nodes have forgotten it.
    Unreadable(String),
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::NotDone(reason) | CallError::Invalid(reason) => {
                write!(f, "the call was not done: {reason}")
            }
            CallError::Panicked => {
                write!(
                    f,
                    "the method has panicked, as the log of the nodes shows; what it had changed \
                     before stays changed, unless its calls are transactions"
                )
            }
            CallError::Unknown => {
                write!(
                    f,
                    "no answer in time: if the call changes something, it may have been done or not"
                )
            }
            CallError::Expired => {
                write!(f, "the cluster has forgotten this client: it may have been done or not")
            }
            CallError::Unreadable(reason) => {
                write!(f, "the call was done, but its result cannot be read: {reason}")
            }
        }
    }
}

/// The same text, because this is what a `main` that returns an error shows.
impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for CallError {}
