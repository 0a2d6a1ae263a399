//! Writes, reads, and work at the leader.

use crate::support::{Cluster, gauge, make_leader, wait_for};
use little_raft_cluster::backup;
use little_raft_methods::{
    Advice, CallError, Consistency, Error, Host, OrStop, Replicated, ServiceStore,
};
use little_raft_methods::{replicated, should_yield, term, yield_to_writes};
use serde::{Deserialize, Serialize};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

static SLOW_STARTS: AtomicU32 = AtomicU32::new(0);
static IS_HELD: AtomicBool = AtomicBool::new(true);
static VIEWS_HELD: AtomicU32 = AtomicU32::new(0);
static IS_ENDLESS: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Log {
    lines: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Unreadable {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lines: Vec<String>,
}

#[replicated]
impl Log {
    pub fn add(&mut self, line: &str) -> usize {
        self.lines.push(line.into());
        self.lines.len()
    }

    pub fn add_and_panic(&mut self, line: &str) {
        self.add(line);
        panic!("on purpose");
    }

    pub fn add_unreadable(&mut self, more: &Unreadable) {
        self.lines.extend(more.lines.clone());
    }

    pub fn echo(
        &mut self, borrowed: &[u8], owned: Vec<u8>, nested: Option<Option<u8>>, list: &[String],
    ) -> (Vec<u8>, Option<Option<u8>>, usize) {
        ([borrowed, &owned].concat(), nested, list.len())
    }

    pub fn term(&mut self) -> usize {
        term()
    }

    pub fn count(&self) -> usize {
        self.lines.len()
    }

    pub fn line(&self, index: usize) -> Poll<String> {
        self.lines.get(index).cloned().map_or(Poll::Pending, Poll::Ready)
    }

    pub fn count_slowly(&self) -> usize {
        SLOW_STARTS.fetch_add(1, SeqCst);
        yield_to_writes();
        while IS_HELD.load(SeqCst) {
            thread::yield_now();
        }
        self.lines.len()
    }

    pub fn never_end(&self) {
        yield_to_writes();
        IS_ENDLESS.store(true, SeqCst);
        while !should_yield() {
            thread::yield_now();
        }
        IS_ENDLESS.store(false, SeqCst);
    }

    pub fn hold_view(&self) {
        yield_to_writes();
        VIEWS_HELD.fetch_add(1, SeqCst);
        while !should_yield() {
            thread::sleep(Duration::from_millis(5));
        }
        VIEWS_HELD.fetch_sub(1, SeqCst);
    }

    pub fn fail_in_write(&mut self) {
        self.fail();
    }

    pub fn fail(&self) {
        Err::<(), _>("the disk is gone").or_stop();
    }
}

#[test]
fn any_node_answers_and_its_reads_write_nothing_to_the_log() {
    let mut cluster = Cluster::new(3);
    cluster.config.consistency_check_interval = None;
    let nodes = cluster.start_all::<Log, 3>();
    for (count, node) in (1..).zip(&nodes) {
        assert_eq!(node.client().add("line").wait(), Ok(count));
        assert_eq!(nodes[count % 3].client().count().wait(), Ok(count));
    }
    let before = nodes[0].handle().health();
    for _ in 0..20 {
        nodes[0].client().count().wait().unwrap();
    }
    let after = nodes[0].handle().health();
    assert!(after.commit == before.commit || after.term != before.term, "{before:?} {after:?}");
}

#[test]
fn arguments_arrive_unchanged_or_not_at_all() {
    let cluster = Cluster::new(1);
    let log = cluster.start::<Log>(0).client();
    let echoed = log.echo(&[1, 2], vec![3], Some(None), &["a".into()]).wait();
    assert_eq!(echoed, Ok((vec![1, 2, 3], Some(None), 1)));
    let refused = log.add_unreadable(&Unreadable { lines: Vec::new() }).wait();
    assert!(matches!(refused, Err(CallError::Invalid(_))), "{refused:?}");
}

#[test]
fn a_method_that_panics_changes_nothing_and_stops_no_node() {
    let cluster = Cluster::new(1);
    let log = cluster.start::<Log>(0).client();
    let error = log.add_and_panic("first").wait().unwrap_err();
    assert_eq!(error, CallError::Panicked);
    assert_eq!(error.advice(), Advice::OutcomeUnknown);
    for count in 1..=20 {
        assert_eq!(log.add("kept").wait(), Ok(count));
        if count % 5 == 0 {
            assert_eq!(log.add_and_panic("first").wait(), Err(CallError::Panicked));
        }
    }
}

static CLONES: AtomicU32 = AtomicU32::new(0);

#[derive(Default, Serialize, Deserialize)]
struct Gate {
    is_open: bool,
    passed: u32,
}

impl Clone for Gate {
    fn clone(&self) -> Gate {
        CLONES.fetch_add(1, SeqCst);
        Gate { ..*self }
    }
}

#[replicated]
impl Gate {
    pub fn open(&mut self) {
        self.is_open = true;
    }

    pub fn pass(&mut self) -> u32 {
        self.passed += 1;
        assert!(self.is_open, "on purpose");
        self.passed
    }
}

#[test]
fn a_call_that_keeps_panicking_costs_no_clone_each_time_and_runs_again_after_a_change() {
    let mut cluster = Cluster::new(1);
    cluster.config.consistency_check_interval = None;
    let gate = cluster.start::<Gate>(0).client();
    for _ in 0..100 {
        assert_eq!(gate.pass().wait(), Err(CallError::Panicked));
    }
    gate.open().wait().unwrap();
    for count in 1..=100 {
        assert_eq!(gate.pass().wait(), Ok(count));
    }
    assert!(CLONES.load(SeqCst) < 20);
}

#[test]
fn a_node_without_a_quorum_answers_only_stale_reads() {
    let mut cluster = Cluster::new(2);
    cluster.config.call_timeout = Duration::from_secs(1);
    let [node, other] = cluster.start_all::<Log, 2>();
    let once = node.client().with_key("key", Duration::from_secs(3600));
    wait_for("the write", || once.add("line").wait().ok());
    drop(other);
    assert_eq!(node.client().count().wait(), Err(CallError::Replica(Error::Timeout)));
    for consistency in [Consistency::Stale, Consistency::AtLeast(node.handle().bookmark())] {
        assert_eq!(node.client().with_consistency(consistency).count().wait(), Ok(1));
    }
}

#[test]
fn a_caller_can_wait_for_a_change_while_leaders_change() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all::<Log, 3>();
    make_leader(&nodes[0]);
    nodes[0].client().add("first").wait().unwrap();
    let second = nodes[1].client().line(1);
    let never = nodes[1].client().line(9);
    let waiting = thread::spawn(|| (second.wait(), never.wait()));
    make_leader(&nodes[2]);
    nodes[0].client().add("second").wait().unwrap();
    assert_eq!(nodes[1].client().line(1).wait().unwrap(), "second");
    nodes[1].stop().unwrap();
    let (second, never) = waiting.join().unwrap();
    let stopped = Err(CallError::Replica(Error::Stopped));
    assert!(second == Ok("second".into()) || second == stopped);
    assert_eq!(never, stopped);
}

#[test]
fn a_blocking_query_runs_again_after_a_change() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let cluster = Cluster::new(1);
    let node = cluster.start::<Log>(0);
    let first = node.read_when(Consistency::Linearizable, |log| {
        RUNS.fetch_add(1, SeqCst);
        log.lines.first().cloned()
    });
    let waiting = thread::spawn(|| first.wait());
    wait_for("the first run", || (RUNS.load(SeqCst) > 0).then_some(()));
    node.client().add("line").wait().unwrap();
    assert_eq!(waiting.join().unwrap(), Ok("line".into()));
}

#[test]
fn a_blocking_query_that_nobody_waits_for_is_forgotten() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Log>(0);
    let has_run = Arc::new(AtomicBool::new(false));
    let captured = has_run.clone();
    let mut never = Box::pin(node.read_when(Consistency::Stale, move |_| {
        captured.store(true, SeqCst);
        None::<()>
    }));
    wait_for("the first run", || {
        assert!(never.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        has_run.load(SeqCst).then_some(())
    });
    drop(never);
    assert_eq!(Arc::strong_count(&has_run), 1);
}

#[test]
fn a_slow_query_holds_up_no_write_and_sees_none_of_them() {
    let cluster = Cluster::new(1);
    let log = cluster.start::<Log>(0).client();
    log.add("first").wait().unwrap();
    let slow = log.count_slowly();
    let slow = thread::spawn(|| slow.wait());
    wait_for("the query to move", || (SLOW_STARTS.load(SeqCst) == 2).then_some(()));
    assert_eq!(log.add("second").wait(), Ok(2));
    IS_HELD.store(false, SeqCst);
    assert_eq!(slow.join().unwrap(), Ok(1));
}

#[test]
fn a_slow_query_that_finds_no_free_view_ends_within_its_timeout() {
    let mut cluster = Cluster::new(1);
    cluster.config.call_timeout = Duration::from_secs(1);
    let node = cluster.start::<Log>(0);
    for _ in 0..4 {
        let log = node.client();
        thread::spawn(move || while log.hold_view().wait() != Err(Error::Stopped.into()) {});
    }
    wait_for("four views", || (VIEWS_HELD.load(SeqCst) == 4).then_some(()));
    assert_eq!(gauge(&node, "slow_queries"), 4);
    let refusal = node.client().hold_view().wait();
    assert!(
        matches!(refusal, Err(CallError::Replica(Error::Busy | Error::Timeout))),
        "{refusal:?}"
    );
    let log = node.client();
    thread::spawn(move || while log.hold_view().wait() != Err(Error::Stopped.into()) {});
    wait_for("it to show", || (gauge(&node, "queued_queries") == 1).then_some(()));
}

#[test]
fn a_slow_query_ends_with_its_node() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Log>(0);
    let endless = node.client().never_end();
    let endless = thread::spawn(|| endless.wait());
    wait_for("the query to run", || IS_ENDLESS.load(SeqCst).then_some(()));
    drop(node);
    assert_eq!(endless.join().unwrap(), Err(CallError::Replica(Error::Stopped)));
}

#[test]
fn nothing_sees_the_state_after_the_machine_has_failed_in_a_read() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Log>(0);
    let stopped = CallError::Replica(Error::Stopped);
    assert_eq!(node.client().fail().wait(), Err(stopped.clone()));
    assert_eq!(node.client().with_consistency(Consistency::Stale).count().wait(), Err(stopped));
    let error = node.wait_until_stopped().unwrap_err().to_string();
    assert!(error.contains("the disk is gone"), "{error}");
}

#[test]
fn a_method_that_stops_its_node_at_each_start_is_named() {
    let cluster = Cluster::new(1);
    cluster.start::<Log>(0).client().fail_in_write().wait().unwrap_err();
    let host = Host::open(cluster.path(0), "test", &cluster.config.seeds[0]).unwrap();
    let config = cluster.config.clone();
    let store = ServiceStore::<Log>::open(host.dir().join("state/main")).unwrap();
    host.start("main", config, store).and_then(|it| it.wait_until_stopped()).unwrap_err();
    let found = backup::inspect(cluster.path(0), "main").unwrap().unwrap();
    assert!(found.fatal_command.unwrap().to_string().contains("`fail_in_write`"));
}

#[test]
fn a_program_learns_when_its_node_leads_and_terms_do_not_go_back_in_a_restore() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all::<Log, 2>();
    nodes[0].client().count().wait().unwrap();
    nodes[0].handle().write_backup(cluster.path("backup")).unwrap();
    let mut terms = Vec::new();
    for node in [&nodes[0], &nodes[1], &nodes[0]] {
        make_leader(node);
        terms.push(node.elected().wait().unwrap());
        assert!(node.client().term().wait().unwrap() >= *terms.last().unwrap());
    }
    let (_cluster, restored) = Cluster::restore::<Log>(&cluster.path("backup"));
    terms.push(restored.elected().wait().unwrap());
    assert_eq!(restored.client().term().wait().ok(), terms.last().copied());
    assert!(terms.is_sorted_by(|earlier, later| earlier < later), "{terms:?}");
}

#[test]
fn the_client_of_a_leadership_only_writes_in_its_term() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all::<Log, 2>();
    make_leader(&nodes[0]);
    let leadership = nodes[0].wait_for_leadership().wait().unwrap();
    let client = nodes[0].client_as_leader(&leadership).with_consistency(Consistency::Linearizable);
    assert_eq!(client.term().wait(), Ok(leadership.term()));
    make_leader(&nodes[1]);
    leadership.ended().wait().unwrap();
    assert_eq!(client.term().wait(), Err(CallError::Replica(Error::LeadershipEnded)));
    assert!(client.count().wait().is_ok() && nodes[0].leadership().is_none());
}

#[test]
fn dropping_the_last_client_frees_the_directory_and_the_port() {
    let cluster = Cluster::new(1);
    for count in [1, 2] {
        let host = Host::open(cluster.path(0), "test", &cluster.config.seeds[0]).unwrap();
        let log = Replicated::<Log>::start(&host, "main", cluster.config.clone()).unwrap().client();
        assert_eq!(log.add("line").wait(), Ok(count));
    }
}

#[test]
fn a_burst_that_comes_before_the_cluster_serves_does_not_wait_once_for_each_call() {
    const CALLS: usize = 100;
    /// Twice the pause between two attempts of a call that has come too early.
    const PAUSE: Duration = Duration::from_millis(100);
    let cluster = Cluster::new(2);
    let node = cluster.start::<Log>(0);
    let log = node.client();
    let mut calls = Vec::from_iter((0..CALLS).map(|_| log.add("line")));
    let submitted_at = Instant::now();
    let _other = cluster.start::<Log>(1);
    log.add("line").wait().unwrap();
    wait_for("the end of the pause", || (submitted_at.elapsed() > PAUSE).then_some(()));

    // A call that only began its pause now would need a second poll to be submitted again.
    for call in &mut calls {
        let _ = Pin::new(call).poll(&mut Context::from_waker(Waker::noop()));
    }
    wait_for("all lines", || (log.count().wait().unwrap() == CALLS + 1).then_some(()));
}

/// Whether the next write of a [`Fillable`] fails.
static IS_FULL: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Fillable {
    writes: u64,
}

#[replicated]
impl Fillable {
    pub fn write(&mut self) -> u64 {
        if IS_FULL.swap(false, SeqCst) {
            return Err("the disk is full").or_stop();
        }
        self.writes += 1;
        self.writes
    }
}

#[test]
fn a_full_disk_in_a_method_stops_its_node_and_loses_nothing() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Fillable>(0);
    node.client().write().wait().unwrap();
    IS_FULL.store(true, SeqCst);
    assert_eq!(node.client().write().wait().unwrap_err().advice(), Advice::OutcomeUnknown);
    assert!(node.wait_until_stopped().unwrap_err().to_string().contains("the disk is full"));
    drop(node);
    assert_eq!(cluster.start::<Fillable>(0).client().write().wait(), Ok(3));
}
