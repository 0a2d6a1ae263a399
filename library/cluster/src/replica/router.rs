//! Carries each message to the part of the replica that it is for, or to the network.

use super::leader::Leader;
use super::message_bus::{Delivery, MessageBus, Source};
use super::monitor::Monitor;
use super::shared::Shared;
use crate::calls::commit_notifier::ResponseFilter;
use crate::calls::reconfigure::ChangeRequest;
use crate::consistency::leader::ConsistencyCheck;
use crate::consistency::replica::{DigestVerifier, Standing};
use crate::protocol::message::ReadRequestID;
use crate::protocol::message::{Change, Forward, Leadership, Output, PeerMessage, RaftMessage};
use crate::protocol::meta::ORIGIN;
use crate::protocol::snapshot::{Chunk, Fetch, SnapshotData};
use crate::snapshot::receiver::{Arrival, SnapshotReceiver};
use crate::storage::log::WalHandle;
use crate::storage::snapshot_files::SnapshotFiles;
use little_raft::{Body, Hint, Index, LogId, ReadState, ReplicaID, Snapshot, Term};
use little_raft_system as system;
use little_raft_system::Limit;
use little_raft_system::simulator::Action;
use std::collections::VecDeque;
use std::io;
use std::mem::{replace, take};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

/// Limits the memory of a leader that hears from no quorum. Beyond it, we drop reads and
/// changes, which their senders repeat. The value is arbitrary.
const MAX_UNCONFIRMED: Limit = Limit::new("unconfirmed reads", 1 << 16, 4);

pub(super) struct Router {
    shared: Arc<Shared>,
    pub(super) bus: MessageBus,
    /// The leader as of the core's latest status, if we hear from one.
    pub(super) leadership: Option<Leadership>,
    /// Set if the core's latest status says that we lead. The core may have stepped down since, but
    /// it never appends our proposals in a later term, which the driver asserts.
    pub(super) leader: Option<Leader>,
    /// What the core has yet to take from us, and what it is confirming. Oldest first.
    to_confirm: VecDeque<Unconfirmed>,
    confirming: VecDeque<Unconfirmed>,
    responses: ResponseFilter,
    pub(super) snapshot_receiver: SnapshotReceiver,
    pub(super) wal: WalHandle,
    pub(super) monitor: Monitor,
    pub(super) verifier: DigestVerifier,
    /// What we have last told the lifecycle.
    published: Standing,
    /// The snapshot that has arrived to repair our store, until the driver takes it.
    pub(super) repair: Option<Snapshot<SnapshotData>>,
    /// Our own hints, for the core to take along with those of the network.
    pub(super) hints: Vec<Hint>,
    /// The messages for the core that `receive` has collected so far.
    for_core: Vec<RaftMessage>,
    /// While the apply queue is full, the last entry in it.
    full_at: Option<LogId>,
}

/// What we may only act on once a quorum has confirmed that we still lead. The core does that for
/// its reads, so we give it one read for each of these.
enum Unconfirmed {
    Read { from: ReplicaID, request: ReadRequestID },
    Change { term: Term, asked: ChangeRequest },
}

impl Router {
    pub(super) fn new(
        shared: Arc<Shared>, bus: MessageBus, verifier: DigestVerifier,
        files: Option<SnapshotFiles>, wal: WalHandle,
    ) -> Router {
        let meters = shared.mailbox.meters.clone();
        Router {
            snapshot_receiver: SnapshotReceiver::new(files, meters, shared.config.retry_interval()),
            wal,
            verifier,
            published: Standing::default(),
            repair: None,
            for_core: Vec::new(),
            full_at: None,
            monitor: Monitor::new(shared.clone()),
            hints: Vec::new(),
            shared,
            bus,
            leadership: None,
            leader: None,
            to_confirm: VecDeque::new(),
            confirming: VecDeque::new(),
            responses: ResponseFilter::default(),
        }
    }

    /// Sends a message from the core, except that the snapshot sender takes over any
    /// `InstallSnapshot`.
    pub(super) fn send_message(&mut self, message: RaftMessage) {
        if self.responses.is_repeat(&message) {
            return;
        }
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

    /// Sends a message to the leader, if we know one. It may get lost.
    pub(super) fn send_to_leader(&mut self, message: PeerMessage) {
        let Some(Leadership { leader, .. }) = self.leadership else { return };
        let mut output = Output::default();
        output.send(leader, message);
        self.flush(output);
    }

    pub(super) fn take_hints(&mut self) -> Vec<Hint> {
        // The network's hints come last, so that ours cannot cancel a `Hint::Down` for the leader.
        let mut hints = take(&mut self.hints);
        let from_network = self.bus.take_hints();
        // A follower ignores ordinary elections until the lease ends, even if its leader is down.
        if self.shared.config.has_rare_heartbeats
            && let Some(Leadership { leader, .. }) = self.leadership
            && from_network.contains(&Hint::Down(leader))
        {
            let speedup = self.shared.config.slowdown();
            hints.extend(self.monitor.timeouts.shorten_lease(leader, speedup));
        }
        hints.extend(from_network);
        for hint in &hints {
            self.monitor.on_hint(*hint, system::now());
        }
        hints
    }

    /// Handles all messages that have arrived, and returns those for the core. If the apply queue
    /// is full, `full_at` is the last entry in it.
    pub(super) fn receive(&mut self, full_at: Option<LogId>) -> Vec<RaftMessage> {
        self.full_at = full_at;
        let mut output = Output::default();
        let now = system::now();
        for Delivery { source, stats, message } in self.bus.receive() {
            if let Some(stats) = stats {
                self.monitor.peers.insert(source.id, stats, now);
            }
            self.route(&source, message, &mut output);
        }
        if !self.follow_verifier() {
            self.for_core.clear();
        }
        self.flush(output);
        take(&mut self.for_core)
    }

    /// Stores what the verifier has concluded, and tells our peers and our callers. Returns false if
    /// the disk has failed.
    pub(super) fn follow_verifier(&mut self) -> bool {
        self.bus.local_member.set_check(self.verifier.meta());
        let is_stored = self.bus.store_meta();
        self.monitor.own.last_check = self.verifier.last_check();
        self.monitor.own.wanted_snapshot = self.wanted_snapshot();
        self.bus.stats = self.monitor.own;
        self.shared.is_suspect.store(self.verifier.is_suspect(), SeqCst);
        let standing = self.verifier.standing();
        if replace(&mut self.published, standing) != standing {
            self.shared.set_standing(standing);
        }
        is_stored
    }

    pub(super) fn wanted_snapshot(&self) -> Option<Index> {
        if self.repair.is_some() { None } else { self.verifier.wanted_snapshot() }
    }

    /// Returns what the core gets in the place of a message.
    fn admit(
        &mut self, from: ReplicaID, mut message: RaftMessage, output: &mut Output,
    ) -> Option<RaftMessage> {
        if message.from_id != from {
            return None;
        }
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.term() == message.term) {
            let has_new_snapshot =
                self.monitor.peers.get(from).is_some_and(|it| it.has_new_snapshot);
            leader.snapshot_sender.on_incoming(&message, has_new_snapshot, system::now());
        }
        let logger = &self.shared.mailbox.logger;
        let is_after_our_term = self.leader.as_ref().is_some_and(|it| it.term() < message.term);
        match (&mut message.body, self.full_at) {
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
            (Body::InstallSnapshot { snapshot, .. }, None) => {
                if snapshot.last() > ORIGIN && self.snapshot_receiver.has_use_for(snapshot) {
                    self.verifier.on_receiving_snapshot(snapshot.last_included_index);
                }
                let arrival =
                    self.snapshot_receiver.on_announcement(message, system::now(), output);
                self.on_arrival(arrival)
            }
            _ => Some(message),
        }
    }

    fn on_arrival(&mut self, arrival: io::Result<Arrival>) -> Option<RaftMessage> {
        match arrival {
            Ok(Arrival::Complete(message)) => {
                // The core ignores a snapshot that its log has no need for.
                if let Body::InstallSnapshot { snapshot, .. } = &message.body
                    && snapshot.data.has_bytes()
                    && self
                        .wanted_snapshot()
                        .is_some_and(|index| snapshot.last_included_index >= index)
                {
                    self.repair = Some(snapshot.clone());
                }
                return Some(message);
            }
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
            if !is_holding && self.verifier.trusts_state() {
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

    /// Sends messages, and wakes callers. A message to ourselves is handled on the spot.
    pub(super) fn flush(&mut self, mut output: Output) {
        let id = self.shared.mailbox.id();
        while !output.messages.is_empty() {
            for (to, message) in take(&mut output.messages) {
                if to == id {
                    self.route(&self.bus.own_source(), message, &mut output);
                } else {
                    self.bus.send(to, message);
                }
            }
        }
    }

    /// Gives a message to the feature that it belongs to.
    fn route(&mut self, source: &Source, message: PeerMessage, output: &mut Output) {
        let from = source.id;
        let calls = &self.shared.calls;
        match message {
            // The core
            PeerMessage::Raft(message) => {
                let admitted = self.admit(from, message, output);
                self.for_core.extend(admitted);
            }

            // Calls
            PeerMessage::Forward(forward) => self.on_forward(from, forward, output),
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
            PeerMessage::DiscoveryResponse { response, leadership } => {
                self.bus.on_discovery_response(source, response, leadership);
            }

            // Snapshots
            PeerMessage::Fetch(fetch) => self.on_fetch(from, fetch),
            PeerMessage::Chunk(chunk) => self.on_chunk(from, chunk, output),
            PeerMessage::Corrupt(snapshot) => {
                if let Some(leader) = &mut self.leader {
                    leader.snapshot_sender.on_corrupt(snapshot);
                }
            }

            // The consistency check
            PeerMessage::CheckRequest(urgency) => {
                if let Some(check) = self.consistency_check() {
                    check.on_request(urgency);
                }
            }
            PeerMessage::DigestRequest(round) => {
                if let Some(report) = self.verifier.report(round) {
                    output.send(from, PeerMessage::DigestReport(report));
                }
            }
            PeerMessage::DigestReport(report) => {
                if let Some(check) = self.consistency_check() {
                    check.on_report(from, report);
                }
            }

            // Monitoring
            PeerMessage::Note(update) => {
                self.shared.notes.lock().on_update(from, update, system::now());
            }
            PeerMessage::GroupHealth { term, group_health } => {
                if self.leadership == Some(Leadership { term, leader: from }) {
                    self.monitor.on_group_health(group_health, system::now());
                }
            }
        }
    }

    fn on_change(&mut self, term: Term, asked: ChangeRequest) {
        if let (Change::Add(newcomer) | Change::AddLearner(newcomer), Some(_)) =
            (&asked.change, &self.leader)
        {
            let is_welcome = self.bus.local_member.on_newcomer(newcomer);
            if !is_welcome {
                return self
                    .shared
                    .mailbox
                    .logger
                    .ignore(format_args!("a claim to a removed seat"));
            }
        }
        if asked.change == Change::KeepGroup {
            self.bus.local_member.keep_group();
        }
        self.confirm(Unconfirmed::Change { term, asked });
    }

    fn on_fetch(&mut self, from: ReplicaID, fetch: Fetch) {
        let Some(leader) = &mut self.leader else { return };
        let meters = &self.shared.mailbox.meters;
        if let Some(reply) = leader.snapshot_sender.on_fetch(from, fetch, meters, system::now()) {
            self.hints.push(Hint::Streaming(from));
            self.bus.send_chunk(from, reply);
        }
    }

    fn on_chunk(&mut self, from: ReplicaID, chunk: Chunk, output: &mut Output) {
        // Heartbeats queue up behind chunks, so we tell the core that the peer is alive.
        self.hints.push(Hint::Streaming(from));
        let arrival = self.snapshot_receiver.on_chunk(chunk, system::now(), output);
        let complete = self.on_arrival(arrival);
        self.for_core.extend(complete);
    }

    fn on_forward(&mut self, from: ReplicaID, forward: Forward, output: &mut Output) {
        let mailbox = &self.shared.mailbox;
        let Some(leader) = &mut self.leader else {
            return mailbox.logger.ignore(format_args!("forwarded commands: it does not lead"));
        };
        leader.proposals.on_forward(from, forward, output);
        if from != mailbox.id() {
            leader.commit_notifier.on_forward(from);
        }
    }

    pub(super) fn consistency_check(&mut self) -> Option<&mut ConsistencyCheck> {
        Some(&mut self.leader.as_mut()?.consistency_check)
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
                Action::GrantsRead { request: request.sent_by(from), index: applied }.observe();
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
    /// wait while the apply queue `is_full`.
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
