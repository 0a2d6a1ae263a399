//! The scheduler and the commands that it understands. Nothing in here knows about Raft.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io::{self, BufRead};
use std::thread;

pub(crate) const USAGE: &str = "usage: jobs DIR ADDRESS FOUNDER...";

const HELP: &str = "type one of: add JOB | claim WORKER | finish JOB | list | add-voter ADDRESS";

/// The jobs by name, each with the worker that has claimed it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Scheduler {
    jobs: BTreeMap<String, Option<String>>,
}

/// A client that gets no answer cannot know whether its change was applied. So we have designed each
/// of them to do no harm if it is repeated right away.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Add { job: String },
    Claim { worker: String },
    Finish { job: String },
}

pub(crate) enum Outcome {
    Waiting { jobs: usize },
    Claimed { job: String },
    NothingToDo,
    Finished,
    NoSuchJob,
}

impl Scheduler {
    pub(crate) fn change(&mut self, change: Change) -> Outcome {
        match change {
            Change::Add { job } => {
                self.jobs.entry(job).or_default();
                let waiting = self.jobs.values().filter(|worker| worker.is_none());
                Outcome::Waiting { jobs: waiting.count() }
            }
            Change::Claim { worker } => {
                // A worker that asks again gets the job that it already has.
                let own = self.job_of(Some(&worker));
                let Some(job) = own.or_else(|| self.job_of(None)) else {
                    return Outcome::NothingToDo;
                };
                self.jobs.insert(job.clone(), Some(worker));
                Outcome::Claimed { job }
            }
            Change::Finish { job } => match self.jobs.remove(&job) {
                Some(_) => Outcome::Finished,
                None => Outcome::NoSuchJob,
            },
        }
    }

    fn job_of(&self, worker: Option<&String>) -> Option<String> {
        let found = self.jobs.iter().find(|(_, owner)| owner.as_ref() == worker);
        found.map(|(job, _)| job.clone())
    }

    pub(crate) fn list(&self) -> String {
        let mut jobs = Vec::new();
        for (job, worker) in &self.jobs {
            jobs.push(format!("{job} ({})", worker.as_deref().unwrap_or("waiting")));
        }
        format!("jobs: {}", jobs.join(", "))
    }
}

impl Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Waiting { jobs } => write!(f, "{jobs} waiting"),
            Outcome::Claimed { job } => write!(f, "do {job}"),
            Outcome::NothingToDo => write!(f, "nothing to do"),
            Outcome::Finished => write!(f, "finished"),
            Outcome::NoSuchJob => write!(f, "no such job"),
        }
    }
}

pub(crate) enum Request {
    Change(Change),
    List,
    AddVoter(String),
}

/// Starts a thread that passes each request from standard input to `answer`, until the input ends.
pub(crate) fn on_each_request(answer: impl Fn(Request) + Send + 'static) {
    thread::spawn(move || {
        for line in io::stdin().lock().split(b'\n').map_while(Result::ok) {
            match parse(&String::from_utf8_lossy(&line)) {
                Some(request) => answer(request),
                None => println!("{HELP}"),
            }
        }
    });
}

fn parse(line: &str) -> Option<Request> {
    match Vec::from_iter(line.split_whitespace())[..] {
        ["add", job] => Some(Request::Change(Change::Add { job: job.into() })),
        ["claim", worker] => Some(Request::Change(Change::Claim { worker: worker.into() })),
        ["finish", job] => Some(Request::Change(Change::Finish { job: job.into() })),
        ["list"] => Some(Request::List),
        ["add-voter", address] => Some(Request::AddVoter(address.into())),
        _ => None,
    }
}

pub(crate) fn show(result: Result<impl Display, impl Display>) {
    match result {
        Ok(answer) => println!("{answer}"),
        Err(error) => println!("error: {error}"),
    }
}
