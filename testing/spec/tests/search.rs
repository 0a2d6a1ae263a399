//! Searches the twin of `Raft.tla`, with all of its rules and without each of them.

use spec::raft::{Bounded, Invariant, Rule, Situation};
use stateright::{Checker, Model};
use std::fmt::Debug;
use std::fs;

/// A file of this package.
fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The number of states that a table in the README has for a configuration.
fn published_states(config: &str) -> usize {
    let first_cell = format!("| `{config}` |");
    let readme = read("README.md");
    let row = readme.lines().find(|line| line.starts_with(&first_cell));
    let states = row.unwrap().rsplit('|').nth(2).unwrap();
    states.trim().replace(',', "").parse().unwrap()
}

/// Checks that the invariants hold in every state, and that some state has each of the situations.
fn assert_passes<M: Model<State: Clone + Debug + PartialEq, Action: Clone + Debug + PartialEq>>(
    search: impl Checker<M>, config: &str,
) {
    let search = search.join();
    search.assert_properties();
    // stateright also reports success for a search that was cut short.
    assert_eq!(search.unique_state_count(), published_states(config));
}

/// Checks that the search without `rule` finds a counterexample, and prints it.
fn assert_fails<M: Model<State: Clone + PartialEq, Action: Clone + Debug + PartialEq>>(
    search: impl Checker<M>, rule: impl Debug, invariant: impl Debug,
) {
    let Some(counterexample) = search.join().discoveries().into_values().next() else {
        panic!("{invariant:?} holds even without {rule:?}");
    };
    println!("Without {rule:?}, these steps break {invariant:?}:");
    for step in counterexample.into_actions() {
        println!("    {step:?}");
    }
}

/// Checks that the invariants hold within these bounds, and that each of the rules is needed there.
fn search(config: &str, situation: Situation, needed: &[(Rule, Invariant)]) {
    let model = Bounded::new(&read(&format!("src/raft/configs/{config}.cfg")));
    assert_passes(model.clone().reaching(situation).checker().spawn_bfs(), config);
    for &(rule, invariant) in needed {
        assert_fails(model.clone().without(rule, invariant).checker().spawn_bfs(), rule, invariant);
    }
}

#[test]
fn competing_candidates_elect_one_leader() {
    let needed = [
        (Rule::OneVote, Invariant::ElectionSafety),
        (Rule::UpToDate, Invariant::StateMachineSafety),
        (Rule::VotesForUs, Invariant::ElectionSafety),
        (Rule::VotesOfThisTerm, Invariant::ElectionSafety),
        (Rule::IgnoreOldLeaders, Invariant::StateMachineSafety),
    ];
    search("Elections", Situation::CommitInTerm(2), &needed);
}

#[test]
fn a_new_leader_replaces_only_uncommitted_entries() {
    let needed = [
        (Rule::PrevMatches, Invariant::LogMatching),
        (Rule::KeepLaterEntries, Invariant::StateMachineSafety),
        (Rule::CommitOnlyCompared, Invariant::StateMachineSafety),
    ];
    search("Conflicts", Situation::CommitInTerm(2), &needed);
}

#[test]
fn a_rejection_commits_no_entry_that_the_follower_lacks() {
    let needed = [(Rule::LastMatches, Invariant::LeaderCompleteness)];
    search("Rejections", Situation::CommitInTerm(2), &needed);
}

#[test]
fn entries_of_earlier_terms_are_committed_safely() {
    let needed = [(Rule::CommitOwnTerm, Invariant::StateMachineSafety)];
    search("Figure8", Situation::CommitInTerm(3), &needed);
}

#[test]
fn a_leader_may_send_entries_while_it_writes_them() {
    let needed = [
        (Rule::RequestAfterWrite, Invariant::ElectionSafety),
        (Rule::OwnEntryDurable, Invariant::StateMachineSafety),
        (Rule::ApplyDurable, Invariant::AppliedIsOnDisk),
    ];
    search("SlowLeader", Situation::CommitBeforeWrite, &needed);
}

#[test]
fn a_follower_may_keep_working_while_it_writes() {
    let needed = [
        (Rule::VoteAfterWrite, Invariant::ElectionSafety),
        (Rule::RespondAfterWrite, Invariant::StateMachineSafety),
        (Rule::EarlyOnlyDurable, Invariant::StateMachineSafety),
    ];
    search("SlowFollower", Situation::CommitBeforeWrite, &needed);
}

#[test]
fn the_only_voter_survives_its_crashes() {
    let needed = [
        (Rule::OwnVoteDurable, Invariant::ElectionSafety),
        (Rule::ReadAfterApply, Invariant::ReadsAreFresh),
        (Rule::ReadOwnTerm, Invariant::ReadsAreFresh),
    ];
    search("LoneVoter", Situation::ReadIsReady, &needed);
}

#[test]
fn a_deposed_leader_answers_no_stale_read() {
    let needed = [
        (Rule::ConfirmAfterRead, Invariant::ReadsAreFresh),
        (Rule::ResponsesOfThisTerm, Invariant::ReadsAreFresh),
    ];
    search("Reads", Situation::ReadIsReady, &needed);
}

#[test]
fn a_removed_leader_answers_no_stale_read() {
    let needed = [(Rule::OnlyVotersCount, Invariant::ReadsAreFresh)];
    search("Handover", Situation::ChangeIsComplete, &needed);
}

#[test]
fn a_membership_change_never_splits_the_cluster() {
    let needed = [
        (Rule::JointQuorum, Invariant::StateMachineSafety),
        (Rule::CommitBeforeChange, Invariant::StateMachineSafety),
    ];
    search("Shrink", Situation::ChangeIsComplete, &needed);
}

#[test]
fn a_replica_that_has_forgotten_its_vote_elects_no_second_leader() {
    let needed = [
        (Rule::Recover, Invariant::ElectionSafety),
        (Rule::AwaitAll, Invariant::ElectionSafety),
        (Rule::SpendVote, Invariant::ElectionSafety),
    ];
    search("LostVote", Situation::RecoveredReplicaLeads, &needed);
}

#[test]
fn a_deposed_leader_gives_no_floor() {
    let needed = [(Rule::BarrierCommitted, Invariant::LeaderCompleteness)];
    search("LostDisk", Situation::CatchingUp, &needed);
}

#[test]
fn one_of_two_voters_recovers_from_the_other() {
    let needed = [(Rule::LostUntilFloor, Invariant::LeaderCompleteness)];
    search("LostPartner", Situation::RecoveredReplicaLeads, &needed);
}
