//! Nodes that start at another address: by mistake, as a clone, or because they are being moved.

use super::copies::{error_kind, stopped_cluster, until_ready};
use super::members::add;
use super::rig::{Rig, SECOND, address, node_id};
use crate::config::NodeID;
use crate::error::ErrorKind;
use crate::proto::frame::{Code, Kind};
use crate::proto::log::NodeUpdate;
use crate::proto::message::AdminRequest;
use crate::proto::status::ClusterStatus;

/// Copies the directories of these nodes to the machines 11, 12 and so on, and starts them there
/// with a list that has the new addresses.
pub(super) fn start_copies(rig: &mut Rig, nodes: &[usize]) {
    for &node in nodes {
        let mut config = rig.host(node).config.clone();
        config.nodes.extend(nodes.iter().map(|node| (node_id(*node), address(10 + node))));
        let disk = rig.host(node).disk.clone();
        let copy = rig.add_host(10 + node, node, &[]);
        copy.config = config;
        copy.disk = disk;
        rig.start(10 + node);
    }
}

/// Restarts a node with the address of the machine `at` for itself, which leads to it too.
fn restart_at(rig: &mut Rig, host: usize, at: usize) {
    rig.host(host).config.nodes.insert(node_id(host), address(at));
    rig.aliases.insert(at, host);
    rig.restart(host);
}

pub(super) fn log(rig: &mut Rig, host: usize) -> Option<NodeUpdate> {
    rig.host(host).disk.stored.log.clone()
}

#[track_caller]
pub(super) fn assert_notice(rig: &Rig, host: usize, text: &str) {
    let notice = rig.status(host).health().unwrap_err();
    assert!(notice.contains(text), "{notice}");
}

fn address_of(rig: &Rig, host: usize, node: usize) -> &str {
    &rig.status(host).members[&node_id(node)].address
}

fn auto_joining_cluster() -> Rig {
    let mut rig = Rig::cluster_with(3, |config| config.auto_joins = true);
    rig.write(1, 1);
    rig.advance(SECOND);
    rig
}

#[test]
fn a_node_at_the_wrong_address_changes_nothing_says_so_and_works_once_that_is_undone() {
    let mut rig = stopped_cluster();
    let before = log(&mut rig, 3);
    rig.start(1);
    rig.start(2);
    restart_at(&mut rig, 3, 13);
    until_ready(&mut rig, &[1, 2]);
    assert_eq!(rig.write(1, 1), 2);
    rig.advance(20 * SECOND);
    assert_notice(&rig, 3, "at host3");
    assert_notice(&rig, 3, "`add 3=host13`");
    assert_eq!(log(&mut rig, 3), before);
    assert_eq!(address_of(&rig, 1, 3), "host3");

    restart_at(&mut rig, 3, 3);
    rig.crash(2);
    until_ready(&mut rig, &[1, 3]);
    assert_eq!(rig.write(3, 1), 3);
}

#[test]
fn a_wrong_list_on_all_nodes_changes_nothing_whatever_their_options() {
    for nodes in [1, 3] {
        let mut rig = Rig::cluster_with(nodes, |config| config.auto_joins = true);
        (1..=nodes).for_each(|host| rig.host(host).config.bootstraps = true);
        rig.write(1, 1);
        rig.advance(SECOND);
        let hosts = Vec::from_iter(1..=nodes);
        hosts.iter().for_each(|host| rig.crash(*host));
        let before: Vec<_> = hosts.iter().map(|host| log(&mut rig, *host)).collect();
        start_copies(&mut rig, &hosts);
        rig.advance(20 * SECOND);
        for (&host, before) in hosts.iter().zip(before) {
            assert_notice(&rig, 10 + host, "`bootstrap --in-place`");
            assert_notice(&rig, 10 + host, "node 1 has the most up-to-date log");
            assert_eq!(log(&mut rig, 10 + host), before);
            rig.host(host).disk = rig.host(10 + host).disk.clone();
        }
        for &host in &hosts {
            rig.crash(10 + host);
            rig.start(host);
        }
        until_ready(&mut rig, &hosts);
        assert_eq!(rig.write(1, 1), 2);
    }
}

#[test]
fn a_member_ignores_the_other_addresses_in_its_list_and_the_case_of_its_own() {
    let mut rig = stopped_cluster();
    for host in 1..=3 {
        let wrong = (1..=3).map(|node| (node_id(node), address(20 + node)));
        rig.host(host).config.nodes = wrong.collect();
        rig.host(host).config.nodes.insert(node_id(host), address(host).to_uppercase());
        rig.start(host);
    }
    until_ready(&mut rig, &[1, 2, 3]);
}

#[test]
fn a_move_is_a_replacement_that_keeps_its_data() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.crash(3);
    start_copies(&mut rig, &[3]);
    rig.hold_frames(|_, to, frame| to == 13 && frame.kind == Kind::Raft);
    rig.until(|rig| rig.admin_once(1, &add(3, 13)).code == Code::InProgress);
    rig.advance(SECOND);
    assert_eq!(rig.status(1).voters(), [1, 2].map(NodeID));
    assert!(!rig.is_ready(13));
    let kept = rig.server(13).raft().log.last();
    assert!(kept.index > 1 && rig.server(1).raft().log.contains(kept));

    rig.release_frames();
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(2);
    assert_eq!(rig.write(13, 1), 2);
}

#[test]
fn add_refuses_an_address_that_the_node_does_not_have_for_itself() {
    let mut rig = Rig::cluster(3);
    rig.aliases.insert(13, 3);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Refused);
}

#[test]
fn a_clone_waits_and_does_not_take_the_place_of_an_original_that_is_down() {
    for nodes in [1, 3] {
        let mut rig = Rig::cluster(nodes);
        start_copies(&mut rig, &[nodes]);
        rig.advance(2 * SECOND);
        assert_eq!(rig.admin(1, &add(nodes, 10 + nodes)).code, Code::Refused);
        let mut status = ClusterStatus::default();
        assert!(status.insert(rig.status(nodes).clone()));
        assert!(!status.insert(rig.status(10 + nodes).clone()));

        rig.crash(nodes);
        rig.advance(20 * SECOND);
        assert_eq!(rig.status(10 + nodes).leader, None);
        rig.crash(10 + nodes);
        rig.start(nodes);
        until_ready(&mut rig, &[nodes]);
    }
}

#[test]
fn a_copy_exits_while_its_restarted_original_serves_but_can_still_be_added_later() {
    let mut rig = stopped_cluster();
    start_copies(&mut rig, &[3]);
    (1..=3).for_each(|host| rig.start(host));
    rig.until(|rig| !rig.runs(13));
    assert_eq!(error_kind(&mut rig, 13), Some(ErrorKind::StaleData));
    until_ready(&mut rig, &[1, 2, 3]);
    rig.write(1, 1);

    rig.crash(3);
    rig.start(13);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    assert_eq!(rig.read(13), 2);
}

/// Node 2 misses a move, and the move back. It must not side with the machine in between.
#[test]
fn a_node_can_be_copied_back_while_a_member_has_missed_its_move() {
    let mut rig = Rig::cluster(5);
    rig.crash(2);
    rig.crash(3);
    start_copies(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.write(1, 1);
    rig.crash(13);
    rig.host(3).disk = rig.host(13).disk.clone();
    rig.start(3);
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Done);

    rig.isolate(5);
    rig.start(2);
    rig.start(13);
    [1, 3, 4].into_iter().for_each(|host| rig.crash(host));
    rig.heal();
    rig.advance(10 * SECOND);
    assert!([2, 5, 13].iter().all(|host| !rig.leads(*host)));
    rig.start(3);
    until_ready(&mut rig, &[2, 3, 5]);
    assert_eq!(rig.write(2, 1), 2);
}

#[test]
fn the_machine_that_a_node_has_left_has_no_vote() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    start_copies(&mut rig, &[3]);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
    rig.crash(2);
    assert_eq!(rig.write(1, 1), 1);
    rig.crash(1);
    rig.crash(13);
    rig.start(2);
    rig.start(3);
    rig.advance(10 * SECOND);
    assert!(!rig.leads(2) && !rig.leads(3));
    rig.start(13);
    until_ready(&mut rig, &[2, 13]);
    assert_eq!(rig.read(2), 1);
}

#[test]
fn a_directory_that_is_an_old_copy_at_an_earlier_address_still_works_at_its_own() {
    let mut rig = stopped_cluster();
    let copy = rig.host(3).disk.clone();
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3]);
    rig.crash(3);
    rig.host(3).disk = copy;
    restart_at(&mut rig, 3, 13);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);

    restart_at(&mut rig, 3, 3);
    rig.until(|rig| !rig.runs(3));
    restart_at(&mut rig, 3, 13);
    until_ready(&mut rig, &[3]);
}

#[test]
fn auto_join_moves_a_node_once_it_has_been_gone_for_longer_than_a_restart_and_moves_it_back() {
    let mut rig = auto_joining_cluster();
    for (from, to) in [(3, 13), (13, 3)] {
        restart_at(&mut rig, 3, to);
        rig.advance(4 * SECOND);
        assert_eq!(address_of(&rig, 1, 3), address(from));
        until_ready(&mut rig, &[3]);
        assert_eq!(address_of(&rig, 1, 3), address(to));
        assert_eq!(rig.status(1).voters(), [1, 2, 3].map(NodeID));
    }
}

#[test]
fn auto_join_does_not_move_a_node_to_an_address_that_does_not_lead_to_it() {
    let mut rig = auto_joining_cluster();
    let before = log(&mut rig, 1);
    restart_at(&mut rig, 3, 13);
    rig.aliases.clear();
    rig.advance(20 * SECOND);
    assert_notice(&rig, 3, "at host3");
    assert_eq!(log(&mut rig, 1), before);
    restart_at(&mut rig, 3, 3);
    until_ready(&mut rig, &[3]);
}

#[test]
fn auto_join_lets_no_old_copy_take_the_place_of_a_member_that_is_down() {
    let mut rig = auto_joining_cluster();
    start_copies(&mut rig, &[3]);
    rig.crash(13);
    rig.restart(3);
    until_ready(&mut rig, &[3]);
    rig.crash(3);
    rig.start(13);
    rig.advance(20 * SECOND);
    assert_eq!(address_of(&rig, 1, 3), "host3");
}

#[test]
fn auto_join_does_not_bring_back_a_removed_node_at_a_new_address() {
    let mut rig = auto_joining_cluster();
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(3) }).code, Code::Done);
    restart_at(&mut rig, 3, 13);
    rig.advance(20 * SECOND);
    assert_eq!(rig.status(1).members.len(), 2);
}
