//! A whole cluster in one process.

use crate::{ChannelNetwork, Command, Config, Error, Handle, MemoryStorage, Plain, State};
use little_raft::{LogUpdate, ReplicaID, StateMachine, StateMachineTransition, Storage};
use little_raft_disk::encoding::{MAX_DEPTH, MAX_SNAPSHOT_DEPTH, round_trip};
use serde::{Serialize, de::DeserializeOwned};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::time::{Duration, Instant};
use std::{io, thread};

/// A cluster in one process, for tests. Each replica runs on its own thread, talks to the others
/// over a [`ChannelNetwork`], and has an in-memory storage that survives a simulated crash.
///
/// Whatever a replica sends or persists is serialized and read back, as in production. So a test
/// fails if your transitions or snapshots have a type that `little_raft_disk` cannot store.
///
/// Methods that wait return [`Error::Timeout`] after [`Config::call_timeout`]. Methods panic if you
/// pass an id that the cluster never had, or if they find that a replica has panicked or failed.
/// Dropping the cluster checks for failed replicas one last time.
///
/// See the [front page](crate#a-test) for an example.
pub struct TestCluster<S, T: StateMachineTransition, D = Vec<u8>> {
    config: Config,
    new_machine: Box<dyn Fn(ReplicaID) -> S + Send + Sync>,
    noop: T,
    /// Called on each running replica's state when the cluster is dropped.
    final_check: fn(&S),
    network: ChannelNetwork<T, D>,
    storages: BTreeMap<ReplicaID, MemoryStorage<T, D>>,
    running: BTreeMap<ReplicaID, Handle<S, T, D>>,
}

impl<S> TestCluster<Plain<S>, Command<S::Command, S::Outcome>, S>
where
    S: State + Serialize + DeserializeOwned + Sync,
{
    /// Starts the replicas 1 to `voters` with [`Config::for_tests`]. Each gets a clone of `state`.
    pub fn of(state: S, voters: usize) -> Self {
        let new_machine = move |_| Plain(state.clone());
        let config = Config::for_tests(voters);
        let mut cluster = TestCluster::start(config, new_machine, Command::default());
        // A short test may end before a snapshot has been taken of its final state.
        cluster.final_check = |Plain(state)| {
            // The `Snapshot` struct around the state takes up one level.
            if let Err(error) = round_trip(state, MAX_SNAPSHOT_DEPTH - 1) {
                panic!("the state could not be stored in a snapshot: {error}");
            }
        };
        cluster
    }
}

impl<S, C, O, D> TestCluster<S, Command<C, O>, D>
where
    S: StateMachine<Command<C, O>, D> + Send + 'static,
    C: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
    O: Send + 'static,
    D: Clone + Serialize + DeserializeOwned + Send + 'static,
{
    /// Submits a command [at the leader](Self::at_leader), and returns its outcome.
    ///
    /// # Errors
    /// If the outcome is unknown, or if there is no leader in time.
    pub fn submit(&self, command: C) -> Result<O, Error> {
        self.at_leader(|leader| leader.submit(command.clone()))
    }
}

impl<S, T, D> TestCluster<S, T, D>
where
    S: StateMachine<T, D> + Send + 'static,
    T: StateMachineTransition<TransitionID: Send> + Send + Sync + 'static,
    T: Serialize + DeserializeOwned,
    D: Clone + Serialize + DeserializeOwned + Send + 'static,
{
    /// Starts the [founders](Config::founders) with a state machine of your own. `new_machine` is
    /// called whenever a replica starts, and `noop` is the transition that changes nothing.
    ///
    /// # Panics
    /// If there are no founders.
    pub fn start(
        config: Config, new_machine: impl Fn(ReplicaID) -> S + Send + Sync + 'static, noop: T,
    ) -> Self {
        assert!(!config.founders.is_empty(), "the cluster has no replicas: set Config::founders");
        let mut cluster = TestCluster {
            config,
            new_machine: Box::new(new_machine),
            noop,
            final_check: |_| {},
            network: ChannelNetwork::default(),
            storages: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        for id in cluster.config.founders.clone() {
            cluster.storages.insert(id, MemoryStorage::default());
            cluster.restart(id);
        }
        cluster
    }

    /// Returns the handle of a replica.
    ///
    /// # Panics
    /// If the replica is not running.
    pub fn replica(&self, id: ReplicaID) -> &Handle<S, T, D> {
        self.running.get(&id).unwrap_or_else(|| panic!("replica {id} is not running"))
    }

    /// The running replicas, ordered by id.
    pub fn running(&self) -> impl Iterator<Item = &Handle<S, T, D>> {
        self.running.values()
    }

    /// The ids of all replicas that were ever started.
    pub fn ids(&self) -> impl Iterator<Item = ReplicaID> {
        self.storages.keys().copied()
    }

    /// The network, for faults other than a [`partition`](Self::partition).
    pub fn network(&self) -> &ChannelNetwork<T, D> {
        &self.network
    }

    /// Returns the current leader, provided that a quorum follows it and is connected to it. This
    /// never returns a leader that you have just partitioned, even though it still thinks that it
    /// leads.
    pub fn leader(&self) -> Option<ReplicaID> {
        let mut statuses = BTreeMap::new();
        for (id, replica) in &self.running {
            let Some(status) = replica.status() else {
                panic!("replica {id} stopped unexpectedly: {:?}", replica.stop());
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
        self.at_leader(|leader| Ok(leader.id()))
    }

    /// Runs `call` on the leader, retrying for as long as that is [safe](Error::is_definite) and
    /// could still succeed.
    ///
    /// # Errors
    /// The first error that is not worth retrying, or the last error if the time runs out.
    pub fn at_leader<R>(
        &self, mut call: impl FnMut(&Handle<S, T, D>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let deadline = self.config.deadline();
        loop {
            let error = match self.leader().map(|id| call(self.replica(id))) {
                None => Error::Timeout,
                Some(Err(error)) if error.is_worth_retrying() => error,
                Some(result) => return result,
            };
            if Instant::now() >= deadline {
                return Err(error);
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Proposes a transition of any type [at the leader](Self::at_leader).
    ///
    /// # Errors
    /// If the outcome is unknown, or if there is no leader in time.
    pub fn propose(&self, transition: impl Into<T>) -> Result<(), Error> {
        let transition = transition.into();
        self.at_leader(|leader| leader.propose(transition.clone()))
    }

    /// A linearizable read [at the leader](Self::at_leader).
    ///
    /// # Errors
    /// If there is no leader in time.
    pub fn read<R>(&self, read: impl Fn(&S) -> R) -> Result<R, Error> {
        self.at_leader(|leader| leader.read(&read))
    }

    /// Waits until every running member has applied everything that is committed now, checks that
    /// `view` returns the same value on all of them, and returns that value. Don't submit anything
    /// in the meantime.
    ///
    /// # Errors
    /// [`Error::Timeout`] if there is no leader, or if a member is partitioned from it.
    ///
    /// # Panics
    /// If the views differ, which means that the state machine is not deterministic or that its
    /// snapshots leave something out.
    pub fn wait_until_converged<V>(&self, view: impl Fn(&S) -> V) -> Result<V, Error>
    where
        V: PartialEq + Debug,
    {
        let (expected, status) = self.at_leader(|leader| {
            let expected = leader.read(&view)?;
            // The status is only published at the end of an iteration. Once this second read
            // returns, we know that the iteration that answered the first one is over.
            leader.read(|_| ())?;
            Ok((expected, leader.wait_for(|_| true)?))
        })?;
        let members = status.membership.members();
        for replica in self.running().filter(|replica| members.contains(&replica.id())) {
            replica.wait_for(|own| own.applied >= status.commit)?;
            let id = replica.id();
            assert_eq!(replica.read_stale(&view), expected, "replica {id} differs from the leader");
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
    /// running, returns its handle so that you can take a last look at its state.
    pub fn crash(&mut self, id: ReplicaID) -> Option<Handle<S, T, D>> {
        self.expect_known(id);
        let replica = self.running.remove(&id)?;
        replica.stop().unwrap_or_else(|error| panic!("replica {id} had failed: {error}"));
        Some(replica)
    }

    /// Starts a replica from its storage with a fresh state machine, crashing it first if
    /// necessary.
    pub fn restart(&mut self, id: ReplicaID) {
        self.crash(id);
        let mut endpoint = self.network.endpoint(id);
        // If a message cannot be read back, we leave it to the storage to say so.
        endpoint.map_messages(|message| {
            round_trip(&message, MAX_DEPTH).map_or(message, |(_, copy)| copy)
        });
        let started = Handle::start(
            self.config.clone(),
            endpoint,
            Serializing(self.storages[&id].clone()),
            (self.new_machine)(id),
            self.noop.clone(),
        );
        let replica = started.unwrap_or_else(|error| panic!("replica {id} cannot start: {error}"));
        self.running.insert(id, replica);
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
        self.storages.entry(id).or_default();
        if !self.running.contains_key(&id) {
            self.restart(id);
        }
        self.at_leader(|leader| leader.add_voter(id))
    }

    /// Removes a member, and stops it.
    ///
    /// # Errors
    /// If the outcome is unknown, if there is no leader in time, or if no quorum would be left.
    pub fn remove_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        self.expect_known(id);
        self.at_leader(|leader| leader.remove_member(id))?;
        self.crash(id);
        Ok(())
    }

    fn expect_known(&self, id: ReplicaID) {
        assert!(self.storages.contains_key(&id), "there is no replica {id}");
    }
}

impl<S, T: StateMachineTransition, D> Drop for TestCluster<S, T, D> {
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        for (id, replica) in &self.running {
            replica.stop().unwrap_or_else(|error| panic!("replica {id} had failed: {error}"));
            replica.read_stale(self.final_check);
        }
    }
}

/// Stores a serialized and deserialized copy of each update, which is what a disk would give back.
/// That way, a field that serde skips is gone after a restart, as it would be in production.
struct Serializing<S>(S);

impl<S: Storage<T, D>, T, D> Storage<T, D> for Serializing<S>
where
    LogUpdate<T, D>: Serialize + DeserializeOwned,
{
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, D>>> {
        let Serializing(storage) = self;
        storage.load()
    }

    fn persist(&mut self, update: LogUpdate<T, D>) -> io::Result<()> {
        let Serializing(storage) = self;
        let (_, copy) = round_trip(&update, MAX_DEPTH).map_err(|error| {
            let error = format!("a snapshot or a transition could not be stored: {error}");
            io::Error::new(io::ErrorKind::InvalidInput, error)
        })?;
        storage.persist(copy)
    }
}

impl<S, T: StateMachineTransition, D> Debug for TestCluster<S, T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TestCluster");
        fields.field("running", &self.running).field("network", &self.network).finish()
    }
}
