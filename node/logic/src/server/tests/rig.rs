//! A cluster of real servers and appliers in which nothing happens unless the test says so.
//!
//! Networks and disks take no time here, and nothing is random. A test builds its situation by
//! holding back particular frames ([`Rig::hold_frames`]) or actions ([`Host::hold`]), and lets time
//! pass with [`Rig::advance`]. Machines are numbered from 1, and machine `n` has the address
//! `hostn`.

use crate::codec::encoding::encoded;
use crate::codec::values::{pack_untyped, unpack};
use crate::config::{Config, NodeID};
use crate::error::Error;
use crate::fsm::activity::CHECKPOINT;
use crate::fsm::applier::Applier;
use crate::fsm::program::Program;
use crate::fsm::service::{NoResult, Service, answer, decode};
use crate::fsm::shared::Shared;
use crate::fsm::snapshot::{check_loadable, describe};
use crate::fsm::tasks::Report;
use crate::fsm::views::ViewQuery;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, write_value};
use crate::proto::handshake::{Handshake, ServerInfo};
use crate::proto::log::{Command, SessionCall, SnapshotFile};
use crate::proto::message::{AdminRequest, BootstrapRequest, Chunk, Consistency, Fetch, Query};
use crate::proto::status::NodeStatus;
use crate::server::Stored;
use crate::server::io::{Action, Allowed, DiskUsage, Event};
use crate::server::{Phase, Server};
use crate::time::Now;
use little_raft::Index;
use little_raft_sans_io::append;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Cursor;
use std::mem::take;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The wall clock at the start of each test, in microseconds since 1970.
pub(super) const BEGIN: u64 = 1_800_000_000_000_000;
/// The time that passes in one step, which is the servers' tick.
const STEP: Duration = Duration::from_millis(20);
/// Files are read in chunks of this size, so that even a small state takes several.
const CHUNK: usize = 64;

/// The replicated state. `add(n)` returns the new sum, and `sum()` reads it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Counter {
    pub(super) sum: u64,
}

impl Service for Counter {
    const COMMANDS: &'static [&'static str] = &["add"];
    type Client = ();

    fn apply(&mut self, _: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        let (amount,): (u64,) = decode(arguments)?;
        self.sum += amount;
        answer(&self.sum, reply);
        Ok(())
    }

    fn check(_: &str, arguments: &[u8]) -> Result<(), NoResult> {
        decode::<(u64,)>(arguments).map(drop)
    }

    fn query(&self, _: &str, _: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        answer(&self.sum, reply);
        Ok(())
    }
}

/// Tests use the same number for a machine and for the node that usually runs on it.
pub(super) fn node_id(number: usize) -> NodeID {
    NodeID(number as u64)
}

pub(super) fn address(host: usize) -> String {
    format!("host{host}")
}

/// A data directory.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) stored: Stored,
    pub(super) files: BTreeMap<String, Vec<u8>>,
    /// What the server is told about it. Writes always succeed.
    pub(super) usage: Option<DiskUsage>,
}

pub(super) struct Host {
    /// The next start uses these two.
    pub(super) config: Config,
    pub(super) program: Program,
    pub(super) disk: Disk,
    /// How far its wall clock is ahead, in microseconds.
    pub(super) clock_offset: i64,
    /// Why its latest process stopped, or did not start.
    pub(super) error: Option<Error>,
    process: Option<Process>,
    holds: fn(&Action) -> bool,
    /// The actions that [`hold`](Self::hold) has caught.
    pub(super) held: Vec<Action>,
}

struct Process {
    server: Server,
    applier: Applier,
    is_applier_hanging: bool,
    reports: Rc<RefCell<Vec<Report>>>,
    began: Duration,
    /// Actions to carry out before the next ones from the server.
    released: Vec<Action>,
}

impl Host {
    /// Keeps matching actions from being carried out, as a slow disk or applier would.
    pub(super) fn hold(&mut self, matches: fn(&Action) -> bool) {
        self.holds = matches;
    }

    /// Makes the applier begin a checkpoint that lasts until [`release`](Self::release).
    pub(super) fn hang_in_checkpoint(&mut self) {
        self.hang_in(CHECKPOINT);
    }

    /// The same for a call of this method.
    pub(super) fn hang_in(&mut self, method: &str) {
        self.hold(|action| matches!(action, Action::Apply(_)));
        let process = self.process.as_mut().expect("it runs");
        process.server.shared.activity.begin(method, process.applier.last().index, None);
        process.is_applier_hanging = true;
    }

    /// Carries out the actions that were held, and holds no more.
    pub(super) fn release(&mut self) {
        self.holds = |_| false;
        let process = self.process.as_mut().expect("it runs");
        process.released.append(&mut self.held);
        process.is_applier_hanging = false;
    }
}

/// One end of a connection. Clients are machine 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct End {
    pub(super) host: usize,
    pub(super) connection: ConnectionID,
}

/// A frame that was taken off the network.
#[derive(Clone, Debug)]
pub(super) struct HeldFrame {
    pub(super) to: End,
    pub(super) bytes: Vec<u8>,
}

type FrameFilter = Box<dyn Fn(usize, usize, Frame<'_>) -> bool>;

/// Returns the bytes to send in place of a frame from this machine, or `None` to leave it as it is.
type Rewrite = Box<dyn Fn(usize, Frame<'_>) -> Option<Vec<u8>>>;

/// A request whose reply the test may look at later.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) client: End,
    tag: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    /// The log index of the state that has answered, or 0.
    pub(super) index: Index,
    pub(super) code: Code,
    pub(super) body: Vec<u8>,
}

impl Reply {
    /// The sum that a call has returned.
    #[track_caller]
    pub(super) fn sum(&self) -> u64 {
        assert_eq!(self.code, Code::Done, "{}", String::from_utf8_lossy(&self.body));
        unpack(&self.body).unwrap()
    }
}

pub(super) struct Rig {
    pub(super) now: Duration,
    hosts: BTreeMap<usize, Host>,
    /// For each open end, the other one.
    ends: BTreeMap<End, End>,
    /// What has arrived at each end, and was not used yet.
    inputs: BTreeMap<End, Vec<u8>>,
    /// Pairs of machines that cannot connect to each other, the lower number first.
    cuts: Vec<(usize, usize)>,
    holds: FrameFilter,
    /// Lets a machine speak like another release.
    pub(super) rewrite: Rewrite,
    /// The frames that [`hold_frames`](Self::hold_frames) has caught.
    pub(super) held: Vec<HeldFrame>,
    /// The address of each of these machines leads to another one for now.
    pub(super) aliases: BTreeMap<usize, usize>,
    counter: u64,
    random: Xoshiro256PlusPlus,
}

/// Machines and processes.
impl Rig {
    /// Empty nodes that run, and have each other in their lists.
    pub(super) fn empty(nodes: usize) -> Rig {
        let mut rig = Rig::empty_with(nodes, |_| {});
        // Nodes that have only just started hold a bootstrap up.
        rig.advance(3 * SECOND);
        rig
    }

    pub(super) fn empty_with(nodes: usize, configure: impl Fn(&mut Config)) -> Rig {
        let mut rig = Rig {
            now: Duration::ZERO,
            hosts: BTreeMap::new(),
            ends: BTreeMap::new(),
            inputs: BTreeMap::new(),
            cuts: Vec::new(),
            aliases: BTreeMap::new(),
            holds: Box::new(|_, _, _| false),
            rewrite: Box::new(|_, _| None),
            held: Vec::new(),
            counter: 0,
            random: Xoshiro256PlusPlus::seed_from_u64(0),
        };
        let list: Vec<_> = (1..=nodes).map(|node| (node, node)).collect();
        for node in 1..=nodes {
            configure(&mut rig.add_host(node, node, &list).config);
            rig.start(node);
        }
        rig.advance(5 * STEP);
        rig
    }

    /// A new cluster that node 1 leads.
    pub(super) fn cluster(nodes: usize) -> Rig {
        Rig::cluster_with(nodes, |_| {})
    }

    pub(super) fn cluster_with(nodes: usize, configure: impl Fn(&mut Config)) -> Rig {
        let mut rig = Rig::empty_with(nodes, configure);
        assert_eq!(rig.bootstrap(1, &BootstrapRequest::new(1)).code, Code::Done);
        rig.until(|rig| (1..=nodes).all(|node| rig.is_ready(node)));
        rig
    }

    /// Adds a machine for a node, without starting it. `list` has pairs of node and machine.
    pub(super) fn add_host(
        &mut self, host: usize, node: usize, list: &[(usize, usize)],
    ) -> &mut Host {
        let nodes = list.iter().map(|(node, host)| (node_id(*node), address(*host))).collect();
        self.hosts.entry(host).or_insert(Host {
            config: Config {
                cluster: "test".into(),
                node: node_id(node),
                nodes,
                ..Config::default()
            },
            program: Program::of::<Counter>(),
            disk: Disk::default(),
            clock_offset: 0,
            error: None,
            process: None,
            holds: |_| false,
            held: Vec::new(),
        })
    }

    pub(super) fn host(&mut self, host: usize) -> &mut Host {
        self.hosts.get_mut(&host).expect("there is such a machine")
    }

    /// Starts a process. If that fails, [`Host::error`] says why.
    pub(super) fn start(&mut self, number: usize) {
        let host = self.hosts.get_mut(&number).expect("there is such a machine");
        assert!(host.process.is_none(), "it runs already");
        let Host { config, program, disk, .. } = host;
        let mut start = || {
            disk.stored.next_incarnation(config, &mut self.random)?;
            let shared = Shared::new(config, program.commands);
            let reports = Rc::<RefCell<Vec<Report>>>::default();
            let reported = reports.clone();
            let report = Box::new(move |report| reported.borrow_mut().push(report));
            let applier =
                Applier::open(program, Path::new(""), shared.clone(), config.timeouts, report)?;
            let files = disk.files.keys().map(|it| it.trim_end_matches(".part").into()).collect();
            let stored = Stored { files, ..disk.stored.clone() };
            let seed = self.random.random();
            let server = Server::new(config.clone(), program.clone(), stored, shared, seed)?;
            Ok(Process {
                server,
                applier,
                is_applier_hanging: false,
                reports,
                began: self.now,
                released: Vec::new(),
            })
        };
        match start() {
            Ok(process) => {
                host.process = Some(process);
                host.error = None;
            }
            Err(error) => host.error = Some(error),
        }
    }

    /// Kills a process. Actions that were held never happen.
    pub(super) fn crash(&mut self, number: usize) {
        let host = self.host(number);
        host.process = None;
        host.holds = |_| false;
        host.held.clear();
        self.close_all(|end, _| end.host == number);
    }

    pub(super) fn restart(&mut self, host: usize) {
        self.crash(host);
        self.start(host);
    }

    /// Restarts a process with another program.
    pub(super) fn restart_with<S: Service>(&mut self, host: usize) {
        self.host(host).program = Program::of::<S>();
        self.restart(host);
    }

    /// Restarts a process with an empty data directory. Returns the directory that it had.
    pub(super) fn wipe(&mut self, host: usize) -> Disk {
        self.crash(host);
        let disk = take(&mut self.host(host).disk);
        self.start(host);
        disk
    }

    /// The queries that have got a view. They do not run until the test says so.
    pub(super) fn take_view_queries(&mut self, host: usize) -> Vec<ViewQuery> {
        self.process(host).expect("it runs").1.applier.take_view_queries()
    }

    /// Runs a query on its view, and gives the outcome to the applier.
    pub(super) fn finish(&mut self, host: usize, query: ViewQuery) {
        let (now, process) = self.process(host).expect("it runs");
        let result = process.applier.finish(now.monotonic, query.run());
        self.report(host);
        if let Err(error) = result {
            self.event(host, Event::Failed(error));
        }
        self.settle();
    }

    pub(super) fn runs(&self, host: usize) -> bool {
        self.hosts[&host].process.is_some()
    }

    #[track_caller]
    pub(super) fn server(&self, number: usize) -> &Server {
        let host = &self.hosts[&number];
        let Some(process) = &host.process else { panic!("host{number} is down: {:?}", host.error) };
        &process.server
    }

    #[track_caller]
    pub(super) fn status(&self, host: usize) -> &NodeStatus {
        self.server(host).status()
    }

    #[track_caller]
    pub(super) fn is_ready(&self, host: usize) -> bool {
        self.status(host).health().is_ok()
    }

    #[track_caller]
    pub(super) fn leads(&self, host: usize) -> bool {
        self.server(host).leads()
    }

    /// Gives a server an event, if it runs.
    pub(super) fn event(&mut self, host: usize, event: Event) {
        if let Some((now, process)) = self.process(host) {
            process.server.handle(now, event);
        }
    }

    fn process(&mut self, host: usize) -> Option<(Now, &mut Process)> {
        let host = self.hosts.get_mut(&host)?;
        let process = host.process.as_mut()?;
        let wall = (BEGIN + self.now.as_micros() as u64).saturating_add_signed(host.clock_offset);
        Some((Now { monotonic: self.now - process.began, wall }, process))
    }
}

/// The network.
impl Rig {
    /// Closes the connections between two machines, and lets new ones fail.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        self.cuts.push((one.min(other), one.max(other)));
        self.reset(one, other);
    }

    /// Cuts a machine off from all others. Clients still reach it.
    pub(super) fn isolate(&mut self, host: usize) {
        for other in self.hosts.keys().copied().collect::<Vec<_>>() {
            if other != host {
                self.cut(host, other);
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.cuts.clear();
    }

    /// Closes the connections between two machines. They may connect again.
    pub(super) fn reset(&mut self, one: usize, other: usize) {
        self.close_all(|near, far| near.host == one && far.host == other);
    }

    /// From now on, moves the frames that match `(from, to, frame)` to [`held`](Self::held).
    pub(super) fn hold_frames(
        &mut self, matches: impl Fn(usize, usize, Frame<'_>) -> bool + 'static,
    ) {
        self.holds = Box::new(matches);
    }

    /// Delivers the frames that were held, and holds no more.
    pub(super) fn release_frames(&mut self) {
        self.holds = Box::new(|_, _, _| false);
        for frame in take(&mut self.held) {
            self.deliver(frame.to, &frame.bytes);
        }
        self.settle();
    }

    /// Gives bytes to one end of a connection, unless that is closed.
    pub(super) fn deliver(&mut self, to: End, bytes: &[u8]) {
        let Some(mut input) = self.inputs.remove(&to) else { return };
        input.extend(bytes);
        if let Some((now, process)) = self.process(to.host) {
            let received = process.server.receive(now, to.connection, &input);
            input.drain(..received.used.min(input.len()));
        }
        self.inputs.insert(to, input);
    }

    /// The other end of a connection, while it is open.
    pub(super) fn far_end(&self, end: End) -> Option<End> {
        self.ends.get(&end).copied()
    }

    pub(super) fn close(&mut self, end: End) {
        self.close_all(|near, _| *near == end);
    }

    fn close_all(&mut self, matches: impl Fn(&End, &End) -> bool) {
        let closed = self.ends.extract_if(.., |near, far| matches(near, far) || matches(far, near));
        for (end, _) in closed.collect::<Vec<_>>() {
            // A test may still want to see the last replies that its client got.
            if end.host != 0 {
                self.inputs.remove(&end);
            }
            self.notify_closed(end, false);
        }
    }

    fn notify_closed(&mut self, end: End, is_refused: bool) {
        let reason = "the connection ended".into();
        self.event(end.host, Event::Closed { connection: end.connection, reason, is_refused });
    }

    fn dial(&mut self, from: End, host: usize) {
        let is_cut = self.cuts.contains(&(from.host.min(host), from.host.max(host)));
        if is_cut || self.process(host).is_none() {
            return self.notify_closed(from, !is_cut);
        }
        let to = End { host, connection: ConnectionID(2 * self.unique()) };
        self.ends.extend([(from, to), (to, from)]);
        self.inputs.extend([(from, Vec::new()), (to, Vec::new())]);
        let remote = address(from.host);
        self.event(
            host,
            Event::Accepted { connection: to.connection, remote, allowed: Allowed::BOTH },
        );
    }

    /// Sends whole frames from one end of a connection.
    pub(super) fn send(&mut self, from: End, mut bytes: &[u8]) {
        let Some(&to) = self.ends.get(&from) else { return };
        while let Some(frame) = Frame::read(bytes).unwrap() {
            let (first, rest) = bytes.split_at(frame.length());
            let rewritten = (self.rewrite)(from.host, frame);
            let first = rewritten.as_deref().unwrap_or(first);
            if (self.holds)(from.host, to.host, frame) {
                self.held.push(HeldFrame { to, bytes: first.to_vec() });
            } else {
                self.deliver(to, first);
            }
            bytes = rest;
        }
    }

    fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }
}

/// Time.
impl Rig {
    /// Lets everything happen that does not wait for a timer.
    pub(super) fn settle(&mut self) {
        for _ in 0..10_000 {
            // A ReadIndex is only confirmed by messages that leave later than it began.
            self.now += Duration::from_nanos(1);
            let mut is_busy = false;
            for host in self.hosts.keys().copied().collect::<Vec<_>>() {
                is_busy |= self.run(host);
            }
            if !is_busy {
                return;
            }
        }
        panic!("the servers never come to rest");
    }

    pub(super) fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.settle();
        while self.now < end {
            self.now += STEP;
            self.settle();
        }
    }

    /// Lets time pass until a condition holds. Fails after a simulated minute.
    #[track_caller]
    pub(super) fn until(&mut self, mut holds: impl FnMut(&mut Rig) -> bool) {
        let end = self.now + 60 * SECOND;
        self.settle();
        while !holds(self) {
            if self.now > end {
                let running = self.hosts.keys().filter(|host| self.runs(**host));
                let all: Vec<_> = running.map(|host| (host, self.status(*host))).collect();
                panic!("the condition never holds: {all:#?}");
            }
            self.advance(STEP);
        }
    }

    /// Polls a server, and carries out its actions. Returns whether it has more to do.
    fn run(&mut self, host: usize) -> bool {
        let Some((now, process)) = self.process(host) else { return false };
        let mut actions = take(&mut process.released);
        let released = actions.len();
        actions.extend(process.server.poll(now));
        let is_busy = !actions.is_empty() || process.server.deadline() <= now.monotonic;
        for (position, action) in actions.into_iter().enumerate() {
            if position >= released && (self.host(host).holds)(&action) {
                self.host(host).held.push(action);
            } else if let Err(error) = self.perform(host, action) {
                self.report(host);
                self.event(host, Event::Failed(error));
            }
        }
        let Some((now, process)) = self.process(host) else { return true };
        if !matches!(process.server.phase, Phase::Failed(_)) && !process.is_applier_hanging {
            process.applier.flush(now.monotonic).unwrap();
        }
        self.report(host) || is_busy
    }

    /// Gives a server what its applier has reported. Returns whether there was anything.
    fn report(&mut self, host: usize) -> bool {
        let Some((now, process)) = self.process(host) else { return false };
        let reports = process.reports.take();
        let has_reports = !reports.is_empty();
        for report in reports {
            process.server.handle(now, Event::Report(report));
        }
        has_reports
    }

    fn perform(&mut self, host: usize, action: Action) -> Result<(), Error> {
        let end = |connection| End { host, connection };
        match action {
            Action::Dial { connection, address, .. } => {
                let host = address.trim_start_matches("host").parse().unwrap();
                self.dial(end(connection), *self.aliases.get(&host).unwrap_or(&host));
            }
            Action::Send { connection, bytes } => self.send(end(connection), &bytes),
            Action::Resume(connection) => self.deliver(end(connection), &[]),
            Action::Close(connection) => self.close(end(connection)),
            Action::Stop(result) => {
                self.crash(host);
                self.host(host).error = result.err();
            }
            action => {
                let number = self.unique() as u32;
                let now = self.now;
                if let Some(event) = self.host(host).perform(now, number, action)? {
                    self.event(host, event);
                }
            }
        }
        Ok(())
    }
}

impl Host {
    /// Carries out an action of the disk or the applier. `number` is unique.
    fn perform(
        &mut self, now: Duration, number: u32, action: Action,
    ) -> Result<Option<Event>, Error> {
        let Host { process: Some(process), disk, program, .. } = self else { return Ok(None) };
        let applier = &mut process.applier;
        match action {
            Action::PersistLog(update) => {
                append(&mut disk.stored.log, update);
                return Ok(Some(Event::LogPersisted));
            }
            Action::PersistMetadata(metadata) => {
                disk.stored.metadata = Some(metadata);
                return Ok(Some(Event::MetadataPersisted));
            }
            Action::RecordCommit(position) => disk.stored.commit = position,
            Action::Apply(task) => applier.perform(now - process.began, task)?,
            Action::Import(import) => {
                applier.import(&import, Path::new(""), &mut &disk.files[&import.file.name][..])?;
            }
            Action::WriteSnapshot(purpose) => {
                let mut bytes = Cursor::new(Vec::new());
                let description = applier.capture()?.write(&mut bytes)?.expect("it loads");
                let last = description.header.last;
                let file = description.file(SnapshotFile::name(last, number));
                disk.files.insert(file.name.clone(), bytes.into_inner());
                return Ok(Some(Event::SnapshotWritten { purpose, result: Ok((last, file)) }));
            }
            Action::VerifySnapshot(file) if !disk.has(&file) => {
                return Ok(Some(Event::SnapshotCorrupt(file.name)));
            }
            Action::ReadChunk { origin, name, offset } => {
                let rest = disk.files.get(&name).and_then(|file| file.get(offset as usize..));
                let chunk = rest.map(|rest| rest[..rest.len().min(CHUNK)].to_vec());
                return Ok(Some(Event::ChunkRead { origin, name, chunk }));
            }
            Action::StoreChunk { file, chunk, is_upload } => {
                let result = disk.store_chunk(program, &file, &chunk);
                return Ok(Some(Event::ChunkStored { is_upload, result }));
            }
            Action::WriteEntries { name, entries, .. } => {
                disk.files.insert(name, encoded(&entries));
                return Ok(Some(Event::EntriesWritten(Ok(()))));
            }
            Action::ReadEntries(name) => {
                let result = postcard::from_bytes(&disk.files[&name]).map_err(|it| it.to_string());
                return Ok(Some(Event::EntriesRead { name, result }));
            }
            Action::MeasureDisk => return Ok(Some(Event::DiskMeasured(disk.usage))),
            Action::DeleteFile(name) => {
                disk.files.retain(|it, _| it.trim_end_matches(".part") != name)
            }
            _ => {}
        }
        Ok(None)
    }
}

impl Disk {
    fn has(&self, file: &SnapshotFile) -> bool {
        let Some(bytes) = self.files.get(&file.name) else { return false };
        describe(&mut &bytes[..]).is_ok_and(|found| found.expect(file).is_ok())
    }

    fn store_chunk(
        &mut self, program: &Program, file: &SnapshotFile, chunk: &[u8],
    ) -> Result<u64, String> {
        if self.has(file) {
            return Ok(file.size);
        }
        let part = format!("{}.part", file.name);
        let mut bytes = self.files.remove(&part).unwrap_or_default();
        bytes.extend(chunk);
        let size = bytes.len() as u64;
        if size < file.size {
            self.files.insert(part, bytes);
        } else {
            check_loadable(program, &mut &bytes[..]).map_err(|error| error.to_string())?;
            self.files.insert(file.name.clone(), bytes);
        }
        Ok(size)
    }
}

/// Clients. They send each request once, to one node, so that a test sees every reply.
impl Rig {
    /// Opens a connection that has not sent its handshake yet.
    pub(super) fn open(&mut self, host: usize) -> End {
        let client = End { host: 0, connection: ConnectionID(self.unique()) };
        self.dial(client, host);
        client
    }

    pub(super) fn connect(&mut self, host: usize) -> End {
        let client = self.open(host);
        let mut handshake = Vec::new();
        Handshake::Client.write(&mut handshake);
        self.send(client, &handshake);
        client
    }

    pub(super) fn request(&mut self, client: End, kind: Kind, body: &impl Serialize) -> Sent {
        let tag = self.unique();
        let mut frame = Vec::new();
        write_value(&mut frame, kind, tag, body);
        self.send(client, &frame);
        self.settle();
        Sent { client, tag }
    }

    /// Sends a request through a new connection.
    pub(super) fn ask(&mut self, host: usize, kind: Kind, body: &impl Serialize) -> Sent {
        let client = self.connect(host);
        self.request(client, kind, body)
    }

    /// The latest handshake that a client has received.
    pub(super) fn server_info(&self, client: End) -> Option<ServerInfo> {
        let mut input = &self.inputs.get(&client)?[..];
        let mut latest = None;
        while let Some(frame) = Frame::read(input).unwrap() {
            if let Ok(Handshake::Server(info)) = Handshake::read(frame) {
                latest = Some(info);
            }
            input = &input[frame.length()..];
        }
        latest
    }

    /// The reply to a request, if it has arrived.
    pub(super) fn reply(&self, sent: Sent) -> Option<Reply> {
        self.reply_with(sent, |code| code != Code::Running)
    }

    pub(super) fn reply_with(&self, sent: Sent, matches: fn(Code) -> bool) -> Option<Reply> {
        let mut input = &self.inputs.get(&sent.client)?[..];
        while let Some(frame) = Frame::read(input).unwrap() {
            if let Some((index, code, body)) = frame.reply()
                && frame.tag == sent.tag
                && matches(code)
            {
                return Some(Reply { index, code, body: body.to_vec() });
            }
            input = &input[frame.length()..];
        }
        None
    }

    #[track_caller]
    pub(super) fn wait(&mut self, sent: Sent) -> Reply {
        self.until(|rig| rig.reply(sent).is_some());
        self.reply(sent).unwrap()
    }

    /// Opens a session, which needs a leader.
    #[track_caller]
    pub(super) fn open_session(&mut self, host: usize) -> u64 {
        let sent = self.ask(host, Kind::Command, &Command::Open);
        let reply = self.wait(sent);
        assert_eq!(reply.code, Code::Done, "host{host} opens no session");
        postcard::from_bytes(&reply.body).unwrap()
    }

    /// Calls `add`, without waiting for the reply.
    pub(super) fn begin_write(&mut self, host: usize, session: u64, amount: u64) -> Sent {
        let arguments = &pack_untyped(&(amount,)).unwrap();
        let call =
            SessionCall { session, number: self.unique(), answered: 1, method: "add", arguments };
        self.ask(host, Kind::Command, &Command::Call(call))
    }

    /// Calls `add`, and returns the new sum.
    #[track_caller]
    pub(super) fn write(&mut self, host: usize, amount: u64) -> u64 {
        let session = self.open_session(host);
        let sent = self.begin_write(host, session, amount);
        self.wait(sent).sum()
    }

    /// Calls `sum`, without waiting for the reply.
    pub(super) fn begin_read(&mut self, host: usize, consistency: Consistency) -> Sent {
        self.begin_query(host, "sum", consistency)
    }

    /// Calls a query that takes no arguments, without waiting for the reply.
    pub(super) fn begin_query(
        &mut self, host: usize, method: &str, consistency: Consistency,
    ) -> Sent {
        self.ask(host, Kind::Query, &Query { method, arguments: &[], consistency })
    }

    /// Reads the sum linearizably, from the state of this machine.
    #[track_caller]
    pub(super) fn read(&mut self, host: usize) -> u64 {
        let sent = self.begin_read(host, Consistency::Local);
        self.wait(sent).sum()
    }

    /// Takes one step of an administrative request. A leader may first append a marker to see which
    /// members work, which does not count as a step.
    #[track_caller]
    pub(super) fn admin_once(&mut self, host: usize, request: &AdminRequest) -> Reply {
        let before = self.server(host).raft.log.last();
        let reply = self.send_admin(host, request);
        let has_appended = self.runs(host) && self.server(host).raft.log.last() != before;
        if reply.code == Code::Blocked && has_appended && self.leads(host) {
            // The followers hear a little later that the marker is committed.
            self.now += Duration::from_millis(2);
            self.settle();
            return self.send_admin(host, request);
        }
        reply
    }

    #[track_caller]
    fn send_admin(&mut self, host: usize, request: &AdminRequest) -> Reply {
        let sent = self.ask(host, Kind::Admin, request);
        let reply = self.wait(sent);
        self.close(sent.client);
        reply
    }

    /// Sends an administrative request for as long as the reply says to ask again.
    #[track_caller]
    pub(super) fn admin(&mut self, host: usize, request: &AdminRequest) -> Reply {
        let mut last = None;
        self.until(|rig| {
            let reply = last.insert(rig.admin_once(host, request));
            !matches!(reply.code, Code::InProgress | Code::Blocked | Code::NoLeader | Code::Retry)
        });
        last.unwrap()
    }

    #[track_caller]
    pub(super) fn bootstrap(&mut self, host: usize, request: &BootstrapRequest) -> Reply {
        self.admin(host, &AdminRequest::Bootstrap(request.clone()))
    }

    /// Fetches a backup.
    #[track_caller]
    pub(super) fn backup(&mut self, host: usize) -> Vec<u8> {
        let sent = self.ask(host, Kind::Backup, &false);
        let (name, size): (String, u64) = postcard::from_bytes(&self.wait(sent).body).unwrap();
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < size {
            let fetch = Fetch { name: &name, offset: bytes.len() as u64 };
            let chunk = self.request(sent.client, Kind::Fetch, &fetch);
            bytes.extend(self.wait(chunk).body);
        }
        bytes
    }

    /// Uploads a backup, and returns a request to bootstrap a cluster from it.
    #[track_caller]
    pub(super) fn upload(&mut self, host: usize, bytes: &[u8]) -> BootstrapRequest {
        let backup = describe(&mut &bytes[..]).unwrap().backup();
        let sent = self.ask(host, Kind::Upload, &Chunk { file: backup.file.clone(), bytes });
        assert_eq!(self.wait(sent).code, Code::Done);
        self.close(sent.client);
        BootstrapRequest { backup: Some(backup), ..BootstrapRequest::new(1_000 + self.unique()) }
    }
}
