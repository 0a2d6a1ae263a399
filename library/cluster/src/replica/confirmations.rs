//! The reads and changes that wait until a quorum has confirmed that we still lead (thesis §6.4).

use crate::calls::reconfigure::ChangeRequest;
use crate::protocol::message::ReadRequestID;
use little_raft::{ReplicaID, Term};
use little_raft_system::Limit;
use std::collections::VecDeque;

/// Limits the memory of a leader that hears from no quorum. Once this many requests are waiting, we
/// drop new reads and changes, which their senders repeat. The value is arbitrary.
const MAX_UNCONFIRMED: Limit = Limit::new("unconfirmed reads", 1 << 16, 4);

/// A request that a deposed leader must not act on.
pub(super) enum Unconfirmed {
    Read { from: ReplicaID, request: ReadRequestID },
    Change { term: Term, asked: ChangeRequest },
}

/// The core confirms its own reads, and answers them in order, so we give it one read for each
/// request. This queue outlasts a `Leader`, because the core also answers after it has been deposed.
#[derive(Default)]
pub(super) struct Confirmations {
    /// The requests that the core has yet to take, and those that it is confirming, oldest first.
    new: VecDeque<Unconfirmed>,
    begun: VecDeque<Unconfirmed>,
}

impl Confirmations {
    pub(super) fn has_room(&self) -> bool {
        self.len() < MAX_UNCONFIRMED.get()
    }

    fn len(&self) -> usize {
        self.new.len() + self.begun.len()
    }

    pub(super) fn push(&mut self, unconfirmed: Unconfirmed) {
        MAX_UNCONFIRMED.assert_room(|| self.len());
        self.new.push_back(unconfirmed);
    }

    pub(super) fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// Returns how many reads the core should begin.
    pub(super) fn begin(&mut self) -> usize {
        let count = self.new.len();
        self.begun.append(&mut self.new);
        count
    }

    /// Returns the request whose read the core has just answered.
    pub(super) fn end_oldest(&mut self) -> Unconfirmed {
        self.begun.pop_front().expect("the core answers each read once")
    }
}
