//! A cluster of [`Raft`]s in one thread. The script decides when messages arrive, when time passes
//! and how long an fsync takes.

mod commands;
mod disk;
mod text;

use disk::Disk;
use little_raft::raft::{Raft, ReadIndex};
use little_raft::{Index, LogId, ReadState, ReplicaID, Role};
use little_raft_simulator::invariants::{Invariants, Violation};
use little_raft_simulator::{initial_membership, ready};
use std::{cell::RefCell, collections::*, mem::take, time::Duration};
use text::*;

/// A transition is just a name, and the state is the list of all names that were applied.
type State = Vec<String>;
type Message = little_raft::Message<String, State>;
type Body = little_raft::Body<String, State>;
type Entry = little_raft::Entry<String>;
type LogUpdate = little_raft::LogUpdate<String, State>;
type Ready = little_raft_simulator::Ready<String, State>;

/// Scripts name the replicas n1 to n9.
const MAX_ID: ReplicaID = 9;

/// One replica with its storage and its state machine.
#[derive(Default)]
struct Node {
    /// The protocol, unless the replica is down.
    raft: Option<Raft<String, State>>,
    /// The voters of the new cluster. Empty if the replica is waiting to be added to an existing
    /// one.
    voters: BTreeSet<ReplicaID>,
    starts: u64,
    /// Whether it recovers if it starts empty. Most scripts skip the founding of their cluster.
    recovers: bool,
    clock: Duration,
    disk: Disk,
    /// If true, an fsync lasts until the script ends it.
    persists_slowly: bool,
    /// The fsync that is in progress.
    persisting: Option<Ready>,
    /// The messages that have arrived during that fsync.
    inbox: Vec<Message>,
    /// If true, committed entries wait until the script applies them.
    applies_slowly: bool,
    state: State,
    /// The unanswered reads, each with the index that was committed when it started.
    reads: Vec<(ReadIndex, Index)>,
    was_leader: bool,
}

/// A message in flight.
#[derive(Clone)]
struct Envelope {
    /// Where the message arrives, which is its receiver unless the script misdelivers it.
    to: ReplicaID,
    message: Message,
    sent_at: Duration,
}

/// The cluster that a script drives.
#[derive(Default)]
pub(crate) struct Cluster {
    nodes: BTreeMap<ReplicaID, Node>,
    /// The `max_batch` and the `max_inflight` of every replica.
    limit: Option<usize>,
    /// Messages in flight, in the order in which they were sent.
    sent: Vec<Envelope>,
    /// Messages that the script has put aside.
    held: Vec<Envelope>,
    /// Links that lose all messages.
    cuts: BTreeSet<(ReplicaID, ReplicaID)>,
    /// The number of messages that were sent over each link during the last `run`.
    counts: BTreeMap<(ReplicaID, ReplicaID), usize>,
    time: Duration,
    /// `None` until the command `cluster`.
    invariants: Option<Invariants>,
    shows_messages: bool,
    output: Vec<String>,
}

impl Cluster {
    /// Takes the output since the last call.
    pub(crate) fn take_output(&mut self) -> Vec<String> {
        take(&mut self.output)
    }

    fn node(&mut self, id: ReplicaID) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("there is no n{id}"))
    }

    fn raft(&mut self, id: ReplicaID) -> &mut Raft<String, State> {
        self.node(id).raft.as_mut().unwrap_or_else(|| panic!("n{id} is down"))
    }

    fn invariants(&mut self) -> &mut Invariants {
        self.invariants.as_mut().expect("a script begins with `cluster`")
    }

    /// Begins the history of a cluster with these voters.
    fn begin_history(&mut self, voters: BTreeSet<ReplicaID>) {
        let membership = initial_membership(voters);
        self.invariants = Some(Invariants::new(MAX_ID + 1, membership, LogId::default()));
    }

    /// Checks an event of a running replica against the invariants.
    fn check(
        &mut self, id: ReplicaID,
        event: impl FnOnce(&mut Invariants, &Raft<String, State>) -> Result<(), Violation>,
    ) {
        let raft = self.nodes[&id].raft.as_ref().unwrap_or_else(|| panic!("n{id} is down"));
        let invariants = self.invariants.as_mut().expect("a script begins with `cluster`");
        require(event(invariants, raft));
    }

    fn print(&mut self, text: String) {
        self.output.push(text);
    }

    /// Starts a replica from what it has persisted.
    fn start(&mut self, id: ReplicaID) {
        let limit = self.limit;
        let node = self.node(id);
        node.starts += 1;
        node.clock = Duration::ZERO;
        let seed = id as u64 + 1000 * node.starts;
        let heartbeat = Duration::from_millis(10);
        let election = Duration::from_millis(100)..=Duration::from_millis(200);
        let noop = "noop".to_string();
        let mut raft = Raft::new(id, node.voters.clone(), noop, heartbeat, election, seed);
        if let Some(limit) = limit {
            raft.max_batch = limit;
            raft.max_inflight = limit;
        }
        raft.load(node.disk.persisted.clone(), 0).expect("what was persisted is consistent");
        if node.recovers {
            raft.recover_if_empty(true);
        }
        node.state = State::new();
        self.invariants().starts(&raft);
        self.node(id).raft = Some(raft);
        self.update_state(id);
    }

    fn stop(&mut self, id: ReplicaID) {
        let node = self.node(id);
        node.raft = None;
        node.persisting = None;
        node.inbox.clear();
        node.reads.clear();
        node.was_leader = false;
    }

    /// Advances a replica's clock slightly, so that no two things happen at the same time.
    fn now(&mut self, id: ReplicaID) -> Duration {
        let node = self.node(id);
        node.clock += Duration::from_micros(1);
        node.clock
    }

    /// Finishes a replica's iteration, just as [`little_raft::Replica`] would.
    fn iterate(&mut self, id: ReplicaID) {
        let now = self.now(id);
        if self.node(id).persisting.is_some() {
            return;
        }
        let mut ready = ready(self.raft(id), now);
        self.check(id, |invariants, raft| invariants.ready(raft, &ready));
        self.send(id, take(&mut ready.before_persist));
        self.node(id).persisting = Some(ready);
        if !self.node(id).persists_slowly {
            self.end_fsync(id);
        }
        self.report(id);
    }

    fn end_fsync(&mut self, id: ReplicaID) {
        let node = self.node(id);
        let ready =
            node.persisting.take().unwrap_or_else(|| panic!("n{id} does not persist anything"));
        if let Some(update) = ready.update {
            require(self.invariants().persists(id, &update));
            self.node(id).disk.persist(update);
        }
        self.raft(id).persisted();
        self.check(id, Invariants::observe);
        self.send(id, ready.after_persist);
        self.update_state(id);
        self.check(id, Invariants::ends_iteration);
        for message in take(&mut self.node(id).inbox) {
            self.step(id, message);
        }
    }

    fn send(&mut self, from: ReplicaID, messages: Vec<Message>) {
        for message in messages {
            let to = message.to_id;
            require(self.invariants().sends(from, &message));
            *self.counts.entry((from, to)).or_default() += 1;
            let is_lost = self.cuts.contains(&(from, to));
            if self.shows_messages {
                let term = message.term;
                let lost = if is_lost { " (lost)" } else { "" };
                self.print(format!("n{from}@{term}->n{to} {}{lost}", show_body(&message.body)));
            }
            if !is_lost {
                self.sent.push(Envelope { to, message, sent_at: self.time });
            }
        }
    }

    /// Brings the state machine up to date, and answers reads.
    fn update_state(&mut self, id: ReplicaID) {
        let node = self.nodes.get_mut(&id).expect("checked by the caller");
        let Some(raft) = &mut node.raft else { return };
        let invariants = self.invariants.as_mut().expect("a script begins with `cluster`");
        if let Some(snapshot) = raft.take_restore() {
            require(invariants.restores(id, snapshot.last(), &snapshot.data));
            node.state = snapshot.data;
        }
        while !node.applies_slowly
            && let Some((last, entry)) = raft.next_to_apply()
        {
            require(invariants.applies(id, entry));
            node.state.extend(entry.transitions.iter().cloned());
            raft.applied = last.index;
            require(invariants.applied(id, last.index, &node.state));
        }
        for (read, last_committed) in take(&mut node.reads) {
            match raft.read_state(read) {
                None => node.reads.push((read, last_committed)),
                Some(ReadState::Abandoned) => {
                    self.output.push(format!("n{id} abandons the read"));
                }
                Some(ReadState::Ready) => {
                    require(invariants.reads(id, last_committed));
                    self.output.push(format!("n{id} answers the read: {}", node.state.join(" ")));
                }
            }
        }
    }

    /// Prints warnings, and whether the replica has become or ceased to be a leader.
    fn report(&mut self, id: ReplicaID) {
        for warning in WARNINGS.take() {
            self.print(format!("n{id} warns: {warning}"));
        }
        let term = self.raft(id).term;
        let is_leader = matches!(self.raft(id).role, Role::Leader { .. });
        if is_leader != self.node(id).was_leader {
            self.node(id).was_leader = is_leader;
            if is_leader {
                self.print(format!("n{id} leads term {term}"));
            } else {
                self.print(format!("n{id} no longer leads"));
            }
        }
    }

    fn receive(&mut self, id: ReplicaID, message: Message) {
        if self.nodes.get(&id).is_some_and(|node| node.raft.is_some()) {
            self.step(id, message);
            self.iterate(id);
        }
    }

    fn step(&mut self, id: ReplicaID, message: Message) {
        if self.node(id).persisting.is_some() {
            return self.node(id).inbox.push(message);
        }
        self.raft(id).now = self.now(id);
        self.raft(id).step(message);
        self.check(id, Invariants::observe);
    }

    /// Delivers messages until there are none.
    fn settle(&mut self) {
        for _ in 0..10_000 {
            if self.sent.is_empty() {
                return;
            }
            self.deliver_next();
        }
        panic!("the replicas never stop sending messages");
    }

    fn deliver_next(&mut self) {
        let Envelope { to, message, .. } = self.sent.remove(0);
        self.receive(to, message);
    }
}

/// Fails the script if an invariant is violated.
#[track_caller]
fn require(result: Result<(), Violation>) {
    if let Err(violation) = result {
        panic!("this violates {violation}");
    }
}

thread_local! {
    /// The library's warnings. They are per thread, because tests run in parallel.
    static WARNINGS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// A logger that collects the warnings.
struct Logger;

impl Logger {
    fn install() {
        // This fails if the logger is already installed, which is fine.
        let _ = log::set_logger(&Logger);
        log::set_max_level(log::LevelFilter::Warn);
    }
}

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata) -> bool {
        true
    }

    fn log(&self, record: &log::Record) {
        WARNINGS.with_borrow_mut(|warnings| warnings.push(record.args().to_string()));
    }

    fn flush(&self) {}
}
