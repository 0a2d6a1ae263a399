//! How other threads watch, reconfigure and stop the replica behind an endpoint.
//!
//! The core only takes complete lists of members, so a request that was derived from an old
//! membership would undo whatever has happened since. A call therefore keeps its [`Goal`], and
//! derives each request from the latest status. It does that under the lock of the status, and the
//! status shows a change from the moment that the request is queued. So no two requests are derived
//! from the same membership.
//!
//! A leader that is to lose its vote [hands over](Handover) first, and then *delegates* the change
//! to its successor. The successor ignores the change if the members have changed since it was
//! derived.

use super::addresses::AddressBook;
use super::call_tracker::CallTracker;
use super::reports::Reports;
use super::wire::DelegatedChange;
use super::{SharedCallTracker, USUAL_ELECTION};
use crate::api::address::Address;
use crate::api::config::CENTURY;
use crate::api::pending::Wakers;
use crate::calls::drain::{Draining, drain, share_of_stop};
use crate::calls::handover::{Handover, HandoverStep, READY_TIMEOUT_FRACTION};
use crate::calls::handover::{has_answered, has_caught_up};
use crate::calls::releases::check_release;
use crate::transport::mailbox::Mailbox;
use crossbeam_channel::{Sender, unbounded};
use little_raft::{Index, Membership, RejectionReason, ReplicaID, Request, Role, Status};
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a [`Control`] looks whether its change is complete. The value is arbitrary.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) type Reply = Sender<Result<(), RejectionReason>>;

/// Lets other threads watch, reconfigure and stop the replica that uses an [`Endpoint`](super::Endpoint).
#[derive(Clone)]
pub struct Control {
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) send_request: Sender<(Request, Reply)>,
    pub(super) latest: Arc<Mutex<LatestStatus>>,
    pub(super) addresses: AddressBook,
}

pub(super) struct LatestStatus {
    pub(super) status: Option<Status>,
    reported_at: Instant,
    pub(super) election_timeout: Duration,
    /// How many requests have been sent, and how many of them `status` reflects.
    requests_sent: usize,
    pub(super) requests_shown: usize,
    /// The goals of the calls that are changing the members right now.
    running: Vec<Goal>,
    /// The latest membership that we have seen while no change was in progress. Until there is one,
    /// this is the first membership that we saw.
    settled: Option<Arc<Membership>>,
    /// A commit index since which the members have not changed.
    settled_at: Index,
    /// A membership change that removes our vote, and the new leader that we ask to make it. The
    /// endpoint sends the request.
    pub(super) delegated: Option<(ReplicaID, DelegatedChange)>,
    /// The reports of the members, including our own.
    pub(super) reports: Reports,
    pub(super) is_removed: bool,
    pub(super) is_stopping: bool,
    pub(super) callers: Option<Arc<SharedCallTracker>>,
}

impl LatestStatus {
    pub(super) fn new(now: Instant) -> LatestStatus {
        LatestStatus {
            status: None,
            reported_at: now,
            election_timeout: USUAL_ELECTION / 2,
            requests_sent: 0,
            requests_shown: 0,
            running: Vec::new(),
            settled: None,
            settled_at: 0,
            delegated: None,
            reports: Reports::default(),
            is_removed: false,
            is_stopping: false,
            callers: None,
        }
    }

    /// Call this before [`set_status`](Self::set_status), if the members may have changed.
    pub(super) fn track_members(&mut self, status: &Status) {
        let is_unchanged = |old: &Status| !old.is_changing && old.membership == status.membership;
        if !self.status.as_ref().is_some_and(is_unchanged) {
            self.settled_at = status.commit;
        }
        if !status.is_changing || self.settled.is_none() {
            self.settled = Some(status.membership.clone());
        }
        self.reports.on_members(&status.membership);
    }

    pub(super) fn set_status(&mut self, status: Status, now: Instant) {
        self.status = Some(status);
        self.reported_at = now;
    }

    fn max_election_timeout(&self) -> Duration {
        self.election_timeout.saturating_mul(2).min(CENTURY)
    }

    /// Whether a membership change is queued, running or uncommitted. Unlike
    /// [`Status::is_changing`], this does not count a new leader's first entry.
    fn is_change_under_way(&self, status: &Status) -> bool {
        let is_queued = self.requests_shown < self.requests_sent;
        let is_settled = self.settled.as_ref() == Some(&status.membership);
        is_queued
            || !self.running.is_empty()
            || !is_settled
            || !status.membership.outgoing.is_empty()
    }

    /// As for [`Control::status`].
    fn status(&self) -> Option<Status> {
        let mut status = self.status.clone()?;
        // Count a queued request as a change. Otherwise another call would derive its request from
        // members that are about to change.
        status.is_changing |= self.requests_shown < self.requests_sent;
        if system::now() - self.reported_at > self.election_timeout {
            status.leader = None;
            status.role = Role::Follower;
        }
        Some(status)
    }
}

/// How a caller wants the members to be.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Goal {
    Voter(ReplicaID),
    Removed(ReplicaID),
    List(Membership),
}

impl Goal {
    fn is_list(&self) -> bool {
        matches!(self, Goal::List(_))
    }

    fn applied_to(&self, current: &Membership) -> Membership {
        let mut wanted = current.clone();
        match self {
            Goal::Voter(id) => {
                wanted.learners.remove(id);
                wanted.voters.insert(*id);
            }
            Goal::Removed(id) => {
                wanted.learners.remove(id);
                wanted.voters.remove(id);
            }
            Goal::List(list) => wanted.clone_from(list),
        }
        wanted
    }
}

/// Keeps a goal in [`LatestStatus::running`] until its call ends.
struct RunningCall<'a> {
    latest: &'a Mutex<LatestStatus>,
    goal: &'a Goal,
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let running = &mut self.latest.lock().running;
        if let Some(position) = running.iter().position(|goal| goal == self.goal) {
            running.swap_remove(position);
        }
    }
}

/// The endpoint's side of a [`Control`]. It clears the status when it is dropped, so a replica that
/// has stopped or panicked leaves no stale status behind.
pub(super) struct StatusWriter {
    pub(super) latest: Arc<Mutex<LatestStatus>>,
}

impl Drop for StatusWriter {
    fn drop(&mut self) {
        self.latest.lock().status = None;
    }
}

/// Why a [`Control`] has not completed a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ControlError {
    /// The replica has rejected the request, or was still busy with a change when the time ran out.
    Rejected(RejectionReason),
    /// The replica with this ID was to become a voter, but has not acknowledged the log in time. It
    /// is a learner now, and the voters have not changed.
    NotCaughtUp(ReplicaID),
    /// The replica with this ID was to become a voter, but another call has removed it meanwhile.
    Removed(ReplicaID),
    /// The replica with this ID was to become the leader, but has not answered or has not applied
    /// the log in time. No transfer was begun.
    NotReady(ReplicaID),
    /// The replica with this ID was ready to lead, but then went down, or did not take over within
    /// an election timeout. The transfer may still succeed.
    TransferFailed(ReplicaID),
}

/// What a [`Control`] has to do next for a request.
enum Step {
    Request(Request),
    /// Try again later. If the time runs out first, fail with this error.
    Wait(ControlError),
    /// We have handed the leadership over. Ask the new leader to change to this membership, or just
    /// wait if it is `None`.
    Delegate(Option<Membership>),
    Finish(Result<(), ControlError>),
}

/// What a call bases its next step on.
struct View<'a> {
    status: &'a Status,
    latest: &'a LatestStatus,
    /// Whether the core has accepted the call's latest request.
    is_accepted: bool,
}

impl Control {
    /// Makes the replica `id` a voter (§6), and blocks until the change is committed. Call it at the
    /// leader. All other members stay as they are, whatever other calls do at the same time.
    ///
    /// Start the new replica first, as [`joining`](little_raft::Replica::joining) unless
    /// [`into_replica`](super::Endpoint::into_replica) does that for you. We add it as a
    /// learner, and only give it a vote once it has answered during this call, and has the entries
    /// that were committed before (thesis §4.2.1). Of the new voters as a whole, only a quorum has
    /// to answer after that, so you can replace one voter while another is down.
    ///
    /// # Errors
    /// [`RejectionReason::NotLeader`] unless this replica leads throughout, and
    /// [`ControlError::Removed`] if another call removes the learner. After `timeout`, the error says
    /// what stood in the way, which is [`ControlError::NotCaughtUp`] for a mistyped ID. A part of the
    /// change may still happen, and the call is safe to repeat.
    pub fn add_voter(&self, id: ReplicaID, timeout: Duration) -> Result<(), ControlError> {
        self.pursue(&Goal::Voter(id), timeout)
    }

    /// Removes the voter or learner `id` (§6), and blocks until the change is committed. You can
    /// stop that replica then. Call this method at the leader. All other members stay as they are, and
    /// if `id` is not a member, the call succeeds.
    ///
    /// If `id` is the leader, it hands over to another voter first. The removed replica finishes the
    /// writes that it has sent to the leader, and its other calls fail with
    /// [`Error::Fenced`](crate::Error::Fenced).
    ///
    /// # Errors
    /// [`RejectionReason::NoQuorum`] if too few of the remaining voters answer within `timeout`, and
    /// otherwise as for [`add_voter`](Self::add_voter).
    pub fn remove_member(&self, id: ReplicaID, timeout: Duration) -> Result<(), ControlError> {
        self.pursue(&Goal::Removed(id), timeout)
    }

    /// Changes the members to exactly these voters and learners (§6), and blocks until the change is
    /// committed. Call it at the leader. New voters catch up first, as with
    /// [`add_voter`](Self::add_voter), and members leave as with
    /// [`remove_member`](Self::remove_member).
    ///
    /// The list also overrides any change that has finished since you looked at the members. So if
    /// there may be other callers, use [`add_voter`](Self::add_voter) and
    /// [`remove_member`](Self::remove_member). Those two wait while this call runs.
    ///
    /// # Errors
    /// [`RejectionReason::ChangeInProgress`] at once if another change is under way. Look at the
    /// members again before you retry. Otherwise as for [`add_voter`](Self::add_voter).
    pub fn change_members(
        &self, voters: &[ReplicaID], learners: &[ReplicaID], timeout: Duration,
    ) -> Result<(), ControlError> {
        let mut list = Membership::default();
        list.voters.extend(voters);
        list.learners.extend(learners.iter().filter(|id| !voters.contains(id)));
        self.pursue(&Goal::List(list), timeout)
    }

    /// Registers a call, and returns the status at its beginning.
    fn begin<'a>(&'a self, goal: &'a Goal) -> Result<(RunningCall<'a>, Status), ControlError> {
        let mut latest = self.latest.lock();
        let status = latest.status().filter(|it| it.leader == Some(self.mailbox.id()));
        let status = status.ok_or(ControlError::Rejected(RejectionReason::NotLeader))?;
        if goal.is_list() && latest.is_change_under_way(&status) {
            return Err(ControlError::Rejected(RejectionReason::ChangeInProgress));
        }
        latest.running.push(goal.clone());
        Ok((RunningCall { latest: &self.latest, goal }, status))
    }

    /// Changes the members in up to two steps. First we add any new voters as learners, and then we
    /// change to the membership that `goal` asks for. We never repeat a step that the core has
    /// accepted, because another call may have reversed it on purpose.
    fn pursue(&self, goal: &Goal, timeout: Duration) -> Result<(), ControlError> {
        use ControlError::Rejected;
        use RejectionReason::TransferInProgress;
        let own_id = self.mailbox.id();
        let (_running, before) = self.begin(goal)?;
        let mut when_ready = None;
        let mut has_had_learners = false;
        let mut is_last_request = false;
        let mut handover = None;
        // The members at the time when we asked the core to hand over.
        let mut handed_over: Option<Arc<Membership>> = None;
        self.request_until_done(timeout, |View { status, latest, is_accepted }| {
            if let Some(basis) = &handed_over
                && status.term != before.term
                && status.leader != Some(own_id)
            {
                return step_after_handover(goal, own_id, basis, status, latest.is_removed);
            }
            // A concurrent `change_members` may have added its learners, and be about to set its
            // whole list. That list would overwrite our change, so we let the call finish first.
            let waits_for_list =
                latest.running.iter().any(|other| other.is_list() && other != goal);
            if status.is_changing || waits_for_list {
                when_ready = None;
                return Step::Wait(Rejected(RejectionReason::ChangeInProgress));
            }
            let current = &*status.membership;
            let wanted = goal.applied_to(current);
            if wanted == *current {
                return Step::Finish(Ok(()));
            }
            // Another leader may have dropped our steps, or made changes of its own.
            if status.term != before.term {
                return Step::Finish(Err(Rejected(RejectionReason::NotLeader)));
            }
            if is_accepted && is_last_request {
                return Step::Finish(Ok(()));
            }
            let newcomers = &wanted.voters - &current.members();
            if let Some(id) = newcomers.first() {
                if is_accepted || has_had_learners {
                    return Step::Finish(Err(ControlError::Removed(*id)));
                }
                let learners = &current.learners | &newcomers;
                let voters = current.voters.clone();
                return Step::Request(Request::ChangeMembers { voters, learners });
            }
            has_had_learners = true;
            let Membership { voters, learners, .. } = wanted.clone();
            let mut promoted = voters.difference(&current.voters);
            if let Some(id) = promoted.find(|id| !has_caught_up(**id, &before, status)) {
                return Step::Wait(ControlError::NotCaughtUp(*id));
            }
            // Check that a quorum of the new voters is up, because the core would still count on a
            // voter that died within the last election timeout. A voter may also have died while
            // the learners caught up, so only its responses to later heartbeats count.
            let since = when_ready.get_or_insert_with(|| status.clone());
            let is_up = |id: &&ReplicaID| **id == own_id || has_answered(**id, since, status);
            if 2 * voters.iter().filter(is_up).count() <= voters.len() {
                return Step::Wait(Rejected(RejectionReason::NoQuorum));
            }
            // Hand over first, and ask the successor to remove us. Removing ourselves would leave
            // the group without a leader for an election timeout (thesis §4.2.2). We only do that
            // if nobody takes over, or if the successor runs release 0.4, which would ignore our
            // request.
            if !voters.contains(&own_id) {
                let handover = handover.get_or_insert_with(|| begin_handover(since, latest));
                handover.on_status(status, system::now());
                let keeps_up = |id, index| latest.reports.keeps_up(id, index);
                match handover.step_down(&wanted, status, &keeps_up) {
                    HandoverStep::Wait => return Step::Wait(Rejected(TransferInProgress)),
                    HandoverStep::Transfer(to) if latest.reports.sends_reports(to) => {
                        handed_over = Some(status.membership.clone());
                        return Step::Request(Request::TransferLeadership(to));
                    }
                    HandoverStep::Transfer(_) | HandoverStep::GiveUp => {}
                }
            }
            when_ready = None;
            is_last_request = true;
            Step::Request(Request::ChangeMembers { voters, learners })
        })
    }

    /// Makes another voter the leader (thesis §3.10), and blocks until that voter leads. Call this
    /// method at the current leader.
    ///
    /// Writes have to wait during a transfer. So we only begin it once `to` has answered during this
    /// call and has applied the log, and we only try once.
    ///
    /// # Errors
    /// [`RejectionReason::InvalidTransferee`] if `to` is no voter, [`ControlError::NotReady`] unless it
    /// becomes ready within `timeout`, [`ControlError::TransferFailed`], and otherwise as for
    /// [`add_voter`](Self::add_voter).
    pub fn transfer_leadership(
        &self, to: ReplicaID, timeout: Duration,
    ) -> Result<(), ControlError> {
        use ControlError::Rejected;
        use RejectionReason::{ChangeInProgress, InvalidTransferee, TransferInProgress};
        let mut handover = None;
        self.request_until_done(timeout, |View { status, latest, .. }| {
            if status.leader == Some(to) {
                return Step::Finish(Ok(()));
            }
            if status.is_changing {
                return Step::Wait(Rejected(ChangeInProgress));
            }
            if !matches!(status.role, Role::Leader { transferee: None, .. }) {
                return Step::Wait(Rejected(TransferInProgress));
            }
            if !status.membership.voters.contains(&to) {
                return Step::Finish(Err(Rejected(InvalidTransferee)));
            }
            let handover = handover.get_or_insert_with(|| begin_handover(status, latest));
            match handover.step_to(to, status, &|id, index| latest.reports.keeps_up(id, index)) {
                HandoverStep::Wait => Step::Wait(ControlError::NotReady(to)),
                HandoverStep::Transfer(to) => Step::Request(Request::TransferLeadership(to)),
                HandoverStep::GiveUp => Step::Finish(Err(ControlError::TransferFailed(to))),
            }
        })
    }

    /// Blocks until every member has said that its [release](super::Endpoint::with_release) is at least
    /// `release`. Call this, at any member, before you first submit a request that earlier releases
    /// cannot read.
    ///
    /// Only what a member says after this call counts, which takes about half a second. So a member that
    /// is down, or has been rolled back, never passes for upgraded.
    ///
    /// # Errors
    /// [`Error::NotUpgraded`](crate::Error::NotUpgraded) after `timeout`, or
    /// [`Error::Timeout`](crate::Error::Timeout) if this replica is not running, or knows no members.
    pub fn wait_for_release(&self, release: u32, timeout: Duration) -> Result<(), crate::Error> {
        let began = system::now();
        loop {
            let latest = self.latest.lock();
            let ids = latest.status.as_ref().map(|it| it.membership.members()).unwrap_or_default();
            let name_of = |id| self.address_of(id).unwrap_or_else(|| Address::of(id));
            let release_of = |id| (name_of(id), latest.reports.release_of(id));
            let members = Vec::from_iter(ids.into_iter().map(release_of));
            drop(latest);
            let result = check_release(&members, release, began);
            if result.is_ok() || system::now() - began > timeout {
                return result;
            }
            system::thread::sleep(POLL_INTERVAL);
        }
    }

    fn address_of(&self, id: ReplicaID) -> Option<Address> {
        if id == self.mailbox.id() {
            return Some(self.mailbox.address.clone());
        }
        self.addresses.address_of(id)
    }

    /// Makes the membership change that takes away the vote of `from`, which has handed the
    /// leadership over to us for that purpose. We ignore the request while another change is
    /// running, or if it was derived from an old membership. That is safe, because `from` keeps
    /// asking until it sees the change.
    pub(super) fn on_delegated(&self, from: ReplicaID, change: DelegatedChange) {
        let DelegatedChange { commit, voters, learners } = change;
        let mut latest = self.latest.lock();
        let Some(status) = latest.status() else { return };
        let is_busy = status.is_changing || latest.running.iter().any(Goal::is_list);
        let gives_up_its_vote = status.membership.voters.contains(&from) && !voters.contains(&from);
        if gives_up_its_vote && !is_busy && commit >= latest.settled_at {
            let (reply, _) = unbounded();
            self.queue(&mut latest, Request::ChangeMembers { voters, learners }, reply);
        }
    }

    fn queue(&self, latest: &mut LatestStatus, request: Request, reply: Reply) {
        latest.requests_sent += 1;
        // Sending only fails if the endpoint is gone, which the caller notices when the status is
        // `None`.
        let _ = self.send_request.send((request, reply));
        self.mailbox.wake();
    }

    /// Polls the status, and takes the step that `next` derives from it, until `next` returns
    /// `Step::Finish` or the time is up.
    fn request_until_done(
        &self, timeout: Duration, mut next: impl FnMut(View<'_>) -> Step,
    ) -> Result<(), ControlError> {
        use ControlError::Rejected;
        use RejectionReason::{ChangeInProgress, NotLeader};
        let began = system::now();
        let id = self.mailbox.id();
        self.status().filter(|it| it.leader == Some(id)).ok_or(Rejected(NotLeader))?;
        let (reply, results): (Reply, _) = unbounded();
        let mut obstacle = Rejected(ChangeInProgress);
        let mut is_accepted = false;
        loop {
            // We hold the lock until our request is queued, so that no other call gets in between.
            let mut latest = self.latest.lock();
            let status = latest.status().ok_or(Rejected(NotLeader))?;
            for result in results.try_iter() {
                is_accepted = result == Ok(());
                obstacle = Rejected(result.err().unwrap_or(ChangeInProgress));
            }
            let step = next(View { status: &status, latest: &latest, is_accepted });
            let is_replaced = status.leader.is_some_and(|leader| leader != id);
            let is_late = system::now() - began > timeout;
            match step {
                Step::Finish(result) => return result,
                Step::Delegate(_) if is_late => return Err(Rejected(ChangeInProgress)),
                Step::Delegate(None) => {}
                Step::Delegate(Some(Membership { voters, learners, .. })) => {
                    let change = DelegatedChange { commit: status.commit, voters, learners };
                    latest.delegated = status.leader.map(|leader| (leader, change));
                    self.mailbox.wake();
                }
                _ if is_replaced => return Err(Rejected(NotLeader)),
                Step::Wait(reason) if is_late => return Err(reason),
                Step::Wait(reason) => obstacle = reason,
                Step::Request(_) if is_late => return Err(obstacle),
                Step::Request(request) => {
                    obstacle = Rejected(ChangeInProgress);
                    is_accepted = false;
                    self.queue(&mut latest, request, reply.clone());
                }
            }
            drop(latest);
            system::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether a leader has told the replica that it has been removed. You can stop the replica
    /// then, and its calls fail with [`Error::Fenced`](crate::Error::Fenced). A leader that has
    /// begun to add the replica again does not confirm the removal. The result becomes false again
    /// as soon as a leader writes to the replica.
    ///
    /// A replica that has missed the news, or was restarted, finds out once it reaches the leader. You
    /// need not wait for that: once [`remove_member`](Self::remove_member) has returned, you can stop
    /// the replica anyway.
    pub fn is_removed(&self) -> bool {
        self.latest.lock().is_removed
    }

    /// Makes the replica look for messages.
    #[cfg(feature = "testing")]
    pub(crate) fn wake(&self) {
        self.mailbox.wake();
    }

    /// Stops the replica without its callers noticing, and blocks for at most `timeout`. Call this when
    /// your process gets SIGTERM, and then wait for [`Replica::start`](little_raft::Replica::start) to
    /// return.
    ///
    /// Its [`Callers`](super::Callers) refuse new calls with [`Error::Stopped`](crate::Error::Stopped),
    /// and get up to two thirds of the time to finish the open ones. A leader then hands over to a voter
    /// that has applied the log (thesis §3.10), and to another if that one goes down. The replica
    /// [halts](Self::halt) once that is done, or the time is up.
    pub fn stop_within(&self, timeout: Duration) {
        self.with_callers(|tracker, _| tracker.begin_draining());
        let mut latest = self.latest.lock();
        latest.is_stopping = true;
        let election = latest.max_election_timeout();
        drop(latest);
        drain(self, timeout.min(CENTURY), election);
        self.halt();
    }

    /// Calls [`stop_within`](Self::stop_within) with three eighths of the time that your whole process has
    /// to shut down. That is the share which a [`Handle`](crate::Handle::stop) takes.
    pub fn stop(&self, grace_period: Duration) {
        self.stop_within(share_of_stop(grace_period));
    }

    fn with_callers<V>(
        &self, use_it: impl FnOnce(&mut CallTracker, &mut Wakers) -> V,
    ) -> Option<V> {
        let callers = self.latest.lock().callers.clone();
        Some(callers?.with(use_it))
    }

    /// Tells the replica to stop at the end of its current iteration, which looks like a crash to its
    /// callers and its peers.
    pub fn halt(&self) {
        self.mailbox.halt();
    }

    /// The replica's latest status, or `None` if it has not reported one yet or has stopped.
    ///
    /// A replica that has been stuck for an election timeout, for example on its disk, may have
    /// been replaced. Its status then shows a follower without a leader.
    pub fn status(&self) -> Option<Status> {
        self.latest.lock().status()
    }

    /// The address of the leader, if this replica is hearing from one. The network learns it from the
    /// leader's packets, so this also works for a leader that you have never configured here.
    pub fn leader(&self) -> Option<String> {
        Some(self.address_of(self.leader_id()?)?.to_string())
    }

    /// The ID of the [`leader`](Self::leader).
    pub fn leader_id(&self) -> Option<ReplicaID> {
        self.status()?.leader
    }

    /// The address at which the others reach this replica.
    pub fn address(&self) -> &str {
        self.mailbox.address.as_str()
    }
}

impl Draining for Control {
    fn status(&self) -> Option<Status> {
        Control::status(self)
    }

    fn has_open_calls(&self) -> bool {
        self.with_callers(|tracker, _| tracker.has_open_calls()) == Some(true)
    }

    fn refuse_waiting_calls(&self) {
        self.with_callers(|tracker, wakers| tracker.refuse_waiting(&crate::Error::Stopped, wakers));
    }

    fn keeps_up(&self, voter: ReplicaID, index: Index) -> bool {
        self.latest.lock().reports.keeps_up(voter, index)
    }

    fn hand_over(&self, successor: ReplicaID) {
        let (reply, _) = unbounded();
        self.queue(&mut self.latest.lock(), Request::TransferLeadership(successor), reply);
    }
}

fn begin_handover(status: &Status, latest: &LatestStatus) -> Handover {
    Handover::new(status, latest.max_election_timeout() / READY_TIMEOUT_FRACTION, system::now())
}

/// The next step of a call at a leader that has handed over while the members were `basis`.
fn step_after_handover(
    goal: &Goal, own_id: ReplicaID, basis: &Membership, status: &Status, is_removed: bool,
) -> Step {
    let current = &*status.membership;
    let wanted = goal.applied_to(current);
    // We may never get the entries that complete our own removal, and only learn of it from the
    // leader's removal notice.
    if is_removed && (wanted == *current || *goal == Goal::Removed(own_id)) {
        return Step::Finish(Ok(()));
    }
    if status.is_changing {
        return Step::Delegate(None);
    }
    if wanted == *current {
        return Step::Finish(Ok(()));
    }
    // The new leader has changed the members since the handover, and our list would undo that.
    if goal.is_list() && current != basis {
        return Step::Finish(Err(ControlError::Rejected(RejectionReason::ChangeInProgress)));
    }
    // Another call has already taken our vote away. The new leader only accepts our request while
    // we are a voter, so the caller has to repeat the call there.
    if !current.voters.contains(&own_id) {
        return Step::Finish(Err(ControlError::Rejected(RejectionReason::NotLeader)));
    }
    Step::Delegate(Some(wanted))
}

impl fmt::Display for ControlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use RejectionReason::{ChangeInProgress, InvalidTransferee, NoQuorum, NotLeader};
        let text = match self {
            ControlError::NotCaughtUp(id) => &format!(
                "replica {id} has not acknowledged the log, so it stays a learner and the voters are \
                 unchanged: check its ID and its addresses, and try again"
            ),
            ControlError::Removed(id) => &format!(
                "another call has removed replica {id} before it got its vote: add it again if you \
                 still want it"
            ),
            ControlError::NotReady(id) => &format!(
                "replica {id} is down, cut off or behind, so the leader is unchanged: wait until it \
                 has caught up, or choose another voter"
            ),
            ControlError::TransferFailed(id) => {
                &format!("replica {id} has not taken over: check who leads, and try again")
            }
            ControlError::Rejected(NotLeader) => "this replica is not the leader: ask the leader",
            ControlError::Rejected(NoQuorum) => "too few of those voters are up to form a quorum",
            ControlError::Rejected(InvalidTransferee) => "only a voter can become the leader",
            ControlError::Rejected(ChangeInProgress) => {
                "a change is still under way: check the members, and try again"
            }
            ControlError::Rejected(_) => "the leader is handing over: try again",
        };
        f.write_str(text)
    }
}

impl Error for ControlError {}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Control");
        fields
            .field("id", &self.mailbox.id())
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}
