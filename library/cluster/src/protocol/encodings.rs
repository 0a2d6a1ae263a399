//! The bytes of the transitions that a replica handles in one iteration.
//!
//! The core's log holds the user's own types, so the network and the disk would each encode them
//! again. Instead, the bytes go along beside the log:
//!
//! ```text
//! Callers::submit ──> Endpoint ──> each peer
//!   a leader's append ──┘ └──────> Cluster::get_encodings, Storage::register_encodings
//! ```
//!
//! The bytes are only a cache. A part that finds none encodes the transitions itself, so the user
//! can replace any of these parts. We only cache bytes that our build decodes to the very value
//! that their writer encoded. Otherwise, our disk and our peers would get one value, while we apply
//! another, and encode that other value for a peer that catches up later.

use bytes::Bytes;
use little_raft::{Entry, Index, LogId};
use little_raft_codec::{CodecError, encode_names};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

#[derive(Debug, Default)]
pub(crate) struct Encodings {
    /// The encoded transitions of each entry. A faulty peer may send two different entries with the
    /// same `LogId`, so the key also has the pointer to the entry's `transitions`.
    entries: BTreeMap<(LogId, usize), Vec<Bytes>>,
    pub(crate) proposed: Option<Proposed>,
}

/// The requests that `Callers` has just handed to the core.
#[derive(Debug)]
pub(crate) struct Proposed {
    /// The ID and the encoded bytes of each request, in order.
    pub(crate) requests: VecDeque<(u64, Bytes)>,
    /// Returns the ID of a transition, or `None` if it is not an `Attempt` with the request type of
    /// our `Callers`.
    pub(crate) id_of: fn(&dyn Any) -> Option<u64>,
}

impl Encodings {
    pub(crate) fn insert<T>(&mut self, index: Index, entry: &Entry<T>, bytes: Vec<Bytes>) {
        self.entries.insert(key(index, entry), bytes);
    }

    /// Returns the bytes of an entry's transitions. We take them out of the cache if they are
    /// there, and otherwise encode them.
    pub(crate) fn take<T: Serialize + DeserializeOwned + 'static>(
        &mut self, index: Index, entry: &Entry<T>,
    ) -> Result<Vec<Bytes>, CodecError> {
        if let Some(bytes) = self.entries.remove(&key(index, entry)) {
            return Ok(bytes);
        }
        let encode = |transition| match self.proposed.as_mut().and_then(|it| it.take(transition)) {
            Some(bytes) => Ok(bytes),
            None => encode_names::<T>(transition).map(Bytes::from),
        };
        entry.transitions.iter().map(encode).collect()
    }
}

impl Proposed {
    /// Returns a function that says whether a transition is one of our requests, and so has been
    /// encoded. Pass it the transitions in order.
    pub(crate) fn recognizer(&self) -> impl FnMut(&dyn Any) -> bool {
        let mut ids = self.requests.iter().map(|(id, _)| *id).peekable();
        move |transition| (self.id_of)(transition).is_some_and(|id| ids.next_if_eq(&id).is_some())
    }

    fn take(&mut self, transition: &impl Any) -> Option<Bytes> {
        let id = (self.id_of)(transition)?;
        self.requests.pop_front_if(|(next, _)| *next == id).map(|(_, bytes)| bytes)
    }
}

fn key<T>(index: Index, entry: &Entry<T>) -> (LogId, usize) {
    (LogId { term: entry.term, index }, Arc::as_ptr(&entry.transitions).addr())
}
