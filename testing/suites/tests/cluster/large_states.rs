//! What keeps a large `State` cheap must not change what the consistency check finds. These states
//! have over a megabyte, because a smaller one is saved after each check.

use crate::support::*;
use little_raft_cluster::health::Phase;
use little_raft_cluster::{Error, Handle, State};
use rust_decimal::Decimal;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

fn padding() -> String {
    "x".repeat(1_100_000)
}

/// The replicas only take a snapshot if they are asked to, or stop.
fn disks(initial_members: usize, others: usize) -> Disks {
    let mut disks = Disks::new(initial_members, others).calm();
    disks.config.snapshot_bytes = usize::MAX;
    disks
}

/// Tests run at the same time, so each one that counts has its own `N`.
static WALKS: [AtomicUsize; 4] = [const { AtomicUsize::new(0) }; 4];
static DECODES: [AtomicUsize; 4] = [const { AtomicUsize::new(0) }; 4];

#[derive(Clone)]
struct Counted<const N: usize>(String);

impl<const N: usize> Serialize for Counted<N> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        WALKS[N].fetch_add(1, SeqCst);
        self.0.serialize(to)
    }
}

impl<'de, const N: usize> Deserialize<'de> for Counted<N> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        DECODES[N].fetch_add(1, SeqCst);
        String::deserialize(from).map(Counted)
    }
}

/// Only a walk through the whole state gets to its last entry.
#[derive(Clone, Serialize, Deserialize)]
struct Deep(Vec<Option<Counted<0>>>);

impl State for Deep {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {}
}

#[test]
fn a_check_walks_the_state_once_and_decodes_nothing() {
    let disks = disks(1, 0);
    let state = Deep([vec![None; 100], vec![Some(Counted(padding()))]].concat());
    let replica = disks.try_start(1, state).unwrap();
    insist(|| replica.read(|_| ()).wait());
    let first_entry = replica.health().commit;
    WALKS[0].store(0, SeqCst);
    DECODES[0].store(0, SeqCst);
    for _ in 0..5 {
        replica.submit(()).wait().unwrap();
        let written = replica.health().commit;
        wait_until("a routine round", || {
            replica.health().members[0].last_check.is_some_and(|check| check.index >= written - 1)
        });
    }
    let walks = WALKS[0].load(SeqCst);
    // Each round has two entries, and one may have been under way at either end.
    let rounds = (replica.health().commit - first_entry - 5) / 2 + 2;
    assert!((1..=rounds).contains(&walks), "{walks} walks in {rounds} rounds");
    assert_eq!(DECODES[0].load(SeqCst), 0);
}

/// rust_decimal 1.43.0 reads "-0.00" as 0.00. `STEP` stands for the build.
#[derive(Clone, Serialize, Deserialize)]
struct Till<const STEP: usize = 1> {
    sales: usize,
    refund: Decimal,
    padding: Counted<STEP>,
}

impl<const STEP: usize> Default for Till<STEP> {
    fn default() -> Self {
        Till { sales: 0, refund: Decimal::ZERO, padding: Counted(padding()) }
    }
}

impl<const STEP: usize> State for Till<STEP> {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {
        if self.sales == 0 {
            self.refund = -Decimal::new(0, 2);
        }
        self.sales += STEP;
    }
}

fn sell_and_compare<const STEP: usize>(replica: &Handle<Till<STEP>>) {
    insist(|| replica.submit(()).wait());
    wait_for_agreement(replica);
}

/// A round does not wait for a replica that seems unreachable, as any may on a busy machine.
fn stop_with_all_sales<const STEP: usize>(replica: Handle<Till<STEP>>) {
    insist(|| replica.read(|_| ()).wait());
    assert!(replica.stop().unwrap().has_saved);
}

#[test]
fn what_a_state_loses_in_its_snapshot_raises_no_alarm_at_a_start_without_a_quorum() {
    let disks = disks(3, 0);
    let replicas = disks.bootstrap::<Till, 3>();
    sell_and_compare(&replicas[0]);
    insist(|| replicas[2].read(|_| ()).wait());
    drop(replicas);
    let third = disks.start::<Till>(3);
    wait_until_eq(|| third.read_stale(|till| till.refund.to_string()), Ok("0.00".into()));
}

/// A build that reads the sales of a [`Till`] as twice what they are.
#[derive(Clone, Default, Serialize)]
#[serde(transparent)]
struct MisreadTill(Till);

impl<'de> Deserialize<'de> for MisreadTill {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<MisreadTill, D::Error> {
        let till = Till::<1>::deserialize(from)?;
        Ok(MisreadTill(Till { sales: 2 * till.sales, ..till }))
    }
}

impl State for MisreadTill {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {}
}

#[test]
fn a_build_that_misreads_a_state_is_noticed_at_its_start_although_the_snapshot_loses_something() {
    let disks = disks(3, 0);
    let replicas = disks.bootstrap::<Till, 3>();
    sell_and_compare(&replicas[0]);
    // The third replica has the result of the round once it has applied a later entry.
    replicas[2].probe_voters().wait().unwrap();
    drop(replicas);
    let third = disks.start::<MisreadTill>(3);
    wait_until_eq(|| third.health().phase, Phase::Outdated);
    assert!(third.read_stale(|_| ()).unwrap_err().to_string().contains("`sales`"));
    drop(third);
    let third = disks.start::<Till>(3);
    wait_until_eq(|| third.read_stale(|till| till.sales), Ok(1));
}

/// Otherwise, the third replica would have no digest with which to check its next start.
#[test]
fn a_new_leader_goes_on_hashing_a_decoded_copy_for_a_member_that_is_down() {
    let disks = disks(3, 0);
    let [first, second, third] = disks.bootstrap::<Till<3>, 3>();
    make_leader(&first);
    sell_and_compare(&first);
    stop_with_all_sales(third);
    let third = disks.start::<Till<3>>(3);
    sell_and_compare(&third);
    drop(third);

    make_leader(&second);
    // A round of the earlier leader may still be under way, which makes for a few decodes.
    let decodes = DECODES[3].load(SeqCst);
    wait_until_eq(
        || {
            insist(|| second.submit(()).wait());
            DECODES[3].load(SeqCst) > decodes + 10
        },
        true,
    );
}

#[test]
fn a_stop_saves_the_state_although_a_write_is_waiting_for_a_slow_read() {
    let disks = disks(1, 0);
    let [replica] = disks.bootstrap::<Till, 1>();
    let stopped = thread::scope(|scope| {
        let slow_read = replica.read(|_| {
            let _write = replica.submit(());
            wait_until_eq(|| replica.health().phase, Phase::Stuck);
            let stop = scope.spawn(|| replica.stop());
            // A stop that gave up on us at once would have done so by then.
            thread::sleep(Duration::from_millis(500));
            stop
        });
        slow_read.wait().unwrap().join().unwrap()
    });
    assert!(stopped.unwrap().has_saved);
}

#[test]
fn a_state_that_descends_from_such_a_snapshot_raises_no_alarm_either() {
    let disks = disks(3, 1);
    let [first, second, third] = disks.bootstrap::<Till, 3>();
    make_leader(&first);
    sell_and_compare(&first);
    stop_with_all_sales(third);
    let third = disks.start::<Till>(3);
    sell_and_compare(&third);

    // These snapshots lose nothing more. One goes to a new member, and one is for the next start.
    make_leader(&third);
    for _ in 0..2 {
        insist(|| third.submit(()).wait());
        third.snapshot().wait().unwrap();
    }
    let fourth = disks.start::<Till>(4);
    insist(|| third.add_learner(fourth.address()).wait());
    insist(|| fourth.read(|_| ()).wait());
    drop([third, fourth]);

    // The two that have never loaded still have "-0.00".
    make_leader(&first);
    make_leader(&second);
    sell_and_compare(&second);
    let restarted = [3, 4].map(|id| disks.start::<Till>(id));
    for replica in &restarted {
        assert_eq!(insist(|| replica.read(|till| till.refund.to_string()).wait()), "0.00");
    }
    // The first round tells the leader which hashing the members need for the next.
    (0..3).for_each(|_| sell_and_compare(&second));
    assert!(second.health().members.iter().all(|member| member.phase != Phase::Diverged));
}

#[test]
fn a_state_that_loses_something_in_its_snapshot_is_still_compared() {
    let disks = disks(3, 0);
    let [first, _second, third] = disks.bootstrap::<Till, 3>();
    sell_and_compare(&first);
    stop_with_all_sales(third);
    let third = disks.start::<Till<2>>(3);
    insist(|| third.read(|_| ()).wait());
    insist(|| first.submit(()).wait());
    wait_until_diverged(&third);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Note {
    text: String,
}

impl State for Note {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, text: String) {
        self.text = text;
    }
}

/// A build that adds something to each [`Note`] that it loads.
#[derive(Clone, Default, Serialize)]
#[serde(transparent)]
struct Misread(Note);

impl<'de> Deserialize<'de> for Misread {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Misread, D::Error> {
        Ok(Misread(Note { text: Note::deserialize(from)?.text + "!" }))
    }
}

impl State for Misread {
    type Command = String;
    type Outcome = ();
    // Otherwise the snapshot itself would give the build away.
    const UNCHECKED_FIELDS: &[&str] = &["text"];

    fn apply(&mut self, text: String) {
        self.0.text = text;
    }
}

#[test]
fn a_long_log_before_a_snapshot_is_kept_while_it_has_the_digest_for_that_snapshot() {
    let mut disks = disks(1, 0);
    disks.config.consistency_check_interval = Some(100 * DEADLINE);
    let [replica] = disks.bootstrap::<Note, 1>();
    for _ in 0..10 {
        replica.submit(padding()).wait().unwrap();
    }
    wait_for_agreement(&replica);
    replica.snapshot().wait().unwrap();
    // This takes a few iterations, in which the replica could drop its log.
    replica.probe_voters().wait().unwrap();
    drop(replica);
    let replica = disks.start::<Misread>(1);
    wait_until("a verdict", || replica.read_stale(|_| ()) != Err(Error::NotCurrent));
    assert!(matches!(replica.read_stale(|_| ()), Err(Error::Diverged { .. })));
}
