//! A job scheduler that survives the loss of a machine. This file is all it takes to replicate it.

mod scheduler;

use little_raft::{Snapshot, StateMachine, TransitionState};
use little_raft_cluster::{ClusterID, Command, Config, Handle, create};
use scheduler::{Change, Outcome, Request, Scheduler, USAGE, on_each_request, show};

// `Command` gives each change an ID, and carries its outcome back to whoever submitted it.
impl StateMachine<Command<Change, Outcome>, Scheduler> for Scheduler {
    fn apply_transition(&mut self, command: Command<Change, Outcome>) {
        command.apply(|change| self.change(change));
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Scheduler> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Scheduler>) {
        *self = snapshot.data;
    }

    // The `Handle` queues our transitions and waits for them, so these two have nothing to do.
    fn get_pending_transitions(&mut self) -> Vec<Command<Change, Outcome>> {
        Vec::new()
    }

    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}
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
/// 1 to 3 are the founders, and every replica takes a snapshot after every 100 changes.
fn run(dir: &str, peers: &[String]) -> std::io::Result<()> {
    let raft = Handle::open(Config::new(1..=3, 100), dir, (1..).zip(peers), Scheduler::default())?;
    let raft = std::sync::Arc::new(raft);
    let replica = raft.clone();
    on_each_request(move |request| match request {
        Request::Change(change) => show(raft.submit(change)),
        Request::List => show(raft.read(Scheduler::list)),
        Request::AddVoter(id) => show(raft.add_voter(id).map(|()| "added")),
    });
    replica.wait_until_stopped()
}
