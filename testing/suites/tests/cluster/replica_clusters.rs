//! The test cluster for the two traits, and what a `Control` does with the members.

use crate::support::wait_for_warning;
use crate::support::{DEADLINE, insist, keep_warnings, wait_until, wait_until_eq, warnings_with};
use little_raft::RejectionReason::{ChangeInProgress, InvalidTransferee, NoQuorum, NotLeader};
use little_raft::{
    LogUpdate, ReplicaID, Snapshot, StateMachine, StateMachineTransition, Storage, TransitionState,
};
use little_raft_cluster::endpoint::ControlError::{NotCaughtUp, Rejected, Removed};
use little_raft_cluster::endpoint::{Control, ControlError};
use little_raft_cluster::testing::ReplicaCluster;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{io, mem, thread};

/// It has no serde, which the cluster must not ask for.
#[derive(Clone, Debug)]
struct Add(u64);

impl StateMachineTransition for Add {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.0
    }
}

#[derive(Default)]
struct Sum {
    added: BTreeSet<u64>,
    pending: Vec<Add>,
}

impl StateMachine<Add, BTreeSet<u64>> for Sum {
    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}

    fn apply_transition(&mut self, Add(number): Add) {
        assert_ne!(number, 13, "bad luck");
        self.added.insert(number);
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<BTreeSet<u64>> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.added.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<BTreeSet<u64>>) {
        self.added = snapshot.data;
    }
}

type Cluster = ReplicaCluster<Sum, Add, BTreeSet<u64>>;

const SHORT: Duration = Duration::from_millis(300);

fn start(voters: usize) -> Cluster {
    ReplicaCluster::start(voters, Add(0), |_| Sum::default())
}

fn add(cluster: &Cluster, number: u64) {
    cluster.wait_for("a write", || {
        cluster.with(cluster.leader()?, |sum| {
            sum.pending.push(Add(number));
            sum.added.get(&number).copied()
        })
    });
}

fn voters_of(cluster: &Cluster) -> Vec<ReplicaID> {
    let status = cluster.wait_for("a status", || cluster.control(cluster.leader()?).status());
    status.membership.voters.iter().copied().collect()
}

fn panic_of(run: impl FnOnce()) -> String {
    *catch_unwind(AssertUnwindSafe(run)).unwrap_err().downcast().unwrap()
}

#[test]
fn a_wait_that_times_out_shows_every_replica() {
    let mut cluster = start(3);
    add(&cluster, 1);
    cluster.crash(2);
    cluster.isolate(3);
    cluster.set_timeout(SHORT);
    let text = panic_of(|| _ = cluster.wait_for_leader());
    let lines = Vec::from_iter(text.lines());
    assert_eq!(lines[0], "waited 300ms for a leader");
    assert!(
        lines[1].starts_with("replica 1 ") && lines[1].contains("voters are {1, 2, 3}"),
        "{text}"
    );
    assert!(lines[2].starts_with("replica 2 is down"), "{text}");
    assert!(lines[3].ends_with("it is cut off from [1, 2]"), "{text}");
}

#[test]
fn a_panic_or_an_error_in_a_replica_fails_the_test() {
    assert!(panic_of(|| add(&start(1), 13)).contains("replica 1 has panicked: assertion"));

    struct Broken;
    impl<D> Storage<Add, D> for Broken {
        fn load(&mut self) -> io::Result<Option<LogUpdate<Add, D>>> {
            Err(io::Error::other("no disk"))
        }
        fn persist(&mut self, _update: LogUpdate<Add, D>) -> io::Result<()> {
            unreachable!()
        }
    }
    // This test waits for nothing.
    let text = panic_of(|| {
        Cluster::start_with(1, Add(0), |_| Sum::default(), |_, it| it.with_storage(Broken));
    });
    assert_eq!(text, "replica 1 has failed: no disk");
}

#[test]
fn a_state_machine_that_is_never_free_fails_the_test_instead_of_hanging_it() {
    let mut cluster = start(1);
    cluster.set_timeout(SHORT);
    let text = panic_of(|| cluster.with(1, |_| cluster.with(1, |_| ())));
    assert!(text.contains("its state machine is in use"), "{text}");
    // The replica has found its lock poisoned, or is about to.
    let _ = catch_unwind(AssertUnwindSafe(|| drop(cluster)));
}

#[test]
fn a_voter_is_not_removed_if_the_quorum_would_need_one_that_has_just_died() {
    let mut cluster = start(3);
    add(&cluster, 1);
    let leader = cluster.wait_for_leader();
    let dead = leader % 3 + 1;
    cluster.crash(dead);
    add(&cluster, 2);
    let result = cluster.control(leader).change_members(&[leader, dead], &[], SHORT);
    assert!(matches!(result, Err(Rejected(NoQuorum | NotLeader))), "{result:?}");
    add(&cluster, 3);
}

#[test]
fn a_voter_that_dies_while_a_change_waits_for_a_learner_does_not_count_as_up() {
    let mut cluster = start(3);
    cluster.change_members(&[1, 2, 3], &[4]);
    cluster.crash(4);
    add(&cluster, 1);
    let leader = cluster.wait_for_leader();
    let dying = leader % 3 + 1;
    let control = cluster.control(leader).clone();
    let change = thread::spawn(move || control.change_members(&[dying, 4], &[], 10 * SHORT));
    for number in 2..6 {
        add(&cluster, number);
        cluster.wait_for_all("the write", |sum| sum.added.contains(&number));
    }
    cluster.crash(dying);
    add(&cluster, 6);
    cluster.restart(4);
    assert!(change.join().unwrap().is_err());
    add(&cluster, 7);
}

/// Begins a call at replica 1 that is to give replica 4 a vote. Replica 4 is not running, so the call
/// stays between its two steps.
fn begin_adding_4(
    cluster: &Cluster, call: fn(&Control) -> Result<(), ControlError>,
) -> thread::JoinHandle<Result<(), ControlError>> {
    add(cluster, 1);
    let control = cluster.control(1).clone();
    let adding = thread::spawn(move || call(&control));
    cluster.wait_until("the learner", || {
        let status = cluster.control(1).status();
        status.is_some_and(|it| it.membership.learners.contains(&4) && !it.is_changing)
    });
    adding
}

#[test]
fn a_whole_list_is_refused_while_another_call_is_between_its_steps() {
    let as_list = |it: &Control| it.change_members(&[1, 4], &[], DEADLINE);
    let as_difference = |it: &Control| it.add_voter(4, DEADLINE);
    for first in [as_list, as_difference] {
        let mut cluster = start(1);
        cluster.restart(5);
        let adding = begin_adding_4(&cluster, first);
        let second = cluster.control(1).change_members(&[1, 5], &[], DEADLINE);
        assert_eq!(second, Err(Rejected(ChangeInProgress)));
        cluster.restart(4);
        assert_eq!(adding.join().unwrap(), Ok(()));
        assert_eq!(voters_of(&cluster), [1, 4]);
    }
}

#[test]
fn a_voter_that_is_slow_to_join_neither_holds_up_nor_undoes_other_changes() {
    let mut cluster = start(1);
    cluster.change_members(&[1], &[2]);
    cluster.restart(5);
    let adding = begin_adding_4(&cluster, |it| it.add_voter(4, DEADLINE));
    assert_eq!(cluster.control(1).remove_member(2, DEADLINE), Ok(()));
    assert_eq!(cluster.control(1).add_voter(5, DEADLINE), Ok(()));
    cluster.restart(4);
    assert_eq!(adding.join().unwrap(), Ok(()));
    assert_eq!(cluster.control(1).status().unwrap().membership.members(), [1, 4, 5].into());
    assert_eq!(voters_of(&cluster), [1, 4, 5]);
}

#[test]
fn a_removal_waits_for_a_whole_list_that_would_undo_it() {
    let mut cluster = start(1);
    cluster.change_members(&[1], &[2]);
    let adding = begin_adding_4(&cluster, |it| it.change_members(&[1, 4], &[2], DEADLINE));
    assert_eq!(cluster.control(1).remove_member(2, SHORT), Err(Rejected(ChangeInProgress)));
    cluster.restart(4);
    assert_eq!(cluster.control(1).remove_member(2, DEADLINE), Ok(()));
    assert_eq!(adding.join().unwrap(), Ok(()));
    assert_eq!(cluster.control(1).status().unwrap().membership.members(), [1, 4].into());
}

#[test]
fn add_voter_does_not_bring_back_a_learner_that_another_call_has_removed() {
    let cluster = start(1);
    let adding = begin_adding_4(&cluster, |it| it.add_voter(4, DEADLINE));
    assert_eq!(cluster.control(1).remove_member(4, DEADLINE), Ok(()));
    assert_eq!(adding.join().unwrap(), Err(Removed(4)));
    assert_eq!(cluster.control(1).status().unwrap().membership.members(), [1].into());
}

#[test]
fn a_request_that_is_still_queued_is_not_undone() {
    let mut cluster = start(1);
    cluster.change_members(&[1], &[2, 3]);
    let control = cluster.control(1);
    thread::scope(|scope| {
        // The replica cannot finish an iteration while we hold its state machine.
        cluster.with(1, |_| {
            for id in [2, 3] {
                scope.spawn(move || insist(|| control.remove_member(id, DEADLINE)));
            }
            wait_until("a request", || control.status().is_some_and(|it| it.is_changing));
        });
    });
    assert_eq!(control.status().unwrap().membership.members(), [1].into());
}

#[test]
fn two_voters_of_three_can_be_retired_at_once_and_stopped() {
    let mut cluster = start(3);
    add(&cluster, 1);
    let leader = cluster.wait_for_leader();
    let retired = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let controls = [1, 2, 3].map(|id| cluster.control(id).clone());
    let remove = |id| controls.iter().any(|it| it.remove_member(id, DEADLINE).is_ok());
    thread::scope(|scope| {
        for id in retired {
            scope.spawn(move || wait_until("the removal", || remove(id)));
        }
    });
    for id in retired {
        cluster.crash(id);
    }
    add(&cluster, 2);
    assert_eq!(voters_of(&cluster), [leader]);
}

#[test]
fn a_call_that_has_timed_out_or_succeeded_can_be_repeated() {
    let mut cluster = start(1);
    add(&cluster, 1);
    wait_until_eq(|| cluster.control(1).add_voter(4, SHORT), Err(NotCaughtUp(4)));
    assert_eq!(cluster.control(1).remove_member(1, SHORT), Err(Rejected(NoQuorum)));
    cluster.restart(4);
    for _ in 0..2 {
        assert_eq!(cluster.control(1).add_voter(4, DEADLINE), Ok(()));
        assert_eq!(voters_of(&cluster), [1, 4]);
    }
    for _ in 0..2 {
        assert_eq!(cluster.control(1).remove_member(4, DEADLINE), Ok(()));
        assert_eq!(voters_of(&cluster), [1]);
    }
}

#[test]
fn a_restarted_replica_has_its_log_and_a_new_state_machine() {
    let mut cluster = start(1);
    add(&cluster, 7);
    cluster.with(1, |sum| sum.added.insert(8));
    assert!(cluster.crash(1).added.contains(&8));
    cluster.restart(1);
    cluster.wait_for_all("the log", |sum| sum.added == [0, 7].into());
}

#[test]
fn a_mistyped_id_gets_no_vote_and_neither_does_a_learner_that_has_stopped() {
    let mut cluster = start(3);
    cluster.change_members(&[1, 2, 3], &[4]);
    add(&cluster, 1);
    cluster.wait_for_all("the write", |sum| sum.added.contains(&1));
    cluster.crash(4);
    // Once this is committed, the leader has read all that the learner has sent.
    add(&cluster, 2);
    for absent in [44, 4] {
        let promote = || {
            cluster.control(cluster.wait_for_leader()).change_members(&[1, 2, absent], &[], SHORT)
        };
        wait_until_eq(promote, Err(NotCaughtUp(absent)));
        assert_eq!(voters_of(&cluster), [1, 2, 3]);
    }

    // A voter that is down does not hold the change up.
    cluster.crash(2);
    cluster.restart(4);
    cluster.change_members(&[1, 2, 4], &[]);
    cluster.crash(3);
    add(&cluster, 3);
}

#[test]
fn a_removed_replica_says_so_once_whether_it_has_led_or_not() {
    keep_warnings();
    let mut cluster = start(1);
    cluster.change_members(&[1, 901, 902, 903], &[904]);
    cluster.restart(905);
    cluster.wait_for("the transfer", || {
        cluster.control(cluster.leader()?).transfer_leadership(901, DEADLINE).ok()
    });
    cluster.change_members(&[1, 903], &[]);
    for id in [901, 902, 904] {
        cluster.wait_until("the removal", || cluster.control(id).is_removed());
    }
    add(&cluster, 1);
    for id in 901..=905 {
        let is_removed = [901, 902, 904].contains(&id);
        assert_eq!(cluster.control(id).is_removed(), is_removed);
        assert_eq!(
            warnings_with(&format!("replica {id} has been removed")),
            usize::from(is_removed)
        );
    }
    cluster.change_members(&[1, 902, 903], &[]);
    cluster.wait_until("the return", || !cluster.control(902).is_removed());
}

/// On its way, it gets a snapshot that does not name it.
#[test]
fn a_replica_that_is_being_added_again_is_never_told_that_it_can_stop() {
    keep_warnings();
    let mut cluster =
        Cluster::start_with(1, Add(0), |_| Sum::default(), |_, it| it.with_snapshots(2));
    cluster.change_members(&[1, 911], &[]);
    cluster.change_members(&[1, 911, 912], &[]);
    cluster.wait_until("its vote", || {
        cluster.control(912).status().is_some_and(|it| it.membership.voters.contains(&912))
    });
    cluster.crash(912);
    cluster.change_members(&[1, 911], &[]);
    for number in 20..40 {
        add(&cluster, number);
    }
    cluster.change_members(&[1, 911], &[912]);
    cluster.restart(912);
    cluster.change_members(&[1, 911, 912], &[]);
    cluster.wait_for_all("the data", |sum| sum.added.contains(&39));
    assert!(!cluster.control(912).is_removed());
    assert_eq!(warnings_with("replica 912 has been removed"), 0);
}

#[test]
fn a_wait_for_all_leaves_out_a_replica_that_has_missed_its_removal_but_no_member() {
    let mut cluster = start(3);
    cluster.isolate(3);
    cluster.change_members(&[1, 2], &[]);
    add(&cluster, 1);
    cluster.wait_for_all("the write", |sum| sum.added.contains(&1));
    assert!(!cluster.control(3).is_removed());

    cluster.change_members(&[1, 2], &[4]);
    cluster.isolate(4);
    add(&cluster, 2);
    cluster.set_timeout(SHORT);
    let text = panic_of(|| cluster.wait_for_all("the write", |sum| sum.added.contains(&2)));
    assert!(text.starts_with("waited 300ms for the write"), "{text}");
    cluster.set_timeout(DEADLINE);
}

#[test]
fn a_lone_leader_takes_requests_although_no_packet_wakes_it() {
    let mut cluster = start(1);
    let control = cluster.control(cluster.wait_for_leader());
    assert_eq!(control.transfer_leadership(2, DEADLINE), Err(Rejected(InvalidTransferee)));
    cluster.change_members(&[1, 4], &[]);
    assert_eq!(voters_of(&cluster), [1, 4]);
}

#[test]
fn a_newcomer_logs_its_leader_its_snapshot_its_catch_up_and_the_members() {
    keep_warnings();
    let mut cluster: Cluster =
        ReplicaCluster::start_with(1, Add(0), |_| Sum::default(), |_, it| it.with_snapshots(2));
    (1..=10).for_each(|number| add(&cluster, number));
    cluster.change_members(&[1, 703], &[]);
    for line in [
        "replica 703 follows 1 in term",
        "replica 703 installed a snapshot up to index",
        "replica 703 has caught up with the leader",
        "replica 703 has the voters 1, 703, and no learners",
        "replica 1 has the voters 1, 703, and no learners",
    ] {
        wait_for_warning(line);
    }
}
