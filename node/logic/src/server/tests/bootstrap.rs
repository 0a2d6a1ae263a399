//! Creating a cluster, from nothing and from a backup.

use super::rig::{BEGIN, Rig, SECOND, address, node_id};
use crate::config::NodeID;
use crate::fsm::snapshot::describe;
use crate::proto::frame::{Code, Kind};
use crate::proto::log::directory_id;
use crate::proto::message::{AdminRequest, BootstrapRequest, Chunk};
use crate::server::io::Action;

fn is_empty(rig: &Rig, host: usize) -> bool {
    rig.server(host).metadata.cluster().is_none() && rig.server(host).raft().term == 0
}

fn request(cluster: u64) -> AdminRequest {
    AdminRequest::Bootstrap(BootstrapRequest::new(cluster))
}

fn only(host: usize, request: BootstrapRequest) -> BootstrapRequest {
    BootstrapRequest { nodes: Some([(node_id(host), address(host))].into()), ..request }
}

/// A backup whose sum is 7.
fn backup() -> Vec<u8> {
    let mut rig = Rig::cluster(1);
    rig.write(1, 7);
    rig.backup(1)
}

#[test]
fn empty_nodes_wait_and_say_for_what() {
    for nodes in [1, 3] {
        let mut rig = Rig::empty_with(nodes, |config| config.auto_joins = true);
        rig.advance(60 * SECOND);
        for host in 1..=nodes {
            assert!(is_empty(&rig, host));
            assert!(rig.status(host).health().unwrap_err().contains("`bootstrap`"));
        }
    }
}

#[test]
fn any_node_can_be_the_founder_and_answers_when_all_have_the_data() {
    let mut rig = Rig::empty(3);
    rig.host(3).hold(|action| matches!(action, Action::Apply(_)));
    for _ in 0..20 {
        assert_ne!(rig.admin_once(2, &request(1)).code, Code::Done);
        rig.advance(SECOND / 10);
    }
    rig.host(3).release();
    assert_eq!(rig.admin(2, &request(1)).code, Code::Done);
    assert_eq!(rig.status(2).voters(), [1, 2, 3].map(NodeID));
    assert_eq!(rig.write(3, 1), 1);
}

#[test]
fn a_member_that_has_lost_its_disk_cannot_be_bootstrapped_before_its_peers_have_dialed_it() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    rig.advance(10 * SECOND);
    rig.host(3).config.nodes = [(NodeID(3), address(3))].into();
    rig.wipe(3);
    assert_eq!(rig.admin(3, &request(2)).code, Code::Refused);
    assert!(is_empty(&rig, 3));
}

#[test]
fn a_node_that_is_down_fails_the_bootstrap_after_a_grace_period() {
    let mut rig = Rig::empty(3);
    rig.crash(3);
    assert_eq!(rig.admin_once(1, &request(1)).code, Code::Blocked);
    assert_eq!(rig.admin(1, &request(1)).code, Code::Unavailable);
    rig.start(3);
    rig.advance(10 * SECOND);
    assert!((1..=3).all(|host| is_empty(&rig, host)), "the request does not linger");
}

#[test]
fn a_cluster_cannot_be_bootstrapped_again_not_even_through_an_empty_node() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 7);
    assert_eq!(rig.admin(1, &request(2)).code, Code::Refused);
    // Nobody dials this node, so it can only find out by asking the others.
    rig.add_host(4, 4, &[(1, 1), (4, 4)]);
    rig.start(4);
    assert_eq!(rig.admin(4, &request(2)).code, Code::Refused);
    assert!(is_empty(&rig, 4));
    assert_eq!(rig.read(2), 7);
}

#[test]
fn a_member_that_lost_its_disk_cannot_be_bootstrapped_on_its_own() {
    let mut rig = Rig::cluster(3);
    let backup = rig.backup(1);
    rig.wipe(3);
    rig.advance(2 * SECOND);
    assert!(rig.status(3).health().unwrap_err().contains("`add 3=host3`"));
    assert_eq!(rig.bootstrap(3, &only(3, BootstrapRequest::new(2))).code, Code::Refused);
    let restore = only(3, rig.upload(3, &backup));
    assert_eq!(rig.bootstrap(3, &restore).code, Code::Refused, "the cluster still has a leader");

    rig.crash(2);
    rig.until(|rig| rig.status(1).leader.is_none());
    assert!(rig.status(3).health().unwrap_err().contains("`recover`"));
    assert_eq!(rig.bootstrap(3, &only(3, BootstrapRequest::new(2))).code, Code::Refused);
    assert_eq!(rig.bootstrap(3, &restore).code, Code::Done);
}

#[test]
fn a_wrong_list_is_refused() {
    let mut rig = Rig::empty(3);
    let lists = [
        vec![(2, address(2)), (3, address(3))],
        vec![(1, address(1)), (2, address(3))],
        vec![(1, "x".repeat(300))],
        (1..20).map(|node| (node, address(10 + node))).collect(),
    ];
    for list in lists {
        let request = BootstrapRequest {
            nodes: Some(list.into_iter().map(|(id, address)| (node_id(id), address)).collect()),
            ..BootstrapRequest::new(1)
        };
        assert_eq!(rig.bootstrap(1, &request).code, Code::Refused, "{request:?}");
    }
    assert!((1..=3).all(|host| is_empty(&rig, host)));
}

#[test]
fn a_node_that_has_another_address_for_itself_is_refused() {
    let mut rig = Rig::empty(2);
    rig.aliases.extend([(11, 1), (12, 2)]);
    for list in [[(1, 11), (2, 2)], [(1, 1), (2, 12)]] {
        let nodes = Some(list.map(|(node, host)| (node_id(node), address(host))).into());
        let request = BootstrapRequest { nodes, ..BootstrapRequest::new(1) };
        assert_eq!(rig.bootstrap(1, &request).code, Code::Refused);
    }
}

#[test]
fn two_nodes_with_one_replica_id_are_refused() {
    let mut rig = Rig::empty(2);
    let replica = rig.server(1).raft().id;
    rig.crash(2);
    rig.host(2).disk.stored.metadata.as_mut().unwrap().identity.directory =
        directory_id(replica, &address(2));
    rig.start(2);
    assert_eq!(rig.admin(1, &request(1)).code, Code::Refused);
}

#[test]
fn two_nodes_that_are_asked_at_once_found_one_cluster() {
    let mut rig = Rig::empty(3);
    // Neither learns of the other's flag until both have been asked several times. The handshakes
    // that they already have say that everybody is empty.
    rig.hold_frames(|from, to, frame| from != 0 && to != 0 && frame.kind == Kind::Handshake);
    for _ in 0..3 {
        assert_eq!(rig.admin_once(1, &request(1)).code, Code::Blocked);
        assert_eq!(rig.admin_once(2, &request(2)).code, Code::Blocked);
    }
    rig.release_frames();
    assert_eq!(rig.admin_once(1, &request(1)).code, Code::Blocked, "node 2 has its flag up");
    assert_eq!(rig.admin_once(2, &request(2)).code, Code::Blocked, "node 2 gives way");
    assert_eq!(rig.admin_once(1, &request(1)).code, Code::InProgress);
    assert_eq!(rig.admin(1, &request(1)).code, Code::Done);
    assert_eq!(rig.admin(2, &request(2)).code, Code::Refused);
}

#[test]
fn a_founder_that_crashed_halfway_keeps_others_from_founding() {
    let mut rig = Rig::empty(2);
    rig.host(2).hold(|action| matches!(action, Action::PersistMetadata(_)));
    rig.until(|rig| rig.admin_once(2, &request(2)).code == Code::InProgress);
    // Its log has the first entry, but its metadata, and so its handshake, has no cluster yet.
    for _ in 0..20 {
        assert_eq!(rig.admin_once(1, &request(1)).code, Code::Blocked);
        rig.advance(SECOND / 5);
    }
    rig.restart(2);
    rig.until(|rig| rig.is_ready(1) && rig.is_ready(2));
}

#[test]
fn an_abandoned_request_does_not_block_another_node() {
    let mut rig = Rig::empty(3);
    assert_eq!(rig.admin_once(1, &request(1)).code, Code::Blocked);
    assert_eq!(rig.admin(2, &request(2)).code, Code::Done);
}

#[test]
fn with_the_setting_for_development_the_nodes_bootstrap_themselves_once() {
    let mut rig = Rig::empty_with(3, |config| config.bootstraps = true);
    rig.until(|rig| (1..=3).all(|host| rig.is_ready(host)));
    rig.write(1, 7);
    rig.wipe(1);
    rig.wipe(2);
    rig.advance(20 * SECOND);
    assert!(is_empty(&rig, 1) && is_empty(&rig, 2));
}

#[test]
fn an_empty_node_joins_no_cluster_of_another_name() {
    let mut rig = Rig::empty(2);
    rig.crash(2);
    rig.host(2).config.cluster = "other".into();
    rig.wipe(2);
    assert_eq!(rig.admin(1, &request(1)).code, Code::Refused);
}

#[test]
fn a_backup_is_needed_in_one_place_and_takes_no_write_before_a_quorum_has_it() {
    let mut rig = Rig::empty(3);
    let restore = rig.upload(2, &backup());
    for host in [1, 3] {
        rig.host(host).hold(|action| matches!(action, Action::StoreChunk { .. }));
    }
    let request = AdminRequest::Bootstrap(restore.clone());
    rig.until(|rig| rig.admin_once(2, &request).code == Code::InProgress);
    rig.advance(5 * SECOND);
    assert!(rig.leads(2));
    assert_eq!(rig.status(2).committed, 1);

    rig.host(1).release();
    rig.host(3).release();
    assert_eq!(rig.bootstrap(2, &restore).code, Code::Done);
    assert_eq!(rig.write(1, 1), 8);
    assert!(rig.status(1).term as u64 >= BEGIN / 1_000_000, "terms are fencing tokens");
    // The file is the first snapshot now, so it must outlive the timeout of an unused upload.
    rig.advance(40 * SECOND);
    rig.restart(2);
    rig.until(|rig| rig.is_ready(2));
    assert_eq!(rig.read(2), 8);
}

#[test]
fn a_backup_that_is_corrupt_missing_or_too_new_founds_nothing() {
    let mut rig = Rig::empty(1);
    let mut bytes = backup();
    let backup = describe(&mut &bytes[..]).unwrap().backup();
    let restore = BootstrapRequest { backup: Some(backup.clone()), ..BootstrapRequest::new(2) };
    assert_eq!(rig.bootstrap(1, &restore).code, Code::Refused);

    let mut too_new = rig.upload(1, &bytes);
    too_new.backup.as_mut().unwrap().version += 1;
    assert_eq!(rig.bootstrap(1, &too_new).code, Code::Refused);
    rig.advance(40 * SECOND);
    assert!(rig.host(1).disk.files.is_empty(), "the unused upload is deleted");

    bytes[40] ^= 1;
    let sent = rig.ask(1, Kind::Upload, &Chunk { file: backup.file, bytes: &bytes });
    assert_eq!(rig.wait(sent).code, Code::Refused);
    assert_eq!(rig.bootstrap(1, &restore).code, Code::Refused);
    assert!(is_empty(&rig, 1));
}

#[test]
fn a_node_takes_one_upload_at_a_time_and_only_while_it_is_empty() {
    let bytes = backup();
    let file = describe(&mut &bytes[..]).unwrap().backup().file;
    let chunk = Chunk { file: file.clone(), bytes: &bytes[..10] };
    let mut rig = Rig::empty(1);
    let mut misnamed = chunk.clone();
    misnamed.file.name = "backup".into();
    let sent = rig.ask(1, Kind::Upload, &misnamed);
    assert_eq!(rig.wait(sent).code, Code::Invalid);

    rig.host(1).hold(|action| matches!(action, Action::StoreChunk { .. }));
    let first = rig.ask(1, Kind::Upload, &chunk);
    let early = rig.request(first.client, Kind::Upload, &chunk);
    assert_eq!(rig.wait(early).code, Code::Refused, "the disk still has the first chunk");
    rig.host(1).release();
    assert_eq!(rig.wait(first).body, [10]);
    let other = rig.ask(1, Kind::Upload, &chunk);
    assert_eq!(rig.wait(other).code, Code::Refused, "the first client is still connected");
    rig.close(first.client);
    let resumed = rig.ask(1, Kind::Upload, &Chunk { file, bytes: &[] });
    assert_eq!(rig.wait(resumed).body, [10]);

    assert_eq!(rig.admin(1, &request(1)).code, Code::Done);
    let late = rig.request(resumed.client, Kind::Upload, &chunk);
    assert_eq!(rig.wait(late).code, Code::Refused);
}

#[test]
fn a_second_bootstrap_is_not_told_that_the_cluster_exists_before_that_is_durable() {
    let mut rig = Rig::empty(1);
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(_)));
    let [first, second] = [1, 2].map(|id| AdminRequest::Bootstrap(BootstrapRequest::new(id)));
    rig.until(|rig| rig.admin_once(1, &first).code == Code::InProgress);
    assert_eq!(rig.admin_once(1, &second).code, Code::Blocked);
    rig.host(1).release();
    assert_eq!(rig.admin(1, &second).code, Code::Refused);
}

#[test]
fn a_node_that_bootstraps_by_itself_waits_for_nodes_that_start_much_later() {
    let mut rig = Rig::empty(3);
    rig.crash(2);
    rig.crash(3);
    rig.host(1).config.bootstraps = true;
    rig.restart(1);
    rig.advance(10 * SECOND);
    rig.start(2);
    rig.start(3);
    rig.until(|rig| (1..=3).all(|host| rig.is_ready(host)));
}

#[test]
fn founders_must_have_the_same_migrations() {
    let mut rig = Rig::empty(2);
    rig.host(2).program.capabilities.insert("cluster version 1 (checksum 2)".into());
    rig.restart(2);
    rig.advance(3 * SECOND);
    assert_eq!(rig.admin(1, &request(1)).code, Code::Refused);
    assert!(is_empty(&rig, 1));
}

#[test]
fn a_new_cluster_accepts_writes_although_a_founder_has_gone_down() {
    let mut rig = Rig::empty(3);
    rig.host(1).hold(|action| matches!(action, Action::Apply(_)));
    rig.until(|rig| {
        rig.admin_once(1, &request(1));
        rig.leads(1)
    });
    rig.crash(3);
    rig.settle();
    rig.host(1).release();
    rig.until(|rig| rig.is_ready(1));
    assert_eq!(rig.write(1, 1), 1);
}
