//! Replicas that panic, hang and stop.

use crate::support::{wait_for_status, *};
use little_raft::{LogUpdate, Storage};
use little_raft_cluster::health::Phase;
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::testing::replica_dir::ReplicaDir;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_cluster::{Config, Error, Handle, SnapshotData, State, Transition};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

#[test]
fn a_panic_in_a_closure_reaches_its_caller_and_the_replica_carries_on() {
    let replica: Handle<Sum> = alone(Config::for_tests(1));
    assert!(
        catch_unwind(AssertUnwindSafe(|| replica.read(|_| panic!("in a read")).wait())).is_err()
    );
    assert!(
        catch_unwind(AssertUnwindSafe(|| replica.read_stale(|_| panic!("in a read")))).is_err()
    );
    assert_eq!(replica.submit(1).wait(), Ok(1));
}

#[test]
fn a_closure_may_call_its_replica_and_even_stop_it() {
    let replica: Handle<Sum> = alone(Config::for_tests(1));
    replica.submit(1).wait().unwrap();
    let stop_during_a_write = |_: &Sum| {
        let write = replica.submit(1);
        wait_until("the store to wait for us", || replica.health().phase == Phase::Stuck);
        replica.stop().unwrap();
        write.wait()
    };
    let outcome = replica.read(stop_during_a_write).wait().unwrap();
    assert!(matches!(outcome, Err(Error::OutcomeUnknown | Error::Stopped)), "{outcome:?}");
}

#[test]
fn a_slow_read_does_not_hold_up_other_reads() {
    let replica: Handle<Sum> = alone(Config::for_tests(1));
    assert_eq!(replica.read(|_| replica.read(|sum| sum.value).wait()).wait(), Ok(Ok(0)));
}

#[test]
fn an_awaited_read_does_not_block_its_thread_while_apply_hangs() {
    static GATE: Mutex<()> = Mutex::new(());
    static IS_APPLYING: AtomicBool = AtomicBool::new(false);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Hanging;

    impl State for Hanging {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, (): ()) {
            IS_APPLYING.store(true, SeqCst);
            drop(GATE.lock());
        }
    }

    let mut config = Config::for_tests(1);
    config.call_timeout = Duration::from_secs(2);
    let replica: Handle<Hanging> = alone(config);
    insist(|| replica.read(|_| ()).wait());
    let [mut first, mut second, last] = [(); 3].map(|()| replica.read(|_| ()));
    // Reads get their permission in order, so the other two now only need the state.
    last.wait().unwrap();
    let gate = GATE.lock();
    drop(replica.submit(()));
    wait_until("apply", || IS_APPLYING.load(SeqCst));

    let (signal, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(Signal(signal)));
    let poll = |read: &mut _| Future::poll(Pin::new(read), &mut Context::from_waker(&waker));
    let finish = |read: &mut _| loop {
        match poll(read) {
            Poll::Ready(result) => return result,
            Poll::Pending => woken.recv_timeout(DEADLINE).unwrap(),
        }
    };
    assert_eq!(poll(&mut first), Poll::Pending);
    assert_eq!(finish(&mut first), Err(Error::Timeout));
    assert_eq!(poll(&mut second), Poll::Pending);
    drop(gate);
    assert_eq!(finish(&mut second), Ok(()));
}

#[test]
fn a_panic_in_apply_stops_the_replica_hides_its_state_and_is_reported() {
    keep_warnings();
    let replica: Handle<Sum> = alone(Config::for_tests(1));
    assert_eq!(replica.submit(13).wait(), Err(Error::OutcomeUnknown));
    assert!(replica.wait_until_stopped().unwrap_err().to_string().contains("panics at 13"));
    assert!(warnings_with("replica 1 stopped: its state machine or storage panicked") > 0);
    assert_eq!(replica.submit(1).wait(), Err(Error::Stopped));
    assert_eq!(replica.add_voter("2").wait(), Err(Error::Stopped));
    assert_eq!(replica.read_stale(|sum| sum.value), Err(Error::Stopped));
    assert!(replica.status().is_none());
}

#[test]
fn a_storage_that_cannot_load_fails_the_start() {
    struct Broken;

    impl Storage<Transition, SnapshotData> for Broken {
        fn load(&mut self) -> io::Result<Option<LogUpdate<Transition, SnapshotData>>> {
            Err(io::ErrorKind::InvalidData.into())
        }

        fn persist(&mut self, _: LogUpdate<Transition, SnapshotData>) -> io::Result<()> {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    let endpoint = ChannelNetwork::default().endpoint(1);
    let dir = ReplicaDir::new().unwrap();
    let break_log = |_| Box::new(Broken) as AnyStorage;
    let result = Handle::start(Config::for_tests(1), endpoint, &dir, break_log, Sum::default());
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[test]
fn callers_are_released_when_the_replica_stops() {
    // An initial member would have a snapshot from the start.
    let replica: Handle<Sum> = alone(Config::new(["2", "3"]));
    let calls = [replica.add_voter("4"), replica.snapshot()];
    let write = replica.submit(1);
    let read = replica.read(|_| ());
    replica.stop().unwrap();
    assert_eq!(write.wait(), Err(Error::Stopped));
    assert_eq!(read.wait(), Err(Error::Stopped));
    assert_eq!(calls.map(|call| call.wait()), [Err(Error::Stopped), Err(Error::Stopped)]);
}

#[test]
fn calls_time_out_while_the_disk_hangs_and_say_whether_they_can_still_take_effect() {
    let mut config = Config::for_tests(1);
    config.call_timeout = Duration::from_millis(500);
    config.snapshot_bytes = usize::MAX;
    let disk = TestDisk::new();
    let replica: Handle<Sum> = disk.start_alone(config);
    insist(|| replica.read(|_| ()).wait());
    let mut sent = None;
    let gate = disk.stall(|| sent = Some(replica.submit(1)));
    let unsent = replica.submit(20);
    let read = replica.read(|_| ());
    let change = replica.add_voter("2");
    assert_eq!(sent.unwrap().wait(), Err(Error::OutcomeUnknown));
    assert_eq!(unsent.wait(), Err(Error::Timeout));
    assert_eq!(read.wait(), Err(Error::Timeout));
    assert_eq!(change.wait(), Err(Error::Timeout));
    drop(gate);
    assert_eq!(insist(|| replica.submit(0).wait()), 1);
    assert_eq!(replica.status().unwrap().membership.members(), [1].into());
}

fn stalling_cluster<S: State + Default>(config: Config) -> ([TestDisk; 3], [Handle<S>; 3]) {
    let network = ChannelNetwork::default();
    let disks = [(); 3].map(|()| TestDisk::new());
    let start = |id: usize| disks[id - 1].start(config.clone(), network.endpoint(id), S::default());
    let replicas = [1, 2, 3].map(start);
    (disks, replicas)
}

#[test]
fn a_leader_whose_disk_hangs_says_so_and_no_longer_claims_to_lead() {
    keep_warnings();
    let (disks, replicas) = stalling_cluster::<Sum>(calm(3));
    make_leader(&replicas[2]);
    let mut subscription = replicas[2].subscribe();
    let _gate = disks[2].stall(|| drop(replicas[2].submit(1)));
    wait_for_status(&replicas[2], |status| status.leader.is_none());
    while subscription.changed().wait().unwrap().leader.is_some() {}
    wait_for_warning("replica 3 is stuck");
    insist(|| replicas[0].submit(0).wait());
}

/// While this is locked, nobody can clone a [`Large`].
static CLONING: std::sync::Mutex<()> = std::sync::Mutex::new(());

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Large {
    value: i64,
}

impl Clone for Large {
    fn clone(&self) -> Large {
        drop(CLONING.lock());
        Large { ..*self }
    }
}

impl State for Large {
    type Command = i64;
    type Outcome = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        self.value += amount;
        self.value
    }
}

#[test]
fn a_leader_goes_on_committing_while_its_state_is_being_cloned() {
    let mut config = calm(3);
    // The followers must not clone their states too.
    config.consistency_check_interval = None;
    config.snapshot_bytes = 1 << 20;
    let (_disks, [leader, follower, _other]) = stalling_cluster::<Large>(config);
    make_leader(&leader);
    assert_eq!(leader.submit(1).wait(), Ok(1));
    let term = leader.status().unwrap().term;
    let gate = CLONING.lock().unwrap();
    let snapshot = leader.snapshot();
    for sum in 2..10 {
        assert_eq!(follower.submit(1).wait(), Ok(sum));
    }
    assert_eq!(follower.status().unwrap().term, term);
    drop(gate);
    snapshot.wait().unwrap();
    assert_eq!(leader.submit(1).wait(), Ok(10));
}

#[test]
fn a_probe_finds_a_disk_that_has_hung_in_an_idle_group() {
    let (disks, replicas) = stalling_cluster::<Sum>(calm(3));
    make_leader(&replicas[0]);
    insist(|| replicas[1].probe_voters().wait());
    let mut probe = None;
    let gate = disks[2].stall(|| probe = Some(replicas[1].probe_voters()));
    assert_eq!(probe.unwrap().wait(), Err(Error::OutcomeUnknown));
    drop(gate);
    insist(|| replicas[1].probe_voters().wait());
}

#[test]
fn a_follower_whose_disk_hangs_drops_what_it_cannot_hold_and_catches_up_later() {
    keep_warnings();
    let (disks, replicas) = stalling_cluster::<Text>(calm(3));
    make_leader(&replicas[0]);
    let gate = disks[1].stall(|| drop(replicas[0].submit(String::new())));
    // In all, this is 20 MiB.
    for _ in 0..40 {
        insist(|| replicas[0].submit("x".repeat(512 << 10)).wait());
    }
    wait_for_warning("replica 2 is not keeping up");
    insist(|| replicas[0].submit("last".into()).wait());
    drop(gate);
    assert_eq!(replicas[1].read(|text| text.0.clone()).wait().unwrap(), "last");
}

/// Cannot be read back unless it is 0.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteOnly {
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    count: u32,
}

/// Comes back as a multiple of ten.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Forgetful {
    #[serde(deserialize_with = "rounded_up")]
    count: u32,
}

fn rounded_up<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    Ok(u32::deserialize(from)?.next_multiple_of(10))
}

macro_rules! counters {
    ($($name:ident),*) => {$(
        impl State for $name {
            type Command = ();
            type Outcome = u32;

            fn apply(&mut self, (): ()) -> u32 {
                self.count += 1;
                self.count
            }
        }
    )*};
}

counters!(WriteOnly, Forgetful);

#[test]
fn a_replica_keeps_its_log_and_carries_on_if_its_state_cannot_be_read_back() {
    let disks = Disks::new(1, 0);
    let replica = disks.start::<WriteOnly>(1);
    for count in 1..=20 {
        assert_eq!(replica.submit(()).wait(), Ok(count));
    }
    assert_eq!(replica.snapshot().wait(), Err(Error::SnapshotFailed));
    drop(replica);
    assert_eq!(disks.start::<WriteOnly>(1).submit(()).wait(), Ok(21));
}

#[test]
#[should_panic = "could not be stored in a snapshot"]
fn a_test_cluster_notices_such_a_state() {
    TestCluster::of(WriteOnly::default(), 1).submit(()).unwrap();
}

#[test]
fn a_replica_warns_of_a_state_that_comes_back_changed() {
    keep_warnings();
    let disks = Disks::new(1, 0);
    let replica = disks.start::<Forgetful>(1);
    replica.submit(()).wait().unwrap();
    assert_eq!(replica.snapshot().wait(), Ok(()));
    let name = replica.address();
    assert!(
        warnings_with(&format!("{name} of main takes a snapshot, although its field `count`")) > 0
    );
}

#[test]
#[should_panic = "`count` comes back changed"]
fn a_test_cluster_notices_a_state_that_comes_back_changed() {
    TestCluster::of(Forgetful::default(), 1).submit(()).unwrap();
}

#[derive(Clone, Serialize, Deserialize)]
struct Pool {
    free: HashSet<u32>,
}

impl State for Pool {
    type Command = u32;
    type Outcome = bool;

    fn apply(&mut self, number: u32) -> bool {
        self.free.remove(&number)
    }
}

#[test]
fn the_replicas_of_a_test_cluster_do_not_share_the_order_of_a_hash_set() {
    let cluster = TestCluster::of(Pool { free: (0..100).collect() }, 2);
    let order = |pool: &Pool| Vec::from_iter(pool.free.iter().copied());
    let order_at = |id| cluster.replica(id).read(order).wait().unwrap();
    assert_ne!(order_at(1), order_at(2));
}

#[test]
fn a_command_above_the_limit_is_only_refused_where_it_is_submitted() {
    let disks = Disks::new(2, 0);
    let mut strict = disks.config.clone();
    strict.max_command_bytes = 1000;
    let strict = disks.host(1).start("main", strict, Text::default()).unwrap();
    let lenient = disks.start::<Text>(2);
    let long = "x".repeat(2000);
    assert!(matches!(strict.submit(long.clone()).wait(), Err(Error::Invalid(_))));
    lenient.submit(long).wait().unwrap();
    strict.submit("short".into()).wait().unwrap();
}
