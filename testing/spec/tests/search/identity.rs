//! Searches the twin of `Identity.tla`, with all of its rules and without each of them.

use crate::checks::{assert_fails, assert_passes, read};
use spec::identity::Invariant::{self, EmptyDisksDoNotCount, NothingIsLost, OneLogPerCluster};
use spec::identity::{Address, Identity, Place, Rule, Situation, State, Step};
use stateright::Model;

fn model(config: &str) -> Identity {
    Identity::new(&read(&format!("src/identity/configs/{config}.cfg")))
}

fn search(config: &str, situations: &[Situation]) {
    assert_passes(model(config).reaching(situations).checker().spawn_bfs(), config);
}

/// Checks that an invariant fails without a rule, within bounds that pass with it.
fn assert_needed(rule: Rule, config: &str, invariant: Invariant) {
    assert_fails(model(config).without(rule, invariant).checker().spawn_bfs(), rule, invariant);
}

#[test]
fn competing_bootstraps_make_one_cluster() {
    search("Bootstrap", &[Situation::LaterAttemptWins]);
}

#[test]
fn a_lost_disk_is_replaced() {
    search("LostDisk", &[Situation::NewDiskVotes]);
}

#[test]
fn a_directory_is_added_at_its_new_address() {
    search("Move", &[Situation::MovedDirectoryVotes]);
}

#[test]
fn founding_in_place_is_safe_while_the_old_cluster_runs() {
    search("InPlace", &[Situation::SuccessorCommits]);
}

#[test]
fn the_only_voter_gets_a_new_address() {
    search("SoleVoter", &[Situation::AllVotersHaveMoved, Situation::OldMachinesCommit]);
}

#[test]
fn all_voters_get_new_addresses() {
    search("AllMove", &[Situation::AllVotersHaveMoved]);
}

#[test]
fn old_machines_that_boot_are_another_cluster() {
    search("OldMachines", &[Situation::OldMachinesCommit]);
}

#[test]
fn a_second_attempt_loses_nothing() {
    search("TwoAttempts", &[Situation::LaterAttemptWins, Situation::SecondSuccessorCommits]);
}

#[test]
fn founding_in_place_is_safe_in_the_middle_of_a_move() {
    search("DuringMove", &[Situation::MovedDirectoryVotes, Situation::FoundedDuringChange]);
}

#[test]
fn founding_in_place_is_safe_in_the_middle_of_other_changes() {
    search("TwoChanges", &[Situation::FoundedDuringChange, Situation::FoundedWithoutVote]);
}

#[test]
fn each_rule_about_members_is_needed() {
    assert_needed(Rule::AddressInID, "Move", OneLogPerCluster);
    assert_needed(Rule::NewDirectoryID, "LostDisk", OneLogPerCluster);
    assert_needed(Rule::CatchUpFirst, "LostDisk", EmptyDisksDoNotCount);
    assert_needed(Rule::SameCluster, "InPlace", NothingIsLost);
}

#[test]
fn each_rule_for_the_founder_is_needed() {
    assert_needed(Rule::NewClusterID, "SoleVoter", OneLogPerCluster);
    assert_needed(Rule::OneFounder, "TwoAttempts", OneLogPerCluster);
    assert_needed(Rule::FinishFounding, "InPlace", OneLogPerCluster);
    assert_needed(Rule::KeepDirectories, "InPlace", NothingIsLost);
    assert_needed(Rule::KeepVacantSeats, "InPlace", NothingIsLost);
    assert_needed(Rule::CompareLogs, "InPlace", NothingIsLost);
}

#[test]
fn each_rule_for_adopting_a_cluster_is_needed() {
    assert_needed(Rule::SameLogEnd, "InPlace", NothingIsLost);
    assert_needed(Rule::DirectPredecessor, "TwoAttempts", NothingIsLost);
    assert_needed(Rule::RenewDirectoryID, "InPlace", OneLogPerCluster);
}

#[test]
fn each_assumption_about_the_operator_is_needed() {
    assert_needed(Rule::NoRollback, "Move", OneLogPerCluster);
    assert_needed(Rule::OldMachinesOff, "OldMachines", NothingIsLost);
}

/// Takes steps, each of which has to be possible.
fn walk(model: &Identity, state: &State, steps: impl IntoIterator<Item = Step>) -> State {
    steps.into_iter().fold(state.clone(), |state, step| {
        let next = model.next_steps(&state).into_iter().find(|(possible, _)| *possible == step);
        next.unwrap_or_else(|| panic!("{step:?} is impossible in {state:?}")).1
    })
}

#[test]
fn a_wrong_list_changes_nothing_and_can_be_undone() {
    let model = model("AllMove");
    let right = [1, 2, 3].map(|node| Address { node, place: Place::Here });
    let wrong = right.map(|address| Address { place: Place::There, ..address });
    let [founder, second, third] = right;
    let bootstrap = [
        Step::Bootstrap { founder, list: right.into() },
        Step::Join { newcomer: second, member: founder },
        Step::Join { newcomer: third, member: founder },
    ];
    let before = walk(&model, &model.init_states()[0], bootstrap);

    let waiting = walk(&model, &before, right.map(|from| Step::Carry { from }));
    for (step, _) in model.next_steps(&waiting) {
        let is_by_operator = matches!(step, Step::Carry { .. } | Step::FoundInPlace { .. });
        assert!(is_by_operator, "{step:?} happens by itself");
    }
    assert_eq!(walk(&model, &waiting, wrong.map(|from| Step::Carry { from })), before);
}
