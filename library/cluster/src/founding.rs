//! How a new group gets its first state.
//!
//! The user gives each founder an initial state. They should all be the same, but suppose that a
//! backup was only copied to two of three machines. The replicas must not differ, and the third
//! founder must not make the group start empty. So a founder's state is only a *nomination*:
//!
//! 1. Each founder stores its nomination as its first snapshot, which has term 0.
//! 2. Founders with different nominations don't vote for each other. So a leader's nomination is
//!    that of a majority.
//! 3. The leader appends its nomination to the log, before any command. The first one in the log
//!    becomes the state of all replicas, and with that the group is *founded*.
//!
//! After a restart, an outvoted founder may not know yet that the group is founded. So that it can
//! still vote, it adopts any nomination that it finds in its log.

use crate::entries::{StreamID, Transition};
use bytes::Bytes;
use little_raft::{Entry, Snapshot};
use little_raft_codec::{structure::Between, values::state_digest};
use serde::{Deserialize, Serialize};

pub(crate) struct Nomination {
    pub(crate) encoded: Bytes,
    pub(crate) digest: Digest,
}

/// The hash by which we compare states. Their bytes would not do, because two equal `HashMap`s are
/// encoded in different orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) fn of(state: &impl Serialize) -> Digest {
        // This cannot fail for a state that we were able to encode or decode.
        Digest(state_digest(state, Between::RoundTrip).unwrap_or_default())
    }
}

/// Whether the group is founded at some point of its log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Founding,
    Founded,
}

/// What a transition does to the state.
pub(crate) enum Effect<'a> {
    Nothing,
    /// Replaces it with this encoded state.
    Initialize(&'a Bytes),
    Apply {
        stream: StreamID,
        command: &'a Bytes,
    },
}

impl Phase {
    pub(crate) fn at<D>(snapshot: &Snapshot<D>) -> Phase {
        if snapshot.last_included_term == 0 { Phase::Founding } else { Phase::Founded }
    }

    /// Moves past the next transition of the log.
    pub(crate) fn advance<'a>(&mut self, transition: &'a Transition) -> Effect<'a> {
        match transition {
            Transition::InitialState(state) if *self == Phase::Founding => {
                *self = Phase::Founded;
                Effect::Initialize(state)
            }
            Transition::InitialState(_) | Transition::Noop => Effect::Nothing,
            Transition::Command { stream, command } => Effect::Apply { stream: *stream, command },
        }
    }
}

/// The first nomination that a leader has appended to these entries.
pub(crate) fn initial_state_in(entries: &[Entry<Transition>]) -> Option<&Bytes> {
    let mut transitions = entries.iter().flat_map(|entry| entry.transitions.iter());
    transitions.find_map(|transition| match transition {
        Transition::InitialState(state) => Some(state),
        _ => None,
    })
}
