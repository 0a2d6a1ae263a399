//! The implementation of [`Callers`](super::Callers), without its generic request and answer types.
//!
//! A call takes the same path as that of a `Handle`: `calls::writes` and `calls::reads` are the
//! caller's side, and they only talk to the leader's side through messages, even at the leader.
//! This file connects them to the hooks of the two traits.

use crate::api::config::Config;
use crate::api::error::Error;
use crate::api::leadership::Leadership;
use crate::api::pending::{Pending, Wakers};
use crate::api::store::AnyOutcome;
use crate::calls::batcher::Batcher;
use crate::calls::leaderships::Leaderships;
use crate::calls::proposals::Proposals;
use crate::calls::reads::Reads;
use crate::calls::writes::{Priority, Writes};
use crate::protocol::encodings::Proposed;
use crate::protocol::entry::{StreamID, Transition};
use crate::protocol::message::{Output, PeerMessage, ReadRequestID, TermLeader};
use crate::util::ticker::set_alarm;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use little_raft::{Index, Membership, ReadState, ReplicaID, Role, Status, Term};
use little_raft_system as system;
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::time::{Duration, Instant};

pub(crate) struct CallTracker {
    writes: Writes,
    reads: Reads,
    leaderships: Leaderships,
    /// Whether anybody has asked for a `Leadership`. If so, each tick checks whether the replica
    /// has stopped, so that we can end the leadership.
    is_watched: bool,
    timeout: Duration,
    /// Wakes the replica. `Replica::start` has the only receiver, so we notice when it returns.
    notify: Option<Sender<()>>,
    /// If set, new calls fail with this error.
    refusal: Option<Error>,
    run: Run,
}

/// What we know of the replica since its start.
#[derive(Default)]
struct Run {
    leadership: Option<TermLeader>,
    /// The latest leader, and whether it has said that it accepts calls from other replicas.
    takes_calls: Option<(TermLeader, bool)>,
    /// `None` before the first leader, and while we are the only voter.
    leader_contact: Option<LeaderContact>,
    leader_state: Option<LeaderState>,
    applied: Index,
    has_been_polled: bool,
    has_seen_a_status: bool,
    has_warned: bool,
    has_applied_an_entry: bool,
    has_answered_a_read: bool,
    /// Whether a clean stop has begun, so that we only finish the calls that we already have.
    is_draining: bool,
    /// Why the replica gets no more entries, which is [`Error::Fenced`] or [`Error::Outdated`].
    exclusion: Option<Error>,
    /// The outcomes of our writes in the entry that is being applied. We hold them until the entry
    /// ends, because only then do we learn its index. If the index has jumped, a snapshot may have
    /// covered earlier writes of ours, and these outcomes would go to the wrong callers.
    outcomes: Vec<(StreamID, Result<AnyOutcome, Error>)>,
    /// The encoded requests that we have handed to the core in this iteration.
    proposed: Option<Proposed>,
    outbox: Vec<(ReplicaID, PeerMessage)>,
}

/// When we last knew that a leader was working.
#[derive(Clone, Copy)]
struct LeaderContact {
    at: Instant,
    /// After this long without contact, we count as having no leader. Calls then time out after
    /// this long too, rather than after their full timeout.
    leaderless_timeout: Duration,
}

/// What we need to serve all replicas' calls while we lead. It lasts for one term.
struct LeaderState {
    proposals: Proposals,
    batcher: Batcher,
    /// How many proposals we have handed to the core without hearing yet whether it appended them.
    offered: usize,
    /// Whether the core refused the latest batch, as it does during a leadership transfer.
    is_put_off: bool,
    /// Each replica's latest request for a read index. Answering it also answers that replica's
    /// earlier requests.
    read_requests: ReadRequests,
    /// Whether the core should call `get_pending_reads` in this iteration to collect
    /// `read_requests`. If this is still set at the end, the user has not connected that hook.
    are_reads_due: bool,
    /// The requests for which the core is confirming our leadership, in batches. Each batch has the
    /// ID of the core's read, and the time at which that read began.
    confirming: VecDeque<(u64, Instant, ReadRequests)>,
    /// When a quorum last showed a sign of life, on the core's clock.
    quorum_active_at: Option<Duration>,
}

type ReadRequests = BTreeMap<ReplicaID, ReadRequestID>;

/// The methods that callers and the ticker use.
impl CallTracker {
    pub(super) fn new(config: &Config) -> CallTracker {
        CallTracker {
            writes: Writes::new(config),
            reads: Reads::new(config),
            leaderships: Leaderships::default(),
            is_watched: false,
            timeout: config.capped_call_timeout(),
            notify: None,
            refusal: None,
            run: Run::default(),
        }
    }

    /// Prepares for the start of a replica. Returns both ends of the channel that `Replica::start`
    /// takes as `recv_transition`.
    pub(crate) fn open(&mut self, wakers: &mut Wakers) -> (Sender<()>, Receiver<()>) {
        if self.notify.is_some() {
            self.stop(wakers);
            self.leaderships = Leaderships::default();
        }
        let (notify, notifications) = bounded(1);
        self.notify = Some(notify.clone());
        self.refusal = None;
        (notify, notifications)
    }

    /// Begins a write. The last eight bytes of `request` are its ID.
    pub(super) fn write(
        &mut self, request: Bytes, leadership: Option<&Leadership>, now: Instant,
        wakers: &mut Wakers,
    ) -> Result<Pending<()>, Error> {
        // If other writes are waiting, the replica has already been woken, and will send this one
        // with them.
        if !self.writes.has_waiting() {
            self.wake(wakers);
        }
        self.admit()?;
        let term = leadership.map(|it| self.leaderships.admit(it)).transpose()?;
        self.writes.begin(request, now + self.timeout, Priority::Normal, term)
    }

    pub(super) fn leaderships(&mut self) -> &mut Leaderships {
        self.is_watched = true;
        &mut self.leaderships
    }

    pub(super) fn read(&mut self, now: Instant, wakers: &mut Wakers) -> Result<Pending<()>, Error> {
        self.wake(wakers);
        self.admit()?;
        self.reads.begin(now + self.timeout)
    }

    fn admit(&self) -> Result<(), Error> {
        if self.run.is_draining {
            return Err(Error::Stopped);
        }
        self.run.exclusion.clone().or_else(|| self.refusal.clone()).map_or(Ok(()), Err)
    }

    pub(super) fn begin_draining(&mut self) {
        self.run.is_draining = true;
    }

    pub(super) fn has_open_calls(&self) -> bool {
        !self.writes.is_empty() || !self.reads.is_empty()
    }

    /// Whether we have sent any request to a leader, but not applied it yet.
    pub(super) fn has_unsettled(&self) -> bool {
        self.writes.has_unsettled()
    }

    pub(super) fn has_proposals(&self) -> bool {
        self.run
            .leader_state
            .as_ref()
            .is_some_and(|leader_state| !leader_state.proposals.is_empty())
    }

    /// Fails the calls that are certain to have had no effect.
    pub(super) fn refuse_waiting(&mut self, error: &Error, wakers: &mut Wakers) {
        self.writes.fail_waiting(error, wakers);
        self.reads.fail_all(error, wakers);
    }

    /// Ends the calls that have timed out, and wakes the replica so that it can resend lost
    /// messages. Waking the replica is also how we find out that it has stopped.
    pub(super) fn tick(&mut self, now: Instant, wakers: &mut Wakers) {
        let cutoff = match self.run.leader_contact {
            Some(LeaderContact { at, leaderless_timeout }) if now >= at + leaderless_timeout => {
                now + self.timeout.saturating_sub(leaderless_timeout)
            }
            _ => now,
        };
        self.writes.expire(cutoff, &Error::Timeout, wakers);
        self.reads.expire(cutoff, &Error::Timeout, wakers);
        if self.has_proposals() || self.has_open_calls() || self.is_watched {
            self.wake(wakers);
        }
    }

    fn wake(&mut self, wakers: &mut Wakers) {
        let result = self.notify.as_ref().map(|notify| notify.try_send(()));
        if result == Some(Err(TrySendError::Disconnected(()))) {
            self.stop(wakers);
        }
    }

    fn stop(&mut self, wakers: &mut Wakers) {
        self.refuse(Error::Stopped, wakers);
        self.leaderships.on_stop(&Error::Stopped, wakers);
        self.reads.on_applied(0, wakers);
        self.run = Run::default();
    }

    fn refuse(&mut self, error: Error, wakers: &mut Wakers) {
        self.writes.fail_all(&error, wakers);
        self.reads.fail_all(&error, wakers);
        self.refusal = Some(error);
    }
}

/// The methods behind the `StateMachine` hooks.
impl CallTracker {
    pub(super) fn next_batch(&mut self, now: Instant, wakers: &mut Wakers) -> Vec<Transition> {
        // Each iteration ends with a status. If we are polled again without having seen one, the
        // user has not connected that hook.
        if self.run.has_been_polled && !self.run.has_seen_a_status {
            self.warn_of_missing("`Endpoint::with_callers` or `Callers::register_status`");
        }
        self.run.has_been_polled = true;
        self.send_calls(now, wakers);
        let Some(leader_state) = self.run.leader_state.as_mut().filter(|it| it.offered == 0) else {
            return Vec::new();
        };
        leader_state.are_reads_due = !leader_state.read_requests.is_empty();
        let LeaderState { proposals, batcher, .. } = leader_state;
        if proposals.is_empty()
            || batcher.is_holding(now)
            || batcher.lingers(proposals.command_count(), now)
        {
            return Vec::new();
        }
        let batch = proposals.next_batch(|| None);
        batcher.on_proposed(now, batch.len() < proposals.len());
        leader_state.offered = batch.len();
        batch
    }

    pub(super) fn on_proposed(&mut self, proposed: Proposed) {
        self.run.proposed = Some(proposed);
    }

    /// Records whether the core has appended our batch. The core reports on each transition, but
    /// appends all of a batch or none of it, so we only act on the first report.
    pub(super) fn on_batch(&mut self, is_appended: bool) {
        let Some(leader_state) = self.run.leader_state.as_mut().filter(|it| it.offered > 0) else {
            return;
        };
        leader_state.is_put_off = !is_appended;
        let offered = take(&mut leader_state.offered);
        if is_appended {
            let commands = (0..offered).map(|_| leader_state.proposals.pop()).sum();
            leader_state.batcher.on_appended(commands);
        }
    }

    pub(super) fn on_applied_request(
        &mut self, id: u64, time: Duration, outcome: impl FnOnce() -> Result<AnyOutcome, Error>,
    ) {
        self.writes.on_apply_time(time);
        if let Some((stream, request)) = self.writes.unsettled(self.run.outcomes.len())
            && request.ends_with(&id.to_le_bytes())
        {
            self.run.outcomes.push((stream, outcome()));
        }
    }

    pub(super) fn on_applied_entry(&mut self, index: Index, term: Term, wakers: &mut Wakers) {
        self.run.has_applied_an_entry = true;
        if let Some(leader_state) = &mut self.run.leader_state {
            leader_state.batcher.on_applied(system::now());
            // A leader applies entries before it asks for new ones. So if we wake it now, the next
            // entry can go out in this very iteration.
            if self.writes.has_waiting() || leader_state.has_work() {
                self.wake(wakers);
            }
        }
        if index != self.run.applied + 1 {
            return self.skip_to(index, term, wakers);
        }
        for (stream, outcome) in self.run.outcomes.drain(..) {
            self.writes.on_command(stream, outcome, wakers);
        }
        self.writes.on_applied(term, [], wakers);
        self.reads.on_applied(index, wakers);
        self.run.applied = index;
    }

    /// Handles a jump to `index`, after the state machine has loaded a snapshot or its own saved
    /// state. No skipped entry is from a later term than `term`.
    fn skip_to(&mut self, index: Index, term: Term, wakers: &mut Wakers) {
        self.run.outcomes.clear();
        self.writes.on_skipped(term, [], wakers);
        self.reads.on_applied(index, wakers);
        self.run.applied = index;
    }

    /// Returns the ID of a new read for the core, if any read requests are waiting. That one read
    /// confirms our leadership for all of them.
    pub(super) fn next_read(&mut self, now: Instant) -> Option<u64> {
        let leader_state =
            self.run.leader_state.as_mut().filter(|it| !it.read_requests.is_empty())?;
        let id = system::random();
        leader_state.are_reads_due = false;
        leader_state.confirming.push_back((id, now, take(&mut leader_state.read_requests)));
        Some(id)
    }

    pub(super) fn on_read(&mut self, id: u64, state: ReadState, wakers: &mut Wakers) {
        self.run.has_answered_a_read = true;
        let Some(leader_state) = &mut self.run.leader_state else { return };
        let is_this_read = |(oldest, ..): &mut (u64, _, _)| *oldest == id;
        let Some((.., requests)) = leader_state.confirming.pop_front_if(is_this_read) else {
            return;
        };
        if state != ReadState::Ready {
            return;
        }
        let mut output = Output::default();
        for (to, request) in requests {
            output.send(to, PeerMessage::ReadIndex { request, index: self.run.applied });
        }
        self.route(output, wakers);
    }
}

/// The methods that the `Cluster` uses.
impl CallTracker {
    /// Ends an iteration, and returns the messages for other replicas. `election` is the longest
    /// election timeout.
    pub(super) fn on_status(
        &mut self, status: &Status, election: Duration, now: Instant, wakers: &mut Wakers,
    ) -> Vec<(ReplicaID, PeerMessage)> {
        self.run.proposed = None;
        if let Some(leader_state) = &mut self.run.leader_state {
            leader_state.proposals.assert_appended_in_term(status.term);
        }
        if status.applied != self.run.applied {
            self.skip_to(status.applied, status.term, wakers);
        }
        self.leaderships.on_status(status, &mut self.writes, wakers);
        self.leaderships.on_applied(status.applied, wakers);
        let term = status.term;
        let is_leader = matches!(status.role, Role::Leader { .. });
        self.run.leadership = status.leader.map(|leader| TermLeader { term, leader });
        self.run
            .leader_state
            .take_if(|leader_state| !is_leader || leader_state.proposals.term() != term);
        if is_leader {
            self.run.leader_state.get_or_insert_with(|| LeaderState::new(term));
            self.run.takes_calls = self.run.leadership.map(|own| (own, true));
        }
        // A leader that is cut off takes several election timeouts to step down, and its callers
        // should not have to wait for that.
        let is_in_touch =
            self.run.leader_state.as_mut().is_none_or(|it| it.has_heard_quorum(status));
        if is_leader && is_sole_voter(&status.membership) {
            // Nobody could take over from the only voter, however long it is stuck.
            self.run.leader_contact = None;
        } else if status.leader.is_some() && is_in_touch {
            self.run.leader_contact = Some(LeaderContact { at: now, leaderless_timeout: election });
        }
        self.check_hooks(status, now, wakers);
        if let Some(leader_state) = &mut self.run.leader_state {
            leader_state.batcher.on_persisted(now);
        }
        self.send_calls(now, wakers);
        if self.refusal.is_none() {
            self.schedule_work(now, wakers);
        }
        take(&mut self.run.outbox)
    }

    /// If we lead, makes sure that the core comes back for our reads, and for our next batch as soon as
    /// the batcher allows one.
    fn schedule_work(&mut self, now: Instant, wakers: &mut Wakers) {
        let Some(leader_state) = &mut self.run.leader_state else { return };
        let is_holding = leader_state.batcher.is_holding(now);
        if (leader_state.has_work() || self.writes.has_waiting())
            && let Some((end, notify)) =
                leader_state.batcher.take_alarm(now).zip(self.notify.clone())
        {
            set_alarm(end, notify);
        }
        if !leader_state.read_requests.is_empty() || (leader_state.has_work() && !is_holding) {
            self.wake(wakers);
        }
    }

    /// Records whether we are still a member. `exclusion` is the reason why we get no more entries,
    /// if there is one, and our calls then fail with it.
    pub(super) fn on_membership(
        &mut self, own_id: ReplicaID, status: &Status, exclusion: Option<Error>,
        wakers: &mut Wakers,
    ) {
        self.writes.on_members(own_id, &status.membership);
        if let Some(error) = &exclusion {
            self.refuse_waiting(error, wakers);
            // Before we fail the writes that we have sent, we apply the committed entries that we
            // have, because those entries may contain the writes.
            if status.applied >= status.commit {
                self.writes.fail_all(error, wakers);
            }
        }
        self.run.exclusion = exclusion;
    }

    pub(super) fn take_proposed(&mut self) -> Option<Proposed> {
        self.run.proposed.take()
    }

    /// A leader has said whether it takes calls from other replicas.
    pub(super) fn on_leader(&mut self, leadership: TermLeader, takes_calls: bool) {
        self.run.takes_calls = self.run.takes_calls.max(Some((leadership, takes_calls)));
    }

    pub(super) fn receive(&mut self, from: ReplicaID, message: PeerMessage, wakers: &mut Wakers) {
        let mut output = Output::default();
        self.handle(from, message, &mut output);
        self.route(output, wakers);
        if self.run.leader_state.is_some() {
            self.wake(wakers);
        }
    }

    fn handle(&mut self, from: ReplicaID, message: PeerMessage, output: &mut Output) {
        match (message, &mut self.run.leader_state) {
            (PeerMessage::Forward(forward), Some(leader_state)) => {
                leader_state.proposals.on_forward(from, forward, output);
            }
            (PeerMessage::ReadRequest(request), Some(leader_state)) => {
                leader_state.read_requests.insert(from, request);
            }
            (PeerMessage::Gap(gap), _) => self.writes.on_gap(gap, output),
            (PeerMessage::ReadIndex { request, index }, _) => {
                self.reads.on_read_index(request, index, &mut output.wakers);
            }
            // Drop the message if we don't lead. Its sender will repeat it to the next leader.
            _ => {}
        }
    }

    fn send_calls(&mut self, now: Instant, wakers: &mut Wakers) {
        let current = self.run.takes_calls.filter(|(it, _)| Some(*it) == self.run.leadership);
        let Some((leadership, takes_calls)) = current else { return };
        if !takes_calls {
            return self.refuse_waiting(&Error::NotLeader { leader: leadership.leader }, wakers);
        }
        let mut output = Output::default();
        // While the batcher holds proposals back, we could not propose the writes anyway. Leaving
        // them queued saves wake-ups, because only a write that finds the queue empty wakes the
        // replica.
        if !self
            .run
            .leader_state
            .as_ref()
            .is_some_and(|leader_state| leader_state.batcher.is_holding(now))
        {
            self.writes.send(leadership, now, &mut output);
        }
        self.reads.send(leadership, now, &mut output);
        self.route(output, wakers);
    }

    /// Handles the messages that are for this replica, and keeps the others for the endpoint.
    fn route(&mut self, mut output: Output, wakers: &mut Wakers) {
        let own = self.run.leader_state.as_ref().and(self.run.leadership).map(|it| it.leader);
        while !output.messages.is_empty() {
            for (to, message) in take(&mut output.messages) {
                if Some(to) == own {
                    self.handle(to, message, &mut output);
                } else {
                    self.run.outbox.push((to, message));
                }
            }
        }
        wakers.append(&mut output.wakers);
    }

    /// Detects a `StateMachine` hook that the user has forgotten to forward to `Callers`, which the
    /// compiler cannot catch. We only refuse calls if the core is certain to have called that hook
    /// by now, and otherwise only warn.
    fn check_hooks(&mut self, status: &Status, now: Instant, wakers: &mut Wakers) {
        self.run.has_seen_a_status = true;
        if self.notify.is_none() && !self.run.has_been_polled && self.has_open_calls() {
            self.warn_of_missing("`Callers::notifications`");
        }
        // A leader for which `is_settled` holds has applied its no-op. So the core must have called
        // `register_applied_index` by now, and can answer reads.
        let is_settled = !status.is_changing && status.applied == status.commit;
        if is_settled && self.is_first_read_overdue(now) {
            self.warn_of_missing("`Callers::register_read_state`");
        }
        let hook = match &self.run.leader_state {
            Some(leader_state) if leader_state.offered > 0 => "register_transition_state",
            Some(_) if is_settled && !self.run.has_applied_an_entry => "register_applied_index",
            Some(leader_state) if leader_state.are_reads_due => "get_pending_reads",
            _ => return self.refusal = None,
        };
        let text = format!("your `StateMachine::{hook}` has to call `Callers::{hook}`");
        if self.refusal.is_none() {
            log::error!("{text}");
        }
        self.refuse(Error::Invalid(text), wakers);
    }

    /// Whether the core should have answered our first read by now. A read has to wait for a
    /// quorum, so we only count the time until we last heard from a quorum.
    fn is_first_read_overdue(&self, now: Instant) -> bool {
        let oldest =
            self.run.leader_state.as_ref().and_then(|leader_state| leader_state.confirming.front());
        let Some((_, began, _)) = oldest else { return false };
        let heard_at = self.run.leader_contact.map_or(now, |contact| contact.at);
        !self.run.has_answered_a_read && heard_at > *began + self.timeout / 2
    }

    /// Warns, once, that the user's program does not seem to make this `call`. The program may be
    /// correct after all, so nothing fails.
    fn warn_of_missing(&mut self, call: &str) {
        if !self.run.has_warned {
            log::warn!("calls are waiting for an answer: check that your program calls {call}");
        }
        self.run.has_warned = true;
    }
}

impl LeaderState {
    fn new(term: Term) -> LeaderState {
        LeaderState {
            proposals: Proposals::new(term),
            batcher: Batcher::default(),
            offered: 0,
            is_put_off: false,
            read_requests: ReadRequests::new(),
            are_reads_due: false,
            confirming: VecDeque::new(),
            quorum_active_at: None,
        }
    }

    /// Whether a quorum has shown a new sign of life since the previous call.
    fn has_heard_quorum(&mut self, status: &Status) -> bool {
        let Role::Leader { peers, .. } = &status.role else { return false };
        // The only member that is missing from `peers` is the leader itself.
        let active_at = |id| peers.get(&id).map_or(Duration::MAX, |peer| peer.active_at);
        let latest = status.membership.reached_by_quorum(active_at);
        self.quorum_active_at.replace(latest) != Some(latest)
    }

    /// Whether there are reads or proposals for the core. Proposals that the core has just refused
    /// don't count, and wait for the next tick.
    fn has_work(&self) -> bool {
        !self.read_requests.is_empty() || !(self.proposals.is_empty() || self.is_put_off)
    }
}

fn is_sole_voter(membership: &Membership) -> bool {
    membership.voters.len() == 1 && membership.outgoing.is_subset(&membership.voters)
}

impl Drop for CallTracker {
    fn drop(&mut self) {
        self.stop(&mut Wakers::default());
    }
}
