//! A replica in a thread, and the calls that wait for it.

use crate::hosted::Hosted;
use crate::{Endpoint, Error, Remote, lock};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use little_raft::{ReadState, RejectionReason, Replica, ReplicaID, Request, Role, StateMachine};
use little_raft::{StateMachineTransition, Status, Storage, TransitionAbandonedReason};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io};

/// The settings of a replica. [`Replica::new`] explains the timeouts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The voters with which the cluster was founded; the same at all of them, and at each start.
    /// A replica that is not among them waits until the leader adds it. Default: none.
    pub founders: BTreeSet<ReplicaID>,
    /// The time between two heartbeats. Default: 100 ms.
    pub heartbeat_timeout: Duration,
    /// The least and the greatest election timeout. Default: 500 ms and 1 s.
    pub election_timeout_range: (Duration, Duration),
    /// Transitions between two snapshots, see [`Replica::with_snapshots`]. Default: 0, for none.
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
    /// When a call that begins now times out.
    pub(crate) fn deadline(&self) -> Instant {
        // `Duration::MAX` would overflow the clock.
        const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
        Instant::now() + self.call_timeout.min(CENTURY)
    }
}

/// A running replica. Any number of threads may call it at once. Dropping it stops the replica.
pub struct Handle<S, T: StateMachineTransition, D = Vec<u8>> {
    id: ReplicaID,
    config: Config,
    hosted: Arc<Mutex<Hosted<S, T>>>,
    notify_transition: Sender<()>,
    remote: Remote<T, D>,
    thread: Mutex<Option<JoinHandle<io::Result<()>>>>,
}

impl<S, T, D> Handle<S, T, D>
where
    S: StateMachine<T, D> + Send + 'static,
    T: StateMachineTransition<TransitionID: Send> + Send + Sync + 'static,
    D: Clone + Send + 'static,
{
    /// Starts a replica in a new thread, and returns when it has loaded its storage. `noop` is the
    /// transition that changes nothing, as for [`Replica::new`].
    ///
    /// # Errors
    /// If the replica cannot start, for the reasons that [`Replica::start`] lists.
    pub fn start(
        config: Config, endpoint: Endpoint<T, D>, storage: impl Storage<T, D> + 'static,
        machine: S, noop: T,
    ) -> io::Result<Self> {
        let id = endpoint.id();
        let remote = endpoint.remote();
        let recv_msg = endpoint.notifications();
        let (notify_transition, recv_transition) = bounded(1);
        let hosted = Arc::new(Mutex::new(Hosted::new(machine, noop.clone())));
        let mut replica = Replica::new(
            id,
            config.founders.iter().copied().filter(|founder| *founder != id).collect(),
            Arc::new(Mutex::new(endpoint)),
            hosted.clone(),
            noop,
            config.heartbeat_timeout,
            config.election_timeout_range,
        );
        replica = replica.with_storage(storage).with_snapshots(config.snapshot_delta);
        if !config.founders.contains(&id) {
            replica = replica.joining();
        }
        let callers = hosted.clone();
        let thread = thread::Builder::new().name(format!("replica {id}")).spawn(move || {
            let result =
                catch_unwind(AssertUnwindSafe(|| replica.start(recv_msg, recv_transition)));
            lock(&callers).release_callers();
            let panicked = || io::Error::other(format!("replica {id} has panicked: see stderr"));
            result.unwrap_or_else(|_| Err(panicked()))
        })?;
        let thread = Mutex::new(Some(thread));
        let handle = Handle { id, config, hosted, notify_transition, remote, thread };
        // A large storage may take longer to load than a call may wait.
        while let Err(error) = handle.wait_for(|_| true) {
            if error == Error::Stopped {
                handle.stop()?;
                break;
            }
        }
        Ok(handle)
    }

    /// Proposes a transition, and waits until this replica has applied it.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader. Repeat only after [definite](Error::is_definite)
    /// errors, or the transition may be applied twice.
    pub fn submit(&self, transition: impl Into<T>) -> Result<(), Error> {
        self.submit_then(transition, |_| ())
    }

    /// Like [`submit`](Self::submit), and returns what `observe` sees right after the transition,
    /// before any other one. It runs in the replica's thread, so it must be quick.
    ///
    /// # Errors
    /// Those of [`submit`](Self::submit).
    pub fn submit_then<R: Send + 'static>(
        &self, transition: impl Into<T>, observe: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        let (send_outcome, outcome) = bounded(1);
        let on_outcome = move |state: Result<&S, _>| _ = send_outcome.send(state.map(observe));
        lock(&self.hosted).submit(transition.into(), Box::new(on_outcome));
        let _ = self.notify_transition.try_send(());
        self.receive(&outcome)?.map_err(|reason| match reason {
            TransitionAbandonedReason::NotLeader => self.not_leader(),
            TransitionAbandonedReason::ConflictWithLeader => Error::Overwritten,
            TransitionAbandonedReason::OutcomeUnknown => Error::OutcomeUnknown,
        })
    }

    /// A linearizable read (thesis §6.4): `read` sees every transition that was applied anywhere
    /// before this call. The replica waits while it runs.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader. A read can always be repeated.
    pub fn read<R>(&self, read: impl FnOnce(&S) -> R) -> Result<R, Error> {
        let state = lock(&self.hosted).read();
        let _ = self.notify_transition.try_send(());
        match self.receive(&state)? {
            ReadState::Ready => Ok(self.read_stale(read)),
            ReadState::Abandoned => Err(self.not_leader()),
        }
    }

    /// Reads the local state at once, which may be behind the cluster's. This works at followers,
    /// and after the replica has stopped.
    pub fn read_stale<R>(&self, read: impl FnOnce(&S) -> R) -> R {
        read(&lock(&self.hosted).machine)
    }

    /// For a state machine with pending transitions or reads of its own: lets `queue` add some, and
    /// notifies the replica. `queue` must not change the replicated state.
    pub fn enqueue(&self, queue: impl FnOnce(&mut S)) {
        queue(&mut lock(&self.hosted).machine);
        let _ = self.notify_transition.try_send(());
    }

    /// Changes the membership to exactly these voters and learners (§6), and waits until that is
    /// committed. Add a new replica as a learner first.
    ///
    /// # Errors
    /// [`Error::NotLeader`] names the leader, and [`Error::Rejected`] has any other reason.
    pub fn change_members(
        &self, voters: impl IntoIterator<Item = ReplicaID>,
        learners: impl IntoIterator<Item = ReplicaID>,
    ) -> Result<(), Error> {
        let voters = BTreeSet::from_iter(voters);
        let learners = BTreeSet::from_iter(learners);
        self.request(Request::ChangeMembers {
            voters: voters.clone(),
            learners: learners.clone(),
        })?;
        let membership = self.wait_for(|status| !status.is_changing)?.membership;
        let is_done = membership.voters == voters && membership.learners == learners;
        if is_done { Ok(()) } else { Err(Error::OutcomeUnknown) }
    }

    /// Transfers the leadership to another voter (thesis §3.10), and waits until that one leads.
    ///
    /// # Errors
    /// Those of [`change_members`](Self::change_members). [`Error::OutcomeUnknown`] if the transfer
    /// was aborted after an election timeout, or if a third replica has taken over.
    pub fn transfer_leadership(&self, to: ReplicaID) -> Result<(), Error> {
        self.request(Request::TransferLeadership(to))?;
        let status = self.wait_for(|status| match status.role {
            Role::Leader { transferee, .. } => transferee.is_none(),
            _ => status.leader.is_some(),
        })?;
        if status.leader == Some(to) { Ok(()) } else { Err(Error::OutcomeUnknown) }
    }

    /// Waits until the replica's status fulfils a condition, and returns that status.
    ///
    /// # Errors
    /// [`Error::Timeout`] or [`Error::Stopped`].
    pub fn wait_for(&self, condition: impl Fn(&Status) -> bool) -> Result<Status, Error> {
        self.remote.wait_for(self.config.deadline(), condition)
    }

    fn request(&self, request: Request) -> Result<(), Error> {
        self.receive(&self.remote.request(request))?.map_err(|reason| match reason {
            RejectionReason::NotLeader => self.not_leader(),
            reason => Error::Rejected(reason),
        })
    }

    fn receive<R>(&self, outcome: &Receiver<R>) -> Result<R, Error> {
        outcome.recv_deadline(self.config.deadline()).map_err(|error| match error {
            RecvTimeoutError::Timeout => Error::Timeout,
            RecvTimeoutError::Disconnected => Error::Stopped,
        })
    }

    fn not_leader(&self) -> Error {
        // During a transfer, this replica is still the leader, but no use to the caller.
        Error::NotLeader { leader: self.remote.leader().filter(|leader| *leader != self.id) }
    }
}

impl<S, T: StateMachineTransition, D> Handle<S, T, D> {
    /// The id of the replica.
    pub fn id(&self) -> ReplicaID {
        self.id
    }

    /// The replica's latest status. `None` when it has stopped.
    pub fn status(&self) -> Option<Status> {
        self.remote.status()
    }

    /// Stops the replica, and returns when its thread has ended and its endpoint is closed. Calls
    /// that wait get [`Error::Stopped`].
    ///
    /// # Errors
    /// Once: the error or the panic with which the replica had stopped by itself.
    pub fn stop(&self) -> io::Result<()> {
        self.remote.halt();
        let mut thread = lock(&self.thread);
        let Some(thread) = thread.take() else { return Ok(()) };
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the storage panicked when dropped")))
    }
}

impl<S, T: StateMachineTransition, D> Drop for Handle<S, T, D> {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            log::error!("replica {} had stopped: {error}", self.id);
        }
    }
}

impl<S, T: StateMachineTransition, D> fmt::Debug for Handle<S, T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Handle");
        fields.field("id", &self.id).field("status", &self.status()).finish_non_exhaustive()
    }
}
