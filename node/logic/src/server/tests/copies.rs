//! Copies of data directories, restores, and old machines that boot again.

use super::members::add;
use super::rig::{Rig, SECOND, address};
use crate::config::NodeID;
use crate::error::ErrorKind;
use crate::proto::frame::Code;
use crate::proto::log::Incarnation;
use crate::proto::message::{AdminRequest, BootstrapRequest, Consistency};
use crate::server::io::Action;

/// A cluster of three whose sum is 1, with all nodes stopped.
pub(super) fn stopped_cluster() -> Rig {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.advance(SECOND);
    for host in 1..=3 {
        rig.crash(host);
    }
    rig
}

pub(super) fn until_ready(rig: &mut Rig, hosts: &[usize]) {
    rig.until(|rig| hosts.iter().all(|host| rig.is_ready(*host)));
}

pub(super) fn error_kind(rig: &mut Rig, host: usize) -> Option<ErrorKind> {
    rig.host(host).error.as_ref().map(|error| error.kind())
}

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
fn a_witness_ignores_a_copy_that_cannot_dial_it_and_so_keeps_running() {
    let mut rig = Rig::cluster(2);
    let replica = rig.server(2).raft().id;
    let copy = rig.host(2).disk.clone();
    rig.restart(2);
    until_ready(&mut rig, &[2]);
    rig.crash(2);
    rig.host(2).disk = copy;
    rig.aliases.insert(1, 99);
    rig.start(2);
    rig.advance(2 * SECOND);
    assert!(rig.runs(2) && rig.server(1).peers.info(replica).is_none());
    rig.aliases.clear();
    rig.until(|rig| !rig.runs(2));
}

#[test]
fn no_number_of_restarts_makes_a_node_look_like_a_copy() {
    let mut rig = Rig::cluster(3);
    // Node 2 sees none of them, and node 1 sees every tenth.
    rig.crash(2);
    for round in 0..200 {
        rig.restart(3);
        if round % 10 == 0 {
            rig.settle();
        }
    }
    rig.crash(1);
    rig.start(2);
    until_ready(&mut rig, &[2, 3]);
}

#[test]
fn no_number_of_restarts_at_any_address_hides_an_old_copy() {
    for spare in [3, 13] {
        let mut rig = Rig::cluster(3);
        let copy = rig.host(3).disk.clone();
        rig.restart(3);
        until_ready(&mut rig, &[3]);
        rig.crash(2);
        rig.write(1, 1);
        rig.crash(1);
        rig.crash(3);
        rig.host(3).disk = copy;
        rig.host(3).config.nodes.insert(NodeID(3), address(spare));
        for _ in 0..200 {
            rig.restart(3);
        }
        rig.host(3).config.nodes.insert(NodeID(3), address(3));
        rig.restart(3);
        rig.start(2);
        let term = rig.status(2).term;
        rig.advance(5 * SECOND);
        assert_eq!(error_kind(&mut rig, 3), Some(ErrorKind::StaleData));
        assert_eq!(rig.status(2).term, term, "the copy has helped with an election");
    }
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
fn a_node_that_has_talked_to_a_clone_of_the_whole_cluster_is_refused() {
    let mut rig = stopped_cluster();
    let disks = [1, 2].map(|host| rig.host(host).disk.clone());
    // In another network, with the same addresses.
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3]);
    (1..=3).for_each(|host| rig.crash(host));
    for (host, disk) in (1..).zip(disks) {
        rig.host(host).disk = disk;
        (0..20).for_each(|_| rig.restart(host));
    }
    until_ready(&mut rig, &[1, 2]);
    rig.host(3).config.nodes.insert(NodeID(3), address(13));
    rig.aliases.insert(13, 3);
    rig.start(3);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Unavailable);
    rig.advance(SECOND);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Unavailable);
    rig.wipe(3);
    assert_eq!(rig.admin(1, &add(3, 13)).code, Code::Done);
}

#[test]
fn a_cluster_survives_any_number_of_replacements() {
    let mut rig = Rig::cluster(3);
    rig.crash(1);
    // A handshake that names all of these is close to the limit.
    let metadata = rig.host(1).disk.stored.metadata.as_mut().unwrap();
    metadata.identity.peers.extend((0..1000).map(|former| (former, Incarnation::default())));
    rig.start(1);
    rig.restart(2);
    until_ready(&mut rig, &[1, 2, 3]);
    assert_eq!(rig.server(1).peers.own().identity.peers.len(), 2);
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

#[test]
fn a_backup_that_is_tested_on_a_former_member_does_not_supersede_the_cluster() {
    let mut rig = Rig::cluster(3);
    let backup = rig.backup(1);
    assert_eq!(rig.admin(2, &AdminRequest::Remove { node: NodeID(1) }).code, Code::Done);
    rig.advance(SECOND);
    restore_on_first(&mut rig, &backup);
    for host in [2, 3] {
        // With auto-join, a node dials its whole list while it has no leader.
        rig.host(host).config.auto_joins = true;
        rig.restart(host);
    }
    until_ready(&mut rig, &[2, 3]);
}

#[test]
fn a_backup_that_is_restored_under_another_name_does_not_supersede_the_cluster() {
    let mut rig = Rig::cluster(3);
    let backup = rig.backup(1);
    rig.crash(2);
    rig.crash(3);
    rig.host(1).config.cluster = "staging".into();
    restore_on_first(&mut rig, &backup);
    rig.start(2);
    rig.start(3);
    until_ready(&mut rig, &[2, 3]);
}

#[test]
fn a_node_does_not_start_with_the_log_of_another_cluster() {
    let mut rig = stopped_cluster();
    rig.host(1).disk.stored.metadata.as_mut().unwrap().identity.cluster = Some(99);
    rig.start(1);
    assert_eq!(error_kind(&mut rig, 1), Some(ErrorKind::Corrupt));
}
