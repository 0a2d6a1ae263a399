//! Visits all states within small bounds, and shows that the checks can fail.

use little_raft::TransitionAbandonedReason::{ConflictWithLeader, NotLeader, OutcomeUnknown};
use little_raft::TransitionState::{self, Abandoned};
use little_raft::{Body, LogUpdate, Message, ReadState, ReplicaID, Role};
use little_raft_simulator::invariants::{DURABILITY, LEADER_COMPLETENESS, LOG_MATCHING};
use model_check::{
    Action, Bounds, Budget, ClusterModel, Entry, Input, Network, Packet, State, Transition,
    print_path,
};
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// One timeout, and nothing else.
const ONE_TIMEOUT: Budget = Budget {
    timeouts: 1,
    heartbeats: 0,
    drops: 0,
    duplicates: 0,
    misdeliveries: 0,
    crashes: 0,
    wipes: 0,
    proposals: 0,
    reads: 0,
    transfers: 0,
    changes: 1,
};

/// Three replicas.
fn cluster(network: Network, budget: Budget) -> Bounds {
    Bounds {
        servers: 3,
        replica: false,
        network,
        limit: 100,
        snapshot_delta: 0,
        change_to: Vec::new(),
        budget,
    }
}

/// Visits all states of a new cluster.
#[track_caller]
fn visit_all(bounds: Bounds, states: usize) {
    search(ClusterModel::new(bounds), states);
}

/// Fails if an invariant is violated, or if something that must happen never does. We also insist
/// on the exact number of states, because a search that skips some would pass as well.
#[track_caller]
fn search(model: ClusterModel, states: usize) {
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    if let Some(path) = checker.discovery("all invariants hold") {
        print_path(path);
        panic!("the steps above violate an invariant");
    }
    checker.assert_properties();
    assert_eq!(checker.unique_state_count(), states);
}

#[test]
fn crash() {
    let budget = Budget { crashes: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Lossy, budget), 3_881);
}

#[test]
fn one_of_two_disks_is_lost() {
    let budget = Budget { wipes: 1, heartbeats: 2, timeouts: 2, ..ONE_TIMEOUT };
    visit_all(Bounds { servers: 2, ..cluster(Network::Ordered, budget) }, 7_836);
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn one_of_three_disks_is_lost() {
    let budget = Budget { wipes: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Instant, Budget { heartbeats: 1, ..budget }), 51_101);
    visit_all(cluster(Network::Instant, Budget { timeouts: 2, ..budget }), 497_227);
}

#[test]
fn lost_message() {
    let budget = Budget { drops: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Lossy, budget), 794);
}

#[test]
fn message_that_arrives_twice() {
    let budget = Budget { duplicates: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Duplicating, budget), 3_310);
}

#[test]
fn message_at_the_wrong_replica() {
    let budget = Budget { misdeliveries: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Ordered, budget), 213);
    visit_all(cluster(Network::Instant, Budget { timeouts: 2, ..budget }), 4_654);
}

#[test]
fn crash_and_proposal() {
    let budget = Budget { crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Ordered, budget), 5_970);
}

#[test]
fn many_elections() {
    let budget = Budget { timeouts: 3, ..ONE_TIMEOUT };
    visit_all(Bounds { limit: 1, ..cluster(Network::Instant, budget) }, 17_167);
}

#[test]
fn two_replicas() {
    let budget = Budget { timeouts: 2, crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { servers: 2, ..cluster(Network::Lossy, budget) }, 9_043);
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn transfer_of_the_leadership() {
    let budget = Budget { transfers: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Ordered, budget), 20_777);
    let budget = Budget { crashes: 1, ..budget };
    visit_all(cluster(Network::Instant, budget), 40_490);
}

#[test]
fn snapshots() {
    let budget = Budget { proposals: 1, drops: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { snapshot_delta: 1, ..cluster(Network::Ordered, budget) }, 1_912);
    let budget = Budget { proposals: 1, crashes: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { snapshot_delta: 1, ..cluster(Network::Ordered, budget) }, 7_461);
}

#[test]
fn change_of_the_members() {
    let budget = Budget { heartbeats: 1, ..ONE_TIMEOUT };
    let bounds = cluster(Network::Ordered, budget);
    visit_all(Bounds { change_to: vec![0, 1], ..bounds.clone() }, 2_808);
    visit_all(Bounds { servers: 2, change_to: vec![0, 1, 2], ..bounds.clone() }, 534);
    visit_all(Bounds { servers: 1, change_to: vec![1, 2], ..bounds }, 110);
}

/// Three replicas that run the iterations of `little_raft::Replica`.
fn real_replicas(network: Network, budget: Budget) -> Bounds {
    Bounds { replica: true, ..cluster(network, budget) }
}

fn has_outcome(state: &State, expected: TransitionState) -> bool {
    let mut outcomes = state.replicas.iter().flat_map(|replica| replica.clients.outcomes.values());
    outcomes.any(|outcome| *outcome == expected)
}

/// Whether proposal 1 has been applied somewhere, although its client was left in doubt.
fn is_applied_after_all(_: &ClusterModel, state: &State) -> bool {
    let running = state.replicas.iter().flat_map(|replica| &replica.running);
    let mut applied = running.flat_map(|running| running.applied());
    let mut outcomes = state.replicas.iter().flat_map(|replica| replica.clients.outcomes.get(&1));
    outcomes.any(|outcome| *outcome == Abandoned(OutcomeUnknown))
        && applied.any(|entry| entry.transitions.contains(&Transition::Proposal(1)))
}

/// Requires the situation in which a read can go wrong, and the right way out of it.
fn with_endangered_read(model: ClusterModel) -> ClusterModel {
    let waits = Property::sometimes("a read waits at an outdated leader", |_, state: &State| {
        state.replicas.iter().any(|replica| {
            let last = replica.leader().map(|raft| raft.log.last());
            last.is_some_and(|last| replica.clients.needed_index() > last.index)
        })
    });
    let ends = Property::sometimes("a read is abandoned", |_, state: &State| {
        let mut answers =
            state.replicas.iter().flat_map(|replica| replica.clients.answers.values());
        answers.any(|answer| *answer == ReadState::Abandoned)
    });
    model.with_property(waits).with_property(ends)
}

#[test]
fn reads_with_crashes_and_duplicates() {
    let budget = Budget { reads: 1, crashes: 1, duplicates: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { servers: 2, ..cluster(Network::Duplicating, budget) }, 3_663);
    visit_all(Bounds { servers: 2, ..real_replicas(Network::Duplicating, budget) }, 3_236);
}

/// A new leader may not know yet what its predecessor has committed.
#[test]
fn reads_at_a_new_leader() {
    let budget = Budget { timeouts: 2, reads: 1, crashes: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { servers: 2, ..real_replicas(Network::Lossy, budget) }, 8_883);
}

/// The confirmation of one read can be delayed until there is a new leader and a second read.
#[test]
fn reads_at_a_deposed_leader() {
    let budget = Budget { timeouts: 2, reads: 2, ..ONE_TIMEOUT };
    let model = ClusterModel::new(real_replicas(Network::Ordered, budget));
    let state = elect(&model, &[0, 1]);
    search(with_endangered_read(model.starting_at(state)), 25_521);
}

/// The only remaining voter can move on without the leader that it replaces.
#[test]
fn reads_at_a_removed_leader() {
    let budget = Budget { timeouts: 2, heartbeats: 1, reads: 2, ..ONE_TIMEOUT };
    let bounds = Bounds { servers: 1, change_to: vec![1], ..cluster(Network::Ordered, budget) };
    search(with_endangered_read(ClusterModel::new(bounds.clone())), 8_457);
    search(with_endangered_read(ClusterModel::new(Bounds { replica: true, ..bounds })), 8_457);
}

#[test]
fn outcomes_with_a_crash() {
    let budget = Budget { crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    visit_all(real_replicas(Network::Ordered, budget), 8_831);
}

#[test]
fn outcomes_of_every_kind() {
    let budget = Budget { timeouts: 3, proposals: 1, ..ONE_TIMEOUT };
    let model = ClusterModel::new(real_replicas(Network::Instant, budget));
    let state = elect(&model, &[0, 1]);
    let model = model
        .starting_at(state)
        .with_property(Property::sometimes("a proposal is refused", |_, state| {
            has_outcome(state, Abandoned(NotLeader))
        }))
        .with_property(Property::sometimes("a proposal is replaced", |_, state| {
            has_outcome(state, Abandoned(ConflictWithLeader))
        }))
        .with_property(Property::sometimes("an unknown outcome is a commit", is_applied_after_all));
    search(model, 24_621);
}

/// A former leader can get a snapshot that contains its proposal.
#[test]
fn outcomes_with_snapshots() {
    let budget = Budget { timeouts: 2, heartbeats: 1, proposals: 2, ..ONE_TIMEOUT };
    let bounds = Bounds { snapshot_delta: 1, ..real_replicas(Network::Instant, budget) };
    let model = ClusterModel::new(bounds);
    let mut state = elect(&model, &[0, 1]);
    state = step(&model, &state, 0, Input::Propose(1), |message| message.to_id == 1);
    state = step(&model, &state, 1, Input::Timeout, |message| message.to_id != 0);
    let property = Property::sometimes("an unknown outcome is a commit", is_applied_after_all);
    search(model.starting_at(state).with_property(property), 1_249);
}

/// With five replicas, an entry that its proposer has lost can survive on another replica, and
/// still be committed (Figure 8).
#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn outcomes_after_a_truncation() {
    let budget = Budget { timeouts: 4, proposals: 1, ..ONE_TIMEOUT };
    let model = ClusterModel::new(Bounds { servers: 5, ..real_replicas(Network::Instant, budget) });
    let mut state = elect(&model, &[0, 1, 2]);
    state = step(&model, &state, 0, Input::Propose(1), |message| message.to_id == 1);
    // Replica 2 is elected, and only gets to overwrite the log of replica 0.
    state = step(&model, &state, 2, Input::Timeout, |message| {
        message.to_id == 0 || !is_append(message)
    });
    assert_eq!(state.replicas[0].disk.entries[1].term, 2);
    // Replica 1 learns of that term, so it can win the one election that is left.
    state = step(&model, &state, 1, Input::Timeout, |_| true);
    search(model.starting_at(state), 50_127);
}

fn is_append(message: &Message<Transition, Vec<Entry>>) -> bool {
    matches!(message.body, Body::Append { .. })
}

/// What can be observed of a state: which properties it has, and what can follow.
#[derive(PartialEq, Eq, Debug)]
struct Observation {
    properties: Vec<bool>,
    next: BTreeSet<u64>,
}

/// States with the same fingerprint must have the same properties, and their successors must have
/// the same fingerprints too. Otherwise the checker would mistake two states for one, and never see
/// what only one of them leads to. We compare states along random paths, and `MODEL_CHECK_STATES`
/// multiplies how many.
fn same_fingerprint_means_same_future(bounds: Bounds) {
    let factor = std::env::var("MODEL_CHECK_STATES").map_or(1, |text| text.parse().unwrap());
    let model = ClusterModel::new(bounds);
    let properties = model.properties();
    let mut random = Random(2026);
    let mut known: HashMap<u64, Observation> = HashMap::new();
    let mut seen_again = 0;
    let mut pending = model.init_states();
    while !pending.is_empty() && known.len() < 3_000 * factor {
        // Picking the last state continues the current path, and picking any other starts a new
        // one.
        let is_new_path = random.below(8) == 0;
        let index = if is_new_path { random.below(pending.len()) } else { pending.len() - 1 };
        let state = pending.swap_remove(index);
        let next = model.next_states(&state);
        let observation = Observation {
            properties: properties
                .iter()
                .map(|property| (property.condition)(&model, &state))
                .collect(),
            next: next.iter().map(|state| state.fingerprint).collect(),
        };
        if let Some(before) = known.get(&state.fingerprint) {
            assert_eq!(
                *before, observation,
                "another state has the same fingerprint as this one: {state:?}"
            );
            seen_again += 1;
        } else {
            known.insert(state.fingerprint, observation);
            pending.extend(next);
        }
    }
    assert!(seen_again > known.len() / 20, "only {seen_again} of {} were compared", known.len());
}

/// Pseudorandom numbers that are the same in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 as usize % limit
    }
}

#[test]
fn fingerprints_with_crashes() {
    let budget = Budget { crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(cluster(Network::Lossy, budget));
}

#[test]
fn fingerprints_with_heartbeats() {
    let budget = Budget { timeouts: 4, proposals: 1, drops: 1, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(cluster(Network::Lossy, budget));
}

#[test]
fn fingerprints_on_an_ordered_network() {
    let budget = Budget { timeouts: 3, drops: 1, crashes: 1, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(cluster(Network::Ordered, budget));
}

#[test]
fn fingerprints_on_an_instant_network() {
    let budget = Budget { timeouts: 6, crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(Bounds { limit: 1, ..cluster(Network::Instant, budget) });
}

#[test]
fn fingerprints_with_five_replicas() {
    let budget = Budget { timeouts: 2, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(Bounds { servers: 5, ..cluster(Network::Lossy, budget) });
}

#[test]
fn fingerprints_with_snapshots() {
    let budget = Budget { heartbeats: 4, proposals: 3, drops: 2, crashes: 1, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(Bounds {
        snapshot_delta: 1,
        ..cluster(Network::Lossy, budget)
    });
}

#[test]
fn fingerprints_with_transfers() {
    let heartbeats = Budget { timeouts: 2, heartbeats: 3, ..ONE_TIMEOUT };
    let budget = Budget { transfers: 2, proposals: 1, drops: 2, crashes: 1, ..heartbeats };
    same_fingerprint_means_same_future(cluster(Network::Lossy, budget));
}

#[test]
fn fingerprints_with_a_change_of_the_members() {
    let heartbeats = Budget { timeouts: 2, heartbeats: 3, ..ONE_TIMEOUT };
    let budget = Budget { proposals: 1, drops: 1, crashes: 1, ..heartbeats };
    same_fingerprint_means_same_future(Bounds {
        change_to: vec![1, 2, 3],
        ..cluster(Network::Lossy, budget)
    });
}

#[test]
fn fingerprints_with_everything() {
    let heartbeats = Budget { timeouts: 2, heartbeats: 3, ..ONE_TIMEOUT };
    let budget = Budget { transfers: 1, proposals: 2, drops: 1, crashes: 2, ..heartbeats };
    let bounds =
        Bounds { snapshot_delta: 1, change_to: vec![0, 1], ..cluster(Network::Ordered, budget) };
    same_fingerprint_means_same_future(bounds);
}

#[test]
fn fingerprints_with_reads() {
    let budget = Budget { heartbeats: 1, reads: 2, ..ONE_TIMEOUT };
    same_fingerprint_means_same_future(Bounds { servers: 2, ..cluster(Network::Lossy, budget) });
    let budget = Budget { timeouts: 2, proposals: 1, drops: 1, ..budget };
    same_fingerprint_means_same_future(real_replicas(Network::Lossy, budget));
}

#[test]
fn fingerprints_with_outcomes() {
    let budget = Budget { timeouts: 4, proposals: 2, crashes: 1, ..ONE_TIMEOUT };
    let bounds = Bounds { snapshot_delta: 1, ..real_replicas(Network::Instant, budget) };
    same_fingerprint_means_same_future(bounds);
}

/// A heartbeat from before a read looks just like one from after it, but does not confirm it.
#[test]
fn the_order_of_reads_and_messages_counts_in_the_fingerprint() {
    let budget = Budget { reads: 2, ..ONE_TIMEOUT };
    // With five replicas, both reads are still open after one response.
    let model = ClusterModel::new(Bounds { servers: 5, ..cluster(Network::Lossy, budget) });
    let mut state = with_leader(&model);
    for number in [1, 2] {
        state = model.next_state(&state, Action::Iteration(0, Input::Read(number), None)).unwrap();
    }
    state.network.retain(|packet| packet.message.to_id == 1);
    let mut earlier = state.clone();
    let mut later = state;
    earlier.network.remove(1);
    later.network.remove(0);
    // First the heartbeat arrives, and then the response.
    for _ in 0..2 {
        earlier = deliver(&model, &earlier, earlier.network[0].clone());
        later = deliver(&model, &later, later.network[0].clone());
        assert_ne!(earlier.fingerprint, later.fingerprint);
    }
}

/// Gives a replica an input, and then delivers or drops messages until none is left.
fn step(
    model: &ClusterModel, state: &State, id: ReplicaID, input: Input,
    arrives: impl Fn(&Message<Transition, Vec<Entry>>) -> bool,
) -> State {
    let mut state = model.next_state(state, Action::Iteration(id, input, None)).unwrap();
    while let Some(packet) = state.network.first().cloned() {
        if arrives(&packet.message) {
            state = deliver(model, &state, packet);
        } else {
            state.network.remove(0);
        }
    }
    state
}

fn deliver(model: &ClusterModel, state: &State, packet: Arc<Packet>) -> State {
    let action = Action::Iteration(packet.message.to_id, Input::Message(packet), None);
    model.next_state(state, action).unwrap()
}

/// Replica 0 leads, and all replicas have its first entry.
fn with_leader(model: &ClusterModel) -> State {
    elect(model, &Vec::from_iter(0..model.bounds.servers.into()))
}

/// Replica 0 leads, and has committed its first entry. Only `quorum` has heard of that, so the
/// others are free to vote for a rival.
fn elect(model: &ClusterModel, quorum: &[ReplicaID]) -> State {
    let start = model.init_states().remove(0);
    let state = step(model, &start, 0, Input::Timeout, |message| quorum.contains(&message.to_id));
    assert_eq!(state.history.invariants.commit(), 1);
    assert_eq!(state.history.violation, None);
    state
}

/// Changes a replica's disk and has it persist the result. Returns the invariant that this
/// violates.
fn rewrite_disk(
    state: &mut State, id: usize, change: impl FnOnce(&mut LogUpdate<Transition, Vec<Entry>>),
) -> Option<&'static str> {
    let mut disk = state.replicas[id].disk.clone();
    change(&mut disk);
    let result = Arc::make_mut(&mut state.history).invariants.persists(id, &disk);
    result.err().map(|violation| violation.invariant)
}

#[test]
fn a_lost_entry_violates_leader_completeness() {
    let model = ClusterModel::new(cluster(Network::Lossy, Budget { transfers: 1, ..ONE_TIMEOUT }));
    let mut state = step(&model, &with_leader(&model), 0, Input::TransferLeadership(1), |_| true);
    assert!(state.replicas[1].leader().is_some());
    assert_eq!(rewrite_disk(&mut state, 1, |_| {}), None);
    assert_eq!(rewrite_disk(&mut state, 1, |disk| disk.entries.clear()), Some(LEADER_COMPLETENESS));
}

#[test]
fn two_lost_entries_are_too_many() {
    let mut state = with_leader(&ClusterModel::new(cluster(Network::Lossy, ONE_TIMEOUT)));
    assert_eq!(rewrite_disk(&mut state, 1, |disk| disk.entries.clear()), None);
    assert_eq!(rewrite_disk(&mut state, 2, |disk| disk.entries.clear()), Some(DURABILITY));
}

#[test]
fn a_different_entry_violates_log_matching() {
    let mut state = with_leader(&ClusterModel::new(cluster(Network::Lossy, ONE_TIMEOUT)));
    let other = Arc::new(vec![Transition::Proposal(1)]);
    let violated = rewrite_disk(&mut state, 1, |disk| disk.entries[0].transitions = other);
    assert_eq!(violated, Some(LOG_MATCHING));
}

/// The fingerprints after a timeout of each replica.
fn after_timeouts(bounds: Bounds) -> Vec<u64> {
    let model = ClusterModel::new(bounds);
    let start = model.init_states().remove(0);
    let mut fingerprints = Vec::new();
    for id in 0..3 {
        let state = model.next_state(&start, Action::Iteration(id, Input::Timeout, None)).unwrap();
        fingerprints.push(state.fingerprint);
    }
    fingerprints
}

#[test]
fn only_the_change_distinguishes_replicas() {
    let same = after_timeouts(cluster(Network::Lossy, ONE_TIMEOUT));
    assert_eq!(same[0], same[1]);
    assert_eq!(same[1], same[2]);
    let different =
        after_timeouts(Bounds { change_to: vec![0, 2], ..cluster(Network::Lossy, ONE_TIMEOUT) });
    assert_eq!(different[0], different[2]);
    assert_ne!(different[0], different[1]);
}

/// With five replicas, a candidate that has one other replica's vote still needs one more.
#[test]
fn votes_count_in_the_fingerprint() {
    let budget = Budget { drops: 1, ..ONE_TIMEOUT };
    let model = ClusterModel::new(Bounds { servers: 5, ..cluster(Network::Lossy, budget) });
    let start = model.init_states().remove(0);
    let mut state = model.next_state(&start, Action::Iteration(0, Input::Timeout, None)).unwrap();
    state = deliver(&model, &state, state.network[0].clone());
    let vote = state.network.last().unwrap().clone();
    assert_eq!(vote.message.to_id, 0);
    let with_vote = deliver(&model, &state, vote.clone());
    let role = &with_vote.replicas[0].running.as_ref().unwrap().raft().role;
    assert!(matches!(role, Role::Candidate { votes, .. } if votes.len() == 2));
    let mut without_vote = model.next_state(&state, Action::Drop(vote)).unwrap();
    without_vote.left = with_vote.left;
    assert_ne!(model.fingerprint(&without_vote), with_vote.fingerprint);
}

#[test]
fn the_page_carries_out_the_step_that_was_clicked() {
    let model = ClusterModel::new(cluster(Network::Lossy, ONE_TIMEOUT));
    let mut page = model_check::page(&model, "/").unwrap();
    for (step, result) in [
        ("replica 2 times out", "replica 2: has pre-votes of {2}"),
        ("replica 1 receives [2 to 1", "in flight: [1 to 2, term 0: pre-vote granted]"),
    ] {
        let link = page.lines().find(|line| line.contains(step)).unwrap();
        page = model_check::page(&model, link.split('"').nth(1).unwrap()).unwrap();
        assert!(page.contains(result) && !page.contains("replica 0 times out"), "{page}");
    }
    for address in ["/99", "/x", "/-1", "/favicon.ico"] {
        assert_eq!(model_check::page(&model, address), None);
    }
}
