//! The library's cluster for tests, with a [`Replicated`] around each of its replicas.

use crate::call::Consistency;
use crate::error::CallError;
use crate::replicated::{Caller, Replicated};
use crate::service::Service;
use crate::service_store::{ServiceStore, system_clock};
use crate::shared::Shared;
use crate::state::InMemory;
use little_raft_cluster::{Config, Error, ReplicaID, testing};
use little_raft_system::sync::Mutex;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Runs the nodes of a `#[replicated]` struct in one process. It has the methods of the library's
/// [`TestCluster`](testing::TestCluster), with [`client`](Self::client) in the place of `submit`, and
/// needs the feature `check`.
///
/// This type only checks that the replicas agree. For the full checks, use
/// [`check`](crate::check::check).
pub struct TestCluster<S: Service> {
    /// This field is dropped first, so the replicas are killed before dropping `nodes` could shut
    /// them down cleanly.
    cluster: testing::TestCluster<ServiceStore<S>>,
    nodes: BTreeMap<ReplicaID, Replicated<S>>,
    /// The `Shared` of each newly opened store, by directory name, until `start_nodes` takes it.
    opened: Arc<Mutex<BTreeMap<String, Arc<Shared>>>>,
    call_timeout: Duration,
}

impl<S: Service> TestCluster<S> {
    /// Starts the nodes 1 to `voters` with [`Config::for_tests`]. This also works with SQLite.
    pub fn new(voters: usize) -> Self {
        TestCluster::start(Config::for_tests(voters), |store| store)
    }

    /// Like [`new`](Self::new), but the nodes begin with this value instead of the default.
    pub fn of(initial_state: S, voters: usize) -> Self
    where
        S: Service<Kind = InMemory> + Clone + Sync,
    {
        let adjust = move |store: ServiceStore<S>| store.with_state(initial_state.clone());
        TestCluster::start(Config::for_tests(voters), adjust)
    }

    fn start(
        config: Config, adjust: impl Fn(ServiceStore<S>) -> ServiceStore<S> + Send + Sync + 'static,
    ) -> Self {
        let opened = Arc::new(Mutex::new(BTreeMap::new()));
        let for_stores = opened.clone();
        let open = move |dir: &Path| {
            let store = adjust(ServiceStore::open(dir)?);
            let name = dir.file_name().unwrap_or_default().display().to_string();
            for_stores.lock().insert(name, store.shared.clone());
            Ok(store)
        };
        let call_timeout = config.call_timeout;
        let cluster = testing::TestCluster::comparing_outcomes_by(drop, config, open);
        let cluster = cluster.without_audit();
        let mut cluster = TestCluster { cluster, nodes: BTreeMap::new(), opened, call_timeout };
        cluster.start_nodes();
        cluster
    }

    /// Wraps each newly started replica in a `Replicated`.
    fn start_nodes(&mut self) {
        for handle in self.cluster.running() {
            let Some(shared) = self.opened.lock().remove(handle.address()) else { continue };
            let node = Replicated::around(handle.clone(), shared, system_clock, self.call_timeout);
            self.nodes.insert(handle.id(), node.expect("cannot start a thread"));
        }
    }

    /// Returns a node.
    ///
    /// # Panics
    /// If it is not running.
    pub fn node(&self, id: ReplicaID) -> &Replicated<S> {
        self.nodes.get(&id).unwrap_or_else(|| panic!("node {id} is not running"))
    }

    /// Waits until there is a leader, and returns a client of that node.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn client(&self) -> Result<S::Client, Error>
    where
        S::Client: From<Caller<S>>,
    {
        Ok(self.node(self.wait_for_leader()?).client())
    }

    /// Performs a linearizable read at the leader.
    ///
    /// # Errors
    /// If there is no leader in time.
    pub fn read<R>(&self, read: impl FnOnce(&S) -> R) -> Result<R, CallError> {
        self.wait_until_enabled()?;
        Ok(self.cluster.read(|store| store.read_if_enabled(read))??)
    }

    /// Checks that `view` returns the same value at all running members, and returns that value. No
    /// call or timer may change that value in the meantime.
    ///
    /// # Errors
    /// If there is no leader in time, or if a member is partitioned from it.
    ///
    /// # Panics
    /// If the views differ.
    pub fn wait_until_converged<V>(&self, view: impl Fn(&S) -> V) -> Result<V, CallError>
    where
        V: PartialEq + Debug + 'static,
    {
        self.wait_until_enabled()?;
        Ok(self.cluster.wait_until_converged(|store| store.read_if_enabled(&view))??)
    }

    fn wait_until_enabled(&self) -> Result<(), CallError> {
        self.node(self.wait_for_leader()?).read(Consistency::Linearizable, |_| ()).wait()
    }

    /// Stops a node without letting it save its state. With SQLite, drop its clients before you
    /// restart it, because they keep the database open.
    pub fn crash(&mut self, id: ReplicaID) {
        self.cluster.crash(id);
        self.nodes.remove(&id);
    }

    /// Starts a node from its files, crashing it first if necessary.
    pub fn restart(&mut self, id: ReplicaID) {
        self.crash(id);
        self.cluster.restart(id);
        self.start_nodes();
    }

    /// Crashes all running nodes, and then starts them again.
    pub fn restart_all(&mut self) {
        let ids = Vec::from_iter(self.nodes.keys().copied());
        ids.iter().for_each(|id| self.crash(*id));
        ids.iter().for_each(|id| self.restart(*id));
    }

    /// Starts a node with an empty directory, and makes it a voter.
    ///
    /// # Errors
    /// If the outcome is unknown, or if there is no leader in time.
    pub fn add_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        let result = self.cluster.add_member(id);
        self.start_nodes();
        result
    }

    /// Removes a member, and stops it.
    ///
    /// # Errors
    /// If the outcome is unknown, if there is no leader in time, or if no quorum would be left.
    pub fn remove_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        self.cluster.remove_member(id)?;
        self.nodes.remove(&id);
        Ok(())
    }
}

impl<S: Service> Deref for TestCluster<S> {
    type Target = testing::TestCluster<ServiceStore<S>>;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl<S: Service> Debug for TestCluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cluster.fmt(f)
    }
}
