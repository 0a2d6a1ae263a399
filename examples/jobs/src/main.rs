//! A job scheduler that survives the loss of a machine. This file is all it takes to replicate it.

mod scheduler;

use little_raft_cluster::{ClusterID, Config, Handle, State, create};
use scheduler::{Change, Outcome, Request, Scheduler, USAGE, on_each_request, show};

impl State for Scheduler {
    type Command = Change;
    type Outcome = Outcome;

    fn apply(&mut self, change: Change) -> Outcome {
        self.change(change)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    match &Vec::from_iter(std::env::args().skip(1))[..] {
        [verb] if verb == "new-cluster" => println!("{}", ClusterID::random()),
        [verb, dir, cluster, id] if verb == "create" => create(dir, cluster.parse()?, id.parse()?)?,
        [verb, dir, addresses @ ..] if verb == "run" => run(dir, addresses)?,
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

/// Runs a replica until it fails, answering requests from standard input in the meantime. Replicas
/// 1 to 3 are the founders.
fn run(dir: &str, peers: &[String]) -> std::io::Result<()> {
    let mut config = Config::new(1..=3);
    // About a hundred changes, so that you get to see snapshots when you try this out.
    config.snapshot_bytes = 50_000;
    let raft = Handle::open(config, dir, (1..).zip(peers), Scheduler::default())?;
    let raft = std::sync::Arc::new(raft);
    let replica = raft.clone();
    on_each_request(move |request| match request {
        Request::Change(change) => show(raft.submit(change).wait()),
        Request::List => show(raft.read(Scheduler::list).wait()),
        Request::AddVoter(id) => show(raft.add_voter(id).wait().map(|()| "added")),
    });
    replica.wait_until_stopped()
}
