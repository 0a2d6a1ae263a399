//! A whole cluster in one process.

mod audit;

use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::error::{Error, FenceReason, StoreResult};
use crate::api::state::State;
use crate::api::store::Store;
use crate::handle::Handle;
use crate::monitor::placement::HostLoad;
use crate::protocol::entry::Transition;
use crate::protocol::meta::ReplicaMeta;
use crate::protocol::snapshot::SnapshotData;
use crate::replica::start::Resources;
use crate::storage::memory::MemoryStorage;
use crate::storage::replica_storage::{AnyStorage, ReplicaStorage, meta_for_test};
use crate::transport::memory::ChannelNetwork;
use audit::{Audit, Recorded, Spares};
use little_raft::{Index, LogUpdate, ReplicaID, Storage};
use little_raft_system::sync::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread;
use std::time::{Duration, Instant};

/// A cluster in one process, for tests. Each replica runs on its own thread, talks to the others
/// over a [`ChannelNetwork`], and has an in-memory storage that survives a simulated crash.
///
/// Unlike on a [`Host`](crate::Host), you choose the IDs here, and a replica's address is its ID as
/// text, such as `"2"`.
///
/// Commands and snapshots are serialized and read back as in production, so a test fails if your
/// types cannot be stored.
///
/// # The audit
///
/// Some mistakes only show if a snapshot is taken at just the wrong moment. So
/// [`wait_until_converged`](Self::wait_until_converged), or else dropping the cluster, applies the
/// test's commands again to a few new copies of your state, in their order and at random, with a
/// snapshot before each. It panics, and names the likely cause, if it finds
///
/// * an `apply` that is not deterministic;
/// * clones that share their data, or an export that is taken late;
/// * a loaded copy that comes back changed or behaves differently, as with a skipped field;
/// * an import that leaves old data, or whose data is gone when the store is opened again.
///
/// It can only find what your commands reach, so let them add, change and remove things. It
/// compares the stored data and your view, but not the outcomes. It stops after about two seconds.
///
/// # Panics
///
/// Methods that wait return [`Error::Timeout`] after [`Config::call_timeout`]. Methods panic if you
/// pass an id that the cluster never had, or if they find that a replica has panicked or failed.
/// Dropping the cluster checks for failed replicas one last time.
///
/// See the [front page](crate#a-test) for an example.
pub struct TestCluster<S: Store> {
    config: Config,
    open: Open<S>,
    network: ChannelNetwork,
    disks: BTreeMap<ReplicaID, Disk>,
    running: BTreeMap<ReplicaID, Handle<S>>,
    commands: Commands,
    /// The last entry that the audit has seen. `None` if it is switched off.
    audited: Mutex<Option<Index>>,
    /// The ID that `open` gets for the audit's next store.
    next_spare: AtomicUsize,
}

type Open<S> = Box<dyn Fn(ReplicaID) -> StoreResult<S> + Send + Sync>;

/// The commands of the entry that was last persisted at each index, by any replica.
type Commands = Arc<Mutex<BTreeMap<Index, Vec<Recorded>>>>;

/// The audit's stores get IDs from here on, which no test is likely to give a replica.
const FIRST_SPARE: ReplicaID = 1_000_000;
/// The audit would never get to later entries, and a long test should not fill its memory with
/// them.
const MAX_RECORDED_INDEX: Index = 4096;

/// A storage that keeps the commands for the audit.
struct Recorder {
    storage: MemoryStorage<Transition, SnapshotData>,
    commands: Commands,
}

/// What survives the crash of a replica.
struct Disk {
    meta: Arc<Mutex<ReplicaMeta>>,
    storage: MemoryStorage<Transition, SnapshotData>,
}

impl<S: State> TestCluster<S> {
    /// Starts the replicas 1 to `voters` with [`Config::for_tests`].
    pub fn of(initial_state: S, voters: usize) -> Self {
        TestCluster::start(Config::for_tests(voters), initial_state)
    }

    /// Starts a replica for each of the [seeds](Config::seeds), as a group that is founded already.
    ///
    /// # Panics
    /// If there are no seeds, or one is not a number.
    pub fn start(config: Config, initial_state: S) -> Self {
        TestCluster::start_with(config, move |_| Ok(initial_state.clone()))
    }
}

impl<S: Store> TestCluster<S> {
    /// Like [`of`](Self::of), but for a [`Store`]. `open` is called at each start of a replica. If
    /// your store keeps its position, it has to find the same data for the same ID, and none for a
    /// new one. The audit calls it with IDs of its own.
    pub fn with(
        voters: usize, open: impl Fn(ReplicaID) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        TestCluster::start_with(Config::for_tests(voters), open)
    }

    /// Like [`start`](Self::start), but for a [`Store`], as in [`with`](Self::with).
    pub fn start_with(
        config: Config, open: impl Fn(ReplicaID) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        assert!(!config.seeds.is_empty(), "the cluster has no replicas: set Config::seeds");
        let mut cluster = TestCluster {
            config,
            open: Box::new(open),
            network: ChannelNetwork::default(),
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            commands: Commands::default(),
            audited: Mutex::new(Some(0)),
            next_spare: AtomicUsize::new(FIRST_SPARE),
        };
        for seed in cluster.config.seeds.clone() {
            cluster.create(seed.parse().expect("the seeds of a test cluster are numbers"));
        }
        cluster
    }

    /// Switches the [audit](Self#the-audit) off, for example because your test counts the calls of
    /// `apply`, or makes them fail.
    #[must_use]
    pub fn without_audit(self) -> Self {
        *self.audited.lock() = None;
        self
    }

    /// Starts a new replica.
    fn create(&mut self, id: ReplicaID) {
        let started = (self.open)(id).and_then(|store| {
            let storage = MemoryStorage::default();
            let mut boxed: AnyStorage = Box::new(storage.clone());
            let meta = meta_for_test(id, &self.config.check()?, &mut boxed, &store)?;
            self.disks.insert(id, Disk { meta: Arc::new(Mutex::new(meta)), storage });
            self.run(id, store)
        });
        started.unwrap_or_else(|error| panic!("replica {id} cannot start: {error}"));
    }

    fn run(&mut self, id: ReplicaID, store: S) -> StoreResult<()> {
        let Disk { meta, storage } = &self.disks[&id];
        let storage = Recorder { storage: storage.clone(), commands: self.commands.clone() };
        let storage =
            ReplicaStorage::Memory { meta: meta.clone(), log_storage: Some(Box::new(storage)) };
        let sender = self.network.attach(id);
        let meta = meta.lock().clone();
        let resources = Resources { sender, storage, meta, host: HostLoad::default() };
        self.running.insert(id, Handle::new(self.config.clone(), resources, store)?);
        Ok(())
    }

    /// Panics if the audit finds a mistake. Does nothing unless there are new commands.
    fn audit<V: PartialEq + Debug>(&self, view: &dyn Fn(&S) -> V) {
        let recorded = self.commands.lock().clone();
        let last = recorded.keys().next_back().copied();
        {
            let mut audited = self.audited.lock();
            if audited.is_none() || last <= *audited {
                return;
            }
            *audited = last;
        }
        let commands = Vec::from_iter(recorded.into_values().flatten());
        let stores = Spares { open: &*self.open, next_id: &self.next_spare };
        if let Err(error) = Audit::run(&stores, view, &commands) {
            panic!("the audit has failed: {error}");
        }
    }

    /// Returns the handle of a replica.
    ///
    /// # Panics
    /// If the replica is not running.
    pub fn replica(&self, id: ReplicaID) -> &Handle<S> {
        self.running.get(&id).unwrap_or_else(|| panic!("replica {id} is not running"))
    }

    /// The running replicas, ordered by id.
    pub fn running(&self) -> impl Iterator<Item = &Handle<S>> {
        self.running.values()
    }

    /// The ids of all replicas that were ever started.
    pub fn ids(&self) -> impl Iterator<Item = ReplicaID> {
        self.disks.keys().copied()
    }

    /// The network, for faults other than a [`partition`](Self::partition).
    pub fn network(&self) -> &ChannelNetwork {
        &self.network
    }

    /// Returns the current leader, provided that a quorum follows it and is connected to it. This
    /// never returns a leader that you have just partitioned, even though it still thinks that it
    /// leads.
    pub fn leader(&self) -> Option<ReplicaID> {
        let mut statuses = BTreeMap::new();
        for (id, replica) in &self.running {
            let Some(status) = replica.status() else {
                stop(replica);
                assert!(has_left(replica), "replica {id} stopped unexpectedly");
                continue;
            };
            statuses.insert(*id, status);
        }
        statuses.keys().copied().find(|id| {
            let own = &statuses[id];
            let follows = |voter| {
                let view = statuses.get(&voter).map(|status| (status.term, status.leader));
                view == Some((own.term, Some(*id))) && self.network.is_connected(voter, *id)
            };
            own.leader == Some(*id) && own.membership.reached_by_quorum(follows)
        })
    }

    /// Waits until there is a [`leader`](Self::leader).
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn wait_for_leader(&self) -> Result<ReplicaID, Error> {
        let deadline = self.config.deadline();
        while Instant::now() < deadline {
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
            thread::sleep(Duration::from_millis(1));
        }
        Err(Error::Timeout)
    }

    /// Waits until there is a [`leader`](Self::leader), and returns its handle.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn at_leader(&self) -> Result<&Handle<S>, Error> {
        Ok(self.replica(self.wait_for_leader()?))
    }

    /// Submits a command at the leader, and waits for its outcome.
    ///
    /// # Errors
    /// If there is no leader in time, or as for [`Handle::submit`].
    pub fn submit(&self, command: S::Command) -> Result<S::Outcome, Error> {
        self.at_leader()?.submit(command).wait()
    }

    /// Performs a linearizable read at the leader.
    ///
    /// # Errors
    /// If there is no leader in time.
    pub fn read<R>(&self, read: impl FnOnce(&S) -> R) -> Result<R, Error> {
        self.at_leader()?.read(read).wait()
    }

    /// Waits until every running member has applied everything that is committed now, checks that
    /// `view` returns the same value on all of them, and returns that value. Don't submit anything
    /// in the meantime.
    ///
    /// # Errors
    /// [`Error::Timeout`] if there is no leader, or if a member is partitioned from it.
    ///
    /// # Panics
    /// If the [audit](Self#the-audit) fails, or if the views differ, which means that the state
    /// machine is not deterministic or that its snapshots leave something out.
    pub fn wait_until_converged<V>(&self, view: impl Fn(&S) -> V) -> Result<V, Error>
    where
        V: PartialEq + Debug,
    {
        self.audit(&view);
        let leader = self.at_leader()?;
        let expected = leader.read(&view).wait()?;
        let members = leader.status().ok_or(Error::Stopped)?.membership.members();
        for replica in self.running().filter(|replica| members.contains(&replica.id())) {
            let id = replica.id();
            // A replica that has just been added may not know that yet.
            replica.wait_for(|status| status.leader.is_some())?;
            assert_eq!(
                replica.read(&view).wait()?,
                expected,
                "replica {id} differs from the leader"
            );
        }
        Ok(expected)
    }

    /// Cuts all links between these replicas and the others, in both directions.
    pub fn partition(&self, side: impl IntoIterator<Item = ReplicaID>) {
        let side = BTreeSet::from_iter(side);
        for id in &side {
            self.expect_known(*id);
            for other in self.ids().filter(|other| !side.contains(other)) {
                self.network.cut(*id, other);
                self.network.cut(other, *id);
            }
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.network.heal();
    }

    /// Stops a replica between two iterations of its loop, leaving only its storage. If it was
    /// running, returns its handle so that you can take a last look at its state. Drop it
    /// before a restart if your store can only be opened once.
    pub fn crash(&mut self, id: ReplicaID) -> Option<Handle<S>> {
        self.expect_known(id);
        let replica = self.running.remove(&id)?;
        stop(&replica);
        Some(replica)
    }

    /// Starts a replica from its storage, crashing it first if necessary.
    pub fn restart(&mut self, id: ReplicaID) {
        self.crash(id);
        let started = (self.open)(id).and_then(|store| self.run(id, store));
        started.unwrap_or_else(|error| panic!("replica {id} cannot start: {error}"));
    }

    /// Crashes all running replicas, as a power failure would, and then starts them again.
    pub fn restart_all(&mut self) {
        let ids = Vec::from_iter(self.running.keys().copied());
        for id in &ids {
            self.crash(*id);
        }
        for id in ids {
            self.restart(id);
        }
    }

    /// Starts a replica with an empty storage, adds it as a learner, and makes it a voter when it
    /// has caught up. After an error, the call can be repeated.
    ///
    /// # Errors
    /// If the outcome is unknown, or if there is no leader in time.
    pub fn add_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        if !self.disks.contains_key(&id) {
            self.create(id);
        } else if !self.running.contains_key(&id) {
            self.restart(id);
        }
        self.at_leader()?.add_voter(Address::of(id).as_str()).wait()
    }

    /// Removes a member, and stops it. Its ID cannot be used again.
    ///
    /// # Errors
    /// If the outcome is unknown, if there is no leader in time, or if no quorum would be left.
    pub fn remove_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        self.expect_known(id);
        self.at_leader()?.remove_member(Address::of(id).as_str()).wait()?;
        self.crash(id);
        Ok(())
    }

    fn expect_known(&self, id: ReplicaID) {
        assert!(self.disks.contains_key(&id), "there is no replica {id}");
    }
}

impl Storage<Transition, SnapshotData> for Recorder {
    fn load(&mut self) -> io::Result<Option<LogUpdate<Transition, SnapshotData>>> {
        self.storage.load()
    }

    fn persist(&mut self, update: LogUpdate<Transition, SnapshotData>) -> io::Result<()> {
        for (index, entry) in (update.first..=MAX_RECORDED_INDEX).zip(&update.entries) {
            let record = |transition: &Transition| {
                let Transition::Command { command, .. } = transition else { return None };
                Some(Recorded { term: entry.term, command: command.clone() })
            };
            let commands = Vec::from_iter(entry.transitions.iter().filter_map(record));
            if !commands.is_empty() {
                self.commands.lock().insert(index, commands);
            }
        }
        self.storage.persist(update)
    }
}

fn has_left<S: Store>(replica: &Handle<S>) -> bool {
    matches!(
        replica.read_stale(|_| ()),
        Err(Error::Fenced(FenceReason::Removed | FenceReason::Dissolved))
    )
}

/// Panics if the replica had failed.
fn stop<S: Store>(replica: &Handle<S>) {
    if let Err(error) = replica.stop() {
        assert!(has_left(replica), "replica {} had failed: {error}", replica.id());
    }
}

impl<S: Store> Drop for TestCluster<S> {
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        self.audit(&|_| ());
        for replica in self.running.values() {
            stop(replica);
            // A long test may reach states that the audit does not.
            if S::IS_VALUE
                && let Ok(Ok(writer)) = replica.read_stale(S::snapshot)
                && let Err(error) = audit::write(writer)
            {
                panic!("{error}");
            }
        }
    }
}

impl<S: Store> Debug for TestCluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TestCluster");
        fields.field("running", &self.running).field("network", &self.network).finish()
    }
}
