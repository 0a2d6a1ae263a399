//! Searches the twin of `Identity.tla`, with all of its rules and without each of them.

use crate::checks::{assert_fails, assert_passes, read};
use spec::identity::Invariant::{self, EndsAreJustified, NothingIsLost, OneLogPerGroup};
use spec::identity::{Identity, Rule, Situation};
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
fn founders_start_one_group_unless_a_majority_is_wiped() {
    search("Founding", &[Situation::SecondGroupCommits, Situation::StaleAnswerFoundsRival]);
}

#[test]
fn a_lone_founder_that_was_wiped_is_superseded() {
    search("LoneFounder", &[Situation::FounderIsSuperseded]);
}

#[test]
fn two_groups_do_not_mix() {
    search("TwoGroups", &[Situation::SecondGroupCommits]);
}

#[test]
fn a_wiped_host_comes_back_as_a_new_replica() {
    search("Wipe", &[Situation::NewcomerReplacesVoter]);
}

#[test]
fn a_moved_folder_replaces_its_predecessor() {
    search("Move", &[Situation::NewcomerReplacesVoter]);
}

#[test]
fn a_clone_is_not_heard() {
    search("Clone", &[]);
}

#[test]
fn a_rollback_loses_nothing_if_it_meets_a_witness_first() {
    let situations =
        [Situation::RollbackIsCaught, Situation::LossWithoutWitness, Situation::LossDespiteWitness];
    search("Rollback", &situations);
}

#[test]
fn only_a_removed_replica_ends_as_removed() {
    search("Removal", &[Situation::RemovalIsLearned, Situation::ReaddedLearnerEnds]);
}

#[test]
fn recovering_from_a_quorum_loses_nothing() {
    search("Recover", &[Situation::SecondGroupCommits, Situation::RecoveredDuringChange]);
    search("RecoverCopies", &[Situation::SecondGroupCommits, Situation::RollbackIsCaught]);
}

#[test]
fn each_rule_about_replica_ids_is_needed() {
    assert_needed(Rule::AddressInID, "Move", OneLogPerGroup);
    assert_needed(Rule::NewSaltOnWipe, "Wipe", OneLogPerGroup);
    assert_needed(Rule::FreshIDOnMove, "Move", OneLogPerGroup);
    assert_needed(Rule::DialBack, "Clone", OneLogPerGroup);
}

#[test]
fn each_rule_for_founding_is_needed() {
    assert_needed(Rule::Unanimous, "Founding", NothingIsLost);
    assert_needed(Rule::SameList, "Founding", NothingIsLost);
    assert_needed(Rule::LowestFounds, "Founding", NothingIsLost);
    assert_needed(Rule::FreshAnswers, "Founding", NothingIsLost);
}

#[test]
fn each_rule_that_keeps_groups_apart_is_needed() {
    assert_needed(Rule::NewGroupID, "LoneFounder", OneLogPerGroup);
    assert_needed(Rule::SameGroup, "TwoGroups", OneLogPerGroup);
    assert_needed(Rule::BindOnce, "TwoGroups", OneLogPerGroup);
    assert_needed(Rule::KeepGroup, "TwoGroups", OneLogPerGroup);
}

#[test]
fn each_rule_about_marks_is_needed() {
    assert_needed(Rule::CheckMarks, "Rollback", OneLogPerGroup);
    assert_needed(Rule::CommittedMarks, "Rollback", EndsAreJustified);
}

#[test]
fn each_rule_that_protects_a_replica_from_ending_is_needed() {
    assert_needed(Rule::CommittedViews, "Removal", EndsAreJustified);
    assert_needed(Rule::ViewAfterAdmission, "Removal", EndsAreJustified);
    assert_needed(Rule::ViewCoversLog, "Removal", EndsAreJustified);
    assert_needed(Rule::CatchUpFirst, "Removal", EndsAreJustified);
    assert_needed(Rule::OnlyLoneFounders, "RecoverCopies", EndsAreJustified);
    assert_needed(Rule::CountsAddress, "TwoGroups", EndsAreJustified);
}

#[test]
fn each_rule_for_recovering_is_needed() {
    assert_needed(Rule::NewestLog, "Recover", NothingIsLost);
    assert_needed(Rule::RecoverQuorum, "Recover", NothingIsLost);
    assert_needed(Rule::BothHalves, "Recover", NothingIsLost);
    assert_needed(Rule::DistinctIDs, "RecoverCopies", NothingIsLost);
    assert_needed(Rule::SkipRolledBack, "RecoverCopies", NothingIsLost);
}

#[test]
fn each_assumption_is_needed() {
    assert_needed(Rule::WitnessFirst, "Rollback", OneLogPerGroup);
    assert_needed(Rule::ListsOverlap, "TwoGroups", NothingIsLost);
    assert_needed(Rule::FewWipes, "LoneFounder", NothingIsLost);
    assert_needed(Rule::FewClones, "Clone", OneLogPerGroup);
    assert_needed(Rule::NoOldCopies, "RecoverCopies", NothingIsLost);
    assert_needed(Rule::OldMachinesOff, "Recover", NothingIsLost);
}
