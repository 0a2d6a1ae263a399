//! A counter on the core's two traits, as three processes. We write the `StateMachine`, and take the
//! `Cluster` and the `Storage` from the library.
//!
//! ```text
//! cargo run -p counter --example tcp -- init    # once
//! cargo run -p counter --example tcp -- 0       # and the same with 1 and 2, in two other terminals
//! ```
//!
//! Type numbers into the leader. Kill one process, or all, and start them again: the sum is still
//! there.

use crossbeam_channel::bounded;
use little_raft::{Replica, ReplicaID, StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::storage::{ClusterID, DiskStorage, Identity};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, fs, io, mem, thread};

const MEMBERS: [ReplicaID; 3] = [0, 1, 2];
/// Set the environment variable of the same name to use others.
const ADDRESSES: &str = "127.0.0.1:7010,127.0.0.1:7011,127.0.0.1:7012";
const DIR: &str = "data/tcp_counter";

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Add {
    id: u64,
    amount: i64,
}

impl StateMachineTransition for Add {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

#[derive(Default)]
struct Counter {
    value: i64,
    pending: Vec<Add>,
    /// The transitions that were typed into this process, and have no answer yet.
    unanswered: HashSet<u64>,
}

impl Counter {
    fn propose(&mut self, amount: i64) {
        // The log outlives this process, so IDs must not repeat after a restart.
        let id = rand::random();
        self.unanswered.insert(id);
        self.pending.push(Add { id, amount });
    }
}

impl StateMachine<Add> for Counter {
    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn apply_transition(&mut self, add: Add) {
        self.value = self.value.saturating_add(add.amount);
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        let answer = match state {
            TransitionState::Queued | TransitionState::Committed => return,
            TransitionState::Applied => format!("the sum is {}", self.value),
            TransitionState::Abandoned(reason) => format!("{reason:?}: ask another replica"),
        };
        if self.unanswered.remove(&id) {
            println!("{answer}");
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    match env::args().nth(1).as_deref() {
        Some("init") => Ok(init()?),
        Some(id @ ("0" | "1" | "2")) => run(id.parse()?),
        _ => Err("pass `init`, or a replica's ID: 0, 1 or 2".into()),
    }
}

/// Creates the empty logs. This is a step of its own, because a replica that has lost its disk must
/// not start over with an empty one: it would forget its vote, and entries that were committed.
fn init() -> io::Result<()> {
    let cluster = ClusterID::random();
    for replica in MEMBERS {
        DiskStorage::create(format!("{DIR}/{replica}"), Identity { cluster, replica })?;
    }
    fs::write(format!("{DIR}/cluster"), cluster.to_string())
}

fn run(id: ReplicaID) -> Result<(), Box<dyn Error>> {
    let cluster = fs::read_to_string(format!("{DIR}/cluster")).or(Err("run `init` first"))?;
    let identity = Identity { cluster: cluster.parse()?, replica: id };
    let storage = DiskStorage::open(format!("{DIR}/{id}"), identity)?;

    let addresses = env::var("ADDRESSES").unwrap_or(ADDRESSES.into());
    let own_address = addresses.split(',').nth(id).ok_or("ADDRESSES must list three")?;
    let network = TcpNetwork::bind(identity, own_address)?;
    for (peer, address) in addresses.split(',').enumerate() {
        network.set_peer(peer, address)?;
    }
    let endpoint = network.endpoint("counter", MEMBERS)?;
    let recv_msg = endpoint.notifications();
    let endpoint = Arc::new(Mutex::new(endpoint));

    let counter = Arc::new(Mutex::new(Counter::default()));
    let peers = MEMBERS.into_iter().filter(|peer| *peer != id).collect();
    let noop = Add { id: 0, amount: 0 };
    let heartbeat = Duration::from_millis(100);
    let election = (5 * heartbeat, 10 * heartbeat);
    let replica = Replica::new(id, peers, endpoint, counter.clone(), noop, heartbeat, election);

    let (notify, recv_transition) = bounded(1);
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            let Ok(amount) = line.parse() else { continue };
            counter.lock().unwrap().propose(amount);
            // If the channel is full, the replica has been notified already.
            let _ = notify.try_send(());
        }
    });
    Ok(replica.with_storage(storage).start(recv_msg, recv_transition)?)
}
