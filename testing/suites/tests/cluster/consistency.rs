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

#[test]
fn without_a_quorum_that_agrees_all_warn_and_carry_on() {
    keep_warnings();
    let mut group = Group::new(3, 0, true);
    group.disks.config.call_timeout = DEADLINE;
    let [first, second, third] = group.bootstrap();
    // The states differ from this write on, so no round can agree on them, whenever it comes.
    drop(third);
    group.machine(2).garbles_next_row.store(true, SeqCst);
    first.submit("row".into()).wait().unwrap();
    write_and_compact(&first);
    write_and_compact(&second);
    wait_for_dispute(&first);
    wait_for_dispute(&second);
    assert_eq!(insist(|| second.submit("row".into()).wait()), 6);

    // The third catches up all the same. But as a copy of the first, it does not outvote the second.
    let third = group.start(3);
    assert_eq!(rows_at(&third), 6);
    for _ in 0..3 {
        let commit = first.status().unwrap().commit;
        insist(|| first.check_consistency().wait());
        wait_until("a round with all three", || {
            first
                .health()
                .members
                .iter()
                .all(|it| it.last_check.is_some_and(|it| it.index > commit && it.differs))
        });
    }
    assert_eq!(rows_at(&second), 6);
}

#[test]
fn a_failure_during_a_dispute_is_blamed_on_the_data_unless_the_disk_is_full() {
    for is_full in [false, true] {
        let mut group = Group::new(2, 0, true);
        group.disks.config.call_timeout = DEADLINE;
        let [first, second] = group.bootstrap();
        group.machine(2).garbles_next_row.store(true, SeqCst);
        first.submit("row".into()).wait().unwrap();
        wait_until("the dispute", || {
            first.health().members.iter().all(|it| it.last_check.is_some_and(|it| it.differs))
        });
        let apply = &group.machine(2).apply;
        let fault = if is_full { &apply.fills_disk } else { &apply.fails };
        fault.store(true, SeqCst);
        drop(second.submit("row".into()));
        if is_full {
            wait_until_eq(|| second.health().phase, Phase::Stopped);
        } else {
            wait_until("the advice", || second.health().reason.contains("replace-data"));
            assert_eq!(first.submit("row".into()).wait(), Ok(3));
        }
    }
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

/// While the test holds the gate, whoever encodes a copy of this state has to wait.
#[derive(Clone, Default, Deserialize)]
struct Gated;

impl Serialize for Gated {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        HELD_COPIES.fetch_add(1, SeqCst);
        let _gate = GATE.lock();
        HELD_COPIES.fetch_sub(1, SeqCst);
        to.serialize_unit_struct("Gated")
    }
}

impl State for Gated {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {}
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
