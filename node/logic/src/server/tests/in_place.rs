//! `bootstrap --in-place`.

use super::copies::{stopped_cluster, until_ready};
use super::members::{add, add_learner};
use super::moves::{assert_notice, log, start_copies};
use super::rig::{BEGIN, Rig, SECOND, address, node_id};
use super::snapshots::small_log;
use crate::config::NodeID;
use crate::fsm::snapshot::describe;
use crate::proto::frame::{Code, Kind};
use crate::proto::message::{AdminRequest, BootstrapRequest, Consistency};
use crate::server::io::Action;

/// Asks for the cluster 2 on these machines.
fn in_place(hosts: &[usize]) -> AdminRequest {
    let nodes = Some(hosts.iter().map(|host| (node_id(host % 10), address(*host))).collect());
    AdminRequest::Bootstrap(BootstrapRequest { nodes, in_place: true, ..BootstrapRequest::new(2) })
}

fn cluster_of(rig: &Rig, host: usize) -> Option<u64> {
    rig.server(host).metadata.identity().cluster
}

/// Repeats the request until machine 11, the founder, has begun to write.
fn begin(rig: &mut Rig, hosts: &[usize]) {
    rig.until(|rig| rig.admin_once(11, &in_place(hosts)).code == Code::InProgress);
}

/// A stopped cluster whose sum is 2, which only nodes 2 and 3 know.
fn cluster_with_first_node_behind() -> Rig {
    let mut rig = stopped_cluster();
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3]);
    rig.advance(SECOND);
    rig.crash(1);
    rig.until(|rig| rig.leads(2) || rig.leads(3));
    assert_eq!(rig.write(2, 1), 2);
    rig.crash(2);
    rig.crash(3);
    rig
}

#[test]
fn the_only_voter_comes_back_as_a_successor_of_its_cluster() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.compact_all_so_far();
    let sum = rig.write(1, 1);
    rig.crash(1);
    start_copies(&mut rig, &[1]);
    assert_eq!(rig.admin(11, &in_place(&[11])).code, Code::Done);
    assert_eq!(rig.write(11, 1), sum + 1);
    assert!(rig.status(11).term as u64 >= BEGIN / 1_000_000, "terms are fencing tokens");
    rig.restart(11);
    until_ready(&mut rig, &[11]);
    assert_eq!(rig.read(11), sum + 1);
    assert_eq!(rig.status(11).lineage.predecessors, [1]);
    assert_eq!(describe(&mut &rig.backup(11)[..]).unwrap().backup().clusters, [1, 2]);
}

#[test]
fn the_most_up_to_date_log_is_kept_whichever_node_is_asked() {
    let mut rig = cluster_with_first_node_behind();
    start_copies(&mut rig, &[1, 2, 3]);
    let request = BootstrapRequest { in_place: true, ..BootstrapRequest::new(2) };
    assert_eq!(rig.bootstrap(11, &request).code, Code::Done);
    until_ready(&mut rig, &[11, 12, 13]);
    assert_eq!(rig.read(11), 2);
    let again = BootstrapRequest { cluster: 3, ..request };
    let reply = rig.bootstrap(11, &again);
    assert_eq!(reply.code, Code::Refused);
    assert!(!String::from_utf8_lossy(&reply.body).contains("`add`"), "no node has to be added");
}

#[test]
fn a_member_that_stayed_names_the_command_and_takes_part_and_old_machines_give_way() {
    let mut rig = stopped_cluster();
    start_copies(&mut rig, &[1, 2]);
    rig.start(3);
    rig.advance(SECOND);
    assert_notice(&rig, 3, "`bootstrap --in-place`");
    assert_eq!(rig.admin(3, &in_place(&[11, 12, 3])).code, Code::Done);
    until_ready(&mut rig, &[11, 12, 3]);
    rig.start(1);
    rig.start(2);
    rig.advance(5 * SECOND);
    assert_notice(&rig, 1, "newer cluster");
    assert_eq!(rig.write(3, 1), 2);
}

#[test]
fn members_keep_their_roles_and_a_lost_directory_keeps_its_seat() {
    for is_listed in [false, true] {
        let mut rig = Rig::cluster(4);
        assert_eq!(rig.admin(1, &add_learner(4)).code, Code::Done);
        rig.write(1, 1);
        (1..=4).for_each(|host| rig.crash(host));
        start_copies(&mut rig, &[1, 2, 3, 4]);
        rig.wipe(13);
        let listed: &[usize] = if is_listed { &[11, 12, 13, 14] } else { &[11, 12, 14] };
        assert_eq!(rig.admin(11, &in_place(listed)).code, Code::Done);
        until_ready(&mut rig, &[11, 12, 14]);
        assert_eq!(rig.status(11).voters(), [1, 2, 3].map(NodeID));
        assert_eq!(cluster_of(&rig, 13), None);
        assert_eq!(rig.admin(11, &add(3, 13)).code, Code::Done);
    }
}

#[test]
fn it_is_refused_without_the_directories_of_a_quorum() {
    let mut rig = cluster_with_first_node_behind();
    start_copies(&mut rig, &[1, 2]);
    rig.wipe(12);
    let before = log(&mut rig, 11);
    for listed in [&[11][..], &[11, 12]] {
        assert_eq!(rig.admin(11, &in_place(listed)).code, Code::Refused);
    }
    assert_eq!(rig.admin(11, &in_place(&[11, 12, 13])).code, Code::Unavailable);
    assert_eq!(log(&mut rig, 11), before);
}

#[test]
fn a_directory_that_has_missed_an_earlier_bootstrap_does_not_count() {
    let mut rig = stopped_cluster();
    start_copies(&mut rig, &[1, 2]);
    assert_eq!(rig.admin(11, &in_place(&[11, 12])).code, Code::Done);
    until_ready(&mut rig, &[11, 12]);
    rig.crash(12);
    rig.start(3);
    rig.advance(5 * SECOND);
    let nodes = Some([(NodeID(1), address(11)), (NodeID(3), address(3))].into());
    let again = BootstrapRequest { nodes, in_place: true, ..BootstrapRequest::new(3) };
    assert_eq!(rig.bootstrap(11, &again).code, Code::Refused);
    assert_eq!(cluster_of(&rig, 11), Some(2));
}

#[test]
fn a_learner_that_is_ahead_of_the_founder_stays_out() {
    let mut rig = Rig::cluster(2);
    assert_eq!(rig.admin(1, &add_learner(2)).code, Code::Done);
    rig.write(1, 1);
    let image = rig.host(1).disk.clone();
    rig.write(1, 1);
    rig.advance(SECOND);
    rig.crash(1);
    rig.crash(2);
    rig.host(1).disk = image;
    start_copies(&mut rig, &[1, 2]);
    assert_eq!(rig.admin(11, &in_place(&[11, 12])).code, Code::Done);
    rig.advance(5 * SECOND);
    assert_eq!(rig.read(11), 1);
    assert_eq!(cluster_of(&rig, 12), Some(1));
}

#[test]
fn it_is_refused_while_the_old_cluster_has_a_leader_or_is_about_to_elect_one() {
    for has_leader in [true, false] {
        let mut rig = stopped_cluster();
        rig.hold_frames(move |_, _, frame| !has_leader && frame.kind == Kind::Raft);
        start_copies(&mut rig, &[1]);
        rig.start(2);
        rig.start(3);
        rig.advance(2 * SECOND);
        assert_eq!(rig.admin(11, &in_place(&[11, 2])).code, Code::Refused);
    }
}

#[test]
fn a_copy_of_the_only_voter_is_refused_while_its_original_runs() {
    let mut rig = Rig::cluster(1);
    rig.hold_frames(|from, to, _| from == 1 && to == 11);
    start_copies(&mut rig, &[1]);
    for _ in 0..10 {
        assert_eq!(rig.admin_once(11, &in_place(&[11])).code, Code::Blocked);
    }
    rig.release_frames();
    assert_eq!(rig.admin(11, &in_place(&[11])).code, Code::Refused);
}

#[test]
fn an_old_copy_is_refused_however_often_it_has_started() {
    let mut rig = stopped_cluster();
    let copy = rig.host(3).disk.clone();
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3]);
    rig.advance(SECOND);
    (1..=3).for_each(|host| rig.crash(host));
    let latest = std::mem::replace(&mut rig.host(3).disk, copy);
    start_copies(&mut rig, &[1, 3]);
    (0..100).for_each(|_| rig.restart(13));
    assert_eq!(rig.admin(11, &in_place(&[11, 13])).code, Code::Unavailable);

    rig.crash(13);
    rig.host(13).disk = latest;
    (0..100).for_each(|_| rig.restart(13));
    rig.advance(SECOND);
    assert_eq!(rig.admin(11, &in_place(&[11, 13])).code, Code::Done);
}

#[test]
fn a_copy_that_has_been_found_out_is_refused_without_a_witness() {
    let mut rig = stopped_cluster();
    let copy = rig.host(3).disk.clone();
    rig.start(2);
    rig.start(3);
    until_ready(&mut rig, &[2, 3]);
    rig.crash(3);
    rig.host(3).disk = copy;
    rig.start(3);
    rig.until(|rig| !rig.runs(3));
    rig.crash(2);
    start_copies(&mut rig, &[1, 3]);
    assert_eq!(rig.admin(11, &in_place(&[11, 13])).code, Code::Unavailable);
}

#[test]
fn nodes_may_crash_between_any_two_steps() {
    let log: fn(&Action) -> bool = |action| matches!(action, Action::PersistLog(_));
    let metadata: fn(&Action) -> bool = |action| matches!(action, Action::PersistMetadata(_));
    for (host, step) in [(11, log), (11, metadata), (12, log), (12, metadata)] {
        let mut rig = stopped_cluster();
        start_copies(&mut rig, &[1, 2]);
        rig.advance(SECOND);
        rig.host(host).hold(step);
        begin(&mut rig, &[11, 12]);
        rig.advance(SECOND);
        assert_eq!(cluster_of(&rig, host), Some(1));
        rig.restart(11);
        rig.restart(12);
        assert_eq!(rig.admin(12, &in_place(&[11, 12])).code, Code::Done);
        assert_eq!(rig.write(12, 1), 2);
    }
}

#[test]
fn nodes_that_lack_the_founding_entry_elect_nobody_and_serve_nothing() {
    let mut rig = Rig::cluster(5);
    rig.advance(3 * SECOND);
    (1..=5).for_each(|host| rig.crash(host));
    start_copies(&mut rig, &[1, 2, 3]);
    rig.start(4);
    rig.start(5);
    rig.hold_frames(|from, _, frame| from == 11 && frame.kind == Kind::Raft);
    begin(&mut rig, &[11, 12, 13, 4, 5]);
    rig.advance(SECOND);
    rig.restart(4);
    assert!(rig.status(5).is_current, "it has applied all of its old log");
    let read = rig.begin_read(5, Consistency::Stale);
    rig.advance(5 * SECOND);
    for host in [12, 13, 4, 5] {
        assert_eq!((cluster_of(&rig, host), rig.status(host).leader), (Some(2), None));
    }
    assert_ne!(rig.wait(read).code, Code::Done);
    rig.release_frames();
    until_ready(&mut rig, &[11, 12, 13, 4, 5]);
}

#[test]
fn a_node_whose_log_has_grown_since_it_was_asked_stays_in_the_old_cluster() {
    let mut rig = stopped_cluster();
    start_copies(&mut rig, &[1]);
    rig.start(2);
    rig.advance(SECOND);
    rig.host(11).hold(|action| matches!(action, Action::PersistLog(_)));
    begin(&mut rig, &[11, 2]);
    rig.start(3);
    until_ready(&mut rig, &[2, 3]);
    assert_eq!(rig.write(2, 1), 2);
    rig.host(11).release();
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(11).leader, None);
    assert_eq!(rig.write(2, 1), 3);
}

#[test]
fn a_founder_that_never_got_a_quorum_stops_nobody_and_attracts_no_clients() {
    let mut rig = stopped_cluster();
    start_copies(&mut rig, &[2]);
    rig.start(1);
    rig.hold_frames(|from, _, frame| from == 1 && frame.kind == Kind::Raft);
    rig.host(12).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.until(|rig| rig.admin_once(1, &in_place(&[1, 12])).code == Code::InProgress);
    rig.advance(SECOND);
    rig.crash(12);
    assert_eq!(cluster_of(&rig, 1), Some(2));
    assert_eq!(rig.status(1).lineage.cluster, None);

    rig.start(2);
    rig.advance(2 * SECOND);
    rig.start(3);
    until_ready(&mut rig, &[2, 3]);
    assert_eq!(rig.write(3, 1), 2);
}

#[test]
fn it_is_refused_while_a_member_that_is_running_is_not_listed() {
    let mut rig = stopped_cluster();
    start_copies(&mut rig, &[1, 2]);
    rig.start(3);
    rig.advance(SECOND);
    assert_eq!(rig.admin(11, &in_place(&[11, 12])).code, Code::Refused);
    assert_eq!(rig.admin(11, &in_place(&[11, 12, 3])).code, Code::Done);
}

#[test]
fn an_old_copy_is_refused_if_only_an_old_machine_knows_better() {
    let mut rig = stopped_cluster();
    let copies = [1, 2, 3].map(|host| rig.host(host).disk.clone());
    (1..=3).for_each(|host| rig.start(host));
    until_ready(&mut rig, &[1, 2, 3]);
    rig.write(1, 1);
    rig.advance(SECOND);
    (1..=3).for_each(|host| rig.crash(host));
    let latest = rig.host(3).disk.clone();
    for (host, copy) in (1..=3).zip(copies) {
        rig.host(host).disk = copy;
    }
    start_copies(&mut rig, &[1, 2, 3]);
    rig.wipe(13);
    rig.host(3).disk = latest;
    rig.start(3);
    rig.advance(SECOND);
    assert_eq!(rig.admin(11, &in_place(&[11, 12, 13])).code, Code::Unavailable);
}

#[test]
fn a_node_that_was_being_removed_is_the_founder_if_nobody_else_can_win() {
    let mut rig = Rig::cluster(2);
    rig.write(1, 1);
    rig.host(1).hold(|action| {
        let Action::PersistLog(update) = action else { return false };
        let mut memberships = update.entries.iter().filter_map(|entry| entry.membership.as_ref());
        memberships.any(|it| it.all_voters().len() == 1)
    });
    rig.admin_once(1, &AdminRequest::Remove { node: NodeID(2) });
    rig.until(|rig| rig.server(2).raft().log.membership().all_voters().len() == 1);
    rig.crash(1);
    rig.crash(2);
    start_copies(&mut rig, &[1, 2]);
    assert_eq!(rig.admin(11, &in_place(&[11, 12])).code, Code::Done);
    rig.until(|rig| rig.leads(11));
    assert_eq!(rig.status(11).voters(), [NodeID(1)]);
    assert_eq!(rig.write(11, 1), 2);
}

#[test]
fn a_removed_node_need_not_be_listed_even_if_the_founder_has_lost_its_commit_position() {
    let mut rig = Rig::cluster(2);
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Done);
    let sum = rig.write(1, 1);
    rig.crash(1);
    rig.host(1).disk.stored.commit = Default::default();
    start_copies(&mut rig, &[1]);
    rig.advance(2 * SECOND);
    assert_eq!(rig.admin(11, &in_place(&[11])).code, Code::Done);
    assert_eq!(rig.read(11), sum);
}
