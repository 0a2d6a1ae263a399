//! The liveness phase, which ends a run: when a quorum is connected, the cluster must make progress
//! again, whatever happened before.

use crate::clock::{Time, nanos};
use crate::invariants::has_quorum;
use crate::simulation::{Event, Simulation, note};
use crate::subject::{ProposalOutcome, Subject};
use crate::violation::{Violation, violation};
use little_raft::{Body, Membership, Message, ReadState, ReplicaID, Request, Role};
use rand::RngExt;
use rand::seq::SliceRandom;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

impl<S: Subject> Simulation<S> {
    /// Ends the faults, or makes some of them permanent, and waits until the cluster has shown that
    /// it works.
    pub(crate) fn check_liveness(&mut self) -> Result<(), Violation> {
        self.end_faults();
        let connected = self.choose_connected();
        note!(self, "the faults end; {connected:?} are connected");
        if self.faults.restart_all {
            self.crash_all();
        }
        self.revive(&connected);
        let deadline = self.now + self.recovery_time();
        self.wait_for_write(deadline)?;
        self.wait_for_read(deadline)?;
        if connected.len() < self.nodes.len() {
            return Ok(());
        }
        self.wait_for_endings(deadline)?;
        self.wait_for_members(deadline)?;
        if self.random.random() {
            self.make_all_voters(&connected)?;
        }
        self.check_idle_cluster()
    }

    fn end_faults(&mut self) {
        self.is_calm = true;
        self.network.is_reliable = true;
        self.network.heal();
        // Raft makes progress only if messages take much less time than an election timeout.
        let max_delay = self.faults.heartbeat_interval / 20;
        self.faults.least_delay = self.faults.least_delay.min(max_delay);
        self.faults.more_delay = self.faults.more_delay.min(max_delay);
        for id in 0..self.nodes.len() {
            let node = &mut self.nodes[id];
            node.stall = None;
            node.crash = None;
            if let Some(replica) = &mut node.replica {
                // A late request could lead to voters that are not connected.
                replica.requests.clear();
            }
        }
    }

    /// How long the cluster may take. A long log needs time to reach a replica that is far behind.
    fn recovery_time(&self) -> Time {
        let logs = (0..self.nodes.len()).map(|id| self.invariants.disk(id).last().index);
        // Each message may have only one entry.
        let round_trips = logs.max().unwrap_or_default();
        let copying = round_trips as u64 * nanos(self.faults.heartbeat_interval);
        100 * self.election_timeout() + 10_000_000_000 + copying
    }

    /// Chooses the replicas that are connected in the end: all of them or, if some faults are
    /// permanent, a majority of each configuration that may be in force. A replica that has yet to
    /// recover does not count towards that majority.
    fn choose_connected(&mut self) -> BTreeSet<ReplicaID> {
        let mut connected: BTreeSet<ReplicaID> = (0..self.nodes.len()).collect();
        if !self.faults.permanent {
            return connected;
        }
        let configurations = self.possible_configurations();
        let mut ids: Vec<ReplicaID> = connected.iter().copied().collect();
        ids.shuffle(&mut self.random);
        for id in ids {
            connected.remove(&id);
            let is_connected = |voter| connected.contains(&voter) && self.has_recovered(voter);
            if !configurations.iter().all(|membership| has_quorum(membership, is_connected)) {
                connected.insert(id);
            }
        }
        self.disconnect_others(&connected);
        connected
    }

    /// The configurations that are durable anywhere, or may become durable.
    pub(crate) fn possible_configurations(&self) -> Vec<Arc<Membership>> {
        let mut configurations = Vec::new();
        for id in 0..self.nodes.len() {
            configurations.extend(self.invariants.disk(id).memberships().cloned());
        }
        let mut messages: Vec<&Message<_, _>> = self.network.messages().collect();
        for node in &self.nodes {
            if let Some(replica) = &node.replica {
                configurations.push(replica.observed.membership.clone());
                // A `Replica` that is persisting may be ahead of what we have observed.
                configurations.push(replica.hosted.raft().status().membership);
                messages.extend(&replica.messages);
            }
        }
        for message in messages {
            match &message.body {
                Body::Append { entries, .. } => {
                    configurations
                        .extend(entries.iter().filter_map(|entry| entry.membership.clone()));
                }
                Body::InstallSnapshot { membership, .. } => configurations.push(membership.clone()),
                _ => {}
            }
        }
        configurations.extend(self.invariants.membership_at(self.invariants.commit()).cloned());
        // A joining replica starts with an empty configuration.
        configurations.retain(|membership| !membership.voters.is_empty());
        configurations
    }

    /// Replicas outside `connected` stay down for good, or lose some of their links.
    fn disconnect_others(&mut self, connected: &BTreeSet<ReplicaID>) {
        let replicas = self.nodes.len();
        self.counters.permanent_faults += u64::from(connected.len() < replicas);
        for id in 0..replicas {
            if connected.contains(&id) {
                continue;
            }
            match self.random.random_range(0..4) {
                0 => self.nodes[id].paused_until = Time::MAX,
                1 => self.nodes[id].stall = Some(Time::MAX),
                _ => self.cut_some_links(id),
            }
        }
    }

    fn cut_some_links(&mut self, id: ReplicaID) {
        let is_one_way = self.random.random_ratio(1, 3);
        for other in 0..self.nodes.len() {
            if other == id || self.random.random() {
                continue;
            }
            if self.random.random() {
                self.cut_link(id, other, is_one_way);
            } else {
                self.cut_link(other, id, is_one_way);
            }
        }
    }

    fn crash_all(&mut self) {
        self.counters.restarts_of_all += 1;
        for id in 0..self.nodes.len() {
            if let Some(replica) = self.nodes[id].replica.take() {
                self.crash(id, replica, "with all others");
            }
        }
    }

    /// Keeps the `connected` replicas running from now on.
    fn revive(&mut self, connected: &BTreeSet<ReplicaID>) {
        for id in connected.iter().copied() {
            let node = &mut self.nodes[id];
            node.paused_until = self.now;
            node.clock.change(self.now, Duration::ZERO, 1_000_000);
            node.iteration_at = Time::MAX;
            match &node.replica {
                None => self.schedule(self.now, Event::Start(id)),
                Some(replica) => {
                    if let Some(persisting) = &replica.persisting {
                        let number = persisting.number;
                        self.schedule(self.now, Event::FsyncEnds(id, number));
                    }
                    self.wake_at(id, self.now);
                }
            }
        }
    }

    /// Lets time pass until a condition is true.
    fn wait_until(
        &mut self, goal: &str, deadline: Time, mut condition: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), Violation> {
        let step = (self.election_timeout() / 4).max(1_000_000);
        while !condition(self) {
            if self.now >= deadline {
                let mut replicas = Vec::new();
                for node in &self.nodes {
                    replicas.push(node.replica.as_ref().map(|replica| &replica.observed));
                }
                return violation(
                    "liveness",
                    format!("timed out waiting until {goal}. {replicas:#?}"),
                );
            }
            self.run_until(self.now + step)?;
        }
        note!(self, "{goal}");
        Ok(())
    }

    /// Waits until a transition is applied at the leader that it was proposed to.
    fn wait_for_write(&mut self, deadline: Time) -> Result<(), Violation> {
        let mut proposal = None;
        self.wait_until("a transition is applied", deadline, |simulation| {
            let Some(leader) = simulation.leader() else { return false };
            let Some((at, number)) = proposal else {
                proposal = Some((leader, simulation.propose_at(leader)));
                return false;
            };
            match simulation.outcomes.get(&number) {
                Some(ProposalOutcome::Applied) => return true,
                None if at == leader => {}
                _ => proposal = None,
            }
            false
        })
    }

    /// Waits until a read is answered.
    fn wait_for_read(&mut self, deadline: Time) -> Result<(), Violation> {
        let mut read = None;
        self.wait_until("a read is answered", deadline, |simulation| {
            let Some(leader) = simulation.leader() else { return false };
            let Some((at, number)) = read else {
                read = Some((leader, simulation.read_at(leader)));
                return false;
            };
            match simulation.answers.get(&number) {
                Some(ReadState::Ready) => return true,
                None if at == leader => {}
                _ => read = None,
            }
            false
        })
    }

    /// Waits until every proposal and read has an outcome, even at replicas that were removed.
    fn wait_for_endings(&mut self, deadline: Time) -> Result<(), Violation> {
        self.wait_until("all proposals and reads are answered", deadline, |simulation| {
            simulation.nodes.iter().all(|node| {
                let replica = node.replica.as_ref();
                replica.is_some_and(|replica| {
                    replica.open.is_empty() && !replica.hosted.has_open_reads()
                })
            })
        })
    }

    /// Waits until no membership change is in progress, and all members have applied everything.
    fn wait_for_members(&mut self, deadline: Time) -> Result<(), Violation> {
        self.wait_until("all members have caught up", deadline, |simulation| {
            let commit = simulation.invariants.commit();
            let Some(membership) = simulation.invariants.membership_at(commit) else {
                return false;
            };
            let has_applied = |id: ReplicaID| {
                let replica = simulation.nodes[id].replica.as_ref();
                replica.is_some_and(|replica| replica.observed.applied == commit)
            };
            membership.outgoing.is_empty() && membership.members().into_iter().all(has_applied)
        })
    }

    /// Makes every replica a voter: first a learner, then a voter when it has caught up.
    fn make_all_voters(&mut self, connected: &BTreeSet<ReplicaID>) -> Result<(), Violation> {
        let deadline = self.now + self.recovery_time();
        self.wait_until("all replicas vote", deadline, |simulation| {
            let Some(id) = simulation.leader() else { return false };
            let Some(leader) = &mut simulation.nodes[id].replica else { return false };
            let status = leader.hosted.raft().status();
            let Role::Leader { peers, .. } = &status.role else { return false };
            let membership = &status.membership;
            let has_caught_up = |voter: &ReplicaID| {
                let peer = peers.get(voter);
                *voter == id || peer.is_some_and(|peer| peer.matched >= status.commit)
            };
            let mut voters = membership.voters.clone();
            let mut learners = connected - &voters;
            if connected.iter().all(has_caught_up) {
                voters = connected.clone();
                learners.clear();
            }
            let is_done = membership.voters == voters && membership.learners == learners;
            if !is_done && membership.outgoing.is_empty() {
                leader.requests.push(Request::ChangeMembers { voters, learners });
                simulation.wake_soon(id);
                return false;
            }
            membership.outgoing.is_empty() && membership.voters == *connected
        })?;
        self.wait_for_members(deadline)
    }

    /// An idle cluster sends only heartbeats, and persists nothing.
    fn check_idle_cluster(&mut self) -> Result<(), Violation> {
        let term = |simulation: &Self| {
            let leader = simulation.nodes[simulation.leader()?].replica.as_ref();
            leader.map(|leader| leader.observed.term)
        };
        let term_before = term(self);
        // A snapshot may be in progress, and another one due.
        let snapshots = 2 * nanos(self.faults.snapshot_time);
        self.run_until(self.now + 2 * self.election_timeout() + snapshots)?;
        let before = self.counters;
        let heartbeats = 20;
        self.run_until(self.now + heartbeats * nanos(self.faults.heartbeat_interval))?;
        // Each heartbeat gets a response. A removed replica may also ask all the others for votes,
        // and be told of a newer term.
        let replicas = self.nodes.len() as u64;
        let most = 2 * (heartbeats + 1) * replicas * replicas.max(2);
        let sent = self.counters.sent - before.sent;
        let fsyncs = self.counters.fsyncs - before.fsyncs;
        if term(self) == term_before && (sent > most || fsyncs > replicas) {
            let detail = format!("{sent} messages and {fsyncs} fsyncs in {heartbeats} heartbeats");
            return violation("quiescence", detail);
        }
        Ok(())
    }
}
