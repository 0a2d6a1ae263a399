//! Replicas on the two traits and an `Endpoint`, on slow machines and with large transitions.

use crate::support::{DEADLINE, identity, wait_until};
use crate::wire::append;
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use little_raft::{
    Body, Cluster, Entry, LogUpdate, Message, Replica, ReplicaID, Role, Snapshot, StateMachine,
};
use little_raft::{StateMachineTransition, Status, Storage};
use little_raft::{TransitionAbandonedReason, TransitionState};
use little_raft_cluster::endpoint::{Control, check_transition};
use little_raft_cluster::storage::{DiskStorage, MemoryStorage};
use little_raft_cluster::transport::ChannelNetwork;
use serde::{Deserialize, Serialize, Serializer};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

const HEARTBEAT: Duration = Duration::from_millis(20);
const ELECTION: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(200));
/// Twice the longest election timeout.
const SLOW: Duration = Duration::from_millis(400);
const MB: usize = 1_000_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Value {
    Text(Arc<str>),
    List(Vec<Value>),
    #[serde(serialize_with = "fail_in_the_log")]
    Unsendable(()),
}

thread_local! {
    /// Whether this thread's replica has accepted the transitions that it was last given.
    static HAS_ACCEPTED: Cell<bool> = const { Cell::new(true) };
}

/// Passes the endpoint's check, and fails afterwards, as an entry of over 1 GiB would.
fn fail_in_the_log<S: Serializer>((): &(), to: S) -> Result<S::Ok, S::Error> {
    if HAS_ACCEPTED.get() {
        Err(serde::ser::Error::custom("too late"))
    } else {
        to.serialize_unit()
    }
}

fn text(bytes: usize) -> Value {
    Value::Text("x".repeat(bytes).into())
}

fn nested(levels: usize) -> Value {
    (0..levels).fold(text(0), |value, _| Value::List(vec![value]))
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Put {
    number: usize,
    value: Value,
}

impl StateMachineTransition for Put {
    type TransitionID = usize;

    fn get_id(&self) -> usize {
        self.number
    }
}

/// The state is the highest number so far.
struct Machine {
    highest: Arc<AtomicUsize>,
    queue: Receiver<Put>,
    refusals: Sender<usize>,
}

impl StateMachine<Put, usize> for Machine {
    fn register_transition_state(&mut self, number: usize, state: TransitionState) {
        HAS_ACCEPTED.set(true);
        if state == TransitionState::Abandoned(TransitionAbandonedReason::ConflictWithLeader) {
            let _ = self.refusals.send(number);
        }
    }

    fn apply_transition(&mut self, put: Put) {
        self.highest.fetch_max(put.number, SeqCst);
    }

    fn get_pending_transitions(&mut self) -> Vec<Put> {
        let pending = Vec::from_iter(self.queue.try_iter());
        HAS_ACCEPTED.set(pending.is_empty());
        pending
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<usize> {
        let data = self.highest.load(SeqCst);
        Snapshot { last_included_index: index, last_included_term: term, data }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<usize>) {
        self.highest.store(snapshot.data, SeqCst);
    }
}

type Update = LogUpdate<Put, usize>;

/// Calls `before_write` to play a slow disk.
struct Disk<F> {
    memory: MemoryStorage<Put, usize>,
    before_write: F,
}

impl<F: Fn(&Update) + Send> Storage<Put, usize> for Disk<F> {
    fn load(&mut self) -> io::Result<Option<Update>> {
        self.memory.load()
    }

    fn persist(&mut self, update: Update) -> io::Result<()> {
        (self.before_write)(&update);
        self.memory.persist(update)
    }
}

struct Node {
    id: ReplicaID,
    control: Control,
    highest: Arc<AtomicUsize>,
    queue: Sender<Put>,
    refused: Receiver<usize>,
    notify: Sender<()>,
}

impl Node {
    fn offer(&self, put: Put) {
        self.queue.send(put).unwrap();
        let _ = self.notify.try_send(());
    }

    fn leads_in(&self) -> Option<usize> {
        self.control.status().filter(|it| it.leader == Some(self.id)).map(|it| it.term)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.control.halt();
    }
}

/// Its replicas start one by one.
#[derive(Default)]
struct Group {
    /// Whether the first replica is the only voter. Otherwise there are three.
    has_one_voter: bool,
    network: ChannelNetwork,
    nodes: Vec<Node>,
    snapshot_delta: usize,
    writes: usize,
}

impl Group {
    fn start_next(&mut self, before_write: impl Fn(&Update) + Send + 'static) {
        let id = self.nodes.len();
        let endpoint = self.network.endpoint(id).with_election_timeout(ELECTION.0);
        let control = endpoint.control();
        let recv_msg = endpoint.notifications();
        let (queue, queued) = unbounded();
        let highest = Arc::<AtomicUsize>::default();
        let (refusals, refused) = unbounded();
        let machine = Machine { highest: highest.clone(), queue: queued, refusals };
        let machine = Arc::new(Mutex::new(machine));
        let voters = if self.has_one_voter { 0..1 } else { 0..3 };
        let peers = voters.clone().filter(|peer| *peer != id).collect();
        let cluster = Arc::new(Mutex::new(endpoint));
        let noop = Put { number: 0, value: text(0) };
        let replica = Replica::new(id, peers, cluster, machine, noop, HEARTBEAT, ELECTION)
            .with_storage(Disk { memory: MemoryStorage::default(), before_write })
            .with_snapshots(self.snapshot_delta);
        let replica = if voters.contains(&id) { replica } else { replica.joining() };
        let (notify, recv_transition) = bounded(1);
        thread::spawn(move || replica.start(recv_msg, recv_transition).unwrap());
        self.nodes.push(Node { id, control, highest, queue, refused, notify });
    }

    /// Founds the group, and then takes the third replica away. It will come back empty.
    fn start_two(&mut self) {
        for _ in 0..3 {
            self.start_next(|_| {});
        }
        self.write(&text(1));
        self.wait_until_all_have_applied();
        let third = self.nodes.pop().unwrap();
        third.control.halt();
        wait_until("its end", || third.control.status().is_none());
    }

    fn term(&self) -> usize {
        let statuses = self.nodes.iter().filter_map(|node| node.control.status());
        statuses.map(|status| status.term).max().unwrap_or(0)
    }

    /// Offers the value to the leader of each term, until one of them has applied it.
    fn write(&mut self, value: &Value) {
        self.writes += 1;
        let mut offered_in = 0;
        wait_until("a write", || {
            for node in &self.nodes {
                if let Some(term) = node.leads_in().filter(|term| *term > offered_in) {
                    offered_in = term;
                    node.offer(Put { number: self.writes, value: value.clone() });
                }
            }
            self.nodes.iter().any(|node| node.highest.load(SeqCst) == self.writes)
        });
    }

    fn wait_until_all_have_applied(&self) {
        let has_applied = |node: &Node| node.highest.load(SeqCst) == self.writes;
        wait_until("the last write", || self.nodes.iter().all(has_applied));
    }
}

#[test]
fn replicas_whose_writes_outlast_the_election_timeout_elect_a_leader_and_keep_it() {
    let mut group = Group::default();
    for _ in 0..3 {
        group.start_next(|_| thread::sleep(SLOW));
    }
    group.write(&text(1));
    let term = group.term();
    for _ in 0..6 {
        group.write(&text(1));
    }
    assert!(group.term() <= term + 1, "from term {term} to {}", group.term());
}

#[test]
fn only_the_first_slow_snapshots_can_cause_an_election() {
    let mut group = Group { snapshot_delta: 3, ..Group::default() };
    let snapshots = Arc::new(AtomicUsize::new(0));
    for _ in 0..3 {
        let snapshots = snapshots.clone();
        group.start_next(move |update| {
            if update.snapshot.is_some() {
                thread::sleep(SLOW);
                snapshots.fetch_add(1, SeqCst);
            }
        });
    }
    let mut term_after = |count| {
        while snapshots.load(SeqCst) < count {
            group.write(&text(1));
        }
        group.term()
    };
    let early = term_after(6);
    let late = term_after(30);
    assert!(late <= early + 1, "from term {early} to {late}");
}

#[test]
fn a_follower_that_is_slow_to_store_a_snapshot_needs_no_second_one() {
    const DELTA: usize = 10;
    let mut group = Group { snapshot_delta: DELTA, ..Group::default() };
    group.start_two();
    // The leader is going to take its next snapshot after eight times as many writes again.
    let has_compacted = |group: &Group| group.writes > (1 + 8 + 8) * DELTA;
    while !has_compacted(&group) {
        group.write(&text(1));
    }
    let term = group.term();

    let (arrived, arrivals) = unbounded();
    let (release, is_held) = bounded::<()>(0);
    group.start_next(move |update| {
        if update.snapshot.as_ref().is_some_and(|snapshot| snapshot.last() == update.base) {
            let _ = arrived.send(());
            let _ = is_held.recv();
        }
    });
    wait_until("the snapshot", || !arrivals.is_empty());
    for _ in 0..5 * DELTA {
        group.write(&text(1));
    }
    drop(release);
    group.wait_until_all_have_applied();
    // A new leader has compacted its log as a follower does.
    assert!(arrivals.len() == 1 || group.term() > term);
}

#[test]
fn a_follower_that_lacks_more_than_a_queue_holds_catches_up_from_the_log() {
    let mut group = Group::default();
    group.start_two();
    let value = text(MB);
    for _ in 0..40 {
        group.write(&value);
    }
    group.start_next(|_| {});
    group.wait_until_all_have_applied();
}

#[test]
fn a_leader_only_encodes_a_few_megabytes_at_a_time_for_a_follower_that_lacks_400() {
    thread_local!(static SERIALIZED: Cell<usize> = const { Cell::new(0) });
    fn count<S: Serializer>(number: &usize, to: S) -> Result<S::Ok, S::Error> {
        SERIALIZED.set(SERIALIZED.get().max(*number));
        number.serialize(to)
    }
    #[derive(Serialize, Deserialize)]
    struct Numbered(#[serde(serialize_with = "count")] usize, Value);

    let network = ChannelNetwork::default();
    let [mut leader, mut follower] = [1, 2].map(|id| network.endpoint(id));
    let value = text(MB / 10);
    let transitions = (1..=4000).map(|number| Numbered(number, value.clone())).collect();
    leader.send_message(2, append(1, 2, 0, transitions));
    assert!(SERIALIZED.get() < 150, "it has looked at {} transitions", SERIALIZED.get());
    let received = entries_in(&Cluster::<Numbered>::receive_messages(&mut follower));
    assert!((80..150).contains(&received), "{received}");
}

fn entries_in<T>(messages: &[Message<T>]) -> usize {
    let entries = |message: &Message<T>| match &message.body {
        Body::Append { entries, .. } => entries.len(),
        _ => 0,
    };
    messages.iter().map(entries).sum()
}

#[test]
fn a_follower_declines_entries_while_16_mib_of_committed_ones_wait_to_be_applied() {
    let network = ChannelNetwork::default();
    let [mut leader, mut follower] = [1, 2].map(|id| network.endpoint(id));
    let value = text(MB);
    let mut takes_next_entry = |last, commit, applied| {
        let mut status = Status::default();
        status.commit = commit;
        status.applied = applied;
        Cluster::<Value>::register_status(&mut follower, status);
        leader.send_message(2, append(1, 2, last, vec![value.clone()]));
        let messages = Cluster::<Value>::receive_messages(&mut follower);
        assert_eq!(messages.len(), 1, "it still hears its leader");
        entries_in(&messages) == 1
    };
    assert!((0..30).all(|last| takes_next_entry(last, 0, 0)), "these are not committed");
    assert!(takes_next_entry(30, 16, 0));
    assert!(!takes_next_entry(31, 17, 0));
    assert!(!takes_next_entry(31, 31, 14));
    assert!(takes_next_entry(31, 31, 15));
}

#[test]
fn a_transition_that_passes_the_check_can_be_stored_and_sent() {
    let network = ChannelNetwork::default();
    let [mut leader, mut follower] = [1, 2].map(|id| network.endpoint(id));
    let dir = tempfile::tempdir().unwrap();
    DiskStorage::create(dir.path(), identity(1)).unwrap();
    let mut storage = DiskStorage::<Value>::open(dir.path(), identity(1)).unwrap();
    storage.load().unwrap();

    let deepest = (0..200).take_while(|levels| check_transition(&nested(*levels)).is_ok()).last();
    assert!(deepest.is_some_and(|levels| (40..199).contains(&levels)), "{deepest:?}");
    let message = append_as_one_entry(vec![nested(deepest.unwrap()), text(MB)]);
    leader.send_message(2, message.clone());
    assert_eq!(follower.receive_messages(), std::slice::from_ref(&message));
    let Body::Append { entries, .. } = message.body else { unreachable!() };
    let (base, membership) = Default::default();
    let update =
        LogUpdate { term: 1, voted_for: None, base, membership, first: 1, entries, snapshot: None };
    storage.persist(update).unwrap();

    assert!((MB..MB + 100).contains(&check_transition(&text(MB)).unwrap()));
}

/// One of them needs RON, and the other is too deep for it.
#[test]
fn transitions_that_need_different_formats_can_share_a_message() {
    type Pair = (Option<Option<u8>>, Value);
    assert!(check_transition::<Pair>(&(Some(None), nested(50))).is_err());
    let transitions: Vec<Pair> = vec![(Some(None), text(0)), (None, nested(50))];
    assert!(transitions.iter().all(|transition| check_transition(transition).is_ok()));

    let network = ChannelNetwork::default();
    let [mut leader, mut follower] = [1, 2].map(|id| network.endpoint(id));
    let message = append_as_one_entry(transitions);
    leader.send_message(2, message.clone());
    assert_eq!(follower.receive_messages(), [message]);
}

fn append_as_one_entry<T>(transitions: Vec<T>) -> Message<T> {
    let mut message = append(1, 2, 0, Vec::new());
    if let Body::Append { entries, .. } = &mut message.body {
        entries.push(Entry { term: 1, transitions: Arc::new(transitions), membership: None });
    }
    message
}

#[test]
fn a_transition_that_cannot_be_sent_is_refused_and_its_neighbors_are_not() {
    let mut group = Group { has_one_voter: true, ..Group::default() };
    group.start_next(|_| {});
    group.start_next(|_| {});
    group.write(&text(1));
    let leader = &group.nodes[0];
    leader.control.change_members(&[0], &[1], DEADLINE).unwrap();
    leader.queue.send(Put { number: 100, value: nested(200) }).unwrap();
    // The learner can only get this write if no entry before it is stuck.
    group.write(&text(1));
    group.wait_until_all_have_applied();
    assert_eq!(Vec::from_iter(group.nodes[0].refused.try_iter()), [100]);
}

#[test]
fn an_entry_that_cannot_be_sent_costs_its_leader_the_office_and_the_group_goes_on() {
    let mut group = Group::default();
    for _ in 0..3 {
        group.start_next(|_| {});
    }
    group.write(&text(1));
    group.wait_until_all_have_applied();
    let term = group.term();
    for node in &group.nodes {
        node.offer(Put { number: 0, value: Value::Unsendable(()) });
    }
    group.write(&text(1));
    group.wait_until_all_have_applied();
    assert!(group.term() > term);
}

#[test]
fn a_learner_gets_past_a_transition_that_the_only_voter_cannot_send() {
    let mut group = Group { has_one_voter: true, snapshot_delta: 2, ..Group::default() };
    group.start_next(|_| {});
    group.start_next(|_| {});
    group.write(&text(1));
    group.nodes[0].control.change_members(&[0], &[1], DEADLINE).unwrap();
    group.write(&Value::Unsendable(()));
    for _ in 0..40 {
        group.write(&text(1));
    }
    group.wait_until_all_have_applied();
}

/// The test holds up a learner's thread, so that the news of its removal waits in its inbox.
#[test]
fn a_replica_that_hears_of_its_removal_after_it_was_added_again_is_not_told_to_stop() {
    let mut group = Group { has_one_voter: true, ..Group::default() };
    let disk = Arc::new(Mutex::new(()));
    group.start_next(|_| {});
    group.start_next({
        let disk = disk.clone();
        move |_| drop(disk.lock())
    });
    group.write(&text(1));
    let [leader, learner] = [0, 1].map(|id| group.nodes[id].control.clone());
    leader.change_members(&[0], &[1], DEADLINE).unwrap();
    group.wait_until_all_have_applied();

    let held = disk.lock();
    leader.change_members(&[0], &[], DEADLINE).unwrap();
    let has_no_peers =
        |status: Status| matches!(status.role, Role::Leader { peers, .. } if peers.is_empty());
    wait_until("the notice", || leader.status().is_some_and(has_no_peers));
    leader.change_members(&[0], &[1], DEADLINE).unwrap();
    // From here on, no append could make the learner take back a wrong conclusion.
    group.network.cut(0, 1);
    group.write(&text(1));
    drop(held);
    // The learner can only miss its leader after it has read all that the leader has sent.
    wait_until("the learner", || learner.status().is_some_and(|it| it.leader.is_some()));
    wait_until("its timeout", || learner.status().is_some_and(|it| it.leader.is_none()));
    assert!(!learner.is_removed());
}
