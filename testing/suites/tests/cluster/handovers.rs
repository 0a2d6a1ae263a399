//! How a replica on the two traits hands over, leaves the cluster, and gets through a rollout.

use crate::support::{DEADLINE, keep_warnings, wait_until, wait_until_eq, warnings_with};
use little_raft::{LogUpdate, ReplicaID, Role, StateMachine, Storage};
use little_raft_cluster::endpoint::{Attempt, Callers, Control, ControlError};
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::testing::ReplicaCluster;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_cluster::{Error, delegate_to_callers};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};
use test_support::wait_for;

/// The election timeout is two to four seconds, so a busy machine causes no election.
const HEARTBEAT: Duration = Duration::from_millis(400);
const FENCED: Error = Error::Fenced(FenceReason::Removed);

trait Request: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> Request for T {}

/// Counts the requests that it applies.
struct Counter<R = ()> {
    count: usize,
    callers: Callers<R, usize>,
    is_slow: Arc<AtomicBool>,
}

impl<R> Counter<R> {
    fn new() -> Self {
        let callers = Callers::with_limits(DEADLINE, 1 << 20);
        Counter { count: 0, callers, is_slow: Arc::default() }
    }
}

impl<R: Request> StateMachine<Attempt<R>> for Counter<R> {
    delegate_to_callers!(R, self.callers, |_| {
        if self.is_slow.load(SeqCst) {
            thread::sleep(Duration::from_millis(50));
        }
        self.count += 1;
        self.count
    });
}

/// Stores nothing. Once the trap is set, the next replica to vote for itself crashes instead.
struct Trapped {
    id: ReplicaID,
    term: usize,
    trap: Arc<AtomicBool>,
}

impl<T> Storage<T> for Trapped {
    fn load(&mut self) -> io::Result<Option<LogUpdate<T>>> {
        Ok(None)
    }

    fn persist(&mut self, update: LogUpdate<T>) -> io::Result<()> {
        let campaigns = update.term > self.term && update.voted_for == Some(self.id);
        self.term = update.term;
        if campaigns && self.trap.swap(false, SeqCst) {
            return Err(io::Error::other("the successor has crashed"));
        }
        Ok(())
    }
}

/// A replica with a real endpoint, which stops when this is dropped.
struct Node<R = ()> {
    id: ReplicaID,
    callers: Callers<R, usize>,
    control: Control,
    is_slow: Arc<AtomicBool>,
}

impl<R> Node<R> {
    fn leads(&self) -> bool {
        self.control.status().is_some_and(|it| it.leader == Some(self.id))
    }
}

impl<R> Drop for Node<R> {
    fn drop(&mut self) {
        self.control.halt();
    }
}

#[derive(Default)]
struct Net {
    network: ChannelNetwork,
    trap: Arc<AtomicBool>,
}

impl Net {
    /// Replica 1 is the only initial member.
    fn start<R: Request>(&self, id: ReplicaID, release: u32) -> Node<R> {
        let counter = Counter::new();
        let (callers, is_slow) = (counter.callers.clone(), counter.is_slow.clone());
        let endpoint = self.network.endpoint(id).with_callers(&callers).with_release(release);
        let control = endpoint.control();
        let (recv_msg, recv_transition) = (endpoint.notifications(), callers.notifications());
        let counter = Arc::new(Mutex::new(counter));
        let replica = endpoint.into_replica([1], counter, Attempt::NOOP, HEARTBEAT);
        let replica = replica.with_storage(Trapped { id, term: 0, trap: self.trap.clone() });
        thread::spawn(move || replica.start(recv_msg, recv_transition));
        Node { id, callers, control, is_slow }
    }

    /// Returns the voters from 1 on. The first one leads.
    fn voters<const N: usize>(&self) -> [Node; N] {
        let nodes: [Node; N] = std::array::from_fn(|index| self.start(index + 1, 0));
        add_voters(&nodes[0], N);
        for node in &nodes {
            wait_until("a read", || node.callers.read_barrier().wait().is_ok());
        }
        nodes
    }
}

fn add_voters<R>(first: &Node<R>, count: usize) {
    wait_until("the first leader", || first.leads());
    first.control.change_members(&Vec::from_iter(1..=count), &[], DEADLINE).unwrap();
}

/// After Ra's issue 228.
#[test]
fn a_transfer_to_a_voter_that_is_down_or_cut_off_holds_up_no_write() {
    for is_down in [true, false] {
        let net = Net::default();
        let [leader, _follower, target] = net.voters();
        if is_down {
            target.control.halt();
            wait_until("its end", || target.control.status().is_none());
        } else {
            net.network.cut(3, 1);
        }
        // Once this is committed, the leader has read all that the target has sent.
        leader.callers.submit(()).wait().unwrap();
        let control = leader.control.clone();
        let transfer = thread::spawn(move || control.transfer_leadership(3, 3 * HEARTBEAT));
        while !transfer.is_finished() {
            leader.callers.submit(()).wait().unwrap();
            let role = leader.control.status().unwrap().role;
            assert!(!matches!(role, Role::Leader { transferee: Some(_), .. }));
        }
        assert_eq!(transfer.join().unwrap(), Err(ControlError::NotReady(3)));
        assert_eq!(leader.control.transfer_leadership(2, DEADLINE), Ok(()));
    }
}

#[test]
fn a_transfer_is_only_tried_once() {
    let net = Net::default();
    let [leader, _follower, _target] = net.voters();
    net.trap.store(true, SeqCst);
    let result = leader.control.transfer_leadership(3, DEADLINE);
    assert_eq!(result, Err(ControlError::TransferFailed(3)));
    assert_eq!(leader.callers.submit(()).wait(), Ok(1));
}

#[test]
fn a_voter_that_has_the_log_but_has_not_applied_it_does_not_take_over() {
    let net = Net::default();
    let [leader, healthy, slow] = net.voters();
    slow.is_slow.store(true, SeqCst);
    let writes = Vec::from_iter((0..2000).map(|_| leader.callers.submit(())));
    assert!(writes.into_iter().all(|write| write.wait().is_ok()));
    let commit = |node: &Node| node.control.status().unwrap().commit;
    wait_until("its log", || commit(&slow) == commit(&leader));
    let result = leader.control.transfer_leadership(3, 3 * HEARTBEAT);
    assert_eq!(result, Err(ControlError::NotReady(3)));

    leader.control.stop_within(DEADLINE);
    assert_eq!(healthy.callers.read_barrier().wait(), Ok(()));
    assert!(healthy.leads());
    slow.is_slow.store(false, SeqCst);
    assert_eq!(healthy.control.transfer_leadership(3, DEADLINE), Ok(()));
}

/// After etcd's issue 15702.
#[test]
fn a_stopping_leader_whose_successor_goes_down_chooses_another_at_once() {
    let net = Net::default();
    let [leader, others @ ..] = net.voters::<5>();
    net.trap.store(true, SeqCst);
    let began = Instant::now();
    leader.control.stop_within(DEADLINE);
    assert!(began.elapsed() < 10 * HEARTBEAT, "it has waited for the first transfer to time out");
    assert!(!net.trap.load(SeqCst));
    let successor = others.iter().find(|node| node.leads()).unwrap();
    assert_eq!(successor.callers.submit(()).wait(), Ok(1));
}

#[test]
fn a_leader_on_the_two_traits_hands_over_before_it_is_removed() {
    let removal = |it: &Control| it.remove_member(1, DEADLINE);
    let list = |it: &Control| it.change_members(&[2, 3, 4, 5], &[], DEADLINE);
    let demotion = |it: &Control| it.change_members(&[2, 3, 4, 5], &[1], DEADLINE);
    let calls: [fn(&Control) -> _; 3] = [removal, list, demotion];
    for (call, is_trapped) in calls.into_iter().zip([true, false, false]) {
        let net = Net::default();
        let [leader, others @ ..] = net.voters::<5>();
        let term = leader.control.status().unwrap().term;
        net.trap.store(is_trapped, SeqCst);
        assert_eq!(call(&leader.control), Ok(()));
        // Had it committed its own removal, it would have no successor yet.
        let statuses = Vec::from_iter(others.iter().filter_map(|node| node.control.status()));
        assert!(statuses.iter().any(|it| it.term > term && matches!(it.role, Role::Leader { .. })));
        assert_eq!(leader.control.status().unwrap().membership.voters, [2, 3, 4, 5].into());
    }
}

#[test]
fn a_removal_on_the_two_traits_leaves_no_write_with_an_unknown_outcome() {
    for removed in [1, 3] {
        let net = Net::default();
        let nodes = net.voters::<3>();
        let write_until_fenced = || {
            let mut applied = 0;
            loop {
                match nodes[removed - 1].callers.submit(()).wait() {
                    Ok(_) => applied += 1,
                    Err(error) => return (applied, error),
                }
            }
        };
        let ends = thread::scope(|scope| {
            let clients = [(); 4].map(|()| scope.spawn(write_until_fenced));
            assert_eq!(nodes[0].control.remove_member(removed, DEADLINE), Ok(()));
            clients.map(|client| client.join().unwrap())
        });
        assert!(ends.iter().all(|(_, error)| *error == FENCED), "{ends:?}");
        let applied: usize = ends.iter().map(|(applied, _)| applied).sum();
        assert_eq!(nodes[1].callers.submit(()).wait(), Ok(applied + 1));
    }
}

#[test]
fn a_removed_replica_that_is_started_again_says_so_and_fails_its_calls() {
    keep_warnings();
    let mut cluster: ReplicaCluster<Counter, Attempt<()>> =
        ReplicaCluster::start_with_callers(1, |_| Counter::new(), |it| &it.callers, |_, it| it);
    cluster.change_members(&[1, 921, 922], &[923]);
    let callers =
        |cluster: &ReplicaCluster<Counter, _>, id| cluster.with(id, |it| it.callers.clone());
    for id in 921..=923 {
        wait_until("a read", || callers(&cluster, id).read_barrier().wait().is_ok());
    }
    // A voter that hears of its removal, a voter that misses it, and a learner that misses it.
    cluster.crash(922);
    cluster.crash(923);
    cluster.change_members(&[1], &[]);
    cluster.wait_until("the notice", || cluster.control(921).is_removed());
    for (id, lines) in [(921, 2), (922, 1), (923, 1)] {
        cluster.restart(id);
        wait_until_eq(|| callers(&cluster, id).submit(()).wait(), Err(FENCED));
        assert_eq!(callers(&cluster, id).read_barrier().wait(), Err(FENCED));
        wait_until("the status", || cluster.control(id).is_removed());
        assert_eq!(warnings_with(&format!("replica {id} has been removed")), lines);
    }
    cluster.change_members(&[1, 922], &[]);
    assert_eq!(wait_for("its return", || callers(&cluster, 922).submit(()).wait().ok()), 1);
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Old {
    Register,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum New {
    Register,
    SetRack,
}

#[test]
fn a_wait_for_a_release_on_the_two_traits_needs_fresh_news_of_every_member() {
    let net = Net::default();
    let [leader, follower] = [1, 2].map(|id| net.start::<New>(id, 2));
    let old = net.start::<Old>(3, 1);
    add_voters(&leader, 3);
    let laggard = Err(Error::NotUpgraded { address: "3".into() });
    for node in [&leader, &follower] {
        assert_eq!(node.control.wait_for_release(1, DEADLINE), Ok(()));
        wait_until_eq(|| node.control.wait_for_release(2, 4 * HEARTBEAT), laggard.clone());
    }
    net.network.cut(3, 1);
    // Once this is committed, the leader has read all that replica 3 has sent.
    leader.callers.submit(New::Register).wait().unwrap();
    wait_until_eq(|| leader.control.wait_for_release(1, 4 * HEARTBEAT), laggard);
    leader.control.remove_member(old.id, DEADLINE).unwrap();
    assert_eq!(follower.control.wait_for_release(2, DEADLINE), Ok(()));
}

#[test]
fn a_replica_on_the_two_traits_that_cannot_read_a_request_is_outdated() {
    let net = Net::default();
    let [leader, _follower] = [1, 2].map(|id| net.start::<New>(id, 2));
    let old = net.start::<Old>(3, 1);
    add_voters(&leader, 3);
    assert_eq!(wait_for("a write", || old.callers.submit(Old::Register).wait().ok()), 1);
    assert_eq!(leader.callers.submit(New::SetRack).wait(), Ok(2));
    assert!(matches!(old.callers.read_barrier().wait(), Err(Error::Outdated(_))));
    assert!(matches!(old.callers.submit(Old::Register).wait(), Err(Error::Outdated(_))));
    assert_eq!(leader.callers.submit(New::Register).wait(), Ok(3));
}
