//! The simulated clock and network around the replicas.
//!
//! No two things ever happen at the same time. A time therefore identifies exactly one state of the
//! world, and everything that happens follows from the [`Setup`] and the times of the actions.

use super::action::{Action, CrashPoint, LinkState, Setup, Time};
use super::node::{Effects, Input, Letter, Node, Replica, Text};
use super::{warnings, words};
use little_raft::{Body, LogId, Membership, Message, ReplicaID, Request, Role, Term};
use little_raft_simulator::initial_membership;
use little_raft_simulator::invariants::{Invariants, Monitor};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;

/// The shortest and the longest time that a message takes.
const LATENCY: (Time, Time) = (28_000, 34_000);
/// The shortest and the longest time that a message takes over a slow link.
const SLOW_LATENCY: (Time, Time) = (100_000, 130_000);
/// The maximum number of machines.
pub const MAX_MACHINES: usize = 7;
/// How many notes we keep.
const NOTES: usize = 60;

/// A message in flight.
#[derive(Clone, Debug)]
pub struct Packet {
    /// Messages are numbered from 1, in the order in which they were sent.
    pub number: u64,
    /// The message itself.
    pub message: Message<Letter, Text>,
    /// When it was sent.
    pub sent: Time,
    /// When it arrives, or is lost.
    pub arrives: Time,
    /// Whether it is lost in flight.
    pub is_lost: bool,
}

/// An event that we tell the visitor about.
#[derive(Clone, Debug)]
pub struct Note {
    /// When it happened.
    pub at: Time,
    /// What happened, as a sentence.
    pub text: String,
}

/// A lesson.
#[derive(Debug)]
pub struct Lesson {
    /// Its name in links.
    pub name: &'static str,
    /// Its title.
    pub title: &'static str,
    /// The sections of the paper or the thesis that it shows.
    pub section: &'static str,
    /// The number of replicas at the beginning.
    pub replicas: usize,
    /// The replicas whose timers expire first.
    pub first_candidates: &'static [ReplicaID],
    /// The `max_batch` and the `max_inflight` of every replica.
    pub limit: usize,
    /// Its steps.
    pub steps: &'static [Step],
}

/// One step of a lesson. It begins at the first moment at which its claim holds.
#[derive(Debug)]
pub struct Step {
    /// The claim, in words. It is shown for as long as it holds.
    pub text: &'static str,
    /// The claim, as a check.
    pub holds: fn(&World) -> bool,
    /// What happens until the next step, to follow "Next:". In the last step, an invitation to play.
    pub next: &'static str,
    /// What we do to the cluster when the visitor goes on.
    pub actions: fn(&World) -> Vec<Action>,
}

/// The progress of a lesson.
#[derive(Clone, Debug)]
pub struct Progress {
    /// The lesson.
    pub lesson: &'static Lesson,
    /// The step that has begun last.
    pub step: usize,
    /// When that step began.
    pub since: Time,
    /// Its actions, until they have been performed.
    due: Vec<Action>,
    /// Whether its claim has held ever since.
    pub holds: bool,
    /// Whether the visitor has done something since. The lesson then stands still.
    pub is_disturbed: bool,
}

impl Progress {
    fn begin(lesson: &'static Lesson, step: usize, world: &World) -> Progress {
        let due = (lesson.steps[step].actions)(world);
        Progress { lesson, step, since: world.now, due, holds: true, is_disturbed: false }
    }

    fn disturb(&mut self) {
        self.is_disturbed = true;
        self.holds = false;
        self.due.clear();
    }

    /// The progress after an event.
    fn follow(self, world: &World) -> Progress {
        match self.lesson.steps.get(self.step + 1) {
            Some(next) if !self.is_disturbed && (next.holds)(world) => {
                Progress::begin(self.lesson, self.step + 1, world)
            }
            _ => Progress {
                holds: self.holds && (self.lesson.steps[self.step].holds)(world),
                ..self
            },
        }
    }
}

/// The whole cluster at one moment.
#[derive(Clone, Debug)]
pub struct World {
    /// The current time.
    pub now: Time,
    /// The machines, starting with replica 1.
    pub nodes: Vec<Node>,
    /// The messages in flight, in the order in which they were sent.
    pub packets: Vec<Packet>,
    /// The links that are slow or cut, by sender and receiver.
    pub links: BTreeMap<(ReplicaID, ReplicaID), LinkState>,
    /// To whom each replica has sent its vote, by the term and the voter.
    pub ballots: BTreeMap<(Term, ReplicaID), ReplicaID>,
    /// The most recent notes.
    pub notes: VecDeque<Note>,
    /// The lesson, if there is one.
    pub progress: Option<Progress>,
    /// When something last happened.
    pub changed: Time,
    /// Checks each event against the invariants of Raft.
    pub monitor: Monitor,
    seed: u64,
    random: Xoshiro256PlusPlus,
    sent: u64,
    written: usize,
}

impl World {
    /// Creates a world, and starts all its replicas. `lesson` is the one that `setup` names.
    pub fn new(setup: &Setup, lesson: Option<&'static Lesson>) -> World {
        warnings::install();
        let voters: BTreeSet<ReplicaID> = (1..=setup.replicas).collect();
        let membership = initial_membership(voters.clone());
        let invariants = Invariants::new(MAX_MACHINES + 1, membership, LogId::default());
        let mut world = World {
            now: 0,
            nodes: Vec::new(),
            packets: Vec::new(),
            links: BTreeMap::new(),
            ballots: BTreeMap::new(),
            notes: VecDeque::new(),
            progress: None,
            changed: 0,
            monitor: Monitor::new(invariants),
            seed: setup.seed,
            random: Xoshiro256PlusPlus::seed_from_u64(setup.seed),
            sent: 0,
            written: 0,
        };
        for id in &voters {
            let mut node = Node::new(*id, voters.clone(), setup.seed);
            node.start(0, &mut world.monitor);
            world.nodes.push(node);
        }
        let Some(lesson) = lesson else {
            // The first election is easier to follow if a single replica stands for it.
            let first = 1 + setup.seed as usize % setup.replicas;
            world.prepare(&[first], 100);
            return world;
        };
        world.prepare(lesson.first_candidates, lesson.limit);
        world.progress = Some(Progress::begin(lesson, 0, &world));
        world
    }

    fn prepare(&mut self, first_candidates: &[ReplicaID], limit: usize) {
        for node in &mut self.nodes {
            node.prepare(first_candidates, limit);
        }
    }

    /// The machine with this id.
    pub fn node(&self, id: ReplicaID) -> Option<&Node> {
        self.nodes.get(id.checked_sub(1)?)
    }

    fn node_mut(&mut self, id: ReplicaID) -> Option<&mut Node> {
        self.nodes.get_mut(id.checked_sub(1)?)
    }

    /// The replicas that are not down. They may be paused.
    pub fn running(&self) -> impl Iterator<Item = &Replica> {
        self.nodes.iter().filter_map(|node| node.raft.as_ref())
    }

    /// The replicas that believe that they lead.
    pub fn leaders(&self) -> impl Iterator<Item = &Replica> {
        self.running().filter(|raft| matches!(raft.role, Role::Leader { .. }))
    }

    /// Of those, the one with the latest term.
    pub fn leader(&self) -> Option<&Replica> {
        self.leaders().max_by_key(|raft| raft.term)
    }

    /// Whether any leader has committed this entry.
    pub fn is_committed(&self, id: LogId) -> bool {
        self.monitor.invariants.committed().any(|committed| committed.id == id)
    }

    /// When the next event happens, if the visitor does nothing. `Time::MAX` stands for never.
    pub fn next_event(&self) -> Time {
        let lesson = self.progress.iter().filter(|it| !it.due.is_empty()).map(|it| it.since);
        let arrivals = self.packets.iter().map(|packet| packet.arrives);
        let next = lesson.chain(arrivals).chain(self.nodes.iter().filter_map(Node::due)).min();
        next.unwrap_or(Time::MAX).max(self.now + 1)
    }

    /// Runs the next event.
    pub fn take_event(&mut self) {
        let at = self.next_event();
        let is_due = |time: Time| time <= at;
        self.begin_change(at);
        let of_lesson = self.progress.as_mut().map(|it| take(&mut it.due)).unwrap_or_default();
        if !of_lesson.is_empty() {
            of_lesson.iter().for_each(|action| self.perform(action));
        } else if let Some(index) = self.packets.iter().position(|packet| is_due(packet.arrives)) {
            self.arrive(index);
        } else if let Some(node) = self.nodes.iter().find(|node| node.due().is_some_and(is_due)) {
            self.iterate(node.id);
        }
        self.progress = self.progress.take().map(|progress| progress.follow(self));
    }

    fn begin_change(&mut self, at: Time) {
        self.now = at;
        self.changed = at;
    }

    /// Performs a visitor's action, one microsecond from now.
    pub fn act(&mut self, action: &Action) {
        self.begin_change(self.now + 1);
        self.progress.iter_mut().for_each(Progress::disturb);
        self.perform(action);
    }

    fn arrive(&mut self, index: usize) {
        let packet = self.packets.remove(index);
        if !packet.is_lost {
            self.give(packet.message.to_id, Input::Message(packet.message));
        }
    }

    /// Gives an input to a replica, which runs an iteration immediately if it can.
    fn give(&mut self, id: ReplicaID, input: Input) {
        let Some(node) = self.node_mut(id) else { return };
        if node.raft.is_some() {
            node.inbox.push(input);
            if node.persisting.is_none() {
                self.iterate(id);
            }
        }
    }

    fn iterate(&mut self, id: ReplicaID) {
        let was_violated = self.monitor.violation.is_some();
        let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) else { return };
        let Effects { sent, notes, .. } = node.iterate(self.now, &mut self.monitor);
        for text in notes {
            self.note(text);
        }
        if !was_violated && let Some(violation) = &self.monitor.violation {
            self.note(format!("This violates {violation}. That is a bug: please report the link."));
        }
        for message in sent {
            self.send(message);
        }
    }

    fn send(&mut self, message: Message<Letter, Text>) {
        if let Body::Vote { pre_vote: false } = message.body {
            self.ballots.insert((message.term, message.from_id), message.to_id);
        }
        let state = self.link(message.from_id, message.to_id);
        let (least, greatest) = if state == LinkState::Slow { SLOW_LATENCY } else { LATENCY };
        let latency = self.random.random_range(least..=greatest);
        let is_lost = state == LinkState::Cut;
        // The page shows a lost message disappearing halfway.
        let arrives = self.now + if is_lost { latency / 2 } else { latency };
        self.sent += 1;
        let number = self.sent;
        let sent = self.now;
        self.packets.push(Packet { number, message, sent, arrives, is_lost });
    }

    /// What happens to messages from one replica to another.
    pub fn link(&self, from: ReplicaID, to: ReplicaID) -> LinkState {
        self.links.get(&(from, to)).copied().unwrap_or(LinkState::Works)
    }

    fn note(&mut self, text: String) {
        if self.notes.len() == NOTES {
            self.notes.pop_front();
        }
        self.notes.push_back(Note { at: self.now, text });
    }

    /// Performs an action. If that is impossible, adds a note that says why.
    fn perform(&mut self, action: &Action) {
        match action {
            Action::Write(id) => {
                let letter = self.next_letter();
                self.ask(*id, Input::Write(letter));
            }
            Action::Read(id) => self.ask(*id, Input::Read),
            Action::TransferLeadership(id) => {
                self.ask_leader(Request::TransferLeadership(*id));
            }
            Action::Members { voters, learners } => {
                let mut ids = voters | learners;
                ids.retain(|id| self.node(*id).is_none());
                if !ids.is_empty() {
                    return self
                        .note(format!("These replicas do not exist: {}.", words::list(&ids)));
                }
                let voters = voters.clone();
                let learners = learners - &voters;
                self.ask_leader(Request::ChangeMembers { voters, learners });
            }
            Action::AddMachine => self.add_machine(),
            Action::Link(from, to, state) => self.set_link(*from, *to, *state),
            Action::Heal => {
                self.links.clear();
                self.note("All links work again.".into());
            }
            Action::Lose(number) => {
                let index = self.packets.iter().position(|packet| packet.number == *number);
                let Some(Packet { message, .. }) = index.map(|it| self.packets.remove(it)) else {
                    return;
                };
                let Message { from_id: from, to_id: to, .. } = message;
                self.note(format!("A message from replica {from} to replica {to} is lost."));
            }
            Action::Deliver(number) => {
                let index = self.packets.iter().position(|packet| packet.number == *number);
                if let Some(index) = index {
                    self.arrive(index);
                }
            }
            Action::Crash(id, _)
            | Action::CancelCrash(id)
            | Action::Restart(id)
            | Action::Pause(id)
            | Action::Resume(id)
            | Action::Timeout(id) => self.control(*id, action),
        }
    }

    fn next_letter(&mut self) -> Letter {
        let letter = char::from(b'A' + (self.written % 26) as u8);
        self.written += 1;
        letter.to_string()
    }

    fn ask(&mut self, id: ReplicaID, input: Input) {
        if self.node(id).is_none_or(|node| node.raft.is_none()) {
            return self.note(format!("Replica {id} is down, so it cannot be asked."));
        }
        if self.node(id).is_some_and(|node| node.is_paused) {
            self.note(format!("Replica {id} is paused, so the request waits until it resumes."));
        }
        self.give(id, input);
    }

    fn ask_leader(&mut self, request: Request) {
        match self.leader() {
            Some(leader) => self.ask(leader.id, Input::Request(request)),
            None => self.note("There is no leader to ask.".into()),
        }
    }

    /// Whether the leader would accept another member. We only ask it once for each new machine,
    /// so a machine that it rejects stays outside the cluster.
    pub fn can_add_machine(&self) -> bool {
        let id = self.nodes.len() + 1;
        let Some(leader) = self.leader() else { return false };
        let Some(node) = self.node(leader.id) else { return false };
        // A request that arrives during an fsync waits in the inbox, where Raft cannot see it.
        let has_request = node.inbox.iter().any(|input| matches!(input, Input::Request(_)));
        if id > MAX_MACHINES || node.is_paused || has_request {
            return false;
        }
        leader.clone().request(add_learner(leader, id)).is_ok()
    }

    fn add_machine(&mut self) {
        let id = self.nodes.len() + 1;
        if id > MAX_MACHINES {
            return self.note(format!("There cannot be more than {MAX_MACHINES} replicas."));
        }
        let mut node = Node::new(id, BTreeSet::new(), self.seed);
        node.start(self.now, &mut self.monitor);
        self.nodes.push(node);
        self.note(format!("Replica {id} starts. It is empty, and waits to be added."));
        let Some(leader) = self.leader() else { return };
        self.ask_leader(add_learner(leader, id));
    }

    fn set_link(&mut self, from: ReplicaID, to: ReplicaID, state: LinkState) {
        if from == to || self.node(from).is_none() || self.node(to).is_none() {
            return;
        }
        self.links.insert((from, to), state);
        if state == LinkState::Works {
            self.links.remove(&(from, to));
        }
        for packet in &mut self.packets {
            let is_on_link = packet.message.from_id == from && packet.message.to_id == to;
            if is_on_link && state == LinkState::Cut && !packet.is_lost {
                packet.is_lost = true;
                // It disappears at once.
                packet.arrives = self.now + 1;
            }
        }
        let what = match state {
            LinkState::Works => "arrive again",
            LinkState::Slow => "arrive late",
            LinkState::Cut => "are lost",
        };
        self.note(format!("Messages from replica {from} to replica {to} {what}."));
    }

    /// Starts, stops, pauses or resumes a replica, or makes its timer expire.
    fn control(&mut self, id: ReplicaID, action: &Action) {
        let now = self.now;
        let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) else { return };
        let is_up = node.raft.is_some();
        let text = match action {
            Action::Restart(_) if !is_up => {
                node.start(now, &mut self.monitor);
                "starts from what it has persisted"
            }
            _ if !is_up => return,
            Action::Crash(_, CrashPoint::Now) => {
                node.stop();
                "crashes. What it has not persisted is lost"
            }
            Action::Crash(_, point) => {
                node.crash = Some(*point);
                "will crash at its next fsync"
            }
            Action::CancelCrash(_) => {
                node.crash = None;
                "will not crash after all"
            }
            Action::Pause(_) => {
                node.is_paused = true;
                "is paused, and does nothing until it resumes"
            }
            Action::Resume(_) => {
                node.is_paused = false;
                "resumes"
            }
            Action::Timeout(_) => {
                node.end_timer(now);
                "behaves as if its timer had ended"
            }
            _ => return,
        };
        self.note(format!("Replica {id} {text}."));
    }
}

/// A new replica starts as a learner, so that it can catch up before its vote counts.
fn add_learner(leader: &Replica, id: ReplicaID) -> Request {
    let Membership { voters, learners, .. } = &**leader.log.membership();
    let mut learners = learners.clone();
    learners.insert(id);
    Request::ChangeMembers { voters: voters.clone(), learners }
}
