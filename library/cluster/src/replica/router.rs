//! Everything that a replica does with its peers. The router carries each message to the part that
//! it is for, or to the network, and runs the leader's duties while we lead.

use super::leader::Leader;
use super::message_bus::{Delivery, MessageBus, Source};
use super::monitor::Monitor;
use super::shared::Shared;
use crate::calls::commit_notifier::ResponseFilter;
use crate::calls::reconfigure::ChangeRequest;
use crate::consistency::leader::ConsistencyCheck;
use crate::consistency::replica::DigestVerifier;
use crate::monitor::placement::Move;
use crate::protocol::entry::Transition;
use crate::protocol::message::ReadRequestID;
use crate::protocol::message::{Change, Forward, Leadership, Output, PeerMessage, RaftMessage};
use crate::protocol::meta::{HighWaterMarks, ORIGIN};
use crate::protocol::nomination::Nominations;
use crate::protocol::snapshot::{Chunk, Fetch, SnapshotData};
use crate::snapshot::receiver::{Arrival, SnapshotReceiver};
use crate::snapshot::sender::{OfferedSnapshot, Supply};
use crate::storage::log::WalHandle;
use crate::storage::snapshot_files::SnapshotFiles;
use crate::storage::space::check_room;
use crate::storage::wal::index::{Keep, Retention};
use little_raft::TransitionAbandonedReason::NotLeader;
use little_raft::{Body, Hint, Index, LogId, ReadState, ReplicaID, Snapshot, Term};
use little_raft::{RejectionReason, Request, Status, TransitionState};
use little_raft_system as system;
use little_raft_system::Limit;
use little_raft_system::simulator::Action;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limits the memory of a leader that hears from no quorum. Beyond it, we drop reads and
/// changes, which their senders repeat. The value is arbitrary.
const MAX_UNCONFIRMED: Limit = Limit::new("unconfirmed reads", 1 << 16, 4);

pub(super) struct Router {
    shared: Arc<Shared>,
    bus: MessageBus,
    /// The leader as of the core's latest status, if we hear from one.
    leadership: Option<Leadership>,
    /// Set if the core's latest status says that we lead. The core may have stepped down since, but
    /// it never appends our proposals in a later term, which `track_leader` asserts.
    leader: Option<Leader>,
    /// What the core has yet to take from us, and what it is confirming. Oldest first.
    to_confirm: VecDeque<Unconfirmed>,
    confirming: VecDeque<Unconfirmed>,
    responses: ResponseFilter,
    snapshot_receiver: SnapshotReceiver,
    wal: WalHandle,
    monitor: Monitor,
    has_known_a_leader: bool,
    for_driver: Vec<ForDriver>,
    /// Our own hints, for the core to take along with those of the network.
    hints: Vec<Hint>,
    /// The messages for the core that `receive` has collected so far.
    for_core: Vec<RaftMessage>,
    /// While the apply queue is full, the last entry in it.
    full_at: Option<LogId>,
}

/// A message that concerns our state, which the router knows nothing about.
pub(super) enum ForDriver {
    DigestRequest {
        from: ReplicaID,
        round: Index,
    },
    /// The leader is about to send us its state as of this index.
    SnapshotAnnounced(Index),
    SnapshotComplete(Snapshot<SnapshotData>),
    /// A snapshot or a segment that we wanted to send is damaged.
    Damage,
}

/// What we may only act on once a quorum has confirmed that we still lead. The core does that for
/// its reads, so we give it one read for each of these.
enum Unconfirmed {
    Read { from: ReplicaID, request: ReadRequestID },
    Change { term: Term, asked: ChangeRequest },
}

impl Router {
    pub(super) fn new(
        shared: Arc<Shared>, bus: MessageBus, files: Option<SnapshotFiles>, wal: WalHandle,
    ) -> Router {
        let meters = shared.mailbox.meters.clone();
        Router {
            snapshot_receiver: SnapshotReceiver::new(files, meters, shared.config.retry_interval()),
            wal,
            has_known_a_leader: false,
            for_driver: Vec::new(),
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
        if let Some(Leadership { leader, .. }) = self.leadership {
            self.send(leader, message);
        }
    }

    pub(super) fn send(&mut self, to: ReplicaID, message: PeerMessage) {
        let mut output = Output::default();
        output.send(to, message);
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
        self.flush(output);
        take(&mut self.for_core)
    }

    pub(super) fn take_arrivals(&mut self) -> Vec<ForDriver> {
        take(&mut self.for_driver)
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
                    self.for_driver
                        .push(ForDriver::SnapshotAnnounced(snapshot.last_included_index));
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
                if let Body::InstallSnapshot { snapshot, .. } = &message.body
                    && snapshot.data.has_bytes()
                {
                    self.for_driver.push(ForDriver::SnapshotComplete(snapshot.clone()));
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

    /// Sends our own calls to the leader, as far as that is due. Writes wait unless we `may_write`.
    pub(super) fn send_calls(&mut self, may_write: bool, now: Instant) {
        let is_holding = self.leader.as_ref().is_some_and(|leader| leader.is_holding(now));
        let mut output = Output::default();
        let mut calls = self.shared.calls.lock();
        if let Some(leadership) = self.leadership {
            // Only a write that finds the queue empty wakes this thread. So while we could not
            // propose them anyway, it is cheaper to leave them there.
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
            PeerMessage::EntryRequest => {
                if let Some(leader) = self.leader.as_mut().filter(|it| it.proposals.is_empty()) {
                    leader.proposals.push(Transition::Noop);
                }
            }

            // The consistency check
            PeerMessage::CheckRequest(urgency) => {
                if let Some(check) = self.consistency_check() {
                    check.on_request(urgency);
                }
            }
            PeerMessage::DigestRequest(round) => {
                self.for_driver.push(ForDriver::DigestRequest { from, round });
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

    fn consistency_check(&mut self) -> Option<&mut ConsistencyCheck> {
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
                self.send(from, PeerMessage::ReadIndex { request, index: applied });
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

/// What every replica does at the end of an iteration.
impl Router {
    pub(super) fn on_bootstrap(&mut self) {
        self.monitor.on_bootstrap();
    }

    /// Finds out whether we are still a member, and who leads. If we do, this adds to `status` which
    /// followers we have paused.
    pub(super) fn on_status(&mut self, status: &mut Status, applied_term: Term, now: Instant) {
        self.bus.on_status(status, applied_term, now);
        self.track_leader(status, now);
        if let Some(leader) = &self.leader {
            leader.mark_paused(status);
        }
    }

    /// Takes note of who leads, and begins or ends our own part as the leader.
    fn track_leader(&mut self, status: &Status, now: Instant) {
        let term = status.term;
        if let Some(leader) = &mut self.leader {
            leader.proposals.assert_appended_in_term(term);
        }
        let leader = if self.bus.is_fenced() { None } else { status.leader };
        self.has_known_a_leader |= leader.is_some();
        let leadership = leader.map(|leader| Leadership { leader, term });
        if leadership == self.leadership {
            return;
        }
        self.monitor.on_new_leadership();
        self.leader = None;
        self.leadership = leadership;
        if leader == Some(self.shared.mailbox.id()) {
            self.leader = Some(Leader::new(&self.shared, status, self.wal.clone(), now));
        }
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.bus.is_fenced()
    }

    pub(super) fn has_known_a_leader(&self) -> bool {
        self.has_known_a_leader
    }

    pub(super) fn adapt_timeouts(&mut self, status: &Status, now: Instant) {
        self.hints.extend(self.monitor.adapt_timeouts(status, now));
    }

    pub(super) fn shortest_election_timeout(&self) -> Duration {
        self.monitor.timeouts.shortest()
    }

    /// By how much a slow disk has stretched the election timeout.
    pub(super) fn timeout_factor(&self) -> u32 {
        self.monitor.timeouts.factor()
    }

    /// What our store must have applied to be ready. `None` without recent news from a leader.
    pub(super) fn required_index(&mut self, status: &Status, now: Instant) -> Option<Index> {
        self.monitor.required_index(status, now)
    }

    /// Goes on with the snapshot that we are receiving, unless it ends at or before `known_up_to`.
    pub(super) fn fetch_snapshot(&mut self, term: Term, known_up_to: Index, now: Instant) {
        let mut output = Output::default();
        self.snapshot_receiver.on_status(term, known_up_to, now, &mut output);
        self.flush(output);
    }

    pub(super) fn on_snapshot_installed(&mut self) {
        self.monitor.own.has_new_snapshot = true;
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

    /// Updates what our packets say about us. Returns whether a check of our health is due.
    pub(super) fn update_stats(&mut self, status: &Status, now: Instant) -> bool {
        let is_due = self.monitor.check(status, now);
        self.bus.stats = self.monitor.own;
        is_due
    }

    pub(super) fn on_files_checked(&mut self, index: Index) {
        self.monitor.own.files_checked = index;
        self.bus.stats = self.monitor.own;
    }

    /// Makes the verifier's conclusions durable, and puts them into our packets. Returns false if the
    /// disk has failed.
    pub(super) fn store_check(
        &mut self, verifier: &DigestVerifier, wanted_snapshot: Option<Index>,
    ) -> bool {
        self.bus.local_member.set_check(verifier.meta());
        let is_stored = self.bus.store_meta();
        self.monitor.own.last_check = verifier.last_check();
        self.monitor.own.wanted_snapshot = wanted_snapshot;
        self.bus.stats = self.monitor.own;
        is_stored
    }

    pub(super) fn store_nominations(&mut self, nominations: &Nominations) {
        self.bus.local_member.learn_nominations(nominations);
        self.bus.store_meta();
    }

    pub(super) fn repair_small_files(&self) -> io::Result<()> {
        self.bus.repair_small_files()
    }

    pub(super) fn marks(&self) -> &HighWaterMarks {
        self.bus.local_member.marks()
    }

    /// Frees the compacted entries that no member needs, and keeps `bytes_for_absent` at most for those
    /// that are down. Followers keep as much as the leader, or each election would make a laggard
    /// start over.
    pub(super) fn trim_log(&mut self, status: &Status, bytes_for_absent: usize) {
        let Router { bus, monitor, leader, wal, shared, .. } = self;
        let stored_at = |id| bus.local_member.marks().get(&id).map_or(0, |mark| mark.index);
        let mut others = status.membership.members();
        others.remove(&shared.mailbox.id());
        // Up to the size of a snapshot that is on its way, entries are cheaper than starting over.
        let offered = leader.as_ref().map_or(0, |leader| leader.snapshot_sender.offered_bytes());
        let keep = |members: &BTreeSet<ReplicaID>, bytes: usize| Keep {
            after: members.iter().copied().map(stored_at).min().unwrap_or(status.commit),
            max_bytes: offered.max(bytes as u64),
        };
        let mut retention = Retention {
            for_all: keep(&others, bytes_for_absent),
            for_reachable: keep(&(&others - &monitor.absent), shared.config.catch_up_bytes),
        };
        let is_keeping = retention.for_all.after < shared.log.lock().base().index;
        if is_keeping && shared.dir.as_ref().is_some_and(|dir| check_room(dir).is_err()) {
            retention = Retention::default();
        }
        wal.with(|wal| wal.retain(retention));
    }
}

/// The leader's duties. Unless we lead, these do nothing.
impl Router {
    /// The proposals that the core should append now.
    pub(super) fn offer_proposals(&mut self, now: Instant) -> Vec<Transition> {
        self.leader.as_mut().map_or(Vec::new(), |leader| leader.offer(&self.shared, now))
    }

    pub(super) fn on_persisted(&mut self, now: Instant) {
        if let Some(leader) = &mut self.leader {
            leader.batcher.on_persisted(now);
        }
    }

    pub(super) fn on_transition_state(&mut self, state: TransitionState) {
        let Some(leader) = &mut self.leader else { return };
        match state {
            TransitionState::Queued => leader.batcher.on_appended(leader.proposals.pop()),
            TransitionState::Abandoned(NotLeader) => {
                let retry_at = system::now() + self.shared.config.retry_interval() / 4;
                leader.batcher.on_turned_down(retry_at);
            }
            TransitionState::Applied => leader.batcher.on_applied(),
            // Callers learn the fate of their commands from what their own replica applies.
            TransitionState::Committed | TransitionState::Abandoned(_) => {}
        }
    }

    /// The change of members or of the leader that the core should begin.
    pub(super) fn request(&mut self) -> Vec<Request> {
        // The log must not get a new member before its address is durable.
        if !self.bus.store_meta() {
            return Vec::new();
        }
        Vec::from_iter(self.leader.as_ref().and_then(|leader| leader.reconfigurer.request()))
    }

    pub(super) fn on_request_result(&mut self, result: Result<(), RejectionReason>) {
        let Some(leader) = &mut self.leader else { return };
        let mut answers = Output::default();
        leader.reconfigurer.on_request_result(result, &mut answers);
        self.flush(answers);
    }

    /// Returns the answers to the changes that are done.
    pub(super) fn advance_changes_and_checks(&mut self, status: &Status, now: Instant) -> Output {
        let mut answers = Output::default();
        if let Some(leader) = &mut self.leader {
            let member = &self.bus.local_member;
            leader.on_status(status, member, &self.monitor, now, &mut answers);
        }
        answers
    }

    pub(super) fn announce_commit(&mut self, status: &Status) {
        let Some(leader) = &mut self.leader else { return };
        for heartbeat in leader.take_commit_heartbeats(status.commit) {
            self.bus.send_message(heartbeat);
        }
    }

    /// Tells the members how the group is doing, and hands over if another voter would do better.
    pub(super) fn report_health(&mut self, status: &Status, snapshots_fail: bool, now: Instant) {
        let Router { bus, monitor, leader: Some(leader), shared, .. } = self else { return };
        let mut output = Output::default();
        leader.report_health(status, &bus.local_member, monitor, now, &mut output);
        match leader.hand_over_if_due(status, monitor, snapshots_fail, now) {
            Some(Move::HandOver { successor, reason }) => {
                if let Some(address) = bus.local_member.addresses().get(&successor) {
                    reason.log(shared.mailbox.logger.name(), address);
                }
            }
            Some(Move::FallSilent) => bus.fall_silent(monitor.timeouts.longest(), now),
            None => {}
        }
        self.flush(output);
    }

    /// Sends old entries or a snapshot to the followers that are far behind. `supply` is told whether
    /// a transfer may be under way.
    pub(super) fn catch_up_followers(
        &mut self, status: &Status, supply: impl FnOnce(bool) -> Supply, now: Instant,
    ) {
        let Some(leader) = &mut self.leader else { return };
        leader.snapshot_sender.on_marks(self.bus.local_member.marks());
        let supply = supply(leader.snapshot_sender.has_followers());
        let base = self.shared.log.lock().base().index;
        match leader.catch_up(status, base, &self.monitor, supply, now) {
            Ok(messages) => messages.into_iter().for_each(|it| self.bus.send_message(it)),
            Err(error) => self.shared.mailbox.logger.warn(&format!(
                "cannot read old entries, so a follower that is behind needs a snapshot: {error}"
            )),
        }
        if leader.snapshot_sender.take_has_found_damage() {
            self.for_driver.push(ForDriver::Damage);
        }
    }

    pub(super) fn is_catching_up_followers(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.snapshot_sender.has_followers())
    }

    /// If a follower is waiting for a new snapshot, the size up to which that is of use to it.
    pub(super) fn needed_snapshot_bytes(&self) -> Option<u64> {
        let sender = &self.leader.as_ref()?.snapshot_sender;
        sender.needs_snapshot().then(|| sender.useful_size())
    }

    /// Offers our own latest snapshot to the followers that need one.
    pub(super) fn on_snapshot(&mut self, snapshot: &Snapshot<SnapshotData>) {
        let Some(leader) = &mut self.leader else { return };
        let membership = self.shared.log.lock().membership_at(snapshot.last_included_index);
        leader
            .snapshot_sender
            .on_snapshot(OfferedSnapshot { snapshot: snapshot.clone(), membership });
    }

    pub(super) fn on_snapshot_for_follower(&mut self, snapshot: OfferedSnapshot, now: Instant) {
        if let Some(leader) = &mut self.leader {
            leader.snapshot_sender.on_snapshot_for_follower(snapshot, now);
        }
    }

    pub(super) fn on_snapshot_too_large(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.snapshot_sender.on_too_large();
        }
    }

    /// The entry that begins a round of the consistency check is committed.
    pub(super) fn on_round(&mut self, entry: LogId, now: Instant) {
        if let Some(leader) = &mut self.leader
            && leader.term() == entry.term
        {
            leader.consistency_check.on_compute_hash(entry.index, now);
        }
    }

    pub(super) fn on_digest_cost(&mut self, cost: Duration) {
        if let Some(check) = self.consistency_check() {
            check.on_own_cost(cost);
        }
    }

    pub(super) fn on_check_result(&mut self, round: Index, now: Instant) {
        if let Some(check) = self.consistency_check() {
            check.on_result(round, now);
        }
    }
}
