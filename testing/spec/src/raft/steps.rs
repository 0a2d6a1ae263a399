//! The steps of `Raft.tla`. [`Raft::allows`] has their conditions, and [`Raft::take`] their effects.

#![allow(missing_docs)] // The specification explains the rules and the steps, under the same names.

use super::state::{Body, Entry, Log, LogId, Membership, Message, Messages, NOOP};
use super::state::{Node, Read, Recovery, Replica, Replicas, Role, State, Stored};
use std::mem::take;

/// A rule that a search can leave out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    OneVote,
    UpToDate,
    VotesForUs,
    VotesOfThisTerm,
    IgnoreOldLeaders,
    PrevMatches,
    KeepLaterEntries,
    CommitOnlyCompared,
    LastMatches,
    CommitOwnTerm,
    RequestAfterWrite,
    VoteAfterWrite,
    RespondAfterWrite,
    OwnVoteDurable,
    OwnEntryDurable,
    EarlyOnlyDurable,
    ApplyDurable,
    ResponsesOfThisTerm,
    ConfirmAfterRead,
    ReadAfterApply,
    ReadOwnTerm,
    OnlyVotersCount,
    JointQuorum,
    CommitBeforeChange,
    Recover,
    AwaitAll,
    SpendVote,
    BarrierCommitted,
    VoteAboveFloor,
    WinAboveFloor,
    LostUntilFloor,
    PartnerInEveryQuorum,
    ForgottenVotesExpire,
    InitialMembersSurvive,
}

/// Something that one replica does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    BeginWrite,
    EndWrite,
    Restart { commit: usize },
    EnterTerm { term: usize },
    StepDown,
    Campaign,
    Grant { request: Message },
    Win,
    Propose { value: usize },
    Replicate { prev: usize, last: usize, commit: usize, stamp: usize },
    Accept { append: Message },
    RespondEarly { append: Message, index: usize },
    Commit { index: usize },
    BeginRead,
    BeginChange { voters: Replicas },
    EndChange,
    LoseDisk,
    HearEmpty { peer: Replica },
    Found,
    HearPartner { peer: Replica },
    AppendBarrier { peer: Replica },
    HearLeader { peer: Replica },
}

/// The specification, with values for its constants.
#[derive(Clone, Debug)]
pub struct Raft {
    pub initial_members: Replicas,
    pub without: Option<Rule>,
}

impl Raft {
    fn follows(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn rule(&self, rule: Rule, condition: bool) -> bool {
        condition || !self.follows(rule)
    }

    pub fn members(&self, log: &Log) -> Membership {
        let latest = log.entries.iter().rev().find_map(|entry| entry.membership);
        latest.unwrap_or(Membership { voters: self.initial_members, outgoing: Replicas::default() })
    }

    fn is_majority(&self, set: Replicas, group: Replicas) -> bool {
        let counted =
            if self.follows(Rule::OnlyVotersCount) { set.intersection(group) } else { set };
        group.is_empty() || 2 * counted.len() > group.len()
    }

    fn is_quorum(&self, set: Replicas, log: &Log) -> bool {
        let members = self.members(log);
        self.is_majority(set, members.voters)
            && self.rule(Rule::JointQuorum, self.is_majority(set, members.outgoing))
    }

    /// Whether replica `id` may take a step. `heard` is the part of `net` that has reached it.
    pub fn allows(&self, state: &State, id: Replica, step: &Step, heard: &Messages) -> bool {
        let node = state.node(id);
        let length = node.log.entries.len();
        match step {
            Step::EndWrite | Step::StepDown | Step::BeginRead => true,
            Step::Campaign => !node.is_asking(),
            Step::BeginWrite => node.writing == node.disk && node.after_write.is_empty(),
            Step::Restart { commit } => self.may_apply(node, *commit),
            Step::EnterTerm { term } => *term > node.term,
            Step::Grant { request } => self.may_grant(id, node, request) && heard.contains(request),
            Step::Win => {
                node.role == Role::Candidate
                    && self.rule(Rule::WinAboveFloor, node.recovery == Recovery::Done)
                    && self.is_elected(id, node, heard)
            }
            Step::Propose { .. } => node.leads(),
            Step::Replicate { prev, last, commit, stamp } => {
                let is_in_log = prev <= last && *last <= length;
                node.leads() && is_in_log && *commit <= node.commit && *stamp <= node.reads.len()
            }
            Step::Accept { append } => {
                self.is_from_leader(id, node, append) && heard.contains(append)
            }
            Step::RespondEarly { append, index } => {
                self.is_from_leader(id, node, append)
                    && heard.contains(append)
                    && *index <= length
                    && self.rule(Rule::EarlyOnlyDurable, *index <= node.durable())
            }
            Step::Commit { index } => {
                node.leads()
                    && (node.commit + 1..=length).contains(index)
                    && self.rule(Rule::CommitOwnTerm, node.log.id(*index).term == node.term)
                    && self.is_acknowledged(id, node, *index, heard)
            }
            Step::BeginChange { voters } => {
                self.may_change(node)
                    && self.members(&node.log).outgoing.is_empty()
                    && !voters.is_empty()
            }
            Step::EndChange => {
                self.may_change(node) && !self.members(&node.log).outgoing.is_empty()
            }
            Step::LoseDisk => self.may_lose_disk(state, id),
            Step::HearEmpty { peer } => {
                let Recovery::Asking { awaited, .. } = node.recovery else { return false };
                awaited.contains(*peer) && state.node(*peer).log.entries.is_empty()
            }
            Step::Found => {
                let Recovery::Asking { awaited, .. } = node.recovery else { return false };
                self.initial_members.contains(id)
                    && length == 0
                    && 2 * awaited.len() < self.initial_members.len()
                    && self.rule(Rule::AwaitAll, awaited.is_empty())
            }
            Step::HearPartner { peer } => node.is_asking() && self.is_partner(state, *peer, id),
            Step::AppendBarrier { peer } => {
                let recovery = state.node(*peer).recovery;
                node.leads() && matches!(recovery, Recovery::Asking { barrier: None, .. })
            }
            Step::HearLeader { peer } => {
                let Recovery::Asking { barrier: Some(barrier), .. } = node.recovery else {
                    return false;
                };
                let leader = state.node(*peer);
                leader.leads()
                    && leader.term == barrier.term
                    && self.rule(Rule::BarrierCommitted, barrier.index <= leader.commit)
            }
        }
    }

    fn may_lose_disk(&self, state: &State, id: Replica) -> bool {
        let is_lost = |other: &Replica| *other == id || state.node(*other).disk.lost;
        let lost: Replicas = state.replicas().filter(is_lost).collect();
        let survives = |group: Replicas| 2 * lost.intersection(group).len() <= group.len();
        let logs = state.nodes.iter().map(|node| &node.log);
        let current = logs.filter(|log| state.committed.is_prefix_of(log));
        let mut memberships = current.chain([&state.committed]).map(|log| self.members(log));
        memberships.all(|members| survives(members.voters) && survives(members.outgoing))
            && self.rule(Rule::InitialMembersSurvive, survives(self.initial_members))
    }

    fn is_partner(&self, state: &State, peer: Replica, id: Replica) -> bool {
        let partner = state.node(peer);
        let Membership { voters, outgoing } = self.members(&partner.log);
        let pair = Replicas::from_iter([peer, id]);
        let is_in_pair = |group: Replicas| group.intersection(pair) == group;
        let is_in_every_quorum =
            voters.contains(peer) && (outgoing.is_empty() || outgoing.contains(peer));
        partner.recovery == Recovery::Done
            && !partner.log.entries.is_empty()
            && is_in_pair(voters)
            && is_in_pair(outgoing)
            && (voters.contains(id) || outgoing.contains(id))
            && self.rule(Rule::PartnerInEveryQuorum, is_in_every_quorum)
    }

    fn may_grant(&self, id: Replica, node: &Node, request: &Message) -> bool {
        let Body::RequestVote { last } = request.body else { return false };
        request.from != id
            && !node.is_asking()
            && self.rule(Rule::VoteAboveFloor, last >= node.floor())
            && request.term == node.term
            && self.rule(Rule::OneVote, node.vote.is_none_or(|vote| vote == request.from))
            && self.rule(Rule::UpToDate, last >= node.log.last())
    }

    fn is_elected(&self, id: Replica, node: &Node, heard: &Messages) -> bool {
        let is_vote = |message: &&Message| {
            let Body::Vote { to } = message.body else { return false };
            self.rule(Rule::VotesForUs, to == id)
                && self.rule(Rule::VotesOfThisTerm, message.term == node.term)
        };
        let mut votes: Replicas = heard.iter().filter(is_vote).map(|vote| vote.from).collect();
        let is_written = node.disk.term == node.term && node.disk.vote == Some(id);
        if self.rule(Rule::OwnVoteDurable, is_written || node.recovery != Recovery::Done) {
            votes.insert(id);
        }
        self.is_quorum(votes, &node.log)
    }

    fn is_from_leader(&self, id: Replica, node: &Node, message: &Message) -> bool {
        matches!(message.body, Body::Append { .. })
            && !node.is_asking()
            && message.from != id
            && message.term <= node.term
            && self.rule(Rule::IgnoreOldLeaders, message.term == node.term)
    }

    /// The senders of those `Responses` whose `last` and `stamp` satisfy `counts`.
    fn responders(
        &self, node: &Node, heard: &Messages, counts: impl Fn(LogId, usize) -> bool,
    ) -> Replicas {
        let is_counted = |message: &&Message| {
            let Body::AppendResponse { last, stamp } = message.body else { return false };
            self.rule(Rule::ResponsesOfThisTerm, message.term == node.term) && counts(last, stamp)
        };
        heard.iter().filter(is_counted).map(|response| response.from).collect()
    }

    fn is_acknowledged(&self, id: Replica, node: &Node, index: usize, heard: &Messages) -> bool {
        let mut holders = self.responders(node, heard, |last, _| {
            last.index >= index && self.rule(Rule::LastMatches, node.log.contains(last))
        });
        if self.rule(Rule::OwnEntryDurable, index <= node.durable()) {
            holders.insert(id);
        }
        self.is_quorum(holders, &node.log)
    }

    fn may_change(&self, node: &Node) -> bool {
        node.leads()
            && self.rule(Rule::CommitBeforeChange, node.log.membership_index() <= node.commit)
    }

    /// `MayApply`
    pub fn may_apply(&self, node: &Node, index: usize) -> bool {
        index <= node.commit && self.rule(Rule::ApplyDurable, index <= node.durable())
    }

    /// `MayAnswer`. Reads are numbered from 1.
    pub fn may_answer(
        &self, state: &State, id: Replica, read: usize, applied: usize, heard: &Messages,
    ) -> bool {
        let node = state.node(id);
        let mut confirmed = self
            .responders(node, heard, |_, stamp| self.rule(Rule::ConfirmAfterRead, stamp >= read));
        confirmed.insert(id);
        node.leads()
            && self.may_apply(node, applied)
            && self.rule(Rule::ReadAfterApply, applied >= node.reads[read - 1].commit)
            && self.rule(Rule::ReadOwnTerm, node.log.id(applied).term == node.term)
            && self.is_quorum(confirmed, &node.log)
    }

    /// Takes a step, which [`allows`](Self::allows) must have allowed.
    pub fn take(&self, state: &mut State, id: Replica, step: &Step) {
        let node = &mut state.nodes[id - 1];
        let members = self.members(&node.log);
        match step {
            Step::BeginWrite => {
                node.writing = node.stored();
                node.after_write = take(&mut node.queued);
            }
            Step::EndWrite => {
                node.disk = node.writing.clone();
                state.forgotten.retain(|vote| !node.after_write.contains(vote));
                state.net.extend(take(&mut node.after_write));
            }
            Step::Restart { commit } => {
                let is_catching_up = matches!(node.recovery, Recovery::CatchingUp { .. });
                if is_catching_up && !self.follows(Rule::LostUntilFloor) {
                    let log = node.disk.log.clone();
                    node.disk = Stored { term: node.term, vote: node.vote, log, lost: false };
                }
                self.start(state, id, *commit);
            }
            Step::EnterTerm { term } => {
                node.term = *term;
                node.vote = None;
                node.role = Role::Follower;
            }
            Step::StepDown => node.role = Role::Follower,
            Step::Campaign => {
                node.term += 1;
                node.vote = Some(id);
                node.role = Role::Candidate;
                let body = Body::RequestVote { last: node.log.last() };
                let request = Message { from: id, term: node.term, body };
                if self.follows(Rule::ForgottenVotesExpire) {
                    expire_votes(state, &request);
                }
                self.queue(state, request, Rule::RequestAfterWrite);
            }
            Step::Grant { request } => {
                node.vote = Some(request.from);
                let vote =
                    Message { from: id, term: node.term, body: Body::Vote { to: request.from } };
                self.queue(state, vote, Rule::VoteAfterWrite);
            }
            Step::Win => {
                node.role = Role::Leader;
                extend(node, NOOP, Some(members));
                state.won.push(node.term);
            }
            Step::Propose { value } => extend(node, *value, None),
            Step::Replicate { prev, last, commit, stamp } => {
                state.net.insert(state.append_entries(id, *prev, *last, *commit, *stamp));
            }
            Step::Accept { append } => {
                let last = self.accept(node, append);
                self.queue(state, response(id, append, last), Rule::RespondAfterWrite);
            }
            Step::RespondEarly { append, index } => {
                state.net.insert(response(id, append, node.log.id(*index)));
            }
            Step::Commit { index } => {
                node.commit = *index;
                let prefix = node.log.prefix(*index);
                if state.committed.is_prefix_of(&prefix) {
                    state.committed = prefix;
                }
            }
            Step::BeginRead => {
                node.reads
                    .push(Read { commit: node.commit, must_see: state.committed.entries.len() });
            }
            Step::BeginChange { voters } => {
                extend(node, NOOP, Some(Membership { voters: *voters, outgoing: members.voters }));
            }
            Step::EndChange => {
                extend(node, NOOP, Some(Membership { outgoing: Replicas::default(), ..members }));
            }
            Step::LoseDisk => {
                node.disk = Stored { lost: self.follows(Rule::Recover), ..Stored::default() };
                node.losses += 1;
                self.start(state, id, 0);
            }
            Step::HearEmpty { peer } => {
                if let Recovery::Asking { awaited, .. } = &mut node.recovery {
                    awaited.remove(*peer);
                }
                adopt_term(state, id, *peer);
            }
            Step::Found => self.resume(state, id, LogId::default()),
            Step::HearPartner { peer } => {
                adopt_term(state, id, *peer);
                let floor = state.node(*peer).log.last();
                self.resume(state, id, floor);
            }
            Step::AppendBarrier { peer } => {
                extend(node, NOOP, None);
                let last = node.log.last();
                if let Recovery::Asking { barrier, .. } = &mut state.node_mut(*peer).recovery {
                    *barrier = Some(last);
                }
            }
            Step::HearLeader { peer } => {
                if let Recovery::Asking { barrier: Some(floor), .. } = node.recovery {
                    adopt_term(state, id, *peer);
                    self.resume(state, id, floor);
                }
            }
        }
    }

    /// `Start`
    fn start(&self, state: &mut State, id: Replica, commit: usize) {
        let node = state.node_mut(id);
        let Node { disk, losses, .. } = take(node);
        let Stored { term, vote, log, lost } = disk.clone();
        let writing = disk.clone();
        *node = Node { term, vote, log, commit, losses, disk, writing, ..Node::default() };
        if !lost {
            return;
        }
        let mut awaited = self.initial_members;
        awaited.remove(id);
        node.recovery = Recovery::Asking { awaited, barrier: None };
        let is_own_vote = |it: &&Message| it.from == id && matches!(it.body, Body::Vote { .. });
        state.forgotten.extend(state.net.iter().filter(is_own_vote).cloned());
    }

    /// `Resumed`
    fn resume(&self, state: &mut State, id: Replica, floor: LogId) {
        let node = state.node_mut(id);
        node.vote = self.follows(Rule::SpendVote).then_some(id);
        node.recovery = Recovery::CatchingUp { floor };
        end_recovery_at_floor(node);
    }

    /// Returns the entry that the response names.
    fn accept(&self, node: &mut Node, append: &Message) -> LogId {
        let Body::Append { prev, entries, commit, .. } = &append.body else { panic!("{append:?}") };
        node.role = Role::Follower;
        if prev.index > node.log.entries.len()
            || !self.rule(Rule::PrevMatches, node.log.contains(*prev))
        {
            return node.log.last();
        }
        let theirs = node.log.prefix(prev.index).followed_by(entries);
        if !(self.follows(Rule::KeepLaterEntries) && theirs.is_prefix_of(&node.log)) {
            node.log = theirs.clone();
        }
        end_recovery_at_floor(node);
        let compared = if self.follows(Rule::CommitOnlyCompared) { &theirs } else { &node.log };
        node.commit = node.commit.max(compared.entries.len().min(*commit));
        theirs.last()
    }

    fn queue(&self, state: &mut State, message: Message, rule: Rule) {
        if !self.follows(rule) {
            state.net.insert(message);
        } else if !state.net.contains(&message) || state.forgotten.contains(&message) {
            state.node_mut(message.from).queued.insert(message);
        }
    }
}

/// `Expired`
fn expire_votes(state: &mut State, request: &Message) {
    let body = Body::Vote { to: request.from };
    let is_expired = |vote: &Message| vote.term == request.term && vote.body == body;
    for vote in state.forgotten.extract_if(.., is_expired) {
        state.net.remove(&vote);
    }
}

/// `Hearing`
fn adopt_term(state: &mut State, id: Replica, peer: Replica) {
    let term = state.node(peer).term;
    let node = state.node_mut(id);
    node.term = node.term.max(term);
}

/// `Settled`
fn end_recovery_at_floor(node: &mut Node) {
    if node.log.last() >= node.floor() {
        node.recovery = Recovery::Done;
    }
}

fn extend(node: &mut Node, value: usize, membership: Option<Membership>) {
    node.log = node.log.followed_by(&[Entry { term: node.term, value, membership }]);
}

fn response(from: Replica, append: &Message, last: LogId) -> Message {
    let Body::Append { stamp, .. } = append.body else { panic!("{append:?}") };
    Message { from, term: append.term, body: Body::AppendResponse { last, stamp } }
}
