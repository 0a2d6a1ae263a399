//! Tells errors of the data, which every node gets, from errors of the machine, which only one
//! gets.

use rusqlite::{ErrorCode, ffi};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The result of a statement, or of a method that has no errors of its own.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a statement failed. Every node gets the same error, so a method may return it to its caller,
/// or handle it and go on.
///
/// Errors of the machine, such as a full disk, never take this form. They stop the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

/// The kinds of [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A row with this primary key or `UNIQUE` value exists already.
    Duplicate,
    /// A foreign key would refer to no row.
    ForeignKey,
    /// Another constraint is violated: `NOT NULL`, `CHECK`, the type of a column in a `STRICT`
    /// table, or a trigger's `RAISE`.
    Constraint,
    /// A value or a row is larger than the limit, a table has run out of `AUTOINCREMENT` keys,
    /// or a full-text index has too many segments. In a read, it can also mean that this node lacks
    /// the memory or the temporary space for the query.
    TooBig,
    /// A value does not fit its type in Rust or in SQLite, such as a `u64` above `i64::MAX`.
    Conversion,
    /// [`Database::query_row`](crate::Database::query_row) found no row.
    NoRows,
    /// The SQL is valid, but could make the nodes differ, or SQLite is known to get it wrong. The
    /// message says what to do instead.
    Refused,
    /// Any other error in a statement, such as a syntax error or malformed JSON.
    Sql,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, message: message.into() }
    }

    pub(crate) fn refused(reason: impl Into<String>) -> Error {
        Error::new(ErrorKind::Refused, reason)
    }

    pub(crate) fn of_data(error: &rusqlite::Error) -> Error {
        let mut message = error.to_string();
        // FTS5 ends this message with the number of a cursor. Reads use up those numbers too, so
        // the message differs between nodes.
        if message.starts_with("no such cursor") {
            message = "a function such as bm25() needs a row that a full-text search found".into();
        }
        Error::new(kind_of(error), message)
    }

    /// What kind of error this is. Its `Display` has the details, such as the name of a column.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// So that a method can return a `Result<T, String>`.
impl From<Error> for String {
    fn from(error: Error) -> String {
        error.message
    }
}

fn kind_of(error: &rusqlite::Error) -> ErrorKind {
    use rusqlite::Error as Rusqlite;
    match error {
        Rusqlite::SqliteFailure(failure, _) => match failure.code {
            ErrorCode::ConstraintViolation => match extended_code(failure) {
                ffi::SQLITE_CONSTRAINT_UNIQUE
                | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
                | ffi::SQLITE_CONSTRAINT_ROWID => ErrorKind::Duplicate,
                ffi::SQLITE_CONSTRAINT_FOREIGNKEY => ErrorKind::ForeignKey,
                _ => ErrorKind::Constraint,
            },
            ErrorCode::TooBig | ErrorCode::DiskFull | ErrorCode::OutOfMemory => ErrorKind::TooBig,
            ErrorCode::TypeMismatch => ErrorKind::Conversion,
            _ => ErrorKind::Sql,
        },
        Rusqlite::QueryReturnedNoRows => ErrorKind::NoRows,
        Rusqlite::FromSqlConversionFailure(..)
        | Rusqlite::ToSqlConversionFailure(_)
        | Rusqlite::IntegralValueOutOfRange(..)
        | Rusqlite::InvalidColumnType(..)
        | Rusqlite::Utf8Error(..) => ErrorKind::Conversion,
        _ => ErrorKind::Sql,
    }
}

#[allow(clippy::useless_conversion)] // Up to rusqlite 0.43, the field is an `i32` already.
fn extended_code(failure: &ffi::Error) -> i32 {
    failure.extended_code.into()
}

/// Whether SQLite itself has found a constraint violated, rather than a virtual table.
pub(crate) fn is_conflict(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|failure| {
        let is_unspecific =
            matches!(extended_code(failure), ffi::SQLITE_CONSTRAINT | ffi::SQLITE_CONSTRAINT_VTAB);
        failure.code == ErrorCode::ConstraintViolation && !is_unspecific
    })
}

/// The kind of an error that comes from a full or failing disk.
pub(crate) fn disk_failure(error: &rusqlite::Error) -> Option<std::io::ErrorKind> {
    match error.sqlite_error_code()? {
        ErrorCode::DiskFull => Some(std::io::ErrorKind::StorageFull),
        ErrorCode::SystemIoFailure | ErrorCode::CannotOpen => Some(std::io::ErrorKind::Other),
        _ => None,
    }
}

/// Whether another node might not get this error from the same statement.
pub(crate) fn is_of_machine(error: &rusqlite::Error) -> bool {
    let failure = match error {
        rusqlite::Error::SqliteFailure(failure, _) => failure,
        rusqlite::Error::SqlInputError { error: failure, .. } => failure,
        _ => return false,
    };
    match failure.code {
        // Plain SQL can cause `CORRUPT_VTAB` and `CORRUPT_SEQUENCE` on a sound disk: for example by
        // telling a full-text index to delete a row that it does not have.
        ErrorCode::DatabaseCorrupt => !matches!(
            extended_code(failure),
            ffi::SQLITE_CORRUPT_VTAB | ffi::SQLITE_CORRUPT_SEQUENCE
        ),
        ErrorCode::InternalMalfunction
        | ErrorCode::PermissionDenied
        | ErrorCode::DatabaseBusy
        | ErrorCode::OutOfMemory
        | ErrorCode::ReadOnly
        | ErrorCode::SystemIoFailure
        | ErrorCode::DiskFull
        | ErrorCode::CannotOpen
        | ErrorCode::FileLockingProtocolFailed
        | ErrorCode::NoLargeFileSupport
        | ErrorCode::NotADatabase => true,
        _ => false,
    }
}
