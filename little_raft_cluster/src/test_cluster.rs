//! A whole cluster in one process.

use crate::{ChannelNetwork, Command, Config, Error, Handle, MemoryStorage, Plain, State};
use little_raft::{Membership, ReplicaID, StateMachine, StateMachineTransition};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::thread;
use std::time::{Duration, Instant};

/// A cluster in one process, for tests: a thread for each replica, a [`ChannelNetwork`] between
/// them, and storages in memory that outlive a crash.
///
/// Methods that wait return [`Error::Timeout`] after [`Config::call_timeout`]. All methods panic if
/// they are given an id that the cluster never had, or find that a replica has panicked or failed.
pub struct TestCluster<S, T: StateMachineTransition, D = Vec<u8>> {
    config: Config,
    new_machine: Box<dyn Fn(ReplicaID) -> S + Send + Sync>,
    noop: T,
    network: ChannelNetwork<T, D>,
    storages: BTreeMap<ReplicaID, MemoryStorage<T, D>>,
    running: BTreeMap<ReplicaID, Handle<S, T, D>>,
}

impl<S: State + Sync> TestCluster<Plain<S>, Command<S::Command>, S> {
    /// Starts replicas 1 to `voters`, each with a clone of this state. They have short timeouts,
    /// and take a snapshot every four commands, so that even a short test uses snapshots.
    pub fn of(state: S, voters: usize) -> Self {
        let config = Config {
            founders: (1..=voters).collect(),
            heartbeat_timeout: Duration::from_millis(20),
            election_timeout_range: (Duration::from_millis(200), Duration::from_millis(400)),
            snapshot_delta: 4,
            ..Config::default()
        };
        TestCluster::start(config, move |_| Plain(state.clone()), Command::default())
    }
}

impl<S, T, D> TestCluster<S, T, D>
where
    S: StateMachine<T, D> + Send + 'static,
    T: StateMachineTransition<TransitionID: Send> + Send + Sync + 'static,
    D: Clone + Send + 'static,
{
    /// Starts the [founders](Config::founders), with any state machine. `new_machine` is called at
    /// each start of a replica, and `noop` is the transition that changes nothing.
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

    /// A replica.
    ///
    /// # Panics
    /// If it does not run.
    pub fn replica(&self, id: ReplicaID) -> &Handle<S, T, D> {
        self.running.get(&id).unwrap_or_else(|| panic!("replica {id} does not run"))
    }

    /// The replicas that run, in the order of their ids.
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

    /// The leader that a quorum follows and is connected to, if there is one now. A leader that was
    /// just partitioned is not returned, although it does not know that yet.
    pub fn leader(&self) -> Option<ReplicaID> {
        let mut statuses = BTreeMap::new();
        for (id, replica) in &self.running {
            let Some(status) = replica.status() else {
                panic!("replica {id} has stopped by itself: {:?}", replica.stop());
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

    /// Calls the leader, and repeats that as long as the error is [definite](Error::is_definite).
    ///
    /// # Errors
    /// The first error that is not definite, or the last one when the time is up.
    pub fn at_leader<R>(
        &self, mut call: impl FnMut(&Handle<S, T, D>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let deadline = self.config.deadline();
        loop {
            let error = match self.leader().map(|id| call(self.replica(id))) {
                None => Error::Timeout,
                Some(Err(error)) if error.is_definite() => error,
                Some(result) => return result,
            };
            if Instant::now() >= deadline {
                return Err(error);
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Submits a transition [at the leader](Self::at_leader).
    ///
    /// # Errors
    /// If the outcome is unknown, or if there is no leader in time.
    pub fn submit(&self, transition: impl Into<T>) -> Result<(), Error> {
        let transition = transition.into();
        self.at_leader(|leader| leader.submit(transition.clone()))
    }

    /// A linearizable read [at the leader](Self::at_leader).
    ///
    /// # Errors
    /// If there is no leader in time.
    pub fn read<R>(&self, read: impl Fn(&S) -> R) -> Result<R, Error> {
        self.at_leader(|leader| leader.read(&read))
    }

    /// Waits until all members that run have applied all that is committed now, and returns what
    /// `view` sees at them. Submit nothing meanwhile.
    ///
    /// # Errors
    /// [`Error::Timeout`] if there is no leader, or if a member is partitioned from it.
    ///
    /// # Panics
    /// If the views differ. Then the state machine is not deterministic, or its snapshots lack
    /// something.
    pub fn wait_until_converged<V>(&self, view: impl Fn(&S) -> V) -> Result<V, Error>
    where
        V: PartialEq + Debug,
    {
        let (expected, status) = self.at_leader(|leader| {
            let expected = leader.read(&view)?;
            // A status is published after its iteration. This second read shows that the iteration
            // of the first one has ended.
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

    /// Stops a replica between two iterations of its loop. Only its storage is left. Returns the
    /// stopped replica if it ran, for a last look at its state.
    pub fn crash(&mut self, id: ReplicaID) -> Option<Handle<S, T, D>> {
        self.expect_known(id);
        let replica = self.running.remove(&id)?;
        replica.stop().unwrap_or_else(|error| panic!("replica {id} had failed: {error}"));
        Some(replica)
    }

    /// Crashes a replica if it runs, and starts it from its storage with a new state machine.
    pub fn restart(&mut self, id: ReplicaID) {
        self.crash(id);
        let started = Handle::start(
            self.config.clone(),
            self.network.endpoint(id),
            self.storages[&id].clone(),
            (self.new_machine)(id),
            self.noop.clone(),
        );
        let replica = started.unwrap_or_else(|error| panic!("replica {id} cannot start: {error}"));
        self.running.insert(id, replica);
    }

    /// Crashes all replicas that run, as a power failure would, and then starts them again.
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
        self.change_members(|members| {
            if !members.voters.contains(&id) {
                members.learners.insert(id);
            }
        })?;
        self.replica(id).wait_for(|status| status.membership.members().contains(&id))?;
        self.change_members(|members| {
            members.learners.remove(&id);
            members.voters.insert(id);
        })
    }

    /// Removes a member, and stops it.
    ///
    /// # Errors
    /// If the outcome is unknown, if there is no leader in time, or if no quorum would be left.
    pub fn remove_member(&mut self, id: ReplicaID) -> Result<(), Error> {
        self.expect_known(id);
        self.change_members(|members| {
            members.learners.remove(&id);
            members.voters.remove(&id);
        })?;
        self.crash(id);
        Ok(())
    }

    fn change_members(&self, change: impl Fn(&mut Membership)) -> Result<(), Error> {
        self.at_leader(|leader| {
            let mut members = Membership::clone(&leader.wait_for(|_| true)?.membership);
            change(&mut members);
            leader.change_members(members.voters, members.learners)
        })
    }

    fn expect_known(&self, id: ReplicaID) {
        assert!(self.storages.contains_key(&id), "there is no replica {id}");
    }
}

impl<S, T: StateMachineTransition, D> Debug for TestCluster<S, T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TestCluster");
        fields.field("running", &self.running).field("network", &self.network).finish()
    }
}
