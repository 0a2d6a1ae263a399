//! The loop of a node: one thread that serves all connections and runs the protocol.
//!
//! Each turn takes in everything that has arrived, and sends all output with one write to each connection.
//! Two other threads do what may take long: one writes the log, see `log_writer`, and one has the replicated
//! state, see `applier`.

mod admin;
mod backups;
mod calls;
mod comparison;
mod downloads;
mod greetings;
pub(crate) mod identity;
mod incoming;
pub(crate) mod inputs;
mod known_nodes;
mod links;
pub(crate) mod loading;
pub(crate) mod log_writer;
mod members;
mod messages;
pub(crate) mod settings;
pub(crate) mod starts;
mod status;
mod time;
mod upkeep;

use crate::server::identity::{Disks, Identity};
use crate::server::inputs::{Announcement, Input, Inputs};
use crate::server::loading::Loading;
use crate::server::log_writer::LogWriter;
use crate::server::settings::Settings;
use crate::server::starts::Starts;
use crate::state::files::Joined;
use crate::state::limits::{Backlog, Limits};
use crate::state::metrics::Metrics;
use crate::state::snapshots::{Download, Snapshots};
use crate::state::tasks::{Report, Task};
use crate::state::transition::{Directory, NodeRaft, SnapshotFile, Transition};
use crate::wire::network::{MAX_UNREAD, Network};
use crate::wire::reminder::{Reminder, Routine};
use crate::wire::status::NodeStatus;
use crate::wire::transport::Arrival;
use admin::PendingCommand;
use backups::BackupFile;
use calls::Calls;
use comparison::Comparison;
use crossbeam_channel::{Receiver, Sender};
use downloads::Uploads;
use greetings::Problem;
use known_nodes::KnownNodes;
use little_raft::{Index, Message, ReplicaID, Term};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::mem::{replace, take};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use time::ClusterTime;

type RaftMessage = Message<Transition, SnapshotFile>;

/// One entry of the log holds no more bytes than this, unless a single call is larger.
const MAX_ENTRY: usize = 4 << 20;
/// An entry with this many commands is proposed even if more keep arriving.
const ENOUGH_COMMANDS: usize = 200;
/// At most this many entries are on their way to a node.
pub(crate) const MAX_INFLIGHT: usize = 64;
/// What arrives during a save waits for the next one. But when a save takes longer than this, it goes to the other
/// nodes at once: their disks may be faster.
const LONG_SAVE: Duration = Duration::from_millis(100);
/// A node stops sending when its disk has been behind those of a majority for this long. So another one can lead.
const LONGEST_LAG: Duration = Duration::from_millis(1500);
/// A disk that needs longer for a save is taken for one that hangs.
const SLOWEST_SAVE: Duration = Duration::from_secs(3);
/// How often the loop looks after changes of the cluster and lost connections.
const TICK: Duration = Duration::from_millis(20);
/// The deadline of the protocol stays in the past while a node is silent on purpose. It must not spin then.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// The tag of a request for a part of a snapshot is this bit, together with the place of the part in the file.
const DOWNLOAD: u64 = 1 << 63;

/// Everything that the thread of a node holds.
pub(crate) struct Server {
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) disks: Disks,
    pub(crate) starts: Starts,
    pub(crate) raft: NodeRaft,
    /// The log was committed at least up to here before this start.
    pub(crate) committed_before: Index,
    /// The protocol counts its time from here.
    pub(crate) began: Instant,
    pub(crate) log_writer: LogWriter,
    pub(crate) network: Network,
    pub(crate) snapshots: Snapshots,
    pub(crate) applier: Sender<Task>,
    pub(crate) inputs: Receiver<Input>,
    pub(crate) input_sender: Inputs,
    pub(crate) status: Arc<Mutex<NodeStatus>>,
    pub(crate) metrics: Metrics,
    /// The bytes of all calls that were taken in, and are not done yet.
    pub(crate) backlog: Backlog,
    pub(crate) limits: Limits,
    /// How much of its state this node has loaded.
    pub(crate) loading: Loading,
    /// A node with an empty disk may have been a member before, and have lost its disk. So it takes no part
    /// in anything until more than half of the others have greeted it and know no earlier disk of it.
    pub(crate) may_have_lost_disk: bool,
    pub(crate) memory: Memory,
}

/// What the loop remembers from one turn to the next.
#[derive(Default)]
pub(crate) struct Memory {
    calls: Calls,
    /// The next entry stays open for one more turn, which must begin at once.
    expects_commands: bool,
    /// The bytes of entries that are committed, but not applied. This shrinks without the help of other nodes.
    unapplied: Backlog,
    /// `unapplied` is so large that this node takes in no more from the leader.
    is_full: bool,
    known: KnownNodes,
    /// The nodes at the other end of connections.
    node_of: HashMap<u64, ReplicaID>,
    /// What this node has last said through each connection about its own state.
    told_percent: HashMap<u64, Option<u8>>,
    /// Since when this node has been loading its state.
    loading_since: Option<Instant>,
    directory: Directory,
    /// The latest term in which this node was the leader and has asked its state to say when it has applied
    /// all earlier terms.
    directory_asked_in: Term,
    /// The latest term for which that was answered. Since then, `directory` has all that earlier leaders have
    /// written.
    directory_known_in: Term,
    /// The save that is in progress.
    saving: Option<Saving>,
    /// How long the latest one took.
    latest_save: Duration,
    /// When the disk of this node last had everything that those of a majority have.
    kept_up_at: Option<Instant>,
    /// The last index of the latest snapshot that was saved since the start.
    saved_snapshot: Index,
    /// Why the latest snapshot could not be used.
    snapshot_problem: Option<String>,
    /// At the leader: nodes whose program lacks something that it has itself, and what they run instead.
    old_programs: BTreeMap<ReplicaID, String>,
    time: ClusterTime,
    /// When the state needs an entry, for example to call a method by itself, in microseconds since 1970.
    timer: Option<u64>,
    /// The timer for which this node has last written an entry, and when.
    woken: Option<(u64, Instant)>,
    /// This node led at the latest tick.
    has_led: bool,
    /// Changes of the cluster that are not complete.
    admin_commands: Vec<PendingCommand>,
    /// The snapshot that is being fetched.
    download: Option<(Download, Announcement)>,
    uploads: Uploads,
    /// The latest [`Task::CanFetchSnapshots`].
    can_fetch_snapshots: bool,
    /// The next snapshot that a follower offers is fetched.
    wants_snapshot: bool,
    /// The thread that checks a snapshot which has arrived.
    snapshot_check: Option<Joined>,
    /// A leader whose latest greeting says that this one is not a member.
    removed_by: Option<ReplicaID>,
    /// What the nodes say about the results of the latest calls.
    comparison: Comparison,
    /// When this node last gave its start a new number, see `starts`.
    start_renewed_at: Option<Instant>,
    /// Backups that are being written or fetched.
    backups: Vec<BackupFile>,
    /// When this node last wrote something of its own into the log.
    proposed_at: Option<Instant>,
    ticks: Routine,
    /// Looks whether the certificate of this node expires.
    certificate_checks: Routine,
    /// Tells clients whose requests have to wait that this node is there.
    reassurances: Routine,
    warnings: Warnings,
    stopping_since: Option<Instant>,
    is_stopped: bool,
}

/// Warnings that could repeat without end.
#[derive(Default)]
struct Warnings {
    /// Connections that were closed because of what they sent.
    malformed: Reminder,
    /// Methods that wait for a node with an old version of the program.
    old_program: Reminder,
    /// Snapshots of other nodes that could not be stored.
    lost_snapshots: Reminder,
    /// A second copy of another node was refused.
    copies: Reminder,
    /// This node was removed from the cluster.
    removed: Reminder,
    /// A new node does nothing yet.
    still_new: Reminder,
    clocks_differ: Reminder,
    expires_soon: Reminder,
    has_expired: Reminder,
}

/// What to do when a save is complete.
struct Saving {
    began: Instant,
    /// Messages to send then. They promise that the save is complete.
    messages: Vec<RaftMessage>,
    /// The last index of the snapshot that is saved, if there is a new one.
    snapshot: Option<Index>,
}

impl Server {
    /// Runs the node until it is told to stop.
    ///
    /// # Errors
    /// If the disk fails, or the node must not go on for another reason.
    pub(crate) fn run(&mut self) -> io::Result<()> {
        let result = self.serve();
        if let Err(problem) = &result {
            self.say_farewell(&problem.to_string());
        }
        result
    }

    fn serve(&mut self) -> io::Result<()> {
        // Late replies to requests from before a restart must not answer new ones.
        self.memory.calls.latest_tag = rand::random::<u32>().into();
        while !self.memory.is_stopped {
            self.network.room = self.room();
            let until_deadline = self.raft.deadline().saturating_sub(self.began.elapsed());
            let mut timeout = until_deadline.clamp(MIN_WAIT, TICK);
            if take(&mut self.memory.expects_commands) {
                timeout = Duration::ZERO;
            }
            let earlier_commands = self.memory.calls.unproposed();
            for connection in self.network.wait(timeout)? {
                self.take_frames(connection)?;
            }
            for input in self.inputs.try_iter().collect::<Vec<_>>() {
                self.take_input(input)?;
            }
            if self.memory.ticks.is_due(TICK) {
                self.tick()?;
            }
            if !self.may_have_lost_disk {
                self.end_turn(earlier_commands);
            }
            self.network.flush();
        }
        Ok(())
    }

    /// How many more bytes the calls that are not done yet may take.
    fn room(&self) -> usize {
        let backlog = self.backlog.bytes() + self.memory.calls.unproposed_bytes();
        self.settings.max_backlog.saturating_sub(backlog)
    }

    /// Sends, saves and applies the results of this turn. `earlier_commands` waited to be proposed before it.
    fn end_turn(&mut self, earlier_commands: usize) {
        if self.raft.commit <= self.raft.log.durable {
            self.memory.kept_up_at = Some(Instant::now());
        }
        let is_behind = self.memory.kept_up_at.is_some_and(|at| at.elapsed() > LONGEST_LAG);
        let saving_since = self.memory.saving.as_ref().map(|saving| saving.began);
        if saving_since.is_none() {
            self.restore_snapshot();
        }
        if saving_since.is_none_or(|began| began.elapsed() > LONG_SAVE) {
            // An entry costs each node a save, however small it is. So it stays open while commands keep arriving.
            let commands = self.memory.calls.unproposed();
            let several_are_new = commands >= earlier_commands + 2;
            self.memory.expects_commands = several_are_new && commands < ENOUGH_COMMANDS;
            if !self.memory.expects_commands {
                self.propose();
            }
            self.begin_reads();
        }
        if saving_since.is_none() {
            self.save();
        } else if !is_behind {
            // A leader whose disk is behind sends nothing, so that another one is elected.
            // During a save, `ready` has only `before_persist`.
            let ready = self.raft.ready(self.began.elapsed());
            self.send(ready.before_persist);
        }
        self.apply();
        self.end_reads();
    }

    /// Hands a snapshot of the leader to the thread of the state, if there is one that is saved.
    fn restore_snapshot(&mut self) {
        if let Some(snapshot) = self.raft.take_restore() {
            self.retry_replaced(snapshot.last());
            self.loading.begin_again(&self.raft);
            let _ = self.applier.send(Task::Restore(snapshot));
        }
    }

    /// Begins the next save, if there is anything to save.
    fn save(&mut self) {
        let ready = self.raft.ready(self.began.elapsed());
        self.send(ready.before_persist);
        let Some(change) = ready.update else { return self.send(ready.after_persist) };
        self.memory.saving = Some(Saving {
            began: Instant::now(),
            messages: ready.after_persist,
            snapshot: change.snapshot.as_ref().map(|new| new.last_included_index),
        });
        self.log_writer.save(change);
    }

    /// A save has ended. Keeps what was promised for this moment.
    fn end_save(&mut self) -> io::Result<()> {
        self.starts.remember_log()?;
        let Some(saving) = self.memory.saving.take() else { return Ok(()) };
        self.memory.latest_save = saving.began.elapsed();
        self.adapt_election_timeout();
        self.raft.persisted();
        self.send(saving.messages);
        if let Some(index) = saving.snapshot {
            // Other nodes may still be fetching the previous snapshot. And the state may have yet to load older ones.
            let previous = replace(&mut self.memory.saved_snapshot, index);
            self.snapshots.delete_before(previous.min(self.loading.loaded()));
        }
        Ok(())
    }

    /// An election has to wait for two saves, that of the candidate and then those of the voters (§5.6). So nodes with
    /// slow disks wait longer. A leader does not: it still has to notice soon that it is cut off.
    fn adapt_election_timeout(&mut self) {
        let (least, greatest) = self.settings.election_timeout;
        let mut save = self.memory.latest_save.min(SLOWEST_SAVE);
        if self.leads() {
            save = Duration::ZERO;
        }
        self.raft.election_timeout = least + 2 * save..=greatest + 6 * save;
    }

    fn leads(&self) -> bool {
        self.raft.leader == Some(self.raft.id)
    }

    /// The buffer for frames to another node, if there is a connection.
    fn output_to(&mut self, id: ReplicaID) -> Option<&mut Vec<u8>> {
        self.network.output(self.memory.known.connection(id)?)
    }

    fn take_input(&mut self, input: Input) -> io::Result<()> {
        match input {
            Input::Saved(result) => {
                result?;
                self.end_save()?;
            }
            Input::Report(report) => self.take_report(report)?,
            Input::BackupWritten { name, origin, result } => {
                self.end_backup(&name, origin, result);
            }
            Input::Dialed { to, address, stream } => self.end_dialing(to, &address, stream),
            Input::Transported(Arrival::Frames { from, bytes }) => {
                let known = self.memory.known.connection(from);
                if let Some(connection) = known.or_else(|| self.connect_back(from, &bytes)) {
                    self.network.arrive(connection, &bytes);
                    self.take_frames(connection)?;
                }
            }
            Input::Transported(Arrival::Loss { node }) => {
                if let Some(connection) = self.memory.known.connection(node) {
                    self.retry_relayed(|through| through == connection);
                }
            }
            Input::Downloaded { announcement, result } => {
                self.memory.snapshot_check = None;
                match result {
                    Ok(()) => self.end_download(announcement),
                    Err(error) => self.memory.warnings.lost_snapshots.warn(&error.to_string()),
                }
            }
            Input::Stop => self.memory.stopping_since = Some(Instant::now()),
            Input::Halt => self.memory.is_stopped = true,
        }
        Ok(())
    }

    /// Takes in what the thread of the state reports.
    fn take_report(&mut self, report: Report) -> io::Result<()> {
        match report {
            Report::Replies { replies, taken } => {
                for (connection, frames) in replies {
                    if let Some(output) = self.network.output(connection) {
                        output.extend(frames);
                    }
                    if self.network.unsent(connection) > MAX_UNREAD {
                        self.limits.unread.insert(connection);
                    }
                }
                // The thread of the state may go on.
                drop(taken);
            }
            Report::Directory(directory) => {
                self.memory.directory = directory;
                self.say_hello_to_all();
            }
            Report::Confirmed { term, time } => {
                self.memory.directory_known_in = term;
                self.memory.time.see(time, Instant::now());
            }
            Report::Timer(timer) => self.memory.timer = timer,
            Report::Opinion(opinion, digest_bytes) => self.tell_opinion(opinion, digest_bytes),
            Report::Snapshot(snapshot) => {
                self.offer_snapshot(&snapshot);
                self.cut_log(snapshot);
            }
            Report::WantsSnapshot => self.memory.wants_snapshot = true,
            Report::NoSnapshot(problem) => {
                log::error!(
                    "the state cannot be saved and loaded again, so the log stays and grows: {problem}"
                );
                self.memory.snapshot_problem = Some(problem);
            }
            Report::Failed(problem) => return Err(io::Error::other(problem)),
        }
        Ok(())
    }

    /// An attempt to reach a node has ended.
    fn end_dialing(&mut self, to: ReplicaID, address: &str, stream: io::Result<TcpStream>) {
        let connection = match stream.and_then(|stream| self.network.add(stream)) {
            Ok(connection) => Some(connection),
            Err(error) => {
                let problem = format!("node {to} cannot be reached at {address}: {error}");
                self.tell_problem(to, Problem::passing(problem));
                None
            }
        };
        let is_wanted = self.memory.known.dialed(to, address, connection);
        let Some(connection) = connection else { return };
        if is_wanted {
            self.greet(connection, Some(to));
        } else {
            self.network.close(connection);
        }
    }
}
