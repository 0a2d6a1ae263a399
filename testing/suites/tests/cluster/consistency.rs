//! The consistency check, in which replicas compare their states.

use crate::rows::*;
use crate::support::*;
use little_raft_cluster::backup::{Recovery, recover};
use little_raft_cluster::health::Phase;
use little_raft_cluster::{Error, Handle, State, Store};
use parking_lot::Mutex;
use priority_queue::PriorityQueue;
use rust_decimal::Decimal;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

const DISPUTE: &str = "sees that the replicas' states differ";

fn wait_for_dispute<S: Store>(replica: &Handle<S>) {
    wait_for_warning(&format!("{} of main {DISPUTE}", replica.address()));
}

/// Keeps changing the state until there have been a few rounds, each of which appends two entries.
fn compare_a_few_times<S: Store>(replicas: &[&Handle<S>], change: impl Fn() -> S::Command) {
    let commit = || replicas[0].status().unwrap().commit;
    let mut without_rounds = commit();
    wait_until("five rounds", || {
        insist(|| replicas[0].submit(change()).wait());
        without_rounds += 1;
        // Otherwise a round would often share its entries with our commands.
        std::thread::sleep(Duration::from_millis(20));
        commit() >= without_rounds + 10
    });
    for replica in replicas {
        insist(|| replica.read(|_| ()).wait());
        assert_eq!(warnings_with(&format!("{} of main {DISPUTE}", replica.address())), 0);
    }
}

/// Restarts a replica after an edit of its store, such as a damaged disk might cause.
fn tamper(group: &Group, id: usize, replica: Handle<Rows>) -> Handle<Rows> {
    rows_at(&replica);
    replica.snapshot().wait().unwrap();
    drop(replica);
    let mut disk = group.machine(id).disk.lock();
    let (table, _) = &mut *disk;
    table.insert(0, format!("damaged at {id}"));
    drop(disk);
    group.start(id)
}

#[test]
fn a_store_that_differs_from_a_quorum_stays_diverged_until_its_data_is_replaced() {
    let group = Group::new(3, 0, true);
    let [first, second, third] = group.bootstrap();
    first.submit("row".into()).wait().unwrap();
    let third = tamper(&group, 3, third);
    wait_until_diverged(&third);
    drop(third);
    let third = group.start(3);
    wait_until_diverged(&third);
    assert_eq!(second.submit("row".into()).wait(), Ok(2));
    assert!(matches!(third.submit("row".into()).wait(), Err(Error::Diverged { .. })));

    third.replace_data().wait().unwrap();
    assert_eq!(insist(|| third.read(|rows| rows.table[&0].clone()).wait()), "row");
}

#[test]
fn a_leader_that_differs_diverges_before_it_passes_its_state_on() {
    let mut group = Group::new(3, 1, true);
    // After the start, only the snapshot can cause a consistency check.
    group.disks.config.consistency_check_interval = Some(100 * DEADLINE);
    let [first, second, _third] = group.bootstrap();
    wait_for_agreement(&first);
    write_and_compact(&first);
    let first = tamper(&group, 1, first);
    let _ = first.transfer_leadership(first.address()).wait();
    let fourth = group.start(4);
    insist(|| second.add_learner(fourth.address()).wait());
    wait_until_diverged(&first);
    assert_eq!(insist(|| fourth.read(|rows| rows.table[&0].clone()).wait()), "row");
}

fn wait_until_disputed<S: Store>(replica: &Handle<S>) {
    wait_until("the dispute", || replica.health().is_disputed);
    assert_eq!(replica.health().phase, Phase::Waiting);
    assert!(matches!(replica.read(|_| ()).wait(), Err(Error::Disputed { .. })));
    assert!(matches!(replica.read_stale(|_| ()), Err(Error::Disputed { .. })));
}

/// The states of the first two replicas differ, and the third is down.
fn begin_dispute(group: &Group) -> [Handle<Rows>; 2] {
    let [first, second, third] = group.bootstrap();
    wait_for_agreement(&third);
    drop(third);
    group.machine(2).garbles_next_row.store(true, SeqCst);
    drop(first.submit("row".into()));
    [&first, &second].into_iter().for_each(wait_until_disputed);
    [first, second]
}

#[test]
fn replicas_in_a_dispute_refuse_calls_until_the_third_voter_returns() {
    keep_warnings();
    let mut group = Group::new(3, 0, true);
    // A copy of the leader's state could not decide the dispute.
    group.disks.config.catch_up_bytes = 64 << 20;
    let [first, second] = begin_dispute(&group);
    wait_for_dispute(&first);
    assert!(matches!(second.submit("row".into()).wait(), Err(Error::Disputed { .. })));
    let third = group.start(3);
    wait_until_diverged(&second);
    assert_eq!([rows_at(&first), rows_at(&third)], [1, 1]);
}

#[test]
fn a_restart_takes_back_a_surrender_in_a_dispute_in_case_the_other_side_has_given_in_too() {
    let group = Group::new(3, 0, true);
    let [first, second] = begin_dispute(&group);
    drop(second);
    let _call = first.replace_data();
    wait_until_diverged(&first);
    drop(first);
    let replicas = [1, 2].map(|id| group.start(id));
    replicas.iter().for_each(wait_until_disputed);
    replicas[1].replace_data().wait().unwrap();
    assert_eq!(replicas.each_ref().map(rows_at), [1, 1]);
}

#[test]
fn a_dispute_ends_when_either_side_replaces_its_data() {
    for (loser, row) in [(1, "row"), (0, "row?")] {
        let group = Group::new(3, 0, true);
        let replicas = begin_dispute(&group);
        replicas[loser].replace_data().wait().unwrap();
        for replica in &replicas {
            assert_eq!(insist(|| replica.read(|rows| rows.table[&0].clone()).wait()), row);
        }
    }
}

#[test]
fn a_failure_during_a_dispute_is_blamed_on_the_data_unless_the_disk_is_full() {
    for is_full in [false, true] {
        let group = Group::new(3, 0, true);
        let [first, second] = begin_dispute(&group);
        // Each round makes the store durable.
        let sync = &group.machine(2).sync;
        let fault = if is_full { &sync.fills_disk } else { &sync.fails };
        fault.store(true, SeqCst);
        if is_full {
            wait_until_eq(|| second.health().phase, Phase::Stopped);
        } else {
            wait_until_eq(|| second.health().phase, Phase::Diverged);
            assert!(second.health().reason.contains("the disk is on fire"));
            assert_eq!(insist(|| first.submit("row".into()).wait()), 2);
        }
    }
}

#[test]
fn a_store_that_nobody_has_compared_answers_only_stale_reads_after_its_start() {
    let mut group = Group::new(3, 0, true);
    // No round covers the write.
    group.disks.config.consistency_check_interval = Some(100 * DEADLINE);
    let [first, second, third] = group.bootstrap();
    wait_for_agreement(&first);
    third.submit("row".into()).wait().unwrap();
    let third = tamper(&group, 3, third);
    let read = || third.read(|rows| rows.table[&0].clone()).wait();
    assert!(matches!(read(), Err(Error::Diverged { .. })));

    first.submit("row".into()).wait().unwrap();
    drop([second, third]);
    drop(first);
    let first = group.start(1);
    assert_eq!(insist(|| first.read_stale(Rows::len)), 2);
    assert_eq!(first.read_at(first.bookmark(), Rows::len).wait(), Ok(2));
}

#[test]
fn an_idle_group_stops_comparing() {
    let group = Group::new(3, 0, true);
    let replicas: [_; 3] = group.bootstrap();
    let interval = group.disks.config.consistency_check_interval.unwrap();
    wait_until("the log to stand still", || {
        let commit = replicas[0].status().unwrap().commit;
        std::thread::sleep(10 * interval);
        replicas[0].status().unwrap().commit == commit
    });
}

/// A loaded queue of priority-queue 2.7.0 has the same content, but breaks ties in another order.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Jobs {
    waiting: PriorityQueue<u32, u32>,
    taken: BTreeMap<usize, u32>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum JobCommand {
    Add { job: u32, priority: u32 },
    Take,
}

impl State for Jobs {
    type Command = JobCommand;
    type Outcome = ();

    fn apply(&mut self, command: JobCommand) {
        match command {
            JobCommand::Add { job, priority } => _ = self.waiting.push(job, priority),
            JobCommand::Take => {
                let worker = self.taken.len();
                self.taken.extend(self.waiting.pop().map(|(job, _)| (worker, job)));
            }
        }
    }
}

#[test]
fn a_state_that_behaves_differently_after_a_restart_diverges_and_is_not_recovered() {
    let mut disks = Disks::new(3, 0).calm();
    disks.config.snapshot_bytes = usize::MAX;
    let [first, second, third] = disks.bootstrap::<Jobs, 3>();
    for job in 0..15 {
        third.submit(JobCommand::Add { job, priority: job % 2 }).wait().unwrap();
    }
    for _ in 0..3 {
        third.submit(JobCommand::Take).wait().unwrap();
    }
    third.snapshot().wait().unwrap();
    drop(third);
    let third = disks.start::<Jobs>(3);
    for _ in 0..12 {
        insist(|| first.submit(JobCommand::Take).wait());
    }
    wait_until_diverged(&third);
    let taken = first.read(|jobs| jobs.taken.clone()).wait().unwrap();
    drop([first, second, third]);
    let recover_from = |ids: &[usize], recovery| {
        recover(ids.iter().map(|id| disks.dir(*id)), "main", recovery, |_| Ok(Jobs::default()))
    };
    assert_eq!(recover_from(&[3, 1], Recovery::from_quorum()).unwrap().state.taken, taken);
    let error = recover_from(&[3], Recovery::accepting_loss()).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}

/// Equal states of this type are written in many ways.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Harmless {
    numbers: HashSet<u32>,
    #[serde(serialize_with = "as_one_text", deserialize_with = "from_one_text")]
    words: HashSet<String>,
    /// rust_decimal 1.43.0 reads "-0.00" as 0.00.
    refund: Decimal,
}

fn as_one_text<S: Serializer>(words: &HashSet<String>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&Vec::from_iter(words.iter().cloned()).join(","))
}

fn from_one_text<'de, D: Deserializer<'de>>(from: D) -> Result<HashSet<String>, D::Error> {
    Ok(String::deserialize(from)?.split_terminator(',').map(String::from).collect())
}

impl State for Harmless {
    type Command = u32;
    type Outcome = ();

    fn apply(&mut self, number: u32) {
        if self.numbers.is_empty() {
            self.refund = -Decimal::new(0, 2);
        }
        self.numbers.insert(number);
        self.words.insert(format!("word {}", number % 2));
    }
}

#[test]
fn order_and_what_a_value_loses_when_it_is_stored_raise_no_alarm() {
    keep_warnings();
    let mut disks = Disks::new(3, 0).calm();
    disks.config.snapshot_bytes = usize::MAX;
    let [first, second, third] = disks.bootstrap::<Harmless, 3>();
    for number in 0..8 {
        third.submit(number).wait().unwrap();
    }
    third.snapshot().wait().unwrap();
    drop(third);
    let third = disks.start::<Harmless>(3);
    compare_a_few_times(&[&first, &second, &third], rand::random);
}

/// The release after [`Sum`], with a field whose default varies.
#[derive(Clone, Default, Serialize, Deserialize)]
struct StampedSum {
    value: i64,
    #[serde(default = "rand::random")]
    stamp: u64,
}

impl State for StampedSum {
    type Command = i64;
    type Outcome = ();

    fn apply(&mut self, amount: i64) {
        self.value += amount;
    }
}

#[test]
fn an_upgrade_that_makes_the_replicas_differ_is_stopped() {
    let disks = Disks::new(3, 0).calm();
    let old = disks.bootstrap::<Sum, 3>();
    old[0].submit(1).wait().unwrap();
    wait_for_agreement(&old[0]);
    drop(old);
    for replica in &[1, 2, 3].map(|id| disks.start::<StampedSum>(id)) {
        wait_until_diverged(replica);
    }
}

static HELD_COPIES: AtomicUsize = AtomicUsize::new(0);
static GATE: Mutex<()> = Mutex::new(());

/// While the test holds the gate, whoever walks through all of this state has to wait.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Gated(Vec<Option<Gate>>);

#[derive(Clone, Deserialize)]
struct Gate(u8);

impl Serialize for Gate {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        HELD_COPIES.fetch_add(1, SeqCst);
        let _gate = GATE.lock();
        HELD_COPIES.fetch_sub(1, SeqCst);
        to.serialize_newtype_struct("Gate", &self.0)
    }
}

impl State for Gated {
    type Command = ();
    type Outcome = ();

    const CLONES_ARE_INDEPENDENT: bool = true;

    fn apply(&mut self, (): ()) {
        self.0 = [vec![None; 100], vec![Some(Gate(1))]].concat();
    }
}

#[test]
fn a_snapshot_makes_no_second_copy_of_a_state_that_is_being_compared() {
    let mut config = calm(1);
    config.snapshot_bytes = usize::MAX;
    let replica = alone::<Gated>(config);
    replica.submit(()).wait().unwrap();
    let gate = GATE.lock();
    replica.submit(()).wait().unwrap();
    wait_until_eq(|| HELD_COPIES.load(SeqCst), 1);
    let snapshot = replica.snapshot();
    for _ in 0..100 {
        replica.submit(()).wait().unwrap();
    }
    assert_eq!(HELD_COPIES.load(SeqCst), 1);
    drop(gate);
    snapshot.wait().unwrap();
}
