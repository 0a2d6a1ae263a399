//! A whole cluster in one process, for testing your state, your store or your state machine.
//!
//! A [`TestCluster`] needs no ports, and cleans up its own files. It lets you crash and partition
//! its replicas, and it checks that your commands are deterministic and your snapshots complete. If
//! you implement the core's `StateMachine` instead, take a [`ReplicaCluster`].
//!
//! This module needs the feature `testing`, which `little_raft_testkit` switches on for you.

// This file has the typed API. `harness` runs the replicas, each in a `replica_dir`, and `audit`
// looks for mistakes in the user's store. `replicas` and `link` are for the two traits, and use
// neither `harness` nor `audit`.

// Not part of the public API. `little_raft_methods` feeds the audit with generated commands.
#[doc(hidden)]
pub mod audit;
mod files;
#[doc(hidden)]
pub mod formats;
mod harness;
mod link;
#[doc(hidden)]
pub mod replica_dir;
mod replicas;

pub use link::Link;
pub use replicas::ReplicaCluster;

use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::error::{Error, StoreResult};
use crate::api::state::State;
use crate::api::store::Store;
use crate::handle::Handle;
use crate::transport::memory::ChannelNetwork;
use harness::{Harness, ViewOutcome};
use little_raft::ReplicaID;
use std::fmt::{self, Debug};
use std::path::Path;
use std::thread;

/// A cluster in one process, for tests. Each replica runs the same code as on a
/// [`Host`](crate::Host), but talks to the others over a [`ChannelNetwork`].
///
/// A replica keeps its log and its snapshots in a temporary directory, which survives a simulated
/// crash, and is removed when you drop the cluster. We skip the fsyncs there, and use `/dev/shm` if
/// it has 1 GiB free. Each replica keeps up to ten files open, so if you run many clusters at once,
/// you may have to raise `ulimit -n`.
///
/// Unlike on a `Host`, you choose the IDs here, and a replica's address is its ID as text, such as
/// `"2"`.
///
/// Commands and snapshots are serialized and read back as in production, so a test fails if your
/// types cannot be stored.
///
/// # The audit
///
/// Some mistakes only show if a snapshot is taken at just the wrong moment. So
/// [`wait_until_converged`](Self::wait_until_converged), or else dropping the cluster, applies the
/// test's commands again to a few new copies of your state, in their order and at random, with a
/// snapshot before each command. This audit panics, and names the likely cause, if it finds
///
/// * an `apply` that is not deterministic;
/// * a false promise that clones are independent, or a snapshot that is taken late;
/// * a view that changes when another view ends, or during a restore;
/// * a loaded copy that comes back changed or behaves differently, as with a skipped field;
/// * a restore that leaves old data, or whose data is gone when the store is opened again;
/// * data or an outcome that depends on the batches, or a failed batch that leaves changes behind;
/// * a position in a snapshot or a digest, or a digest that differs from the scan;
/// * with [`on_disk`](Self::on_disk), data and a position that no longer match after a kill.
///
/// The audit can only find what your commands reach, so let them add, change and remove things. It
/// compares the stored data, your view and the outcomes. For outcomes that lack `PartialEq` or
/// `Debug`, or may differ, there is [`comparing_outcomes_by`](Self::comparing_outcomes_by).
///
/// The audit takes the first 1,024 commands of a `State`, and the first 128 of a `Store`. Once its
/// snapshots add up to 6 MiB, it applies up to 64 more commands in one batch, and skips the rest.
/// The random orders get another 6 MiB. So a state of 1 MB only gets about a dozen snapshots, and
/// a test with little data finds more. The audit reports whatever it leaves out on the standard
/// error stream.
///
/// # Panics
///
/// Methods that wait return [`Error::Timeout`] after [`Config::call_timeout`]. Methods panic if you
/// pass an id that the cluster never had, or if they find that a replica has panicked or failed.
/// Dropping the cluster checks for failed replicas one last time.
///
/// See the [front page](crate#how-to-test-it) for an example.
pub struct TestCluster<S: Store> {
    /// Ordered by ID. A map would be much more code to compile for each store.
    running: Vec<Handle<S>>,
    /// The harness comes last, so that the stores are closed before their directories are removed.
    harness: Harness,
}

impl<S: State<Outcome: PartialEq + Debug>> TestCluster<S> {
    /// Starts the replicas 1 to `voters` with [`Config::for_tests`].
    pub fn of(initial_state: S, voters: usize) -> Self {
        TestCluster::start(Config::for_tests(voters), initial_state)
    }

    /// Starts a replica for each of the [seeds](Config::seeds), as an already bootstrapped group.
    ///
    /// # Panics
    /// If there are no seeds, or a seed is not a number.
    pub fn start(config: Config, initial_state: S) -> Self {
        TestCluster::start_with(config, move |_| Ok(initial_state.clone()))
    }
}

impl<S: Store<Outcome: PartialEq + Debug>> TestCluster<S> {
    /// Like [`of`](Self::of), but for a [`Store`]. `open` is called at each start of a replica. If
    /// your store keeps its position, `open` has to find the same data for the same ID, and no data
    /// for a new ID. The audit calls `open` with IDs of its own. If the store has files, use
    /// [`on_disk`](Self::on_disk).
    pub fn with(
        voters: usize, open: impl Fn(ReplicaID) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        TestCluster::start_with(Config::for_tests(voters), open)
    }

    /// Like [`start`](Self::start), but for a [`Store`], as in [`with`](Self::with).
    pub fn start_with(
        config: Config, open: impl Fn(ReplicaID) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        let open = Box::new(move |id| Ok(Box::new(open(id)?) as _));
        TestCluster::run(Harness::new(config, open, Self::erase(|outcome| outcome)))
    }

    /// Like [`with`](Self::with), for a store that keeps all its files in the directory that `open`
    /// gets. We create those directories, and remove them at the end.
    ///
    /// The audit then also copies the files of an open store after each command, batch and restore,
    /// and checks that the copy has the data of its position. That tests kills, and **not power
    /// cuts:** the audit cannot see a missing fsync. Nor does it get between two writes that both
    /// follow [`Batch::for_each`](crate::Batch::for_each). No file may be longer than 256 MiB for
    /// this check.
    pub fn on_disk(
        voters: usize, open: impl Fn(&Path) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        TestCluster::start_on_disk(Config::for_tests(voters), open)
    }

    /// Like [`start`](Self::start), but for a [`Store`], as in [`on_disk`](Self::on_disk).
    pub fn start_on_disk(
        config: Config, open: impl Fn(&Path) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        TestCluster::comparing_outcomes_by(|outcome| outcome, config, open)
    }
}

impl<S: Store> TestCluster<S> {
    /// Like [`start_on_disk`](Self::start_on_disk), but the audit compares what `view` makes of
    /// each outcome. With `drop` as the view, no outcomes are compared. A [`State`] ignores its
    /// directory:
    ///
    /// ```
    /// use little_raft_cluster::{Config, State, testing::TestCluster};
    /// use std::io;
    ///
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Stock(u32);
    ///
    /// impl State for Stock {
    ///     type Command = u32;
    ///     type Outcome = io::Result<()>;
    ///
    ///     fn apply(&mut self, pieces: u32) -> io::Result<()> {
    ///         self.0 = self.0.checked_sub(pieces).ok_or(io::ErrorKind::NotFound)?;
    ///         Ok(())
    ///     }
    /// }
    ///
    /// let view = |outcome: io::Result<()>| outcome.map_err(|error| error.kind());
    /// let cluster = TestCluster::comparing_outcomes_by(view, Config::for_tests(3), |_| Ok(Stock(1)));
    /// assert!(cluster.submit(2)?.is_err());
    /// # Ok::<(), little_raft_cluster::Error>(())
    /// ```
    pub fn comparing_outcomes_by<V: PartialEq + Debug + 'static>(
        view: impl Fn(S::Outcome) -> V + Send + Sync + 'static, config: Config,
        open: impl Fn(&Path) -> StoreResult<S> + Send + Sync + 'static,
    ) -> Self {
        let open = Box::new(move |dir: &Path| Ok(Box::new(open(dir)?) as _));
        TestCluster::run(Harness::on_disk(config, open, Self::erase(view)))
    }

    fn erase<V: PartialEq + Debug + 'static>(
        view: impl Fn(S::Outcome) -> V + Send + Sync + 'static,
    ) -> ViewOutcome {
        Box::new(move |outcome| Box::new(view(audit::downcast::<S>(outcome))))
    }

    fn run(harness: Harness) -> Self {
        let mut cluster = TestCluster { harness, running: Vec::new() };
        for id in cluster.harness.initial_members() {
            cluster.start_replica(id);
        }
        cluster
    }

    /// Does nothing if the replica is running.
    fn start_replica(&mut self, id: ReplicaID) {
        if let Err(position) = self.find(id) {
            self.running.insert(position, Handle::new(self.harness.start(id)));
        }
    }

    fn find(&self, id: ReplicaID) -> Result<usize, usize> {
        self.running.binary_search_by_key(&id, Handle::id)
    }

    /// Switches the [audit](Self#the-audit) off, for example because your test counts the calls of
    /// `apply`, or makes them fail.
    #[must_use]
    pub fn without_audit(self) -> Self {
        *self.harness.audited.lock() = None;
        self
    }

    /// Returns the handle of a replica.
    ///
    /// # Panics
    /// If the replica is not running.
    pub fn replica(&self, id: ReplicaID) -> &Handle<S> {
        let Ok(position) = self.find(id) else { panic!("replica {id} is not running") };
        &self.running[position]
    }

    /// The running replicas, ordered by id.
    pub fn running(&self) -> impl Iterator<Item = &Handle<S>> {
        self.running.iter()
    }

    /// The ids of all replicas that were ever started.
    pub fn ids(&self) -> impl Iterator<Item = ReplicaID> {
        self.harness.ids()
    }

    /// The network, for faults other than a [`partition`](Self::partition).
    pub fn network(&self) -> &ChannelNetwork {
        &self.harness.network
    }

    /// Returns the current leader, provided that a quorum follows it and is connected to it. This
    /// never returns a leader that you have just partitioned, even though it still thinks that it
    /// leads.
    pub fn leader(&self) -> Option<ReplicaID> {
        self.harness.leader()
    }

    /// Waits until there is a [`leader`](Self::leader).
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn wait_for_leader(&self) -> Result<ReplicaID, Error> {
        self.harness.wait_for(&|| self.leader())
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
        V: PartialEq + Debug + 'static,
    {
        self.harness.audit(&|store| Box::new(view(store.downcast())));
        let leader = self.at_leader()?;
        let expected = leader.read(&view).wait()?;
        let members = leader.status().ok_or(Error::Stopped)?.membership.members();
        for replica in self.running().filter(|replica| members.contains(&replica.id())) {
            let id = replica.id();
            // A replica that has just been added may not know that yet.
            self.harness.wait_for(&|| replica.status()?.leader)?;
            assert_eq!(
                replica.read(&view).wait()?,
                expected,
                "replica {id} differs from the leader{}",
                self.harness.difference(id, leader.id())
            );
        }
        Ok(expected)
    }

    /// Cuts all links between these replicas and the others, in both directions.
    pub fn partition(&self, side: impl IntoIterator<Item = ReplicaID>) {
        self.harness.partition(&Vec::from_iter(side));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.harness.network.heal();
    }

    /// Stops a replica between two iterations of its loop, leaving only its files. Unlike
    /// [`Handle::stop`], this does not save the state first. If the replica was running, returns
    /// its handle so that you can take a last look at its state. Drop the handle and its clones
    /// before a restart if your store can only be opened once.
    pub fn crash(&mut self, id: ReplicaID) -> Option<Handle<S>> {
        self.harness.crash(id);
        Some(self.running.remove(self.find(id).ok()?))
    }

    /// Starts a replica from its files, crashing it first if necessary.
    pub fn restart(&mut self, id: ReplicaID) {
        self.crash(id);
        self.start_replica(id);
    }

    /// Crashes all running replicas, as a power failure would, and then starts them again.
    pub fn restart_all(&mut self) {
        let ids = Vec::from_iter(self.running().map(Handle::id));
        for id in &ids {
            self.crash(*id);
        }
        for id in ids {
            self.restart(id);
        }
    }

    /// Starts a replica with an empty directory, adds it as a learner, and makes it a voter when it
    /// has caught up. After an error, the call can be repeated.
    ///
    /// # Errors
    /// If the outcome is unknown, or if there is no leader in time.
    pub fn add_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        self.start_replica(id);
        self.at_leader()?.add_voter(Address::of(id).as_str()).wait()
    }

    /// Removes a member, and stops it. Its ID cannot be used again.
    ///
    /// # Errors
    /// If the outcome is unknown, if there is no leader in time, or if no quorum would be left.
    pub fn remove_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        self.harness.expect_known(id);
        self.at_leader()?.remove_member(Address::of(id).as_str()).wait()?;
        self.crash(id);
        Ok(())
    }
}

impl<S: Store> Drop for TestCluster<S> {
    fn drop(&mut self) {
        if !thread::panicking() {
            self.harness.finish();
        }
    }
}

impl<S: Store> Debug for TestCluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TestCluster");
        fields.field("running", &self.running).field("network", &self.harness.network).finish()
    }
}
