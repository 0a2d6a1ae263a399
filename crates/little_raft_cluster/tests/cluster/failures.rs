//! Checks that nothing fails silently, and that no caller can stop a replica.

use crate::{Add, Outbox, Replica, Sum, alone, keep_warnings, wait_until, warnings_with};
use little_raft::{LogUpdate, RejectionReason, StateMachine, StateMachineTransition, Storage};
use little_raft::{TransitionAbandonedReason, TransitionState};
use little_raft_cluster::{ChannelNetwork, Command, Config, Error, Handle};
use little_raft_cluster::{MemoryStorage, Plain, State, TestCluster};
use little_raft_disk::{ClusterID, DiskStorage, Identity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Barrier};
use std::time::Duration;
use std::{io, thread};
use test_support::free_address;

#[test]
fn a_panic_in_a_closure_reaches_its_caller_and_the_replica_carries_on() {
    let replica = alone(MemoryStorage::default()).unwrap();
    let look_up = |sum: &Plain<Sum>| BTreeMap::<i64, ()>::new()[&sum.value];
    let calls: [&dyn Fn(); 6] = [
        &|| _ = replica.read(|_| replica.read_stale(|_| ())),
        &|| _ = replica.read(look_up),
        &|| replica.read_stale(look_up),
        &|| _ = replica.submit_then(0, look_up),
        &|| _ = replica.enqueue(|sum| look_up(sum)),
        &|| _ = replica.wait_for(|_| panic!("on purpose")),
    ];
    for (count, call) in (1..).zip(calls) {
        assert!(catch_unwind(AssertUnwindSafe(call)).is_err());
        assert_eq!(replica.submit(1), Ok(count));
    }
}

#[test]
fn a_closure_that_stops_its_replica_does_not_wait_for_itself() {
    let replica = Arc::new(alone(MemoryStorage::default()).unwrap());
    replica.wait_for(|status| status.applied == 1).unwrap();
    let inner = replica.clone();
    let result = replica.submit_then(1, move |_| inner.stop().map_err(|error| error.kind()));
    assert_eq!(result, Ok(Err(io::ErrorKind::Deadlock)));
    replica.wait_until_stopped().unwrap();
}

type Update = LogUpdate<Add, Sum>;

/// A storage that calls a function before each write, which may block or fail.
struct Hooked<F> {
    before_write: F,
    storage: MemoryStorage<Add, Sum>,
}

impl<F: FnMut(&Update) -> io::Result<()>> Hooked<F> {
    fn new(before_write: F) -> Self {
        Hooked { before_write, storage: MemoryStorage::default() }
    }
}

impl<F: FnMut(&Update) -> io::Result<()> + Send> Storage<Add, Sum> for Hooked<F> {
    fn load(&mut self) -> io::Result<Option<Update>> {
        self.storage.load()
    }

    fn persist(&mut self, update: Update) -> io::Result<()> {
        (self.before_write)(&update)?;
        self.storage.persist(update)
    }
}

/// A storage that fails as soon as an update meets a condition.
fn failing_at(fails: fn(&Update) -> bool) -> impl Storage<Add, Sum> {
    Hooked::new(move |update| {
        if fails(update) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "this test's disk is full"));
        }
        Ok(())
    })
}

#[test]
fn a_replica_that_stops_logs_why_and_can_be_waited_for() {
    keep_warnings();
    let replica = alone(failing_at(|update| update.first == 2)).unwrap();
    replica.wait_for(|status| status.applied == 1).unwrap();
    thread::scope(|scope| {
        let waiter = scope.spawn(|| replica.wait_until_stopped());
        assert_eq!(replica.submit(1), Err(Error::Stopped));
        assert_eq!(waiter.join().unwrap().unwrap_err().kind(), io::ErrorKind::StorageFull);
    });
    assert_eq!(warnings_with("replica 1 stopped: this test's disk is full"), 1);
}

#[test]
fn a_snapshot_is_sent_again_as_soon_as_its_receiver_is_back() {
    // Without a hint, the leader would wait for 100 heartbeats, which is longer than a call's
    // timeout.
    let mut config = Config::new([1], 2);
    config.heartbeat_timeout = Duration::from_millis(400);
    config.election_timeout_range = (Duration::from_secs(1), Duration::from_secs(2));
    let network = ChannelNetwork::default();
    let start = |id, fails| -> Replica {
        let storage = failing_at(fails);
        let endpoint = network.endpoint(id);
        Handle::start(config.clone(), endpoint, storage, Plain::default(), Add::default()).unwrap()
    };
    let leader = start(1, |_| false);
    wait_until("a long log", || leader.submit(1).is_ok_and(|sum| sum >= 10));
    let learner = start(2, |update| update.snapshot.is_some());
    leader.change_members([1], [2]).unwrap();
    learner.wait_until_stopped().unwrap_err();
    start(2, |_| false).wait_for(|status| status.applied > 0).unwrap();
}

static ENTERED: Barrier = Barrier::new(2);
static RELEASED: Barrier = Barrier::new(2);

/// Blocks in `apply` until the test releases it.
#[derive(Clone, Default)]
struct Stuck;

impl State for Stuck {
    type Command = bool;
    type Outcome = ();

    fn apply(&mut self, gets_stuck: bool) {
        if gets_stuck {
            ENTERED.wait();
            RELEASED.wait();
        }
    }
}

#[test]
fn every_call_times_out_while_the_state_machine_is_busy() {
    let mut config = Config::new([1], 0);
    config.call_timeout = Duration::from_millis(50);
    let endpoint = ChannelNetwork::default().endpoint(1);
    let storage = MemoryStorage::default();
    let replica =
        Handle::start(config, endpoint, storage, Plain(Stuck), Command::default()).unwrap();
    wait_until("a leader", || replica.submit(false).is_ok());
    assert_eq!(replica.submit(true), Err(Error::Timeout));
    ENTERED.wait();
    // A call that ignored its timeout would never return, so we make them in another thread.
    thread::scope(|scope| {
        let calls = scope.spawn(|| {
            [
                replica.submit(false),
                replica.read(|_| ()),
                replica.enqueue(|_| ()),
                replica.add_voter(2),
                replica.change_members([1], []),
                replica.transfer_leadership(2),
                replica.wait_for(|_| false).map(drop),
            ]
        });
        let has_ended =
            catch_unwind(AssertUnwindSafe(|| wait_until("timeouts", || calls.is_finished())));
        RELEASED.wait();
        assert!(has_ended.is_ok());
        assert_eq!(calls.join().unwrap(), [Err(Error::Timeout); 7]);
    });
}

/// Postcard can write a `serde_json::Value`, but cannot read it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Documents(Vec<serde_json::Value>);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Change {
    Text(String),
    Value(serde_json::Value),
    Nothing,
}

impl State for Documents {
    type Command = Change;
    type Outcome = ();

    fn apply(&mut self, change: Change) {
        let Documents(documents) = self;
        match change {
            Change::Text(text) => documents.push(text.into()),
            Change::Value(value) => documents.push(value),
            Change::Nothing => {}
        }
    }
}

#[test]
#[should_panic = "could not be stored in a snapshot: it cannot be read back"]
fn a_test_cluster_catches_a_state_that_cannot_be_read_back_even_after_one_command() {
    let cluster = TestCluster::of(Documents::default(), 1);
    cluster.submit(Change::Text("a letter".into())).unwrap();
}

#[test]
fn a_replica_keeps_its_log_and_carries_on_if_its_state_cannot_be_read_back() {
    keep_warnings();
    let dir = tempfile::tempdir().unwrap();
    little_raft_disk::create(&dir, ClusterID::random(), 1).unwrap();
    for start in 1..=2 {
        let machine = Plain(Documents::default());
        let replica =
            Handle::open(Config::new([1], 2), &dir, [(1, free_address())], machine).unwrap();
        replica.wait_for(|status| status.leader == Some(1)).unwrap();
        for _ in 0..5 {
            assert_eq!(replica.submit(Change::Text("a letter".into())), Ok(()));
        }
        assert_eq!(replica.read(|Plain(Documents(documents))| documents.len()), Ok(5 * start));
    }
    assert!(warnings_with("the log keeps growing, because a snapshot cannot be stored") > 0);
}

#[test]
fn a_command_that_cannot_be_read_back_is_refused_and_the_replica_carries_on() {
    let cluster = TestCluster::of(Documents::default(), 3);
    assert_eq!(cluster.submit(Change::Value(7.into())), Err(Error::Unreadable));
    assert_eq!(cluster.submit(Change::Nothing), Ok(()));
}

#[test]
fn a_command_that_cannot_be_read_back_never_reaches_a_disk_behind_a_network_of_channels() {
    let dir = tempfile::tempdir().unwrap();
    let identity = Identity { cluster: ClusterID::random(), replica: 1 };
    little_raft_disk::create(&dir, identity.cluster, identity.replica).unwrap();
    let start = || {
        let endpoint = ChannelNetwork::default().endpoint(1);
        let storage = DiskStorage::open(&dir, identity).unwrap();
        let machine = Plain(Documents::default());
        let config = Config::new([1], 0);
        let replica =
            Handle::start(config, endpoint, storage, machine, Command::default()).unwrap();
        replica.wait_for(|status| status.leader == Some(1)).unwrap();
        replica
    };
    let replica = start();
    assert_eq!(replica.submit(Change::Text("before".into())), Ok(()));
    assert_eq!(replica.submit(Change::Value(7.into())), Err(Error::Unreadable));
    assert_eq!(replica.submit(Change::Text("after".into())), Ok(()));
    replica.stop().unwrap();

    let documents = start().read(|Plain(Documents(documents))| documents.clone()).unwrap();
    assert_eq!(documents, ["before", "after"]);
}

#[test]
fn a_state_machine_that_queues_an_unreadable_transition_is_told_so_and_the_replica_carries_on() {
    keep_warnings();
    let config = Config::new([1], 0);
    let cluster = TestCluster::start(config, |_| Outbox::default(), Command::default());
    let leader = cluster.replica(cluster.wait_for_leader().unwrap());
    let unreadable = Command::from(Change::Value(7.into()));
    let id = unreadable.get_id();
    leader.enqueue(|outbox| outbox.pending.push(unreadable)).unwrap();
    let report = (id, TransitionState::Abandoned(TransitionAbandonedReason::ConflictWithLeader));
    wait_until("a report", || leader.read_stale(|outbox| outbox.reports.contains(&report)));
    assert_eq!(warnings_with("dropped a transition from the state machine"), 1);
    assert_eq!(cluster.submit(Change::Nothing), Ok(()));
}

#[test]
fn a_call_that_times_out_before_the_replica_has_picked_it_up_has_no_effect() {
    let mut config = Config::new([1], 0);
    config.call_timeout = Duration::from_millis(50);
    let endpoint = ChannelNetwork::default().endpoint(1);
    let (enter, entered) = channel();
    let (release, released) = channel::<()>();
    // The replica blocks while writing its second entry, until we drop `release`.
    let storage = Hooked::new(move |update| {
        if update.first == 2 {
            let _ = enter.send(());
            let _ = released.recv();
        }
        Ok(())
    });
    let replica: Replica =
        Handle::start(config, endpoint, storage, Plain::default(), Add::default()).unwrap();
    wait_until("a leader", || replica.read(|_| ()).is_ok());
    wait_until("a slow write", || replica.submit(1).is_err() && entered.try_recv().is_ok());

    let results = [replica.submit(100).map(drop), replica.change_members([1], [9])];
    drop(release);
    assert_eq!(results, [Err(Error::Timeout); 2]);
    wait_until("a later command", || replica.submit(0).is_ok());
    assert_eq!(replica.read_stale(|sum| sum.value), 1);
    assert_eq!(replica.status().unwrap().membership.members(), [1].into());
}

/// How often the ID of [`Step::Noop`] was asked for. A handle passes reads to its replica under
/// that ID, which is the only trace that a read leaves once its caller has given up.
static NOOP_IDS: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    Noop,
    Block,
    Pass,
}

impl StateMachineTransition for Step {
    type TransitionID = Step;

    fn get_id(&self) -> Step {
        if *self == Step::Noop {
            NOOP_IDS.fetch_add(1, Ordering::SeqCst);
        }
        self.clone()
    }
}

/// Blocks in [`Step::Block`] until the other end of `released` is dropped.
struct Gate {
    enter: Sender<()>,
    released: Receiver<()>,
}

impl StateMachine<Step> for Gate {
    fn register_transition_state(&mut self, _: Step, _: TransitionState) {}

    fn apply_transition(&mut self, step: Step) {
        if step == Step::Block {
            let _ = self.enter.send(());
            let _ = self.released.recv();
        }
    }

    fn get_pending_transitions(&mut self) -> Vec<Step> {
        Vec::new()
    }
}

#[test]
fn a_read_that_times_out_before_the_replica_has_picked_it_up_is_withdrawn() {
    let mut config = Config::new([1], 0);
    config.call_timeout = Duration::from_millis(50);
    let endpoint = ChannelNetwork::default().endpoint(1);
    let (enter, entered) = channel();
    let (release, released) = channel();
    let gate = Gate { enter, released };
    let storage = MemoryStorage::default();
    let replica = Handle::start(config, endpoint, storage, gate, Step::Noop).unwrap();
    wait_until("a leader", || replica.propose(Step::Pass).is_ok());
    wait_until("a stuck replica", || {
        replica.propose(Step::Block).is_err() && entered.try_recv().is_ok()
    });
    let noop_ids = || NOOP_IDS.load(Ordering::SeqCst);
    let before = noop_ids();

    let result = replica.read(|_| ());
    drop(release);
    assert_eq!(result, Err(Error::Timeout));
    // The replica picks up the waiting reads together with the transitions.
    wait_until("a later transition", || replica.propose(Step::Pass).is_ok());
    assert_eq!(noop_ids(), before, "the replica picked up a read that nobody was waiting for");
    wait_until("a later read", || replica.read(|_| ()).is_ok());
    assert!(noop_ids() > before, "this test cannot see reads any more");
}

#[test]
fn a_slow_read_does_not_hold_up_the_loop_even_if_another_read_arrives() {
    let mut config = Config::for_tests(1);
    config.call_timeout = Duration::from_millis(20);
    let endpoint = ChannelNetwork::default().endpoint(1);
    let storage = MemoryStorage::default();
    let replica: Replica =
        Handle::start(config, endpoint, storage, Plain::default(), Add::default()).unwrap();
    wait_until("a leader", || replica.read(|_| ()).is_ok());
    replica.read_stale(|_| {
        assert_eq!(replica.read(|_| ()), Err(Error::Timeout));
        // Only the replica's loop can answer this.
        let rejected = Err(Error::Rejected(RejectionReason::InvalidTransferee));
        wait_until("an answer", || replica.transfer_leadership(9) == rejected);
    });
}
