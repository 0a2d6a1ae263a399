//! The steps of `Raft.tla`. [`Raft::allows`] has their conditions, and [`Raft::take`] their effects.

#![allow(missing_docs)] // The specification explains the rules and the steps, under the same names.

use super::state::{Body, Entry, Log, LogId, Membership, Message, Messages, NOOP};
use super::state::{Node, Read, Replica, Replicas, Role, State, Stored};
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
            Step::EndWrite | Step::StepDown | Step::Campaign | Step::BeginRead => true,
            Step::BeginWrite => node.writing == node.disk && node.after_write.is_empty(),
            Step::Restart { commit } => self.may_apply(node, *commit),
            Step::EnterTerm { term } => *term > node.term,
            Step::Grant { request } => self.may_grant(id, node, request) && heard.contains(request),
            Step::Win => node.role == Role::Candidate && self.is_elected(id, node, heard),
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
        }
    }

    fn may_grant(&self, id: Replica, node: &Node, request: &Message) -> bool {
        let Body::RequestVote { last } = request.body else { return false };
        request.from != id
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
        if self
            .rule(Rule::OwnVoteDurable, node.disk.term == node.term && node.disk.vote == Some(id))
        {
            votes.insert(id);
        }
        self.is_quorum(votes, &node.log)
    }

    fn is_from_leader(&self, id: Replica, node: &Node, message: &Message) -> bool {
        matches!(message.body, Body::Append { .. })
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
                state.net.extend(take(&mut node.after_write));
            }
            Step::Restart { commit } => {
                let disk = node.disk.clone();
                let Stored { term, vote, log } = disk.clone();
                let writing = disk.clone();
                *node = Node { term, vote, log, commit: *commit, disk, writing, ..Node::default() };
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
        }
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
        let compared = if self.follows(Rule::CommitOnlyCompared) { &theirs } else { &node.log };
        node.commit = node.commit.max(compared.entries.len().min(*commit));
        theirs.last()
    }

    fn queue(&self, state: &mut State, message: Message, rule: Rule) {
        if !self.follows(rule) {
            state.net.insert(message);
        } else if !state.net.contains(&message) {
            state.node_mut(message.from).queued.insert(message);
        }
    }
}

fn extend(node: &mut Node, value: usize, membership: Option<Membership>) {
    node.log = node.log.followed_by(&[Entry { term: node.term, value, membership }]);
}

fn response(from: Replica, append: &Message, last: LogId) -> Message {
    let Body::Append { stamp, .. } = append.body else { panic!("{append:?}") };
    Message { from, term: append.term, body: Body::AppendResponse { last, stamp } }
}
