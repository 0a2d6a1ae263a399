//! Searches the twin of `Identity.tla`, with all of its rules and without each of them.

use crate::checks::{assert_fails, assert_passes, read};
use spec::identity::Invariant::{self, FencingIsJustified, NothingIsLost, OneLogPerGroup};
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
fn initial_members_bootstrap_one_group_unless_a_majority_is_wiped() {
    search("Bootstrap", &[Situation::SecondGroupCommits, Situation::StaleResponseCreatesRival]);
}

#[test]
fn a_sole_initial_member_that_was_wiped_is_superseded() {
    search("LoneBootstrap", &[Situation::LoneBootstrapIsSuperseded]);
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
fn a_moved_directory_replaces_its_predecessor() {
    search("Move", &[Situation::NewcomerReplacesVoter]);
}

#[test]
fn a_clone_is_not_heard() {
    search("Clone", &[]);
}

#[test]
fn a_rollback_loses_nothing_if_it_is_detected_in_time() {
    let situations = [
        Situation::RollbackIsCaught,
        Situation::LossWithoutDetection,
        Situation::LossBeforeDetection,
    ];
    search("Rollback", &situations);
}

#[test]
fn only_a_removed_replica_is_fenced_as_removed() {
    search("Removal", &[Situation::RemovalIsLearned, Situation::ReaddedLearnerIsFenced]);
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
fn each_rule_for_bootstrapping_is_needed() {
    assert_needed(Rule::Unanimous, "Bootstrap", NothingIsLost);
    assert_needed(Rule::SameList, "Bootstrap", NothingIsLost);
    assert_needed(Rule::LowestBootstraps, "Bootstrap", NothingIsLost);
    assert_needed(Rule::FreshResponses, "Bootstrap", NothingIsLost);
}

#[test]
fn each_rule_that_keeps_groups_apart_is_needed() {
    assert_needed(Rule::NewGroupID, "LoneBootstrap", OneLogPerGroup);
    assert_needed(Rule::SameGroup, "TwoGroups", OneLogPerGroup);
    assert_needed(Rule::JoinOnce, "TwoGroups", OneLogPerGroup);
    assert_needed(Rule::KeepGroup, "TwoGroups", OneLogPerGroup);
}

#[test]
fn each_rule_about_marks_is_needed() {
    assert_needed(Rule::CheckMarks, "Rollback", OneLogPerGroup);
    assert_needed(Rule::CommittedMarks, "Rollback", FencingIsJustified);
}

#[test]
fn each_rule_that_protects_a_replica_from_being_fenced_is_needed() {
    assert_needed(Rule::OnlyCommitted, "Removal", FencingIsJustified);
    assert_needed(Rule::RemovalAfterJoin, "Removal", FencingIsJustified);
    assert_needed(Rule::RemovalCoversLog, "Removal", FencingIsJustified);
    assert_needed(Rule::CatchUpFirst, "Removal", FencingIsJustified);
    assert_needed(Rule::OnlyLoneBootstraps, "RecoverCopies", FencingIsJustified);
    assert_needed(Rule::CountsAddress, "TwoGroups", FencingIsJustified);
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
    assert_needed(Rule::DetectedInTime, "Rollback", OneLogPerGroup);
    assert_needed(Rule::ListsOverlap, "TwoGroups", NothingIsLost);
    assert_needed(Rule::FewWipes, "LoneBootstrap", NothingIsLost);
    assert_needed(Rule::FewClones, "Clone", OneLogPerGroup);
    assert_needed(Rule::NoOldCopies, "RecoverCopies", NothingIsLost);
    assert_needed(Rule::OldMachinesOff, "Recover", NothingIsLost);
}
