//! `Callers` takes the calls of a state machine on the two traits, at any replica.

use crate::support::{DEADLINE, keep_warnings, wait_for_warning, wait_until};
use little_raft::{Cluster, Message, ReadState, Replica, ReplicaID, Snapshot, StateMachine};
use little_raft::{Status, TransitionState};
use little_raft_cluster::endpoint::{Attempt, Callers, Control};
use little_raft_cluster::testing::ReplicaCluster;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_cluster::{Advice, Error, delegate_to_callers};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

const HEARTBEAT: Duration = Duration::from_millis(100);
/// No test waits for this long, so a call that ends has ended for another reason.
const FOREVER: Duration = Duration::from_secs(3600);

trait Item: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> Item for T {}

/// Answers each request with its position and the request itself.
struct List<R = u32> {
    items: Vec<R>,
    callers: Callers<R, (usize, R)>,
    /// The hook that is not passed on.
    forgotten: &'static str,
    /// What the leader puts in front of each batch.
    stamp: Option<R>,
}

impl<R> List<R> {
    fn new(timeout: Duration, max_pending_bytes: usize) -> Self {
        let callers = Callers::with_limits(timeout, max_pending_bytes);
        List { items: Vec::new(), callers, forgotten: "", stamp: None }
    }

    fn patient() -> Self {
        List::new(FOREVER, 64 << 20)
    }
}

impl<R: Item> StateMachine<Attempt<R>, Vec<R>> for List<R> {
    fn apply_transition(&mut self, attempt: Attempt<R>) {
        self.callers.apply_transition(attempt, |item| {
            self.items.push(item.clone());
            (self.items.len() - 1, item)
        });
    }

    fn get_pending_transitions(&mut self) -> Vec<Attempt<R>> {
        let mut attempts = self.callers.get_pending_transitions();
        if !attempts.is_empty() {
            attempts.splice(..0, self.stamp.clone().map(Attempt::from));
        }
        attempts
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        if self.forgotten != "register_transition_state" {
            self.callers.register_transition_state(id, state);
        }
    }

    fn register_applied_index(&mut self, index: usize, term: usize) {
        if self.forgotten != "register_applied_index" {
            self.callers.register_applied_index(index, term);
        }
    }

    fn get_pending_reads(&mut self) -> Vec<u64> {
        if self.forgotten == "get_pending_reads" {
            return Vec::new();
        }
        self.callers.get_pending_reads()
    }

    fn register_read_state(&mut self, id: u64, state: ReadState) {
        if self.forgotten != "register_read_state" {
            self.callers.register_read_state(id, state);
        }
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Vec<R>> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.items.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Vec<R>>) {
        self.items = snapshot.data;
    }
}

type Lists = ReplicaCluster<List, Attempt<u32>, Vec<u32>>;

fn start(voters: usize, new_list: impl Fn() -> List + 'static) -> Lists {
    ReplicaCluster::start_with_callers(voters, move |_| new_list(), |it| &it.callers, |_, it| it)
}

fn callers(cluster: &Lists, id: ReplicaID) -> Callers<u32, (usize, u32)> {
    cluster.with(id, |list| list.callers.clone())
}

/// Returns the leader, and a follower that has heard from it.
fn roles(cluster: &Lists) -> (ReplicaID, ReplicaID) {
    let leader = cluster.wait_for_leader();
    let follower = leader % 3 + 1;
    callers(cluster, follower).read_barrier().wait().unwrap();
    (leader, follower)
}

#[test]
fn each_caller_gets_its_own_answer_at_any_replica_and_a_read_sees_all_writes() {
    let cluster = start(3, List::patient);
    let calls = (0..30_000).map(|item| callers(&cluster, item as usize % 3 + 1).submit(item));
    let answers = Vec::from_iter(Vec::from_iter(calls).into_iter().map(|it| it.wait().unwrap()));
    for id in 1..=3 {
        callers(&cluster, id).read_barrier().wait().unwrap();
        let items = cluster.with(id, |list| list.items.clone());
        assert_eq!(items.len(), 30_000);
        for (item, (position, echo)) in (0..).zip(&answers) {
            assert_eq!((*echo, items[*position]), (item, item));
        }
    }
    assert!(answers.iter().step_by(3).is_sorted(), "one replica's writes keep their order");
}

#[test]
fn a_write_that_a_lost_leader_never_got_goes_to_the_next_leader_at_most_once() {
    let cluster = start(3, List::patient);
    let (leader, follower) = roles(&cluster);
    cluster.isolate(leader);
    let result = callers(&cluster, follower).submit(7).wait();
    // On a busy machine, the election can take so long that the caller is told first.
    assert!(matches!(result, Ok((0, 7)) | Err(Error::OutcomeUnknown)), "{result:?}");
    cluster.heal();
    cluster.wait_for("a read", || callers(&cluster, leader).read_barrier().wait().ok());
    assert_eq!(cluster.with(leader, |list| list.items.len()), usize::from(result.is_ok()));
}

#[test]
fn callers_do_not_wait_for_their_timeout_if_no_new_leader_appears() {
    let mut cluster = start(3, List::patient);
    let (leader, follower) = roles(&cluster);
    cluster.crash(follower % 3 + 1);
    cluster.isolate(leader);
    let callers = [leader, follower].map(|id| callers(&cluster, id));
    let calls = callers.each_ref().map(|callers| (callers.submit(7), callers.read_barrier()));
    for (write, read) in calls {
        assert!(matches!(write.wait(), Err(Error::OutcomeUnknown | Error::Timeout)));
        assert_eq!(read.wait(), Err(Error::Timeout));
    }
    // This one goes nowhere, so its caller may repeat it elsewhere.
    assert_eq!(callers[1].submit(8).wait().unwrap_err().advice(), Advice::Retry);
}

#[test]
fn the_callers_of_a_frozen_replica_do_not_wait_for_their_timeout() {
    let cluster = start(3, List::patient);
    let (leader, _) = roles(&cluster);
    let result = cluster.with(leader, |list| list.callers.submit(7).wait());
    // The replica may still be ending an iteration, and then takes the write before it freezes.
    assert!(matches!(result, Err(Error::Timeout | Error::OutcomeUnknown)), "{result:?}");
}

#[test]
fn a_flood_is_refused_and_callers_hear_when_their_replica_stops() {
    let mut cluster = start(3, || List::new(FOREVER, 10_000));
    cluster.crash(2);
    cluster.crash(3);
    let callers = callers(&cluster, 1);
    let mut flood = Vec::from_iter((0..1_000).map(|item| callers.submit(item)));
    assert_eq!(flood.pop().unwrap().wait(), Err(Error::Busy));
    let read = callers.read_barrier();
    let _list = cluster.crash(1);
    assert_eq!(flood.swap_remove(0).wait(), Err(Error::Stopped));
    assert_eq!(read.wait(), Err(Error::Stopped));
    assert_eq!(callers.submit(1).wait(), Err(Error::Stopped));
}

#[test]
fn a_call_ends_although_no_replica_was_ever_started() {
    let callers = Callers::<u32, ()>::with_limits(Duration::from_millis(10), 1000);
    assert_eq!(callers.submit(1).wait(), Err(Error::Timeout));
    let orphan = List::<u32>::patient().callers.submit(1);
    assert_eq!(orphan.wait(), Err(Error::Stopped));
}

#[test]
fn a_request_that_cannot_be_stored_is_refused_at_once() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Tree(Vec<Tree>);

    let tree = (0..200).fold(Tree(vec![]), |tree, _| Tree(vec![tree]));
    let error = Callers::<Tree, ()>::default().submit(tree).wait().unwrap_err();
    assert_eq!(error.advice(), Advice::GiveUp);
    assert!(error.to_string().contains("nested too deeply"), "{error}");
}

#[test]
fn a_request_that_cannot_be_encoded_or_decoded_leaves_the_leader_in_office() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Request {
        Good,
        #[serde(skip_deserializing)]
        Unreadable,
        #[serde(skip_serializing)]
        Unwritable,
    }

    let (leader, learner) = leader_and_learner::<Request, Request>(true);
    let term = leader.control.status().unwrap().term;
    for replica in [&leader, &learner] {
        for request in [Request::Unreadable, Request::Unwritable] {
            let name = format!("{request:?}");
            let result = replica.callers.submit(request).wait();
            assert!(
                matches!(&result, Err(Error::Invalid(why)) if why.contains(&name)),
                "{result:?}"
            );
        }
    }
    assert_eq!(learner.callers.submit(Request::Good).wait(), Ok((0, Request::Good)));
    assert_eq!(leader.control.status().unwrap().term, term);
}

#[test]
fn the_macro_passes_all_hooks_on_and_an_entry_is_saved_before_it_is_answered() {
    #[derive(Default)]
    struct Saved {
        items: Vec<u32>,
        saved: Arc<Mutex<Vec<u32>>>,
        callers: Callers<u32, usize>,
    }

    impl StateMachine<Attempt<u32>> for Saved {
        delegate_to_callers!(
            u32,
            self.callers,
            |item| {
                self.items.push(item);
                self.items.len()
            },
            after_entry: |_index, _term| self.saved.lock().unwrap().clone_from(&self.items),
        );
    }

    let new = |_| Saved::default();
    let cluster = ReplicaCluster::start_with_callers(1, new, |it| &it.callers, |_, it| it);
    cluster.wait_for_leader();
    let (callers, saved) = cluster.with(1, |it| (it.callers.clone(), it.saved.clone()));
    for count in 1..=100 {
        assert_eq!(callers.submit(7).wait(), Ok(count));
        assert_eq!(saved.lock().unwrap().len(), count);
        assert_eq!(callers.read_barrier().wait(), Ok(()));
    }
}

#[test]
fn a_leader_that_loses_its_quorum_before_its_first_read_tells_nobody_to_give_up() {
    // These calls time out well before the leader steps down.
    let mut cluster = start(3, || List::new(Duration::from_millis(50), 1000));
    let leader = cluster.wait_for_leader();
    let callers = callers(&cluster, leader);
    cluster.wait_for("a write", || callers.submit(7).wait().ok());
    for follower in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.crash(follower);
    }
    cluster.wait_for("the leader to step down", || {
        let read = callers.read_barrier();
        let write = callers.submit(8);
        assert_eq!(read.wait(), Err(Error::Timeout));
        assert_ne!(write.wait().unwrap_err().advice(), Advice::GiveUp);
        cluster.control(leader).status().filter(|status| status.leader.is_none())
    });
}

#[test]
fn a_read_that_is_never_answered_is_logged_and_writes_go_on() {
    keep_warnings();
    let forgotten = "register_read_state";
    let cluster = start(1, move || List { forgotten, ..List::new(Duration::from_secs(1), 1000) });
    cluster.wait_for_leader();
    let callers = callers(&cluster, 1);
    assert_eq!(callers.read_barrier().wait(), Err(Error::Timeout));
    wait_for_warning("calls `Callers::register_read_state`");
    cluster.wait_for("a write", || callers.submit(7).wait().ok());
}

#[test]
fn callers_that_lack_the_endpoint_or_the_notifications_say_so() {
    keep_warnings();
    for forgotten in ["`Endpoint::with_callers`", "`Callers::notifications`"] {
        let list = List::<u32>::patient();
        let callers = list.callers.clone();
        let endpoint = ChannelNetwork::default().endpoint(1);
        let (endpoint, recv_transition) = match forgotten {
            "`Endpoint::with_callers`" => (endpoint, callers.notifications()),
            _ => (endpoint.with_callers(&callers), crossbeam_channel::never()),
        };
        let control = endpoint.control();
        let recv_msg = endpoint.notifications();
        let list = Arc::new(Mutex::new(list));
        let replica = endpoint.into_replica([1], list, Attempt::NOOP, HEARTBEAT);
        let thread = thread::spawn(move || replica.start(recv_msg, recv_transition));

        let _write = callers.submit(7);
        wait_for_warning(forgotten);
        control.halt();
        thread.join().unwrap().unwrap();
    }
}

#[test]
fn a_hook_that_is_not_passed_on_is_named_and_applies_nothing_twice() {
    let hooks = ["register_transition_state", "register_applied_index", "get_pending_reads"];
    for forgotten in hooks {
        let cluster =
            start(1, move || List { forgotten, ..List::new(Duration::from_secs(1), 1000) });
        let callers = callers(&cluster, 1);
        let _ = callers.submit(7).wait();
        let text = cluster.wait_for("the advice", || match callers.read_barrier().wait() {
            Err(Error::Invalid(text)) => Some(text),
            _ => None,
        });
        assert!(text.contains(forgotten), "{text}");
        assert!(cluster.with(1, |list| list.items.len()) <= 1);
    }
}

/// A replica with a real endpoint, which stops when this is dropped.
struct Running<R> {
    callers: Callers<R, (usize, R)>,
    list: Arc<Mutex<List<R>>>,
    control: Control,
}

impl<R> Drop for Running<R> {
    fn drop(&mut self) {
        self.control.halt();
    }
}

/// Replica 1 is the only voter, and makes replica 2 its learner.
fn leader_and_learner<L: Item, R: Item>(is_forwarding: bool) -> (Running<L>, Running<R>) {
    fn run<R: Item>(network: &ChannelNetwork, id: ReplicaID, is_forwarding: bool) -> Running<R> {
        let list = List::patient();
        let callers = list.callers.clone();
        let list = Arc::new(Mutex::new(list));
        let endpoint = network.endpoint(id);
        let endpoint = if is_forwarding { endpoint.with_callers(&callers) } else { endpoint };
        let control = endpoint.control();
        let (recv_msg, recv_transition) = (endpoint.notifications(), callers.notifications());
        let replica = endpoint.into_replica([1], list.clone(), Attempt::NOOP, HEARTBEAT);
        thread::spawn(move || replica.start(recv_msg, recv_transition).unwrap());
        Running { callers, list, control }
    }

    let network = ChannelNetwork::default();
    let (leader, learner) = (run(&network, 1, is_forwarding), run(&network, 2, true));
    wait_until("the leader", || leader.control.status().is_some_and(|it| it.leader == Some(1)));
    // The leader's first entry is no change of the members that would stand in the way.
    leader.control.change_members(&[1], &[2], DEADLINE).unwrap();
    (leader, learner)
}

#[test]
fn a_leader_without_callers_gets_no_calls() {
    let (leader, learner) = leader_and_learner::<u32, u32>(false);
    assert_eq!(learner.callers.submit(7).wait(), Err(Error::NotLeader { leader: 1 }));
    assert_eq!(learner.callers.read_barrier().wait(), Err(Error::NotLeader { leader: 1 }));
    assert!(leader.list.lock().unwrap().items.is_empty());
}

#[test]
fn a_request_that_the_leader_cannot_read_is_refused_and_its_neighbors_are_not() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        Known(u8),
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Known(u8),
        Unknown,
    }

    let (leader, learner) = leader_and_learner::<Old, New>(true);
    let calls = [New::Known(1), New::Unknown, New::Known(2)].map(|it| learner.callers.submit(it));
    let [first, second, third] = calls.map(|call| call.wait());
    assert_eq!([first, third], [Ok((0, New::Known(1))), Ok((1, New::Known(2)))]);
    assert!(second.unwrap_err().to_string().contains("the leader cannot read"));
    assert_eq!(leader.list.lock().unwrap().items, [Old::Known(1), Old::Known(2)]);
}

#[test]
fn with_a_cluster_of_ones_own_calls_work_at_the_leader() {
    struct Alone(Callers<u32, (usize, u32)>, Arc<Mutex<List>>);

    impl Cluster<Attempt<u32>, Vec<u32>> for Alone {
        fn send_message(&mut self, _: ReplicaID, _: Message<Attempt<u32>, Vec<u32>>) {}
        fn receive_messages(&mut self) -> Vec<Message<Attempt<u32>, Vec<u32>>> {
            Vec::new()
        }
        fn halt(&self) -> bool {
            self.1.lock().unwrap().items.contains(&0)
        }
        fn register_leader(&mut self, _: Option<ReplicaID>) {}
        fn register_status(&mut self, status: Status) {
            self.0.register_status(&status);
        }
    }

    let list = List::patient();
    let callers = list.callers.clone();
    let list = Arc::new(Mutex::new(list));
    let cluster = Arc::new(Mutex::new(Alone(callers.clone(), list.clone())));
    let election = (5 * HEARTBEAT, 10 * HEARTBEAT);
    let replica = Replica::new(1, vec![], cluster, list, Attempt::NOOP, HEARTBEAT, election);
    let recv_transition = callers.notifications();
    let thread = thread::spawn(move || replica.start(crossbeam_channel::never(), recv_transition));
    assert_eq!(callers.submit(7).wait(), Ok((0, 7)));
    assert_eq!(callers.read_barrier().wait(), Ok(()));
    assert_eq!(callers.submit(0).wait(), Ok((1, 0)));
    thread.join().unwrap().unwrap();
    assert_eq!(callers.submit(8).wait(), Err(Error::Stopped));
}

#[test]
fn a_clean_stop_on_the_two_traits_finishes_the_open_calls_and_hands_over() {
    let cluster = start(3, List::patient);
    let (leader, follower) = roles(&cluster);
    let writes = Vec::from_iter((0..1000).map(|item| callers(&cluster, leader).submit(item)));
    let stopped = callers(&cluster, leader);
    cluster.control(leader).stop(DEADLINE);

    assert!(writes.into_iter().map(|it| it.wait()).eq((0..1000).map(|it| Ok((it as usize, it)))));
    assert_eq!(stopped.submit(0).wait(), Err(Error::Stopped));
    let leads = |id| cluster.control(id).status().is_some_and(|it| it.leader == Some(id));
    assert!(cluster.ids().into_iter().any(|id| id != leader && leads(id)));
    assert_eq!(callers(&cluster, follower).submit(7).wait(), Ok((1000, 7)));
}

#[test]
fn a_deposed_leaders_decision_is_not_forwarded() {
    let cluster = start(3, List::patient);
    let (old, follower) = roles(&cluster);
    assert_eq!(cluster.control(follower).leader_id(), Some(old));
    assert_eq!(cluster.control(follower).leader(), Some(old.to_string()));
    assert!(callers(&cluster, follower).leadership().is_none());
    let at_old = callers(&cluster, old);
    let leadership = at_old.wait_for_leadership().wait().unwrap();
    assert_eq!(at_old.submit_as_leader(&leadership, 1).wait(), Ok((0, 1)));

    cluster.isolate(old);
    let decision = at_old.submit_as_leader(&leadership, 2);
    let new = callers(&cluster, cluster.wait_for_leader());
    let next = new.wait_for_leadership().wait().unwrap();
    assert!(next.fencing_token() > leadership.fencing_token());
    assert_eq!(new.submit_as_leader(&next, 3).wait(), Ok((1, 3)));
    cluster.heal();
    // If the election has taken long, the old leader has given up on the call.
    assert!(matches!(decision.wait(), Err(Error::LeadershipEnded | Error::OutcomeUnknown)));
    assert_eq!(leadership.ended().wait(), Ok(()));
    assert_eq!(at_old.submit_as_leader(&leadership, 4).wait(), Err(Error::LeadershipEnded));
    cluster.wait_for("a write", || at_old.submit(5).wait().ok());
    assert_eq!(cluster.with(old, |list| list.items[..3].to_vec()), [1, 3, 5]);
}

#[test]
fn those_who_wait_for_a_leadership_or_its_end_hear_when_their_replica_stops() {
    let mut cluster = start(3, List::patient);
    let (leader, follower) = roles(&cluster);
    let end = callers(&cluster, leader).wait_for_leadership().wait().unwrap().ended();
    let never = callers(&cluster, follower).wait_for_leadership();
    cluster.crash(follower);
    assert_eq!(never.wait().err(), Some(Error::Stopped));
    cluster.crash(leader);
    assert!(matches!(end.wait(), Ok(()) | Err(Error::Stopped)));
}

#[test]
fn a_leader_may_put_attempts_of_its_own_in_front() {
    let cluster = start(3, || List { stamp: Some(0), ..List::patient() });
    let (leader, follower) = roles(&cluster);
    let calls =
        (1..=200).map(|item| callers(&cluster, [leader, follower][item as usize % 2]).submit(item));
    let answers = Vec::from_iter(Vec::from_iter(calls).into_iter().map(|it| it.wait().unwrap()));
    callers(&cluster, follower).read_barrier().wait().unwrap();
    let items = cluster.with(follower, |list| list.items.clone());
    assert_eq!(items[0], 0);
    for (item, (position, echo)) in (1..).zip(answers) {
        assert_eq!((echo, items[position]), (item, item));
    }
}
