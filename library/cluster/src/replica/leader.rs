//! All that a replica only has while it leads. It lasts for one term.

use super::monitor::Monitor;
use super::shared::Shared;
use crate::api::health::Phase;
use crate::calls::batcher::Batcher;
use crate::calls::commit_notifier::CommitNotifier;
use crate::calls::proposals::Proposals;
use crate::calls::reconfigure::Reconfigurer;
use crate::consistency::leader::ConsistencyCheck;
use crate::monitor::group_health::HealthTracker;
use crate::monitor::placement::{Candidate, Placement, Reason, Situation};
use crate::protocol::entry::Transition;
use crate::protocol::message::{Output, PeerMessage, RaftMessage};
use crate::protocol::meta::Addresses;
use crate::snapshot::archive::Archive;
use crate::snapshot::log_cache::LogCache;
use crate::snapshot::sender::SnapshotSender;
use little_raft::{Index, Message, ReplicaID, Role, Status, Term};
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

pub(super) struct Leader {
    id: ReplicaID,
    pub(super) proposals: Proposals,
    pub(super) reconfigurer: Reconfigurer,
    pub(super) batcher: Batcher,
    pub(super) commit_notifier: CommitNotifier,
    pub(super) snapshot_sender: SnapshotSender,
    /// `None` if the consistency check is switched off.
    pub(super) consistency_check: Option<ConsistencyCheck>,
    health_tracker: HealthTracker,
    placement: Placement,
    /// The time for which we have last asked the ticker to wake the core.
    alarm: Option<Instant>,
}

impl Leader {
    pub(super) fn new(shared: &Shared, status: &Status, archive: Archive, now: Instant) -> Leader {
        let config = &shared.config;
        let id = shared.mailbox.id;
        let patience = config.longest_election_timeout();
        Leader {
            id,
            proposals: Proposals::new(status.term),
            reconfigurer: Reconfigurer::default(),
            batcher: Batcher::default(),
            commit_notifier: CommitNotifier::default(),
            snapshot_sender: SnapshotSender::new(archive, config),
            consistency_check: config
                .consistency_check_interval
                .map(|interval| ConsistencyCheck::new(id, interval, patience)),
            health_tracker: HealthTracker::new(status.commit, now),
            placement: Placement::new(shared.host.clone(), config, now),
            alarm: None,
        }
    }

    /// Advances the batcher, the membership changes and the consistency check.
    pub(super) fn on_status(
        &mut self, status: &Status, addresses: &Addresses, now: Instant, output: &mut Output,
    ) {
        self.batcher.on_persisted(now);
        self.reconfigurer.on_status(status, addresses, &self.health_tracker.group_health, output);
        for transition in self.reconfigurer.take_proposals() {
            self.proposals.push(transition);
        }
        let is_urgent = self.snapshot_sender.awaited().is_some_and(|index| !self.is_cleared(index));
        if let Some(consistency_check) = &mut self.consistency_check
            && let Some(transition) =
                consistency_check.poll(&status.membership, status.applied, is_urgent, now)
        {
            self.proposals.push(transition);
        }
    }

    fn is_cleared(&self, snapshot: Index) -> bool {
        self.consistency_check
            .as_ref()
            .is_none_or(|consistency_check| consistency_check.is_cleared(snapshot))
    }

    /// Updates the group's health report, and sends it to all members if that is due.
    pub(super) fn report_health(
        &mut self, status: &Status, addresses: &Addresses, monitor: &Monitor, now: Instant,
        output: &mut Output,
    ) {
        let timeout = monitor.timeouts.longest();
        if self.health_tracker.update(status, addresses, &|id| monitor.stats_of(id), timeout, now) {
            for member in status.membership.members() {
                let group_health = self.health_tracker.group_health.clone();
                output.send(member, PeerMessage::GroupHealth { term: self.term(), group_health });
            }
        }
    }

    /// Begins a handover if the latest health report calls for one, and returns to whom and why.
    pub(super) fn hand_over_if_due(
        &mut self, status: &Status, monitor: &mut Monitor, cannot_serve_followers: bool,
        now: Instant,
    ) -> Option<(ReplicaID, Reason)> {
        let Role::Leader { peers, .. } = &status.role else { return None };
        let group_health = &self.health_tracker.group_health;
        let mut candidates = Vec::new();
        let mut round_trips = BTreeMap::new();
        for member in group_health.members.iter().filter(|it| it.is_voter) {
            let id = member.id;
            let Some((stats, peer)) = monitor.peers.get(id).zip(peers.get(&id)) else { continue };
            let round_trip = peer.active_at.saturating_sub(peer.acked_at);
            if !peer.acked_at.is_zero() {
                round_trips.insert(id, round_trip);
            }
            if member.is_ready() {
                candidates.push(Candidate { id, stats, round_trip });
            }
        }
        if let Some(max_rtt) = self.placement.measure_max_rtt(round_trips) {
            monitor.on_max_rtt(max_rtt, now);
        }
        let is_ready = group_health.phase_of(self.id) == Phase::Serving;
        let is_busy = status.is_changing || self.snapshot_sender.has_followers();
        let situation = Situation {
            own: monitor.own,
            candidates,
            has_written: monitor.take_has_written(),
            is_unhealthy: !is_ready
                || (cannot_serve_followers && self.snapshot_sender.needs_snapshot()),
            should_stay: is_busy || self.reconfigurer.is_chosen(),
        };
        let (successor, reason) = self.placement.choose(&situation, now)?;
        self.reconfigurer.hand_over(successor);
        Some((successor, reason))
    }

    /// Returns the snapshot announcements and the archived entries that are due.
    ///
    /// # Errors
    /// If the archive has failed. It is empty then, so followers get a snapshot.
    pub(super) fn catch_up(
        &mut self, status: &Status, log: &mut LogCache, keeps_for_laggards: bool, now: Instant,
    ) -> io::Result<Vec<RaftMessage>> {
        let Role::Leader { peers, .. } = &status.role else { return Ok(Vec::new()) };
        let archived = log.take_compacted().map_or(Ok(()), |compacted| {
            self.snapshot_sender.on_compacted(&compacted, peers, keeps_for_laggards)
        });
        self.snapshot_sender.on_status(peers, log.base(), now);
        archived?;
        let mut bodies = self.snapshot_sender.old_entries(status.commit)?;
        if self.snapshot_sender.awaited().is_some_and(|index| self.is_cleared(index)) {
            bodies.extend(self.snapshot_sender.announcements(now));
        }
        Ok(bodies
            .into_iter()
            .map(|(to, body)| Message::new(self.id, to, self.term(), body))
            .collect())
    }

    /// The heartbeats for the followers whose callers are waiting for the latest commit.
    pub(super) fn take_commit_heartbeats(&mut self, commit: Index) -> Vec<RaftMessage> {
        let due = self.commit_notifier.take_due(commit, !self.proposals.is_empty());
        due.into_iter().map(|(to, body)| Message::new(self.id, to, self.term(), body)).collect()
    }

    pub(super) fn term(&self) -> Term {
        self.proposals.term()
    }

    pub(super) fn is_holding(&self, now: Instant) -> bool {
        self.batcher.holds_until(now).is_some()
    }

    /// The proposals that the core should append now.
    pub(super) fn offer(&mut self, shared: &Shared, now: Instant) -> Vec<Transition> {
        if self.proposals.is_empty() || self.is_holding(now) {
            return Vec::new();
        }
        if self.batcher.lingers(self.proposals.len(), now) {
            return Vec::new();
        }
        let batch = self.proposals.next_batch(|| shared.stamp.lock().as_mut()?());
        let has_backlog = batch.len() < self.proposals.len();
        self.batcher.on_offered(now, has_backlog);
        batch
    }

    /// Makes sure that the core asks for our next offer as soon as the batcher allows one.
    pub(super) fn schedule_offer(&mut self, shared: &Shared, now: Instant) {
        let has_proposals = !self.proposals.is_empty();
        // During a hold, our own writes stay in their queue. They are not proposals yet, but they
        // need the alarm too.
        let has_own_writes = || shared.calls.lock().writes.has_waiting();
        match self.batcher.holds_until(now) {
            None if has_proposals => shared.wake_for_calls(),
            Some(end) if self.alarm != Some(end) && (has_proposals || has_own_writes()) => {
                self.alarm = Some(end);
                shared.wake_for_calls_at(end);
            }
            _ => {}
        }
    }
}
