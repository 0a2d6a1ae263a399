use crossbeam_channel::{Receiver, Sender, bounded};
use little_raft::{ReadState, Snapshot, StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::endpoint::check_transition;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::Arc;

const MAX_SESSIONS: usize = 10_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Noop,
    OpenSession,
    Add { session: u64, sequence: u64, amount: i64 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    Done,
    Session(u64),
    Sum(i64),
    SessionExpired,
    /// The client has sent a later request since, so nobody waits for this answer.
    TooLate,
    /// Too many calls are waiting at this replica. Try again later.
    Busy,
    /// The request could never be stored or sent, for this reason.
    Invalid(String),
}

/// What all replicas agree on.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Data {
    pub sum: i64,
    sessions_opened: u64,
    sessions: BTreeMap<u64, Session>,
}

/// A client's latest request, and the answer to it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Session {
    sequence: u64,
    sum: i64,
}

impl Data {
    fn apply(&mut self, request: Request) -> Answer {
        match request {
            Request::Noop => Answer::Done,
            Request::OpenSession => {
                self.sessions_opened += 1;
                self.sessions.insert(self.sessions_opened, Session::default());
                if self.sessions.len() > MAX_SESSIONS {
                    self.sessions.pop_first();
                }
                Answer::Session(self.sessions_opened)
            }
            Request::Add { session, sequence, amount } => {
                let Some(latest) = self.sessions.get_mut(&session) else {
                    return Answer::SessionExpired;
                };
                if sequence < latest.sequence {
                    return Answer::TooLate;
                }
                if sequence > latest.sequence {
                    self.sum = self.sum.saturating_add(amount);
                    *latest = Session { sequence, sum: self.sum };
                }
                Answer::Sum(latest.sum)
            }
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    id: u64,
    request: Request,
}

pub const NOOP: Attempt = Attempt { id: 0, request: Request::Noop };

impl StateMachineTransition for Attempt {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

/// The most that the waiting calls of one replica may take together.
const MAX_WAITING_BYTES: usize = 4_000_000;
/// About what a call's channel takes, on top of its transition.
const CALLER_BYTES: usize = 1_000;

#[derive(Default)]
pub struct Counter {
    pub data: Arc<Data>,
    // The rest only concerns this replica's own callers.
    pending: Vec<Attempt>,
    pending_reads: Vec<u64>,
    callers: HashMap<u64, Caller>,
    waiting_bytes: usize,
    has_stopped: bool,
}

struct Caller {
    answer: Sender<Answer>,
    bytes: usize,
}

impl Counter {
    pub fn submit(&mut self, request: Request) -> Receiver<Answer> {
        let attempt = Attempt { id: new_id(), request };
        let (caller, answer) = bounded(1);
        match check_transition(&attempt) {
            Ok(bytes) => {
                if self.admit(attempt.id, &caller, bytes) {
                    self.pending.push(attempt);
                }
            }
            Err(error) => _ = caller.send(Answer::Invalid(error.to_string())),
        }
        answer
    }

    pub fn read(&mut self) -> Receiver<Answer> {
        let id = new_id();
        let (caller, answer) = bounded(1);
        if self.admit(id, &caller, 0) {
            self.pending_reads.push(id);
        }
        answer
    }

    /// Call this when `Replica::start` has returned. It closes the channels of all callers.
    pub fn stop(&mut self) {
        *self = Counter { data: self.data.clone(), has_stopped: true, ..Counter::default() };
    }

    /// Returns whether a call may wait for its answer. If not, the caller has been told.
    fn admit(&mut self, id: u64, caller: &Sender<Answer>, transition_bytes: usize) -> bool {
        let bytes = CALLER_BYTES + transition_bytes;
        if bytes > MAX_WAITING_BYTES {
            let _ = caller.send(Answer::Invalid("it is too large".into()));
        } else if self.waiting_bytes + bytes > MAX_WAITING_BYTES {
            let _ = caller.send(Answer::Busy);
        } else if !self.has_stopped {
            self.waiting_bytes += bytes;
            self.callers.insert(id, Caller { answer: caller.clone(), bytes });
            return true;
        }
        false
    }

    /// Without an answer, the caller sees its channel close, and tries another replica.
    fn answer(&mut self, id: u64, answer: Option<Answer>) {
        let Some(caller) = self.callers.remove(&id) else { return };
        self.waiting_bytes -= caller.bytes;
        if let Some(answer) = answer {
            let _ = caller.answer.send(answer);
        }
    }
}

fn new_id() -> u64 {
    // The log outlives this process, so a counter that begins at 1 would not do.
    rand::random_range(1..u64::MAX)
}

impl StateMachine<Attempt, Arc<Data>> for Counter {
    fn get_pending_transitions(&mut self) -> Vec<Attempt> {
        mem::take(&mut self.pending)
    }

    fn apply_transition(&mut self, attempt: Attempt) {
        let answer = Arc::make_mut(&mut self.data).apply(attempt.request);
        self.answer(attempt.id, Some(answer));
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        if let TransitionState::Abandoned(_) = state {
            self.answer(id, None);
        }
    }

    fn get_pending_reads(&mut self) -> Vec<u64> {
        mem::take(&mut self.pending_reads)
    }

    fn register_read_state(&mut self, id: u64, state: ReadState) {
        self.answer(id, (state == ReadState::Ready).then_some(Answer::Sum(self.data.sum)));
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Arc<Data>> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.data.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Arc<Data>>) {
        self.data = snapshot.data;
    }
}
