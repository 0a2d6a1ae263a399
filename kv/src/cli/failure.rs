//! The errors of the command line, and the exit code for each.

use kv::api::{NEVER_RETRY, NO_LEADER, RETRY_PUSHBACK, TOO_MANY_REQUESTS};
use serde_json::{Value, json};
use std::fmt::{Display, Formatter};
use std::io::ErrorKind;
use std::process::ExitCode;
use tonic::{Code, Status};

/// The exit codes. Scripts rely on these numbers, and `--help` documents them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The key does not exist, or the cluster refused the request.
    Negative = 1,
    /// The command is invalid, or the user lacks permission.
    Usage = 2,
    /// No node could serve the request, and nothing was done.
    Unavailable = 3,
    /// It may or may not have been done.
    OutcomeUnknown = 4,
    /// Something else, such as a full disk.
    Other = 5,
}

/// The error code for a closed standard output, as in `kv status | head -1`.
const BROKEN_PIPE: &str = "broken_pipe";

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) kind: Kind,
    /// A stable name for the error, which `--output json` prints.
    code: String,
    message: String,
}

impl Failure {
    pub(crate) fn new(kind: Kind, code: &str, message: impl Into<String>) -> Failure {
        Failure { kind, code: code.to_string(), message: message.into() }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Kind::Usage, "usage", message)
    }

    pub(crate) fn other(message: impl Into<String>) -> Failure {
        Failure::new(Kind::Other, "failed", message)
    }

    /// Appends advice on what to do to the message.
    pub(crate) fn with_advice(self, advice: &str) -> Failure {
        Failure { message: format!("{}; {advice}", self.message), ..self }
    }

    /// Whether all that happened is that the reader closed our output, which is not a failure.
    pub(crate) fn is_harmless(&self) -> bool {
        self.code == BROKEN_PIPE
    }

    /// The error for a key that does not exist.
    pub(crate) fn missing(key: &str) -> Failure {
        Failure::new(Kind::Negative, "not_found", format!("there is no key {key:?}"))
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.kind as u8)
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "error": self.code, "message": self.message })
    }
}

impl Display for Failure {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let is_final = status.metadata().get(RETRY_PUSHBACK).is_some_and(|it| it == NEVER_RETRY);
        let (kind, code) = match status.code() {
            Code::NotFound => (Kind::Negative, "not_found"),
            Code::OutOfRange => (Kind::Negative, "out_of_range"),
            Code::FailedPrecondition => (Kind::Negative, "refused"),
            Code::InvalidArgument => (Kind::Usage, "invalid"),
            Code::PermissionDenied => (Kind::Usage, "not_permitted"),
            Code::Unauthenticated => (Kind::Usage, "unknown_token"),
            Code::Unimplemented => (Kind::Usage, "unimplemented"),
            Code::ResourceExhausted if is_final => (Kind::Usage, "invalid"),
            Code::ResourceExhausted if status.message() == TOO_MANY_REQUESTS => {
                (Kind::Unavailable, "unavailable")
            }
            Code::ResourceExhausted => (Kind::Unavailable, "no_space"),
            Code::Unavailable => (Kind::Unavailable, "unavailable"),
            // Only `Operator.Bootstrap` answers with this code.
            Code::Aborted => (Kind::OutcomeUnknown, "outcome_unknown"),
            _ => (Kind::Other, "failed"),
        };
        let message = match status.message() {
            NO_LEADER => {
                "there is no leader, so nothing was done; a quorum of the nodes must be running \
                 and able to reach each other, and a new cluster needs `kv bootstrap` first"
            }
            message => message,
        };
        Failure::new(kind, code, little_raft_admin::escape(message))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        let code = if error.kind() == ErrorKind::BrokenPipe { BROKEN_PIPE } else { "failed" };
        Failure::new(Kind::Other, code, error.to_string())
    }
}
