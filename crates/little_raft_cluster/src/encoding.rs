//! How values are turned into bytes, and the limits on their size.
//!
//! We use postcard, as `little_raft_disk` does. It records no field names or type tags, so it can
//! write some types that it cannot read again. We would much rather find that out while the caller
//! is still waiting than at a follower, or after the next restart.

use crate::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// We stop adding transitions to an entry, and entries to a message, at this many bytes. Heartbeats
/// queue up behind a message, and at 100 Mbit/s this one takes a little under one heartbeat timeout.
pub(crate) const BATCH_BYTES: usize = 1 << 20;

/// The hard limit for one encoded message, which matters for snapshots and for huge transitions. It
/// is arbitrary, and keeps a corrupt length from using up the memory of the receiver.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// This leaves room for the rest of the message around a transition.
const MAX_TRANSITION_BYTES: usize = MAX_MESSAGE_BYTES - BATCH_BYTES;

/// What to do about a type that does not survive [`round_trip`].
pub(crate) const ADVICE: &str = "Its type must not contain `serde_json::Value` (keep JSON as text), \
    or use `#[serde(...)]` with `tag`, `untagged`, `flatten` or `skip_serializing_if`";

/// Returns the size of a transition in bytes, or why it must not enter the log.
pub(crate) type Measure<T> = fn(&T) -> Result<usize, Error>;

/// Encodes a value and decodes it again. Returns the copy and its size in bytes.
pub(crate) fn round_trip<V: Serialize + DeserializeOwned>(value: &V) -> Option<(V, usize)> {
    let bytes = postcard::to_stdvec(value).ok()?;
    let (copy, rest) = postcard::take_from_bytes(&bytes).ok()?;
    rest.is_empty().then_some((copy, bytes.len()))
}

/// The [`Measure`] of a transport that serializes its messages.
pub(crate) fn measure<T: Serialize + DeserializeOwned>(transition: &T) -> Result<usize, Error> {
    let (_, size) = round_trip(transition).ok_or(Error::Unreadable)?;
    if size > MAX_TRANSITION_BYTES { Err(Error::TooLarge) } else { Ok(size) }
}

/// The size of a value in bytes, without encoding it. Zero if it cannot be encoded.
pub(crate) fn encoded_size(value: &impl Serialize) -> usize {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default()).unwrap_or(0)
}
