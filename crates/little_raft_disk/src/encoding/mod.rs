//! Turns transitions and snapshots into bytes and back. `little_raft_cluster` uses the same
//! functions for its messages, so that the disk and the network agree on what can be read.
//!
//! The format is [postcard](https://docs.rs/postcard), which needs two precautions:
//!
//! * It records no field names or type tags, so it can write some types that it cannot read. If we
//!   found that out at the next start, the log behind a snapshot would be gone already. So a value
//!   has to survive a [`round_trip`] before we rely on its bytes.
//! * It has no limit on nesting. With a recursive type, a few kilobytes from a peer would overflow
//!   the stack, which aborts the whole process. So we count the levels ourselves.

mod read_depth;
mod write_depth;

use read_depth::Limited;
use serde::{Serialize, de::DeserializeOwned};
use std::cell::Cell;
use std::fmt;

/// How deeply a record, a snapshot or a message may be nested. Each struct, tuple, enum, collection
/// and `Some` counts as a level. The value is twice the limit of `serde_json`, and leaves 8 KiB for
/// each level on the default stack of a thread.
pub const MAX_DEPTH: usize = 256;

/// How deeply a snapshot may be nested. This leaves room for the message that carries it to a
/// follower, so that whatever we store can also be sent.
pub const MAX_SNAPSHOT_DEPTH: usize = MAX_DEPTH - 8;

/// Why a value cannot be encoded or decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The format does not support the type, or the bytes are not a value of that type.
    Unreadable,
    /// The value has more levels than the limit allows.
    TooDeep,
}

/// Encodes a value. This does not prove that it can be decoded.
///
/// # Errors
/// If the value cannot be serialized, skips a field, or is nested far more deeply than
/// [`MAX_DEPTH`].
pub fn encode(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    // The real limit is enforced by `decode`, and this one only protects the stack. We double it
    // because a type may use more levels to serialize than to deserialize, and we must be able to
    // encode any value that we have decoded.
    write_depth::check(value, 2 * MAX_DEPTH)?;
    postcard::to_stdvec(value).map_err(|_| Error::Unreadable)
}

/// Decodes a value that has at most `max_depth` levels.
///
/// # Errors
/// If the value is nested more deeply, or if the bytes are not exactly one value of type `V`.
pub fn decode<V: DeserializeOwned>(bytes: &[u8], max_depth: usize) -> Result<V, Error> {
    let mut deserializer = postcard::Deserializer::from_bytes(bytes);
    let is_too_deep = Cell::new(false);
    let result = V::deserialize(Limited::new(&mut deserializer, max_depth, &is_too_deep));
    match (result, deserializer.finalize()) {
        _ if is_too_deep.get() => Err(Error::TooDeep),
        (Ok(value), Ok([])) => Ok(value),
        _ => Err(Error::Unreadable),
    }
}

/// Encodes a value and decodes it again. Returns the bytes and the copy.
///
/// ```
/// use little_raft_disk::encoding::{Error, MAX_DEPTH, round_trip};
///
/// assert_eq!(round_trip(&Some(7u8), MAX_DEPTH), Ok((vec![1, 7], Some(7))));
/// assert_eq!(round_trip(&Some(Some(7u8)), 1), Err(Error::TooDeep));
/// assert_eq!(round_trip(&serde_json::json!(7), MAX_DEPTH), Err(Error::Unreadable));
/// ```
///
/// # Errors
/// If [`encode`] or [`decode`] fails.
pub fn round_trip<V: Serialize + DeserializeOwned>(
    value: &V, max_depth: usize,
) -> Result<(Vec<u8>, V), Error> {
    let bytes = encode(value)?;
    let copy = decode(&bytes, max_depth)?;
    Ok((bytes, copy))
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Error::Unreadable => {
                "it cannot be read back. Its type must not contain `serde_json::Value` (keep JSON \
                 as text), or use `#[serde(...)]` with `tag`, `untagged`, `flatten` or \
                 `skip_serializing_if`"
            }
            Error::TooDeep => {
                "it is nested too deeply. Store long chains and deep trees in a flat collection"
            }
        })
    }
}

impl std::error::Error for Error {}
