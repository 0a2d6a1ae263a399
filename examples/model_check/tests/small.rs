//! Visits all states within small bounds, and shows that the checks can fail.

use little_raft::{LogUpdate, Role};
use little_raft_sim::invariants::{DURABILITY, LEADER_COMPLETENESS, LOG_MATCHING};
use model_check::{
    Action, Bounds, Budget, ClusterModel, Entry, Input, Network, Packet, State, Transition,
};
use stateright::{Checker, Model};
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
    proposals: 0,
    transfers: 0,
    changes: 1,
};

/// Three replicas.
fn cluster(network: Network, budget: Budget) -> Bounds {
    Bounds { servers: 3, network, limit: 100, snapshot_delta: 0, change_to: Vec::new(), budget }
}

/// Visits all states. Fails if an invariant is violated, or if something that must happen never
/// does.
fn visit_all(bounds: Bounds) {
    let checker = ClusterModel::new(bounds).checker().threads(2).spawn_dfs().join();
    assert!(checker.is_done());
    checker.assert_properties();
}

#[test]
fn crash() {
    let budget = Budget { crashes: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Lossy, budget));
}

#[test]
fn lost_message() {
    let budget = Budget { drops: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Lossy, budget));
}

#[test]
fn message_that_arrives_twice() {
    let budget = Budget { duplicates: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Duplicating, budget));
}

#[test]
fn message_at_the_wrong_replica() {
    let budget = Budget { misdeliveries: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Ordered, budget));
    visit_all(cluster(Network::Instant, Budget { timeouts: 2, ..budget }));
}

#[test]
fn crash_and_proposal() {
    let budget = Budget { crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Ordered, budget));
}

#[test]
fn many_elections() {
    let budget = Budget { timeouts: 3, ..ONE_TIMEOUT };
    visit_all(Bounds { limit: 1, ..cluster(Network::Instant, budget) });
}

#[test]
fn two_replicas() {
    let budget = Budget { timeouts: 2, crashes: 1, proposals: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { servers: 2, ..cluster(Network::Lossy, budget) });
}

#[test]
fn transfer_of_the_leadership() {
    let budget = Budget { transfers: 1, ..ONE_TIMEOUT };
    visit_all(cluster(Network::Ordered, budget));
    let budget = Budget { crashes: 1, ..budget };
    visit_all(cluster(Network::Instant, budget));
}

#[test]
fn snapshots() {
    let budget = Budget { proposals: 1, drops: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { snapshot_delta: 1, ..cluster(Network::Ordered, budget) });
    let budget = Budget { proposals: 1, crashes: 1, ..ONE_TIMEOUT };
    visit_all(Bounds { snapshot_delta: 1, ..cluster(Network::Ordered, budget) });
}

#[test]
fn change_of_the_members() {
    let budget = Budget { heartbeats: 1, ..ONE_TIMEOUT };
    let bounds = cluster(Network::Ordered, budget);
    visit_all(Bounds { change_to: vec![0, 1], ..bounds.clone() });
    visit_all(Bounds { servers: 2, change_to: vec![0, 1, 2], ..bounds.clone() });
    visit_all(Bounds { servers: 1, change_to: vec![1, 2], ..bounds });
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

/// Delivers all messages.
fn settle(model: &ClusterModel, mut state: State) -> State {
    while let Some(packet) = state.network.first().cloned() {
        state = deliver(model, &state, packet);
    }
    state
}

fn deliver(model: &ClusterModel, state: &State, packet: Arc<Packet>) -> State {
    let action = Action::Iteration(packet.message.to_id, Input::Message(packet), None);
    model.next_state(state, action).unwrap()
}

/// Replica 0 leads, and all replicas have its first entry.
fn with_leader(model: &ClusterModel) -> State {
    let start = model.init_states().remove(0);
    let election = model.next_state(&start, Action::Iteration(0, Input::Timeout, None)).unwrap();
    let state = settle(model, election);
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
    let transfer = Action::Iteration(0, Input::TransferLeadership(1), None);
    let mut state = settle(&model, model.next_state(&with_leader(&model), transfer).unwrap());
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
    let role = &with_vote.replicas[0].running.as_ref().unwrap().raft.role;
    assert!(matches!(role, Role::Candidate { votes, .. } if votes.len() == 2));
    let mut without_vote = model.next_state(&state, Action::Drop(vote)).unwrap();
    without_vote.left = with_vote.left;
    assert_ne!(model.fingerprint(&without_vote), with_vote.fingerprint);
}
