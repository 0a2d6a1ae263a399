//! Adding, replacing and removing members, and what "ready" means meanwhile.

use super::rig::{Rig, SECOND, address, node_id};
use super::snapshots::small_log;
use crate::config::NodeID;
use crate::proto::frame::{Code, Kind};
use crate::proto::log::{RaftMessage, directory_id};
use crate::proto::message::AdminRequest;
use crate::proto::status::{ClusterStatus, MemberState};
use crate::server::io::{Action, Event};
use little_raft::Body;

pub(super) fn add(node: usize, host: usize) -> AdminRequest {
    AdminRequest::Add { node: node_id(node), address: address(host), votes: true }
}

pub(super) fn add_learner(node: usize) -> AdminRequest {
    AdminRequest::Add { node: node_id(node), address: address(node), votes: false }
}

pub(super) fn start_new(rig: &mut Rig, node: usize) {
    rig.add_host(node, node, &[(1, 1), (node, node)]);
    rig.start(node);
}

fn hold_log(rig: &mut Rig, host: usize) {
    rig.host(host).hold(|action| matches!(action, Action::PersistLog(_)));
}

/// What `wait` says.
fn all_are_ready(rig: &Rig, hosts: &[usize]) -> bool {
    let nodes = hosts.iter().map(|host| (node_id(*host), rig.status(*host).clone())).collect();
    ClusterStatus { nodes, ..ClusterStatus::default() }.is_ready()
}

/// Node 3 has lost its disk, and `add` was interrupted as soon as it had taken effect. The new
/// replica cannot write its log.
fn interrupted_replacement() -> Rig {
    let mut rig = Rig::cluster(3);
    rig.wipe(3);
    hold_log(&mut rig, 3);
    rig.until(|rig| rig.admin_once(1, &add(3, 3)).code == Code::InProgress);
    rig.advance(5 * SECOND);
    assert_eq!(rig.status(1).voters(), [1, 2].map(NodeID));
    rig
}

#[test]
fn the_next_leader_finishes_an_interrupted_add() {
    let mut rig = interrupted_replacement();
    assert!(rig.status(2).members[&NodeID(3)].awaits_vote);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    rig.host(3).release();
    rig.until(|rig| all_are_ready(rig, &[1, 2, 3]));
    assert_eq!(rig.status(2).voters(), [1, 2, 3].map(NodeID));
}

#[test]
fn a_replacement_is_ready_only_when_another_node_may_go_down() {
    let mut rig = interrupted_replacement();
    // Without node 2, the joint membership is committed, but the final one is not.
    rig.hold_frames(|_, to, frame| {
        let Ok(RaftMessage { body: Body::Append { entries, .. }, .. }) = frame.decode() else {
            return false;
        };
        let mut memberships = entries.iter().filter_map(|entry| entry.membership.as_ref());
        frame.kind == Kind::Raft
            && to != 1
            && memberships.any(|it| {
                it.voters.len() == 3
                    && it.outgoing.is_empty()
                    && it.learners.is_empty()
                    && entries.len() == 1
            })
    });
    rig.host(3).release();
    rig.until(|rig| !rig.held.is_empty());
    rig.advance(SECOND / 10);
    assert!(rig.status(3).is_current && rig.status(3).leader.is_some());
    assert!(
        rig.status(1).members[&NodeID(3)].awaits_vote,
        "only the leader knows of the joint commit"
    );
    assert!(!rig.is_ready(3) && !all_are_ready(&rig, &[1, 2, 3]));

    rig.release_frames();
    rig.until(|rig| rig.is_ready(3));
    rig.crash(2);
    assert_eq!(rig.write(1, 1), 1);
}

#[test]
fn an_add_that_is_in_the_log_is_never_reported_as_not_done() {
    let mut rig = interrupted_replacement();
    rig.crash(3);
    rig.advance(SECOND);
    assert_eq!(rig.admin_once(1, &add(3, 3)).code, Code::InProgress);
    assert_eq!(rig.admin_once(1, &add(4, 4)).code, Code::Blocked);
}

#[test]
fn remove_and_add_learner_cancel_a_promotion() {
    for cancel in [AdminRequest::Remove { node: NodeID(3) }, add_learner(3)] {
        let mut rig = interrupted_replacement();
        assert_eq!(rig.admin_once(1, &cancel).code, Code::InProgress);
        rig.host(3).release();
        rig.advance(10 * SECOND);
        assert_eq!(rig.status(1).voters(), [1, 2].map(NodeID));
        assert_eq!(rig.is_ready(3), cancel == add_learner(3));
    }
}

#[test]
fn a_learner_that_trails_by_a_second_gets_no_vote_however_few_entries_that_is() {
    let mut rig = Rig::cluster(1);
    start_new(&mut rig, 2);
    assert_eq!(rig.admin(1, &add_learner(2)).code, Code::Done);
    for round in 0..5 {
        hold_log(&mut rig, 2);
        rig.write(1, 1);
        rig.advance(SECOND);
        if round == 0 {
            assert_eq!(rig.admin_once(1, &add(2, 2)).code, Code::InProgress);
        }
        rig.advance(SECOND / 10);
        assert_eq!(rig.status(1).voters(), [1].map(NodeID));
        assert!(matches!(rig.status(1).members[&NodeID(2)].state, MemberState::CatchingUp { .. }));
        rig.host(2).release();
        rig.settle();
    }
    rig.until(|rig| rig.status(1).voters() == [1, 2].map(NodeID));
}

#[test]
fn a_learner_whose_disk_or_state_hangs_gets_no_vote_even_in_an_idle_cluster() {
    for has_hung_disk in [true, false] {
        let mut rig = Rig::cluster(1);
        start_new(&mut rig, 2);
        assert_eq!(rig.admin(1, &add_learner(2)).code, Code::Done);
        rig.advance(SECOND);
        match has_hung_disk {
            true => hold_log(&mut rig, 2),
            false => rig.host(2).hold(|action| matches!(action, Action::Apply(_))),
        }
        rig.until(|rig| rig.admin_once(1, &add(2, 2)).code == Code::InProgress);
        rig.advance(5 * SECOND);
        assert_eq!(rig.status(1).voters(), [1].map(NodeID));
        rig.host(2).release();
        rig.until(|rig| rig.status(1).voters() == [1, 2].map(NodeID));
    }
}

#[test]
fn a_removal_waits_while_the_new_quorum_would_need_a_snapshot() {
    let mut rig = Rig::with_follower_left_behind();
    rig.hold_frames(|_, _, frame| frame.kind == Kind::Fetch);
    rig.start(3);
    rig.advance(2 * SECOND);
    assert_eq!(rig.admin_once(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Blocked);
    rig.write(1, 1);
}

#[test]
fn a_removal_waits_while_the_new_quorum_would_need_a_node_that_is_loading() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.restart(3);
    rig.host(3).hold(|action| matches!(action, Action::Apply(_)));
    rig.advance(2 * SECOND);
    let remove = AdminRequest::Remove { node: NodeID(2) };
    assert_eq!(rig.admin_once(1, &remove).code, Code::Blocked);
    rig.host(3).release();
    assert_eq!(rig.admin(1, &remove).code, Code::Done);
}

#[test]
fn a_removal_does_not_make_the_quorum_depend_on_a_hung_disk_even_in_an_idle_cluster() {
    let mut rig = Rig::cluster(3);
    let remove = |host| AdminRequest::Remove { node: node_id(host) };
    // Node 2 passes the check for an earlier change, which must not count for this one.
    assert_eq!(rig.admin(1, &add_learner(3)).code, Code::Done);
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Done);
    hold_log(&mut rig, 2);
    for _ in 0..30 {
        assert_eq!(rig.admin_once(1, &remove(3)).code, Code::Blocked);
        rig.advance(SECOND / 2);
    }
    assert_eq!(rig.admin(1, &remove(2)).code, Code::Done);
}

#[test]
fn a_learner_whose_state_is_not_loaded_gets_no_vote() {
    let mut rig = Rig::cluster(1);
    start_new(&mut rig, 2);
    rig.host(2).hold(|action| matches!(action, Action::Apply(_)));
    rig.until(|rig| rig.admin_once(1, &add(2, 2)).code == Code::InProgress);
    rig.advance(5 * SECOND);
    assert_eq!(rig.status(1).voters(), [1].map(NodeID));
    rig.host(2).release();
    rig.until(|rig| rig.status(1).voters() == [1, 2].map(NodeID));
}

#[test]
fn a_restarted_voter_is_not_ready_while_it_lacks_entries() {
    let mut rig = Rig::cluster(3);
    rig.advance(SECOND);
    rig.crash(3);
    rig.write(1, 1);
    rig.hold_frames(|_, to, frame| {
        let Ok(RaftMessage { body: Body::Append { entries, .. }, .. }) = frame.decode() else {
            return false;
        };
        frame.kind == Kind::Raft && to == 3 && !entries.is_empty()
    });
    rig.start(3);
    rig.until(|rig| rig.status(3).is_current && rig.status(3).leader.is_some());
    rig.advance(SECOND / 10);
    assert!(!rig.is_ready(3));
    rig.release_frames();
    rig.until(|rig| rig.is_ready(3));
}

#[test]
fn a_volume_that_comes_back_takes_its_place_again() {
    let mut rig = Rig::cluster_with(3, |config| config.auto_joins = true);
    rig.write(1, 7);
    let original = rig.server(3).raft().id;
    let volume = rig.wipe(3);
    rig.until(|rig| {
        all_are_ready(rig, &[1, 2, 3]) && rig.status(1).members[&NodeID(3)].replica != original
    });
    rig.crash(3);
    rig.host(3).disk = volume;
    rig.start(3);
    rig.until(|rig| {
        all_are_ready(rig, &[1, 2, 3]) && rig.status(1).members[&NodeID(3)].replica == original
    });
    assert_eq!(rig.status(1).voters(), [1, 2, 3].map(NodeID));
    assert_eq!(rig.read(3), 7);
}

#[test]
fn auto_join_respects_what_an_operator_has_decided() {
    let mut rig = Rig::cluster_with(4, |config| config.auto_joins = true);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(4) }).code, Code::Done);
    assert_eq!(rig.admin(1, &add_learner(3)).code, Code::Done);
    rig.restart(4);
    rig.wipe(3);
    rig.advance(20 * SECOND);
    assert_eq!(rig.status(1).voters(), [1, 2].map(NodeID));
    assert!(rig.is_ready(3), "the replacement of a learner is a learner");
    assert!(!rig.status(1).members.contains_key(&NodeID(4)));
    assert!(rig.status(4).health().unwrap_err().contains("was removed"));
    assert_eq!(rig.admin(1, &add(4, 4)).code, Code::Done);
}

#[test]
fn an_auto_joining_node_that_is_removed_while_it_fetches_a_snapshot_stays_out() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.compact_all_so_far();
    rig.hold_frames(|_, _, frame| frame.kind == Kind::Fetch);
    rig.add_host(2, 2, &[(1, 1), (2, 2)]).config.auto_joins = true;
    rig.start(2);
    rig.until(|rig| !rig.held.is_empty());
    rig.advance(SECOND);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Done);
    rig.release_frames();
    rig.restart(2);
    rig.advance(10 * SECOND);
    assert!(!rig.status(1).members.contains_key(&NodeID(2)));
    assert_eq!(rig.admin(1, &add(2, 2)).code, Code::Done);
}

#[test]
fn an_auto_joining_node_asks_again_if_the_leader_loses_the_entry_that_added_it() {
    let mut rig = Rig::cluster(1);
    hold_log(&mut rig, 1);
    rig.hold_frames(|_, _, frame| frame.kind == Kind::Raft);
    rig.add_host(2, 2, &[(1, 1), (2, 2)]).config.auto_joins = true;
    rig.start(2);
    rig.until(|rig| rig.status(2).lineage.cluster.is_some());
    rig.advance(SECOND / 5);
    rig.crash(1);
    rig.held.clear();
    rig.release_frames();
    rig.start(1);
    rig.until(|rig| rig.status(1).voters() == [1, 2].map(NodeID));
}

#[test]
fn auto_join_finds_a_leader_that_is_not_in_the_list() {
    let mut rig = Rig::cluster(3);
    rig.add_host(4, 4, &[(2, 2), (4, 4)]).config.auto_joins = true;
    rig.start(4);
    rig.until(|rig| rig.is_ready(4));
}

#[test]
fn auto_join_replaces_no_member_at_another_address_and_joins_no_other_cluster() {
    let mut rig = Rig::cluster(3);
    rig.isolate(3);
    rig.add_host(4, 3, &[(1, 1), (3, 4)]).config.auto_joins = true;
    let stranger = &mut rig.add_host(5, 5, &[(1, 1), (5, 5)]).config;
    stranger.auto_joins = true;
    stranger.cluster = "other".into();
    rig.start(4);
    rig.start(5);
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(1).members[&NodeID(3)].address, address(3));
    assert_eq!(rig.status(1).members.len(), 3);
}

#[test]
fn add_refuses_to_take_the_id_of_a_member_that_runs() {
    let mut rig = Rig::cluster(3);
    rig.add_host(4, 3, &[(3, 4)]);
    rig.start(4);
    assert_eq!(rig.admin(1, &add(3, 4)).code, Code::Refused);
    assert_eq!(rig.admin(1, &add(5, 4)).code, Code::Refused, "another node answers there");
    let long = AdminRequest::Add { node: NodeID(5), address: "x".repeat(300), votes: true };
    assert_eq!(rig.admin(1, &long).code, Code::Refused);
}

#[test]
fn add_refuses_a_directory_that_has_the_replica_id_of_a_member() {
    let mut rig = Rig::cluster(2);
    start_new(&mut rig, 3);
    rig.crash(3);
    let replica = rig.server(2).raft().id;
    rig.host(3).disk.stored.metadata.as_mut().unwrap().identity.directory =
        directory_id(replica, &address(3));
    rig.host(3).config.nodes.remove(&NodeID(1));
    rig.start(3);
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Refused);
}

#[test]
fn a_node_with_an_older_program_gets_no_vote() {
    let mut rig = Rig::cluster(1);
    rig.add_host(2, 2, &[(2, 2)]).program.capabilities.remove("add");
    rig.start(2);
    for _ in 0..20 {
        assert_eq!(rig.admin_once(1, &add(2, 2)).code, Code::Blocked);
        rig.advance(SECOND / 10);
    }
}

#[test]
fn a_standalone_node_does_not_grow() {
    let mut rig = Rig::empty_with(1, |config| config.is_standalone = true);
    rig.until(|rig| rig.is_ready(1));
    start_new(&mut rig, 2);
    assert_eq!(rig.admin(1, &add(2, 2)).code, Code::Refused);
}

#[test]
fn a_removal_that_would_cost_the_quorum_changes_nothing() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Unavailable);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(3) }).code, Code::Done);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Done);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(1) }).code, Code::Refused);
    assert_eq!(rig.write(1, 1), 1);
}

#[test]
fn a_leader_hands_over_before_it_is_removed() {
    let mut rig = Rig::cluster(3);
    assert_eq!(rig.admin_once(1, &AdminRequest::Remove { node: NodeID(1) }).code, Code::Blocked);
    rig.until(|rig| !rig.leads(1));
    assert_eq!(rig.status(2).voters(), [1, 2, 3].map(NodeID));
    assert_eq!(rig.admin(2, &AdminRequest::Remove { node: NodeID(1) }).code, Code::Done);
}

#[test]
fn a_change_is_not_reported_as_done_before_it_is_committed() {
    let mut rig = Rig::cluster(3);
    rig.host(2).hold(|action| {
        let Action::PersistLog(update) = action else { return false };
        update.entries.iter().any(|entry| entry.membership.is_some())
    });
    let remove = AdminRequest::Remove { node: NodeID(3) };
    assert_eq!(rig.admin_once(1, &remove).code, Code::InProgress);
    assert_eq!(rig.admin_once(1, &remove).code, Code::Blocked);
    rig.host(2).release();
    assert_eq!(rig.admin(1, &remove).code, Code::Done);
}

#[test]
fn a_transfer_needs_a_voter_that_is_up_and_has_the_log() {
    let mut rig = Rig::cluster(5);
    assert_eq!(rig.admin(1, &add_learner(5)).code, Code::Done);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(5) }).code, Code::Refused);
    rig.crash(4);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(4) }).code, Code::Unavailable);
    rig.start(4);
    rig.hold_frames(|from, _, frame| from == 4 && frame.kind == Kind::Raft);
    rig.advance(SECOND);
    assert_eq!(rig.admin_once(1, &AdminRequest::Transfer { to: NodeID(4) }).code, Code::Blocked);
    assert_eq!(rig.write(1, 1), 1);
}

#[test]
fn a_leader_that_shuts_down_hands_over_first() {
    let mut rig = Rig::cluster(3);
    rig.event(1, Event::Shutdown);
    rig.until(|rig| !rig.runs(1));
    assert!(rig.leads(2) || rig.leads(3));
}

#[test]
fn a_node_that_slept_through_a_replacement_follows_the_new_member() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    start_new(&mut rig, 4);
    assert_eq!(rig.admin(1, &add(4, 4)).code, Code::Done);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(4) }).code, Code::Done);
    rig.start(3);
    rig.until(|rig| rig.is_ready(3) && rig.status(3).leader == Some(NodeID(4)));
}

#[test]
fn a_new_node_asks_to_be_added_again_if_the_leader_loses_the_entry_that_added_it() {
    let mut rig = Rig::cluster(1);
    start_new(&mut rig, 2);
    hold_log(&mut rig, 1);
    rig.hold_frames(|_, _, frame| frame.kind == Kind::Raft);
    rig.until(|rig| rig.admin_once(1, &add(2, 2)).code == Code::InProgress);
    rig.until(|rig| rig.status(2).notice.is_none());
    rig.crash(1);
    rig.held.clear();
    rig.release_frames();
    rig.start(1);
    rig.host(1).release();
    rig.advance(2 * SECOND);
    assert!(rig.status(2).notice.as_ref().is_some_and(|notice| notice.contains("`add 2=host2`")));
    assert_eq!(rig.admin(1, &add(2, 2)).code, Code::Done);
}

#[test]
fn a_demotion_that_was_refused_does_not_cost_a_replacement_its_vote() {
    let mut rig = Rig::cluster_with(3, |config| config.auto_joins = true);
    rig.crash(2);
    rig.advance(SECOND);
    assert_eq!(rig.admin(1, &add_learner(3)).code, Code::Unavailable);
    rig.start(2);
    rig.wipe(3);
    rig.until(|rig| rig.is_ready(3) && all_are_ready(rig, &[1, 2, 3]));
    assert_eq!(rig.status(1).voters(), [1, 2, 3].map(NodeID));
}

/// For all that this leader knows, a successor has added node 4 in the meantime.
#[test]
fn a_leader_that_is_cut_off_does_not_report_a_removal_as_done() {
    let mut rig = Rig::cluster(3);
    let remove = AdminRequest::Remove { node: NodeID(4) };
    assert_eq!(rig.admin_once(1, &remove).code, Code::Done);
    rig.cut(1, 2);
    rig.cut(1, 3);
    assert_eq!(rig.admin_once(1, &remove).code, Code::Retry);
}

#[test]
fn a_cluster_is_not_ready_while_its_followers_cannot_reach_each_other() {
    let mut rig = Rig::cluster(3);
    rig.until(|rig| all_are_ready(rig, &[1, 2, 3]));
    rig.cut(2, 3);
    rig.until(|rig| !all_are_ready(rig, &[1, 2, 3]));
}

#[test]
fn a_follower_whose_disk_hangs_is_not_ready() {
    let mut rig = Rig::cluster(3);
    hold_log(&mut rig, 3);
    rig.write(1, 1);
    rig.until(|rig| !rig.is_ready(3));
    rig.host(3).release();
    rig.until(|rig| rig.is_ready(3));
}

#[test]
fn a_change_that_was_meant_for_an_earlier_leader_is_refused() {
    let mut rig = Rig::cluster(3);
    let demote =
        |term| AdminRequest::AddInTerm { node: NodeID(3), address: address(3), votes: false, term };
    let earlier = rig.status(1).term;
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    assert_eq!(rig.admin(1, &demote(earlier)).code, Code::Refused);
    assert_eq!(rig.status(2).voters().len(), 3);
    let current = rig.status(2).term;
    assert_eq!(rig.admin(1, &demote(current)).code, Code::Done);
    assert_eq!(rig.status(2).voters().len(), 2);
}
