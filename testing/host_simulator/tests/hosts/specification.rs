//! Trace validation for whole hosts: each message that a host gives to the network must be one that
//! `testing/spec/src/raft/Raft.tla` can send at that moment. That includes what the library sends
//! behind the core's back, such as old entries from its disk.
//!
//! We take the steps of the specification that explain each event. Its state only changes in
//! `try_step`, which asks it first, so a wrong guess can only cause a false alarm. Reads are left
//! out, because the library leaves their confirmation to the core.

use host_simulator::{Event, Record, Run};
use little_raft::{Body, Entry, Index, LogId, LogUpdate, Membership, Message, ReplicaID, Role};
use little_raft_cluster::{SnapshotData, Transition};
use spec::raft::{self as model, Invariant, Messages, NOOP, Raft, Replica, State, Step};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The specification numbers its replicas from 1 to 7.
const MAX_REPLICAS: usize = 7;

type HostMessage = Message<Transition, SnapshotData>;
type Conformance<T = ()> = Result<T, String>;
type Counts = BTreeMap<&'static str, usize>;

struct Validator<'a> {
    raft: Raft,
    state: State,
    /// The specification's number for each ID.
    numbers: BTreeMap<ReplicaID, Replica>,
    heard: BTreeMap<Replica, Messages>,
    counts: &'a mut Counts,
}

/// A host's log begins with the initial state at index 1, which the specification does not count.
fn index(index: Index) -> usize {
    index.saturating_sub(1)
}

fn log_id(id: LogId) -> model::LogId {
    model::LogId { term: id.term, index: index(id.index) }
}

fn check(is_allowed: bool, what: impl Debug) -> Conformance {
    if is_allowed { Ok(()) } else { Err(format!("{what:?} is not allowed")) }
}

/// Returns the records up to the first that has an eighth replica, and a number for each ID.
fn number_replicas(records: &[Record]) -> (&[Record], BTreeMap<ReplicaID, Replica>) {
    let mut numbers = BTreeMap::new();
    for (position, record) in records.iter().enumerate() {
        let entries = match &record.event {
            Event::Sent(Message { body: Body::Append { entries, .. }, .. }) => &entries[..],
            Event::Persisting(update) => &update.entries[..],
            _ => &[],
        };
        let memberships = entries.iter().filter_map(|entry| entry.membership.as_ref());
        for id in memberships.flat_map(|it| it.all_voters()).chain([record.id]) {
            let next = numbers.len() + 1;
            if *numbers.entry(id).or_insert(next) > MAX_REPLICAS {
                return (&records[..position], numbers);
            }
        }
    }
    (records, numbers)
}

fn validate(records: &[Record], counts: &mut Counts) -> Conformance {
    let (records, numbers) = number_replicas(records);
    // The first write of the replica with the initial state names all initial members.
    let initial_members = records.iter().find_map(|record| match &record.event {
        Event::Writing(update) if update.base.index == 1 => Some(&update.membership.voters),
        _ => None,
    });
    let Some(initial_members) =
        initial_members.and_then(|ids| ids.iter().map(|id| numbers.get(id).copied()).collect())
    else {
        return Ok(());
    };
    let mut validator = Validator {
        raft: Raft { initial_members, without: None },
        state: State::new(MAX_REPLICAS),
        numbers,
        heard: (1..=MAX_REPLICAS).map(|id| (id, Messages::new())).collect(),
        counts,
    };
    for (position, record) in records.iter().enumerate() {
        validator.explain(record).map_err(|error| format!("{error} at {position}: {record:?}"))?;
    }
    let holds = |invariant: &Invariant| invariant.holds(&validator.raft, &validator.state);
    check(Invariant::ALL.iter().all(holds), "the final state")
}

impl Validator<'_> {
    fn try_step(&mut self, id: Replica, step: Step) -> bool {
        let is_allowed = self.raft.allows(&self.state, id, &step, &self.heard[&id]);
        if is_allowed {
            self.raft.take(&mut self.state, id, &step);
        }
        is_allowed
    }

    fn step(&mut self, id: Replica, step: Step) -> Conformance {
        check(self.try_step(id, step.clone()), step)
    }

    fn explain(&mut self, record: &Record) -> Conformance {
        let id = self.numbers[&record.id];
        match &record.event {
            Event::Loaded => self.restart(id, record)?,
            Event::Received(message) => self.receive(id, message, record)?,
            Event::Sent(message) => return self.send(id, message, record),
            Event::Persisting(update) => {
                self.enter_term(id, update.term, update.voted_for);
                return self.propose(id, update.first, &update.entries);
            }
            Event::Writing(update) => return self.begin_write(id, update),
            Event::Written => return self.step(id, Step::EndWrite),
            // A lone voter wins after its write, and writes its first entry in the next iteration.
            Event::Iterated => {
                self.follow_core(id, record);
                check(index(record.commit) <= self.state.node(id).durable(), "applying that")?;
            }
        }
        self.compare(id, record)
    }

    fn restart(&mut self, id: Replica, record: &Record) -> Conformance {
        // Whoever bootstraps the group has written its initial term along with the initial state.
        // Any other replica begins in term 1.
        if self.state.node(id).term == 0 && (record.last.index == 1 || record.term == 1) {
            self.step(id, Step::EnterTerm { term: record.term })?;
            self.step(id, Step::BeginWrite)?;
        }
        // The write that was under way may or may not have reached the disk.
        let disk = &self.state.node(id).disk;
        let vote = record.voted_for.map(|vote| self.numbers[&vote]);
        if (disk.term, disk.vote, disk.log.last()) != (record.term, vote, log_id(record.last)) {
            self.step(id, Step::EndWrite)?;
        }
        self.try_step(id, Step::Commit { index: index(record.commit) });
        // A host may forget its commit index at one start, and find it again at the next.
        let node = self.state.node(id);
        let commit = node.commit.min(node.durable());
        self.heard.insert(id, Messages::new());
        self.step(id, Step::Restart { commit })
    }

    fn receive(&mut self, id: Replica, message: &HostMessage, record: &Record) -> Conformance {
        self.enter_term(id, record.term, record.voted_for);
        if let Some(received) = self.translate(message)? {
            *self.counts.entry("messages that the library has changed").or_default() +=
                usize::from(!self.state.net.contains(&received));
            let received = self.original_of(id, received);
            let is_append = matches!(received.body, model::Body::Append { .. });
            let is_real = self.state.net.contains(&received);
            if is_real {
                self.heard.entry(id).or_default().insert(received.clone());
            }
            // A core without the initial state rejects everything. And the library makes heartbeats
            // from real messages, after a write and while its store is behind. Neither is `Accept`.
            if is_append && (!is_real || record.last.index == 0) {
                let append = self.heard_append(id, received.term)?;
                // The core may be in a later term by the time that its rejection is sent.
                if record.last.index == 0 {
                    self.try_step(id, Step::RespondEarly { append, index: 0 });
                }
            } else {
                check(is_real, &received)?;
                self.try_step(id, Step::Accept { append: received.clone() });
            }
            if record.voted_for == Some(message.from_id) {
                self.try_step(id, Step::Grant { request: received });
            }
        }
        self.follow_core(id, record);
        Ok(())
    }

    /// The library may have lowered a number to what is on its disk. The specification gets the
    /// closest message that was really sent, and so may commit more than the core does.
    fn original_of(&self, id: Replica, received: model::Message) -> model::Message {
        use model::Body::{Append, AppendResponse};
        let implies = |sent: &model::Body| match (sent, &received.body) {
            (
                Append { prev, entries, commit, .. },
                Append { prev: own_prev, entries: own_entries, commit: own_commit, .. },
            ) => {
                // The second delivery leaves out the entries, because the core has them.
                let is_repeated = own_entries.is_empty()
                    && own_prev.index == prev.index + entries.len()
                    && self.state.node(id).log.contains(*own_prev);
                (is_repeated || (prev, entries) == (own_prev, own_entries)) && commit >= own_commit
            }
            (AppendResponse { last, .. }, AppendResponse { last: own, .. }) => {
                last.term == own.term && last.index >= own.index
            }
            _ => false,
        };
        let mut sent =
            self.state.net.iter().filter(|it| (it.from, it.term) == (received.from, received.term));
        sent.find(|it| implies(&it.body)).cloned().unwrap_or(received)
    }

    /// Delivers some append of this term's leader, and returns it.
    fn heard_append(&mut self, id: Replica, term: usize) -> Conformance<model::Message> {
        let is_append =
            |it: &&model::Message| it.term == term && matches!(it.body, model::Body::Append { .. });
        let append = self.state.net.iter().find(is_append).cloned();
        let append = append.ok_or_else(|| format!("nobody has sent an append in term {term}"))?;
        self.heard.entry(id).or_default().insert(append.clone());
        Ok(append)
    }

    fn enter_term(&mut self, id: Replica, term: usize, voted_for: Option<ReplicaID>) {
        let is_own_vote = voted_for.is_some_and(|vote| self.numbers.get(&vote) == Some(&id));
        let has_campaigned = term > self.state.node(id).term && is_own_vote;
        self.try_step(id, Step::EnterTerm { term: term - usize::from(has_campaigned) });
        if has_campaigned {
            self.try_step(id, Step::Campaign);
        }
    }

    /// Wins, commits and steps down as the core has, if the specification allows that.
    fn follow_core(&mut self, id: Replica, record: &Record) {
        self.enter_term(id, record.term, record.voted_for);
        if matches!(record.role, Role::Leader { .. }) {
            self.try_step(id, Step::Win);
        }
        self.try_step(id, Step::Commit { index: index(record.commit) });
        if !matches!(record.role, Role::Leader { .. } | Role::Candidate { pre_vote: false, .. }) {
            self.try_step(id, Step::StepDown);
        }
    }

    /// If we lead, appends those of these entries that are new. The first has the index `first`.
    fn propose(&mut self, id: Replica, first: Index, entries: &[Entry<Transition>]) -> Conformance {
        for (position, entry) in (index(first)..).zip(entries) {
            if position == self.state.node(id).log.last().index + 1 {
                let step = match self.entry(entry) {
                    model::Entry { membership: None, value, .. } => Step::Propose { value },
                    model::Entry { membership: Some(members), .. } => {
                        match members.outgoing.is_empty() {
                            true => Step::EndChange,
                            false => Step::BeginChange { voters: members.voters },
                        }
                    }
                };
                self.step(id, step)?;
            }
        }
        Ok(())
    }

    fn begin_write(
        &mut self, id: Replica, update: &LogUpdate<Transition, SnapshotData>,
    ) -> Conformance {
        let entries = Vec::from_iter(update.entries.iter().map(|entry| self.entry(entry)));
        let log = &self.state.node(id).log;
        check(log.entries.get(index(update.first - 1)..) == Some(&entries), "this write")?;
        check(log.contains(log_id(update.base)), "this base")?;
        self.step(id, Step::BeginWrite)
    }

    fn send(&mut self, id: Replica, message: &HostMessage, record: &Record) -> Conformance {
        match &message.body {
            Body::Append { prev, entries, commit, .. } => {
                self.try_step(id, Step::Commit { index: index(*commit) });
                self.propose(id, prev.index + 1, entries)?;
                if prev.index < record.base.index {
                    *self.counts.entry("old entries from disk").or_default() += entries.len();
                }
            }
            Body::InstallSnapshot { snapshot, .. } => {
                self.try_step(id, Step::Commit { index: index(snapshot.last_included_index) });
                *self.counts.entry("snapshots announced").or_default() += 1;
            }
            _ => {}
        }
        let Some(sent) = self.translate(message)? else { return Ok(()) };
        *self.counts.entry("messages").or_default() += 1;
        let node = self.state.node(id);
        let is_response = matches!(sent.body, model::Body::AppendResponse { .. });
        *self.counts.entry("responses during a write").or_default() +=
            usize::from(is_response && node.stored() != node.disk);
        match &sent.body {
            _ if self.state.net.contains(&sent) => {}
            model::Body::Append { prev, entries, commit, .. } => {
                let last = prev.index + entries.len();
                self.step(
                    id,
                    Step::Replicate { prev: prev.index, last, commit: *commit, stamp: 0 },
                )?;
            }
            model::Body::AppendResponse { last, .. } if sent.term == node.term => {
                let append = self.heard_append(id, sent.term)?;
                self.step(id, Step::RespondEarly { append, index: last.index })?;
            }
            // The code skips a write that would change nothing.
            _ if node.stored() == node.disk => {
                self.step(id, Step::BeginWrite)?;
                self.step(id, Step::EndWrite)?;
            }
            _ => {}
        }
        check(self.state.net.contains(&sent), &sent)
    }

    fn compare(&self, id: Replica, record: &Record) -> Conformance {
        let node = self.state.node(id);
        let vote = record.voted_for.map(|vote| self.numbers[&vote]);
        let is_same = (node.term, node.vote) == (record.term, vote)
            && node.leads() == matches!(record.role, Role::Leader { .. })
            && node.log.last() == log_id(record.last)
            && node.commit >= index(record.commit);
        let expected = (node.term, node.vote, node.role, node.log.last(), node.commit);
        check(is_same, format_args!("a state other than {expected:?}"))
    }

    /// The message in the specification's terms, or `None` if it only affects when things happen.
    fn translate(&self, message: &HostMessage) -> Conformance<Option<model::Message>> {
        let body = match &message.body {
            Body::RequestVote { last, pre_vote: false, .. } => {
                model::Body::RequestVote { last: log_id(*last) }
            }
            Body::Vote { pre_vote: false } => {
                model::Body::Vote { to: self.numbers[&message.to_id] }
            }
            Body::Append { prev, entries, commit, .. } => {
                let entries = entries.iter().map(|entry| self.entry(entry)).collect();
                model::Body::Append {
                    prev: log_id(*prev),
                    entries,
                    commit: index(*commit),
                    stamp: 0,
                }
            }
            Body::InstallSnapshot { snapshot, membership, .. } => {
                let last = log_id(snapshot.last());
                check(self.state.committed.contains(last), "a snapshot that is not committed")?;
                let log = self.state.committed.prefix(last.index);
                check(self.membership(membership) == self.raft.members(&log), membership)?;
                let prev = log.id(0);
                model::Body::Append { prev, entries: log.entries, commit: last.index, stamp: 0 }
            }
            Body::AppendResponse { last, .. } => {
                model::Body::AppendResponse { last: log_id(*last), stamp: 0 }
            }
            _ => return Ok(None),
        };
        Ok(Some(model::Message { from: self.numbers[&message.from_id], term: message.term, body }))
    }

    fn membership(&self, members: &Membership) -> model::Membership {
        let [voters, outgoing] = [&members.voters, &members.outgoing]
            .map(|ids| ids.iter().map(|id| self.numbers[id]).collect());
        model::Membership { voters, outgoing }
    }

    /// The value of an entry is a hash of its transitions.
    fn entry(&self, entry: &Entry<Transition>) -> model::Entry {
        let mut hasher = DefaultHasher::new();
        for transition in entry.transitions.iter() {
            match transition {
                Transition::Commands { stream, commands } => (stream, commands).hash(&mut hasher),
                other => format!("{other:?}").hash(&mut hasher),
            }
        }
        let membership = entry.membership.as_deref().map(|members| self.membership(members));
        let value = if membership.is_some() { NOOP } else { hasher.finish() as usize };
        model::Entry { term: entry.term, value, membership }
    }
}

/// It goes on until it has seen each kind of event. `TRACE_SEEDS=1000` makes more runs.
#[test]
fn what_hosts_send_follows_the_specification() {
    let seeds = std::env::var("TRACE_SEEDS").map_or(20, |seeds| seeds.parse().unwrap());
    let events = [
        "messages",
        "old entries from disk",
        "snapshots announced",
        "messages that the library has changed",
        "responses during a write",
    ];
    let mut counts = Counts::new();
    for seed in 0..seeds + 200 {
        let (report, records) = Run::new(seed).record();
        assert_eq!(report.violation, None, "seed {seed}");
        assert_eq!(validate(&records, &mut counts), Ok(()), "seed {seed}");
        if seed >= seeds && events.iter().all(|event| counts.get(event) > Some(&0)) {
            return;
        }
    }
    panic!("some of {events:?} never happen: {counts:#?}");
}

#[test]
fn an_old_entry_that_the_leader_never_had_is_rejected() {
    for seed in 0.. {
        let (_, mut records) = Run::new(seed).record();
        let (validated, _) = number_replicas(&records);
        let length = validated.len();
        for Record { event, base, .. } in &mut records[..length] {
            if let Event::Sent(Message { body: Body::Append { prev, entries, .. }, .. }) = event
                && prev.index < base.index
            {
                entries[0].term += 1;
                return assert!(validate(&records, &mut Counts::new()).is_err());
            }
        }
    }
}
