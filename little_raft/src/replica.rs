//! The blocking loop that drives the protocol. This is the only module with threads, mutexes,
//! clocks or channels.
//!
//! Each iteration collects all messages, transitions and reads that have arrived, persists the
//! result with a single write, and applies whatever is committed. A busier replica therefore does
//! more work per iteration rather than more fsyncs. Everything happens on one thread, so applying a
//! long backlog could hold up the heartbeats and cost us the leadership. To prevent that, we apply
//! in short time slices, and go around the loop between them.

use crate::TransitionAbandonedReason::{ConflictWithLeader, NotLeader, OutcomeUnknown};
use crate::TransitionState::{self, Abandoned, Applied, Committed, Queued};
use crate::{Cluster, LogId, Role, StateMachine, StateMachineTransition as Transition, Storage};
use crate::{log::Log, raft::Raft, raft::ReadIndex};
use crossbeam_channel::{Receiver, Select, TryRecvError, bounded, never};
use std::{collections::BTreeMap, mem::take, ops::RangeBounds, time::Duration, time::Instant};
use std::{io::Error, io::Result, sync::Arc, sync::Mutex, sync::MutexGuard, thread};

/// Identifies a replica in its cluster.
pub type ReplicaID = usize;

/// We divide the heartbeat timeout into this many time slices, and attend to the network after
/// each. So a long backlog delays a heartbeat by a quarter of its timeout at most.
const SLICES_PER_HEARTBEAT: u32 = 4;

/// Runs one replica, keeping your state machine in sync with those of the other replicas.
///
/// ```no_run
/// # use little_raft::*;
/// # use std::{sync::{Arc, Mutex}, thread, time::Duration};
/// # fn example<S, T, C>(cluster: C, state_machine: S, noop: T, storage: impl Storage<T> + 'static)
/// # where
/// #     S: StateMachine<T> + Send + 'static,
/// #     T: StateMachineTransition<TransitionID: Send> + Send + Sync + 'static,
/// #     C: Cluster<T> + Send + 'static,
/// # {
/// let cluster = Arc::new(Mutex::new(cluster));
/// let state_machine = Arc::new(Mutex::new(state_machine));
/// let heartbeat = Duration::from_millis(100);
/// let election = (Duration::from_millis(500), Duration::from_millis(1000));
/// // This is replica 1, and the others are 2 and 3.
/// let mut replica =
///     Replica::new(1, vec![2, 3], cluster, state_machine, noop, heartbeat, election)
///         .with_storage(storage)
///         .with_snapshots(10_000);
///
/// let (notify_messages, recv_msg) = crossbeam_channel::bounded(1);
/// let (notify_transitions, recv_transition) = crossbeam_channel::bounded(1);
/// thread::spawn(move || {
///     // Without its replica, this process should not go on.
///     if let Err(error) = replica.start(recv_msg, recv_transition) {
///         eprintln!("replica 1 has failed: {error}");
///         std::process::exit(1);
///     }
/// });
/// # }
/// ```
pub struct Replica<S, T: Transition, C, D = Vec<u8>> {
    raft: Raft<T, D>,
    cluster: Arc<Mutex<C>>,
    state_machine: Arc<Mutex<S>>,
    storage: Option<Box<dyn Storage<T, D>>>,
    snapshot_delta: usize,
    began: Instant,
    /// The transitions that were proposed here and are neither applied nor abandoned yet, by entry.
    proposals: BTreeMap<LogId, Arc<Vec<T>>>,
    /// The reads that were started here and are still waiting for an answer.
    reads: BTreeMap<ReadIndex, Vec<T::TransitionID>>,
    /// How many transitions have been applied since the last snapshot.
    since_snapshot: usize,
    /// How many transitions of the next entry have been applied already.
    applied_in_entry: usize,
    /// Tells `apply` when to pause: a timer thread puts a message into this channel when the time
    /// slice is over. `apply` checks before every transition, and looking at a channel is far
    /// cheaper than reading the clock.
    ///
    /// `run` sets a new alarm for each slice. A repeating one won't do, because the `timer` crate
    /// follows the wall clock: it would fall silent when that clock is set back, and fire once for
    /// every skipped slice when it is set ahead.
    alarm: Receiver<()>,
}

impl<S: StateMachine<T, D>, T: Transition, C: Cluster<T, D>, D: Clone> Replica<S, T, C, D> {
    /// Creates a replica that keeps its log in memory.
    ///
    /// * `id` identifies this replica in the cluster.
    /// * `peer_ids` are the other replicas of a new cluster. On later starts, the members come from
    ///   the storage instead. To add a replica to an existing cluster, see
    ///   [`joining`](Self::joining).
    /// * `noop_transition` is applied whenever a leader is elected. It must not change anything.
    /// * `heartbeat_timeout` is the interval between the leader's heartbeats. It must be longer
    ///   than it takes to deliver a message.
    /// * The last argument is the range of the election timeout: the shortest and the longest time
    ///   that a replica goes without a leader before it campaigns. A few heartbeat timeouts is a
    ///   good choice.
    pub fn new(
        id: ReplicaID, peer_ids: Vec<ReplicaID>, cluster: Arc<Mutex<C>>,
        state_machine: Arc<Mutex<S>>, noop_transition: T, heartbeat_timeout: Duration,
        (shortest, longest): (Duration, Duration),
    ) -> Self {
        let voters = peer_ids.into_iter().chain([id]).collect();
        let range = shortest..=longest;
        Replica {
            raft: Raft::new(id, voters, noop_transition, heartbeat_timeout, range, rand::random()),
            cluster,
            state_machine,
            storage: None,
            snapshot_delta: usize::MAX,
            began: Instant::now(),
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            since_snapshot: 0,
            applied_in_entry: 0,
            alarm: never(),
        }
    }

    /// Persists everything that this replica must remember after a crash. Without a storage, a
    /// replica that has stopped must not be started again under the same id.
    pub fn with_storage(mut self, storage: impl Storage<T, D> + 'static) -> Self {
        self.storage = Some(Box::new(storage));
        self
    }

    /// Takes a snapshot after every `snapshot_delta` transitions, and compacts the log up to the
    /// previous snapshot. If you pass 0 or don't call this, the replica takes no snapshots and its
    /// log keeps growing. The state machine must implement [`StateMachine::create_snapshot`] and
    /// [`StateMachine::set_snapshot`].
    ///
    /// A replica that needs a snapshot must receive it before the leader has taken two more.
    /// Otherwise it never catches up, so do not choose a small number if the state is large.
    pub fn with_snapshots(mut self, snapshot_delta: usize) -> Self {
        self.snapshot_delta = if snapshot_delta == 0 { usize::MAX } else { snapshot_delta };
        self
    }

    /// Marks this replica as joining an existing cluster. It waits until the leader adds it; see
    /// [`Request::ChangeMembers`](crate::Request::ChangeMembers). It is fine to keep calling this
    /// on later starts.
    ///
    /// Don't forget this call. Without it, the replica founds a cluster of its own. If you then add
    /// it to the real cluster, the two logs can get mixed up, and you lose data.
    pub fn joining(mut self) -> Self {
        // A replica that knows of no voters never campaigns.
        self.raft.log = Log::new(LogId::default(), Arc::default(), None);
        self
    }

    /// Runs the replica on the current thread until [`Cluster::halt`] returns true. You can only
    /// call this once.
    ///
    /// Send a notification to `recv_msg` when the cluster has messages, hints or requests, and to
    /// `recv_transition` when the state machine has transitions or reads. One notification is
    /// enough for any number of them, so use channels of capacity one and `try_send`.
    ///
    /// # Errors
    /// The replica stops, logs the error and returns it in these cases:
    ///
    /// * The storage fails.
    /// * What the storage returned is inconsistent, or older than the state machine.
    /// * A thread panicked while it held the mutex of the cluster or the state machine.
    /// * The timeouts do not satisfy 0 < heartbeat < shortest ≤ longest election timeout.
    /// * The replica has been started before.
    pub fn start(&mut self, recv_msg: Receiver<()>, recv_transition: Receiver<()>) -> Result<()> {
        let result = self.load().and_then(|()| self.run(recv_msg, recv_transition));
        result.inspect_err(|error| log::error!("replica {} stopped: {error}", self.raft.id))
    }

    /// The main loop: waits for work, handles everything that has arrived, persists once, and
    /// applies.
    ///
    /// Time slices follow one another whether or not there is anything to apply. This loop knows
    /// the end of the current slice as `slice_ends_at`, while `apply` learns of it from `alarm`.
    /// When a slice is over, we renew both just before we apply again.
    ///
    /// We wait for a notification, the protocol's next deadline or the end of the slice, whichever
    /// comes first. So we don't sleep on a backlog: `apply` only leaves entries behind when the
    /// slice is over, and then the wait returns at once.
    ///
    /// `Select` spins for a few microseconds before it sleeps, so we call `yield_now` first, in
    /// case the thread that picks up our messages is waiting for this core.
    fn run(&mut self, mut messages: Receiver<()>, mut transitions: Receiver<()>) -> Result<()> {
        let slice = self.raft.heartbeat_timeout / SLICES_PER_HEARTBEAT;
        let delay = chrono::Duration::from_std(slice).map_err(Error::other)?;
        let timer = timer::Timer::new();
        let mut slice_ends_at = Duration::ZERO;
        while !lock(&self.cluster)?.halt() {
            if messages.is_empty() && transitions.is_empty() {
                thread::yield_now();
                let mut select = Select::new();
                select.recv(&messages);
                select.recv(&transitions);
                let _ = select.ready_deadline(self.began + self.raft.deadline().min(slice_ends_at));
            }
            let woken_at = self.began.elapsed();
            let earlier_leader = self.raft.leader;
            if take_notifications(&mut messages) {
                self.receive(&mut *lock(&self.cluster.clone())?, woken_at);
            }
            if take_notifications(&mut transitions) {
                self.propose(&mut *lock(&self.state_machine.clone())?);
            }
            self.send_and_persist()?;
            if self.raft.leader != earlier_leader {
                lock(&self.cluster)?.register_leader(self.raft.leader);
            }
            if self.began.elapsed() >= slice_ends_at {
                slice_ends_at = self.began.elapsed() + slice;
                let (ring, alarm) = bounded(1);
                timer.schedule_with_delay(delay, move || _ = ring.try_send(())).ignore();
                self.alarm = alarm;
            }
            self.update_state_machine(&mut *lock(&self.state_machine.clone())?);
            lock(&self.cluster)?.register_status(self.raft.status());
            let took = self.began.elapsed() - woken_at;
            if took > self.raft.heartbeat_timeout {
                log::warn!("a slow disk, method or mutex delayed heartbeats by {took:?}");
            }
        }
        Ok(())
    }

    /// Checks the timeouts, and resumes from what the storage and the state machine already hold.
    fn load(&mut self) -> Result<()> {
        let Raft { heartbeat_timeout: heartbeat, election_timeout: election, .. } = &self.raft;
        if heartbeat.is_zero() || heartbeat >= election.start() || election.is_empty() {
            return Err(Error::other("timeouts must satisfy 0 < heartbeat < election"));
        } else if self.raft.now > Duration::ZERO {
            // The protocol's clock stays at zero until the first call sets it, just below.
            return Err(Error::other("a replica can be started only once"));
        }
        self.raft.now = self.began.elapsed();
        let stored = self.storage.as_mut().map_or(Ok(None), |storage| storage.load())?;
        let mut state_machine = lock(&self.state_machine)?;
        self.raft.load(stored, state_machine.get_applied_index())?;
        let membership = self.raft.log.membership().clone();
        let is_new_cluster = self.raft.log.last().index == 0 && !membership.voters.is_empty();
        if is_new_cluster && let Some(mut snapshot) = state_machine.get_snapshot() {
            // We treat the initial state as an entry from term 0. Its index must be at least 1, or
            // the leader would never send it to a replica that joins later.
            snapshot.last_included_term = 0;
            snapshot.last_included_index = snapshot.last_included_index.max(1);
            self.raft.install(snapshot, membership);
        }
        Ok(())
    }

    /// Passes the cluster's messages, hints and requests to the protocol.
    fn receive(&mut self, cluster: &mut C, now: Duration) {
        self.raft.now = now;
        for message in cluster.receive_messages() {
            self.raft.step(message);
        }
        for hint in cluster.get_pending_hints() {
            self.raft.hint(hint);
        }
        for request in cluster.get_pending_requests() {
            cluster.register_request_result(self.raft.request(request));
        }
    }

    /// Passes the state machine's pending transitions and reads to the protocol.
    fn propose(&mut self, state_machine: &mut S) {
        let mut transitions = state_machine.get_pending_transitions().into_iter();
        while transitions.len() > 0 {
            let batch = Arc::new(Vec::from_iter(transitions.by_ref().take(self.raft.max_batch)));
            if let Some(id) = self.raft.propose(batch.clone()) {
                Self::register(state_machine, &batch, Queued);
                self.proposals.insert(id, batch);
            } else {
                Self::register(state_machine, &batch, Abandoned(NotLeader));
            }
        }
        // Only a message that we send after a read has started may confirm the read. We don't need
        // a fresh clock reading to ensure that: the read is stamped with `raft.now`, confirming it
        // takes a strictly later `sent_at`, and no message so far is later than `raft.now`.
        for id in state_machine.get_pending_reads() {
            self.reads.entry(self.raft.read_index()).or_default().push(id);
        }
    }

    /// Sends the messages that need not wait for the disk, persists the update, and sends the rest.
    fn send_and_persist(&mut self) -> Result<()> {
        // We read the clock again, because only a message that is newer than a read confirms it.
        self.raft.now = self.began.elapsed();
        self.raft.tick();
        for message in self.raft.before_persist.drain(..) {
            lock(&self.cluster)?.send_message(message.to_id, message);
        }
        if let Some((storage, update)) = self.storage.as_mut().zip(self.raft.take_update()) {
            storage.persist(update)?;
        }
        for message in self.raft.after_persist.drain(..) {
            lock(&self.cluster)?.send_message(message.to_id, message);
        }
        self.raft.persisted(self.raft.log.last().index);
        Ok(())
    }

    /// Brings the state machine up to date, answers its reads, and takes its snapshots.
    fn update_state_machine(&mut self, state_machine: &mut S) {
        if let Some(snapshot) = self.raft.take_restore() {
            self.applied_in_entry = 0;
            self.abandon(..=snapshot.last(), Abandoned(OutcomeUnknown), state_machine);
            state_machine.set_snapshot(snapshot);
        }
        self.apply(state_machine);
        if self.raft.next_to_apply().is_none() && matches!(self.raft.role, Role::Candidate { .. }) {
            // We have applied all that we know to be committed, so only a leader could settle the
            // remaining proposals. Being a candidate means that we have given up waiting for one.
            self.abandon(.., Abandoned(OutcomeUnknown), state_machine);
        }
        // Reads become ready in order, so we can stop at the first one that has to wait.
        while let Some(reads) = self.reads.first_entry() {
            let Some(state) = self.raft.read_state(*reads.key()) else { break };
            for id in reads.remove() {
                state_machine.register_read_state(id, state);
            }
        }
        if let Some(snapshot) = state_machine.get_finished_snapshot() {
            self.raft.compact(snapshot);
        }
    }

    /// Applies committed entries, but pauses when the slice is over, even in the middle of an
    /// entry, so that heartbeats leave on time.
    fn apply(&mut self, state_machine: &mut S) {
        while let Some(entry) = self.raft.next_to_apply() {
            for transition in &entry.transitions[self.applied_in_entry..] {
                if !self.alarm.is_empty() {
                    return;
                }
                state_machine.register_transition_state(transition.get_id(), Committed);
                state_machine.apply_borrowed(transition);
                state_machine.register_transition_state(transition.get_id(), Applied);
                self.applied_in_entry += 1;
            }
            self.since_snapshot += take(&mut self.applied_in_entry);
            let last = self.raft.entry_applied();
            state_machine.register_applied_index(last.index, last.term);
            self.proposals.remove(&last);
            // Ids are ordered by term and then by index, so they only grow along a log. Any
            // proposal with a smaller id than this entry must have been replaced by another leader.
            self.abandon(..last, Abandoned(ConflictWithLeader), state_machine);
            // A snapshot must not contain half an entry, so we only take one between entries.
            if self.since_snapshot >= self.snapshot_delta {
                self.since_snapshot = 0;
                self.raft.compact(state_machine.create_snapshot(last.index, last.term));
            }
        }
    }

    /// Gives up on all proposals in `range`, and reports them as `state`.
    fn abandon(&mut self, range: impl RangeBounds<LogId>, state: TransitionState, machine: &mut S) {
        for (_, transitions) in self.proposals.extract_if(range, |_, _| true) {
            Self::register(machine, &transitions, state.clone());
        }
    }

    /// Reports the same state for each of these transitions.
    fn register(state_machine: &mut S, transitions: &[T], state: TransitionState) {
        for transition in transitions {
            state_machine.register_transition_state(transition.get_id(), state.clone());
        }
    }
}

/// Drains the notifications from a channel, and returns whether there were any.
fn take_notifications(channel: &mut Receiver<()>) -> bool {
    let first = channel.try_recv();
    if first == Err(TryRecvError::Disconnected) {
        // A disconnected channel is always ready, which would make the loop spin.
        *channel = never();
    }
    // We only take those that are there now, or a busy sender could keep us here forever.
    let others = channel.try_iter().take(channel.len()).count();
    // Even if the channel was empty at first, we may have taken one that arrived just afterwards.
    first.is_ok() || others > 0
}

/// Locks one of the user's mutexes. A poisoned mutex is an error, because the thread that panicked
/// may have left the data half updated.
///
/// The guard borrows `mutex`, so a caller that also needs `&mut self` passes a clone of the `Arc`.
fn lock<M>(mutex: &Mutex<M>) -> Result<MutexGuard<'_, M>> {
    mutex.lock().map_err(|_| Error::other("a thread panicked while it held a replica's mutex"))
}
