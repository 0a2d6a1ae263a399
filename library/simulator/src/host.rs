//! What a simulated [`Replica`](little_raft::Replica) gets as its cluster, state machine and
//! storage. The host hands out the inputs of an iteration, and records what the replica does.

use little_raft::{
    Body, Cluster, Hint, LogId, LogUpdate, Message, ReadState, RejectionReason, ReplicaID, Request,
    Snapshot, StateMachine, StateMachineTransition, Status, Storage, TransitionState,
};
use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

/// The data of a snapshot. When the replica asks for one, the real state machine has not seen the
/// iteration yet, so the data is filled in when we replay that call.
pub(crate) type Lazy<D> = Arc<OnceLock<D>>;

/// A call that the replica has made.
pub(crate) enum Call<T: StateMachineTransition, D> {
    Send(ReplicaID, Message<T, Lazy<D>>),
    RequestResult(Result<(), RejectionReason>),
    Leader(Option<ReplicaID>),
    Status,
    Persist(LogUpdate<T, Lazy<D>>),
    Report(T::TransitionID, TransitionState),
    Apply(T),
    AppliedIndex(LogId),
    CreateSnapshot(LogId, Lazy<D>),
    SetSnapshot(Snapshot<Lazy<D>>),
    GetFinishedSnapshot,
    Answer(T::TransitionID, ReadState),
    /// Not a call: the time slice ended at this point.
    SliceEnds,
}

pub(crate) struct Host<T: StateMachineTransition, D> {
    pub(crate) messages: Vec<Message<T, Lazy<D>>>,
    pub(crate) hints: Vec<Hint>,
    pub(crate) requests: Vec<Request>,
    pub(crate) transitions: Vec<T>,
    pub(crate) reads: Vec<T::TransitionID>,
    pub(crate) finished_snapshot: Option<Snapshot<Lazy<D>>>,
    pub(crate) stored: Option<LogUpdate<T, Lazy<D>>>,
    pub(crate) initial_state: Option<Snapshot<Lazy<D>>>,
    pub(crate) applied_index: usize,
    pub(crate) alarm: Arc<AtomicBool>,
    /// The time slice ends after this many more transitions.
    pub(crate) left_in_slice: usize,
    /// Whether persisting takes the rest of the time slice.
    pub(crate) is_disk_slow: bool,
    pub(crate) calls: VecDeque<Call<T, D>>,
}

impl<T: StateMachineTransition, D> Host<T, D> {
    pub(crate) fn new() -> Self {
        Host {
            messages: Vec::new(),
            hints: Vec::new(),
            requests: Vec::new(),
            transitions: Vec::new(),
            reads: Vec::new(),
            finished_snapshot: None,
            stored: None,
            initial_state: None,
            applied_index: 0,
            alarm: Arc::default(),
            left_in_slice: 0,
            is_disk_slow: false,
            calls: VecDeque::new(),
        }
    }

    pub(crate) fn has_cluster_inputs(&self) -> bool {
        !self.messages.is_empty() || !self.hints.is_empty() || !self.requests.is_empty()
    }

    pub(crate) fn has_client_inputs(&self) -> bool {
        !self.transitions.is_empty() || !self.reads.is_empty()
    }

    pub(crate) fn end_slice(&mut self) {
        self.alarm.store(true, Relaxed);
        self.calls.push_back(Call::SliceEnds);
    }
}

impl<T: StateMachineTransition, D> Cluster<T, Lazy<D>> for Host<T, D> {
    fn send_message(&mut self, to_id: ReplicaID, message: Message<T, Lazy<D>>) {
        self.calls.push_back(Call::Send(to_id, message));
    }

    fn receive_messages(&mut self) -> Vec<Message<T, Lazy<D>>> {
        take(&mut self.messages)
    }

    /// This makes `Replica::start` return as soon as it has loaded. We run the iterations ourselves.
    fn halt(&self) -> bool {
        true
    }

    fn register_leader(&mut self, leader_id: Option<ReplicaID>) {
        self.calls.push_back(Call::Leader(leader_id));
    }

    fn register_status(&mut self, _: Status) {
        self.calls.push_back(Call::Status);
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        take(&mut self.hints)
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        take(&mut self.requests)
    }

    fn register_request_result(&mut self, result: Result<(), RejectionReason>) {
        self.calls.push_back(Call::RequestResult(result));
    }
}

impl<T: StateMachineTransition, D> StateMachine<T, Lazy<D>> for Host<T, D> {
    fn register_transition_state(&mut self, id: T::TransitionID, state: TransitionState) {
        let is_applied = state == TransitionState::Applied;
        self.calls.push_back(Call::Report(id, state));
        if is_applied {
            self.left_in_slice = self.left_in_slice.saturating_sub(1);
            if self.left_in_slice == 0 {
                self.end_slice();
            }
        }
    }

    fn apply_transition(&mut self, transition: T) {
        self.calls.push_back(Call::Apply(transition));
    }

    fn get_pending_transitions(&mut self) -> Vec<T> {
        take(&mut self.transitions)
    }

    fn get_applied_index(&mut self) -> usize {
        self.applied_index
    }

    fn register_applied_index(&mut self, index: usize, term: usize) {
        self.calls.push_back(Call::AppliedIndex(LogId { term, index }));
    }

    fn get_snapshot(&mut self) -> Option<Snapshot<Lazy<D>>> {
        self.initial_state.take()
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Lazy<D>> {
        let data = Lazy::default();
        self.calls.push_back(Call::CreateSnapshot(LogId { term, index }, data.clone()));
        Snapshot { last_included_index: index, last_included_term: term, data }
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<Lazy<D>>> {
        self.calls.push_back(Call::GetFinishedSnapshot);
        self.finished_snapshot.take()
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Lazy<D>>) {
        self.calls.push_back(Call::SetSnapshot(snapshot));
    }

    fn get_pending_reads(&mut self) -> Vec<T::TransitionID> {
        take(&mut self.reads)
    }

    fn register_read_state(&mut self, id: T::TransitionID, state: ReadState) {
        self.calls.push_back(Call::Answer(id, state));
    }
}

/// The host as a storage.
pub(crate) struct Disk<T: StateMachineTransition, D>(pub(crate) Arc<Mutex<Host<T, D>>>);

impl<T, D> Storage<T, Lazy<D>> for Disk<T, D>
where
    T: StateMachineTransition<TransitionID: Send> + Send + Sync,
    D: Send + Sync,
{
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, Lazy<D>>>> {
        let Disk(host) = self;
        Ok(lock(host).stored.take())
    }

    fn persist(&mut self, update: LogUpdate<T, Lazy<D>>) -> io::Result<()> {
        let Disk(host) = self;
        let mut host = lock(host);
        host.calls.push_back(Call::Persist(update));
        if host.is_disk_slow {
            host.end_slice();
        }
        Ok(())
    }
}

pub(crate) fn lock<H>(host: &Mutex<H>) -> MutexGuard<'_, H> {
    host.try_lock().expect("a replica holds no mutex while it uses its storage")
}

pub(crate) fn wrap<D>(snapshot: Snapshot<D>) -> Snapshot<Lazy<D>> {
    let Snapshot { last_included_index, last_included_term, data } = snapshot;
    Snapshot { last_included_index, last_included_term, data: Arc::new(OnceLock::from(data)) }
}

pub(crate) fn unwrap<D: Clone>(snapshot: Snapshot<Lazy<D>>) -> Snapshot<D> {
    let Snapshot { last_included_index, last_included_term, data } = snapshot;
    let data = data.get().expect("a snapshot is created before it is used").clone();
    Snapshot { last_included_index, last_included_term, data }
}

/// Converts an update with [`wrap`] or [`unwrap`].
pub(crate) fn convert_update<T, A, B>(
    update: LogUpdate<T, A>, convert: fn(Snapshot<A>) -> Snapshot<B>,
) -> LogUpdate<T, B> {
    let LogUpdate { term, voted_for, base, membership, first, entries, snapshot } = update;
    LogUpdate { term, voted_for, base, membership, first, entries, snapshot: snapshot.map(convert) }
}

/// Converts a message with [`wrap`] or [`unwrap`].
pub(crate) fn convert_message<T, A, B>(
    message: Message<T, A>, convert: fn(Snapshot<A>) -> Snapshot<B>,
) -> Message<T, B> {
    let body = match message.body {
        Body::InstallSnapshot { snapshot, membership, sent_at } => {
            Body::InstallSnapshot { snapshot: convert(snapshot), membership, sent_at }
        }
        Body::RequestVote { last, pre_vote, early } => Body::RequestVote { last, pre_vote, early },
        Body::Vote { pre_vote } => Body::Vote { pre_vote },
        Body::Append { prev, entries, commit, sent_at } => {
            Body::Append { prev, entries, commit, sent_at }
        }
        Body::AppendResponse { success, last, commit, sent_at } => {
            Body::AppendResponse { success, last, commit, sent_at }
        }
        Body::TimeoutNow => Body::TimeoutNow,
        Body::NewerTerm => Body::NewerTerm,
        Body::Recover { nonce } => Body::Recover { nonce },
        Body::Recovered { nonce, floor } => Body::Recovered { nonce, floor },
        _ => panic!("the simulator does not know this kind of message"),
    };
    Message::new(message.from_id, message.to_id, message.term, body)
}
