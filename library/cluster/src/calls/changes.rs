//! Membership changes and leadership transfers, at the replica where they were asked for.
//!
//! We keep telling whoever leads what we want, until a leader answers that the change is done, or
//! cannot be made. Each time, the leader takes at most one step.
//!
//! To add a replica, we first send a discovery request to its address to learn its ID. A new voter
//! then takes three changes: `Add`, `Nominate` and `Promote`. If they were a single change, we
//! would undo the work of somebody who removes the new member, or withdraws its nomination, while
//! it catches up.

use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::error::{AddressError, Error};
use crate::api::pending::{Pending, Promise, Wakers, promise};
use crate::protocol::discovery::{DiscoveryRequest, Newcomer};
use crate::protocol::message::{Change, ChangeError, ChangeID, Output, PeerMessage, TermLeader};
use little_raft::Term;
use little_raft_system as system;
use little_raft_system::Limit;
use std::time::{Duration, Instant};

/// How many changes may be waiting at one replica, and how many calls for a snapshot. The value is
/// arbitrary, and more than this would be a mistake.
pub(super) const MAX_RARE_CALLS: Limit = Limit::new("rare calls", 256, 1);

pub(crate) struct Changes {
    waiting: Vec<Call>,
    next_id: ChangeID,
    ask_interval: Duration,
    /// How long we keep asking a leader that sees too few replicas for a quorum. Right after an
    /// election, the leader just hasn't heard from all replicas yet.
    refusal_timeout: Duration,
    /// We wait for members to become ready until a call has only this much time left. If the call
    /// timed out, its caller would learn neither the reason nor the outcome.
    reserve: Duration,
}

struct Call {
    id: ChangeID,
    /// The term whose leader we ask under this ID.
    term: Term,
    goal: Goal,
    /// Whether a successful `Change::Add` continues as a `Change::Nominate`.
    wants_voter: bool,
    promise: Promise,
    deadline: Instant,
    /// When we last asked a leader, if we ever have.
    asked_at: Option<Instant>,
    /// Whether we asked the leader of an earlier term. A refusal only speaks for its own term: an
    /// earlier leader may have made the change without our hearing of it, and somebody else may
    /// have undone the change since.
    has_asked_earlier_leader: bool,
    /// When a leader first refused the change for a reason that may be temporary. We keep retrying
    /// for `refusal_timeout` from then on.
    refused_at: Option<Instant>,
}

enum Goal {
    /// Find the replica at this address, and then add it.
    Find {
        address: Address,
        nonce: u64,
        asked_at: Option<Instant>,
    },
    Change(Change),
}

impl Changes {
    pub(crate) fn new(config: &Config) -> Changes {
        Changes {
            waiting: Vec::new(),
            next_id: ChangeID { incarnation: system::random(), number: 0 },
            ask_interval: config.retry_interval() / 4,
            refusal_timeout: config.shortest_election_timeout(),
            reserve: config.call_timeout / 4,
        }
    }

    pub(crate) fn begin(
        &mut self, change: Change, deadline: Instant,
    ) -> Result<Pending<()>, Error> {
        self.push(Goal::Change(change), false, deadline)
    }

    pub(crate) fn begin_adding(
        &mut self, address: Address, wants_voter: bool, deadline: Instant,
    ) -> Result<Pending<()>, Error> {
        let goal = Goal::Find { address, nonce: system::random(), asked_at: None };
        self.push(goal, wants_voter, deadline)
    }

    fn push(
        &mut self, goal: Goal, wants_voter: bool, deadline: Instant,
    ) -> Result<Pending<()>, Error> {
        if self.waiting.len() >= MAX_RARE_CALLS.get() {
            return Err(Error::Busy);
        }
        MAX_RARE_CALLS.assert_room(|| self.waiting.len());
        let (promise, pending) = promise();
        let id = take_id(&mut self.next_id);
        self.waiting.push(Call {
            id,
            term: 0,
            goal,
            wants_voter,
            promise,
            deadline,
            asked_at: None,
            has_asked_earlier_leader: false,
            refused_at: None,
        });
        Ok(pending)
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn is_waiting_for(&self, change: &Change) -> bool {
        self.waiting.iter().any(|call| call.wants(change))
    }

    /// The discovery requests that are due, each with its destination.
    pub(crate) fn take_discovery_requests(
        &mut self, now: Instant,
    ) -> Vec<(Address, DiscoveryRequest)> {
        let mut requests = Vec::new();
        for call in &mut self.waiting {
            if let Goal::Find { address, nonce, asked_at } = &mut call.goal
                && asked_at.is_none_or(|at| now - at >= self.ask_interval)
            {
                *asked_at = Some(now);
                requests.push((
                    address.clone(),
                    DiscoveryRequest { nonce: *nonce, ..DiscoveryRequest::default() },
                ));
            }
        }
        requests
    }

    /// Handles the response to a discovery request: a replica to add, or why it cannot be added.
    pub(crate) fn on_found(
        &mut self, response_nonce: u64, found: Result<Newcomer, Error>, wakers: &mut Wakers,
    ) {
        let has_asked =
            |call: &Call| matches!(call.goal, Goal::Find { nonce, .. } if nonce == response_nonce);
        let Some(position) = self.waiting.iter().position(has_asked) else { return };
        match found {
            Ok(newcomer) => {
                let call = &mut self.waiting[position];
                let add = if call.wants_voter { Change::Add } else { Change::AddLearner };
                call.goal = Goal::Change(add(newcomer));
            }
            Err(error) => self.waiting.remove(position).promise.resolve(Err(error), wakers),
        }
    }

    pub(crate) fn send(&mut self, leadership: TermLeader, now: Instant, output: &mut Output) {
        let TermLeader { leader, term } = leadership;
        let Some(oldest) = self.waiting.iter().map(|call| call.id.number).min() else { return };
        for call in &mut self.waiting {
            let Goal::Change(change) = &call.goal else { continue };
            // A late refusal from the previous leader says nothing about what the new leader does.
            if call.term != term {
                call.term = term;
                call.has_asked_earlier_leader = call.asked_at.is_some();
                call.id = take_id(&mut self.next_id);
            }
            if call.asked_at.is_none_or(|at| now - at >= self.ask_interval) {
                call.asked_at = Some(now);
                let change = change.clone();
                output.send(leader, PeerMessage::Change { id: call.id, oldest, term, change });
            }
        }
    }

    pub(crate) fn on_result(
        &mut self, id: ChangeID, result: Result<(), ChangeError>, now: Instant, wakers: &mut Wakers,
    ) {
        let Some(position) = self.waiting.iter().position(|call| call.id == id) else { return };
        let call = &mut self.waiting[position];
        let goes_on = match (result, &call.goal) {
            (Ok(()), Goal::Change(Change::Add(newcomer))) if call.wants_voter => {
                call.goal = Goal::Change(Change::Nominate(newcomer.clone()));
                call.has_asked_earlier_leader = false;
                true
            }
            (Ok(()), Goal::Change(Change::Nominate(newcomer))) => {
                call.goal = Goal::Change(Change::Promote(newcomer.clone()));
                true
            }
            // The nomination stands, so this refusal is not the last word.
            (Err(ChangeError::NotReady(None)), Goal::Change(Change::Promote(_))) => true,
            (Err(ChangeError::NotReady(Some(phase))), _) if !phase.needs_operator() => {
                call.refused_at = None;
                call.deadline.saturating_duration_since(now) > self.reserve
            }
            (Err(ChangeError::NotReady(_) | ChangeError::NotPromoted(_)), _) => {
                let refused_at = *call.refused_at.get_or_insert(now);
                now - refused_at < self.refusal_timeout
            }
            _ => false,
        };
        if goes_on {
            // The leader would only repeat its answer to the old ID.
            call.id = take_id(&mut self.next_id);
            return;
        }
        let result = result.map_err(|error| match error {
            ChangeError::NotReady(_)
            | ChangeError::ChangeInProgress
            | ChangeError::WrongAddress(AddressError::Removed | AddressError::Unknown)
                if call.has_asked_earlier_leader =>
            {
                Error::OutcomeUnknown
            }
            ChangeError::WrongAddress(reason) => Error::WrongAddress(reason),
            ChangeError::TransferFailed => Error::TransferFailed,
            ChangeError::NotReady(phase) => Error::NotReady(phase),
            ChangeError::NotPromoted(phase) => Error::NotPromoted(phase),
            ChangeError::OutcomeUnknown => Error::OutcomeUnknown,
            ChangeError::ChangeInProgress => Error::ChangeInProgress,
        });
        self.waiting.remove(position).promise.resolve(result, wakers);
    }

    pub(crate) fn expire(&mut self, now: Instant, timeout: &Error, wakers: &mut Wakers) {
        for call in self.waiting.extract_if(.., |call| call.deadline <= now) {
            let is_unanswered = matches!(call.goal, Goal::Find { asked_at: Some(_), .. });
            call.give_up(
                if is_unanswered {
                    Error::WrongAddress(AddressError::NoAnswer)
                } else {
                    timeout.clone()
                },
                wakers,
            );
        }
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        for call in self.waiting.drain(..) {
            call.give_up(error.clone(), wakers);
        }
    }
}

fn take_id(next: &mut ChangeID) -> ChangeID {
    let id = *next;
    next.number = id.number + 1;
    id
}

impl Call {
    fn wants(&self, change: &Change) -> bool {
        match (&self.goal, change) {
            (Goal::Change(Change::Promote(own)), Change::Nominate(other)) => own == other,
            (Goal::Change(own), _) => own == change,
            (Goal::Find { .. }, _) => false,
        }
    }

    /// Fails with `error`, unless a leader may have heard of the change and could still make it.
    fn give_up(self, error: Error, wakers: &mut Wakers) {
        let error = if self.asked_at.is_some() { Error::OutcomeUnknown } else { error };
        self.promise.resolve(Err(error), wakers);
    }
}
