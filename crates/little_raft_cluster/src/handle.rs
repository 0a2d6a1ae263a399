//! Runs a replica on its own thread, and turns its callbacks into blocking calls.
//!
//! The core never returns a result directly. It picks up transitions and requests when it is ready,
//! and reports what happened to them later. A [`Handle`] queues the call, wakes the replica, and
//! waits for that report or for the timeout. Transitions and reads go through `hosted`, and
//! membership changes and leadership transfers go through the [`Endpoint`].

use crate::encoding::{CheckSnapshot, STACK_BYTES, check_snapshot, measure};
use crate::endpoint::receive;
use crate::founders::check_founders;
use crate::hosted::{Hosted, Shared};
use crate::{Command, Endpoint, Error, Remote, TcpNetwork};
use crossbeam_channel::bounded;
use little_raft::{
    Index, Membership, ReadState, RejectionReason, Replica, ReplicaID, Request, Role,
};
use little_raft::{
    StateMachine, StateMachineTransition, Status, Storage, TransitionAbandonedReason,
};
use little_raft_disk::{DiskStorage, read_identity};
use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The settings of a replica. [`Replica::new`] explains the timeouts.
///
/// ```
/// use little_raft_cluster::Config;
/// use std::time::Duration;
///
/// // Three founders, which take a snapshot after every 10,000 transitions.
/// let mut config = Config::new(1..=3, 10_000);
/// config.call_timeout = Duration::from_secs(5);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The voters with which the cluster was founded. A replica that is not among them waits until
    /// the leader adds it. Default: none.
    ///
    /// This list must be the same on every replica and at every start, even after the members have
    /// changed. Otherwise, two groups could each elect a leader, and their logs could get mixed up.
    /// [`Handle::open`] checks this for you, but [`Handle::start`] cannot.
    pub founders: BTreeSet<ReplicaID>,
    /// The time between two heartbeats. Default: 100 ms.
    pub heartbeat_timeout: Duration,
    /// The shortest and the longest election timeout. Default: 500 ms and 1 s.
    pub election_timeout_range: (Duration, Duration),
    /// How many transitions to apply between snapshots; see [`Replica::with_snapshots`]. Default:
    /// 0, which disables snapshots.
    pub snapshot_delta: usize,
    /// How long a call of the handle waits before it returns [`Error::Timeout`]. Default: 30 s.
    pub call_timeout: Duration,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            founders: BTreeSet::new(),
            heartbeat_timeout: Duration::from_millis(100),
            election_timeout_range: (Duration::from_millis(500), Duration::from_secs(1)),
            snapshot_delta: 0,
            call_timeout: Duration::from_secs(30),
        }
    }
}

impl Config {
    /// Creates a configuration with the given [`founders`](Self::founders) and
    /// [`snapshot_delta`](Self::snapshot_delta), and the default timeouts.
    pub fn new(founders: impl IntoIterator<Item = ReplicaID>, snapshot_delta: usize) -> Config {
        Config { founders: founders.into_iter().collect(), snapshot_delta, ..Config::default() }
    }

    /// Settings for a [`TestCluster`](crate::TestCluster) with the replicas 1 to `voters`. The
    /// timeouts are short, and a snapshot is taken every four transitions, so that even a short
    /// test exercises snapshots.
    pub fn for_tests(voters: usize) -> Config {
        Config {
            heartbeat_timeout: Duration::from_millis(20),
            election_timeout_range: (Duration::from_millis(200), Duration::from_millis(400)),
            ..Config::new(1..=voters, 4)
        }
    }

    /// The deadline for a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        // `Duration::MAX` would overflow the clock.
        const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
        Instant::now() + self.call_timeout.min(CENTURY)
    }
}

/// A running replica. Any number of threads may call it at once. Dropping it stops the replica.
///
/// Every call that can return an [`Error`] gives up after [`Config::call_timeout`], no matter what
/// the replica is busy with. If the replica has not picked the call up by then, it is withdrawn. If
/// a closure that you pass in panics, the panic is propagated to you and the replica carries on.
///
/// ```
/// use little_raft_cluster::{ClusterID, Config, Handle, Plain, create};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value += amount; self.value }
/// # }
/// # let parent = tempfile::tempdir()?;
/// # let dir = parent.path().join("data");
///
/// // Once, when you set up the cluster:
/// create(&dir, ClusterID::random(), 1)?;
///
/// // At every start. `Sum` is the `State` from the front page.
/// let config = Config::new([1], 10_000);
/// let replica = Handle::open(config, &dir, [(1, "127.0.0.1:0")], Plain(Sum::default()))?;
/// replica.wait_for(|status| status.leader == Some(1))?;
/// assert_eq!(replica.submit(42)?, 42);
/// replica.stop()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Handle<S, T: StateMachineTransition, D = Vec<u8>> {
    id: ReplicaID,
    config: Config,
    shared: Arc<Shared<S, T>>,
    remote: Remote<T, D>,
    /// Held while we read the membership, edit it and request the result, so that two callers do
    /// not undo each other's changes.
    changing_members: Mutex<()>,
    /// The result of [`Replica::start`]. Set once the replica has stopped, and has let go of its
    /// port and its storage.
    ending: Arc<OnceLock<io::Result<()>>>,
}

impl<S, T, D> Handle<S, T, D>
where
    S: StateMachine<T, D> + Send + 'static,
    T: StateMachineTransition<TransitionID: Send> + Send + Sync + 'static,
    D: Clone + Send + 'static,
{
    /// Starts a replica with its log on disk and a [`TcpNetwork`]. You must have
    /// [created](crate::create) `dir` beforehand, and it determines which replica this is. The
    /// no-op is `T::default()`.
    ///
    /// `addresses` maps IDs to `host:port`. It must include this replica, which listens at its own
    /// address, and it should include the founders. The replica learns the addresses of later
    /// members by itself.
    ///
    /// If a snapshot cannot be stored, because its type cannot be read back or it is nested too
    /// deeply, the replica logs an error and carries on without compacting its log.
    ///
    /// # Errors
    /// Fails if [`DiskStorage::open`], [`TcpNetwork::bind`] or [`start`](Self::start) fails, if
    /// this replica is missing from `addresses`, or if the founders differ from those of the first
    /// start.
    pub fn open(
        config: Config, dir: impl AsRef<Path>,
        addresses: impl IntoIterator<Item = (ReplicaID, impl Into<String>)>, machine: S,
    ) -> io::Result<Self>
    where
        T: Default + Serialize + DeserializeOwned,
        D: Serialize + DeserializeOwned,
    {
        let identity = read_identity(&dir)?;
        let storage = DiskStorage::open(&dir, identity)?;
        let addresses: BTreeMap<ReplicaID, String> =
            addresses.into_iter().map(|(id, address)| (id, address.into())).collect();
        let Some(own_address) = addresses.get(&identity.replica) else {
            let dir = dir.as_ref().display();
            let error =
                format!("{dir} belongs to {identity}, which is not in the list of addresses");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, error));
        };
        check_founders(dir.as_ref(), &config.founders)?;
        let founders = config.founders.clone();
        let (network, endpoint) = TcpNetwork::bind_with(identity, founders, own_address)?;
        for (id, address) in addresses {
            network.set_peer(id, address);
        }
        Handle::spawn(config, endpoint, storage, machine, T::default(), check_snapshot)
    }

    /// Starts a replica on any network and any storage, and returns once it has loaded the storage.
    /// `noop` is the transition that changes nothing, as for [`Replica::new`].
    ///
    /// Transitions must be serializable, even if this network and this storage never serialize them.
    /// The handle cannot tell whether they do, so it tries each transition out before proposing it,
    /// refuses those that cannot be read back, and limits each entry to about 1 MiB. If your
    /// transitions cannot be serialized at all, give the endpoint to a [`Replica`] of your own.
    ///
    /// # Errors
    /// If the replica cannot start, for the reasons that [`Replica::start`] lists.
    pub fn start(
        config: Config, endpoint: Endpoint<T, D>, storage: impl Storage<T, D> + 'static,
        machine: S, noop: T,
    ) -> io::Result<Self>
    where
        T: Serialize + DeserializeOwned,
    {
        Handle::spawn(config, endpoint, storage, machine, noop, |_| Ok(()))
    }

    fn spawn(
        config: Config, endpoint: Endpoint<T, D>, storage: impl Storage<T, D> + 'static,
        machine: S, noop: T, check_snapshot: CheckSnapshot<D>,
    ) -> io::Result<Self>
    where
        T: Serialize + DeserializeOwned,
    {
        let id = endpoint.id();
        let remote = endpoint.remote();
        let recv_msg = endpoint.notifications();
        let (notify, recv_transition) = bounded(1);
        let shared = Arc::new(Shared::new(machine, measure, notify));
        let hosted = Hosted::new(shared.clone(), noop.clone(), check_snapshot);
        let mut replica = Replica::new(
            id,
            config.founders.iter().copied().filter(|founder| *founder != id).collect(),
            Arc::new(std::sync::Mutex::new(endpoint)),
            Arc::new(std::sync::Mutex::new(hosted)),
            noop,
            config.heartbeat_timeout,
            config.election_timeout_range,
        );
        replica = replica.with_storage(storage).with_snapshots(config.snapshot_delta);
        if !config.founders.contains(&id) {
            replica = replica.joining();
        }
        let ending = Arc::new(OnceLock::new());
        let thread_shared = shared.clone();
        let thread_ending = ending.clone();
        let thread = thread::Builder::new().name(format!("replica {id}")).stack_size(STACK_BYTES);
        thread.spawn(move || {
            // The closure owns the replica, so the port and the storage are closed when it returns.
            let run = move || replica.start(recv_msg, recv_transition);
            let result = catch_unwind(AssertUnwindSafe(run));
            thread_shared.release_callers();
            drop(thread_shared);
            let result = result.unwrap_or_else(|panic| Err(report_panic(id, &*panic)));
            let _ = thread_ending.set(result);
        })?;
        let handle =
            Handle { id, config, shared, remote, changing_members: Mutex::new(()), ending };
        // The replica publishes its first status once it has loaded its storage, so any status will
        // do. Keep waiting after a timeout, because a large log can take longer than that to load.
        while let Err(error) = handle.wait_for(|_| true) {
            if error == Error::Stopped {
                handle.wait_until_stopped()?;
                break;
            }
        }
        Ok(handle)
    }

    /// Proposes a transition of any type, and waits until this replica has applied it. If your
    /// transitions are [`Command`]s, [`submit`](Self::submit) also returns the outcome.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader. Only repeat the call after a
    /// [definite](Error::is_definite) error, or the transition may be applied twice.
    pub fn propose(&self, transition: impl Into<T>) -> Result<(), Error> {
        self.submit_then(transition, |_| ())
    }

    /// Like [`propose`](Self::propose), but also calls `observe` on the state right after the
    /// transition, before any other is applied, and returns its result. `observe` runs on the
    /// replica's thread, so it must be quick.
    ///
    /// # Errors
    /// The same as for [`propose`](Self::propose).
    pub fn submit_then<R: Send + 'static>(
        &self, transition: impl Into<T>, observe: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        let deadline = self.config.deadline();
        let transition = transition.into();
        let bytes = (self.shared.measure)(&transition)?;
        let (send_outcome, outcome) = bounded(1);
        let on_outcome = move |state: Result<&S, _>| {
            let observed = state.map(|state| catch_unwind(AssertUnwindSafe(|| observe(state))));
            let _ = send_outcome.send(observed);
        };
        let ticket = self.shared.submit(transition, bytes, Box::new(on_outcome));
        match receive(&outcome, deadline).inspect_err(|_| self.shared.withdraw(ticket))? {
            Ok(Ok(observed)) => Ok(observed),
            Ok(Err(panic)) => resume_unwind(panic),
            Err(TransitionAbandonedReason::NotLeader) => Err(self.not_leader()),
            Err(TransitionAbandonedReason::ConflictWithLeader) => Err(Error::Overwritten),
            Err(TransitionAbandonedReason::OutcomeUnknown) => Err(Error::OutcomeUnknown),
        }
    }

    /// Performs a linearizable read (thesis §6.4): `read` sees every transition that was applied
    /// anywhere before this call. Keep `read` much shorter than an election timeout. A write that
    /// arrives while it is running has to wait for it, and that holds up the heartbeats too.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader. A read is always safe to repeat.
    pub fn read<R>(&self, read: impl FnOnce(&S) -> R) -> Result<R, Error> {
        let deadline = self.config.deadline();
        let (reader, state) = bounded(1);
        let ticket = self.shared.read(reader);
        match receive(&state, deadline).inspect_err(|_| self.shared.withdraw(ticket))? {
            ReadState::Ready => {
                let machine = self.lock_machine(deadline)?;
                Ok(self.shared.holding(|| read(&machine)))
            }
            ReadState::Abandoned => Err(self.not_leader()),
        }
    }

    /// For state machines that keep their own queue of pending transitions or reads. Calls `queue`
    /// so that it can add some, and then wakes the replica. `queue` must not change the replicated
    /// state.
    ///
    /// A transition that [`propose`](Self::propose) would refuse is refused here too. We log the
    /// reason, and report `Abandoned(ConflictWithLeader)` to the state machine.
    ///
    /// # Errors
    /// [`Error::Timeout`] if the state machine stays busy, in which case `queue` has not run.
    pub fn enqueue(&self, queue: impl FnOnce(&mut S)) -> Result<(), Error> {
        let mut machine = self.lock_machine(self.config.deadline())?;
        self.shared.holding(|| queue(&mut machine));
        drop(machine);
        self.shared.notify();
        Ok(())
    }

    /// Makes a replica a voter, whether it is a learner or not a member yet. A new one joins as a
    /// learner, and gets its vote only once it has caught up (thesis §4.2.1). Start it first, with
    /// the same [`Config`] as the others.
    ///
    /// # Errors
    /// The same as for [`change_members`](Self::change_members). After any error, even a
    /// [definite](Error::is_definite) one, the replica may have become a learner already.
    /// [`Error::Removed`] means that somebody removed it in the meantime. The call is always safe
    /// to repeat.
    pub fn add_voter(&self, id: ReplicaID) -> Result<(), Error> {
        let deadline = self.config.deadline();
        self.edit_members(deadline, |members| {
            if !members.voters.contains(&id) {
                members.learners.insert(id);
            }
        })?;
        // The learner has caught up once it has everything that is committed at this moment.
        let goal = self.remote.wait_for(deadline, |_| true)?.commit;
        self.remote.wait_for(deadline, |status| !is_behind(status, id, goal))?;
        let mut is_member = true;
        self.edit_members(deadline, |members| {
            // Another caller may have removed it while we were waiting.
            is_member = members.members().contains(&id);
            if members.learners.remove(&id) {
                members.voters.insert(id);
            }
        })?;
        if is_member { Ok(()) } else { Err(Error::Removed) }
    }

    /// Removes a voter or a learner. Stop it afterwards, and never use its ID again.
    ///
    /// # Errors
    /// The same as for [`change_members`](Self::change_members). The call is always safe to repeat.
    pub fn remove_member(&self, id: ReplicaID) -> Result<(), Error> {
        self.edit_members(self.config.deadline(), |members| {
            members.learners.remove(&id);
            members.voters.remove(&id);
        })
    }

    /// Changes the membership to exactly these voters and learners (§6), and waits until that is
    /// committed.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader, and [`Error::Rejected`] carries any other reason why
    /// the change was turned down.
    pub fn change_members(
        &self, voters: impl IntoIterator<Item = ReplicaID>,
        learners: impl IntoIterator<Item = ReplicaID>,
    ) -> Result<(), Error> {
        let voters = BTreeSet::from_iter(voters);
        let learners = BTreeSet::from_iter(learners);
        self.edit_members(self.config.deadline(), |members| {
            members.voters = voters;
            members.learners = learners;
        })
    }

    /// Transfers the leadership to another voter (thesis §3.10), and waits until that voter is the
    /// leader. The cluster accepts no transitions during the transfer.
    ///
    /// # Errors
    /// [`Error::TransferFailed`], or any error of [`change_members`](Self::change_members).
    pub fn transfer_leadership(&self, to: ReplicaID) -> Result<(), Error> {
        let deadline = self.config.deadline();
        self.request(Request::TransferLeadership(to), deadline)?;
        // The transfer is over when we are still the leader but have given up on it, or when we
        // have stepped down and know who leads now.
        let status = self.remote.wait_for(deadline, |status| match status.role {
            Role::Leader { transferee, .. } => transferee.is_none(),
            _ => status.leader.is_some(),
        })?;
        if status.leader == Some(to) { Ok(()) } else { Err(Error::TransferFailed) }
    }

    /// Waits until the replica's status meets a condition, and returns that status.
    ///
    /// # Errors
    /// [`Error::Timeout`] or [`Error::Stopped`].
    pub fn wait_for(&self, condition: impl Fn(&Status) -> bool) -> Result<Status, Error> {
        self.remote.wait_for(self.config.deadline(), condition)
    }

    /// Applies `edit` to the current membership, requests the result, and waits until the change is
    /// complete.
    fn edit_members(
        &self, deadline: Instant, edit: impl FnOnce(&mut Membership),
    ) -> Result<(), Error> {
        let _changing = self.changing_members.try_lock_until(deadline).ok_or(Error::Timeout)?;
        // The leader rejects a change while another is in progress, and right after its election.
        // Both normally pass quickly, so we wait instead of bothering the caller.
        let leads = |status: &Status| status.leader == Some(self.id);
        let status =
            self.remote.wait_for(deadline, |status| !leads(status) || !status.is_changing)?;
        if !leads(&status) {
            return Err(self.not_leader());
        }
        let mut wanted = Membership::clone(&status.membership);
        edit(&mut wanted);
        let voters = wanted.voters.clone();
        let learners = wanted.learners.clone();
        self.request(Request::ChangeMembers { voters, learners }, deadline)?;
        let status = self.remote.wait_for(deadline, |status| !status.is_changing)?;
        // If the membership is not the one we asked for, a new leader has either overwritten our
        // change or made another one on top of it, and we cannot tell which.
        if *status.membership == wanted { Ok(()) } else { Err(Error::OutcomeUnknown) }
    }

    fn request(&self, request: Request, deadline: Instant) -> Result<(), Error> {
        self.remote.request(request, deadline)?.map_err(|reason| match reason {
            RejectionReason::NotLeader => self.not_leader(),
            reason => Error::Rejected(reason),
        })
    }

    fn lock_machine(&self, deadline: Instant) -> Result<MutexGuard<'_, S>, Error> {
        self.shared.machine.try_lock_until(deadline).ok_or(Error::Timeout)
    }

    /// The core turns a call down with "not the leader" in several situations, which call for
    /// different advice.
    fn not_leader(&self) -> Error {
        match (self.status(), self.remote.leader()) {
            (_, Some(leader)) if leader != self.id => Error::NotLeader { leader: Some(leader) },
            (Some(Status { role: Role::Leader { transferee: Some(_), .. }, .. }), _) => {
                Error::Rejected(RejectionReason::TransferInProgress)
            }
            (Some(status), _) if !status.membership.members().contains(&self.id) => {
                Error::NotMember
            }
            _ => Error::NotLeader { leader: None },
        }
    }
}

impl<S, C, O, D> Handle<S, Command<C, O>, D>
where
    S: StateMachine<Command<C, O>, D> + Send + 'static,
    C: Clone + Debug + Send + Sync + 'static,
    O: Send + 'static,
    D: Clone + Send + 'static,
{
    /// Proposes a command, waits until this replica has applied it, and returns its outcome.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader. Only repeat the call after a
    /// [definite](Error::is_definite) error, or the command may be applied twice.
    pub fn submit(&self, command: C) -> Result<O, Error> {
        let slot = Arc::new(Mutex::new(None));
        self.propose(Command::with_slot(command, &slot))?;
        slot.lock().take().ok_or(Error::NoOutcome)
    }
}

impl<S, T: StateMachineTransition, D> Handle<S, T, D> {
    /// The id of the replica.
    pub fn id(&self) -> ReplicaID {
        self.id
    }

    /// Reads the local state, which may lag behind the cluster's. This also works on followers, and
    /// after the replica has stopped. There is no timeout, but at most it has to wait for a method
    /// of your state machine that is currently running.
    ///
    /// # Panics
    /// If called from a closure that is already looking at this replica's state, where it would
    /// deadlock.
    pub fn read_stale<R>(&self, read: impl FnOnce(&S) -> R) -> R {
        assert!(
            !self.shared.is_held_by_this_thread(),
            "`read_stale` would deadlock, because it would wait for its own caller"
        );
        let machine = self.shared.machine.lock();
        self.shared.holding(|| read(&machine))
    }

    /// The replica's latest status. `None` once it has stopped.
    pub fn status(&self) -> Option<Status> {
        self.remote.status()
    }

    /// Stops the replica, and returns once it has closed its port and its storage. Calls that are
    /// waiting get [`Error::Stopped`].
    ///
    /// # Errors
    /// The same as for [`wait_until_stopped`](Self::wait_until_stopped).
    pub fn stop(&self) -> io::Result<()> {
        self.remote.halt();
        self.wait_until_stopped()
    }

    /// Blocks for as long as the replica runs. Make this the last line of your `main`, so that the
    /// process does not live on after its replica has failed.
    ///
    /// # Errors
    /// If the replica stopped by itself, because its storage failed or the state machine panicked.
    /// The same error was logged when it happened. Inside a closure that is looking at this
    /// replica's state, the call fails with [`io::ErrorKind::Deadlock`] instead of waiting.
    pub fn wait_until_stopped(&self) -> io::Result<()> {
        if self.ending.get().is_none() && self.shared.is_held_by_this_thread() {
            let error = "the replica cannot stop before the closure that waits for it has returned";
            return Err(io::Error::new(io::ErrorKind::Deadlock, error));
        }
        match self.ending.wait() {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        }
    }
}

impl<S, T: StateMachineTransition, D> Drop for Handle<S, T, D> {
    fn drop(&mut self) {
        // If the replica failed, the error has already been logged.
        let _ = self.stop();
    }
}

impl<S, T: StateMachineTransition, D> Debug for Handle<S, T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Handle");
        fields.field("id", &self.id).field("status", &self.status()).finish_non_exhaustive()
    }
}

/// Whether we are the leader, and `id` is a learner that has not reached index `goal` yet.
fn is_behind(status: &Status, id: ReplicaID, goal: Index) -> bool {
    let Role::Leader { peers, .. } = &status.role else { return false };
    let is_learner = status.membership.learners.contains(&id);
    is_learner && peers.get(&id).is_some_and(|peer| peer.matched < goal)
}

/// Logs the panic that stopped a replica, and turns it into an error.
fn report_panic(id: ReplicaID, panic: &(dyn Any + Send)) -> io::Error {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = literal.or(formatted).unwrap_or("see stderr");
    let error = io::Error::other(format!("its state machine or storage panicked: {message}"));
    log::error!("replica {id} stopped: {error}");
    error
}
