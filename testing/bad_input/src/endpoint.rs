//! No packet may make a replica on the two traits and an `Endpoint` panic, or keep it from starting again.

use crate::input::Input;
use crate::invent::{Context, View, invent};
use crate::world::Reach;
use little_raft::{Cluster, Message, Replica, ReplicaID, Snapshot, StateMachine};
use little_raft::{StateMachineTransition, Status, TransitionState};
use little_raft_cluster::endpoint::Endpoint;
use little_raft_cluster::storage::MemoryStorage;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_codec::encode;
use serde::{Deserialize, Serialize};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const HEARTBEAT: Duration = Duration::from_millis(50);
const IS_UNSHARED: &str = "no other thread has these";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Add(u64);

impl StateMachineTransition for Add {
    type TransitionID = ();

    fn get_id(&self) {}
}

#[derive(Default)]
struct Sum {
    value: u64,
}

impl StateMachine<Add, u64> for Sum {
    fn register_transition_state(&mut self, (): (), _: TransitionState) {}

    fn apply_transition(&mut self, Add(amount): Add) {
        self.value = self.value.wrapping_add(amount);
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        vec![Add(1)]
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<u64> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.value }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<u64>) {
        self.value = snapshot.data;
    }
}

/// Counts the messages that an endpoint lets through to the core.
struct Counting {
    endpoint: Endpoint,
    delivered: usize,
}

impl Cluster<Add, u64> for Counting {
    fn send_message(&mut self, to_id: ReplicaID, message: Message<Add, u64>) {
        self.endpoint.send_message(to_id, message);
    }

    fn receive_messages(&mut self) -> Vec<Message<Add, u64>> {
        let messages = self.endpoint.receive_messages();
        self.delivered += messages.len();
        messages
    }

    fn halt(&self) -> bool {
        false
    }

    fn register_leader(&mut self, _: Option<ReplicaID>) {}

    fn register_status(&mut self, status: Status) {
        Cluster::<Add, u64>::register_status(&mut self.endpoint, status);
    }

    fn get_pending_hints(&mut self) -> Vec<little_raft::Hint> {
        Cluster::<Add, u64>::get_pending_hints(&mut self.endpoint)
    }
}

/// Plays the peers of a replica on an `Endpoint`, which has to start again afterwards.
pub fn try_endpoint(bytes: &[u8]) -> Reach {
    let input = &Input::new(bytes);
    let network = ChannelNetwork::default();
    let endpoint = network.endpoint(1).with_election_timeout(4 * HEARTBEAT);
    let cluster = Arc::new(Mutex::new(Counting { endpoint, delivered: 0 }));
    let peers = [2, 3].map(|id| network.endpoint(id));
    let storage = MemoryStorage::default();
    let start = || {
        let timeouts = (4 * HEARTBEAT, 8 * HEARTBEAT);
        let sum = Arc::new(Mutex::new(Sum::default()));
        let replica =
            Replica::new(1, vec![2, 3], cluster.clone(), sum, Add(0), HEARTBEAT, timeouts);
        let mut replica = replica.with_storage(storage.clone()).with_snapshots(3);
        replica.load().expect("a replica starts again after any packet");
        replica
    };
    let mut replica = start();
    let command = &encode(&Add(7)).expect("it is a number");
    let mut sent = 0;
    while !input.is_used_up() {
        let sender = 1 + input.below(2);
        let view = View::of(&replica.raft);
        let ids = [1, 2, 3, 44, 55];
        let context = Context { input, view, ids, sender, echo: &|_| None, command, variants: &[] };
        if let Some(envelope) = invent(&context) {
            peers[sender - 1].send_any(1, envelope, command);
            sent += 1;
        }
        replica.raft.now += input.pick(&[Duration::ZERO, HEARTBEAT, 9 * HEARTBEAT]);
        replica.iterate(true, || true, &AtomicBool::new(false)).expect("its storage is in memory");
        if input.byte() >= 250 {
            replica = start();
        }
    }
    start();
    let delivered = cluster.lock().expect(IS_UNSHARED).delivered;
    [("sent".into(), sent), ("handled Raft".into(), delivered)].into()
}
