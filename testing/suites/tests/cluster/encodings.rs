//! On the two traits, the bytes of a transition go from its caller to each peer and each disk.

use crate::support::{DEADLINE, wait_until};
use little_raft::{ReadState, StateMachine, TransitionState};
use little_raft_cluster::Error;
use little_raft_cluster::endpoint::{Attempt, Callers, Control, Endpoint};
use little_raft_cluster::storage::{ClusterID, DiskStorage, Identity};
use little_raft_cluster::transport::ChannelNetwork;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tempfile::TempDir;

trait Item: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> Item for T {}

struct List<R> {
    items: Vec<R>,
    callers: Callers<R, ()>,
    /// Transitions that bypass the callers.
    own: Vec<Attempt<R>>,
}

impl<R: Item> StateMachine<Attempt<R>> for List<R> {
    fn apply_transition(&mut self, attempt: Attempt<R>) {
        self.callers.apply_transition(attempt, |item| self.items.push(item));
    }

    fn get_pending_transitions(&mut self) -> Vec<Attempt<R>> {
        let submitted = self.callers.get_pending_transitions();
        if submitted.is_empty() { submitted } else { [take(&mut self.own), submitted].concat() }
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        self.callers.register_transition_state(id, state);
    }

    fn register_applied_index(&mut self, index: usize, term: usize) {
        self.callers.register_applied_index(index, term);
    }

    fn get_pending_reads(&mut self) -> Vec<u64> {
        self.callers.get_pending_reads()
    }

    fn register_read_state(&mut self, id: u64, state: ReadState) {
        self.callers.register_read_state(id, state);
    }
}

struct Node<R> {
    list: Arc<Mutex<List<R>>>,
    callers: Callers<R, ()>,
    control: Control,
    thread: JoinHandle<()>,
    dir: TempDir,
}

impl<R: Item> Node<R> {
    /// Replica 1 leads, and the others never campaign.
    fn start(endpoint: Endpoint, voters: usize) -> Node<R> {
        let id = endpoint.id();
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: ClusterID::random(), replica: id };
        DiskStorage::create(dir.path(), identity).unwrap();
        let storage = DiskStorage::open(dir.path(), identity).unwrap();
        let callers = Callers::with_limits(DEADLINE, 1 << 20);
        let list = List { items: Vec::new(), callers: callers.clone(), own: Vec::new() };
        let list = Arc::new(Mutex::new(list));
        let endpoint = endpoint.with_callers(&callers);
        let (control, recv_msg) = (endpoint.control(), endpoint.notifications());
        let recv_transition = callers.notifications();
        // With a heartbeat of a second, nothing is sent twice because the machine is busy.
        let heartbeat = Duration::from_secs(if id == 1 { 1 } else { 1000 });
        let replica = endpoint.into_replica(1..=voters, list.clone(), Attempt::NOOP, heartbeat);
        let replica = replica.with_storage(storage);
        let thread = thread::spawn(move || replica.start(recv_msg, recv_transition).unwrap());
        Node { list, callers, control, thread, dir }
    }

    fn wait_for_items(&self, count: usize) {
        wait_until("the items", || self.list.lock().unwrap().items.len() == count);
    }

    /// Returns what a restart would apply.
    fn stop(self) -> Vec<R> {
        self.control.halt();
        self.thread.join().unwrap();
        let log = DiskStorage::<Attempt<R>>::read(self.dir.path()).unwrap().unwrap();
        let mut items = Vec::new();
        for attempt in log.entries.iter().flat_map(|entry| entry.transitions.iter()) {
            self.callers.apply_transition(attempt.clone(), |item| items.push(item));
        }
        items
    }
}

static WALKS: [AtomicUsize; 4] = [const { AtomicUsize::new(0) }; 4];

/// Counts in `WALKS` how often it is serialized.
#[derive(Clone, Debug, PartialEq, Deserialize)]
struct Counted(usize);

impl Serialize for Counted {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        WALKS[self.0].fetch_add(1, Relaxed);
        to.serialize_newtype_struct("Counted", &self.0)
    }
}

/// Puts one transition of the leader's own in front of a submitted one. Returns how often each was
/// serialized, which happens four times when it is encoded by name, twice in the compact format, and
/// once when it is decoded. The leader's own is encoded twice, because the endpoint checks it first.
fn walks(voters: usize, [own, submitted]: [usize; 2]) -> [usize; 2] {
    let network = ChannelNetwork::default();
    let nodes = Vec::from_iter((1..=voters).map(|id| Node::start(network.endpoint(id), voters)));
    nodes.iter().for_each(|node| node.callers.read_barrier().wait().unwrap());
    let mut items = Vec::new();
    wait_until("the compact format", || {
        nodes[0].callers.submit(Counted(submitted)).wait().unwrap();
        items.push(Counted(submitted));
        nodes.iter().for_each(|node| node.wait_for_items(items.len()));
        WALKS[submitted].swap(0, Relaxed) == 2 + voters
    });
    nodes[0].list.lock().unwrap().own.push(Counted(own).into());
    nodes[0].callers.submit(Counted(submitted)).wait().unwrap();
    items.extend([Counted(own), Counted(submitted)]);
    nodes.iter().for_each(|node| node.wait_for_items(items.len()));
    let walks = [own, submitted].map(|counter| WALKS[counter].load(Relaxed));
    for node in nodes {
        assert_eq!(node.stop(), items);
    }
    walks
}

#[test]
fn a_transition_is_encoded_once_and_decoded_once_at_each_replica() {
    assert_eq!(walks(3, [0, 1]), [4 + 4 + 2, 2 + 3]);
}

#[test]
fn the_only_voter_stores_the_bytes_of_its_callers() {
    assert_eq!(walks(1, [2, 3]), [4 + 4, 2 + 1]);
}

#[test]
fn a_field_that_only_the_endpoint_knows_to_be_retired_does_not_reach_the_disk() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Old {
        kept: u32,
        retired: u32,
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        kept: u32,
    }
    let network = ChannelNetwork::default();
    let old = Node::start(network.endpoint(1), 2);
    let new = Node::start(network.endpoint(2).with_unchecked_fields(&["request.retired"]), 2);
    old.callers.submit(Old { kept: 1, retired: 2 }).wait().unwrap();
    new.wait_for_items(1);
    let stored: Vec<New> = new.stop();
    assert_eq!(stored, [New { kept: 1 }]);
    old.stop();
}

#[test]
fn a_request_that_the_leader_reads_as_another_value_is_that_value_for_everybody() {
    let network = ChannelNetwork::default();
    let leader = Node::<BTreeSet<u32>>::start(network.endpoint(1), 2);
    let follower = Node::start(network.endpoint(2), 2);
    follower.callers.submit(vec![1_u32, 3, 3]).wait().unwrap();
    assert_eq!(follower.list.lock().unwrap().items, [[1, 3]]);
    assert_eq!(follower.stop(), [[1, 3]]);
    leader.stop();
}

#[test]
fn a_deep_request_that_the_leader_cannot_read_fails_and_holds_up_no_other() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum Old {
        Leaf,
    }
    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum New {
        Leaf,
        Branch { next: Box<New> },
    }
    let network = ChannelNetwork::default();
    let leader = Node::<Old>::start(network.endpoint(1), 2);
    let follower = Node::start(network.endpoint(2), 2);
    let deep = (0..70).fold(New::Leaf, |next, _| New::Branch { next: Box::new(next) });
    let [unreadable, readable] = [deep, New::Leaf].map(|it| follower.callers.submit(it));
    assert!(matches!(unreadable.wait(), Err(Error::Invalid(_))));
    assert_eq!(readable.wait(), Ok(()));
    follower.stop();
    leader.stop();
}
