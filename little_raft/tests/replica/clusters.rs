//! Tests that whole clusters survive failures.

use crate::support::*;
use little_raft::TransitionAbandonedReason::OutcomeUnknown;
use little_raft::{Body, ReadState, Snapshot, TransitionState};
use little_raft_cluster::testing::ReplicaCluster;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Runs a cluster in which messages get lost, links break and replicas stop. At the end, everything
/// that the users were told must be consistent with the final state.
fn survive(count: usize, snapshot_delta: usize, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = start_cluster(count, snapshot_delta);
    cluster.network().set_unreliable(true);
    let mut stopped = Vec::new();
    // For each read, how much had been written anywhere when it started.
    let mut written_before = BTreeMap::new();
    let mut last = 0;
    for _ in 0..8 {
        cluster.heal();
        let id = random.random_range(1..=count);
        match random.random_range(0..3) {
            0 => cluster.isolate(id),
            1 => cluster.network().cut(id, id % count + 1),
            _ => {
                stopped.push(cluster.crash(id));
                cluster.restart(id);
            }
        }
        let began = Instant::now();
        let answered = ready_reads(&cluster);
        let mut used_at = began;
        // A quorum is connected, so it elects a leader, which answers.
        cluster.wait_until("an answer", || {
            // If we sent requests more often, a busy machine might never elect a leader.
            if used_at.elapsed() < HEARTBEAT {
                return false;
            }
            used_at = Instant::now();
            let lengths = (1..=count).map(|id| cluster.with(id, |user| user.written.len()));
            let written = lengths.max().unwrap_or_default();
            for id in 1..=count {
                last += 1;
                written_before.insert(last, written);
                cluster.with(id, |user| {
                    user.pending_reads.push(last);
                    user.pending.push(Write(last));
                });
            }
            began.elapsed() > ELECTION.1 * 3 && ready_reads(&cluster) > answered
        });
    }
    cluster.heal();
    cluster.network().set_unreliable(false);
    // Once a replica has reported the outcome of a later transition, it has no earlier ones
    // pending.
    for id in 1..=count {
        last += 1;
        write_at(&cluster, id, last);
    }
    cluster.wait_until("a last write", || {
        last += 1;
        write(&cluster, last)
    });
    let written = wait_until_converged(&cluster, last);
    for id in 1..=count {
        cluster.with(id, |user| check(&written, user, &written_before));
    }
    for user in &stopped {
        check(&written, user, &written_before);
    }
}

fn ready_reads(cluster: &Replicas) -> usize {
    let count =
        |user: &User| user.answers.iter().filter(|one| one.state == ReadState::Ready).count();
    cluster.ids().into_iter().map(|id| cluster.with(id, |user| count(user))).sum()
}

fn check(written: &[usize], user: &User, written_before: &BTreeMap<usize, usize>) {
    let mut once = BTreeSet::new();
    for id in written.iter().filter(|id| **id != NOOP) {
        assert!(once.insert(*id), "{id} was written twice");
    }
    assert!(once.len() > 20, "only {} numbers were written", once.len());
    assert!(written.starts_with(&user.written), "another order");
    for (id, state) in user.states.iter().filter(|(id, _)| *id != NOOP) {
        let is_right = match state {
            TransitionState::Abandoned(OutcomeUnknown) | TransitionState::Queued => true,
            TransitionState::Abandoned(_) => !once.contains(id),
            TransitionState::Committed | TransitionState::Applied => once.contains(id),
        };
        assert!(is_right, "{id} was reported as {state:?}");
    }
    for answer in &user.answers {
        if answer.state == ReadState::Ready {
            let is_fresh = answer.length >= written_before[&answer.read];
            assert!(is_fresh, "read {} returned an old state", answer.read);
        }
    }
}

#[test]
fn three_replicas_survive_failures() {
    survive(3, 0, 1);
}

#[test]
fn five_replicas_survive_failures_with_many_snapshots() {
    survive(5, 1, 2);
}

#[test]
fn replicas_with_different_initial_states_all_get_that_of_the_first_leader() {
    let new_user = |id| {
        let state =
            Snapshot { last_included_index: 0, last_included_term: 0, data: vec![100 + id] };
        User { first_snapshot: (id != 3).then_some(state), ..User::default() }
    };
    let cluster: Replicas = ReplicaCluster::start(3, Write(NOOP), new_user);
    while !write(&cluster, 7) {}
    let state = wait_until_converged(&cluster, 7);
    assert!(state.iter().filter(|number| **number > 100).count() <= 1, "{state:?}");
}

#[test]
fn a_replica_that_has_lost_its_disk_follows_a_leader_of_the_previous_release() {
    let user = Arc::default();
    let replica = Running::start(&user, new_replica(&user).joining());
    let Body::Append { prev, entries, commit, .. } = append(1, 0, &[7], 1) else { panic!() };
    let sent_at = Duration::from_nanos(1);
    for _ in 0..2 {
        replica.receive(2, 1, Body::Append { prev, entries: entries.clone(), commit, sent_at });
    }
    replica.wait_until("the number", |user| user.written == [7]);
}
