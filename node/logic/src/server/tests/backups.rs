//! Backups that clients fetch.

use super::rig::{Rig, SECOND, Sent};
use crate::fsm::snapshot::describe;
use crate::proto::frame::{Code, Kind};
use crate::proto::message::Fetch;
use crate::server::io::{Action, DiskUsage};

/// Has node 1 write a backup. Returns the request, and the name of the file.
fn begin(rig: &mut Rig) -> (Sent, String) {
    let sent = rig.ask(1, Kind::Backup, &false);
    let (name, _): (String, u64) = postcard::from_bytes(&rig.wait(sent).body).unwrap();
    (sent, name)
}

#[test]
fn a_backup_names_its_cluster_and_its_last_entry() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.advance(3 * SECOND);
    let header = describe(&mut &rig.backup(1)[..]).unwrap().header;
    assert_eq!(Some(header.cluster), rig.server(1).metadata.identity().cluster);
    assert_eq!(header.last, rig.server(1).raft().log.last());
}

#[test]
fn a_deposed_leader_writes_no_backup() {
    let mut rig = Rig::cluster(3);
    rig.isolate(1);
    let sent = rig.ask(1, Kind::Backup, &false);
    assert_ne!(rig.wait(sent).code, Code::Done);
}

#[test]
fn a_node_without_a_leader_only_writes_a_backup_if_the_client_accepts_that() {
    let mut rig = Rig::cluster(3);
    rig.isolate(1);
    rig.until(|rig| !rig.leads(1));
    for (needs_leader, code) in [(true, Code::Refused), (false, Code::Done)] {
        let sent = rig.ask(1, Kind::Backup, &needs_leader);
        assert_eq!(rig.wait(sent).code, code);
    }
}

#[test]
fn a_third_backup_is_refused_until_a_client_leaves() {
    let mut rig = Rig::cluster(1);
    let (first, name) = begin(&mut rig);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    rig.ask(1, Kind::Backup, &false);
    let third = rig.ask(1, Kind::Backup, &false);
    assert_eq!(rig.wait(third).code, Code::Refused);
    rig.host(1).release();
    rig.close(first.client);
    begin(&mut rig);
    rig.advance(SECOND / 10);
    assert!(!rig.file_names(1).contains(&name));
}

#[test]
fn a_backup_lives_for_as_long_as_its_client_fetches_it() {
    let mut rig = Rig::cluster(1);
    let (sent, name) = begin(&mut rig);
    for _ in 0..3 {
        rig.advance(20 * SECOND);
        let chunk = rig.request(sent.client, Kind::Fetch, &Fetch { name: &name, offset: 0 });
        assert_eq!(rig.wait(chunk).code, Code::Done);
    }
    rig.until(|rig| rig.file_names(1).is_empty());

    let (sent, _) = begin(&mut rig);
    rig.close(sent.client);
    rig.advance(SECOND / 10);
    assert!(rig.file_names(1).is_empty());
}

#[test]
fn a_client_can_only_fetch_its_own_backup_and_one_chunk_at_a_time() {
    let mut rig = Rig::cluster(1);
    let (sent, name) = begin(&mut rig);
    let fetch = Fetch { name: &name, offset: 0 };
    let stranger = rig.ask(1, Kind::Fetch, &fetch);
    assert_eq!(rig.wait(stranger).code, Code::Refused);

    rig.host(1).hold(|action| matches!(action, Action::ReadChunk { .. }));
    rig.request(sent.client, Kind::Fetch, &fetch);
    let second = rig.request(sent.client, Kind::Fetch, &fetch);
    assert_eq!(rig.wait(second).code, Code::Refused);
}

#[test]
fn a_backup_is_deleted_when_the_log_needs_its_space() {
    let mut rig = Rig::cluster(1);
    let (sent, name) = begin(&mut rig);
    rig.host(1).disk.usage = Some(DiskUsage { free: 200 << 20, size: 1 << 30, store: 0 });
    rig.advance(2 * SECOND);
    assert!(rig.file_names(1).is_empty());
    let chunk = rig.request(sent.client, Kind::Fetch, &Fetch { name: &name, offset: 0 });
    assert_eq!(rig.wait(chunk).code, Code::Refused);
}
