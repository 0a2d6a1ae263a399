//! The driver's methods for messages. They carry each message to the part that it is for, or to the
//! network.

use super::Driver;
use crate::calls::reconfigure::ChangeRequest;
use crate::consistency::replica::Standing;
use crate::protocol::backlog::decline_entries;
use crate::protocol::message::{Change, Output, PeerMessage, RaftMessage, TermLeader};
use crate::protocol::meta::ORIGIN;
use crate::protocol::snapshot::Fetch;
use crate::replica::confirmations::Unconfirmed;
use crate::replica::message_bus::{Delivery, Source};
use crate::snapshot::receiver::Arrival;
use crate::util::subjects::SNAPSHOTS;
use little_raft::{Body, Index, LogId, ReplicaID, Status, Term};
use little_raft_system as system;
use little_raft_system::simulator::Action;
use std::io;
use std::mem::{replace, take};
use std::time::Instant;

/// Sending.
impl Driver {
    /// Sends messages, and wakes callers. A message to ourselves is handled on the spot.
    pub(super) fn flush(&mut self, mut output: Output) {
        let id = self.shared.mailbox.id();
        while !output.messages.is_empty() {
            for (to, message) in take(&mut output.messages) {
                if to == id {
                    // None of these messages is for the core.
                    self.route(&self.bus.own_source(), message, None, &mut output);
                } else {
                    self.bus.send(to, message);
                }
            }
        }
    }

    pub(super) fn send(&mut self, to: ReplicaID, message: PeerMessage) {
        let mut output = Output::default();
        output.send(to, message);
        self.flush(output);
    }

    /// Sends a message to the leader, if we know one. The message may get lost.
    pub(super) fn send_to_leader(&mut self, message: PeerMessage) {
        if let Some(TermLeader { leader, .. }) = self.leadership {
            self.send(leader, message);
        }
    }

    fn report(&self, round: Index) -> Option<PeerMessage> {
        let (report, order, remarks) = self.state.report(round)?;
        Some(PeerMessage::DigestReport { report, order, remarks })
    }

    /// Sends our answer in a round to the leader. If the answer names fields that differ between
    /// two loads of our state, we send it to all members, including ourselves. That way, they all
    /// leave the same fields out of their next digest.
    pub(super) fn send_report(&mut self, round: Index) {
        let Some(report) = self.report(round) else { return };
        if let PeerMessage::DigestReport { remarks, .. } = &report
            && remarks.varying.is_empty()
        {
            return self.send_to_leader(report);
        }
        let membership = self.shared.log.lock().membership_at(Index::MAX);
        for member in membership.members() {
            self.send(member, report.clone());
        }
    }

    /// Sends our own calls to the leader, as far as they are due.
    pub(super) fn send_calls(&mut self, now: Instant) {
        let may_write = self.state.shown_standing() == Standing::Good;
        let is_holding = self.leader.as_ref().is_some_and(|leader| leader.is_holding(now));
        let mut output = Output::default();
        let mut calls = self.shared.calls.lock();
        if let Some(leadership) = self.leadership {
            // Only a write that finds the queue empty wakes this thread. So while we could not
            // propose the writes anyway, it is cheaper to leave them in the queue.
            if !is_holding && may_write {
                calls.writes.send(leadership, now, &mut output);
            }
            calls.reads.send(leadership, now, &mut output);
        }
        // A replica that has asked for its own removal still wants the answer.
        if let Some(leadership) = self.leadership.or(self.bus.leadership_after_removal()) {
            calls.changes.send(leadership, now, &mut output);
        }
        let requests = calls.changes.take_discovery_requests(now);
        let has_calls = !calls.writes.is_empty() || !calls.reads.is_empty();
        drop(calls);
        self.update_idleness(has_calls, now);
        for (address, request) in requests {
            self.bus.discover(&address, request);
        }
        self.flush(output);
    }

    /// Updates whether our packets say that we are idle. Call this before sending any calls, or the
    /// leader would go on holding back the entries that those calls wait for.
    fn update_idleness(&mut self, has_calls: bool, now: Instant) {
        let is_in_use = self.shared.status.take_is_in_use() || has_calls;
        let is_follower = self.leadership.is_some() && self.leader.is_none();
        let is_idle =
            self.idleness.update(is_in_use, now) && is_follower && self.monitor.own.is_serving();
        if replace(&mut self.bus.packer.trailer.is_idle, is_idle) != is_idle {
            self.state.set_may_nap(is_idle);
        }
    }

    pub(super) fn send_note(&mut self, status: &Status, now: Instant) {
        let interval = self.shared.config.shortest_election_timeout();
        let Some(update) = self.shared.notes.lock().take_due(now, interval) else { return };
        let mut output = Output::default();
        for member in status.membership.members() {
            output.send(member, PeerMessage::Note(update.clone()));
        }
        self.flush(output);
    }
}

/// Receiving.
impl Driver {
    /// Handles all messages that have arrived, and returns those for the core. If too much
    /// waits to be applied, `full_at` is the last entry that the core has given us.
    pub(super) fn receive(&mut self, full_at: Option<LogId>) -> Vec<RaftMessage> {
        let mut for_core = Vec::new();
        let mut output = Output::default();
        let now = system::now();
        for Delivery { source, stats, is_idle, message } in self.bus.receive() {
            if let Some(stats) = stats {
                self.monitor.peers.insert(source.id, stats, now);
            }
            if stats.is_some() || !message.is_routine() {
                self.housekeeping.request();
            }
            if message.is_routine()
                && let Some(leader) = &mut self.leader
            {
                leader.on_follower(source.id, is_idle);
            }
            if let Some(number) = source.incarnation() {
                self.shared.notes.lock().on_incarnation(source.id, number);
            }
            Action::Handles(&message).observe();
            if let Some(message) = self.route(&source, message, full_at, &mut output) {
                for_core.push(message);
            }
        }
        self.flush(output);
        for_core
    }

    /// Gives a message to the feature that it belongs to. Returns what the core gets, if anything.
    fn route(
        &mut self, source: &Source, message: PeerMessage, full_at: Option<LogId>,
        output: &mut Output,
    ) -> Option<RaftMessage> {
        let from = source.id;
        let calls = &self.shared.calls;
        match message {
            // The core
            PeerMessage::Raft(message) => return self.admit(from, message, full_at, output),

            // Calls
            PeerMessage::Gap(gap) => calls.lock().writes.on_gap(gap, output),
            PeerMessage::ReadRequest(request) => {
                Action::ReceivesRequest(request.sent_by(from)).observe();
                self.confirm(Unconfirmed::Read { from, request });
            }
            PeerMessage::ReadIndex { request, index } => {
                calls.lock().reads.on_read_index(request, index, &mut output.wakers);
            }
            PeerMessage::Change { id, oldest, term, change } => {
                Action::ReceivesRequest(id.sent_by(from)).observe();
                self.on_change(term, ChangeRequest { caller: from, id, oldest, change });
            }
            PeerMessage::Changed { id, result } => {
                calls.lock().changes.on_result(id, result, system::now(), &mut output.wakers);
            }

            // Membership
            PeerMessage::DiscoveryRequest(request) => {
                if self.bus.is_of_our_group(source) {
                    self.monitor.on_joined(from);
                }
                self.bus.on_discovery_request(source, request, self.leadership);
            }
            PeerMessage::DiscoveryResponse { response, leadership, .. } => {
                self.bus.on_discovery_response(source, response, leadership);
            }

            // Snapshots
            PeerMessage::Fetch(fetch) => self.on_fetch(from, fetch),
            PeerMessage::Chunk(chunk) => {
                self.monitor.on_transfer_with(from);
                let arrival = self.snapshot_receiver.on_chunk(chunk, system::now(), output);
                return self.on_arrival(arrival);
            }

            // The consistency check
            PeerMessage::DigestRequest(round) => {
                if let Some(report) = self.report(round) {
                    output.send(from, report);
                }
            }
            PeerMessage::DigestReport { ref remarks, .. } => {
                self.state.exempt_in_next_round(&remarks.varying);
                if let Some(leader) = &mut self.leader {
                    leader.on_message(from, message, output);
                }
            }

            // Monitoring
            PeerMessage::Note(update) => {
                self.shared.notes.lock().on_update(
                    from,
                    source.incarnation(),
                    update,
                    system::now(),
                );
            }
            PeerMessage::GroupHealth { term, group_health } => {
                if self.leadership == Some(TermLeader { term, leader: from }) {
                    self.monitor.on_group_health(group_health, system::now());
                }
            }

            // The leader's own business
            PeerMessage::Forward(_)
            | PeerMessage::Corrupt(_)
            | PeerMessage::EntryRequest
            | PeerMessage::CheckRequest(_) => match &mut self.leader {
                Some(leader) => leader.on_message(from, message, output),
                None => self.ignore("a message for the leader: it does not lead"),
            },
        }
        None
    }

    fn ignore(&self, what: &str) {
        self.shared.mailbox.logger.ignore(format_args!("{what}"));
    }

    /// Returns what the core gets in the place of one of Raft's messages.
    fn admit(
        &mut self, from: ReplicaID, mut message: RaftMessage, full_at: Option<LogId>,
        output: &mut Output,
    ) -> Option<RaftMessage> {
        if message.from_id != from {
            return None;
        }
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.term() == message.term) {
            leader.on_incoming(&message, &self.monitor);
        }
        let is_after_our_term = self.leader.as_ref().is_some_and(|it| it.term() < message.term);
        match (&mut message.body, full_at) {
            // If the core had asked for this vote, its status would have ended our leadership. A
            // quorum of such votes could elect it while we still hold this term's proposals.
            (Body::Vote { pre_vote: false }, _) if is_after_our_term => {
                self.ignore("a vote that it has not asked for");
                None
            }
            (body @ Body::Append { .. }, Some(committed)) => {
                self.ignore("any new entries, because its store is behind");
                decline_entries(body, committed);
                Some(message)
            }
            // The core rejects such an index too, but by then we would have fetched the bytes and
            // recorded the index.
            (Body::InstallSnapshot { snapshot, .. }, _)
                if snapshot.last_included_index >= Index::MAX / 2 =>
            {
                self.ignore("a snapshot whose index no log can reach");
                None
            }
            (Body::InstallSnapshot { .. }, Some(_)) => {
                self.ignore("a snapshot, because its store is behind");
                None
            }
            (Body::InstallSnapshot { snapshot, .. }, None) => {
                if snapshot.last() > ORIGIN && self.snapshot_receiver.has_use_for(snapshot) {
                    self.state.on_snapshot_announced(snapshot.last_included_index);
                }
                let arrival =
                    self.snapshot_receiver.on_announcement(message, system::now(), output);
                self.on_arrival(arrival)
            }
            _ => Some(message),
        }
    }

    /// Returns the leader's `InstallSnapshot` once all bytes of its snapshot are here.
    fn on_arrival(&mut self, arrival: io::Result<Arrival>) -> Option<RaftMessage> {
        match arrival {
            Ok(Arrival::Complete(message)) => {
                if let Body::InstallSnapshot { snapshot, .. } = &message.body
                    && snapshot.data.has_bytes()
                {
                    self.state.on_snapshot_received(snapshot);
                }
                return Some(message);
            }
            Ok(Arrival::Incomplete) => {}
            Ok(Arrival::Corrupt) => {
                self.shared
                    .mailbox
                    .logger
                    .warn(SNAPSHOTS, "has received a corrupt snapshot, and asks again");
            }
            Err(error) => self.shared.fail(error),
        }
        None
    }

    fn on_fetch(&mut self, from: ReplicaID, fetch: Fetch) {
        let Some(leader) = &mut self.leader else { return };
        if let Some(reply) = leader.on_fetch(from, fetch) {
            self.monitor.on_transfer_with(from);
            self.bus.send_chunk(from, reply);
        }
    }

    fn on_change(&mut self, term: Term, asked: ChangeRequest) {
        if let Change::Add(newcomer) | Change::AddLearner(newcomer) = &asked.change
            && self.leader.is_some()
        {
            let is_welcome = self.bus.local_member.on_newcomer(newcomer);
            if !is_welcome {
                return self.ignore("a claim to a removed seat");
            }
        }
        if asked.change == Change::KeepGroup {
            self.bus.local_member.keep_group();
        }
        self.confirm(Unconfirmed::Change { term, asked });
    }

    fn confirm(&mut self, unconfirmed: Unconfirmed) {
        if self.leader.is_none() {
            self.ignore("a read or a change: it does not lead");
        } else if !self.confirmations.has_room() {
            self.ignore("a read or a change: too many wait for a quorum");
        } else {
            self.confirmations.push(unconfirmed);
        }
    }
}
