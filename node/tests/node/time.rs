//! Timers, and the cluster time when clocks are wrong.

use crate::support::{keep_warnings, wait_for, warning_with};
use little_raft_node::testing::{NodeBuilderExt, NodeExt};
use little_raft_node::{Connect, Node, now, replicated};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use tempfile::TempDir;
use test_support::free_address;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Diary {
    entries: u64,
    reminders: BTreeSet<SystemTime>,
    /// The reminders that fired, and when.
    ended: Vec<(SystemTime, SystemTime)>,
}

#[replicated]
impl Diary {
    pub fn write(&mut self) -> SystemTime {
        self.entries += 1;
        now()
    }

    pub fn read(&self) -> SystemTime {
        now()
    }

    pub fn entries(&self) -> u64 {
        self.entries
    }

    pub fn remind_at(&mut self, time: SystemTime) {
        self.reminders.insert(time);
    }

    /// Waits until `count` reminders have fired.
    pub fn ended(&self, count: usize) -> Poll<Vec<(SystemTime, SystemTime)>> {
        if self.ended.len() < count { Poll::Pending } else { Poll::Ready(self.ended.clone()) }
    }

    fn next_reminder(&self) -> Option<SystemTime> {
        self.reminders.first().copied()
    }

    #[call_at(next_reminder)]
    fn end_reminders(&mut self) {
        while let Some(time) = self.next_reminder()
            && time <= now()
        {
            self.reminders.remove(&time);
            self.ended.push((time, now()));
        }
    }
}

struct Cluster {
    clocks: BTreeMap<u64, fn() -> SystemTime>,
    addresses: BTreeMap<u64, String>,
    directory: TempDir,
    nodes: BTreeMap<u64, Node<Diary>>,
}

impl Cluster {
    fn new(clocks: [fn() -> SystemTime; 3]) -> Cluster {
        let mut cluster = Cluster {
            clocks: (1..).zip(clocks).collect(),
            addresses: (1..=3).map(|id| (id, free_address())).collect(),
            directory: tempfile::tempdir().unwrap(),
            nodes: BTreeMap::new(),
        };
        for id in 1..=3 {
            cluster.start(id);
        }
        cluster
    }

    fn start(&mut self, id: u64) {
        let node = Node::open(self.directory.path().join(id.to_string()))
            .member(id, self.addresses.clone())
            .bootstrap()
            .clock(self.clocks[&id])
            .start()
            .unwrap();
        self.nodes.insert(id, node);
    }

    /// Waits until the log stops growing. After a call, the nodes compare their results once a
    /// second for a while.
    fn wait_until_quiet(&self) {
        let committed = || self.nodes.values().map(|node| node.status().committed).max();
        let mut latest = (committed(), Instant::now());
        while latest.1.elapsed() < Duration::from_secs(3) {
            thread::sleep(Duration::from_millis(20));
            if committed() != latest.0 {
                latest = (committed(), Instant::now());
            }
        }
    }

    fn client(&self) -> DiaryClient {
        DiaryClient::connect(self.addresses.values().cloned())
    }
}

fn assert_is_now(time: SystemTime) {
    let now = SystemTime::now();
    let difference = now.duration_since(time).unwrap_or_else(|ahead| ahead.duration());
    assert!(difference < DAY / 2, "the cluster says {time:?} at {now:?}");
}

#[test]
fn one_wrong_clock_changes_nothing() {
    for wrong in [|| SystemTime::now() + DAY, || SystemTime::now() - DAY] {
        let mut cluster = Cluster::new([SystemTime::now, SystemTime::now, wrong]);
        let diary = cluster.client();
        for leader in [3, 1, 3] {
            diary.client().transfer_leadership(leader).wait().unwrap();
            assert_is_now(diary.write().wait().unwrap());
            assert_is_now(diary.read().wait().unwrap());
        }
        for (_, node) in std::mem::take(&mut cluster.nodes) {
            node.halt().unwrap();
        }
        for id in 1..=3 {
            cluster.start(id);
        }
        assert_is_now(diary.read().wait().unwrap());
        assert_is_now(diary.write().wait().unwrap());
    }
}

#[test]
fn the_time_does_not_go_back_when_the_leader_changes() {
    static DAYS_AHEAD: AtomicU32 = AtomicU32::new(0);
    let clock = || SystemTime::now() + DAYS_AHEAD.load(Ordering::SeqCst) * DAY;
    let cluster = Cluster::new([clock, clock, clock]);
    let diary = cluster.client();
    diary.client().transfer_leadership(1).wait().unwrap();
    for round in 1..10 {
        // All clocks are ahead during a read. Only the leader answers, and nothing is written.
        DAYS_AHEAD.store(round, Ordering::SeqCst);
        let before = diary.read().wait().unwrap();
        DAYS_AHEAD.store(0, Ordering::SeqCst);
        let leader = u64::from(round) % 3 + 1;
        diary.client().transfer_leadership(leader).wait().unwrap();
        let after = diary.read().wait().unwrap();
        assert!(after >= before, "node {leader} says {after:?} after {before:?}");
    }
}

#[test]
fn a_cluster_whose_clocks_were_ahead_says_so_and_can_be_reset() {
    static DAYS_AHEAD: AtomicU32 = AtomicU32::new(365);
    let clock = || SystemTime::now() + DAYS_AHEAD.load(Ordering::SeqCst) * DAY;
    keep_warnings();
    let mut cluster = Cluster::new([clock, clock, clock]);
    let diary = cluster.client().with_timeout(Duration::from_secs(60));
    let keyed = diary.with_key("entry", 2 * DAY);
    let first = keyed.write().wait().unwrap();
    DAYS_AHEAD.store(0, Ordering::SeqCst);
    let status = || diary.client().status().wait().unwrap();
    let ahead = wait_for("the status says so", || status().best()?.time_ahead);
    assert!(ahead > 364 * DAY, "{ahead:?}");
    wait_for("the table says so", || status().to_string().contains("cluster time").then_some(()));
    wait_for("the log says so", || warning_with("the cluster time is 36"));

    diary.client().reset_time().wait().unwrap();
    assert_is_now(diary.read().wait().unwrap());
    assert_eq!(status().best().unwrap().time_ahead, None);
    for id in 1..=3 {
        cluster.nodes.remove(&id).unwrap().halt().unwrap();
    }
    for id in 1..=3 {
        cluster.start(id);
    }
    assert_is_now(diary.write().wait().unwrap());

    // The key lasts for the two days that it had left, not for a year.
    assert_eq!(keyed.write().wait(), Ok(first));
    DAYS_AHEAD.store(3, Ordering::SeqCst);
    wait_for("the key expires", || (keyed.write().wait() != Ok(first)).then_some(()));
}

#[test]
fn a_client_whose_session_was_forgotten_notices_nothing() {
    static DAYS_AHEAD: AtomicU32 = AtomicU32::new(0);
    let clock = || SystemTime::now() + DAYS_AHEAD.load(Ordering::SeqCst) * DAY;
    let cluster = Cluster::new([clock, clock, clock]);
    let quiet = cluster.client();
    quiet.write().wait().unwrap();
    DAYS_AHEAD.store(2, Ordering::SeqCst);
    while quiet.read().wait().unwrap() < SystemTime::now() + DAY {}
    // Old sessions are forgotten when a new one is opened.
    cluster.client().write().wait().unwrap();
    let calls: Vec<_> = (0..100).map(|_| quiet.write()).collect();
    for call in calls {
        call.wait().unwrap();
    }
    assert_eq!(quiet.entries().wait(), Ok(102), "each is done once");
}

#[test]
fn the_cluster_calls_a_method_when_its_time_has_come() {
    static DAYS_AHEAD: AtomicU32 = AtomicU32::new(0);
    let clock = || SystemTime::now() + DAYS_AHEAD.load(Ordering::SeqCst) * DAY;
    let mut cluster = Cluster::new([clock, clock, clock]);
    let diary = cluster.client();
    let began = SystemTime::now();
    let reminders: Vec<_> = (1..=4).map(|day| began + day * DAY - DAY / 2).collect();
    for time in &reminders {
        diary.remind_at(*time).wait().unwrap();
    }
    for day in 1..=4 {
        match day {
            // Nothing but the timer writes into the log.
            1 => cluster.wait_until_quiet(),
            // Another node leads.
            2 => {
                let leader = diary.client().status().wait().unwrap().leader().unwrap();
                diary.client().transfer_leadership(u64::from(leader) % 3 + 1).wait().unwrap();
            }
            // The timer comes due while all nodes are down.
            3 => {
                for (_, node) in std::mem::take(&mut cluster.nodes) {
                    node.halt().unwrap();
                }
            }
            _ => {}
        }
        DAYS_AHEAD.store(day, Ordering::SeqCst);
        for id in 1..=3 {
            if !cluster.nodes.contains_key(&id) {
                cluster.start(id);
            }
        }
        let ended = diary.ended(day as usize).wait().unwrap();
        let times: Vec<_> = ended.iter().map(|(time, _)| *time).collect();
        assert_eq!(times, reminders[..day as usize], "each one ends once, and not before its time");
        assert!(ended.iter().all(|(time, ended)| time <= ended), "{ended:?}");
    }
}
