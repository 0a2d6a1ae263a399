//! The part of a state machine that keeps track of its callers.

use super::USUAL_ELECTION;
use super::call_tracker::CallTracker;
use super::wire::encode_transition;
use crate::api::config::Config;
use crate::api::error::Error;
use crate::api::leadership::Leadership;
use crate::api::pending::{Pending, Wakers};
use crate::protocol::encodings::Proposed;
use crate::protocol::message::TermLeader;
use crate::util::ticker::{self, TICK, Timed};
use crossbeam_channel::Receiver;
use little_raft::{ReadState, Role, StateMachineTransition, Status};
use little_raft::{TransitionAbandonedReason, TransitionState};
use little_raft_codec::{decode_and_compare, is_compact};
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Takes requests of type `R` from any thread, gets each into the log at most once, and gives its
/// caller an answer of type `A`, or an [`Error`] with [advice](Error::advice).
///
/// Keep it in your [`StateMachine`](little_raft::StateMachine), and connect the two with
/// [`delegate_to_callers!`](crate::delegate_to_callers). Give a clone to whoever has requests.
///
/// ```
/// use little_raft::StateMachine;
/// use little_raft_cluster::delegate_to_callers;
/// use little_raft_cluster::endpoint::{Attempt, Callers};
/// use little_raft_cluster::transport::ChannelNetwork;
/// use std::sync::{Arc, Mutex};
/// use std::time::Duration;
///
/// struct Counter {
///     sum: i64,
///     callers: Callers<i64, i64>,
/// }
///
/// impl StateMachine<Attempt<i64>> for Counter {
///     delegate_to_callers!(i64, self.callers, |amount| {
///         self.sum = self.sum.saturating_add(amount);
///         self.sum
///     });
/// }
///
/// let network = ChannelNetwork::default();
/// let start = |id| {
///     let callers = Callers::default();
///     let counter = Arc::new(Mutex::new(Counter { sum: 0, callers: callers.clone() }));
///     let endpoint = network.endpoint(id).with_callers(&callers);
///     let (recv_msg, recv_transition) = (endpoint.notifications(), callers.notifications());
///     let heartbeat = Duration::from_millis(100);
///     let replica = endpoint.into_replica([1, 2], counter.clone(), Attempt::NOOP, heartbeat);
///     std::thread::spawn(move || replica.start(recv_msg, recv_transition));
///     (callers, counter)
/// };
/// let (first, _) = start(1);
/// let (second, counter) = start(2);
///
/// assert_eq!(first.submit(5).wait()?, 5);
/// second.read_barrier().wait()?;
/// assert_eq!(counter.lock().unwrap().sum, 5);
/// # Ok::<(), little_raft_cluster::Error>(())
/// ```
///
/// Never wait for a call while you hold the state machine's lock, because the replica needs it.
///
/// # When the leader changes
/// A request that the old leader has lost goes to the new leader by itself. That is wrong for a decision
/// that only a leader may make, so use [`submit_as_leader`](Self::submit_as_leader) for those.
///
/// Calls don't wait for their full timeout if a follower has given up on its leader and finds no
/// other, if a leader hears from no quorum, or if this replica is stuck. They end after one more
/// election timeout: with [`Error::OutcomeUnknown`] if a leader may have received them, and
/// otherwise with [`Error::Timeout`].
///
/// # With a `Cluster` of your own
/// Call [`register_status`](Self::register_status) from it. Calls then work at the leader, and fail
/// with [`Error::NotLeader`] elsewhere.
pub struct Callers<R, A> {
    pub(crate) tracker: Arc<SharedCallTracker>,
    types: PhantomData<fn(R) -> A>,
}

/// Implements the six methods of a [`StateMachine`](little_raft::StateMachine) that its [`Callers`]
/// need, so that you cannot forget one.
///
/// Use it inside your `impl StateMachine`. Pass the type of your requests, the field with the
/// `Callers`, and a closure that applies a request to your state and returns the answer, as in the
/// example of [`Callers`].
///
/// If your state is on a disk of its own, save it in `after_entry`. That closure takes the place of
/// your [`register_applied_index`](little_raft::StateMachine::register_applied_index), and runs
/// before the entry's callers get their answers:
///
/// ```
/// use little_raft::StateMachine;
/// use little_raft_cluster::delegate_to_callers;
/// use little_raft_cluster::endpoint::{Attempt, Callers};
///
/// struct Journal {
///     lines: Vec<String>,
///     callers: Callers<String, ()>,
/// }
/// # impl Journal { fn save(&mut self, _index: usize) {} }
///
/// impl StateMachine<Attempt<String>> for Journal {
///     delegate_to_callers!(
///         String,
///         self.callers,
///         |line| self.lines.push(line),
///         after_entry: |index, _term| self.save(index),
///     );
/// }
/// ```
///
/// To add code to any of the other methods, write all six by hand. Each calls the method of
/// `Callers` that has the same name.
#[macro_export]
macro_rules! delegate_to_callers {
    // Macros are hygienic, so the closures can only use a `self` that the user has written. So we
    // capture `self` as `$this` from the path of the field.
    (
        $request:ty, $this:ident $(. $field:tt)+, $apply:expr
        $(, after_entry: $after_entry:expr)? $(,)?
    ) => {
        fn apply_transition(&mut $this, attempt: $crate::endpoint::Attempt<$request>) {
            $this$(.$field)+.apply_transition(attempt, $apply);
        }

        fn get_pending_transitions(
            &mut $this,
        ) -> ::std::vec::Vec<$crate::endpoint::Attempt<$request>> {
            $this$(.$field)+.get_pending_transitions()
        }

        fn register_transition_state(&mut $this, id: u64, state: $crate::TransitionState) {
            $this$(.$field)+.register_transition_state(id, state);
        }

        fn register_applied_index(&mut $this, index: usize, term: usize) {
            $({
                let after_entry: &mut dyn FnMut(usize, usize) = &mut $after_entry;
                after_entry(index, term);
            })?
            $this$(.$field)+.register_applied_index(index, term);
        }

        fn get_pending_reads(&mut $this) -> ::std::vec::Vec<u64> {
            $this$(.$field)+.get_pending_reads()
        }

        fn register_read_state(&mut $this, id: u64, state: $crate::ReadState) {
            $this$(.$field)+.register_read_state(id, state);
        }
    };
}

/// The transition of a state machine with [`Callers`]: a request, and who waits for its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt<R> {
    /// Matches the answer to its caller. 0 if nobody waits for the answer.
    id: u64,
    /// `None` in a no-op, and in the place of a request that the leader cannot read.
    request: Option<R>,
}

impl<R> Attempt<R> {
    /// The no-op to pass to [`Replica::new`](little_raft::Replica::new). Your state never sees it.
    pub const NOOP: Attempt<R> = Attempt { id: 0, request: None };
}

/// A request whose answer nobody waits for.
impl<R> From<R> for Attempt<R> {
    fn from(request: R) -> Attempt<R> {
        Attempt { id: 0, request: Some(request) }
    }
}

impl<R: Clone + fmt::Debug> StateMachineTransition for Attempt<R> {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

impl<R, A> Callers<R, A> {
    /// Calls time out after `timeout`, and fail with [`Error::Busy`] while `max_pending_bytes` of them
    /// wait. The [defaults](Self::default) are 10 s and 64 MiB.
    ///
    /// # Panics
    /// If the thread that times out the calls of this process cannot be started.
    pub fn with_limits(timeout: Duration, max_pending_bytes: usize) -> Self {
        Self::new(&Config { call_timeout: timeout, max_pending_bytes, ..Config::new([""; 0]) })
    }

    fn new(config: &Config) -> Self {
        // With the highest bit clear, the IDs never wrap around to 0.
        let next_id = AtomicU64::new((system::random() >> 1) + 1);
        let tracker = Arc::new(SharedCallTracker {
            tracker: Mutex::new(CallTracker::new(config)),
            next_id,
            has_unsettled: AtomicBool::new(false),
            is_gate_open: AtomicBool::new(false),
        });
        ticker::register(Arc::downgrade(&tracker) as _).expect("a thread for timeouts");
        Callers { tracker, types: PhantomData }
    }

    /// Returns the channel to pass as `recv_transition` to
    /// [`Replica::start`](little_raft::Replica::start). Call this once for each start, and keep no
    /// clone of the receiver, because we detect that the replica has stopped when the receiver is
    /// dropped.
    pub fn notifications(&self) -> Receiver<()> {
        let (_, notifications) = self.tracker.with(|tracker, wakers| tracker.open(wakers));
        notifications
    }

    /// Resolves once this replica has applied every write that was done anywhere before this call.
    /// Whatever you then read from your state machine is linearizable (thesis §6.4).
    ///
    /// # Errors
    /// As for [`submit`](Self::submit), but the outcome is never unknown.
    pub fn read_barrier(&self) -> Pending<()> {
        let read = self.tracker.with(|tracker, wakers| tracker.read(system::now(), wakers));
        read.unwrap_or_else(Pending::failed)
    }

    /// Resolves once this replica leads, and has applied all that earlier leaders committed. There is
    /// no timeout.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn wait_for_leadership(&self) -> Pending<Leadership> {
        self.tracker.with(|tracker, _| tracker.leaderships().wait())
    }

    /// What [`wait_for_leadership`](Self::wait_for_leadership) would return right now, if anything.
    pub fn leadership(&self) -> Option<Leadership> {
        self.tracker.with(|tracker, _| tracker.leaderships().current())
    }

    /// Call this from the `StateMachine` method of the same name.
    pub fn register_transition_state(&self, _id: u64, state: TransitionState) {
        let is_appended = match state {
            TransitionState::Queued => true,
            TransitionState::Abandoned(TransitionAbandonedReason::NotLeader) => false,
            // We can ignore the other states, because we learn a request's outcome by applying the
            // log.
            _ => return,
        };
        self.tracker.with(|tracker, _| tracker.on_batch(is_appended));
    }

    /// Call this from the `StateMachine` method of the same name. It releases the answers to the
    /// entry's requests.
    pub fn register_applied_index(&self, index: usize, term: usize) {
        self.tracker.with(|tracker, wakers| tracker.on_applied_entry(index, term, wakers));
    }

    /// Call this from the `StateMachine` method of the same name.
    pub fn get_pending_reads(&self) -> Vec<u64> {
        Vec::from_iter(self.tracker.with(|tracker, _| tracker.next_read(system::now())))
    }

    /// Call this from the `StateMachine` method of the same name.
    pub fn register_read_state(&self, id: u64, state: ReadState) {
        self.tracker.with(|tracker, wakers| tracker.on_read(id, state, wakers));
    }

    /// Call this from the `Cluster` method of the same name, unless you use an
    /// [`Endpoint`](super::Endpoint).
    pub fn register_status(&self, status: &Status) {
        self.tracker.with(|tracker, wakers| {
            if let Some(leader) = status.leader {
                let is_leader = matches!(status.role, Role::Leader { .. });
                tracker.on_leader(TermLeader { term: status.term, leader }, is_leader);
            }
            tracker.on_status(status, USUAL_ELECTION, system::now(), wakers);
        });
    }
}

impl<R: Serialize + DeserializeOwned + 'static, A: Send + 'static> Callers<R, A> {
    /// Begins a write, and returns at once. [`wait`](Pending::wait) for the answer, or `.await` it.
    /// The requests of one replica are applied in the order in which they were submitted. Every replica
    /// applies a decoded copy, which lacks any fields that serde skips.
    ///
    /// # Errors
    /// * [`Error::Invalid`] if the request fails [`check_transition`](super::check_transition), or
    ///   the leader's program cannot read it.
    /// * [`Error::Busy`], [`Error::Timeout`], [`Error::NotLeader`] or [`Error::Stopped`] if it has had
    ///   no effect, and you may repeat it.
    /// * [`Error::OutcomeUnknown`] if it may have been applied, or may still be. Only repeat it if
    ///   your state recognizes repeats (thesis §6.3).
    pub fn submit(&self, request: R) -> Pending<A> {
        self.write(request, None)
    }

    /// Like [`submit`](Self::submit), but the request enters the log in the term of `leadership` or
    /// never. So it is never applied after any request of a later leader.
    ///
    /// # Errors
    /// As for `submit`, or [`Error::LeadershipEnded`]. If a leader that is cut off has appended the
    /// request, its successor may have it, so the outcome is unknown until the leader is back.
    pub fn submit_as_leader(&self, leadership: &Leadership, request: R) -> Pending<A> {
        self.write(request, Some(leadership))
    }

    fn write(&self, request: R, leadership: Option<&Leadership>) -> Pending<A> {
        let id = self.tracker.next_id.fetch_add(1, Relaxed);
        let attempt = Attempt { id, request: Some(request) };
        let write = match encode_transition(&attempt, self.tracker.is_gate_open.load(Relaxed)) {
            Ok(mut bytes) => {
                // Append the ID, so that the leader can answer even if it cannot decode the
                // request.
                bytes.extend(id.to_le_bytes());
                self.tracker.with(|tracker, wakers| {
                    tracker.write(bytes.into(), leadership, system::now(), wakers)
                })
            }
            Err(error) => Err(Error::Invalid(format!("the request cannot be stored: {error}"))),
        };
        write.unwrap_or_else(Pending::failed).with_outcome()
    }

    /// Call this from the `StateMachine` method of the same name. `apply` changes your state, and
    /// returns the answer. It runs at every replica, wherever the caller waits.
    pub fn apply_transition(&self, attempt: Attempt<R>, apply: impl FnOnce(R) -> A) {
        // Fast path: no caller here is waiting. The flag cannot be out of date, because only this
        // thread sends requests to the leader.
        if !self.tracker.has_unsettled.load(Relaxed) {
            return drop(attempt.request.map(apply));
        }
        let began = system::now();
        let answer = attempt.request.map(apply);
        let time = system::now() - began;
        let outcome = || match answer {
            Some(answer) => Ok(Box::new(answer) as _),
            None => Err(Error::Invalid("the leader cannot read the request: upgrade it".into())),
        };
        self.tracker.with(|tracker, _| tracker.on_applied_request(attempt.id, time, outcome));
    }

    /// Call this from the `StateMachine` method of the same name, and return all that it gives you, in
    /// order. You may put [attempts of your own](Attempt::from) in front, such as one with the
    /// leader's time.
    pub fn get_pending_transitions(&self) -> Vec<Attempt<R>> {
        let batch = self.tracker.with(|tracker, wakers| tracker.next_batch(system::now(), wakers));
        let mut attempts = Vec::new();
        let mut requests = VecDeque::new();
        for command in batch.iter().flat_map(|proposal| proposal.commands()) {
            let Some((bytes, id)) = command.split_last_chunk() else { continue };
            let id = u64::from_le_bytes(*id);
            let unreadable = (Attempt { id, request: None }, false);
            let (attempt, is_unchanged) = decode_and_compare(bytes, &[]).unwrap_or(unreadable);
            attempts.push(attempt);
            // A follower with an old membership may send the compact format although a member still
            // runs release 0.4, which cannot read it. We drop such bytes, so that the request is
            // encoded again.
            let suits_all = !is_compact(bytes) || self.tracker.is_gate_open.load(Relaxed);
            requests.extend((is_unchanged && suits_all).then(|| (id, command.slice_ref(bytes))));
        }
        let id_of = |it: &dyn Any| it.downcast_ref::<Attempt<R>>().map(|attempt| attempt.id);
        self.tracker.with(|tracker, _| tracker.on_proposed(Proposed { requests, id_of }));
        attempts
    }
}

impl<R, A> Default for Callers<R, A> {
    fn default() -> Self {
        Self::new(&Config::new([""; 0]))
    }
}

impl<R, A> Clone for Callers<R, A> {
    fn clone(&self) -> Self {
        Callers { tracker: self.tracker.clone(), types: PhantomData }
    }
}

impl<R, A> fmt::Debug for Callers<R, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Callers").finish_non_exhaustive()
    }
}

pub(crate) struct SharedCallTracker {
    tracker: Mutex<CallTracker>,
    next_id: AtomicU64,
    /// Whether we have sent any request that we have not applied yet, copied from
    /// `CallTracker::has_unsettled`. While it is false, `apply_transition` can skip the lock and
    /// the clock.
    has_unsettled: AtomicBool,
    /// Whether all members can read the compact format.
    pub(super) is_gate_open: AtomicBool,
}

impl SharedCallTracker {
    /// Runs `use_it` under the tracker's lock. We only wake the callers after the lock is released,
    /// because a waker runs the user's code.
    pub(crate) fn with<V>(&self, use_it: impl FnOnce(&mut CallTracker, &mut Wakers) -> V) -> V {
        let mut wakers = Wakers::default();
        let mut tracker = self.tracker.lock();
        let result = use_it(&mut tracker, &mut wakers);
        self.has_unsettled.store(tracker.has_unsettled(), Relaxed);
        result
    }
}

impl Timed for SharedCallTracker {
    fn tick(&self, now: Instant) -> Duration {
        self.with(|tracker, wakers| tracker.tick(now, wakers));
        TICK
    }

    fn is_stuck(&self, _: Instant) -> bool {
        false
    }

    fn warn_stuck(&self) {}
}
