//! A machine with a disk and a process. It takes the place of the node's runtime: it feeds the real
//! `Server` and `Applier`, and executes their actions on a model of the disk.

use super::Random;
use super::knowledge::Knowledge;
use super::traced::{
    Binary, CHECKPOINT, CURRENT, Checkpoint, DIVERGES, Execution, FAILS, IS_BROKEN, WAS_CALLED,
    take_executions,
};
use little_raft::{Index, LogId};
use little_raft_node::Error;
use little_raft_node::transport::ConnectionID;
use little_raft_node_logic::fsm::snapshot::{Captured, describe};
use little_raft_node_logic::simulation::{
    Action, Applier, Batch, Config, DiskUsage, Event, NodeEntry, Now, Purpose, Report, Server,
    Shared, SnapshotFile, Stored, Task, ViewQuery, wait_in_checkpoint,
};
use little_raft_sans_io::append;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Cursor};
use std::ops::ControlFlow;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// Snapshots are sent in chunks of this size, so that there are several.
const CHUNK: usize = 700;
/// An entry's size on disk, not counting its commands.
const ENTRY_HEADER: u64 = 32;

/// A snapshot that is being fetched.
#[derive(Clone, Debug)]
struct PartialFile {
    name: String,
    /// What has arrived so far.
    bytes: Vec<u8>,
}

/// A data directory.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) stored: Stored,
    files: BTreeMap<String, Rc<[u8]>>,
    /// The files of the archive.
    segments: BTreeMap<String, Vec<NodeEntry>>,
    pub(super) checkpoint: Option<Checkpoint>,
    part: Option<PartialFile>,
    /// The commit position before the latest one, which was not synced.
    earlier_commit: LogId,
    /// The highest position that any process with this directory has shown to a local read.
    pub(super) shown: u64,
}

/// The bytes of the commands in some entries, plus `overhead` for each entry.
pub(super) fn size_of<'a>(entries: impl IntoIterator<Item = &'a NodeEntry>, overhead: u64) -> u64 {
    let size = |entry: &NodeEntry| {
        let commands = entry.transitions.iter().flat_map(Batch::commands);
        overhead + commands.map(|command| command.len() as u64).sum::<u64>()
    };
    entries.into_iter().map(size).sum()
}

/// Whether `bytes` are the undamaged contents of `file`.
fn is_sound(mut bytes: &[u8], file: &SnapshotFile) -> bool {
    describe(&mut bytes).and_then(|found| found.expect(file)).is_ok()
}

impl Disk {
    /// The content of a snapshot, unless it is missing or corrupt.
    pub(super) fn read(&self, file: &SnapshotFile) -> Option<&[u8]> {
        let bytes = self.files.get(&file.name)?;
        is_sound(bytes, file).then_some(bytes)
    }

    /// The snapshot with which the WAL begins.
    pub(super) fn snapshot(&self) -> Option<&SnapshotFile> {
        self.stored.log.as_ref()?.snapshot.as_ref()?.data.file.as_ref()
    }

    /// Whether the WAL's snapshot exists, but is corrupt.
    pub(super) fn is_rotten(&self) -> bool {
        self.snapshot()
            .is_some_and(|file| self.files.contains_key(&file.name) && self.read(file).is_none())
    }

    /// Corrupts a byte of the WAL's snapshot. Returns false if there is no snapshot.
    pub(super) fn rot(&mut self, random: &mut Random) -> bool {
        let Some(file) = self.snapshot() else { return false };
        let Some(mut bytes) = self.read(file).map(<[u8]>::to_vec) else { return false };
        bytes[random.random_range(0..file.size as usize)] ^= 1;
        self.files.insert(file.name.clone(), bytes.into());
        true
    }

    /// Cuts the WAL off before the recorded commit position. Returns whether that is possible.
    pub(super) fn truncate(&mut self, random: &mut Random) -> bool {
        let commit = self.stored.commit.index;
        let Some(log) = self.stored.log.as_mut().filter(|log| log.first <= commit) else {
            return false;
        };
        log.entries.truncate(random.random_range(0..=commit - log.first));
        true
    }

    /// Whether the WAL ends before the recorded commit position.
    pub(super) fn is_truncated(&self) -> bool {
        self.last_index() < self.stored.commit.index
    }

    pub(super) fn last_index(&self) -> Index {
        self.stored.log.as_ref().map_or(0, |log| log.base.index + log.entries.len())
    }

    /// The names of all files, including a partly fetched one.
    pub(super) fn file_names(&self) -> BTreeSet<String> {
        let part = self.part.as_ref().map(|part| &part.name);
        self.files.keys().chain(self.segments.keys()).chain(part).cloned().collect()
    }

    /// The names of the snapshots, whole or not.
    pub(super) fn snapshots(&self) -> BTreeSet<String> {
        self.files.keys().chain(self.part.as_ref().map(|part| &part.name)).cloned().collect()
    }

    /// The size of the largest snapshot.
    pub(super) fn largest_snapshot(&self) -> u64 {
        self.files.values().map(|bytes| bytes.len() as u64).max().unwrap_or(0)
    }

    /// The bytes that the WAL and the files take. We do not count a durable state's store.
    fn used(&self) -> u64 {
        let log = self.stored.log.iter().flat_map(|log| &log.entries);
        let entries = size_of(log.chain(self.segments.values().flatten()), ENTRY_HEADER);
        let files = self.files.values().map(|bytes| bytes.len());
        let part = self.part.as_ref().map(|part| part.bytes.len());
        entries + files.chain(part).sum::<usize>() as u64
    }

    pub(super) fn add_file(&mut self, name: String, bytes: Vec<u8>) {
        self.files.insert(name, bytes.into());
    }

    fn write(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::PersistLog(update) => {
                append(&mut self.stored.log, update);
                Some(Event::LogPersisted)
            }
            Action::PersistMetadata(metadata) => {
                self.stored.metadata = Some(metadata);
                Some(Event::MetadataPersisted)
            }
            _ => None,
        }
    }

    fn store_chunk(&mut self, file: &SnapshotFile, chunk: &[u8]) -> Result<u64, io::ErrorKind> {
        if self.read(file).is_some() {
            return Ok(file.size);
        }
        let mut part = match self.part.take() {
            Some(part) if part.name == file.name => part,
            _ => PartialFile { name: file.name.clone(), bytes: Vec::new() },
        };
        part.bytes.extend(chunk);
        let size = part.bytes.len() as u64;
        if size < file.size {
            self.part = Some(part);
        } else if is_sound(&part.bytes, file) {
            self.files.insert(part.name, part.bytes.into());
        } else {
            return Err(io::ErrorKind::InvalidData);
        }
        Ok(size)
    }
}

/// What comes to a process from the network.
#[derive(Debug)]
pub(super) enum Input {
    Event(Event),
    Bytes(ConnectionID, Vec<u8>),
}

/// The effects of a process that the rest of the simulator needs to see.
pub(super) enum Output {
    /// `Dial`, `Send` or `Close`.
    Network(Action),
    Applied(LogId),
    Executed(Execution),
    /// The state needs an entry at this cluster time.
    Timer(u64),
    SnapshotWritten,
    SnapshotFailed(String),
    SnapshotFetched,
    SnapshotLoaded,
    /// Any other event that is worth counting.
    Count(&'static str),
    /// The WAL found the disk full, although nobody else was using it.
    OutOfSpace,
    /// A local read shows an older state than an earlier one: this position, after that one.
    WentBack(u64, u64),
    Stopped(Result<(), Error>),
}

/// Jobs that one thread runs in order, each with its completion time.
struct Queue<J> {
    jobs: VecDeque<(Duration, J)>,
}

impl<J> Queue<J> {
    fn push(&mut self, at: Duration, job: J) {
        self.jobs.push_back((at.max(self.jobs.back().map_or(at, |(last, _)| *last)), job));
    }

    fn pop(&mut self, now: Duration) -> Option<J> {
        self.jobs.front().filter(|(at, _)| *at <= now)?;
        self.jobs.pop_front().map(|(_, job)| job)
    }

    fn next(&self) -> Duration {
        self.jobs.front().map_or(Duration::MAX, |(at, _)| *at)
    }
}

/// What has arrived through a connection.
#[derive(Default)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    /// The server gets no more input from this connection until it asks to resume.
    is_paused: bool,
}

pub(super) struct Process {
    pub(super) number: u64,
    pub(super) server: Server,
    pub(super) fsm: Applier,
    pub(super) inbox: Vec<Input>,
    /// The unprocessed input from each open connection.
    pub(super) inputs: BTreeMap<ConnectionID, Buffer>,
    pub(super) knowledge: Knowledge,
    began: Duration,
    shared: Shared,
    reports: Rc<RefCell<Vec<Report>>>,
    /// The position that a watch has last seen.
    shown: Rc<Cell<Option<u64>>>,
    wal: Queue<Action>,
    files: Queue<Action>,
    apply: Queue<Action>,
    captures: Queue<(Purpose, Captured)>,
    views: Queue<ViewQuery>,
    /// The checkpoint of a durable state for which the apply thread is waiting, and when it ends.
    checkpoint: Option<(Duration, Checkpoint)>,
    flushed_at: Duration,
    /// The apply thread exited, or is stuck in a call that never returns.
    has_halted: bool,
}

pub(super) struct Host {
    /// The command line. A restart uses the same one.
    pub(super) config: Config,
    pub(super) binary: Binary,
    pub(super) disk: Disk,
    /// When we first saw each of the snapshots on that disk.
    pub(super) snapshots_since: BTreeMap<String, Duration>,
    pub(super) process: Option<Process>,
    /// Without power, the machine does not even refuse connections.
    pub(super) has_power: bool,
    pub(super) paused_until: Duration,
    pub(super) max_fsync: Duration,
    /// What the disk adds to every fsync, and on top of that to those of the WAL and of checkpoints.
    pub(super) fsync_delay: Duration,
    pub(super) wal_delay: Duration,
    pub(super) checkpoint_delay: Duration,
    pub(super) exports_fail: bool,
    pub(super) max_apply: Duration,
    /// The longest that the trial of a migration takes.
    pub(super) max_trial: Duration,
    pub(super) disk_hangs_until: Duration,
    pub(super) disk_full_until: Duration,
    /// The size of the disk in bytes, if it is small enough to matter.
    pub(super) disk_size: Option<u64>,
    /// How far the wall clock is ahead, in microseconds, and how fast the monotonic one runs.
    pub(super) clock_offset: i64,
    pub(super) clock_rate: f64,
    pub(super) diverges: bool,
    pub(super) methods_fail_until: Duration,
    /// The next call never returns.
    pub(super) gets_stuck: bool,
}

fn up_to(limit: Duration, random: &mut Random) -> Duration {
    limit.mul_f64(random.random_range(0.1..1.0))
}

impl Host {
    pub(super) fn new(config: Config, binary: Binary, max_fsync: Duration) -> Host {
        Host {
            config,
            binary,
            disk: Disk::default(),
            snapshots_since: BTreeMap::new(),
            process: None,
            has_power: true,
            paused_until: Duration::ZERO,
            max_fsync,
            fsync_delay: Duration::ZERO,
            wal_delay: Duration::ZERO,
            checkpoint_delay: Duration::ZERO,
            exports_fail: false,
            max_apply: Duration::from_micros(100),
            max_trial: Duration::ZERO,
            disk_hangs_until: Duration::ZERO,
            disk_full_until: Duration::ZERO,
            disk_size: None,
            clock_offset: 0,
            clock_rate: 1.0,
            diverges: false,
            methods_fail_until: Duration::ZERO,
            gets_stuck: false,
        }
    }

    pub(super) fn start(
        &mut self, now: Duration, number: u64, random: &mut Random,
    ) -> Result<(), Error> {
        self.has_power = true;
        let files = self.disk.file_names();
        let stored = &mut self.disk.stored;
        stored.next_incarnation(&self.config, random)?;
        let shared = Shared::new(&self.config, self.binary.program.commands);
        let config = self.config.clone();
        let program = self.binary.program.clone();

        let reports = Rc::<RefCell<Vec<Report>>>::default();
        let reported = reports.clone();
        let report = Box::new(move |report| reported.borrow_mut().push(report));
        CHECKPOINT.set(self.disk.checkpoint.clone());
        let mut fsm = Applier::open(
            &self.binary.program,
            Path::new(CURRENT),
            shared.clone(),
            self.config.timeouts,
            report,
        )?;
        let stored = Stored { checkpoint: fsm.position(), files, ..stored.clone() };
        let server = Server::new(config, program, stored, shared.clone(), random.random())?;
        let shown = Rc::<Cell<Option<u64>>>::default();
        let watched = shown.clone();
        let position = self.binary.position;
        fsm.watch(Box::new(move |state| {
            watched.set(Some(watched.get().unwrap_or(u64::MAX).min(position(state))));
            ControlFlow::Continue(())
        }))?;
        self.process = Some(Process {
            number,
            server,
            fsm,
            inbox: Vec::new(),
            inputs: BTreeMap::new(),
            knowledge: Knowledge::default(),
            began: now,
            shared,
            reports,
            shown,
            wal: Queue { jobs: VecDeque::new() },
            files: Queue { jobs: VecDeque::new() },
            apply: Queue { jobs: VecDeque::new() },
            captures: Queue { jobs: VecDeque::new() },
            views: Queue { jobs: VecDeque::new() },
            checkpoint: None,
            flushed_at: now,
            has_halted: false,
        });
        Ok(())
    }

    /// Kills the process. The write in flight may or may not reach the disk. A power loss may also
    /// lose unsynced data.
    pub(super) fn kill(&mut self, loses_power: bool, random: &mut Random) -> Option<Process> {
        let mut process = self.process.take()?;
        self.paused_until = Duration::ZERO;
        if let Some(write) = process.wal.pop(Duration::MAX)
            && random.random()
        {
            self.disk.write(write);
        }
        if let Some((_, checkpoint)) = process.checkpoint.take()
            && random.random()
        {
            self.disk.checkpoint = Some(checkpoint);
        }
        if loses_power {
            self.has_power = false;
            let is_torn = random.random_ratio(1, 4);
            self.disk.stored.commit =
                if is_torn { LogId::default() } else { self.disk.earlier_commit };
            self.disk.part = None;
        }
        Some(process)
    }

    pub(super) fn is_writing(&self) -> bool {
        let Some(process) = &self.process else { return false };
        !process.wal.jobs.is_empty() || process.checkpoint.is_some()
    }

    /// How long it takes to write or to read the whole state.
    fn time_for_state(&self, random: &mut Random) -> Duration {
        self.fsync_delay + 10 * up_to(self.max_fsync, random)
    }

    /// When the apply thread can go on. Checkpoints and imports wait for a disk that hangs.
    fn apply_at(&self, process: &Process) -> Duration {
        match (&process.checkpoint, process.apply.jobs.front()) {
            _ if process.has_halted => Duration::MAX,
            (Some((at, _)), _) | (None, Some((at, Action::Import(_)))) => {
                self.disk_hangs_until.max(*at)
            }
            _ => process.apply.next().min(process.views.next().max(self.disk_hangs_until)),
        }
    }

    /// Runs everything that is due, and returns when to run next. `wall` is the true time.
    pub(super) fn run(
        &mut self, now: Duration, wall: u64, random: &mut Random, outputs: &mut Vec<Output>,
    ) -> Duration {
        if now < self.paused_until {
            return self.paused_until;
        }
        let Some(mut process) = self.process.take() else { return Duration::MAX };
        let monotonic = (now - process.began).mul_f64(self.clock_rate);
        let clock = Now { monotonic, wall: wall.saturating_add_signed(self.clock_offset) };
        self.use_disk(now, &mut process, random, outputs);
        self.apply(now, monotonic, &mut process, random, outputs);
        process.receive(clock);
        for action in process.server.poll(clock) {
            let fsync_at = now + self.fsync_delay + up_to(self.max_fsync, random);
            match action {
                Action::Dial { connection, .. } => {
                    process.inputs.insert(connection, Buffer::default());
                    outputs.push(Output::Network(action));
                }
                Action::Close(connection) => {
                    process.inputs.remove(&connection);
                    outputs.push(Output::Network(action));
                }
                Action::Send { .. } => outputs.push(Output::Network(action)),
                Action::Resume(connection) => process.offer(clock, connection),
                Action::PersistLog(_) | Action::PersistMetadata(_) => {
                    process.wal.push(fsync_at + self.wal_delay, action)
                }
                Action::Apply(Task::TryMigration) => {
                    process.apply.push(now + up_to(self.max_trial, random), action);
                }
                Action::Import(_) => process.apply.push(now + self.time_for_state(random), action),
                Action::Apply(_) | Action::WriteSnapshot(_) => {
                    process.apply.push(now + up_to(self.max_apply, random), action);
                }
                Action::Publish(_) => {}
                Action::Stop(result) => {
                    // The runtime waits for the WAL, unless that has failed.
                    while let Some(write) = process.wal.pop(Duration::MAX) {
                        self.disk.write(write);
                    }
                    outputs.push(Output::Stopped(result));
                    break;
                }
                _ => process.files.push(fsync_at, action),
            }
        }
        let until_deadline = process.server.deadline().saturating_sub(monotonic);
        let deadline = now + until_deadline.div_f64(self.clock_rate);
        let captures = process.captures.next();
        let disk = process.wal.next().min(process.files.next()).min(captures);
        let next = deadline.min(self.apply_at(&process)).min(disk.max(self.disk_hangs_until));
        self.process = Some(process);
        next
    }

    fn use_disk(
        &mut self, now: Duration, process: &mut Process, random: &mut Random,
        outputs: &mut Vec<Output>,
    ) {
        if now < self.disk_hangs_until {
            return;
        }
        let disk = &mut self.disk;
        let is_filled = now < self.disk_full_until;
        let size = self.disk_size;
        let free = |disk: &Disk| match size {
            _ if is_filled => 0,
            Some(size) => size.saturating_sub(disk.used()),
            None => u64::MAX,
        };
        let reserve = process.shared.disk.reserve();
        let mut events = Vec::new();
        while let Some(write) = process.wal.pop(now) {
            if !is_filled && free(disk) == 0 {
                outputs.push(Output::OutOfSpace);
            }
            // A WAL writes over old segments, so it may go on for a while.
            if is_filled && random.random_ratio(1, 20) {
                process.wal.jobs.clear();
                events.push(Event::Failed(io::Error::from(io::ErrorKind::StorageFull).into()));
            } else {
                events.extend(disk.write(write));
            }
        }
        while let Some((purpose, captured)) = process.captures.pop(now) {
            if self.exports_fail && purpose == Purpose::Export {
                events.push(Event::SnapshotWritten { purpose, result: Err("it fails".into()) });
                continue;
            }
            let mut file = Cursor::new(Vec::new());
            let room =
                free(disk).saturating_sub(if purpose == Purpose::Checkpoint { 0 } else { reserve });
            let mut written = match is_filled {
                false => captured.write(&mut file),
                // A file that has room for a few bytes only.
                true => captured.write(&mut Cursor::new([0; 32])),
            };
            let fits = !is_filled && file.get_ref().len() as u64 <= room;
            if !fits && !is_filled {
                outputs.push(Output::Count("files that did not fit"));
                written = Err(io::ErrorKind::StorageFull.into());
            }
            let Some(written) = written.map_err(|error| error.to_string()).transpose() else {
                process.apply.push(now, Action::WriteSnapshot(purpose));
                continue;
            };
            let result = written.map(|it| {
                (it.header.last, it.file(SnapshotFile::name(it.header.last, random.random())))
            });
            match &result {
                Ok((_, written)) => {
                    disk.add_file(written.name.clone(), file.into_inner());
                    outputs.push(Output::SnapshotWritten);
                }
                Err(_) if !fits => {}
                Err(error) => outputs.push(Output::SnapshotFailed(error.clone())),
            }
            events.push(Event::SnapshotWritten { purpose, result });
        }
        while let Some(action) = process.files.pop(now) {
            match action {
                Action::RecordCommit(position) => {
                    disk.earlier_commit = std::mem::replace(&mut disk.stored.commit, position);
                }
                Action::ReadChunk { origin, name, offset } => {
                    let rest = disk.files.get(&name).and_then(|file| file.get(offset as usize..));
                    let chunk = rest.map(|rest| rest[..rest.len().min(CHUNK)].to_vec());
                    events.push(Event::ChunkRead { origin, name, chunk });
                }
                Action::StoreChunk { file, chunk, is_upload } => {
                    let stored = match free(disk) > chunk.len() as u64 {
                        true => disk.store_chunk(&file, &chunk),
                        false => Err(io::ErrorKind::StorageFull),
                    };
                    outputs.extend((stored == Ok(file.size)).then_some(Output::SnapshotFetched));
                    let result = stored.map_err(|error| error.to_string());
                    events.push(Event::ChunkStored { is_upload, result });
                }
                Action::VerifySnapshot(file) if disk.read(&file).is_none() => {
                    events.push(Event::SnapshotCorrupt(file.name));
                }
                Action::WriteEntries { name, entries, freed } => {
                    let mut result = Err("the disk is full".to_string());
                    let room = free(disk).saturating_sub(reserve.saturating_sub(freed));
                    if room >= size_of(&entries, ENTRY_HEADER) {
                        disk.segments.insert(name, entries);
                        result = Ok(());
                    }
                    events.push(Event::EntriesWritten(result));
                }
                Action::ReadEntries(name) => {
                    outputs.push(Output::Count("archived entries read"));
                    let result = disk.segments.get(&name).cloned().ok_or("it is missing".into());
                    events.push(Event::EntriesRead { name, result });
                }
                Action::MeasureDisk => {
                    let usage =
                        DiskUsage { free: free(disk), size: size.unwrap_or(u64::MAX), store: 0 };
                    events.push(Event::DiskMeasured(Some(usage)));
                }
                Action::DeleteFile(name) => {
                    disk.segments.remove(&name);
                    disk.files.remove(&name);
                    disk.part.take_if(|part| part.name == name);
                }
                _ => {}
            }
        }
        process.inbox.extend(events.into_iter().map(Input::Event));
    }

    /// What the apply thread does.
    fn apply(
        &mut self, now: Duration, monotonic: Duration, process: &mut Process, random: &mut Random,
        outputs: &mut Vec<Output>,
    ) {
        let is_flush_due = now - process.flushed_at >= self.config.timeouts.query_again;
        if self.apply_at(process) > now && !(is_flush_due && process.can_apply()) {
            return;
        }
        self.finish_checkpoint(now, process, random);
        DIVERGES.set(self.diverges);
        IS_BROKEN.set(self.binary.is_broken);
        FAILS.set(now < self.methods_fail_until);
        while process.can_apply()
            && self.apply_at(process) <= now
            && let Some(action) = process.apply.pop(now)
        {
            WAS_CALLED.set(false);
            let is_import = matches!(action, Action::Import(_));
            let result = match action {
                Action::Apply(task) => {
                    if let Task::Apply { id, .. } = &task {
                        outputs.push(Output::Applied(*id));
                    }
                    process.fsm.perform(monotonic, task)
                }
                Action::Import(import) => match self.disk.read(&import.file) {
                    Some(mut bytes) => {
                        outputs.push(Output::SnapshotLoaded);
                        process.fsm.import(&import, Path::new("new"), &mut bytes)
                    }
                    None => Err(io::Error::from(io::ErrorKind::InvalidData).into()),
                },
                Action::WriteSnapshot(purpose) => {
                    let written_at = now + self.checkpoint_delay + self.time_for_state(random);
                    let captured = process.fsm.capture();
                    captured.map(|captured| process.captures.push(written_at, (purpose, captured)))
                }
                action => unreachable!("{action:?} is not for the apply thread"),
            };
            // An import has already taken its time, and is durable when it returns.
            if is_import && let Some(checkpoint) = CHECKPOINT.take() {
                self.disk.checkpoint = Some(checkpoint);
            }
            self.begin_checkpoint(now, process, random);
            process.has_halted = self.gets_stuck && WAS_CALLED.get();
            process.check(result);
            if let Some(shown) = process.shown.take() {
                outputs.extend(
                    (shown < self.disk.shown).then_some(Output::WentBack(shown, self.disk.shown)),
                );
                self.disk.shown = (self.binary.position)(process.fsm.state());
            }
        }
        while process.can_apply()
            && now >= self.disk_hangs_until
            && let Some(query) = process.views.pop(now)
        {
            outputs.push(Output::Count("slow queries"));
            let result = process.fsm.finish(monotonic, query.run());
            process.check(result);
            self.begin_checkpoint(now, process, random);
        }
        if process.can_apply() {
            let result = process.fsm.flush(monotonic);
            process.check(result);
            self.begin_checkpoint(now, process, random);
        }
        for query in process.fsm.take_view_queries() {
            process.views.push(now + self.time_for_state(random), query);
        }
        FAILS.set(false);
        IS_BROKEN.set(false);
        process.flushed_at = now;
        outputs.extend(take_executions().into_iter().map(Output::Executed));
        let mut reports = process.reports.take();
        // The server must not hear of a checkpoint before it is on the disk.
        if process.checkpoint.is_some()
            && let Some(first) = reports.iter().position(|it| matches!(it, Report::Checkpoint(_)))
        {
            process.reports.replace(reports.split_off(first));
        }
        for report in reports {
            if let Report::Timer(Some(time)) = report {
                outputs.push(Output::Timer(time));
            }
            process.inbox.push(Input::Event(Event::Report(report)));
        }
    }

    /// If a durable state has just written a checkpoint, makes the apply thread wait for the disk.
    fn begin_checkpoint(&self, now: Duration, process: &mut Process, random: &mut Random) {
        let Some(checkpoint) = CHECKPOINT.take() else { return };
        let duration = self.checkpoint_delay + self.fsync_delay + up_to(self.max_fsync, random);
        process.checkpoint = Some((now + duration, checkpoint));
        wait_in_checkpoint(&process.shared);
    }

    fn finish_checkpoint(&mut self, now: Duration, process: &mut Process, random: &mut Random) {
        let Some((_, checkpoint)) = process.checkpoint.take() else { return };
        // Like a WAL, a store can reuse old space for a while.
        if now < self.disk_full_until && random.random_ratio(1, 4) {
            process.reports.take();
            process.check(Err(io::Error::from(io::ErrorKind::StorageFull).into()));
        } else {
            self.disk.checkpoint = Some(checkpoint);
        }
    }
}

impl Process {
    fn can_apply(&self) -> bool {
        !self.has_halted && self.checkpoint.is_none()
    }

    /// The apply thread exits on an error.
    fn check(&mut self, result: Result<(), Error>) {
        if let Err(error) = result {
            self.has_halted = true;
            self.inbox.push(Input::Event(Event::Failed(error)));
        }
    }

    /// Gives the server all that has arrived.
    fn receive(&mut self, now: Now) {
        for input in std::mem::take(&mut self.inbox) {
            match input {
                Input::Event(event) => {
                    if let Event::Closed { connection, .. } = &event {
                        self.inputs.remove(connection);
                    }
                    self.server.handle(now, event);
                }
                Input::Bytes(connection, bytes) => {
                    let Some(input) = self.inputs.get_mut(&connection) else { continue };
                    input.bytes.extend(bytes);
                    if !input.is_paused {
                        self.offer(now, connection);
                    }
                }
            }
        }
    }

    fn offer(&mut self, now: Now, connection: ConnectionID) {
        let Some(input) = self.inputs.get_mut(&connection) else { return };
        let received = self.server.receive(now, connection, &input.bytes);
        input.bytes.drain(..received.used.min(input.bytes.len()));
        input.is_paused = received.limit == 0;
    }
}
