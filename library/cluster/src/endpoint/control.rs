//! How other threads watch, reconfigure and stop the replica behind an endpoint.
//!
//! The core only takes whole lists of members, so a request that was derived from an old membership
//! would undo whatever has happened since. A call therefore keeps its [`Goal`], and derives each
//! request from the latest status. It does that under the lock of the status, and the status shows
//! a change from the moment that the request is queued. So no two requests have the same basis.

use super::SharedDesk;
use super::desk::Desk;
use crate::api::config::CENTURY;
use crate::api::pending::Wakers;
use crate::calls::departure::{Departing, depart};
use crate::transport::mailbox::Mailbox;
use crossbeam_channel::{Sender, unbounded};
use little_raft::{Membership, Progress, RejectionReason, ReplicaID, Request, Role, Status};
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
}

pub(super) struct LatestStatus {
    pub(super) status: Option<Status>,
    pub(super) reported_at: Instant,
    pub(super) election_timeout: Duration,
    /// How many requests have been sent, and how many of them `status` reflects.
    pub(super) requests_sent: usize,
    pub(super) requests_shown: usize,
    /// The goals of the calls that are changing the members right now.
    pub(super) running: Vec<Goal>,
    /// The latest members that were not changing, or else the first that we have seen.
    pub(super) settled: Option<Arc<Membership>>,
    pub(super) is_removed: bool,
    pub(super) callers: Option<Arc<SharedDesk>>,
}

impl LatestStatus {
    /// Unlike [`Status::is_changing`], this does not count a new leader's first entry.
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
        // Otherwise we would derive a request from members that a queued request is about to change.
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

/// The endpoint's side of a [`Control`]. It withdraws the status however the replica ends.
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
    /// This replica was to become a voter, but has not acknowledged the log in time. It is a learner
    /// now, and the voters have not changed.
    NotCaughtUp(ReplicaID),
    /// This replica was to become a voter, but another call has removed it in the meantime.
    Removed(ReplicaID),
}

/// What a [`Control`] has to do next for a request.
enum Step {
    Request(Request),
    /// An obstacle stands in the way, but may go away by itself.
    Wait(ControlError),
    Finish(Result<(), ControlError>),
}

/// What a call bases its next step on.
struct View<'a> {
    status: &'a Status,
    running: &'a [Goal],
    /// Whether the core has accepted the call's latest request.
    is_accepted: bool,
}

impl Control {
    /// Makes the replica `id` a voter (§6), and blocks until the change is committed. Call it at the
    /// leader. All other members stay as they are, whatever other calls do at the same time.
    ///
    /// Start a new replica with [`joining`](little_raft::Replica::joining) first. We add it as a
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
    /// stop that replica then. Call this method at the leader, which may also remove itself. All
    /// other members stay as they are, and if `id` is not a member, the call succeeds.
    ///
    /// # Errors
    /// [`RejectionReason::NoQuorum`] if too few of the remaining voters answer within `timeout`, and
    /// otherwise as for [`add_voter`](Self::add_voter).
    pub fn remove_member(&self, id: ReplicaID, timeout: Duration) -> Result<(), ControlError> {
        self.pursue(&Goal::Removed(id), timeout)
    }

    /// Changes the members to exactly these voters and learners (§6), and blocks until the change is
    /// committed. Call it at the leader. New voters catch up first, as with
    /// [`add_voter`](Self::add_voter).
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

    /// Changes the members in up to two steps: new voters become learners, and then the rest happens.
    /// We never repeat a step that the core has accepted, because another call may have reversed it
    /// on purpose.
    fn pursue(&self, goal: &Goal, timeout: Duration) -> Result<(), ControlError> {
        use ControlError::Rejected;
        let own_id = self.mailbox.id();
        let (_running, before) = self.begin(goal)?;
        let mut when_ready = None;
        let mut has_had_learners = false;
        let mut is_last_request = false;
        self.request_until_done(timeout, |View { status, running, is_accepted }| {
            // A list that is between its steps would overwrite our change, so it goes first.
            if status.is_changing || running.iter().any(|other| other.is_list() && other != goal) {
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
            let Membership { voters, learners, .. } = wanted;
            let mut promoted = voters.difference(&current.voters);
            if let Some(id) = promoted.find(|id| !has_caught_up(**id, &before, status)) {
                return Step::Wait(ControlError::NotCaughtUp(*id));
            }
            // The core would still count on a voter that has died within the last election timeout.
            // The new voters may have taken long, so we only count the answers from here on.
            let since = when_ready.get_or_insert_with(|| status.clone());
            let is_up = |id: &&ReplicaID| **id == own_id || has_answered(**id, since, status);
            if 2 * voters.iter().filter(is_up).count() <= voters.len() {
                return Step::Wait(Rejected(RejectionReason::NoQuorum));
            }
            when_ready = None;
            is_last_request = true;
            Step::Request(Request::ChangeMembers { voters, learners })
        })
    }

    /// Makes another voter the leader (thesis §3.10), and blocks until that voter leads. Call this
    /// method at the current leader.
    ///
    /// # Errors
    /// [`RejectionReason::InvalidTransferee`] if `to` is no voter, and otherwise as for
    /// [`add_voter`](Self::add_voter).
    pub fn transfer_leadership(
        &self, to: ReplicaID, timeout: Duration,
    ) -> Result<(), ControlError> {
        self.request_until_done(timeout, |view| match view.status.leader {
            Some(leader) if leader == to => Step::Finish(Ok(())),
            _ => Step::Request(Request::TransferLeadership(to)),
        })
    }

    /// Keeps taking the step that `next` derives from the status, until there is none.
    fn request_until_done(
        &self, timeout: Duration, mut next: impl FnMut(View<'_>) -> Step,
    ) -> Result<(), ControlError> {
        use ControlError::Rejected;
        use RejectionReason::{ChangeInProgress, InvalidTransferee, NotLeader};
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
            let view = View { status: &status, running: &latest.running, is_accepted };
            let request = match next(view) {
                Step::Finish(result) => return result,
                Step::Request(request) => Some(request),
                Step::Wait(reason) => {
                    obstacle = reason;
                    None
                }
            };
            if status.leader.is_some_and(|leader| leader != id) {
                return Err(Rejected(NotLeader));
            }
            if obstacle == Rejected(InvalidTransferee) || system::now() - began > timeout {
                return Err(obstacle);
            }
            if let Some(request) = request.filter(|_| !status.is_changing) {
                obstacle = Rejected(ChangeInProgress);
                is_accepted = false;
                latest.requests_sent += 1;
                self.send_request.send((request, reply.clone())).or(Err(Rejected(NotLeader)))?;
                self.mailbox.wake();
            }
            drop(latest);
            system::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether a leader has told the replica, since it was started, that it has been removed. You can
    /// stop the replica then. The leader does not confirm the removal of a replica that it has
    /// begun to add again, and the result becomes false again as soon as a leader writes to the
    /// replica.
    ///
    /// A removed replica may miss the news, because the leader only sends the notice once. So don't
    /// wait for `is_removed`: once [`remove_member`](Self::remove_member) has returned, you can
    /// stop the replica anyway.
    pub fn is_removed(&self) -> bool {
        self.latest.lock().is_removed
    }

    /// Makes the replica look for messages.
    #[cfg(feature = "testing")]
    pub(crate) fn wake(&self) {
        self.mailbox.wake();
    }

    /// Stops the replica without its callers noticing. Call this when your process gets SIGTERM, and
    /// then wait for [`Replica::start`](little_raft::Replica::start) to return.
    ///
    /// Its [`Callers`](super::Callers) refuse new calls with [`Error::Stopped`](crate::Error::Stopped),
    /// and finish the open ones. A leader then hands over to the voter that is furthest along (thesis
    /// §3.10). The replica [halts](Self::halt) once that is done, or after three eighths of `timeout`,
    /// which leaves the rest for your own shutdown.
    pub fn stop(&self, timeout: Duration) {
        self.with_callers(|desk, _| desk.depart());
        let election = self.latest.lock().election_timeout.saturating_mul(2);
        depart(self, timeout.min(CENTURY), election.min(CENTURY));
        self.halt();
    }

    fn with_callers<V>(&self, use_it: impl FnOnce(&mut Desk, &mut Wakers) -> V) -> Option<V> {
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
}

impl Departing for Control {
    fn status(&self) -> Option<Status> {
        Control::status(self)
    }

    fn has_open_calls(&self) -> bool {
        self.with_callers(|desk, _| desk.has_open_calls()) == Some(true)
    }

    fn refuse_waiting_calls(&self) {
        self.with_callers(|desk, wakers| desk.refuse_waiting(&crate::Error::Stopped, wakers));
    }

    fn is_ready(&self, _voter: ReplicaID) -> bool {
        true
    }

    fn hand_over(&self, successor: ReplicaID) {
        let mut latest = self.latest.lock();
        latest.requests_sent += 1;
        let (reply, _) = unbounded();
        // If the endpoint is gone, so is the status.
        let _ = self.send_request.send((Request::TransferLeadership(successor), reply));
        self.mailbox.wake();
    }
}

fn progress_of(id: ReplicaID, status: &Status) -> Progress {
    let Role::Leader { peers, .. } = &status.role else { return Progress::default() };
    peers.get(&id).cloned().unwrap_or_default()
}

/// Whether a peer has answered between these two statuses of its leader.
fn has_answered(id: ReplicaID, before: &Status, now: &Status) -> bool {
    progress_of(id, now).acked_at > progress_of(id, before).acked_at
}

/// Whether a peer has answered since `before`, and has the entries that were committed by then.
fn has_caught_up(id: ReplicaID, before: &Status, now: &Status) -> bool {
    has_answered(id, before, now) && progress_of(id, now).matched >= before.commit.max(1)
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
