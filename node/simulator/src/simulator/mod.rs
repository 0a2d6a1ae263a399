//! Simulated clusters of [`little_raft_node`]. They run its real server, applier and client
//! session. Only threads, clocks, disks and sockets are models. A seed repeats a run exactly.
//!
//! [`check`](crate::check) runs your struct in these clusters. The package `simulate_nodes` in the
//! repository runs them for much longer and with more kinds of faults, to test the node itself.
//!
//! [`Fault`], [`Epilogue`] and [`Recklessness`] list what goes wrong. These invariants are checked:
//!
//! | Invariant | |
//! | --- | --- |
//! | one leader per term, committed entries stay | as in the core |
//! | same commands, same results | all nodes execute the same commands at the same cluster time, with the same results |
//! | linearizability | a call takes effect after all that clients had seen when it was made, so nothing acknowledged is lost; a stale read, after all that its own client had seen |
//! | at most once | also if a call is sent again, or several clients make it with one idempotency key |
//! | not done means not done | a call that ends as `NotDone` is never executed, and such a change has not begun |
//! | a client's order | commands of one client are executed in their order |
//! | calls have results | no call is invalid, and no method panics |
//! | right clocks are not blamed | until a clock is set, no node warns that they differ or that the cluster time is ahead, however late its messages are |
//! | cluster time | it only goes back at `reset-time`, is never further ahead than the clocks of a quorum have been, and keeps up with them while all members follow one leader |
//! | reads see earlier writes | a linearizable read sees every command whose time is earlier than its own, unless a node crashed or stopped in between |
//! | timers | none is called early, and an idle leader lets none wait |
//! | programs can follow the log | a leader only logs a method or a version that enough voters have, as far as it can know, and no migration without a trial |
//! | done means done | when an operator's request succeeds, the latest leader has been in the state that it asks for |
//! | successors can serve | `transfer-leader` does not hand over to a node that is loading |
//! | mistakes are noticed | a node does not start with a wrong ID, or with missing or foreign files; at a wrong address, it says so and logs nothing |
//! | rollbacks are noticed | if any member is a witness, a node stops; a witness that is no member is not added |
//! | snapshots load | a state can be written and loaded again, unless the disk is full |
//! | backups load | a backup that was fetched to its end can be restored |
//! | one directory is enough | `recover` has all that its node has shown |
//! | applied means applied | the status is never ahead of the state |
//! | local reads | a node never shows an older state than before, not after a restart either, and none before the first migration |
//! | healthy nodes run | a node stops itself, or does not start, only if its disk or its program is at fault, whichever old machines boot |
//! | ready means safe | when `wait` passes, every node that the operator added as a voter votes |
//! | lost entries are noticed | a node does not start with a WAL that ends before its commit position |
//! | the log is bounded | no log takes more memory than `limits.md` allows |
//! | disks do not fill | a node keeps only a few snapshots, and never leaves its WAL without space |
//! | queues are bounded | messages do not pile up behind a disk that hangs |
//! | a quorum is enough | while a minority stays faulty, a write succeeds at least every 30 s |
//! | timeouts recover | once the disks have been fast for 35 s, a failover is as quick as ever |
//! | clients keep addresses | no handshake makes a client forget all nodes |
//! | liveness | when the faults end, the operator's change completes, calls succeed, and all members catch up and delete the files that they do not need |

mod backup;
mod bootstrap;
mod change;
mod epilogue;
mod errands;
pub(crate) mod held;
mod history;
mod host;
mod knowledge;
mod limits;
mod mistakes;
mod moves;
mod names;
mod nemesis;
mod network;
mod operator;
mod reckless;
mod releases;
mod scenario;
mod strangers;
mod supervisor;
mod time;
mod traced;
mod violation;

pub(crate) use history::SAME_RESULTS;
pub use history::{Call, History};
pub use scenario::{Epilogue, Fault, Recklessness, Scenario};
pub(crate) use traced::term_at;
pub use traced::{Binary, Execution};
pub use violation::Violation;

use backup::Backup;
use bootstrap::Founding;
use host::{Buffer, Host, Input, Output, Process};
use little_raft::Role as RaftRole;
use little_raft_node::transport::ConnectionID;
use little_raft_node::{CallError, Consistency, NodeID};
use little_raft_node_logic::simulation::{
    Action, Allowed, Config, Event, InProcessRead, Key, Now, Request, Session,
};
use little_raft_node_logic::time::microseconds;
use names::{Names, address};
use network::{Network, Packet, Place, Socket};
use operator::{Operator, Role};
use rand::seq::IndexedMutRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use violation::violation;

/// The source of random numbers.
pub type Random = rand::rngs::Xoshiro256PlusPlus;

/// When all runs begin, in microseconds since 1970: on 15 January 2027, at 8:00 UTC.
pub(crate) const BEGIN: u64 = 1_800_000_000_000_000;
/// The name of the cluster.
const NAME: &str = "simulated";
/// The cluster must recover within this time after the last fault.
const RECOVERY: Duration = Duration::from_secs(90);
/// The minimum time between two runs of a process or a client.
const STEP: Duration = Duration::from_micros(10);
/// How many calls a client has in flight at most.
const IN_FLIGHT: usize = 4;

/// The programs of a cluster, and the calls of its clients.
pub trait Workload {
    /// The versions of the program, the oldest first.
    fn binaries(&self, scenario: &Scenario) -> Vec<Binary>;

    /// Draws the next call. IDs count up from 0.
    fn next_call(&mut self, random: &mut Random) -> Option<Call>;

    /// Called when a client gets a result.
    fn observe(&mut self, _call: usize, _result: &[u8]) {}

    /// Whether two results of a call mean the same to a client.
    fn is_same_result(&self, _call: usize, one: &[u8], other: &[u8]) -> bool {
        one == other
    }
}

/// Counts of faults and events, which show what the runs really tested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// The time that has passed in the clusters.
    pub simulated: Duration,
    /// How often each fault was injected.
    pub faults: BTreeMap<Fault, u64>,
    /// How often each other event happened, by name.
    pub events: BTreeMap<&'static str, u64>,
}

impl Coverage {
    fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }

    /// Adds the coverage of another run.
    pub fn add(&mut self, other: &Coverage) {
        self.simulated += other.simulated;
        for (fault, count) in &other.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        for (event, count) in &other.events {
            *self.events.entry(event).or_default() += count;
        }
    }
}

/// May change each packet.
type Tamper = Box<dyn FnMut(&mut Vec<u8>)>;

/// A scheduled event.
#[derive(Clone, Copy, Debug)]
enum Due {
    Run(Place),
    /// A packet from this socket may have arrived.
    Packet(Socket),
    /// A node is still looking up the name that it dials.
    Dialing(Socket),
    /// An attempt to connect has timed out.
    Unreachable(Socket),
    Start(usize),
    NextCall(usize),
    Fault,
    ExtraFault,
    /// Restarts this machine. The number says how many more restarts follow.
    CrashLoop(usize, u32),
    /// Installs a release (the second field) on a machine (the first).
    Install(usize, usize),
    Heal,
    Operator,
}

/// A client, with the real session logic. After those of the workload come the operator's: one for
/// changes, one for backups and bootstrapping, and one for each errand.
struct Client {
    session: Session<usize>,
    socket: Option<Socket>,
    input: Vec<u8>,
    /// The tags of the calls for which somebody waits, by ID.
    in_flight: BTreeMap<usize, u64>,
    latest_command: Option<usize>,
    /// The highest position that this client has seen.
    seen: u64,
    /// Runs a [`Session::scout`] while the client's node is silent.
    scout: Option<Box<Client>>,
}

impl Client {
    fn new(session: Session<usize>) -> Client {
        let input = Vec::new();
        let in_flight = BTreeMap::new();
        Client {
            session,
            socket: None,
            input,
            in_flight,
            latest_command: None,
            seen: 0,
            scout: None,
        }
    }

    /// The client or its scout, whichever is using this socket.
    fn owner_of(&mut self, socket: Socket) -> Option<&mut Client> {
        if self.socket == Some(socket) {
            return Some(self);
        }
        self.scout.as_mut()?.owner_of(socket)
    }
}

/// A linearizable read by the program of a node itself.
struct LocalRead {
    /// The highest position that any client had seen when the read began.
    floor: u64,
    began: time::Began,
    /// The position and the time that it has seen. The node drops its clone when the read finishes.
    seen: Arc<OnceLock<(u64, u64)>>,
}

/// A cluster, its clients, and all that happens to them.
pub struct Cluster<'w> {
    workload: &'w mut dyn Workload,
    scenario: Scenario,
    random: Random,
    now: Duration,
    /// How far the true wall clock has jumped, in microseconds.
    jumped: u64,
    /// Whether any wall clock has been set, be it right or wrong.
    has_set_clocks: bool,
    /// The latest cluster time at which a state has wanted an entry.
    timer: u64,
    agenda: BTreeMap<(Duration, u64), Due>,
    /// When each process and client runs next.
    wakeups: BTreeMap<Place, Duration>,
    /// Numbers everything that must be unique.
    counter: u64,
    network: Network,
    names: Names,
    flips_bits_until: Duration,
    tamper: Tamper,
    hosts: Vec<Host>,
    clients: Vec<Client>,
    /// The clients that have had a result, and so know their cluster.
    served_clients: BTreeSet<usize>,
    /// Until then, the clients make no calls.
    idle_until: Duration,
    operator: Operator,
    errands: Vec<Option<errands::Errand>>,
    reckless: Option<reckless::Reckless>,
    releases: releases::Releases,
    /// How many more times the supervisor restarts a machine before the operator has a look.
    restarts_left: BTreeMap<usize, u32>,
    times: time::Times,
    founding: Option<Founding>,
    backup: Option<Backup>,
    local_reads: Vec<LocalRead>,
    /// A call with an idempotency key, which other clients repeat.
    keyed_call: Option<usize>,
    /// The first call that was made after the last fault, and whether such a call has succeeded.
    first_calm_call: Option<usize>,
    has_recovered: bool,
    /// When a write last succeeded.
    written_at: Duration,
    epilogue: Option<epilogue::Stage>,
    /// The size of the largest snapshot that any node has had.
    largest_snapshot: u64,
    history: History,
    coverage: Coverage,
    trace: Vec<String>,
}

impl<'w> Cluster<'w> {
    /// A cluster whose nodes are empty, and about to start.
    pub fn new(workload: &'w mut dyn Workload, scenario: Scenario, seed: u64) -> Cluster<'w> {
        let mut cluster = Cluster {
            served_clients: BTreeSet::new(),
            idle_until: Duration::ZERO,
            operator: Operator::new(),
            errands: Vec::new(),
            reckless: None,
            releases: releases::Releases::new(workload.binaries(&scenario)),
            restarts_left: BTreeMap::new(),
            times: time::Times::default(),
            workload,
            random: Random::seed_from_u64(seed),
            now: Duration::ZERO,
            jumped: 0,
            has_set_clocks: false,
            timer: 0,
            agenda: BTreeMap::new(),
            wakeups: BTreeMap::new(),
            counter: 0,
            network: Network::new(scenario.max_latency, scenario.bandwidth),
            names: Names::default(),
            flips_bits_until: Duration::ZERO,
            tamper: Box::new(|_| {}),
            hosts: Vec::new(),
            clients: Vec::new(),
            founding: None,
            backup: None,
            local_reads: Vec::new(),
            keyed_call: None,
            first_calm_call: None,
            has_recovered: false,
            written_at: Duration::ZERO,
            epilogue: None,
            largest_snapshot: 0,
            history: History::default(),
            coverage: Coverage::default(),
            trace: Vec::new(),
            scenario,
        };
        if cluster.scenario.faults.contains(&Fault::Rollout) {
            cluster.releases.current = cluster.random.random_range(0..cluster.releases.len());
        }
        cluster.set_up(None, None);
        for client in 0..cluster.scenario.clients {
            cluster.schedule(Duration::ZERO, Due::NextCall(client));
        }
        cluster.schedule(Duration::ZERO, Due::Operator);
        cluster.schedule_within(2 * cluster.scenario.fault_interval, Due::Fault);
        cluster
    }

    /// Lets a function change the bytes of each packet. If it corrects the checksums too, it forges
    /// messages, which Raft does not survive: invariants may be violated, and only a panic is a
    /// defect.
    pub fn tamper(&mut self, change: impl FnMut(&mut Vec<u8>) + 'static) {
        self.tamper = Box::new(change);
    }

    /// Runs until the cluster has recovered from the last fault.
    ///
    /// # Errors
    /// The first invariant that is violated.
    pub fn run(&mut self) -> Result<(), Violation> {
        self.run_until(Duration::MAX)
    }

    /// Like [`run`](Self::run), but stops at the simulated time `end`.
    ///
    /// # Errors
    /// The first invariant that is violated.
    pub fn run_until(&mut self, end: Duration) -> Result<(), Violation> {
        traced::take_executions();
        while let Some(next) = self.agenda.first_entry().filter(|next| next.key() < &(end, 0)) {
            let ((at, _), due) = next.remove_entry();
            self.now = at;
            self.coverage.simulated = at;
            match due {
                Due::Run(place) if self.wakeups.get(&place) == Some(&at) => {
                    self.run_place(place)?
                }
                Due::Run(_) => {}
                Due::Packet(from) => self.deliver(from),
                Due::Dialing(socket) => self.notify_dialing(socket),
                Due::Unreachable(socket) => {
                    if !self.is_established(socket) {
                        self.notify_closed(socket, false);
                    }
                }
                Due::Start(host) => self.start(host)?,
                Due::NextCall(client) => self.call(client),
                Due::Fault => self.inject_fault()?,
                Due::ExtraFault => self.inject_any_fault()?,
                Due::CrashLoop(host, times) => self.crash_loop(host, times),
                Due::Install(host, release) => {
                    self.install_release(host, self.releases.get(release));
                    self.provoke_nemesis();
                }
                // This would end a partition from before the epilogue.
                Due::Heal if self.epilogue.is_some() => {}
                Due::Heal => self.network.heal(at),
                Due::Operator if self.reckless.is_some() => match self.tick_recklessness()? {
                    true => self.schedule(at + Duration::from_millis(100), Due::Operator),
                    false => return Ok(()),
                },
                Due::Operator => {
                    self.operate()?;
                    self.check_limits()?;
                    self.speed_up_disks();
                    self.tick_epilogue()?;
                    match self.obstacle() {
                        _ if self.epilogue.is_some() => {}
                        None if self.scenario.recklessness.is_some() => self.begin_recklessness(),
                        None => return Ok(()),
                        Some(why) if at > self.scenario.duration + RECOVERY => {
                            return violation("liveness", why);
                        }
                        Some(_) => {}
                    }
                    self.schedule(at + Duration::from_millis(100), Due::Operator);
                }
            }
            for (at, socket) in std::mem::take(&mut self.network.due) {
                self.schedule(at, Due::Packet(socket));
            }
        }
        Ok(())
    }

    /// What clients have asked, and nodes have executed.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// How many terms have had a leader.
    pub fn leaderships(&self) -> usize {
        self.history.leaders.len()
    }

    /// What the run has tested.
    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// The faults, the operator's steps, and the starts and stops of nodes, one in each line.
    pub fn trace(&self) -> &[String] {
        &self.trace
    }

    fn note(&mut self, what: fmt::Arguments<'_>) {
        self.trace.push(format!("{:8.3}  {what}", self.now.as_secs_f64()));
    }

    fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn schedule(&mut self, at: Duration, due: Due) {
        let number = self.unique();
        self.agenda.insert((at.max(self.now), number), due);
    }

    fn within(&mut self, limit: Duration) -> Duration {
        self.now + limit.mul_f64(self.random.random())
    }

    fn schedule_within(&mut self, limit: Duration, due: Due) {
        let at = self.within(limit);
        self.schedule(at, due);
    }

    fn wake(&mut self, place: Place, at: Duration) {
        let at = at.max(self.now + STEP);
        if at < self.wakeups.get(&place).copied().unwrap_or(Duration::MAX) {
            self.wakeups.insert(place, at);
            self.schedule(at, Due::Run(place));
        }
    }

    fn wall(&self) -> u64 {
        BEGIN + self.jumped + self.now.as_micros() as u64
    }

    /// Adds a machine, which starts soon. `others` is its list without itself.
    fn add_host(&mut self, node: NodeID, others: BTreeMap<NodeID, String>, role: Role) -> usize {
        let number = self.hosts.len();
        let host = self.install(number, node, others);
        self.hosts.push(host);
        self.operator.roles.push(role);
        number
    }

    /// What the machine with this number looks like after a fresh installation.
    fn install(&mut self, number: usize, node: NodeID, others: BTreeMap<NodeID, String>) -> Host {
        let Scenario { memory_budget, auto_joins, snapshot_growth, max_fsync, .. } = self.scenario;
        let mut config = Config {
            cluster: NAME.into(),
            node,
            nodes: others,
            auto_joins,
            memory_budget,
            large_request: 1_000,
            snapshot_growth,
            ..Config::default()
        };
        config.nodes.insert(node, address(number));
        config.timeouts.tick = self.scenario.tick;
        config.timeouts.compare = self.scenario.compare;
        config.timeouts.scrub = Duration::from_secs(10);
        // A run of `check` lasts two or three seconds, which must not be spent waiting for a cluster.
        config.timeouts.first_contact = Duration::ZERO;
        let mut host = Host::new(config, self.releases.get(self.releases.current), max_fsync);
        if self.releases.len() > 1 {
            host.max_trial = self.scenario.max_outage.min(Duration::from_secs(1));
        }
        host.max_apply = self.scenario.max_apply_of(number);
        host.fsync_delay = self.scenario.fsync_delays.get(number).copied().unwrap_or_default();
        host.disk_size = self.scenario.disk_size;
        host.clock_rate = self.random.random_range(0.95..1.05);
        self.schedule_within(Duration::from_millis(100), Due::Start(number));
        host
    }

    fn start(&mut self, host: usize) -> Result<(), Violation> {
        let stays_down =
            self.operator.roles[host] == Role::Retired || self.operator.absent == Some(host);
        if self.hosts[host].process.is_some() || stays_down {
            return Ok(());
        }
        let number = self.unique();
        let node = self.hosts[host].config.node;
        self.note(format_args!("node {node} starts on host{host}"));
        match self.hosts[host].start(self.now, number, &mut self.random) {
            Ok(()) if self.hosts[host].disk.is_truncated() => {
                return violation("lost entries are noticed", format!("node {node} starts"));
            }
            Ok(()) => {
                self.check_start(host)?;
                self.wake(Place::Host(host), self.now);
            }
            Err(error) => self.exited(host, Err(error))?,
        }
        Ok(())
    }

    /// Kills a process. Unless the power is lost, the kernel closes its connections.
    fn kill(&mut self, host: usize, loses_power: bool) {
        let Some(process) = self.hosts[host].kill(loses_power, &mut self.random) else { return };
        self.history.forget_read_times();
        if !loses_power {
            for connection in process.inputs.into_keys() {
                let socket =
                    Socket { place: Place::Host(host), process: process.number, connection };
                self.send(socket, Packet::Close);
            }
        }
    }

    fn send(&mut self, from: Socket, mut packet: Packet) {
        if let Packet::Bytes(bytes) = &mut packet {
            (self.tamper)(bytes);
            // Rare enough for a connection to get some work done before it is hit.
            let is_hit = self.now < self.flips_bits_until && self.random.random_ratio(1, 20);
            if is_hit && let Some(byte) = bytes.choose_mut(&mut self.random) {
                *byte ^= 1 << self.random.random_range(0..8);
                self.coverage.count("bits flipped");
            }
        }
        self.network.send(self.now, from, packet, &mut self.random);
        self.report_unsent(from);
    }

    fn report_unsent(&mut self, socket: Socket) {
        if let Place::Host(host) = socket.place
            && let Some(bytes) = self.network.take_unsent(socket)
            && let Some(process) = &mut self.hosts[host].process
            && process.number == socket.process
        {
            self.coverage.count("sockets full");
            process
                .inbox
                .push(Input::Event(Event::Unsent { connection: socket.connection, bytes }));
            self.wake(socket.place, self.now);
        }
    }

    /// Opens a connection. Bytes that are sent before it is accepted follow it.
    fn dial(&mut self, from: Socket, address: &str) {
        let (host, resolved_at) = self.look_up(address);
        let resolved_at = self.prolong_lookup(from, resolved_at);
        let Some(host) = host else { return self.schedule(resolved_at, Due::Unreachable(from)) };
        let place = Place::Host(host);
        let cuts = &self.network.cuts;
        let is_cut = cuts.contains(&(from.place, place)) || cuts.contains(&(place, from.place));
        // Old machines that cannot reach their successor serve old data, as the documents say.
        let is_doomed = matches!(from.place, Place::Client(_))
            && self.is_outdated(host)
            && self.operator.roles[host] != Role::Stranger;
        if is_cut
            || is_doomed
            || self.would_mislead(from.place, host)
            || !self.hosts[host].has_power
        {
            return self.schedule(resolved_at + Duration::from_secs(2), Due::Unreachable(from));
        }
        let process = self.hosts[host].process.as_ref().map_or(0, |process| process.number);
        self.record_dial(from, host);
        let to = Socket { place, process, connection: ConnectionID(2 * self.unique()) };
        self.network.join(from, to, resolved_at);
        self.send(from, Packet::Connect);
    }

    /// Lets a node's lookup take its time, and tells the node so as the runtime would. Returns when
    /// the lookup ends.
    fn prolong_lookup(&mut self, socket: Socket, resolved_at: Duration) -> Duration {
        let Place::Host(_) = socket.place else { return resolved_at };
        // Our operator would not wait long enough for a `bootstrap`, which dials everybody twice.
        let lookup = if self.founding.is_some() { Duration::ZERO } else { self.scenario.lookup };
        let resolved_at = resolved_at + lookup;
        for second in 1..=(resolved_at - self.now).as_secs() {
            self.schedule(self.now + Duration::from_secs(second), Due::Dialing(socket));
        }
        resolved_at
    }

    fn notify_dialing(&mut self, socket: Socket) {
        if let Place::Host(host) = socket.place
            && let Some(process) = &mut self.hosts[host].process
            && process.number == socket.process
        {
            process.inbox.push(Input::Event(Event::Dialing(socket.connection)));
        }
    }

    fn deliver(&mut self, from: Socket) {
        while let Some((to, packet)) = self.network.take(self.now, from) {
            match (packet, to.place) {
                (Packet::Close, _) => self.notify_closed(to, false),
                (Packet::Refused, _) => self.notify_closed(to, true),
                (packet, Place::Host(host)) => self.deliver_to_host(host, to, packet),
                (packet, Place::Client(number)) => {
                    let Some(client) = self.clients[number].owner_of(to) else { continue };
                    match packet {
                        Packet::Bytes(bytes) => client.input.extend(bytes),
                        _ => client.session.connected(self.now, false),
                    }
                    self.wake(to.place, self.now);
                }
            }
        }
        self.report_unsent(from);
    }

    fn deliver_to_host(&mut self, host: usize, to: Socket, packet: Packet) {
        let Host { process, has_power, .. } = &mut self.hosts[host];
        let Some(process) = process.as_mut().filter(|process| process.number == to.process) else {
            if *has_power {
                self.send(
                    to,
                    if let Packet::Connect = packet { Packet::Refused } else { Packet::Close },
                );
            }
            return;
        };
        let connection: ConnectionID = to.connection;
        match packet {
            Packet::Bytes(bytes) => process.inbox.push(Input::Bytes(connection, bytes)),
            // This is the answer to the process's own dial.
            _ if connection.is_dialed() => return,
            _ => {
                process.inputs.insert(connection, Buffer::default());
                let accepted =
                    Event::Accepted { connection, remote: String::new(), allowed: Allowed::BOTH };
                process.inbox.push(Input::Event(accepted));
                self.send(to, Packet::Connect);
            }
        }
        self.wake(to.place, self.now);
    }

    /// Whether a client's dial has succeeded, so that its timeout no longer applies.
    fn is_established(&mut self, socket: Socket) -> bool {
        let Place::Client(number) = socket.place else { return false };
        self.clients[number].owner_of(socket).is_some_and(|client| client.session.is_connected())
    }

    fn notify_closed(&mut self, socket: Socket, is_refused: bool) {
        let reason = "the connection was closed".to_string();
        match socket.place {
            Place::Host(host) => {
                let process = self.hosts[host].process.as_mut();
                let Some(process) = process.filter(|it| it.number == socket.process) else {
                    return;
                };
                let connection = socket.connection;
                process.inbox.push(Input::Event(Event::Closed { connection, reason, is_refused }));
            }
            Place::Client(client) => {
                if let Some(client) = self.clients[client].owner_of(socket) {
                    client.socket = None;
                    client.session.disconnected(self.now, &reason);
                }
            }
        }
        self.wake(socket.place, self.now);
    }

    fn run_place(&mut self, place: Place) -> Result<(), Violation> {
        self.wakeups.remove(&place);
        match place {
            Place::Host(host) => self.run_host(host),
            Place::Client(client) => self.run_client(client),
        }
    }

    fn run_host(&mut self, number: usize) -> Result<(), Violation> {
        let mut outputs = Vec::new();
        let wall = self.wall();
        let is_ours = !self.is_outdated(number);
        let host = &mut self.hosts[number];
        self.has_set_clocks |= self.jumped > 0 || host.clock_offset != 0;
        let mut was_transferring = false;
        if let Some(Process { knowledge, inputs, server, .. }) = &mut host.process {
            knowledge.refresh(self.now, |connection| inputs.contains_key(&connection));
            was_transferring =
                matches!(server.raft().role, RaftRole::Leader { transferee: Some(_), .. });
        }
        let next = host.run(self.now, wall, &mut self.random, &mut outputs);
        let Some(process) = &host.process else { return Ok(()) };
        let node = host.config.node;
        let applied = process.server.status().applied;
        if applied > process.fsm.last().index {
            return violation("applied means applied", format!("node {node} reports {applied}"));
        }
        let raft = process.server.raft();
        if raft.leader == Some(raft.id) && !self.has_set_clocks {
            let skew = process.server.clock_skew();
            let ahead = process.server.status().time_ahead;
            if skew > host.config.timeouts.max_clock_skew || ahead.is_some() {
                let detail =
                    format!("node {node} finds a skew of {skew:?}, and a lead of {ahead:?}");
                return violation("right clocks are not blamed", detail);
            }
        }
        let place = Place::Host(number);
        let process = process.number;
        let leadership = (is_ours && raft.leader == Some(raft.id)).then_some((raft.id, raft.term));
        let counts = is_ours && !self.is_void();
        if let Some((replica, term)) = leadership
            && counts
        {
            self.history.leads(replica, term)?;
        }
        if counts {
            self.check_new_entries(number)?;
        }
        if leadership.is_some() {
            self.observe_requests(number, was_transferring)?;
        }
        self.observe_clock(number);
        if traced::WAS_EARLY.take() {
            return violation("timers", format!("node {node} calls one before it is due"));
        }
        self.wake(place, next);
        for output in outputs {
            let socket = |connection| Socket { place, process, connection };
            match output {
                Output::Network(Action::Dial { connection, address, .. }) => {
                    self.dial(socket(connection), &address);
                }
                Output::Network(Action::Send { connection, bytes }) => {
                    self.send(socket(connection), Packet::Bytes(bytes));
                }
                Output::Network(Action::Close(connection)) => {
                    self.send(socket(connection), Packet::Close)
                }
                Output::Applied(id) if counts => self.history.applies(node, id)?,
                Output::Executed(execution) if counts => {
                    if execution.call.is_none() {
                        self.coverage.count("timers");
                    }
                    self.check_not_ahead(execution.time)?;
                    self.history.executes(node, execution, self.workload)?;
                }
                Output::Timer(time) => self.timer = time,
                Output::SnapshotFailed(error) => return violation("snapshots load", error),
                Output::SnapshotWritten => self.coverage.count("snapshots written"),
                Output::SnapshotLoaded => self.coverage.count("snapshots loaded"),
                Output::SnapshotFetched => self.coverage.count("snapshots fetched"),
                Output::Count(event) => self.coverage.count(event),
                Output::OutOfSpace | Output::WentBack(..) if self.is_void() => {}
                Output::OutOfSpace => {
                    let files = self.hosts[number].disk.file_names();
                    return violation("disks do not fill", format!("node {node} has {files:?}"));
                }
                Output::WentBack(shown, before) => {
                    let detail = format!("node {node} shows position {shown}, after {before}");
                    return violation("local reads", detail);
                }
                Output::Stopped(result) => self.exited(number, result)?,
                Output::Network(_) | Output::Applied(_) | Output::Executed(_) => {}
            }
        }
        self.check_local_reads()
    }

    fn begin_local_read(&mut self) {
        let host = scenario::pick(&self.hosts_in_use(), &mut self.random);
        let began = self.began(false);
        let position_of = self.hosts[host].binary.position;
        let is_member = self.operator.roles[host] == Role::Member;
        let Some(process) = self.hosts[host].process.as_mut().filter(|_| is_member) else { return };
        let seen = Arc::new(OnceLock::new());
        self.local_reads.push(LocalRead { floor: self.history.seen, began, seen: seen.clone() });
        let read = InProcessRead::new(move |state| {
            if let Ok(state) = state {
                seen.get_or_init(|| (position_of(state), microseconds(little_raft_node::now())));
            }
        });
        process.inbox.push(Input::Event(Event::Read { consistency: Consistency::Local, read }));
        self.wake(Place::Host(host), self.now);
    }

    fn check_local_reads(&mut self) -> Result<(), Violation> {
        let has_ended = |read: &mut LocalRead| Arc::strong_count(&read.seen) == 1;
        let ended: Vec<_> = self.local_reads.extract_if(.., has_ended).collect();
        for LocalRead { floor, began, seen } in ended {
            let Some(&(position, time)) = seen.get().filter(|_| !self.is_void()) else { continue };
            if !self.releases.is_usable() {
                return violation("local reads", "one runs before the first migration".to_string());
            }
            self.check_time_of_read(began, position, time)?;
            self.coverage.count("reads in the process");
            if position < floor {
                let detail = format!("a node reads {position}, after a client had seen {floor}");
                return violation("linearizability", detail);
            }
        }
        Ok(())
    }

    fn call(&mut self, number: usize) {
        self.schedule_within(2 * self.scenario.call_interval, Due::NextCall(number));
        let is_paused = self.operator.pauses_clients()
            || self.epilogue.as_ref().is_some_and(epilogue::Stage::pauses_clients);
        if self.clients[number].in_flight.len() >= IN_FLIGHT || is_paused {
            return;
        }
        if self.now < self.idle_until {
            return self.begin_local_read();
        }
        if self.random.random_ratio(1, 10) {
            self.begin_local_read();
        }
        // Keys would expire when the time jumps.
        let uses_keys = !self.scenario.faults.contains(&Fault::TimeJump);
        let has_key = uses_keys && self.random.random_ratio(1, 6);
        let consistencies = [Consistency::Leader, Consistency::Local, Consistency::Stale];
        let consistency = scenario::pick(&consistencies, &mut self.random);
        let client = &mut self.clients[number];
        let id = match self.keyed_call.filter(|_| has_key && self.random.random()) {
            Some(id) => id,
            None => {
                let Some(call) = self.workload.next_call(&mut self.random) else {
                    // Without calls, none can show that the cluster has recovered.
                    self.has_recovered |= self.history.len() == 0;
                    return;
                };
                let is_ordered = call.is_command && !has_key;
                let is_stale = !call.is_command && consistency == Consistency::Stale;
                let floor = if is_stale { client.seen } else { self.history.seen };
                let previous = if is_ordered { client.latest_command } else { None };
                let is_command = call.is_command;
                let may_be_refused = is_command && self.releases.is_new_method(call.method);
                let id = self.history.begin(call, floor, previous, has_key);
                // The next command may run before the client hears of the refusal.
                if may_be_refused {
                    self.history.cancel(id);
                }
                client.latest_command = if is_ordered { Some(id) } else { client.latest_command };
                if !is_stale {
                    self.times.calls.insert(id, self.began(is_command));
                }
                id
            }
        };
        let call = self.history.call(id);
        let method = call.method.to_string();
        let arguments = traced::with_id(id, &call.arguments);
        let request = if call.is_command {
            self.keyed_call = if has_key { Some(id) } else { self.keyed_call };
            let key = Key { text: id.to_string(), ttl: Duration::from_secs(86_400), arguments: 0 };
            Request::Command { method, arguments, key: has_key.then_some(key) }
        } else {
            Request::Query { method, arguments, consistency }
        };
        let timeout = scenario::pick(
            &[300, 2_000, if call.is_command { 10_000 } else { 500 }],
            &mut self.random,
        );
        let client = &mut self.clients[number];
        // A client that repeats a call with a key has given up on its earlier attempt.
        if let Some(tag) = client.in_flight.remove(&id) {
            client.session.cancel(tag);
        }
        self.begin(number, id, request, Duration::from_millis(timeout));
    }

    fn begin(&mut self, client: usize, id: usize, request: Request, timeout: Duration) {
        let now = Now { monotonic: self.now, wall: self.wall() };
        let session = &mut self.clients[client].session;
        let tag = session.begin(now, id, request);
        session.wait(self.now, tag, timeout);
        if client == self.scenario.clients {
            self.operator.tag = tag;
        } else if client < self.scenario.clients {
            self.clients[client].in_flight.insert(id, tag);
        }
        self.wake(Place::Client(client), self.now);
    }

    /// Passes input to a session, polls it, and does what it asks of the network.
    fn run_session(&mut self, place: Place, client: &mut Client) {
        let Client { session, input, socket, .. } = client;
        let was_connected = session.is_connected();
        if !input.is_empty() && was_connected {
            let used = session.receive(self.now, input);
            input.drain(..used);
        }
        let address = session.poll(self.now);
        let output = std::mem::take(&mut session.output);
        if let Some(open) = *socket {
            if was_connected && !session.is_connected() {
                *socket = None;
                self.send(open, Packet::Close);
            } else if !output.is_empty() {
                self.send(open, Packet::Bytes(output));
            }
        }
        if let Some(address) = address {
            let dialed = Socket { place, process: 0, connection: ConnectionID(self.unique()) };
            if let Some(abandoned) = socket.replace(dialed) {
                self.send(abandoned, Packet::Close);
            }
            input.clear();
            self.dial(dialed, &address);
            // The real client gives up on a machine that has lost its power meanwhile.
            self.schedule(self.now + RECOVERY / 9, Due::Unreachable(dialed));
        }
        self.wake(place, session.deadline().unwrap_or(Duration::MAX));
    }

    /// Starts, runs or stops the scout of a client.
    fn run_scout(&mut self, place: Place, client: &mut Client) {
        if client.session.needs_scout(self.now) {
            let scout = client.scout.get_or_insert_with(|| {
                let mut session = client.session.scout();
                session.begin(Now { monotonic: self.now, wall: self.wall() }, 0, Request::Status);
                Box::new(Client::new(session))
            });
            self.run_session(place, scout);
        } else if let Some(socket) = client.scout.take().and_then(|scout| scout.socket) {
            self.send(socket, Packet::Close);
        }
    }

    fn run_client(&mut self, number: usize) -> Result<(), Violation> {
        let place = Place::Client(number);
        let mut client = self.clients.remove(number);
        self.run_session(place, &mut client);
        self.run_scout(place, &mut client);
        let ended = std::mem::take(&mut client.session.ended);
        self.clients.insert(number, client);
        for (id, outcome) in ended {
            if number > self.backup_client() {
                self.errand_ended(number, outcome)?;
                continue;
            }
            if outcome.is_ok() && number != self.backup_client() {
                self.served_clients.insert(number);
            }
            if number == self.backup_client() && self.founding.is_some() {
                self.founding_request_ended(outcome);
                continue;
            }
            if number == self.backup_client() {
                self.backup_request_ended(outcome)?;
                continue;
            }
            if number == self.scenario.clients {
                self.check_not_done(&outcome)?;
                self.change_ended(outcome);
                continue;
            }
            // After `Unknown`, half of the callers drop the call. The others leave it running, and
            // it ends here again when its result comes.
            let tag = self.clients[number].in_flight.remove(&id);
            if let Some(tag) = tag
                && outcome == Err(CallError::Unknown)
                && self.random.random()
            {
                self.clients[number].session.cancel(tag);
                self.history.cancel(id);
            }
            self.coverage.count(if outcome.is_ok() {
                "calls done"
            } else {
                "calls without a result"
            });
            // A stale read would succeed without a quorum.
            let is_new = self.first_calm_call.is_some_and(|first| id >= first);
            let counts = self.history.call(id).is_command || self.history.commands.is_empty();
            self.has_recovered |= outcome.is_ok() && is_new && counts;
            if outcome.is_ok() && counts {
                self.written_at = self.now;
            }
            if !self.is_void()
                && let Some(seen) = self.history.ends(id, outcome, self.workload)?
            {
                match self.times.calls.remove(&id) {
                    Some(began) if self.history.call(id).is_command => {
                        self.check_not_behind(began, seen.time)?
                    }
                    Some(began) => self.check_time_of_read(began, seen.position, seen.time)?,
                    None => {}
                }
                self.clients[number].seen = self.clients[number].seen.max(seen.position);
                self.workload.observe(id, &seen.result.unwrap_or_default());
            }
        }
        Ok(())
    }
}

/// The status of each node.
impl fmt::Debug for Cluster<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hosts = f.debug_map();
        for (number, (host, role)) in self.hosts.iter().zip(&self.operator.roles).enumerate() {
            let status = host.process.as_ref().map(|process| process.server.status());
            hosts.entry(&address(number), &format_args!("{role:?} {status:?}"));
        }
        hosts.finish()
    }
}
