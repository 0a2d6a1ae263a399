//! Carries envelopes between the network, the core, our own calls, our downloads and, if we
//! lead, our [`Leader`].

use super::leader::Leader;
use super::message_bus::{Delivery, MessageBus};
use super::monitor::Monitor;
use super::shared::Shared;
use crate::api::error::FenceReason;
use crate::api::store::Store;
use crate::calls::reconfigure::ChangeRequest;
use crate::consistency::leader::ConsistencyCheck;
use crate::monitor::placement::Reason;
use crate::protocol::message::ReadRequestID;
use crate::protocol::message::{Change, Forward, Leadership, Output, PeerMessage, RaftMessage};
use crate::snapshot::archive::Archive;
use crate::snapshot::receiver::{Arrival, SnapshotReceiver};
use crate::storage::snapshot_files::SnapshotFiles;
use little_raft::{Body, Hint, Index, LogId, ReadState, ReplicaID, Status, Term};
use little_raft_system as system;
use little_raft_system::Limit;
use std::collections::VecDeque;
use std::io;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Instant;

/// Limits the memory of a leader that hears from no quorum. Beyond it, we drop reads and
/// changes, which their senders repeat. The value is arbitrary.
const MAX_UNCONFIRMED: Limit = Limit::new("unconfirmed reads", 1 << 16, 4);

pub(super) struct Router<S: Store> {
    shared: Arc<Shared<S>>,
    pub(super) bus: MessageBus<S>,
    /// The leader as of the core's latest status, if we hear from one.
    leadership: Option<Leadership>,
    has_known_a_leader: bool,
    /// Set if the core's latest status says that we lead. The core may have stepped down since, but
    /// it never appends our proposals in a later term, which `on_status` asserts.
    pub(super) leader: Option<Leader>,
    /// What the core has yet to take from us, and what it is confirming. Oldest first.
    to_confirm: VecDeque<Unconfirmed>,
    confirming: VecDeque<Unconfirmed>,
    snapshot_receiver: SnapshotReceiver,
    /// The old entries that we keep in case we are elected. While we lead, `leader` has them.
    archive: Archive,
    monitor: Monitor<S>,
    /// Our own hints, for the core to take along with those of the network.
    hints: Vec<Hint>,
}

/// What we may only act on once a quorum has confirmed that we still lead. The core does that for
/// its reads, so we give it one read for each of these.
enum Unconfirmed {
    Read { from: ReplicaID, request: ReadRequestID },
    Change { term: Term, asked: ChangeRequest },
}

impl<S: Store> Router<S> {
    pub(super) fn new(
        shared: Arc<Shared<S>>, bus: MessageBus<S>, files: Option<SnapshotFiles>,
    ) -> Router<S> {
        let meters = shared.mailbox.meters.clone();
        Router {
            snapshot_receiver: SnapshotReceiver::new(
                files.clone(),
                meters,
                shared.config.heartbeat_interval,
            ),
            archive: Archive::new(files),
            monitor: Monitor::new(shared.clone()),
            hints: Vec::new(),
            shared,
            bus,
            leadership: None,
            has_known_a_leader: false,
            leader: None,
            to_confirm: VecDeque::new(),
            confirming: VecDeque::new(),
        }
    }

    pub(super) fn has_known_a_leader(&self) -> bool {
        self.has_known_a_leader
    }

    /// Takes note of who leads, and begins or ends our own part as the leader.
    pub(super) fn on_status(&mut self, status: &Status, applied_term: Term, now: Instant) {
        let id = self.shared.mailbox.id;
        let term = status.term;
        if let Some(leader) = &mut self.leader {
            leader.proposals.assert_appended_in_term(term);
        }
        self.bus.on_status(status, applied_term, now);
        let leader = if self.bus.is_fenced() { None } else { status.leader };
        let leadership = leader.map(|leader| Leadership { leader, term });
        if leadership != self.leadership {
            self.step_down();
            self.leadership = leadership;
            if leader == Some(id) {
                let archive = replace(&mut self.archive, Archive::new(None));
                self.leader = Some(Leader::new(&self.shared, status, archive, now));
            }
        }
        self.hints.extend(self.monitor.adapt_timeouts(status, now));
        self.has_known_a_leader |= leader.is_some();
        let mut output = Output::default();
        self.snapshot_receiver.on_status(term, status.commit, now, &mut output);
        let interval = self.shared.config.shortest_election_timeout();
        if let Some(update) = self.shared.notes.lock().take_due(now, interval) {
            for member in status.membership.members() {
                output.send(member, PeerMessage::Note(update.clone()));
            }
        }
        self.flush(output);
    }

    /// Forgets the leader, even if that is us.
    fn step_down(&mut self) {
        self.leadership = None;
        self.monitor.on_new_leadership();
        if let Some(leader) = self.leader.take() {
            self.archive = leader.snapshot_sender.archive;
        }
    }

    /// Updates our vitals. If we lead, also sends an overview, and hands over if we should.
    pub(super) fn check_health(
        &mut self, status: &Status, cannot_serve_followers: bool, now: Instant,
    ) {
        let is_due = self.monitor.check(status, now);
        self.bus.stats = self.monitor.own;
        if !is_due {
            return;
        }
        let Some(leader) = &mut self.leader else {
            self.archive.clear_unless_room();
            if !self.monitor.has_laggard {
                self.archive.clear();
            }
            return;
        };
        leader.snapshot_sender.archive.clear_unless_room();
        let addresses = self.bus.local_member.addresses();
        let mut output = Output::default();
        leader.report_health(status, addresses, &self.monitor, now, &mut output);
        let handover =
            leader.hand_over_if_due(status, &mut self.monitor, cannot_serve_followers, now);
        if let Some((successor, reason)) = handover
            && let Some(address) = addresses.get(&successor)
        {
            let (level, why) = match reason {
                Reason::SlowDisk => (log::Level::Warn, "its own disk is much slower"),
                Reason::SlowLink => (log::Level::Warn, "its link to a voter is much slower"),
                Reason::Unhealthy => (log::Level::Warn, "its own store is behind or cannot export"),
                Reason::Priority => (log::Level::Info, "that replica has a higher priority"),
                Reason::Balance => (log::Level::Info, "that host leads fewer groups"),
            };
            let name = self.shared.mailbox.logger.name();
            log::log!(level, "{name} hands over to {address}, because {why}");
        }
        self.flush(output);
    }

    /// Keeps what we have compacted as a follower, if a member may need it once we lead.
    fn archive_as_follower(&mut self, is_durable: bool) {
        let Some(compacted) = self.shared.log.lock().take_compacted() else { return };
        if is_durable && self.monitor.has_laggard {
            // If this fails, it is the leader's business to warn.
            let _ = self.archive.append(&compacted, self.shared.config.catch_up_bytes as u64);
        } else {
            self.archive.clear();
        }
    }

    /// If we lead, does what is due at the end of an iteration. Returns the answers to changes.
    pub(super) fn lead(&mut self, status: &Status, is_durable: bool, now: Instant) -> Output {
        let mut answers = Output::default();
        let Some(leader) = &mut self.leader else {
            self.archive_as_follower(is_durable);
            return answers;
        };
        for message in leader.take_commit_heartbeats(status.commit) {
            self.bus.send_message(message);
        }
        // A store that is only exported on demand is too large to send to a follower that has
        // merely been restarted.
        let messages = leader.catch_up(status, &mut self.shared.log.lock(), is_durable, now);
        match messages {
            Ok(messages) => messages.into_iter().for_each(|it| self.bus.send_message(it)),
            Err(error) => self.shared.mailbox.logger.warn(&format!(
                "cannot keep old entries, so a follower that is behind needs a snapshot: {error}"
            )),
        }
        leader.on_status(status, self.bus.local_member.addresses(), now, &mut answers);
        answers
    }

    /// Ends this replica, which at once stops offering its snapshot and reporting its digests.
    pub(super) fn fence(&mut self, reason: FenceReason) {
        self.bus.fence(reason);
        self.step_down();
    }

    /// Sends a message from the core. A snapshot goes its own way.
    pub(super) fn send_message(&mut self, message: RaftMessage) {
        let message = match &mut self.leader {
            Some(leader) => {
                leader.commit_notifier.on_outgoing(message.to_id, &message.body);
                leader.snapshot_sender.on_outgoing(message)
            }
            None => Some(message).filter(|it| !matches!(it.body, Body::InstallSnapshot { .. })),
        };
        if let Some(message) = message {
            self.bus.send_message(message);
        }
    }

    /// Sends an envelope that may get lost.
    pub(super) fn send_to_leader(&mut self, peer_message: PeerMessage) {
        let Some(Leadership { leader, .. }) = self.leadership else { return };
        let mut output = Output::default();
        output.send(leader, peer_message);
        self.flush(output);
    }

    pub(super) fn take_hints(&mut self) -> Vec<Hint> {
        // The network's come last, so that ours cannot undo the news that the leader is down.
        let mut hints = take(&mut self.hints);
        hints.extend(self.bus.take_hints());
        for hint in &hints {
            self.monitor.on_hint(*hint, system::now());
        }
        hints
    }

    /// Handles all envelopes that have arrived, and returns the messages for the core. If the
    /// applier is full, `full_at` is the last entry that it has got.
    pub(super) fn receive(&mut self, full_at: Option<LogId>) -> Vec<RaftMessage> {
        let mut messages = Vec::new();
        let mut output = Output::default();
        let now = system::now();
        for Delivery { from, stats, peer_message } in self.bus.receive(self.leadership) {
            self.monitor.peers.insert(from, stats, now);
            match peer_message {
                PeerMessage::Raft(message) if message.from_id == from => {
                    messages.extend(self.admit(message, full_at, &mut output));
                }
                PeerMessage::Chunk(chunk) => {
                    // Heartbeats queue up behind chunks, so we tell the core that the peer is alive.
                    self.hints.push(Hint::Streaming(from));
                    let arrival = self.snapshot_receiver.on_chunk(chunk, now, &mut output);
                    messages.extend(self.on_arrival(arrival));
                }
                peer_message => self.handle(from, peer_message, &mut output),
            }
        }
        self.flush(output);
        messages
    }

    /// Returns what the core gets in the place of a message.
    fn admit(
        &mut self, mut message: RaftMessage, full_at: Option<LogId>, output: &mut Output,
    ) -> Option<RaftMessage> {
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.term() == message.term) {
            leader.snapshot_sender.on_incoming(&message, system::now());
        }
        let logger = &self.shared.mailbox.logger;
        let is_after_our_term = self.leader.as_ref().is_some_and(|it| it.term() < message.term);
        match (&mut message.body, full_at) {
            // If the core had asked for this vote, its status would have ended our leadership. A
            // quorum of such votes could elect it while we still hold this term's proposals.
            (Body::Vote { pre_vote: false }, _) if is_after_our_term => {
                logger.ignore(format_args!("a vote that it has not asked for"));
                None
            }
            // We turn it into a heartbeat that follows a committed entry. If we dropped it, the
            // leader would think that we are down, and if we rejected it, the leader would send it
            // again.
            (Body::Append { prev, entries, .. }, Some(committed)) => {
                logger.ignore(format_args!("any new entries, because its store is behind"));
                *prev = committed;
                entries.clear();
                Some(message)
            }
            (Body::InstallSnapshot { .. }, Some(_)) => {
                logger.ignore(format_args!("a snapshot, because its store is behind"));
                None
            }
            (Body::InstallSnapshot { .. }, None) => {
                let arrival =
                    self.snapshot_receiver.on_announcement(message, system::now(), output);
                self.on_arrival(arrival)
            }
            _ => Some(message),
        }
    }

    fn on_arrival(&self, arrival: io::Result<Arrival>) -> Option<RaftMessage> {
        match arrival {
            Ok(Arrival::Complete(message)) => return Some(message),
            Ok(Arrival::Incomplete) => {}
            Ok(Arrival::Corrupt) => {
                self.shared.mailbox.logger.warn("has received a corrupt snapshot, and asks again");
            }
            Err(error) => self.shared.fail(error),
        }
        None
    }

    /// Sends our own calls to the leader, as far as that is due.
    pub(super) fn send_calls(&mut self, now: Instant) {
        let is_holding = self.leader.as_ref().is_some_and(|leader| leader.is_holding(now));
        let mut output = Output::default();
        let mut calls = self.shared.calls.lock();
        if let Some(leadership) = self.leadership {
            // Only a write that finds the queue empty wakes this thread. So while we could not
            // propose them anyway, it is cheaper to leave them there.
            if !is_holding {
                calls.writes.send(leadership, now, &mut output);
            }
            calls.reads.send(leadership, now, &mut output);
        }
        // A replica that has asked for its own removal still wants the answer.
        if let Some(leadership) = self.leadership.or(self.bus.leadership_after_removal()) {
            calls.changes.send(leadership, now, &mut output);
        }
        let requests = calls.changes.take_discovery_requests(now);
        drop(calls);
        for (address, request) in requests {
            self.bus.discover(&address, request);
        }
        self.flush(output);
    }

    /// Sends envelopes, and wakes callers. An envelope for ourselves is handled on the spot.
    pub(super) fn flush(&mut self, mut output: Output) {
        let id = self.shared.mailbox.id;
        while !output.messages.is_empty() {
            for (to, peer_message) in take(&mut output.messages) {
                if to == id {
                    self.handle(id, peer_message, &mut output);
                } else {
                    self.bus.send(to, peer_message);
                }
            }
        }
    }

    /// Handles an envelope that is not for the core.
    fn handle(&mut self, from: ReplicaID, peer_message: PeerMessage, output: &mut Output) {
        let calls = &self.shared.calls;
        match peer_message {
            PeerMessage::Raft(_)
            | PeerMessage::Chunk(_)
            | PeerMessage::DiscoveryRequest(_)
            | PeerMessage::DiscoveryResponse { .. } => {}
            PeerMessage::Forward(forward) => self.on_forward(from, forward, output),
            PeerMessage::Gap(gap) => calls.lock().writes.on_gap(gap, output),
            PeerMessage::ReadRequest(request) => self.confirm(Unconfirmed::Read { from, request }),
            PeerMessage::ReadIndex { request, index } => {
                calls.lock().reads.on_read_index(request, index, &mut output.wakers);
            }
            PeerMessage::Change { id, oldest, term, change } => {
                if let (Change::Add(newcomer), Some(_)) = (&change, &self.leader) {
                    self.bus.local_member.learn_address(newcomer.id, &newcomer.address);
                }
                let asked = ChangeRequest { caller: from, id, oldest, change };
                self.confirm(Unconfirmed::Change { term, asked });
            }
            PeerMessage::Changed { id, result } => {
                calls.lock().changes.on_result(id, result, system::now(), &mut output.wakers);
            }
            PeerMessage::Fetch(fetch) => {
                let meters = &self.shared.mailbox.meters;
                if let Some(leader) = &mut self.leader
                    && let Some(reply) =
                        leader.snapshot_sender.on_fetch(from, fetch, meters, system::now())
                {
                    self.hints.push(Hint::Streaming(from));
                    self.bus.send_chunk(from, reply);
                }
            }
            PeerMessage::Corrupt(snapshot) => {
                if let Some(leader) = &mut self.leader {
                    leader.snapshot_sender.on_corrupt(snapshot);
                }
            }
            PeerMessage::CheckRequest => {
                if let Some(consistency_check) = self.consistency_check() {
                    consistency_check.on_request();
                }
            }
            PeerMessage::Report(report) => {
                if let Some(consistency_check) = self.consistency_check() {
                    consistency_check.on_report(from, report, system::now());
                }
            }
            PeerMessage::Note(update) => {
                self.shared.notes.lock().on_update(from, update, system::now());
            }
            PeerMessage::GroupHealth { term, group_health } => {
                if self.leadership == Some(Leadership { term, leader: from }) {
                    self.monitor.on_group_health(group_health);
                }
            }
        }
    }

    fn on_forward(&mut self, from: ReplicaID, forward: Forward, output: &mut Output) {
        let mailbox = &self.shared.mailbox;
        let Some(leader) = &mut self.leader else {
            return mailbox.logger.ignore(format_args!("forwarded commands: it does not lead"));
        };
        leader.proposals.on_forward(from, forward, output);
        if from != mailbox.id {
            leader.commit_notifier.on_forward(from);
        }
    }

    pub(super) fn consistency_check(&mut self) -> Option<&mut ConsistencyCheck> {
        self.leader.as_mut()?.consistency_check.as_mut()
    }

    fn confirm(&mut self, unconfirmed: Unconfirmed) {
        let has_room = self.to_confirm.len() + self.confirming.len() < MAX_UNCONFIRMED.get();
        let logger = &self.shared.mailbox.logger;
        if self.leader.is_none() {
            logger.ignore(format_args!("a read or a change: it does not lead"));
        } else if !has_room {
            logger.ignore(format_args!("a read or a change: too many wait for a quorum"));
        } else {
            MAX_UNCONFIRMED.assert_room(|| self.to_confirm.len() + self.confirming.len());
            self.to_confirm.push_back(unconfirmed);
        }
    }

    /// Returns how many reads the core should begin.
    pub(super) fn begin_confirmations(&mut self) -> usize {
        let count = self.to_confirm.len();
        self.confirming.append(&mut self.to_confirm);
        count
    }

    /// The core has answered the oldest of those reads, and has given us the log up to
    /// `applied`.
    pub(super) fn end_confirmation(&mut self, response: ReadState, applied: Index) {
        let oldest = self.confirming.pop_front().expect("the core answers each read once");
        if response == ReadState::Abandoned {
            return;
        }
        match oldest {
            Unconfirmed::Read { from, request } => {
                let mut output = Output::default();
                output.send(from, PeerMessage::ReadIndex { request, index: applied });
                self.flush(output);
            }
            Unconfirmed::Change { term, asked } => {
                if let Some(leader) = &mut self.leader
                    && leader.term() == term
                {
                    leader.reconfigurer.on_change_request(asked);
                }
            }
        }
    }

    /// Makes sure that the core comes back for our hints and our request, if we have any.
    pub(super) fn schedule_hints_and_request(&self) {
        let request = self.leader.as_ref().and_then(|leader| leader.reconfigurer.request());
        if !self.hints.is_empty() || request.is_some() {
            self.shared.mailbox.wake();
        }
    }

    /// If we lead, makes sure that the core comes back for our proposals and reads. Proposals
    /// wait while our applier `is_full`.
    pub(super) fn schedule_work(&mut self, now: Instant, is_full: bool) {
        let Some(leader) = &mut self.leader else { return };
        if !is_full {
            leader.schedule_offer(&self.shared, now);
        }
        if !self.to_confirm.is_empty() {
            self.shared.wake_for_calls();
        }
    }
}
