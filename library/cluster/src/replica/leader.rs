//! All that a replica only has while it leads. It lasts for one term.

use super::monitor::Monitor;
use super::shared::Shared;
use crate::api::health::Phase;
use crate::api::store::Store;
use crate::calls::batcher::Pacer;
use crate::calls::commit_notifier::Notices;
use crate::calls::proposals::Proposals;
use crate::calls::reconfigure::Steps;
use crate::consistency::leader::Tally;
use crate::monitor::group_health::Overseer;
use crate::monitor::placement::{Candidate, Placement, Reason, Situation};
use crate::protocol::entry::Transition;
use crate::protocol::message::{Envelope, Output, RaftMessage};
use crate::protocol::meta::Addresses;
use crate::snapshot::archive::Archive;
use crate::snapshot::log_cache::Mirror;
use crate::snapshot::sender::Uploads;
use little_raft::{Index, Message, ReplicaID, Role, Status, Term};
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

pub(super) struct Leader {
    id: ReplicaID,
    pub(super) proposals: Proposals,
    pub(super) steps: Steps,
    pub(super) pacer: Pacer,
    pub(super) notices: Notices,
    pub(super) uploads: Uploads,
    /// `None` if we don't compare states.
    pub(super) tally: Option<Tally>,
    overseer: Overseer,
    placement: Placement,
    /// The time for which we have last asked the clock to wake the core.
    alarm: Option<Instant>,
}

impl Leader {
    pub(super) fn new<S: Store>(
        shared: &Shared<S>, status: &Status, archive: Archive, now: Instant,
    ) -> Leader {
        let config = &shared.config;
        let id = shared.replica.id;
        let patience = config.longest_election_timeout();
        Leader {
            id,
            proposals: Proposals::new(status.term),
            steps: Steps::default(),
            pacer: Pacer::default(),
            notices: Notices::default(),
            uploads: Uploads::new(archive, config),
            tally: config.comparison_interval.map(|interval| Tally::new(id, interval, patience)),
            overseer: Overseer::new(status.commit, now),
            placement: Placement::new(shared.host.clone(), config, now),
            alarm: None,
        }
    }

    /// Call this at the end of each iteration.
    pub(super) fn on_status(
        &mut self, status: &Status, addresses: &Addresses, now: Instant, output: &mut Output,
    ) {
        self.pacer.on_persisted(now);
        self.steps.on_status(status, addresses, &self.overseer.overview, output);
        for transition in self.steps.take_proposals() {
            self.proposals.push(transition);
        }
        let is_urgent = self.uploads.awaited().is_some_and(|index| !self.is_cleared(index));
        if let Some(tally) = &mut self.tally
            && let Some(transition) = tally.poll(&status.membership, status.applied, is_urgent, now)
        {
            self.proposals.push(transition);
        }
    }

    fn is_cleared(&self, snapshot: Index) -> bool {
        self.tally.as_ref().is_none_or(|tally| tally.is_cleared(snapshot))
    }

    /// Makes a new overview, and sends it to all members if that is due.
    pub(super) fn oversee<S: Store>(
        &mut self, status: &Status, addresses: &Addresses, monitor: &Monitor<S>, now: Instant,
        output: &mut Output,
    ) {
        let timeout = monitor.timeouts.longest();
        if self.overseer.update(status, addresses, &|id| monitor.vitals_of(id), timeout, now) {
            for member in status.membership.members() {
                let overview = self.overseer.overview.clone();
                output.send(member, Envelope::Overview { term: self.term(), overview });
            }
        }
    }

    /// Begins a handover if the latest overview calls for one, and returns to whom and why.
    pub(super) fn hand_over_if_due<S: Store>(
        &mut self, status: &Status, monitor: &mut Monitor<S>, cannot_export: bool, now: Instant,
    ) -> Option<(ReplicaID, Reason)> {
        let Role::Leader { peers, .. } = &status.role else { return None };
        let overview = &self.overseer.overview;
        let mut candidates = Vec::new();
        let mut round_trips = BTreeMap::new();
        for member in overview.members.iter().filter(|it| it.is_voter) {
            let id = member.id;
            let Some((vitals, peer)) = monitor.peers.get(id).zip(peers.get(&id)) else { continue };
            let round_trip = peer.active_at.saturating_sub(peer.acked_at);
            if !peer.acked_at.is_zero() {
                round_trips.insert(id, round_trip);
            }
            if member.is_ready() {
                candidates.push(Candidate { id, vitals, round_trip });
            }
        }
        if let Some(reach) = self.placement.measure_reach(round_trips) {
            monitor.on_reach(reach, now);
        }
        let is_ready = overview.phase_of(self.id) == Phase::Serving;
        let is_busy = status.is_changing || self.uploads.has_followers();
        let situation = Situation {
            own: monitor.own,
            candidates,
            has_written: monitor.take_has_written(),
            is_unwell: !is_ready || (cannot_export && self.uploads.needs_export()),
            should_stay: is_busy || self.steps.is_chosen(),
        };
        let (successor, reason) = self.placement.choose(&situation, now)?;
        self.steps.hand_over(successor);
        Some((successor, reason))
    }

    /// Returns the announcements and the old entries that are due. Call this before
    /// [`on_status`](Self::on_status).
    ///
    /// # Errors
    /// If the archive has failed. It is empty then, so followers get a snapshot.
    pub(super) fn catch_up(
        &mut self, status: &Status, log: &mut Mirror, keeps_for_laggards: bool, now: Instant,
    ) -> io::Result<Vec<RaftMessage>> {
        let Role::Leader { peers, .. } = &status.role else { return Ok(Vec::new()) };
        let archived = log.take_compacted().map_or(Ok(()), |compacted| {
            self.uploads.on_compacted(&compacted, peers, keeps_for_laggards)
        });
        self.uploads.on_status(peers, log.base(), now);
        archived?;
        let mut bodies = self.uploads.old_entries(status.commit)?;
        if self.uploads.awaited().is_some_and(|index| self.is_cleared(index)) {
            bodies.extend(self.uploads.announcements(now));
        }
        Ok(bodies
            .into_iter()
            .map(|(to, body)| Message::new(self.id, to, self.term(), body))
            .collect())
    }

    /// The heartbeats for the followers whose callers are waiting for the latest commit.
    pub(super) fn take_notices(&mut self, commit: Index) -> Vec<RaftMessage> {
        let due = self.notices.take_due(commit, !self.proposals.is_empty());
        due.into_iter().map(|(to, body)| Message::new(self.id, to, self.term(), body)).collect()
    }

    pub(super) fn term(&self) -> Term {
        self.proposals.term()
    }

    pub(super) fn is_holding(&self, now: Instant) -> bool {
        self.pacer.holds_until(now).is_some()
    }

    /// The proposals that the core should append now.
    pub(super) fn offer<S: Store>(&mut self, shared: &Shared<S>, now: Instant) -> Vec<Transition> {
        if self.proposals.is_empty() || self.is_holding(now) {
            return Vec::new();
        }
        if self.pacer.lingers(self.proposals.len(), now) {
            return Vec::new();
        }
        let batch = self.proposals.next_batch(|| shared.stamp.lock().as_mut()?());
        let has_backlog = batch.len() < self.proposals.len();
        self.pacer.on_offered(now, has_backlog);
        batch
    }

    /// Makes sure that the core asks for our next offer as soon as the pacer allows one.
    pub(super) fn schedule_offer<S: Store>(&mut self, shared: &Shared<S>, now: Instant) {
        let has_proposals = !self.proposals.is_empty();
        // During a hold, our own writes stay in their queue. They are not proposals yet, but they
        // need the alarm too.
        let has_own_writes = || shared.calls.lock().writes.has_waiting();
        match self.pacer.holds_until(now) {
            None if has_proposals => shared.wake_for_calls(),
            Some(end) if self.alarm != Some(end) && (has_proposals || has_own_writes()) => {
                self.alarm = Some(end);
                shared.wake_for_calls_at(end);
            }
            _ => {}
        }
    }
}
