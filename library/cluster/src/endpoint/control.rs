//! How other threads watch, reconfigure and stop the replica behind an endpoint.

use crate::transport::mailbox::Mailbox;
use crossbeam_channel::{Sender, unbounded};
use little_raft::{Progress, RejectionReason, ReplicaID, Request, Role, Status};
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::collections::BTreeSet;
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
    pub(super) is_removed: bool,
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
}

/// What a [`Control`] has to do next for a request.
enum Step {
    Request(Request),
    /// An obstacle stands in the way, but may go away by itself.
    Wait(ControlError),
    Done,
}

impl Control {
    /// Changes the members to exactly these voters and learners (§6), and blocks until the change is
    /// committed. Call it at the leader.
    ///
    /// Start a new replica with [`joining`](little_raft::Replica::joining) first. We add it as a
    /// learner, and only give it a vote once it has answered during this call, and has the entries
    /// that were committed before (thesis §4.2.1). Of the new voters as a whole, only a quorum has
    /// to answer after that, so you can replace one voter while another is down.
    ///
    /// # Errors
    /// [`RejectionReason::NotLeader`] unless this replica leads. After `timeout`, the error says what
    /// stood in the way, which is [`ControlError::NotCaughtUp`] for a mistyped ID. A part of the change
    /// may still happen, and the call is safe to repeat.
    pub fn change_members(
        &self, voters: &[ReplicaID], learners: &[ReplicaID], timeout: Duration,
    ) -> Result<(), ControlError> {
        let voters = BTreeSet::from_iter(voters.iter().copied());
        let learners = &BTreeSet::from_iter(learners.iter().copied()) - &voters;
        let own_id = self.mailbox.id();
        let before = self.status().unwrap_or_default();
        let mut when_ready = None;
        self.request_until_done(timeout, |status| {
            let Status { membership, is_changing, .. } = status;
            if *is_changing {
                return Step::Wait(ControlError::Rejected(RejectionReason::ChangeInProgress));
            }
            if membership.voters == voters && membership.learners == learners {
                return Step::Done;
            }
            let newcomers = &voters - &membership.members();
            if !newcomers.is_empty() {
                let learners = &membership.learners | &newcomers;
                let voters = membership.voters.clone();
                return Step::Request(Request::ChangeMembers { voters, learners });
            }
            let mut promoted = voters.difference(&membership.voters);
            if let Some(id) = promoted.find(|id| !has_caught_up(**id, &before, status)) {
                return Step::Wait(ControlError::NotCaughtUp(*id));
            }
            // The core would still count on a voter that has died within the last election timeout.
            // The new voters may have taken long, so we only count the answers from here on.
            let since = when_ready.get_or_insert_with(|| status.clone());
            let is_up = |id: &&ReplicaID| **id == own_id || has_answered(**id, since, status);
            if 2 * voters.iter().filter(is_up).count() <= voters.len() {
                return Step::Wait(ControlError::Rejected(RejectionReason::NoQuorum));
            }
            when_ready = None;
            let voters = voters.clone();
            let learners = learners.clone();
            Step::Request(Request::ChangeMembers { voters, learners })
        })
    }

    /// Makes another voter the leader (thesis §3.10), and blocks until that voter leads. Call this
    /// method at the current leader.
    ///
    /// # Errors
    /// [`RejectionReason::InvalidTransferee`] if `to` is no voter, and otherwise as for
    /// [`change_members`](Self::change_members).
    pub fn transfer_leadership(
        &self, to: ReplicaID, timeout: Duration,
    ) -> Result<(), ControlError> {
        self.request_until_done(timeout, |status| match status.leader {
            Some(leader) if leader == to => Step::Done,
            _ => Step::Request(Request::TransferLeadership(to)),
        })
    }

    /// Keeps taking the step that `next` derives from the status, until there is none.
    fn request_until_done(
        &self, timeout: Duration, mut next: impl FnMut(&Status) -> Step,
    ) -> Result<(), ControlError> {
        use ControlError::Rejected;
        use RejectionReason::{ChangeInProgress, InvalidTransferee, NotLeader};
        let began = system::now();
        let id = self.mailbox.id();
        let mut status =
            self.status().filter(|it| it.leader == Some(id)).ok_or(Rejected(NotLeader))?;
        let (reply, results) = unbounded();
        let mut obstacle = Rejected(ChangeInProgress);
        loop {
            let request = match next(&status) {
                Step::Done => return Ok(()),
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
                self.latest.lock().requests_sent += 1;
                self.send_request.send((request, reply.clone())).or(Err(Rejected(NotLeader)))?;
                self.mailbox.wake();
            }
            system::thread::sleep(POLL_INTERVAL);
            status = self.status().ok_or(Rejected(NotLeader))?;
            for result in results.try_iter() {
                obstacle = Rejected(result.err().unwrap_or(ChangeInProgress));
            }
        }
    }

    /// Whether a leader has told the replica, since it was started, that it has been removed. You can
    /// stop the replica then. The leader does not confirm the removal of a replica that it has
    /// begun to add again, and the result becomes false again as soon as a leader writes to the
    /// replica.
    ///
    /// A removed replica may miss the news, because the leader only sends the notice once. So don't
    /// wait for `is_removed`: once [`change_members`](Self::change_members) has returned, you can
    /// stop the replica anyway.
    pub fn is_removed(&self) -> bool {
        self.latest.lock().is_removed
    }

    /// Makes the replica look for messages.
    #[cfg(feature = "testing")]
    pub(crate) fn wake(&self) {
        self.mailbox.wake();
    }

    /// Tells the replica to stop at the end of its current iteration.
    pub fn halt(&self) {
        self.mailbox.halt();
    }

    /// The replica's latest status, or `None` if it has not reported one yet or has stopped.
    ///
    /// A replica that has been stuck for an election timeout, for example on its disk, may have
    /// been replaced. Its status then shows a follower without a leader.
    pub fn status(&self) -> Option<Status> {
        let latest = self.latest.lock();
        let mut status = latest.status.clone()?;
        // Otherwise a call that undoes a request which has timed out would seem to be done already.
        status.is_changing |= latest.requests_shown < latest.requests_sent;
        if system::now() - latest.reported_at > latest.election_timeout {
            status.leader = None;
            status.role = Role::Follower;
        }
        Some(status)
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
            ControlError::Rejected(NotLeader) => "this replica is not the leader: ask the leader",
            ControlError::Rejected(NoQuorum) => "too few of those voters are up to form a quorum",
            ControlError::Rejected(InvalidTransferee) => "only a voter can become the leader",
            ControlError::Rejected(ChangeInProgress) => "a change is still under way: try again",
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
