//! The cluster time, and timers.

use crate::support::{Cluster, make_leader, wait_for, wait_for_warning};
use little_raft_methods::{Consistency, now, replicated};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::Poll;
use std::time::{Duration, SystemTime};

const HOUR: Duration = Duration::from_secs(3600);
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Alarm {
    due: Option<SystemTime>,
    rings: u32,
}

#[replicated]
impl Alarm {
    pub fn stamp(&mut self) -> SystemTime {
        now()
    }

    pub fn time(&self) -> SystemTime {
        now()
    }

    pub fn sleep_until(&self, time: SystemTime) -> Poll<()> {
        if now() >= time { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns how often it has rung so far.
    pub fn set(&mut self, delay: Duration) -> u32 {
        self.due = Some(now() + delay);
        self.rings
    }

    fn due(&self) -> Option<SystemTime> {
        self.due
    }

    #[call_at(due)]
    fn ring(&mut self) {
        self.due = None;
        self.rings += 1;
    }
}

fn is_about_now(time: SystemTime) -> bool {
    (SystemTime::now() - HOUR..SystemTime::now() + HOUR).contains(&time)
}

#[test]
fn one_wrong_clock_changes_nothing_even_at_the_leader() {
    for clock in [|| SystemTime::now() + YEAR, || SystemTime::now() - YEAR] {
        let cluster = Cluster::new(3);
        let wrong = cluster.start_with::<Alarm>(0, |store| store.with_clock(clock));
        let others = [1, 2].map(|id| cluster.start::<Alarm>(id));
        make_leader(&wrong);
        assert!(is_about_now(wrong.client().stamp().wait().unwrap()));
        wait_for_warning(&others[0], &format!("the clock of {}", wrong.handle().address()));
    }
}

#[test]
fn the_wrong_clock_of_a_node_that_is_down_does_not_count() {
    static IS_WRONG: AtomicBool = AtomicBool::new(false);
    let ahead = || SystemTime::now() + YEAR;
    let later = || SystemTime::now() + if IS_WRONG.load(SeqCst) { YEAR } else { Duration::ZERO };
    let cluster = Cluster::new(3);
    let down = cluster.start_with::<Alarm>(0, |store| store.with_clock(ahead));
    let second = cluster.start_with::<Alarm>(1, |store| store.with_clock(later));
    let right = cluster.start::<Alarm>(2);
    right.client().stamp().wait().unwrap();
    let id = down.handle().id();
    drop(down);
    for node in [&second, &right] {
        let is_recent = || node.handle().notes().get(&id).is_some_and(|it| it.age.as_secs() <= 5);
        wait_for("its note to get old", || (!is_recent()).then_some(()));
    }
    IS_WRONG.store(true, SeqCst);
    wait_for_warning(&right, &format!("the clock of {}", second.handle().address()));
    assert!(is_about_now(right.client().stamp().wait().unwrap()));
}

#[test]
fn a_time_that_was_ahead_goes_on_after_a_restart_until_the_operator_resets_it() {
    let cluster = Cluster::new(1);
    let ahead = || SystemTime::now() + YEAR;
    let alarm = cluster.start_with::<Alarm>(0, |store| store.with_clock(ahead)).client();
    let first = alarm.with_key("key", HOUR).stamp().wait().unwrap();
    drop(alarm);

    let node = cluster.start::<Alarm>(0);
    let alarm = node.client();
    assert!(alarm.stamp().wait().unwrap() >= first);
    alarm.sleep_until(first + Duration::from_secs(1)).wait().unwrap();
    wait_for_warning(&node, "reset-time");
    node.reset_time().wait().unwrap();
    let reset = alarm.stamp().wait().unwrap();
    node.reset_time().wait().unwrap();
    assert!(alarm.stamp().wait().unwrap() >= reset, "the clocks were right this time");
    for _ in 0..20 {
        assert!(is_about_now(alarm.stamp().wait().unwrap()));
    }
    assert_eq!(alarm.with_key("key", HOUR).stamp().wait(), Ok(first));
    drop((node, alarm));
    assert!(is_about_now(cluster.start::<Alarm>(0).client().stamp().wait().unwrap()));
}

#[test]
fn the_first_calls_after_an_outage_see_the_present_time_and_come_after_the_timers() {
    let cluster = Cluster::new(2);
    let long_ago = || SystemTime::now() - YEAR;
    let nodes = [0, 1].map(|id| cluster.start_with::<Alarm>(id, |it| it.with_clock(long_ago)));
    nodes[0].client().set(HOUR).wait().unwrap();
    drop(nodes);
    let nodes = cluster.start_all::<Alarm, 2>();
    let read = nodes[0].client().time();
    let write = nodes[1].client().set(HOUR);
    assert!(is_about_now(read.wait().unwrap()));
    assert_eq!(write.wait(), Ok(1));
}

#[test]
fn a_read_in_an_idle_cluster_gets_a_recent_time() {
    static HAS_PASSED: AtomicBool = AtomicBool::new(false);
    let clock = || SystemTime::now() - if HAS_PASSED.load(SeqCst) { Duration::ZERO } else { YEAR };
    let cluster = Cluster::new(1);
    let alarm = cluster.start_with::<Alarm>(0, |store| store.with_clock(clock)).client();
    alarm.stamp().wait().unwrap();
    HAS_PASSED.store(true, SeqCst);
    let seen = wait_for("the present", || alarm.time().wait().ok().filter(|it| is_about_now(*it)));
    assert!(alarm.stamp().wait().unwrap() >= seen);
}

#[test]
fn the_cluster_calls_a_timer_once_although_its_leader_has_gone() {
    let cluster = Cluster::new(3);
    let [leader, first, second] = cluster.start_all::<Alarm, 3>();
    make_leader(&leader);
    leader.client().set(Duration::from_millis(300)).wait().unwrap();
    drop(leader);
    let has_rung = first.read_when(Consistency::Stale, |alarm| (alarm.rings > 0).then_some(()));
    has_rung.wait().unwrap();
    assert_eq!(second.client().set(Duration::from_secs(1 << 40)).wait(), Ok(1));
    assert_eq!(second.client().set(Duration::ZERO).wait(), Ok(1));
    assert_eq!(second.client().set(HOUR).wait(), Ok(2));
}
