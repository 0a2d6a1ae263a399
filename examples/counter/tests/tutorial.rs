//! The program of `docs/traits.md`.

use crossbeam_channel::{Sender, bounded};
use little_raft::{ReadState, Replica, ReplicaID, Snapshot};
use little_raft::{StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::endpoint::{Control, Endpoint};
use little_raft_cluster::storage::{ClusterID, DiskStorage, Identity};
use little_raft_cluster::transport::ChannelNetwork;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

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

/// What all replicas agree on.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Data {
    sum: i64,
    applied: BTreeSet<u64>,
}

#[derive(Default)]
struct Counter {
    data: Data,
    // The rest only concerns this replica's own callers.
    pending: Vec<Add>,
    pending_reads: Vec<u64>,
    callers: HashMap<u64, Sender<Option<i64>>>,
}

impl Counter {
    /// Gives the caller the sum, or `None` if the caller should try another replica.
    fn answer(&mut self, id: u64, is_success: bool) {
        if let Some(caller) = self.callers.remove(&id) {
            let _ = caller.send(is_success.then_some(self.data.sum));
        }
    }
}

impl StateMachine<Add, Data> for Counter {
    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn apply_transition(&mut self, add: Add) {
        if self.data.applied.insert(add.id) {
            self.data.sum = self.data.sum.saturating_add(add.amount);
        }
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        match state {
            TransitionState::Queued | TransitionState::Committed => {}
            TransitionState::Applied => self.answer(id, true),
            TransitionState::Abandoned(_) => self.answer(id, false),
        }
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Data> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.data.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Data>) {
        self.data = snapshot.data;
    }

    fn get_pending_reads(&mut self) -> Vec<u64> {
        mem::take(&mut self.pending_reads)
    }

    fn register_read_state(&mut self, id: u64, state: ReadState) {
        self.answer(id, state == ReadState::Ready);
    }
}

const FOUNDERS: [ReplicaID; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(60);

type CounterReplica = Replica<Counter, Add, Endpoint, Data>;

struct Node {
    id: ReplicaID,
    counter: Arc<Mutex<Counter>>,
    notify: Sender<()>,
    control: Control,
    thread: Option<thread::JoinHandle<io::Result<()>>>,
}

impl Node {
    fn start(endpoint: Endpoint, configure: impl FnOnce(CounterReplica) -> CounterReplica) -> Node {
        let id = endpoint.id();
        let control = endpoint.control();
        let recv_msg = endpoint.notifications();
        let (notify, recv_transition) = bounded(1);

        let peers = FOUNDERS.into_iter().filter(|peer| *peer != id).collect();
        let cluster = Arc::new(Mutex::new(endpoint));
        let counter = Arc::new(Mutex::new(Counter::default()));
        let noop = Add { id: 0, amount: 0 };
        let heartbeat = Duration::from_millis(100);
        let election = (5 * heartbeat, 10 * heartbeat);
        let replica = Replica::new(id, peers, cluster, counter.clone(), noop, heartbeat, election);

        let mut replica = configure(replica);
        let thread = Some(thread::spawn(move || replica.start(recv_msg, recv_transition)));
        Node { id, counter, notify, control, thread }
    }

    /// Lets `queue` leave work for the replica, wakes the replica, and waits for its answer.
    fn call(&self, id: u64, queue: impl FnOnce(&mut Counter)) -> Option<i64> {
        let (caller, answer) = bounded(1);
        let mut counter = self.counter.lock().unwrap();
        counter.callers.insert(id, caller);
        queue(&mut counter);
        drop(counter);
        // If the channel is full, the replica has been notified already.
        let _ = self.notify.try_send(());
        answer.recv_timeout(TIMEOUT).ok().flatten()
    }

    fn local_sum(&self) -> i64 {
        self.counter.lock().unwrap().data.sum
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.control.halt();
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap().expect("the replica has failed");
        }
    }
}

/// Tries the nodes in turn, until one of them succeeds.
fn at_any<V>(nodes: &[Node], attempt: impl Fn(&Node) -> Option<V>) -> V {
    let began = Instant::now();
    loop {
        if let Some(value) = nodes.iter().find_map(&attempt) {
            return value;
        }
        assert!(began.elapsed() < TIMEOUT, "no node has succeeded");
        thread::sleep(Duration::from_millis(10));
    }
}

fn add(nodes: &[Node], amount: i64) -> i64 {
    let id = rand::random();
    at_any(nodes, |node| node.call(id, |counter| counter.pending.push(Add { id, amount })))
}

#[test]
fn the_sum_survives_the_loss_of_the_leader() {
    let network = ChannelNetwork::default();
    let start = |id| Node::start(network.endpoint(id), |replica| replica);
    let mut nodes = Vec::from(FOUNDERS.map(start));
    assert_eq!(add(&nodes, 40), 40);

    let leader = at_any(&nodes, |node| node.control.status()?.leader);
    nodes.retain(|node| node.id != leader);
    assert_eq!(add(&nodes, 2), 42);
}

#[test]
fn the_sum_survives_a_restart_of_all_replicas() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let path = |replica: ReplicaID| dir.path().join(replica.to_string());
    let cluster = ClusterID::random();
    for replica in FOUNDERS {
        DiskStorage::create(path(replica), Identity { cluster, replica })?;
    }

    let network = ChannelNetwork::default();
    let start = |id| {
        let storage = DiskStorage::open(path(id), Identity { cluster, replica: id }).unwrap();
        Node::start(network.endpoint(id), |replica| replica.with_storage(storage))
    };
    let nodes = FOUNDERS.map(start);
    assert_eq!(add(&nodes, 40), 40);
    drop(nodes);
    assert_eq!(add(&FOUNDERS.map(start), 2), 42);
    Ok(())
}

#[test]
fn a_replica_that_has_missed_the_log_gets_a_snapshot() {
    let network = ChannelNetwork::default();
    let start = |id| Node::start(network.endpoint(id), |replica| replica.with_snapshots(10));
    let early = [start(1), start(2)];
    for _ in 0..50 {
        add(&early, 1);
    }
    at_any(&[start(3)], |late| (late.local_sum() == 50).then_some(()));
}

fn read(node: &Node) -> Option<i64> {
    let id = rand::random();
    node.call(id, |counter| counter.pending_reads.push(id))
}

#[test]
fn a_leader_that_is_cut_off_answers_no_read() {
    let network = ChannelNetwork::default();
    let start = |id| Node::start(network.endpoint(id), |replica| replica);
    let mut nodes = Vec::from(FOUNDERS.map(start));
    add(&nodes, 40);

    let leader = at_any(&nodes, |node| read(node).map(|_| node.id));
    let old_leader = nodes.remove(leader - 1);
    for node in &nodes {
        network.cut(leader, node.id);
        network.cut(node.id, leader);
    }
    add(&nodes, 2);

    assert_eq!(old_leader.local_sum(), 40);
    assert_eq!(read(&old_leader), None);
    assert_eq!(at_any(&nodes, read), 42);
}

#[test]
fn a_new_member_takes_the_place_of_an_old_one() {
    let network = ChannelNetwork::default();
    let start = |id| Node::start(network.endpoint(id), |replica| replica);
    let mut nodes = Vec::from(FOUNDERS.map(start));
    add(&nodes, 40);

    nodes.push(Node::start(network.endpoint(4), |replica| replica.joining()));
    at_any(&nodes, |node| node.control.change_members(&[2, 3, 4], &[], TIMEOUT).ok());

    // Replicas 3 and 4 are a quorum of the new voters.
    nodes.retain(|node| node.id >= 3);
    assert_eq!(add(&nodes, 2), 42);
}

// The tutorial ends here.

#[test]
fn the_tutorial_shows_all_of_this_program_and_no_other_code() {
    let (program, _) = include_str!("tutorial.rs").split_once("// The tutorial ends").unwrap();
    let words = |code: &str| Vec::from_iter(code.split_whitespace()).join(" ");
    let mut rest = words(program.split_once('\n').unwrap().1);
    let blocks = test_support::code_blocks(include_str!("../../../docs/traits.md"), "rust");
    // Later blocks add methods in the middle of an earlier one.
    for block in Vec::from_iter(blocks.map(words)).iter().rev() {
        assert!(rest.contains(block), "{block}");
        rest = words(&rest.replace(block, ""));
    }
    assert_eq!(rest, "");
}

#[test]
fn a_lone_leader_takes_requests_although_no_packet_wakes_it() {
    use little_raft::RejectionReason::{InvalidTransferee, NoQuorum};

    let network = ChannelNetwork::default();
    let mut nodes = Vec::from(FOUNDERS.map(|id| Node::start(network.endpoint(id), |it| it)));
    at_any(&nodes, |node| node.control.transfer_leadership(1, TIMEOUT).ok());
    at_any(&nodes, |node| node.control.change_members(&[1], &[], TIMEOUT).ok());
    nodes.truncate(1);
    add(&nodes, 1);

    let control = &nodes[0].control;
    assert_eq!(control.transfer_leadership(2, TIMEOUT), Err(InvalidTransferee));
    let add_absent_voter = || control.change_members(&[1, 4], &[], Duration::from_millis(100));
    test_support::wait_until_eq(add_absent_voter, Err(NoQuorum));
    let _new = Node::start(network.endpoint(4), |replica| replica.joining());
    at_any(&nodes, |node| node.control.change_members(&[1, 4], &[], TIMEOUT).ok());
}
