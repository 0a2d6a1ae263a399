//! A job scheduler that survives the loss of a machine. This file is all it takes to replicate it.

mod scheduler;

use little_raft_cluster::{Config, Host, State};
use scheduler::{Change, Outcome, Request, Scheduler, USAGE, on_each_request, show};

impl State for Scheduler {
    type Command = Change;
    type Outcome = Outcome;

    fn apply(&mut self, change: Change) -> Outcome {
        self.change(change)
    }
}

/// Runs a replica until it fails, answering requests from standard input in the meantime.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [dir, address, founders @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let mut config = Config::new(founders).founding();
    // About a hundred changes, so that you get to see snapshots when you try this out.
    config.snapshot_bytes = 50_000;
    let host = Host::open(dir, "jobs", address)?;
    let raft = std::sync::Arc::new(host.start("main", config, Scheduler::default())?);
    let replica = raft.clone();
    on_each_request(move |request| match request {
        Request::Change(change) => show(raft.submit(change).wait()),
        Request::List => show(raft.read(Scheduler::list).wait()),
        Request::AddVoter(address) => show(raft.add_voter(&address).wait().map(|()| "added")),
    });
    Ok(replica.wait_until_stopped()?)
}
