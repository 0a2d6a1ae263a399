//! The event loop, which feeds the [`Server`] and carries out its actions without ever blocking.
//!
//! Each iteration waits for the network or for the server's next deadline, hands the server
//! everything that has arrived, and then executes the actions that it returns. Sending happens
//! right here. Anything that could block goes to another thread: disk work to one of the [`Disk`]
//! workers, and the user's code to the apply thread. Those threads report back by sending an
//! [`Input`] and waking the loop. The exceptions are `Service::check`, which the leader runs before
//! it logs a call, a custom transport, the `on_status` callback, the logger and the metrics
//! recorder. If any of them blocks, the `supervisor` says so in the status.

use super::apply_thread::{ApplyQueue, Job};
use super::observed::Observed;
use super::threads::{PLAIN_STACK, STATE_STACK};
use super::worker::Worker;
use crate::net::connection::{Dialed, connect};
use crate::net::network::{Change, Network};
use crate::net::tls::Tls;
use crate::net::transport::Arrival;
use crate::storage::data_dir::{Wal, disk_usage, write_commit, write_metadata};
use crate::storage::snapshots::Snapshots;
use crossbeam_channel::{Receiver, Sender, unbounded};
use little_raft::Storage;
use little_raft_node_logic::config::{Config, NodeID, Timeouts};
use little_raft_node_logic::error::{Error, ErrorKind};
use little_raft_node_logic::fsm::tasks::Report;
use little_raft_node_logic::metrics::{Metrics, Traffic};
use little_raft_node_logic::proto::frame::ConnectionID;
use little_raft_node_logic::proto::log::NodeUpdate;
use little_raft_node_logic::proto::status::NodeStatus;
use little_raft_node_logic::server::Server;
use little_raft_node_logic::server::io::{Action, Event};
use little_raft_node_logic::time::{Interval, Now, Warning, microseconds};

use metrics::Gauge;
use mio::Waker;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io, thread};

/// After reporting more than this many bytes of replies at once, the apply thread waits for the
/// loop to take them, so that they cannot pile up in the queue. The value is arbitrary. See
/// [`Inputs::report`].
const LARGE_REPLIES: usize = 1 << 20;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// What the event loop publishes to the node's handles.
#[derive(Clone, Debug, Default)]
pub(super) struct Published {
    pub(super) status: NodeStatus,
    /// `None` while the node is running, and afterwards the reason why it stopped.
    pub(super) result: Option<Result<(), Error>>,
    pub(super) threads_have_ended: bool,
    /// The loop is stuck, so `status` is out of date.
    pub(super) is_stuck: bool,
}

impl Published {
    /// The status that we show to the program.
    pub(super) fn current(&self) -> Cow<'_, NodeStatus> {
        match self.is_stuck {
            true => Cow::Owned(self.status.with_stuck_event_loop()),
            false => Cow::Borrowed(&self.status),
        }
    }
}

/// What other threads send to the loop.
#[derive(Debug)]
pub(super) enum Input {
    Event(Event),
    /// See [`Inputs::sync`]. The loop drops the sender when it gets here.
    Sync(Sender<()>),
    Dialed(ConnectionID, io::Result<Dialed>),
    Transport(ConnectionID, Arrival),
    /// Stop immediately, without handing over the leadership.
    Halt,
}

#[derive(Clone, Debug)]
pub(super) struct Inputs {
    pub(super) sender: Sender<Input>,
    pub(super) waker: Arc<Waker>,
}

impl Inputs {
    pub(super) fn send(&self, input: Input) {
        let _ = self.sender.send(input);
        let _ = self.waker.wake();
    }

    pub(super) fn event(&self, event: Event) {
        self.send(Input::Event(event));
    }

    /// Sends a report from the apply thread. After a large batch of replies, this blocks until the
    /// loop has taken it, so that the applier finds out which clients are not reading before it
    /// produces more for them.
    pub(super) fn report(&self, report: Report) {
        let is_large = matches!(&report, Report::Replies(replies)
            if replies.values().map(Vec::len).sum::<usize>() > LARGE_REPLIES);
        self.event(Event::Report(report));
        if is_large {
            let _ = self.sync().recv();
        }
    }

    /// Returns a channel that closes once the loop has taken all earlier inputs, or has stopped.
    pub(super) fn sync(&self) -> Receiver<()> {
        let (sender, receiver) = unbounded();
        self.send(Input::Sync(sender));
        receiver
    }
}

/// The settings that only concern the runtime, and so are not part of the [`Config`].
#[derive(Clone, Debug)]
pub(crate) struct Host {
    /// The addresses to listen on, if they differ from the one at which the others reach the node.
    pub(crate) listen: Vec<String>,
    pub(crate) tls: Option<Tls>,
    pub(crate) clock: fn() -> SystemTime,
    /// Tests use this to make the disk slow.
    pub(crate) before_fsync: fn(),
}

/// The user's callback for each new status.
pub(super) struct StatusObserver(pub(super) Box<dyn FnMut(&NodeStatus) + Send>);

impl fmt::Debug for StatusObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StatusObserver")
    }
}

/// The threads that access the disk. There are several so that slow work, such as writing a
/// snapshot, cannot hold up the WAL.
#[derive(Debug)]
pub(super) struct Disk {
    /// Writes the WAL and the metadata.
    wal: Worker<Wal>,
    /// Does the quick jobs: reads chunks, measures free space, and records the commit position.
    files: Worker<Snapshots>,
    /// Writes and checks snapshots and backups.
    captures: Worker<Snapshots>,
    /// Stores and checks snapshots from peers, writes and reads the archive, and deletes files.
    downloads: Worker<Snapshots>,
}

impl Disk {
    pub(super) fn start(wal: Wal, snapshots: &Snapshots) -> io::Result<Disk> {
        Ok(Disk {
            wal: Worker::start("wal", PLAIN_STACK, wal)?,
            files: Worker::start("files", PLAIN_STACK, snapshots.clone())?,
            captures: Worker::start("captures", STATE_STACK, snapshots.clone())?,
            downloads: Worker::start("downloads", STATE_STACK, snapshots.clone())?,
        })
    }
}

pub(super) struct EventLoop {
    pub(super) server: Server,
    pub(super) config: Config,
    pub(super) host: Host,
    pub(super) began: Instant,
    pub(super) network: Network,
    pub(super) apply: ApplyQueue,
    pub(super) inputs: Inputs,
    pub(super) receiver: Receiver<Input>,
    pub(super) published: Arc<Observed<Published>>,
    pub(super) observer: Option<StatusObserver>,
    pub(super) metrics: Metrics,
    pub(super) traffic: BTreeMap<NodeID, Traffic>,
    pub(super) certificate: Option<Certificate>,
    pub(super) disk: Disk,
}

impl EventLoop {
    /// Runs the node until it stops, and then waits for its other threads to finish.
    /// Dropping `is_running` ends the supervisor.
    pub(super) fn run(mut self, apply_thread: JoinHandle<()>, is_running: Sender<()>) {
        let panicked = |_| {
            Err(Error::new(ErrorKind::Panicked, "the node panicked: please report this as a bug"))
        };
        let result = catch_unwind(AssertUnwindSafe(|| self.serve())).unwrap_or_else(panicked);
        if let Err(error) = &result {
            error!("the node has stopped: {error}");
            self.linger();
        }
        let EventLoop { server, network, receiver, observer, apply, published, disk, .. } = self;
        apply.stop();
        drop((network, observer));
        published.update(|published| {
            published.status.leader = None;
            published.result = Some(result);
        });
        // This fails any reads that have not reached the apply thread yet.
        drop((server, receiver, is_running));
        let _ = apply_thread.join();
        drop(disk);
        published.update(|published| published.threads_have_ended = true);
    }

    fn now(&self) -> Now {
        Now { monotonic: self.began.elapsed(), wall: microseconds((self.host.clock)()) }
    }

    fn serve(&mut self) -> Result<(), Error> {
        loop {
            let timeout = self.server.deadline().saturating_sub(self.began.elapsed());
            let readable = self.network.wait(timeout)?;
            let now = self.now();
            self.handle_changes(now);
            for connection in readable {
                self.receive(now, connection);
            }
            // Only take the inputs that are there now, or faster threads could keep us here
            // forever.
            for _ in 0..self.receiver.len() {
                match self.receiver.try_recv() {
                    Ok(Input::Event(event)) => self.server.handle(now, event),
                    Ok(Input::Dialed(connection, stream)) => {
                        self.network.dialed(connection, stream)
                    }
                    Ok(Input::Transport(connection, arrival)) => {
                        self.network.arrive(connection, arrival);
                        self.receive(now, connection);
                    }
                    Ok(Input::Halt) => return Ok(()),
                    Ok(Input::Sync(sender)) => drop(sender),
                    Err(_) => break,
                }
            }
            self.handle_changes(now);
            if let Some(certificate) = &mut self.certificate {
                certificate.check(now.monotonic);
            }
            for action in self.server.poll(self.now()) {
                if let Some(result) = self.execute(action) {
                    self.network.flush();
                    return result;
                }
            }
            self.network.flush();
        }
    }

    fn handle_changes(&mut self, now: Now) {
        for (connection, change) in self.network.take_changes() {
            self.server.handle(now, event_of(connection, change));
        }
    }

    fn receive(&mut self, now: Now, connection: ConnectionID) {
        if let Some((remote, allowed)) = self.network.introduce(connection) {
            self.server.handle(now, Event::Accepted { connection, remote, allowed });
        }
        let input = self.network.take_input(connection);
        let received = self.server.receive(now, connection, &input);
        if received.is_known {
            self.network.set_known(connection, received.is_routed);
        }
        if received.is_routed {
            self.network.count(connection, || {
                let member = self.server.routed_node(connection)?;
                let traffic = self.traffic.entry(member);
                Some(traffic.or_insert_with(|| self.metrics.traffic(member)).clone())
            });
        }
        self.network.put_back(connection, input, received.used, received.limit);
    }

    /// Carries out one action. Returns the node's final result if the action is to stop.
    fn execute(&mut self, action: Action) -> Option<Result<(), Error>> {
        match action {
            Action::Send { connection, bytes } => self.network.send(connection, bytes),
            Action::Close(connection) => self.network.close(connection),
            Action::Resume(connection) => self.receive(self.now(), connection),
            Action::Dial { connection, node, address } => {
                if self.network.dial(connection, node, &address) {
                    self.dial(connection, address);
                }
            }
            Action::PersistLog(update) => self.persist(update),
            Action::Apply(task) => self.apply.send(Job::Task(task)),
            Action::Import(import) => self.apply.send(Job::Import(import)),
            Action::Publish(status) => {
                self.published.update(|published| published.status.clone_from(&status));
                if let Some(StatusObserver(observe)) = &mut self.observer {
                    observe(&status);
                }
            }
            Action::Stop(result) => return Some(result),
            action => self.use_disk(action),
        }
        None
    }

    /// Connects on another thread, because DNS and the remote host may be slow to respond.
    fn dial(&mut self, connection: ConnectionID, address: String) {
        let inputs = self.inputs.clone();
        let tls = self.host.tls.clone();
        let dial = move || inputs.send(Input::Dialed(connection, connect(&address, tls.as_ref())));
        if let Err(error) = thread::Builder::new().name("dial".into()).spawn(dial) {
            self.network.dialed(connection, Err(error));
        }
    }

    fn persist(&self, update: NodeUpdate) {
        let inputs = self.inputs.clone();
        let before_fsync = self.host.before_fsync;
        let fsync_seconds = self.metrics.fsync_seconds.clone();
        self.disk.wal.run(move |wal| {
            let began = Instant::now();
            let result = catch_unwind(AssertUnwindSafe(|| {
                before_fsync();
                wal.persist(update)
            }));
            fsync_seconds.record(began.elapsed());
            let result = result.unwrap_or_else(|_| Err(io::Error::other("the WAL panicked")));
            inputs.event(or_failed(result, Event::LogPersisted));
        });
    }

    fn use_disk(&self, action: Action) {
        let Disk { wal, files, captures, downloads } = &self.disk;
        let inputs = self.inputs.clone();
        let apply = self.apply.clone();
        let dir = self.config.data_dir.clone();
        match action {
            Action::PersistMetadata(metadata) => wal.run(move |wal| {
                // If another directory is at our path, our identity must not end up beside its log.
                let result =
                    wal.check_not_replaced().and_then(|()| write_metadata(&dir, &metadata));
                inputs.event(or_failed(result, Event::MetadataPersisted));
            }),
            // We can ignore a failure. After a restart, the node would stop replaying at an earlier
            // position, and wait for a leader to tell it that the rest is committed.
            Action::RecordCommit(position) => {
                files.run(move |_| drop(write_commit(&dir, position)))
            }
            Action::WriteSnapshot(purpose) => captures.run(move |snapshots| {
                let result = snapshots.write(purpose, || apply.capture());
                let result = result.map_err(|error| error.to_string());
                inputs.event(Event::SnapshotWritten { purpose, result });
            }),
            Action::VerifySnapshot(file) => captures.run(move |snapshots| {
                if snapshots.is_corrupt(&file) {
                    inputs.event(Event::SnapshotCorrupt(file.name));
                }
            }),
            Action::ReadChunk { origin, name, offset } => files.run(move |snapshots| {
                let chunk = snapshots.read_chunk(&name, offset);
                inputs.event(Event::ChunkRead { origin, name, chunk });
            }),
            Action::StoreChunk { file, chunk, is_upload } => downloads.run(move |snapshots| {
                let result = snapshots.store_chunk(&file, &chunk, is_upload);
                let result = result.map_err(|error| error.to_string());
                inputs.event(Event::ChunkStored { is_upload, result });
            }),
            Action::WriteEntries { name, entries, freed } => downloads.run(move |snapshots| {
                let result = snapshots.write_entries(&name, &entries, freed);
                inputs.event(Event::EntriesWritten(result.map_err(|error| error.to_string())));
            }),
            Action::ReadEntries(name) => downloads.run(move |snapshots| {
                let result = snapshots.read_entries(&name).map_err(|error| error.to_string());
                inputs.event(Event::EntriesRead { name, result });
            }),
            Action::MeasureDisk => {
                // This is how a node without any writes notices that its directory is gone.
                let failures = inputs.clone();
                wal.run(move |wal| {
                    if let Err(error) = wal.check_not_replaced() {
                        failures.event(Event::Failed(error.into()));
                    }
                });
                files.run(move |_| inputs.event(Event::DiskMeasured(disk_usage(&dir))));
            }
            Action::DeleteFile(name) => downloads.run(move |snapshots| snapshots.delete(&name)),
            _ => {}
        }
    }

    /// Keeps the connections open for a moment, so that our peers learn why we are stopping. We
    /// keep reading as well, because closing a socket with unread input resets the connection,
    /// which could discard what we have sent.
    fn linger(&mut self) {
        let Timeouts { tick, .. } = self.config.timeouts;
        // Five ticks are 100 ms. That is arbitrary, but enough for a round trip on most networks,
        // and short enough not to delay a restart.
        let end = Instant::now() + 5 * tick;
        while Instant::now() < end {
            self.network.flush();
            self.network.take_changes();
            for connection in self.network.wait(tick).unwrap_or_default() {
                self.network.take_input(connection);
            }
        }
    }
}

fn or_failed(result: io::Result<()>, event: Event) -> Event {
    result.map_or_else(|error| Event::Failed(error.into()), |()| event)
}

fn event_of(connection: ConnectionID, change: Change) -> Event {
    match change {
        Change::Dialing => Event::Dialing(connection),
        Change::Unsent(bytes) => Event::Unsent { connection, bytes },
        Change::Closed(error) => {
            let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
            Event::Closed { connection, reason: error.to_string(), is_refused }
        }
    }
}

/// Warns when this node's certificate is about to expire: once a day during the last 30 days, and
/// once a minute after it has expired.
pub(super) struct Certificate {
    tls: Tls,
    seconds_left: Gauge,
    checks: Interval,
    expires_soon: Interval,
    has_expired: Warning,
}

impl Certificate {
    pub(super) fn new(tls: Tls, metrics: &Metrics) -> Certificate {
        Certificate {
            tls,
            seconds_left: metrics.certificate_left(),
            checks: Interval::default(),
            expires_soon: Interval::default(),
            has_expired: Warning::default(),
        }
    }

    fn check(&mut self, now: Duration) {
        if !self.checks.fire_if_due(now, Duration::from_secs(5)) {
            return;
        }
        let Some(expires_at) = self.tls.expires_at() else { return };
        let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
        self.seconds_left.set(left.as_secs() as f64);
        if left.is_zero() {
            let text = "this node's certificate has expired, so it cannot open or accept \
                        connections: replace the file. No restart is needed";
            self.has_expired.remind(now, text);
        } else if left < 30 * DAY && self.expires_soon.fire_if_due(now, DAY) {
            let days = match left.as_secs() / DAY.as_secs() {
                0 => "a day".to_string(),
                full => format!("{} days", full + 1),
            };
            warn!(
                "this node's certificate expires in less than {days}: replace the file. No restart \
                 is needed"
            );
        }
    }
}
