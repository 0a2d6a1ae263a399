//! Copies of data directories, moves, restores, and old machines that boot again.

use super::members::add;
use super::rig::{Rig, SECOND, address, node_id};
use crate::config::NodeID;
use crate::error::ErrorKind;
use crate::proto::frame::{Code, Kind};
use crate::proto::handshake::Incarnation;
use crate::proto::log::RaftMessage;
use crate::proto::message::{AdminRequest, BootstrapRequest, Consistency};
use crate::proto::status::{ClusterStatus, MemberState};
use crate::server::io::Action;
use little_raft::Body;

/// Copies the directories of these stopped nodes to the machines 11, 12 and so on, and starts them
/// there with a list of the new addresses.
fn move_nodes(rig: &mut Rig, nodes: &[usize]) {
    let list: Vec<_> = nodes.iter().map(|node| (*node, 10 + node)).collect();
    for &node in nodes {
        let disk = rig.host(node).disk.clone();
        rig.add_host(10 + node, node, &list).disk = disk;
        rig.start(10 + node);
    }
}

/// A cluster of three whose sum is 1, with all nodes stopped.
fn stopped_cluster() -> Rig {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.advance(SECOND);
    for host in 1..=3 {
        rig.crash(host);
    }
    rig
}

fn until_ready(rig: &mut Rig, hosts: &[usize]) {
    rig.until(|rig| hosts.iter().all(|host| rig.is_ready(*host)));
}

fn error_kind(rig: &mut Rig, host: usize) -> Option<ErrorKind> {
    rig.host(host).error.as_ref().map(|error| error.kind())
}

const ORDERS: [[usize; 3]; 6] = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];

#[test]
fn a_directory_that_was_rolled_back_stops_and_stays_stopped_without_a_witness() {
    let mut rig = Rig::cluster(3);
    let copy = rig.host(3).disk.clone();
    rig.restart(3);
    until_ready(&mut rig, &[3]);
    rig.crash(3);
    // The second time shows that meeting the copy has not made the witnesses forget the original.
    for _ in 0..2 {
        rig.host(3).disk = copy.clone();
        rig.start(3);
        rig.advance(SECOND);
        assert_eq!(error_kind(&mut rig, 3), Some(ErrorKind::StaleData));
    }
    rig.isolate(3);
    rig.start(3);
    assert_eq!(error_kind(&mut rig, 3), Some(ErrorKind::StaleData));
}

#[test]
fn restarts_that_no_peer_sees_are_no_rollback() {
    let mut rig = Rig::cluster(3);
    for _ in 0..100 {
        rig.restart(3);
    }
    until_ready(&mut rig, &[3]);
}

#[test]
fn a_node_takes_no_messages_from_an_incarnation_that_it_could_forget() {
    let mut rig = Rig::cluster(2);
    rig.host(1).hold(|action| matches!(action, Action::PersistMetadata(_)));
    rig.restart(2);
    rig.advance(3 * SECOND);
    assert_eq!(rig.status(1).leader, None);
    rig.host(1).release();
    until_ready(&mut rig, &[1, 2]);
}

#[test]
fn a_clone_stops_and_its_original_goes_on() {
    let mut rig = Rig::cluster(3);
    move_nodes(&mut rig, &[3]);
    rig.advance(2 * SECOND);
    assert_eq!(error_kind(&mut rig, 13), Some(ErrorKind::StaleData));
    assert!(rig.is_ready(3));
}

#[test]
fn the_clone_of_the_only_node_stops_although_the_original_has_no_leader_yet() {
    let mut rig = Rig::cluster(1);
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.restart(1);
    assert_eq!(rig.status(1).leader, None);
    move_nodes(&mut rig, &[1]);
    rig.advance(2 * SECOND);
    assert_eq!(error_kind(&mut rig, 11), Some(ErrorKind::StaleData));
}

#[test]
fn a_node_that_has_just_moved_does_not_stop_for_an_old_copy_that_runs_alone() {
    let mut rig = stopped_cluster();
    rig.start(3);
    move_nodes(&mut rig, &[3]);
    rig.advance(5 * SECOND);
    assert!(rig.runs(13));
}

#[test]
fn a_node_does_not_stop_for_an_old_copy_to_which_its_new_address_leads_by_mistake() {
    let mut rig = Rig::cluster(1);
    rig.crash(1);
    move_nodes(&mut rig, &[1]);
    rig.until(|rig| rig.status(11).lineage.moves == 1);
    rig.start(1);
    until_ready(&mut rig, &[1]);
    rig.aliases.insert(11, 1);
    rig.restart(11);
    until_ready(&mut rig, &[11]);
}

#[test]
fn a_move_is_recorded_once_the_old_address_stops_leading_to_the_node() {
    let mut rig = Rig::cluster(1);
    rig.crash(1);
    rig.aliases.insert(1, 11);
    move_nodes(&mut rig, &[1]);
    until_ready(&mut rig, &[11]);
    rig.aliases.clear();
    rig.add_host(2, 2, &[(2, 2)]);
    rig.start(2);
    assert_eq!(rig.admin(11, &add(2, 2)).code, Code::Done);
}

#[test]
fn a_clone_does_not_take_the_place_of_an_original_that_is_down() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(1).members[&NodeID(3)].address, address(3));
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done, "unless an operator says so");
    rig.start(3);
    rig.advance(2 * SECOND);
    assert_eq!(error_kind(&mut rig, 3), Some(ErrorKind::StaleData));
    assert!(rig.is_ready(13));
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
fn the_moved_quorum_goes_on_when_the_third_node_sides_with_an_old_copy() {
    for old in [1, 2] {
        let mut rig = stopped_cluster();
        move_nodes(&mut rig, &[1, 2]);
        until_ready(&mut rig, &[11, 12]);
        assert_eq!(rig.write(11, 1), 2);
        rig.crash(11);
        rig.crash(12);
        // The old copy starts twice, so that its counter gives nothing away.
        rig.start(old);
        rig.restart(old);
        rig.start(3);
        until_ready(&mut rig, &[old, 3]);
        rig.write(3, 100);
        rig.start(11);
        rig.start(12);
        rig.advance(10 * SECOND);
        until_ready(&mut rig, &[11, 12]);
        assert_eq!(rig.write(12, 1), 3);
        for host in [11, 12] {
            assert_eq!(rig.status(host).members[&NodeID(3)].state, MemberState::Forked);
        }
    }
}

/// Nodes 1 and 2 have moved and taken a write, and node 3 leads their old copies, which have taken
/// writes too.
fn forked_cluster() -> Rig {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2]);
    until_ready(&mut rig, &[11, 12]);
    rig.write(11, 1);
    rig.advance(SECOND);
    rig.crash(11);
    rig.crash(12);
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3]);
    assert_eq!(rig.admin(3, &AdminRequest::Transfer { to: NodeID(3) }).code, Code::Done);
    for _ in 0..5 {
        rig.write(3, 100);
    }
    rig.start(11);
    rig.start(12);
    until_ready(&mut rig, &[11, 12]);
    rig
}

#[test]
fn the_status_of_a_forked_cluster_is_that_of_the_moved_nodes_whoever_answers_first() {
    let mut rig = forked_cluster();
    // The old side gets the higher term.
    for to in [1, 2, 3, 1, 2, 3] {
        assert_eq!(rig.admin(3, &AdminRequest::Transfer { to: node_id(to) }).code, Code::Done);
    }
    for hosts in [[11, 12, 3, 1, 2], [1, 2, 3, 11, 12]] {
        let mut cluster = ClusterStatus::default();
        for host in hosts {
            cluster.insert(rig.status(host).clone());
        }
        assert_eq!(cluster.best().unwrap().members[&NodeID(1)].address, address(11));
        assert!(cluster.leader().is_some() && !cluster.is_ready());
    }
}

#[test]
fn the_old_side_of_a_fork_cannot_add_the_moved_nodes() {
    let mut rig = forked_cluster();
    for node in [1, 2] {
        rig.crash(node);
        for _ in 0..3 {
            rig.admin_once(3, &add(node, 10 + node));
            rig.advance(SECOND / 20);
        }
    }
    rig.advance(10 * SECOND);
    assert_eq!(rig.server(3).peers.own().moves, 0);
    assert_eq!(rig.write(11, 1), 3);
}

#[test]
fn a_fork_is_noticed_while_the_node_that_moved_is_down() {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2]);
    until_ready(&mut rig, &[11, 12]);
    rig.write(11, 1);
    rig.crash(11);
    rig.crash(12);
    rig.start(2);
    rig.start(3);
    until_ready(&mut rig, &[2, 3]);
    rig.start(11);
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(11).members[&NodeID(3)].state, MemberState::Forked);
    assert_eq!(rig.status(11).leader, None);
}

#[test]
fn a_fork_is_noticed_however_often_either_copy_has_restarted() {
    for restarted in [13, 3] {
        let mut rig = stopped_cluster();
        move_nodes(&mut rig, &[3]);
        rig.host(1).config.seeds.insert(node_id(3), address(13));
        rig.start(1);
        until_ready(&mut rig, &[1, 13]);
        if restarted == 13 {
            rig.restart(13);
            until_ready(&mut rig, &[1, 13]);
        }
        assert_eq!(rig.write(1, 1), 2);
        rig.crash(1);
        rig.crash(13);

        // The old side commits too little for its log to contradict the move.
        rig.start(3);
        if restarted == 3 {
            rig.restart(3);
        }
        rig.start(2);
        rig.until(|rig| rig.leads(2) || rig.leads(3));
        rig.crash(3);

        rig.start(1);
        rig.advance(10 * SECOND);
        assert_eq!(rig.status(1).leader, None, "host {restarted} has restarted");
        rig.start(13);
        until_ready(&mut rig, &[1, 13]);
        assert_eq!(rig.read(1), 2);
    }
}

#[test]
fn two_intact_nodes_can_move_although_they_have_met_different_copies_of_the_third() {
    let mut rig = Rig::cluster(3);
    let copy = rig.host(3).disk.clone();
    rig.crash(2);
    rig.restart(3);
    until_ready(&mut rig, &[1, 3]);
    rig.crash(1);
    rig.crash(3);
    // Node 2 meets the rolled-back copy, but they don't get as far as an election.
    rig.host(3).disk = copy;
    rig.start(2);
    rig.start(3);
    rig.settle();
    rig.crash(2);
    rig.crash(3);

    move_nodes(&mut rig, &[1, 2]);
    rig.advance(10 * SECOND);
    until_ready(&mut rig, &[11, 12]);
    assert_eq!(rig.status(11).members[&NodeID(2)].address, address(12));
    assert_eq!(rig.write(11, 1), 1);
}

#[test]
fn a_cluster_survives_any_number_of_replacements() {
    let mut rig = Rig::cluster(3);
    rig.crash(1);
    // A handshake that names all of these is close to the limit.
    let metadata = rig.host(1).disk.stored.metadata.as_mut().unwrap();
    metadata.identity.peers.extend((0..2000).map(|former| (former, Incarnation::default())));
    rig.start(1);
    rig.restart(2);
    until_ready(&mut rig, &[1, 2, 3]);
    assert_eq!(rig.server(1).peers.own().identity.peers.len(), 2);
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
fn a_new_member_that_has_only_the_start_of_the_log_stays_away_from_the_old_copies() {
    let mut rig = Rig::cluster_with(3, |config| config.memory_budget = 1);
    // More than one window, so that the move comes in a later message.
    for _ in 0..300 {
        rig.open_session(1);
    }
    rig.crash(3);
    move_nodes(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(13);
    for witness in [1, 2] {
        rig.cut(3, witness);
    }
    rig.start(3);
    rig.add_host(4, 4, &[(4, 4)]);
    rig.start(4);
    rig.hold_frames(|_, to, frame| {
        let message = frame.decode::<RaftMessage>().ok();
        let is_late =
            |it: RaftMessage| matches!(it.body, Body::Append { prev, entries, .. } if prev.index > 0 && !entries.is_empty());
        to == 4 && frame.kind == Kind::Raft && message.is_some_and(is_late)
    });
    rig.until(|rig| {
        rig.admin_once(1, &add(4, 4));
        rig.server(4).raft().commit > 0
    });
    rig.advance(SECOND);
    let old_copy = rig.server(3).raft().id;
    assert_ne!(rig.server(4).peers.address(old_copy).map(String::as_str), Some("host3"));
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

/// Starts copies of nodes 1 and 2 where they cannot reach the originals, as in the rehearsal of a
/// move, and waits until they have recorded their new addresses.
fn rehearse_move(rig: &mut Rig) {
    for node in [1, 2] {
        let disk = rig.host(node).disk.clone();
        rig.add_host(10 + node, node, &[(1, 11), (2, 12), (3, 3)]).disk = disk;
        (1..=3).for_each(|original| rig.cut(10 + node, original));
        rig.start(10 + node);
    }
    rig.until(|rig| [11, 12].iter().all(|host| rig.status(*host).lineage.moves == 2));
}

#[test]
fn a_cluster_that_has_a_leader_ignores_copies_that_have_moved() {
    for leader in [1, 3] {
        let mut rig = Rig::cluster(3);
        assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: node_id(leader) }).code, Code::Done);
        rehearse_move(&mut rig);
        rig.heal();
        rig.advance(10 * SECOND);
        assert!((1..=3).all(|host| rig.is_ready(host)));
        assert_eq!(rig.write(3, 1), 1);
    }
}

#[test]
fn an_idle_cluster_does_not_take_a_copy_that_has_moved_for_a_node_that_restarts() {
    // Either copy may lead the other, and node 3 may or may not lose its own leader.
    for (leader, restarted) in [(1, 1), (2, 2), (2, 1)] {
        let mut rig = Rig::cluster(3);
        assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: node_id(leader) }).code, Code::Done);
        rehearse_move(&mut rig);
        assert_eq!(rig.admin(11, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
        rig.heal();
        rig.advance(3 * SECOND);
        rig.crash(restarted);
        rig.advance(3 * SECOND);
        rig.start(restarted);
        rig.advance(SECOND);
        until_ready(&mut rig, &[1, 2, 3]);
        assert_eq!(rig.write(3, 1), 1);
        assert_eq!(rig.read(1), 1);
    }
}

/// The cluster has a sum of 10, which the copies from a rehearsal lack.
fn cluster_that_went_on_after_a_rehearsal(before_writes: fn(&mut Rig)) -> Rig {
    let mut rig = Rig::cluster(3);
    rehearse_move(&mut rig);
    before_writes(&mut rig);
    for _ in 0..10 {
        rig.write(1, 1);
    }
    rig.advance(SECOND);
    rig
}

#[test]
fn a_node_without_a_leader_ignores_copies_that_lack_its_writes() {
    let mut rig = cluster_that_went_on_after_a_rehearsal(|_| {});
    rig.crash(1);
    rig.crash(2);
    rig.heal();
    rig.advance(10 * SECOND);
    rig.start(1);
    rig.start(2);
    until_ready(&mut rig, &[1, 2, 3]);
    assert_eq!(rig.read(3), 10);
}

#[test]
fn a_node_that_has_joined_the_copies_cannot_stop_the_nodes_that_went_on() {
    let mut rig = cluster_that_went_on_after_a_rehearsal(|rig| rig.crash(3));
    rig.heal();
    (1..=2).for_each(|original| rig.cut(3, original));
    rig.start(3);
    until_ready(&mut rig, &[3]);
    rig.heal();
    rig.advance(10 * SECOND);
    assert!(rig.runs(1) && rig.runs(2));
    assert_eq!(rig.read(1), 10);
}

#[test]
fn the_old_side_of_a_fork_cannot_win_over_a_moved_node_whose_partner_is_down() {
    let mut rig = stopped_cluster();
    move_nodes(&mut rig, &[1, 2]);
    until_ready(&mut rig, &[11, 12]);
    // After this, the two copies of node 1 no longer have the same number of starts.
    rig.restart(11);
    until_ready(&mut rig, &[11, 12]);
    assert_eq!(rig.write(12, 1), 2);
    rig.crash(11);
    rig.crash(12);
    rig.start(1);
    rig.start(3);
    until_ready(&mut rig, &[1, 3]);
    for to in [1, 3, 1, 3, 1, 3] {
        rig.write(3, 100);
        rig.admin(3, &AdminRequest::Transfer { to: node_id(to) });
    }
    rig.crash(1);
    rig.start(12);
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(12).leader, None);
    rig.start(11);
    until_ready(&mut rig, &[11, 12]);
    assert_eq!(rig.read(12), 2);
}

#[test]
fn a_node_that_has_committed_a_move_neither_elects_nor_follows_the_old_side() {
    for is_leader_still_up in [false, true] {
        let mut rig = stopped_cluster();
        rig.host(1).config.seeds.insert(NodeID(3), address(13));
        rig.start(1);
        let disk = rig.host(3).disk.clone();
        rig.add_host(13, 3, &[(1, 1), (2, 2), (3, 13)]).disk = disk;
        // The old address is slow to fail, so the move comes later in the log than these writes,
        // and later than anything that the old side is going to commit.
        rig.host(13).hold(|it| matches!(it, Action::Dial { address, .. } if address == "host3"));
        rig.start(13);
        until_ready(&mut rig, &[1, 13]);
        for _ in 0..20 {
            rig.write(1, 1);
        }
        assert_eq!(rig.status(1).lineage.moves, 0);
        rig.host(13).release();
        rig.until(|rig| rig.status(1).lineage.moves == 1);
        // After this, the two copies of node 3 no longer have the same number of starts.
        rig.restart(13);
        until_ready(&mut rig, &[1, 13]);
        rig.advance(SECOND);
        rig.crash(1);
        rig.crash(13);

        rig.start(2);
        rig.start(3);
        until_ready(&mut rig, &[2, 3]);
        for to in [3, 2, 3, 2, 3, 2] {
            assert_eq!(rig.admin(2, &AdminRequest::Transfer { to: node_id(to) }).code, Code::Done);
        }
        rig.crash(3);
        if !is_leader_still_up {
            rig.restart(2);
        }
        rig.start(1);
        rig.advance(10 * SECOND);
        assert_eq!(error_kind(&mut rig, 1), None);
        assert!(!rig.leads(2));
        rig.start(13);
        until_ready(&mut rig, &[1, 13]);
        assert_eq!(rig.read(1), 21);
    }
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
    assert_eq!(rig.server(1).rosters.latest().unwrap().moves, []);
}

/// Restores a backup as a cluster of machine 1 alone, and adds 1 to its sum.
fn restore_on_first(rig: &mut Rig, backup: &[u8]) -> u64 {
    rig.wipe(1);
    let nodes = Some([(NodeID(1), address(1))].into());
    let restore = BootstrapRequest { nodes, ..rig.upload(1, backup) };
    assert_eq!(rig.bootstrap(1, &restore).code, Code::Done);
    rig.write(1, 1)
}

#[test]
fn old_nodes_that_find_their_successor_neither_vote_nor_serve() {
    for restores in [1, 2] {
        let mut rig = Rig::cluster(3);
        rig.write(1, 1);
        let mut backup = rig.backup(1);
        rig.crash(2);
        rig.crash(3);
        for _ in 0..restores {
            restore_on_first(&mut rig, &backup);
            backup = rig.backup(1);
        }
        rig.start(2);
        rig.start(3);
        rig.advance(5 * SECOND);
        assert_eq!(rig.read(1), 1 + restores);
        // They remember it while the successor is down.
        rig.crash(1);
        rig.advance(5 * SECOND);
        for host in [2, 3] {
            assert_eq!(rig.status(host).leader, None);
            assert!(rig.status(host).health().unwrap_err().contains("newer cluster"));
            let read = rig.begin_read(host, Consistency::Stale);
            assert_eq!(rig.wait(read).code, Code::NoLeader);
        }
    }
}

#[test]
fn a_restore_by_mistake_does_not_stop_a_cluster_that_is_at_work() {
    let mut rig = Rig::cluster(4);
    let backup = rig.backup(1);
    rig.isolate(1);
    rig.until(|rig| rig.leads(2) || rig.leads(3) || rig.leads(4));
    restore_on_first(&mut rig, &backup);
    rig.heal();
    rig.advance(5 * SECOND);
    // An election does not make the others give way, and a follower that restarts comes back.
    let follower = (2..=4).find(|host| !rig.leads(*host)).unwrap();
    rig.isolate(follower);
    rig.advance(5 * SECOND);
    rig.heal();
    until_ready(&mut rig, &[2, 3, 4]);
    let leader = (2..=4).find(|host| rig.leads(*host)).unwrap();
    let follower = (2..=4).find(|host| *host != leader).unwrap();
    rig.cut(follower, leader);
    rig.restart(follower);
    rig.until(|rig| rig.status(follower).notice.is_some());
    rig.heal();
    until_ready(&mut rig, &[2, 3, 4]);
    assert_eq!(rig.write(follower, 5), 5);
}
