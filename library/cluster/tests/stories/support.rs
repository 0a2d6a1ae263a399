//! States, storages and clusters for the tests, and the log lines that they produce.

use little_raft::{LogUpdate, Storage};
use little_raft_cluster::endpoint::Endpoint;
use little_raft_cluster::health::{MemberHealth, Phase, Status};
use little_raft_cluster::storage::{ClusterID, Identity};
use little_raft_cluster::testing::replica_dir::ReplicaDir;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_cluster::{Config, Error, Handle, Host, SnapshotData, State, Store, Transition};
use log::{LevelFilter, Log, Metadata, Record};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::task::Wake;
use std::time::Duration;
use std::{array, io};
use tempfile::TempDir;
use test_support::{free_address, wait_for};

pub(crate) use test_support::{DEADLINE, insist, wait_until, wait_until_eq};

pub(crate) const CLUSTER: &str = "test";

pub(crate) type AnyStorage = Box<dyn Storage<Transition, SnapshotData>>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sum {
    pub(crate) value: i64,
}

impl State for Sum {
    type Command = i64;
    type Outcome = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        assert_ne!(amount, 13, "this state machine panics at 13");
        self.value += amount;
        self.value
    }
}

/// The text that was written last.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Text(pub(crate) String);

impl State for Text {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, text: String) {
        self.0 = text;
    }
}

pub(crate) fn identity(replica: usize) -> Identity {
    Identity { cluster: ClusterID::from(7), replica }
}

/// A configuration in which a leader is never replaced just because the machine is busy.
pub(crate) fn calm(voters: usize) -> Config {
    let mut config = Config::for_tests(voters);
    config.election_timeout_range = (Duration::from_secs(1), Duration::from_secs(2));
    config
}

/// Starts a group that has only one replica.
pub(crate) fn alone<S: State + Default>(config: Config) -> Handle<S> {
    TestDisk::new().start_alone(config)
}

/// Returns the first status of a replica that meets a condition.
#[track_caller]
pub(crate) fn wait_for_status<S: Store>(
    replica: &Handle<S>, condition: impl Fn(&Status) -> bool,
) -> Status {
    wait_for("a status", || replica.status().filter(&condition))
}

#[track_caller]
pub(crate) fn make_leader<S: Store>(replica: &Handle<S>) {
    insist(|| replica.transfer_leadership(replica.address()).wait());
}

#[track_caller]
pub(crate) fn wait_until_diverged<S: Store>(replica: &Handle<S>) {
    wait_until_eq(|| replica.health().phase, Phase::Diverged);
    assert!(matches!(replica.read_stale(|_| ()), Err(Error::Diverged { .. })));
}

/// Waits until all members that are running have agreed in a round that begins after this call.
pub(crate) fn wait_for_agreement<S: Store>(replica: &Handle<S>) {
    let commit = replica.health().commit;
    let agrees = |member: &MemberHealth| {
        member.phase == Phase::Unreachable
            || member.last_check.is_some_and(|check| check.index > commit && check.agrees)
    };
    wait_until("a round in which all agree", || {
        insist(|| replica.check_consistency().wait());
        replica.health().members.iter().all(agrees)
    });
}

/// A waker that sends to a channel.
pub(crate) struct Signal(pub(crate) mpsc::Sender<()>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

/// The directory of one replica, whose writes to the log hang while the test holds its gate. The
/// replica has a clone, so the directory lasts for as long as the replica runs.
#[derive(Clone)]
pub(crate) struct TestDisk {
    dir: Arc<ReplicaDir>,
    gate: Arc<Mutex<()>>,
    is_writing: Arc<AtomicBool>,
}

impl TestDisk {
    pub(crate) fn new() -> TestDisk {
        let dir = Arc::new(ReplicaDir::new().unwrap());
        TestDisk { dir, gate: Arc::default(), is_writing: Arc::default() }
    }

    /// Starts a replica, which does not save its state when it stops.
    pub(crate) fn start<S: Store>(
        &self, config: Config, endpoint: Endpoint, state: S,
    ) -> Handle<S> {
        let disk = self.clone();
        let wrap_log = |log| Box::new(GatedLog { log, disk }) as AnyStorage;
        Handle::start(config, endpoint, &self.dir, wrap_log, state).unwrap()
    }

    pub(crate) fn start_alone<S: State + Default>(&self, config: Config) -> Handle<S> {
        self.start(config, ChannelNetwork::default().endpoint(1), S::default())
    }

    /// Makes all writes hang from now on.
    pub(crate) fn close(&self) -> MutexGuard<'_, ()> {
        self.gate.lock()
    }

    /// Makes the next write hang, calls `cause_write`, and waits until it does.
    pub(crate) fn stall(&self, cause_write: impl FnOnce()) -> MutexGuard<'_, ()> {
        let gate = self.close();
        cause_write();
        wait_until("a write", || self.is_writing.load(SeqCst));
        gate
    }
}

struct GatedLog {
    log: AnyStorage,
    disk: TestDisk,
}

impl Storage<Transition, SnapshotData> for GatedLog {
    fn load(&mut self) -> io::Result<Option<LogUpdate<Transition, SnapshotData>>> {
        self.log.load()
    }

    fn persist(&mut self, update: LogUpdate<Transition, SnapshotData>) -> io::Result<()> {
        self.disk.is_writing.store(true, SeqCst);
        let _gate = self.disk.gate.lock();
        self.disk.is_writing.store(false, SeqCst);
        self.log.persist(update)
    }
}

/// Data directories and addresses for the machines 1 and up, and the settings that they share.
pub(crate) struct Disks {
    parent: TempDir,
    /// They are in order, so machine 1 is the one that stores the initial state.
    pub(crate) addresses: BTreeMap<usize, String>,
    pub(crate) config: Config,
}

impl Disks {
    pub(crate) fn new(initial_members: usize, others: usize) -> Disks {
        let mut addresses = Vec::from_iter((0..initial_members + others).map(|_| free_address()));
        addresses.sort();
        let mut config = Config::for_tests(initial_members);
        config.seeds = addresses[..initial_members].to_vec();
        // Many tests count on the state that a stop has saved, however busy the machine is.
        config.stop_timeout = DEADLINE;
        Disks { parent: TempDir::new().unwrap(), addresses: (1..).zip(addresses).collect(), config }
    }

    /// Switches to the timeouts of [`calm`].
    pub(crate) fn calm(mut self) -> Disks {
        self.config.election_timeout_range = calm(1).election_timeout_range;
        self
    }

    pub(crate) fn dir(&self, id: usize) -> PathBuf {
        self.parent.path().join(id.to_string())
    }

    pub(crate) fn address(&self, id: usize) -> &str {
        &self.addresses[&id]
    }

    pub(crate) fn host(&self, id: usize) -> Host {
        Host::open(self.dir(id), CLUSTER, self.address(id)).unwrap()
    }

    pub(crate) fn try_start<S: Store>(&self, id: usize, state: S) -> io::Result<Handle<S>> {
        self.host(id).start("main", self.config.clone(), state)
    }

    pub(crate) fn start<S: State + Default>(&self, id: usize) -> Handle<S> {
        self.try_start(id, S::default()).unwrap()
    }

    /// Stops a replica as a kill would, by deleting the snapshot that it takes at its stop.
    pub(crate) fn kill<S: Store>(&self, id: usize, replica: Handle<S>) {
        drop(replica);
        let files = self.dir(id).join("groups/main").read_dir().unwrap();
        let paths = files.map(|file| file.unwrap().path());
        let mut snapshots =
            Vec::from_iter(paths.filter(|it| it.extension().is_some_and(|it| it == "state")));
        snapshots.sort();
        if let [_, .., newest] = &snapshots[..] {
            std::fs::remove_file(newest).unwrap();
        }
    }

    /// Starts the machines 1 to `N`, and waits until each of them serves.
    pub(crate) fn bootstrap<S: State + Default, const N: usize>(&self) -> [Handle<S>; N] {
        let replicas = array::from_fn(|index| self.start(index + 1));
        for replica in &replicas {
            insist(|| replica.read(|_| ()).wait());
        }
        replicas
    }
}

/// The log lines of all tests in this process.
struct Warnings(Mutex<Vec<String>>);

static WARNINGS: Warnings = Warnings(Mutex::new(Vec::new()));

impl Log for Warnings {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        self.0.lock().push(record.args().to_string());
    }

    fn flush(&self) {}
}

pub(crate) fn keep_warnings() {
    let _ = log::set_logger(&WARNINGS);
    log::set_max_level(LevelFilter::Info);
}

pub(crate) fn warnings_with(text: &str) -> usize {
    WARNINGS.0.lock().iter().filter(|warning| warning.contains(text)).count()
}

pub(crate) fn wait_for_warning(text: &str) {
    wait_until(text, || warnings_with(text) > 0);
}

/// For `#[serde(skip_serializing_if)]`.
pub(crate) fn is_default<V: Default + PartialEq>(value: &V) -> bool {
    *value == V::default()
}
