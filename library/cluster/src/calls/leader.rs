//! The leader's part in the calls of all replicas, including its own. It lasts for one term.

use super::envelope::{Change, ChangeID, Envelope, Forward, Output, Refusal};
use crate::entries::{Content, StreamID, Transition};
use crate::net::packet::BATCH_BYTES;
use bytes::Bytes;
use little_raft::{Index, RejectionReason, ReplicaID, Request, Role, Status, Term};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::mem::take;

/// We ignore commands while this many bytes of them wait to be proposed, and ask for them again
/// later. It takes the full windows of eight replicas to get there.
const MAX_PROPOSAL_BYTES: usize = 32 << 20;

/// How many changes we remember. A caller stops asking once it has its answer, so we only need
/// those whose requests may still be in flight. The value is arbitrary.
const MAX_CHANGES: usize = 4096;

pub(crate) struct Leader {
    id: ReplicaID,
    term: Term,
    /// What has not been handed to the core yet, in the order in which it must enter the log.
    proposals: VecDeque<Transition>,
    proposal_bytes: usize,
    /// For each stream, the position of the next command that we accept.
    streams: HashMap<StreamID, u64>,
    changes: HashMap<ChangeID, ChangeProgress>,
    /// The keys of `changes`, oldest first.
    change_order: VecDeque<ChangeID>,
    /// The changes that get their next step with the next status.
    asked: Vec<ChangeID>,
    /// The step that the core should take next.
    request: Option<Request>,
    /// The change that the latest request belongs to.
    requester: Option<ChangeID>,
}

/// What we remember about a change, so that a repeated request does not repeat a step.
struct ChangeProgress {
    caller: ReplicaID,
    change: Change,
    /// The commit index at its first step. A learner that has reached it has caught up.
    goal: Option<Index>,
    has_tried_transfer: bool,
    result: Option<Result<(), Refusal>>,
}

enum Step {
    Wait,
    Request(Request),
    Finish(Result<(), Refusal>),
}

impl Leader {
    /// `initial_state` is what we propose first, if the group may not have a state yet.
    pub(crate) fn new(id: ReplicaID, term: Term, initial_state: Option<Bytes>) -> Leader {
        let mut leader = Leader {
            id,
            term,
            proposals: VecDeque::new(),
            proposal_bytes: 0,
            streams: HashMap::new(),
            changes: HashMap::new(),
            change_order: VecDeque::new(),
            asked: Vec::new(),
            request: None,
            requester: None,
        };
        if let Some(state) = initial_state {
            leader.push(Content::InitialState(state));
        }
        leader
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// Accepts those of the commands that continue their stream; see `writes`.
    pub(crate) fn on_forward(&mut self, from: ReplicaID, forward: Forward, output: &mut Output) {
        let Forward { term, stream, attempt, position, commands } = forward;
        if term != self.term || self.proposal_bytes >= MAX_PROPOSAL_BYTES {
            return;
        }
        let expected = self.streams.get(&stream).copied().unwrap_or(0);
        let Some(repeated) = expected.checked_sub(position) else {
            return output.send(from, Envelope::Gap { stream, attempt, position: expected });
        };
        let new = commands.into_iter().skip(repeated as usize);
        self.streams.insert(stream, expected + new.len() as u64);
        for command in new {
            self.push(Content::Command { stream, command });
        }
    }

    fn push(&mut self, content: Content) {
        let transition = Transition { content };
        self.proposal_bytes += transition.size();
        self.proposals.push_back(transition);
    }

    pub(crate) fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }

    pub(crate) fn proposal_count(&self) -> usize {
        self.proposals.len()
    }

    /// The next proposals, as many as should go into one entry. They stay in the queue until you
    /// call [`proposed`](Self::proposed) for each, because the core turns them down during a
    /// leadership transfer.
    pub(crate) fn next_batch(&self) -> Vec<Transition> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for transition in &self.proposals {
            bytes += transition.size();
            if bytes > BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(transition.clone());
        }
        batch
    }

    /// The oldest proposal is in the log now.
    pub(crate) fn proposed(&mut self) {
        if let Some(transition) = self.proposals.pop_front() {
            self.proposal_bytes -= transition.size();
        }
    }

    /// A caller has asked for a change, perhaps not for the first time. We must have confirmed our
    /// leadership since then, or we could answer from a membership that is out of date.
    pub(crate) fn on_change(&mut self, caller: ReplicaID, id: ChangeID, change: Change) {
        let new =
            ChangeProgress { caller, change, goal: None, has_tried_transfer: false, result: None };
        if let Entry::Vacant(entry) = self.changes.entry(id) {
            entry.insert(new);
            self.change_order.push_back(id);
        }
        if self.change_order.len() > MAX_CHANGES
            && let Some(oldest) = self.change_order.pop_front()
        {
            self.changes.remove(&oldest);
        }
        self.asked.push(id);
    }

    /// Takes the next step of the changes that were asked for, until one needs a request to the
    /// core. Returns whether there is such a request.
    pub(crate) fn advance_changes(&mut self, status: &Status, output: &mut Output) -> bool {
        for id in take(&mut self.asked) {
            if self.request.is_some() {
                break;
            }
            let Some(progress) = self.changes.get_mut(&id) else { continue };
            progress.goal.get_or_insert(status.commit);
            match progress.result.map_or_else(|| next_step(self.id, progress, status), Step::Finish)
            {
                Step::Wait => {}
                Step::Request(request) => {
                    progress.has_tried_transfer |=
                        matches!(request, Request::TransferLeadership(_));
                    self.request = Some(request);
                    self.requester = Some(id);
                }
                Step::Finish(result) => self.finish(id, result, output),
            }
        }
        self.request.is_some()
    }

    pub(crate) fn take_request(&mut self) -> Option<Request> {
        self.request.take()
    }

    /// The core has rejected the request that it took last.
    pub(crate) fn on_rejection(&mut self, reason: RejectionReason, output: &mut Output) {
        // The other reasons pass by themselves, and the caller will ask again.
        if reason == RejectionReason::NoQuorum
            && let Some(id) = self.requester
        {
            self.finish(id, Err(Refusal::NoQuorum), output);
        }
    }

    fn finish(&mut self, id: ChangeID, result: Result<(), Refusal>, output: &mut Output) {
        if let Some(progress) = self.changes.get_mut(&id) {
            progress.result = Some(result);
            output.send(progress.caller, Envelope::Changed { id, result });
        }
    }
}

fn next_step(own: ReplicaID, progress: &ChangeProgress, status: &Status) -> Step {
    let Role::Leader { peers, transferee: None, .. } = &status.role else { return Step::Wait };
    if status.is_changing {
        return Step::Wait;
    }
    let current = &status.membership;
    let mut voters = current.voters.clone();
    let mut learners = current.learners.clone();
    match &progress.change {
        Change::Add(id) | Change::Promote(id) if voters.contains(id) => {}
        Change::Add(id) => {
            learners.insert(*id);
        }
        Change::Promote(id) => {
            if !learners.remove(id) {
                return Step::Finish(Err(Refusal::Removed));
            }
            // A voter that is far behind would hold up the quorum (thesis §4.2.1).
            if peers.get(id).is_none_or(|peer| Some(peer.matched) < progress.goal) {
                return Step::Wait;
            }
            voters.insert(*id);
        }
        Change::Remove(id) => {
            voters.remove(id);
            learners.remove(id);
        }
        Change::Set { voters: new_voters, learners: new_learners } => {
            voters = new_voters.clone();
            learners = new_learners - new_voters;
        }
        Change::Transfer(id) if *id == own => {}
        Change::Transfer(id) if !voters.contains(id) => {
            return Step::Finish(Err(Refusal::NotVoter));
        }
        Change::Transfer(_) if progress.has_tried_transfer => {
            return Step::Finish(Err(Refusal::TransferFailed));
        }
        Change::Transfer(id) => return Step::Request(Request::TransferLeadership(*id)),
    }
    if voters == current.voters && learners == current.learners {
        return Step::Finish(Ok(()));
    }
    // A leader that removed itself would leave the group without one for an election timeout. So we
    // hand over to the most up-to-date voter, which then removes us (thesis §4.2.2).
    let staying = peers.iter().filter(|(id, _)| voters.contains(id) && current.voters.contains(id));
    if !voters.contains(&own)
        && !progress.has_tried_transfer
        && let Some((successor, _)) = staying.max_by_key(|(_, peer)| (peer.matched, peer.acked_at))
    {
        return Step::Request(Request::TransferLeadership(*successor));
    }
    Step::Request(Request::ChangeMembers { voters, learners })
}
