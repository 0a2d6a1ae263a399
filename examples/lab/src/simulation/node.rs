//! One machine: a [`Raft`], its disk, its clock, and the state machine. It does what
//! [`little_raft::Replica`] does in each iteration, but an fsync takes simulated time, and a
//! visitor may crash it in the middle of one.

use super::action::{CrashPoint, Time};
use super::warnings;
use super::words::{changes_voters, configuration};
use little_raft::raft::{Raft, ReadIndex};
use little_raft::{
    Body, Index, LogId, LogUpdate, Message, ReadState, RejectionReason, ReplicaID, Request, Role,
    Snapshot, Term,
};
use little_raft_simulator::invariants::Monitor;
use little_raft_simulator::{Ready, append, ready};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

/// The replicated state is a string, and each transition appends one letter. The no-op is empty.
pub type Letter = String;
pub(crate) type Text = String;
/// The library's protocol, with those types.
pub type Replica = Raft<Letter, Text>;

/// The time between two heartbeats.
pub const HEARTBEAT: Time = 100_000;
/// The shortest and the longest time without a leader before an election.
pub const ELECTION: (Time, Time) = (300_000, 600_000);
/// How long an fsync takes.
const FSYNC: Time = 8_000;
/// The number of entries that are applied between two snapshots.
const ENTRIES_BETWEEN_SNAPSHOTS: usize = 6;

/// An input for a replica.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Message(Message<Letter, Text>),
    Write(Letter),
    Read,
    Request(Request),
}

/// An fsync in progress.
#[derive(Clone, Debug)]
pub(crate) struct Persisting {
    ready: Ready<Letter, Text>,
    pub(crate) ends: Time,
}

/// The effects of one iteration.
pub(crate) struct Effects<'a> {
    /// Checks each event against the invariants.
    monitor: &'a mut Monitor,
    pub(crate) sent: Vec<Message<Letter, Text>>,
    /// What happened, as sentences.
    pub(crate) notes: Vec<String>,
}

impl Effects<'_> {
    fn new(monitor: &mut Monitor) -> Effects<'_> {
        Effects { monitor, sent: Vec::new(), notes: Vec::new() }
    }

    fn send(&mut self, from: ReplicaID, messages: Vec<Message<Letter, Text>>) {
        for message in messages {
            self.monitor.check(|invariants| invariants.sends(from, &message));
            self.sent.push(message);
        }
    }
}

/// A read that has not been answered yet.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    read: ReadIndex,
    /// When the read began, on the replica's clock.
    asked_at: Duration,
    /// The highest index that was committed anywhere when the read began.
    committed: Index,
}

/// One machine.
#[derive(Clone, Debug)]
pub struct Node {
    /// The id of its replica.
    pub id: ReplicaID,
    /// The protocol, unless the replica is down.
    pub raft: Option<Replica>,
    /// Everything that the replica has persisted.
    pub disk: Option<LogUpdate<Letter, Text>>,
    /// The state of the state machine.
    pub state: Text,
    /// Whether the machine is paused, and does nothing.
    pub is_paused: bool,
    /// If a crash is scheduled, at which point of the next fsync it happens.
    pub crash: Option<CrashPoint>,
    pub(crate) persisting: Option<Persisting>,
    pub(crate) inbox: Vec<Input>,
    /// The voters of a new cluster. Empty if this machine is waiting to be added to a cluster.
    first_voters: BTreeSet<ReplicaID>,
    seed: u64,
    limit: usize,
    starts: u64,
    started_at: Time,
    /// How far we have moved this machine's clock forward to make its timer expire.
    ahead: Time,
    /// Letters that were proposed here, and are neither applied nor replaced yet.
    proposals: BTreeMap<LogId, Letter>,
    reads: Vec<PendingRead>,
    last_snapshot: usize,
}

/// Spreads out the seeds, so that a restarted replica does not repeat its earlier random numbers.
const SEED_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

impl Node {
    pub(crate) fn new(id: ReplicaID, first_voters: BTreeSet<ReplicaID>, seed: u64) -> Node {
        Node {
            id,
            raft: None,
            disk: None,
            state: String::new(),
            is_paused: false,
            crash: None,
            persisting: None,
            inbox: Vec::new(),
            first_voters,
            seed: seed.wrapping_mul(SEED_STEP).wrapping_add(id as u64),
            limit: 100,
            starts: 0,
            started_at: 0,
            ahead: 0,
            proposals: BTreeMap::new(),
            reads: Vec::new(),
            last_snapshot: 0,
        }
    }

    /// Starts the replica from what it has persisted.
    pub(crate) fn start(&mut self, now: Time, monitor: &mut Monitor) {
        self.starts += 1;
        self.started_at = now;
        self.ahead = 0;
        let raft = self.load();
        monitor.invariants.starts(&raft);
        self.raft = Some(raft);
        self.state = String::new();
        self.last_snapshot = 0;
        // This loads the snapshot, if one was persisted. We discard the notes about it.
        self.update_state_machine(&mut Effects::new(monitor));
    }

    fn load(&self) -> Replica {
        let (least, greatest) = ELECTION;
        let mut raft = Raft::new(
            self.id,
            self.first_voters.clone(),
            Letter::new(),
            Duration::from_micros(HEARTBEAT),
            Duration::from_micros(least)..=Duration::from_micros(greatest),
            self.seed.wrapping_add(self.starts.wrapping_mul(SEED_STEP)),
        );
        raft.max_batch = self.limit;
        raft.max_inflight = self.limit;
        // The state was only in memory, so nothing has been applied yet.
        raft.load(self.disk.clone(), 0).expect("the disk has what the replica has written");
        raft
    }

    /// The running replica, or else the one that would start from the disk.
    pub fn known(&self) -> Cow<'_, Replica> {
        self.raft.as_ref().map_or_else(|| Cow::Owned(self.load()), Cow::Borrowed)
    }

    /// Whether the replica is neither down nor paused.
    pub fn is_working(&self) -> bool {
        self.raft.is_some() && !self.is_paused
    }

    /// Makes the replicas in `first_candidates` campaign first. `limit` is used for both
    /// `max_batch` and `max_inflight`, including after a restart.
    pub(crate) fn prepare(&mut self, first_candidates: &[ReplicaID], limit: usize) {
        self.limit = limit;
        let Some(raft) = &mut self.raft else { return };
        raft.max_batch = limit;
        raft.max_inflight = limit;
        let is_first = first_candidates.contains(&self.id);
        raft.election_at = Duration::from_micros(if is_first { 30_000 } else { ELECTION.1 });
    }

    /// Stops the replica immediately. Anything that it has not persisted is lost.
    pub(crate) fn stop(&mut self) {
        self.raft = None;
        self.state.clear();
        self.is_paused = false;
        self.crash = None;
        self.persisting = None;
        self.inbox.clear();
        self.proposals.clear();
        self.reads.clear();
    }

    /// The time on this replica's clock, which counts from its start.
    fn clock(&self, now: Time) -> Duration {
        Duration::from_micros(now - self.started_at + self.ahead)
    }

    /// Converts a time on this replica's clock to world time.
    fn world_time(&self, clock: Duration) -> Time {
        let clock = clock.as_nanos().div_ceil(1_000) as Time;
        (self.started_at + clock).saturating_sub(self.ahead)
    }

    /// When the replica next sends heartbeats or, if it is not the leader, campaigns.
    pub fn timer(&self) -> Option<Time> {
        let raft = self.raft.as_ref()?;
        let leads = matches!(raft.role, Role::Leader { .. });
        Some(self.world_time(if leads { raft.deadline() } else { raft.election_at }))
    }

    /// Moves the clock forward so that the timer expires now.
    pub(crate) fn end_timer(&mut self, now: Time) {
        if let Some(timer) = self.timer() {
            self.ahead += timer.saturating_sub(now);
        }
    }

    /// If a read is waiting here, the replicas that have confirmed our leadership since it began.
    pub fn confirmers_of_read(&self) -> Option<BTreeSet<ReplicaID>> {
        let Role::Leader { peers, .. } = &self.raft.as_ref()?.role else { return None };
        let asked_at = self.reads.first()?.asked_at;
        let confirmers = peers.iter().filter(|(_, peer)| peer.acked_at > asked_at);
        Some(confirmers.map(|(id, _)| *id).chain([self.id]).collect())
    }

    /// If this replica would refuse a request for its vote, returns why. A copy of the replica makes
    /// the decision, and we only put it into words.
    pub fn refusal(&self, request: &Message<Letter, Text>, now: Time) -> Option<String> {
        let Body::RequestVote { last, early, .. } = request.body else { return None };
        let raft = self.raft.as_ref()?;
        let mut copy = raft.clone();
        copy.now = copy.now.max(self.clock(now));
        copy.after_persist.clear();
        copy.step(request.clone());
        if copy.after_persist.iter().any(|answer| matches!(answer.body, Body::Vote { .. })) {
            return None;
        }
        let own = raft.log.last();
        Some(match raft.voted_for {
            _ if request.term < raft.term => format!("term {} is over", request.term),
            _ if !early && raft.leader == Some(raft.id) => "it is the leader".into(),
            _ if !early && copy.now < raft.lease_until => "it has just heard from a leader".into(),
            Some(other) if last >= own => {
                format!("it has given its vote of term {} to replica {other}", raft.term)
            }
            _ => format!(
                "its log is more up to date. It ends with entry {} of term {}, and the candidate's \
                 with entry {} of term {}",
                own.index, own.term, last.index, last.term
            ),
        })
    }

    /// When the replica next has something to do without further input.
    pub(crate) fn due(&self) -> Option<Time> {
        if !self.is_working() {
            return None;
        }
        match &self.persisting {
            Some(persisting) => Some(persisting.ends),
            None if !self.inbox.is_empty() => Some(0),
            None => self.timer(),
        }
    }

    /// Runs an iteration, or completes the fsync of the current one.
    pub(crate) fn iterate<'a>(&mut self, now: Time, monitor: &'a mut Monitor) -> Effects<'a> {
        let mut effects = Effects::new(monitor);
        if !self.is_working() {
            return effects;
        }
        match self.persisting.take() {
            Some(persisting) if persisting.ends > now => self.persisting = Some(persisting),
            Some(persisting) => self.end_fsync(persisting.ready, &mut effects),
            None => self.begin_iteration(now, &mut effects),
        }
        for warning in warnings::take() {
            effects.notes.push(format!("Replica {} warns: {warning}.", self.id));
        }
        effects
    }

    fn begin_iteration(&mut self, now: Time, effects: &mut Effects) {
        let clock = self.clock(now);
        for input in take(&mut self.inbox) {
            self.take_in(input, now, clock, effects);
        }
        let Some(raft) = &mut self.raft else { return };
        let before = Observed::of(raft);
        // A message can only confirm a read if its timestamp is later than the read's.
        let mut ready = ready(raft, clock + Duration::from_nanos(1));
        before.compare(raft, effects);
        effects.monitor.check(|invariants| invariants.ready(raft, &ready));
        effects.send(self.id, take(&mut ready.before_persist));
        if ready.update.is_some() {
            self.persisting = Some(Persisting { ready, ends: now + FSYNC });
        } else {
            self.end_fsync(ready, effects);
        }
    }

    fn take_in(&mut self, input: Input, now: Time, clock: Duration, effects: &mut Effects) {
        let Some(raft) = &mut self.raft else { return };
        raft.now = raft.now.max(clock);
        let before = Observed::of(raft);
        match input {
            Input::Message(message) => self.take_message(message, now, effects),
            Input::Write(letter) => self.write(letter, effects),
            Input::Read => {
                let read = raft.read_index();
                let asked_at = raft.now;
                let committed = effects.monitor.invariants.commit();
                self.reads.push(PendingRead { read, asked_at, committed });
            }
            Input::Request(request) => match raft.request(request.clone()) {
                Ok(()) => effects.monitor.invariants.requested(raft.term, &request),
                Err(reason) => {
                    let id = self.id;
                    let reason = why_rejected(reason);
                    effects.notes.push(format!("Replica {id} rejects the request: {reason}."));
                }
            },
        }
        if let Some(raft) = &self.raft {
            effects.monitor.check(|invariants| invariants.observe(raft));
            before.compare(raft, effects);
        }
    }

    fn write(&mut self, letter: Letter, effects: &mut Effects) {
        let id = self.id;
        let Some(raft) = &mut self.raft else { return };
        let Some(entry) = raft.propose(Arc::new(vec![letter.clone()])) else {
            let leads = matches!(raft.role, Role::Leader { .. });
            let reason = if leads { "it is about to step down" } else { "it does not lead" };
            return effects.notes.push(format!("Replica {id} rejects {letter}: {reason}."));
        };
        effects.notes.push(format!("Replica {id} appends {letter} to its log."));
        self.proposals.insert(entry, letter);
    }

    fn take_message(&mut self, message: Message<Letter, Text>, now: Time, effects: &mut Effects) {
        // Raft has no message for a refusal, so we make a note of it.
        if let Some(reason) = self.refusal(&message, now) {
            let is_pre_vote = matches!(message.body, Body::RequestVote { pre_vote: true, .. });
            let kind = if is_pre_vote { "pre-vote" } else { "vote" };
            let Message { from_id: from, to_id: id, .. } = message;
            effects
                .notes
                .push(format!("Replica {id} refuses replica {from} its {kind}: {reason}."));
        }
        let Some(raft) = &mut self.raft else { return };
        raft.step(message);
    }

    fn end_fsync(&mut self, ready: Ready<Letter, Text>, effects: &mut Effects) {
        let id = self.id;
        let fsyncs = ready.update.is_some();
        if fsyncs && self.crash == Some(CrashPoint::BeforeFsync) {
            effects.notes.push(format!("Replica {id} crashes before its fsync is complete."));
            return self.stop();
        }
        if let Some(update) = ready.update {
            effects.monitor.check(|invariants| invariants.persists(id, &update));
            append(&mut self.disk, update);
        }
        if fsyncs && self.crash == Some(CrashPoint::AfterFsync) {
            effects.notes.push(format!("Replica {id} crashes after its fsync, before it answers."));
            return self.stop();
        }
        let Some(raft) = &mut self.raft else { return };
        let before = Observed::of(raft);
        raft.persisted();
        before.compare(raft, effects);
        effects.monitor.check(|invariants| invariants.observe(raft));
        effects.send(id, ready.after_persist);
        self.update_state_machine(effects);
        if let Some(raft) = &self.raft {
            effects.monitor.check(|invariants| invariants.ends_iteration(raft));
        }
    }

    /// Applies what is committed, answers reads, and takes snapshots.
    fn update_state_machine(&mut self, effects: &mut Effects) {
        let id = self.id;
        let Some(raft) = &mut self.raft else { return };
        if let Some(snapshot) = raft.take_restore() {
            effects.notes.push(format!("Replica {id} restores a snapshot."));
            self.last_snapshot = snapshot.last_included_index;
            effects
                .monitor
                .check(|invariants| invariants.restores(id, snapshot.last(), &snapshot.data));
            self.state = snapshot.data;
        }
        while let Some((applied, entry)) = raft.next_to_apply() {
            effects.monitor.check(|invariants| invariants.applies(id, entry));
            for letter in entry.transitions.iter() {
                self.state += letter;
            }
            raft.applied = applied.index;
            effects.monitor.check(|invariants| invariants.applied(id, applied.index, &self.state));
            if let Some(letter) = self.proposals.remove(&applied) {
                effects.notes.push(format!("Replica {id} tells the client that {letter} is done."));
            }
            // The ids in a log only grow, so any remaining proposal with a smaller id was replaced.
            while let Some(proposal) = self.proposals.first_entry()
                && *proposal.key() <= applied
            {
                let letter = proposal.remove();
                effects.notes.push(format!(
                    "Replica {id} tells the client that {letter} is lost: another leader replaced \
                     it."
                ));
            }
        }
        self.reads.retain(|pending| {
            let state = raft.read_state(pending.read);
            if state == Some(ReadState::Ready) {
                effects.monitor.check(|invariants| invariants.reads(id, pending.committed));
            }
            let answer = match state {
                None => return true,
                Some(ReadState::Ready) if self.state.is_empty() => {
                    "answers the read: no letters".into()
                }
                Some(ReadState::Ready) => format!("answers the read: {}", self.state),
                Some(ReadState::Abandoned) => "gives up the read, because it does not lead".into(),
            };
            effects.notes.push(format!("Replica {id} {answer}."));
            false
        });
        if raft.applied >= self.last_snapshot + ENTRIES_BETWEEN_SNAPSHOTS
            && let Some(last) = raft.log.id(raft.applied)
        {
            self.last_snapshot = last.index;
            raft.compact(Snapshot {
                last_included_index: last.index,
                last_included_term: last.term,
                data: self.state.clone(),
            });
        }
    }
}

fn why_rejected(reason: RejectionReason) -> &'static str {
    match reason {
        RejectionReason::NotLeader => "it does not lead",
        RejectionReason::TransferInProgress => "it is transferring its leadership",
        RejectionReason::ChangeInProgress => "a change is in progress",
        RejectionReason::NoQuorum => "too few of the new voters have caught up",
        RejectionReason::InvalidTransferee => "only another voter can take over",
        _ => "it is not possible",
    }
}

/// The parts of a replica's state whose changes we tell the visitor about.
struct Observed {
    term: Term,
    role: &'static str,
    commit: usize,
    transferee: Option<ReplicaID>,
}

fn role_of(raft: &Replica) -> &'static str {
    match &raft.role {
        Role::Candidate { pre_vote: true, .. } => "pre-candidate",
        Role::Candidate { .. } => "candidate",
        Role::Leader { .. } => "leader",
        _ => "follower",
    }
}

impl Observed {
    fn of(raft: &Replica) -> Observed {
        let transferee =
            if let Role::Leader { transferee, .. } = raft.role { transferee } else { None };
        Observed { term: raft.term, role: role_of(raft), commit: raft.commit, transferee }
    }

    /// Adds a note for everything that has changed since `self` was observed.
    fn compare(&self, raft: &Replica, effects: &mut Effects) {
        let id = &raft.id;
        let term = &raft.term;
        let role = role_of(raft);
        if self.role == "leader" && (role != "leader" || self.term != *term) {
            effects.notes.push(format!("Replica {id} no longer leads."));
        }
        if self.role != role || self.term != *term {
            let is_voter = raft.log.membership().all_voters().contains(id);
            match role {
                "pre-candidate" if is_voter => effects
                    .notes
                    .push(format!("Replica {id} hears no leader, and asks for pre-votes.")),
                "candidate" => effects
                    .notes
                    .push(format!("Replica {id} starts term {term}, and asks for votes.")),
                "leader" => effects.notes.push(format!("Replica {id} leads term {term}.")),
                _ => {}
            }
        }
        match (self.transferee, Observed::of(raft).transferee) {
            (None, Some(to)) => {
                effects.notes.push(format!("Replica {id} hands over to replica {to}."))
            }
            (Some(to), None) if role == "leader" => effects.notes.push(format!(
                "Replica {id} keeps leading, since replica {to} has not taken over."
            )),
            _ => {}
        }
        if role == "leader" && raft.commit > self.commit {
            for index in self.commit + 1..=raft.commit {
                let Some(entry) = raft.log.entry(index) else { continue };
                for letter in entry.transitions.iter().filter(|letter| !letter.is_empty()) {
                    effects.notes.push(format!("{letter} is committed."));
                }
                if let Some(members) = &entry.membership
                    && entry.transitions.is_empty()
                    && (members.outgoing.is_empty() || changes_voters(members))
                {
                    let members = configuration(members);
                    effects.notes.push(format!("A configuration is committed: {members}."));
                }
            }
        }
    }
}
