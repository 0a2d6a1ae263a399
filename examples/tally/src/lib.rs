use little_raft::{Snapshot, StateMachine};
use little_raft_cluster::delegate_to_callers;
use little_raft_cluster::endpoint::{Attempt, Callers};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

const MAX_SESSIONS: usize = 10_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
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
    /// The request would fail at any replica, for this reason.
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

pub struct Counter {
    pub data: Arc<Data>,
    pub callers: Callers<Request, Answer>,
}

impl StateMachine<Attempt<Request>, Arc<Data>> for Counter {
    delegate_to_callers!(Request, self.callers, |it| Arc::make_mut(&mut self.data).apply(it));

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Arc<Data>> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.data.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Arc<Data>>) {
        self.data = snapshot.data;
    }
}

// The rest is from `docs/growing.md`.

use little_raft_cluster::{State, StoreResult, backup};
use std::{path::Path, sync::Mutex};

impl State for Data {
    type Command = Request;
    type Outcome = Answer;

    fn apply(&mut self, request: Request) -> Answer {
        Data::apply(self, request)
    }
}

pub fn back_up(counter: &Mutex<Counter>, file: &Path) -> StoreResult<()> {
    let callers = counter.lock().unwrap().callers.clone();
    callers.read_barrier().wait()?;
    let data = counter.lock().unwrap().data.clone();
    Ok(backup::write(file, &*data)?)
}
