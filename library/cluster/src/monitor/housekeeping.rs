//! Decides whether an iteration only handles calls, or also does the periodic housekeeping.
//!
//! A busy replica runs thousands of iterations a second. Nearly all of them only move entries or reads
//! along, and it would double their cost to look at the members, the timeouts and the snapshots each
//! time. So a replica only does that housekeeping if something else has happened, or after a few
//! milliseconds. A replica that is not busy therefore does it in every iteration.

use little_raft::{Membership, ReplicaID, Role, Status, Term};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// At this rate, housekeeping takes well under a hundredth of a busy replica's time.
const MAX_INTERVAL: Duration = Duration::from_millis(10);
/// The time between two housekeepings is at most the election timeout divided by this number. So an
/// iteration that is slow enough to stretch the timeout always ends with housekeeping, which is
/// where we stretch it.
const INTERVALS_PER_ELECTION: u32 = 50;

pub(crate) struct Housekeeping {
    pub(crate) interval: Duration,
    is_requested: bool,
    latest: Option<Done>,
}

/// The time and the status of the latest housekeeping. If any of these values changes, housekeeping
/// is due again.
struct Done {
    at: Instant,
    term: Term,
    leader: Option<ReplicaID>,
    membership: Arc<Membership>,
    peers: usize,
}

impl Housekeeping {
    pub(crate) fn new(election_timeout: Duration) -> Housekeeping {
        let interval = MAX_INTERVAL.min(election_timeout / INTERVALS_PER_ELECTION);
        Housekeeping { interval, is_requested: false, latest: None }
    }

    /// Forces housekeeping in this iteration, for an event that the status does not show.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Whether the iteration that ends with this status has to do the housekeeping.
    pub(crate) fn begin(&mut self, status: &Status, now: Instant) -> bool {
        let Status { term, leader, ref membership, .. } = *status;
        let (peers, is_steady) = match &status.role {
            Role::Leader { peers, transferee, .. } => (peers.len(), transferee.is_none()),
            role => (0, matches!(role, Role::Follower) && leader.is_some()),
        };
        let is_recent = |done: &Done| {
            now - done.at < self.interval
                && (done.term, done.leader, done.peers) == (term, leader, peers)
                && Arc::ptr_eq(&done.membership, membership)
        };
        let is_routine = is_steady && !status.is_changing;
        if !take(&mut self.is_requested)
            && is_routine
            && self.latest.as_ref().is_some_and(is_recent)
        {
            return false;
        }
        // During an election, a transfer or a membership change, we clear `latest`, so that the
        // first iteration after it gets housekeeping too.
        let done = || Done { at: now, term, leader, membership: membership.clone(), peers };
        self.latest = is_routine.then(done);
        true
    }
}
