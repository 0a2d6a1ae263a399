//! All that a replica only has while it leads. It lasts for one term.

use super::pacer::Pacer;
use super::shared::Shared;
use crate::calls::envelope::{Output, RaftMessage};
use crate::calls::proposals::Proposals;
use crate::calls::steps::Steps;
use crate::catch_up::mirror::Mirror;
use crate::catch_up::upload::Uploads;
use crate::config::Config;
use crate::disk::snapshots::SnapshotFiles;
use crate::entries::Transition;
use crate::health::tally::Tally;
use crate::members::seat::Addresses;
use crate::store::Store;
use little_raft::{Index, Message, ReplicaID, Role, Status, Term};
use std::io;
use std::time::{Duration, Instant};

pub(super) struct Leader {
    id: ReplicaID,
    pub(super) proposals: Proposals,
    pub(super) steps: Steps,
    pub(super) pacer: Pacer,
    pub(super) uploads: Uploads,
    /// `None` if we don't compare states.
    pub(super) tally: Option<Tally>,
    failing_since: Option<Instant>,
    /// The time for which we have last asked the clock to wake the core.
    alarm: Option<Instant>,
}

impl Leader {
    pub(super) fn new(
        id: ReplicaID, term: Term, files: Option<SnapshotFiles>, config: &Config,
    ) -> Leader {
        let patience = config.longest_election_timeout();
        Leader {
            id,
            proposals: Proposals::new(term),
            steps: Steps::default(),
            pacer: Pacer::default(),
            uploads: Uploads::new(files, config),
            tally: config.comparison_interval.map(|interval| Tally::new(id, interval, patience)),
            failing_since: None,
            alarm: None,
        }
    }

    /// Call this at the end of each iteration.
    pub(super) fn on_status(
        &mut self, status: &Status, addresses: &Addresses, now: Instant, output: &mut Output,
    ) {
        self.pacer.on_persisted(now);
        self.steps.on_status(status, addresses, output);
        if self.steps.take_dissolution() {
            self.proposals.push(Transition::Dissolve);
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

    /// Our heartbeats keep us in office even if our store lets the followers down. Once
    /// `is_failing` has been set for `patience`, returns the voter that should take over.
    pub(super) fn successor(
        &mut self, status: &Status, is_failing: bool, patience: Duration, now: Instant,
    ) -> Option<ReplicaID> {
        if !is_failing {
            self.failing_since = None;
        } else if now - *self.failing_since.get_or_insert(now) >= patience {
            self.failing_since = None;
            let Role::Leader { peers, .. } = &status.role else { return None };
            let voters = peers.iter().filter(|(id, _)| status.membership.voters.contains(id));
            return voters
                .max_by_key(|(_, peer)| (peer.matched, peer.active_at))
                .map(|(id, _)| *id);
        }
        None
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

    pub(super) fn term(&self) -> Term {
        self.proposals.term()
    }

    pub(super) fn is_holding(&self, now: Instant) -> bool {
        self.pacer.holds_until(now).is_some()
    }

    /// The proposals that the core should append now.
    pub(super) fn offer(&mut self, now: Instant) -> Vec<Transition> {
        if self.proposals.is_empty() || self.is_holding(now) {
            return Vec::new();
        }
        let batch = self.proposals.next_batch();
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
