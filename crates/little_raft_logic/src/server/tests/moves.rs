//! Nodes that change their addresses, and the machines that they leave behind.

use super::forks::{error_kind, move_nodes, stopped_cluster, until_ready};
use super::members::{add, start_new};
use super::rig::{Rig, SECOND, address, node_id};
use crate::config::NodeID;
use crate::error::ErrorKind;
use crate::proto::frame::{Code, Kind};
use crate::proto::log::Command;
use crate::proto::message::{AdminRequest, BootstrapRequest, Consistency};
use crate::proto::status::{ClusterStatus, MemberState};
use crate::server::io::Action;
use little_raft::{Index, LogId};

const ORDERS: [[usize; 3]; 6] = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];

/// Puts the new addresses of the `moved` nodes into the list of a machine.
fn update_list(rig: &mut Rig, host: usize, moved: &[usize]) {
    rig.host(host).config.seeds.extend(moved.iter().map(|it| (node_id(*it), address(10 + it))));
}

#[track_caller]
fn make_leader(rig: &mut Rig, host: usize) {
    let to = rig.status(host).id;
    assert_eq!(rig.admin(host, &AdminRequest::Transfer { to }).code, Code::Done);
}

fn demote(rig: &mut Rig, host: usize) {
    let request = AdminRequest::Add { node: node_id(host), address: address(host), votes: false };
    assert_eq!(rig.admin(1, &request).code, Code::Done);
}

fn hears(rig: &Rig, host: usize, other: usize) -> bool {
    rig.server(host).peers.address(rig.server(other).raft().id) == Some(&address(other))
}

fn finds_but_ignores(rig: &Rig, host: usize, other: usize) -> bool {
    let peers = &rig.server(host).peers;
    let replica = rig.server(other).raft().id;
    peers.found(replica).is_some() && peers.info(replica).is_none()
}

#[test]
fn a_quorum_that_has_moved_waits_for_the_last_member_and_says_so() {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2]);
    rig.advance(8 * SECOND);
    assert_eq!(rig.status(11).leader, None);
    assert!(rig.status(11).health().unwrap_err().contains("node 3"));

    // Being up is not enough, as long as it would still accept the old machines.
    rig.start(3);
    rig.advance(8 * SECOND);
    assert_eq!(rig.status(11).leader, None);

    update_list(&mut rig, 3, &[1, 2]);
    rig.restart(3);
    until_ready(&mut rig, &[11, 12, 3]);
    assert_eq!(rig.write(3, 1), 2);
}

#[test]
fn a_move_that_never_got_all_members_together_can_be_abandoned() {
    let mut rig = stopped_cluster();
    update_list(&mut rig, 1, &[3]);
    rig.start(1);
    move_nodes(&mut rig, &[3]);
    rig.advance(8 * SECOND);
    rig.crash(13);
    rig.start(3);
    until_ready(&mut rig, &[1, 3]);
}

#[test]
fn a_roll_call_waits_until_every_member_would_remember_it_after_a_crash() {
    let mut rig = stopped_cluster();
    update_list(&mut rig, 3, &[1, 2]);
    rig.host(3).hold(|action| matches!(action, Action::PersistMetadata(_)));
    rig.start(3);
    move_nodes(&mut rig, &[1, 2]);
    rig.advance(3 * SECOND);
    assert!(!hears(&rig, 11, 12));
    rig.host(3).release();
    until_ready(&mut rig, &[11, 12, 3]);
}

#[test]
fn a_roll_call_survives_an_outage_before_the_log_has_its_result() {
    let mut rig = stopped_cluster();
    rig.hold_frames(|from, _, frame| from > 10 && frame.kind == Kind::Raft);
    move_nodes(&mut rig, &[1, 2, 3]);
    rig.advance(3 * SECOND);
    for node in 1..=3 {
        rig.crash(10 + node);
        rig.start(node);
    }
    rig.release_frames();
    until_ready(&mut rig, &[1, 2, 3]);
    rig.write(1, 100);

    // From now on, a quorum is enough.
    rig.start(11);
    rig.start(12);
    until_ready(&mut rig, &[11, 12]);
    assert_eq!(rig.write(11, 1), 2);
    rig.start(13);
    rig.until(|rig| !rig.server(11).metadata.has_agreed_addresses());
}

#[test]
fn a_roll_call_survives_an_outage_on_a_node_that_has_heard_of_the_commit_but_not_stored_it() {
    let mut rig = stopped_cluster();
    rig.hold_frames(|from, to, frame| (from == 13 || to == 13) && frame.kind == Kind::Raft);
    move_nodes(&mut rig, &[1, 2, 3]);
    rig.host(13).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.until(|rig| rig.leads(11) || rig.leads(12));
    rig.release_frames();
    rig.until(|rig| rig.server(13).rosters.listing(rig.server(13).raft()).moves > 0);
    rig.advance(SECOND);
    rig.crash(13);
    assert_eq!(rig.host(13).disk.stored.metadata.as_ref().unwrap().agreed.len(), 2);
}

#[test]
fn a_quorum_needs_no_list_after_a_move_even_if_it_forgets_that_the_move_was_committed() {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2, 3]);
    for host in 11..=13 {
        rig.host(host).hold(|action| matches!(action, Action::RecordCommit(_)));
    }
    until_ready(&mut rig, &[11, 12, 13]);
    rig.advance(3 * SECOND);
    for host in 11..=13 {
        rig.crash(host);
        rig.host(host).config.seeds.retain(|_, listed| *listed == address(host));
        let metadata = rig.host(host).disk.stored.metadata.as_mut().unwrap();
        metadata.commit = LogId::default();
    }
    rig.start(11);
    rig.start(12);
    until_ready(&mut rig, &[11, 12]);
    assert_eq!(rig.write(11, 1), 2);
}

#[test]
fn a_new_voter_that_has_lost_its_commit_index_accepts_a_member_that_moved_before_it_joined() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(13);
    start_new(&mut rig, 4);
    rig.host(4).hold(|action| matches!(action, Action::RecordCommit(_)));
    assert_eq!(rig.admin(1, &add(4, 4)).code, Code::Done);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Done);
    for host in [1, 2, 4] {
        rig.crash(host);
    }
    rig.start(4);
    rig.start(13);
    rig.until(|rig| rig.leads(4));
}

/// Crashes hosts 1 to 3. They lose their `commit` files, which are not fsynced.
fn cut_the_power(rig: &mut Rig) {
    for host in 1..=3 {
        rig.crash(host);
        rig.host(host).disk.stored.commit = LogId::default();
    }
}

#[test]
fn a_power_loss_right_after_a_removal_does_not_hold_up_a_roll_call() {
    let mut rig = Rig::cluster(3);
    let remove = AdminRequest::Remove { node: NodeID(3) };
    rig.host(1).hold(|action| matches!(action, Action::PersistMetadata(_)));
    for _ in 0..10 {
        assert_ne!(rig.admin_once(1, &remove).code, Code::Done);
        rig.advance(SECOND / 20);
    }
    rig.host(1).release();
    assert_eq!(rig.admin(1, &remove).code, Code::Done);
    cut_the_power(&mut rig);
    move_nodes(&mut rig, &[1, 2]);
    until_ready(&mut rig, &[11, 12]);
}

#[test]
fn a_power_loss_right_after_a_replacement_does_not_hold_up_a_roll_call() {
    // An index between the founding and the replacement. We let the metadata writes with an earlier
    // commit index through, because the nodes need them to accept the new replica.
    const BEFORE_REPLACEMENT: Index = 20;
    let mut rig = Rig::cluster(3);
    while rig.server(1).raft().commit < BEFORE_REPLACEMENT {
        rig.write(1, 1);
    }
    rig.wipe(3);
    rig.advance(SECOND);
    for host in 1..=3 {
        rig.host(host).hold(|action| {
            matches!(action, Action::PersistMetadata(it) if it.commit.index > BEFORE_REPLACEMENT)
        });
    }
    for _ in 0..30 {
        assert_ne!(rig.admin_once(1, &add(3, 3)).code, Code::Done);
        rig.advance(SECOND / 20);
    }
    rig.host(1).release();
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Done);
    cut_the_power(&mut rig);
    move_nodes(&mut rig, &[1, 2, 3]);
    until_ready(&mut rig, &[11, 12, 13]);
}

#[test]
fn a_member_that_has_missed_a_removal_does_not_hold_up_a_roll_call() {
    let mut rig = Rig::cluster(4);
    rig.crash(3);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(4) }).code, Code::Done);
    rig.advance(SECOND);
    [1, 2, 4].into_iter().for_each(|host| rig.crash(host));
    move_nodes(&mut rig, &[1, 2, 3]);
    until_ready(&mut rig, &[11, 12, 13]);
}

/// A stopped cluster of three voters and of the learners 4 and 5, which have no log yet. Node 3 has not
/// heard of them.
fn stopped_cluster_with_newcomers() -> Rig {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    rig.hold_frames(|_, to, frame| to > 3 && frame.kind == Kind::Raft);
    for host in [4, 5] {
        rig.add_host(host, host, &[(host, host)]);
        rig.start(host);
        rig.until(|rig| rig.admin_once(1, &add(host, host)).code == Code::InProgress);
        rig.advance(SECOND);
    }
    [1, 2, 4, 5].into_iter().for_each(|host| rig.crash(host));
    rig.release_frames();
    rig
}

#[test]
fn members_without_a_log_do_not_hold_up_a_roll_call() {
    let mut rig = stopped_cluster_with_newcomers();
    move_nodes(&mut rig, &[1, 2, 3, 4, 5]);
    until_ready(&mut rig, &[11, 12, 13, 14, 15]);
}

#[test]
fn members_that_are_behind_are_no_witnesses_after_a_move_that_was_abandoned() {
    let mut rig = stopped_cluster_with_newcomers();
    for host in [3, 4] {
        update_list(&mut rig, host, &[1, 2]);
        rig.start(host);
    }
    move_nodes(&mut rig, &[1, 2]);
    rig.advance(3 * SECOND);
    for node in [1, 2] {
        rig.crash(10 + node);
        rig.start(node);
    }
    until_ready(&mut rig, &[1, 2, 3, 4]);
}

#[test]
fn neither_copy_of_a_node_helps_to_commit_its_move() {
    for old_machine_boots in [false, true] {
        let mut rig = Rig::cluster(3);
        rig.crash(3);
        move_nodes(&mut rig, &[3]);
        rig.host(2).hold(|action| matches!(action, Action::PersistLog(_)));
        rig.until(|rig| rig.admin_once(1, &add(3, 13)).code == Code::InProgress);
        if old_machine_boots {
            rig.start(3);
        }
        rig.advance(5 * SECOND);
        assert_eq!(rig.status(1).lineage.moves, 0);
        assert_eq!(rig.status(1).members[&NodeID(3)].address, address(3));
        rig.host(2).release();
        rig.until(|rig| rig.status(1).lineage.moves == 1);
    }
}

#[test]
fn add_waits_until_a_moved_node_has_stored_its_new_address() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    rig.host(13).hold(|action| matches!(action, Action::PersistLog(_)));
    for _ in 0..100 {
        assert_ne!(rig.admin_once(1, &add(3, 13)).code, Code::Done);
        rig.advance(SECOND / 50);
    }
    rig.host(13).release();
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
}

#[test]
fn a_move_that_comes_with_a_demotion_takes_effect_with_its_own_log_entry() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    let request = AdminRequest::Add { node: NodeID(3), address: address(13), votes: false };
    assert_eq!(rig.admin(1, &request).code, Code::Done);
    let rosters = &rig.server(1).rosters;
    assert_eq!(rosters.get(rig.server(13).raft().id).unwrap().since, rosters.latest_index());
}

#[test]
fn a_node_can_go_back_if_its_move_was_lost_with_the_leader() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    rig.cut(1, 2);
    rig.until(|rig| rig.admin_once(1, &add(3, 13)).code == Code::InProgress);
    rig.crash(13);
    rig.cut(2, 3);
    rig.start(3);
    rig.until(|rig| rig.status(1).notice.as_ref().is_some_and(|it| it.contains("host13")));
    rig.crash(1);
    rig.heal();
    until_ready(&mut rig, &[2, 3]);
    rig.crash(2);
    rig.start(1);
    until_ready(&mut rig, &[1, 3]);
}

/// Node 3 is listed at machine 13, but has not heard of that, and is down.
fn cluster_with_a_move_that_its_node_missed() -> Rig {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    rig.host(2).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.until(|rig| rig.admin_once(1, &add(3, 13)).code == Code::InProgress);
    rig.crash(13);
    rig.host(2).release();
    rig.until(|rig| rig.status(2).lineage.moves == 1);
    rig
}

#[test]
fn a_node_that_never_heard_of_its_move_can_move_again() {
    let mut rig = cluster_with_a_move_that_its_node_missed();
    let list = [(1, 21), (2, 22), (3, 23)];
    rig.crash(1);
    rig.crash(2);
    for (node, host) in [(1, 1), (2, 2), (3, 13)] {
        let disk = rig.host(host).disk.clone();
        rig.add_host(20 + node, node, &list).disk = disk;
        rig.start(20 + node);
    }
    until_ready(&mut rig, &[21, 22, 23]);
}

#[test]
fn the_copy_that_stayed_behind_is_refused_even_if_nobody_has_met_the_new_one() {
    let mut rig = cluster_with_a_move_that_its_node_missed();
    rig.start(3);
    rig.advance(3 * SECOND);
    assert!(!hears(&rig, 1, 3));
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Refused);
    rig.crash(3);
    rig.start(13);
    until_ready(&mut rig, &[13]);
}

#[test]
fn a_member_that_slept_through_a_move_and_met_the_old_copy_follows_the_new_one() {
    let mut rig = Rig::cluster(5);
    rig.crash(5);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    make_leader(&mut rig, 13);
    for host in [1, 2, 4, 13] {
        rig.cut(host, 3);
        rig.cut(host, 5);
    }
    rig.start(3);
    rig.start(5);
    rig.until(|rig| hears(rig, 5, 3));
    rig.heal();
    until_ready(&mut rig, &[5, 13]);
    assert_eq!(rig.status(5).leader, Some(NodeID(3)));
    rig.until(|rig| error_kind(rig, 3) == Some(ErrorKind::StaleData));
}

#[test]
fn a_copy_that_was_made_too_early_says_so_and_can_be_made_again() {
    let mut rig = Rig::cluster(3);
    let early = rig.host(3).disk.clone();
    rig.restart(3);
    until_ready(&mut rig, &[3]);
    rig.crash(3);
    rig.add_host(13, 3, &[(3, 13)]).disk = early;
    rig.start(13);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Refused);
    assert!(rig.status(13).health().unwrap_err().contains("another copy"));
    rig.crash(13);
    move_nodes(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
}

#[test]
fn a_rolled_back_node_behind_nat_does_not_think_that_it_is_moving() {
    let mut rig = Rig::cluster(3);
    let copy = rig.host(3).disk.clone();
    rig.host(3).config.seeds.insert(NodeID(3), address(9));
    rig.cut(3, 3);
    rig.restart(3);
    until_ready(&mut rig, &[3]);
    rig.crash(3);
    rig.host(3).disk = copy;
    rig.start(3);
    rig.until(|rig| error_kind(rig, 3) == Some(ErrorKind::StaleData));
}

#[test]
fn a_clone_of_the_only_voter_serves_nothing_and_stops_however_late_its_original_answers() {
    let mut rig = Rig::cluster(1);
    rig.hold_frames(|from, to, _| from == 1 && to == 11);
    move_nodes(&mut rig, &[1]);
    rig.until(|rig| rig.leads(11));
    let read = rig.begin_read(11, Consistency::Leader);
    rig.advance(SECOND);
    assert_eq!(rig.reply(read), None);
    rig.release_frames();
    rig.until(|rig| error_kind(rig, 11) == Some(ErrorKind::StaleData));
}

/// A stopped cluster in which only node 1 votes.
fn stopped_voter_with_two_learners() -> Rig {
    let mut rig = Rig::cluster(3);
    demote(&mut rig, 2);
    demote(&mut rig, 3);
    (1..=3).for_each(|host| rig.crash(host));
    rig
}

#[test]
fn a_copy_of_the_only_voter_stops_if_a_learner_has_seen_the_original_run_since() {
    let mut rig = stopped_voter_with_two_learners();
    let early = rig.host(1).disk.clone();
    rig.start(1);
    rig.start(2);
    until_ready(&mut rig, &[1, 2]);
    rig.crash(1);
    rig.add_host(11, 1, &[(1, 11)]).disk = early;
    rig.start(11);
    rig.until(|rig| error_kind(rig, 11) == Some(ErrorKind::StaleData));
}

#[test]
fn the_only_voter_gives_way_to_its_old_machine_until_its_move_is_complete() {
    let mut rig = stopped_voter_with_two_learners();
    move_nodes(&mut rig, &[1, 2]);
    rig.advance(3 * SECOND);
    rig.start(1);
    rig.until(|rig| error_kind(rig, 11) == Some(ErrorKind::StaleData));
    rig.crash(1);
    rig.start(11);
    assert!(rig.runs(11), "the operator may still decide to keep this copy");
}

#[test]
fn a_node_behind_nat_only_becomes_the_only_voter_with_its_public_address_in_its_list() {
    let mut rig = Rig::cluster(2);
    rig.host(1).config.seeds.insert(NodeID(1), address(9));
    rig.cut(1, 1);
    rig.restart(1);
    until_ready(&mut rig, &[1, 2]);
    rig.advance(3 * SECOND);
    assert!(!rig.server(1).peers.may_have_moved());
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Unavailable);

    rig.host(1).config.seeds.insert(NodeID(1), address(1));
    rig.restart(1);
    until_ready(&mut rig, &[1, 2]);
    demote(&mut rig, 2);
    rig.crash(2);
    rig.restart(1);
    until_ready(&mut rig, &[1]);
    assert_eq!(rig.write(1, 1), 1);
    assert_eq!(rig.status(1).lineage.moves, 2, "one for each change of its list");
}

#[test]
fn a_copy_behind_a_forwarded_address_waits_for_the_last_member() {
    let mut rig = stopped_cluster();
    rig.aliases.insert(3, 13);
    move_nodes(&mut rig, &[3]);
    rig.start(1);
    rig.advance(8 * SECOND);
    assert_eq!(rig.status(1).leader, None);
    assert!(rig.status(13).health().unwrap_err().contains("has not found node 2"));
    rig.start(2);
    until_ready(&mut rig, &[1, 2, 13]);
    assert_eq!(rig.write(13, 1), 2);
}

#[test]
fn the_others_record_a_move_behind_a_forwarded_address_while_a_member_is_down() {
    let mut rig = Rig::cluster(5);
    rig.crash(4);
    rig.crash(5);
    rig.aliases.insert(5, 15);
    move_nodes(&mut rig, &[5]);
    until_ready(&mut rig, &[15]);
    assert_eq!(rig.status(1).members[&NodeID(5)].address, address(5));

    // From now on it is just a node behind NAT, so it can restart while the quorum depends on it.
    rig.crash(3);
    rig.restart(15);
    until_ready(&mut rig, &[1, 2, 15]);
    assert_eq!(rig.write(15, 1), 1);
    assert_eq!(rig.status(1).lineage.moves, 1);
}

#[test]
fn a_copy_that_takes_over_a_forwarded_address_has_moved_too() {
    let mut rig = Rig::cluster(3);
    rig.crash(2);
    rig.aliases.insert(13, 3);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(3);
    rig.aliases.clear();
    move_nodes(&mut rig, &[3]);
    rig.advance(3 * SECOND);
    assert!(finds_but_ignores(&rig, 1, 13));
}

#[test]
fn a_node_behind_a_forwarded_address_rejoins_after_losing_its_disk() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    rig.aliases.insert(3, 13);
    move_nodes(&mut rig, &[3]);
    until_ready(&mut rig, &[13]);
    rig.crash(13);
    rig.aliases.insert(3, 23);
    rig.add_host(23, 3, &[(1, 1), (2, 2), (3, 13)]).config.auto_joins = true;
    rig.start(23);
    until_ready(&mut rig, &[23]);
    assert_eq!(rig.status(1).members[&NodeID(3)].address, address(3));
}

#[test]
fn a_leader_records_no_move_that_it_could_not_commit() {
    let mut rig = Rig::cluster(3);
    rig.crash(2);
    rig.crash(3);
    rig.aliases.insert(3, 13);
    move_nodes(&mut rig, &[3]);
    rig.advance(3 * SECOND);
    rig.crash(13);
    rig.aliases.clear();
    rig.start(3);
    until_ready(&mut rig, &[1, 3]);
}

#[test]
fn a_node_whose_list_was_changed_by_mistake_is_accepted_once_that_is_undone() {
    let mut rig = stopped_cluster();
    rig.start(1);
    update_list(&mut rig, 3, &[3]);
    rig.start(3);
    rig.advance(8 * SECOND);
    assert!(rig.status(3).health().unwrap_err().contains("If the node has not moved"));
    rig.host(3).config.seeds.insert(NodeID(3), address(3));
    rig.restart(3);
    until_ready(&mut rig, &[1, 3]);
}

/// All three nodes have moved by a roll call that is not in the log. Only node 1 is still running.
fn cluster_with_an_unrecorded_roll_call() -> Rig {
    let mut rig = stopped_cluster();
    rig.hold_frames(|_, _, frame| frame.kind == Kind::Raft);
    move_nodes(&mut rig, &[1, 2, 3]);
    rig.until(|rig| hears(rig, 11, 13));
    rig.crash(12);
    rig.crash(13);
    rig.release_frames();
    rig
}

#[test]
fn moving_back_after_a_roll_call_takes_another_one() {
    let mut rig = cluster_with_an_unrecorded_roll_call();
    rig.host(3).disk = rig.host(13).disk.clone();
    rig.start(3);
    rig.advance(8 * SECOND);
    assert!(finds_but_ignores(&rig, 11, 3));
    rig.start(12);
    until_ready(&mut rig, &[11, 12, 3]);
}

#[test]
fn a_move_is_recorded_under_the_name_that_the_others_use() {
    let mut rig = stopped_cluster();
    rig.aliases.insert(23, 13);
    for host in [1, 2] {
        rig.host(host).config.seeds.insert(NodeID(3), address(23));
        rig.start(host);
    }
    move_nodes(&mut rig, &[3]);
    rig.until(|rig| rig.status(1).lineage.moves == 1);
    assert_eq!(rig.server(1).peers.listed_address(rig.server(13).raft().id), Some(&address(23)));
}

#[test]
fn a_roll_call_does_not_cover_a_second_move_behind_the_agreed_address() {
    let mut rig = cluster_with_an_unrecorded_roll_call();
    let disk = rig.host(13).disk.clone();
    rig.add_host(23, 3, &[(1, 11), (2, 12), (3, 23)]).disk = disk;
    rig.aliases.insert(13, 23);
    rig.start(23);
    rig.advance(8 * SECOND);
    assert!(finds_but_ignores(&rig, 11, 23));
}

#[test]
fn a_newcomer_does_not_skip_the_roll_call_for_a_copy_behind_a_forwarded_address() {
    let mut rig = Rig::cluster(3);
    rig.hold_frames(|_, to, frame| to == 4 && frame.kind == Kind::Raft);
    start_new(&mut rig, 4);
    rig.until(|rig| rig.admin_once(1, &add(4, 4)).code == Code::InProgress);
    rig.advance(SECOND);
    (1..=3).for_each(|host| rig.crash(host));
    rig.aliases.insert(1, 11);
    move_nodes(&mut rig, &[1]);
    rig.advance(3 * SECOND);
    assert!(finds_but_ignores(&rig, 4, 11));
}

#[test]
fn the_only_voter_records_its_move_although_its_old_address_is_forwarded() {
    let mut rig = Rig::cluster(1);
    rig.crash(1);
    rig.aliases.insert(1, 11);
    move_nodes(&mut rig, &[1]);
    until_ready(&mut rig, &[11]);
    assert_eq!(rig.status(11).lineage.moves, 1);
}

#[test]
fn the_only_voter_gets_no_address_that_is_not_in_its_list() {
    let mut rig = Rig::empty(1);
    rig.aliases.insert(11, 1);
    let nodes = Some([(NodeID(1), address(11))].into());
    let elsewhere = BootstrapRequest { nodes, ..BootstrapRequest::new(1) };
    assert_eq!(rig.bootstrap(1, &elsewhere).code, Code::Refused);
    assert_eq!(rig.bootstrap(1, &BootstrapRequest::new(1)).code, Code::Done);
    assert_eq!(rig.admin(1, &add(1, 11)).code, Code::Unavailable);
}

#[test]
fn a_copy_of_a_running_node_stays_stopped_when_its_original_is_gone() {
    let mut rig = Rig::cluster(3);
    move_nodes(&mut rig, &[1]);
    rig.until(|rig| !rig.runs(11));
    rig.crash(1);
    rig.start(11);
    assert!(!rig.runs(11));
}

#[test]
fn the_only_voter_completes_its_move_once_a_dead_learner_is_removed() {
    let mut rig = stopped_voter_with_two_learners();
    update_list(&mut rig, 2, &[1]);
    rig.start(2);
    move_nodes(&mut rig, &[1]);
    rig.until(|rig| rig.leads(11));
    assert_eq!(rig.admin(11, &AdminRequest::Remove { node: NodeID(3) }).code, Code::Done);
    rig.until(|rig| rig.status(2).lineage.moves == 1);
}

#[test]
fn the_only_voter_is_not_ready_before_its_move_is_durable() {
    let mut rig = Rig::cluster(1);
    rig.hold_frames(|from, to, _| from == 1 && to == 11);
    move_nodes(&mut rig, &[1]);
    rig.until(|rig| rig.leads(11) && rig.status(11).is_current);
    rig.host(11).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.crash(1);
    rig.until(|rig| rig.server(11).peers.own().moves == 1);
    assert!(!rig.is_ready(11));
    rig.host(11).release();
    until_ready(&mut rig, &[11]);
}

#[test]
fn the_only_voter_cannot_move_without_its_learners() {
    let mut rig = Rig::cluster(2);
    demote(&mut rig, 2);
    rig.crash(1);
    rig.crash(2);
    move_nodes(&mut rig, &[1]);
    rig.advance(3 * SECOND);
    rig.until(|rig| rig.admin_once(11, &add(1, 11)).code == Code::Unavailable);
    assert_eq!(rig.status(11).lineage.moves, 0);
    let write = rig.ask(11, Kind::Command, &Command::Open);
    assert_eq!(rig.wait(write).code, Code::Retry);
    assert!(!rig.is_ready(11));

    // Nor can it get around them by adding a voter.
    rig.add_host(3, 3, &[(1, 11), (3, 3)]);
    rig.start(3);
    assert_eq!(rig.admin(11, &add(3, 3)).code, Code::Unavailable);

    update_list(&mut rig, 2, &[1]);
    rig.start(2);
    rig.until(|rig| rig.status(2).lineage.moves == 1);
}

/// The machines 1 to 3 and their copies 11 to 13 both run as a cluster. Either the old machines have
/// booted after a move, or the move was only a rehearsal. The nodes cannot tell which.
fn two_copies_of_a_cluster() -> Rig {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2, 3]);
    rig.until(|rig| (11..=13).all(|host| rig.status(host).lineage.moves == 3));
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3, 11, 12, 13]);
    rig
}

#[test]
fn the_status_is_that_of_the_moved_nodes_whoever_answers_first() {
    let mut rig = two_copies_of_a_cluster();
    // The old side gets the higher term.
    for host in [1, 2, 3, 1, 2, 3] {
        make_leader(&mut rig, host);
    }
    for hosts in [[11, 12, 3, 1, 2], [1, 2, 3, 11, 12]] {
        let mut cluster = ClusterStatus::default();
        for host in hosts {
            cluster.insert(rig.status(host).clone());
        }
        assert_eq!(cluster.best().unwrap().members[&NodeID(1)].address, address(11));
    }
}

#[test]
fn two_copies_of_a_cluster_never_mix_although_their_lists_name_each_other() {
    let mut rig = two_copies_of_a_cluster();
    assert_eq!(rig.write(11, 1), 2);
    for node in 1..=3 {
        let others: Vec<_> = (1..=3).filter(|other| *other != node).collect();
        update_list(&mut rig, node, &others);
        let old_addresses = others.iter().map(|other| (node_id(*other), address(*other)));
        rig.host(10 + node).config.seeds.extend(old_addresses);
    }
    let hosts = [1, 2, 3, 11, 12, 13];
    hosts.into_iter().for_each(|host| rig.restart(host));
    for down in [[1, 12, 13], [11, 2, 3], [3, 11, 12], [13, 1, 2]] {
        down.into_iter().for_each(|host| rig.crash(host));
        rig.advance(8 * SECOND);
        down.into_iter().for_each(|host| rig.start(host));
        until_ready(&mut rig, &hosts);
    }
    assert_eq!(hosts.map(|host| rig.read(host)), [1, 1, 1, 2, 2, 2]);
}

#[test]
fn a_copy_that_has_moved_is_not_believed_by_an_idle_cluster_or_by_a_later_member() {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2, 3]);
    rig.until(|rig| (11..=13).all(|host| rig.status(host).lineage.moves == 3));
    rig.crash(12);
    rig.host(11).config.seeds.insert(NodeID(2), address(2));
    rig.restart(11);
    rig.start(2);
    rig.advance(3 * SECOND);
    assert!(rig.runs(2) && !hears(&rig, 2, 11));

    rig.start(1);
    rig.start(3);
    until_ready(&mut rig, &[1, 2, 3]);
    rig.wipe(2);
    until_ready(&mut rig, &[1, 3]);
    assert_eq!(rig.admin(1, &add(2, 2)).code, Code::Done);
    rig.advance(3 * SECOND);
    assert!(hears(&rig, 2, 1));
}

#[test]
fn two_copies_of_a_cluster_cannot_add_each_others_nodes() {
    let mut rig = two_copies_of_a_cluster();
    make_leader(&mut rig, 1);
    make_leader(&mut rig, 11);
    rig.add_host(4, 4, &[(4, 4)]);
    rig.start(4);
    assert_eq!(rig.admin(1, &add(4, 4)).code, Code::Done);
    assert_eq!(rig.admin(11, &add(4, 4)).code, Code::Refused);
    rig.crash(2);
    assert_eq!(rig.admin(1, &add(2, 12)).code, Code::Refused);
}

#[test]
fn a_node_of_another_copy_is_refused_when_nobody_is_left_who_has_met_it() {
    for have_both_moved in [false, true] {
        let mut rig = two_copies_of_a_cluster();
        assert_eq!(rig.write(1, 100), 101);
        (1..=3).for_each(|host| rig.crash(host));
        let stranger = if have_both_moved { 23 } else { 3 };
        if have_both_moved {
            for node in 1..=3 {
                let disk = rig.host(node).disk.clone();
                rig.add_host(20 + node, node, &[(1, 21), (2, 22), (3, 23)]).disk = disk;
                rig.start(20 + node);
            }
            rig.until(|rig| rig.status(23).lineage.moves == 3);
            (21..=23).for_each(|host| rig.crash(host));
        }
        for (node, leader) in [(3, 11), (2, 11), (1, 12)] {
            make_leader(&mut rig, leader);
            rig.wipe(10 + node);
            assert_eq!(rig.admin(leader, &add(node, 10 + node)).code, Code::Done);
        }
        rig.crash(13);
        rig.start(stranger);
        assert_eq!(rig.admin(12, &add(3, stranger)).code, Code::Refused);
        rig.wipe(stranger);
        assert_eq!(rig.admin(12, &add(3, stranger)).code, Code::Done);
    }
}

#[test]
fn a_node_from_a_rehearsal_at_the_same_address_is_refused() {
    let mut rig = Rig::cluster(1);
    rig.crash(1);
    for added in [&[2][..], &[3, 4]] {
        move_nodes(&mut rig, &[1]);
        until_ready(&mut rig, &[11]);
        for &node in added {
            rig.add_host(node, node, &[(node, node)]);
            rig.start(node);
            assert_eq!(rig.admin(11, &add(node, node)).code, Code::Done);
        }
        rig.advance(SECOND);
        rig.crash(11);
        rig.crash(2);
    }
    rig.until(|rig| rig.leads(3) || rig.leads(4));
    rig.start(2);
    let leader = if rig.leads(3) { 3 } else { 4 };
    assert_eq!(rig.admin(leader, &add(2, 2)).code, Code::Refused);
}

#[test]
fn a_node_that_was_removed_after_a_move_can_return_with_its_data() {
    let mut rig = two_copies_of_a_cluster();
    make_leader(&mut rig, 11);
    assert_eq!(rig.admin(11, &AdminRequest::Remove { node: NodeID(3) }).code, Code::Done);
    assert_eq!(rig.admin(11, &add(3, 13)).code, Code::Done);
}

#[test]
fn a_member_that_old_machines_have_added_cannot_lead_a_node_that_stayed() {
    let mut rig = stopped_cluster();
    update_list(&mut rig, 3, &[1, 2]);
    rig.start(3);
    move_nodes(&mut rig, &[1, 2]);
    rig.until(|rig| rig.status(3).lineage.moves == 2);
    rig.add_host(4, 4, &[(4, 4)]);
    rig.cut(1, 3);
    rig.cut(2, 3);
    [1, 2, 4].into_iter().for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2]);
    assert_eq!(rig.admin(1, &add(4, 4)).code, Code::Done);
    rig.advance(3 * SECOND);
    assert!(!hears(&rig, 3, 4));
}

#[test]
fn nodes_that_reach_each_other_only_through_their_lists_survive_a_failure() {
    let mut rig = Rig::cluster(3);
    rig.aliases.insert(23, 3);
    rig.aliases.insert(3, 1);
    for host in [1, 2] {
        rig.host(host).config.seeds.insert(NodeID(3), address(23));
        rig.restart(host);
    }
    rig.advance(3 * SECOND);
    (1..=3).for_each(|host| rig.crash(host));
    rig.start(2);
    rig.start(3);
    until_ready(&mut rig, &[2, 3]);
}

#[test]
fn a_move_is_recorded_once_the_old_address_stops_leading_to_the_node() {
    let mut rig = Rig::cluster(2);
    rig.crash(1);
    rig.aliases.insert(1, 11);
    move_nodes(&mut rig, &[1]);
    until_ready(&mut rig, &[11, 2]);
    rig.aliases.clear();
    rig.crash(2);
    rig.advance(2 * SECOND);
    update_list(&mut rig, 2, &[1]);
    rig.start(2);
    rig.until(|rig| rig.status(2).lineage.moves == 1);
}

#[test]
fn after_a_move_old_machines_may_boot_in_any_order() {
    for order in ORDERS {
        let mut rig = stopped_cluster();
        move_nodes(&mut rig, &[1, 2, 3]);
        until_ready(&mut rig, &[11, 12, 13]);
        assert_eq!(rig.write(11, 1), 2);
        for host in order {
            rig.start(host);
            rig.advance(2 * SECOND);
        }
        // The new addresses are in the log, so not even the old list leads back.
        for host in 11..=13 {
            rig.crash(host);
            rig.host(host).config.seeds =
                (1..=3).map(|node| (node_id(node), address(node))).collect();
            rig.host(host).config.seeds.insert(node_id(host - 10), address(host));
        }
        for host in 11..=13 {
            rig.start(host);
            rig.advance(2 * SECOND);
        }
        until_ready(&mut rig, &[11, 12, 13]);
        assert_eq!(rig.read(13), 2, "{order:?}");
    }
}

#[test]
fn a_rollback_whose_replica_was_replaced_does_not_make_a_later_move_look_like_a_fork() {
    let mut rig = Rig::cluster(3);
    let copy = rig.host(3).disk.clone();
    // Only node 1 meets the next start of node 3, and only node 2 meets the copy.
    rig.cut(2, 3);
    rig.restart(3);
    until_ready(&mut rig, &[3]);
    rig.crash(3);
    rig.heal();
    rig.cut(1, 3);
    rig.host(3).disk = copy;
    rig.start(3);
    rig.advance(2 * SECOND);
    rig.heal();
    rig.until(|rig| !rig.runs(3));
    rig.wipe(3);
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Done);

    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(13);
    rig.advance(2 * SECOND);
    assert!(rig.is_ready(1) && rig.is_ready(2));
    assert_eq!(rig.write(1, 1), 1);
}

#[test]
fn a_new_member_does_not_mistake_the_old_copy_for_a_node_that_is_down() {
    let mut rig = Rig::cluster(5);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(13);
    // The old copy reaches only node 2, whose list still has the old address.
    for witness in [1, 4, 5] {
        rig.cut(3, witness);
    }
    rig.wipe(2);
    rig.start(3);
    assert_eq!(rig.admin(1, &add(2, 2)).code, Code::Done);
    rig.advance(5 * SECOND);
    rig.start(13);
    rig.advance(5 * SECOND);
    assert!(rig.is_ready(13));
    assert_eq!(rig.status(2).members[&NodeID(3)].state, MemberState::Follower);
}

#[test]
fn a_move_that_was_abandoned_does_not_stop_the_nodes_that_stayed() {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2, 3]);
    until_ready(&mut rig, &[11, 12, 13]);
    for node in 1..=3 {
        rig.crash(10 + node);
        rig.start(node);
    }
    until_ready(&mut rig, &[1, 2, 3]);
    rig.write(1, 1);
    // The copy dials the old addresses, and node 2 dials it back because node 1 is down.
    rig.crash(1);
    rig.host(11).config.seeds.extend([(NodeID(2), address(2)), (NodeID(3), address(3))]);
    rig.start(11);
    rig.advance(10 * SECOND);
    assert_eq!(rig.read(2), 2);
}

#[test]
fn a_single_node_that_has_moved_survives_its_old_copy() {
    let mut rig = Rig::cluster(1);
    rig.crash(1);
    move_nodes(&mut rig, &[1]);
    until_ready(&mut rig, &[11]);
    rig.write(11, 1);
    rig.start(1);
    rig.restart(11);
    until_ready(&mut rig, &[11]);
    assert_eq!(rig.status(11).members[&NodeID(1)].address, address(11));
    assert_eq!(rig.read(11), 1);
}

#[test]
fn an_address_that_only_its_own_node_believes_in_is_not_recorded() {
    let mut rig = Rig::cluster(3);
    rig.host(3).config.seeds.insert(NodeID(3), address(9));
    rig.restart(3);
    rig.cut(3, 3);
    rig.advance(5 * SECOND);
    let entry = rig.server(1).rosters.get(rig.server(3).raft().id).unwrap();
    assert_eq!(entry.address, address(3));
}
