//! Limits on the size and depth of what replicas send to each other. The format itself is defined
//! by [`little_raft_disk::encoding`].

use crate::Error;
use little_raft::Snapshot;
use little_raft_disk::encoding::{self, MAX_DEPTH, MAX_SNAPSHOT_DEPTH, round_trip};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// We stop adding transitions to an entry, and entries to a message, at this many bytes. Heartbeats
/// queue up behind a message, and at 100 Mbit/s, a message of this size takes a little less than
/// the default heartbeat timeout.
pub(crate) const BATCH_BYTES: usize = 1 << 20;

/// The hard limit for one encoded message, which matters for snapshots and for huge transitions. It
/// is arbitrary, and keeps a corrupt length from using up the memory of the receiver.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// This leaves room for the rest of the message around a transition.
const MAX_TRANSITION_BYTES: usize = MAX_MESSAGE_BYTES - BATCH_BYTES;

/// A transition travels inside an entry inside a message, and that must not exceed [`MAX_DEPTH`]
/// either. Half of it leaves ample room, and is the limit that users know from `serde_json`.
const MAX_TRANSITION_DEPTH: usize = MAX_DEPTH / 2;

/// The stack size for threads that decode messages or apply transitions. In an unoptimized build,
/// each level of a large enum can take tens of kilobytes. Only the part of a stack that is actually
/// used takes up memory.
pub(crate) const STACK_BYTES: usize = MAX_DEPTH * (64 << 10);

/// Returns the size of a transition in bytes, or why it must not enter the log.
pub(crate) type Measure<T> = fn(&T) -> Result<usize, Error>;

/// The [`Measure`] that every handle uses. A storage that cannot write a transition has to stop the
/// replica, so we must find the problem earlier, while there is still a caller to report it to.
pub(crate) fn measure<T: Serialize + DeserializeOwned>(transition: &T) -> Result<usize, Error> {
    match round_trip(transition, MAX_TRANSITION_DEPTH) {
        Ok((bytes, _)) if bytes.len() > MAX_TRANSITION_BYTES => Err(Error::TooLarge),
        Ok((bytes, _)) => Ok(bytes.len()),
        Err(encoding::Error::TooDeep) => Err(Error::TooDeep),
        Err(_) => Err(Error::Unreadable),
    }
}

/// Says why a snapshot must not be given to the storage, if there is a reason.
pub(crate) type CheckSnapshot<D> = fn(&Snapshot<D>) -> Result<(), encoding::Error>;

/// The [`CheckSnapshot`] for a [`DiskStorage`](little_raft_disk::DiskStorage).
pub(crate) fn check_snapshot<D: Serialize + DeserializeOwned>(
    snapshot: &Snapshot<D>,
) -> Result<(), encoding::Error> {
    round_trip(snapshot, MAX_SNAPSHOT_DEPTH).map(drop)
}

/// Returns the encoded size of a value in bytes without allocating, or 0 if it cannot be encoded.
pub(crate) fn encoded_size(value: &impl Serialize) -> usize {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default()).unwrap_or(0)
}
