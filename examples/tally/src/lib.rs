use crossbeam_channel::{Receiver, Sender, bounded};
use little_raft::{ReadState, Snapshot, StateMachine, StateMachineTransition, TransitionState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::mem;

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

#[derive(Default)]
pub struct Counter {
    pub data: Data,
    // The rest only concerns this replica's own callers.
    pending: Vec<Attempt>,
    pending_reads: Vec<u64>,
    callers: HashMap<u64, Sender<Answer>>,
}

impl Counter {
    pub fn submit(&mut self, request: Request) -> Receiver<Answer> {
        let (id, answer) = self.add_caller();
        self.pending.push(Attempt { id, request });
        answer
    }

    pub fn read(&mut self) -> Receiver<Answer> {
        let (id, answer) = self.add_caller();
        self.pending_reads.push(id);
        answer
    }

    fn add_caller(&mut self) -> (u64, Receiver<Answer>) {
        // The log outlives this process, so a counter that begins at 1 would not do.
        let id = rand::random_range(1..u64::MAX);
        let (caller, answer) = bounded(1);
        self.callers.insert(id, caller);
        (id, answer)
    }

    /// Without an answer, the caller sees its channel close, and tries another replica.
    fn answer(&mut self, id: u64, answer: Option<Answer>) {
        if let (Some(caller), Some(answer)) = (self.callers.remove(&id), answer) {
            let _ = caller.send(answer);
        }
    }
}

impl StateMachine<Attempt, Data> for Counter {
    fn get_pending_transitions(&mut self) -> Vec<Attempt> {
        mem::take(&mut self.pending)
    }

    fn apply_transition(&mut self, attempt: Attempt) {
        let answer = self.data.apply(attempt.request);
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

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Data> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.data.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Data>) {
        self.data = snapshot.data;
    }
}
