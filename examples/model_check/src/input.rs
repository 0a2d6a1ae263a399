//! What the checker can give to a replica.

use crate::bounds::Bounds;
use crate::setup::Message;
use little_raft::{ReplicaID, Request};
use std::collections::BTreeSet;
use std::sync::Arc;

/// One input for a replica.
#[derive(Clone, PartialEq)]
pub enum Input {
    /// The replica starts, with what it has persisted.
    Start,
    /// A message arrives.
    Message(Arc<Packet>),
    /// The clock advances, so a leader sends heartbeats and any other replica starts an election.
    Timeout,
    /// The replica does something that is already due.
    Tick,
    /// A user proposes the transition with this number.
    Propose(u8),
    /// A user starts the read with this number.
    Read(u8),
    /// A user asks for the membership change.
    ChangeMembers,
    /// A user asks for a leadership transfer.
    TransferLeadership(ReplicaID),
}

impl Input {
    /// The request that this input stands for, if any.
    pub(crate) fn request(&self, bounds: &Bounds) -> Option<Request> {
        match self {
            Input::ChangeMembers => {
                let voters = BTreeSet::from_iter(bounds.change_to.iter().copied());
                Some(Request::ChangeMembers { voters, learners: BTreeSet::new() })
            }
            Input::TransferLeadership(to) => Some(Request::TransferLeadership(*to)),
            _ => None,
        }
    }
}

/// A message in flight.
pub struct Packet {
    /// The message, which names its sender and its receiver.
    pub message: Message,
    /// A hash of the message, without its time.
    pub(crate) hash: u64,
}

impl PartialEq for Packet {
    fn eq(&self, other: &Packet) -> bool {
        self.hash == other.hash
    }
}
