//! How a new group gets its first state.
//!
//! The user gives each founder an initial state. They should all be the same, but suppose that a
//! backup was only copied to two of three machines. The replicas must not differ, and the third
//! founder must not make the group start empty. So a founder's state is only a *nomination*:
//!
//! 1. Each founder stores its nomination as its first snapshot, which has term 0.
//! 2. A candidate sends the digest of its nomination, and founders that have another one don't vote
//!    for it. So the first leader's nomination is that of a majority. We call it the *winner*.
//! 3. Each leader appends the winner to the log, before any command. The first one to be committed
//!    becomes the state of all replicas, and with that the group is *founded*.
//!
//! A candidate that has seen the winner sends no digest, so anybody may vote for it. That is safe,
//! because it will append the winner and not its own nomination. It is also necessary: after a
//! crash, the survivors may not know that the group is founded, and their digests can differ,
//! because one was outvoted or runs a newer program. Raft only elects a candidate that has all
//! committed entries (§5.4.1), so digests never keep a founded group from electing a leader.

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
/// encoded in different orders. It ignores the order of lists, which serde cannot tell from sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) fn of(state: &impl Serialize) -> Digest {
        // This cannot fail for a state that we were able to encode or decode.
        Digest(state_digest(state, Between::RoundTrip).unwrap_or_default())
    }
}

/// What a replica knows about the first state of its group.
#[derive(Default)]
pub(crate) struct Founding {
    /// Once this is set, we drop the other two.
    is_founded: bool,
    /// The state in our first snapshot. A replica that joins gets that snapshot from the leader.
    nomination: Option<Nomination>,
    winner: Option<Bytes>,
}

/// What a transition does to the state.
pub(crate) enum Effect<'a> {
    Nothing,
    /// Replaces it with this encoded state, and ends our nomination.
    Initialize {
        winner: &'a Bytes,
        nomination: Option<Nomination>,
    },
    Apply {
        stream: StreamID,
        command: &'a Bytes,
    },
}

pub(crate) fn is_nomination<D>(snapshot: &Snapshot<D>) -> bool {
    snapshot.last_included_term == 0
}

impl Founding {
    pub(crate) const FOUNDED: Founding =
        Founding { is_founded: true, nomination: None, winner: None };

    pub(crate) fn is_founded(&self) -> bool {
        self.is_founded
    }

    pub(crate) fn has_nomination(&self) -> bool {
        self.nomination.is_some()
    }

    pub(crate) fn nominate(&mut self, nomination: Nomination) {
        self.nomination = Some(nomination);
    }

    /// The digest that we have to send when we ask for votes, if any.
    pub(crate) fn campaign_digest(&self) -> Option<Digest> {
        let own = self.nomination.as_ref()?;
        self.winner.is_none().then_some(own.digest)
    }

    /// Once the group is founded, we have no nomination, and leave this to Raft: our log has the
    /// winner, so a candidate that lacks it is not up-to-date (§5.4.1).
    pub(crate) fn may_vote_for(&self, digest: Digest) -> bool {
        self.nomination.as_ref().is_none_or(|own| own.digest == digest)
    }

    /// Returns the state that we have to append as the new leader, unless the group is founded.
    pub(crate) fn on_elected(&mut self) -> Option<Bytes> {
        if self.winner.is_none() {
            self.winner = self.nomination.as_ref().map(|own| own.encoded.clone());
        }
        self.winner.clone()
    }

    /// Call this with the stored entries at a start, and with all that a leader sends. They need
    /// not be committed, because a leader never appends any state but the winner.
    pub(crate) fn look_for_winner(&mut self, entries: &[Entry<Transition>]) {
        if self.is_founded || self.winner.is_some() {
            return;
        }
        let mut transitions = entries.iter().flat_map(|entry| entry.transitions.iter());
        self.winner = transitions.find_map(|transition| match transition {
            Transition::InitialState(state) => Some(state.clone()),
            _ => None,
        });
    }

    /// Moves past the next committed transition.
    pub(crate) fn advance<'a>(&mut self, transition: &'a Transition) -> Effect<'a> {
        match transition {
            Transition::InitialState(winner) if !self.is_founded => {
                let nomination = self.nomination.take();
                *self = Founding::FOUNDED;
                Effect::Initialize { winner, nomination }
            }
            Transition::InitialState(_) | Transition::Noop => Effect::Nothing,
            Transition::Command { stream, command } => Effect::Apply { stream: *stream, command },
        }
    }
}
