//! Clusters in which this release runs beside another one.
//!
//! The next release does not exist yet, so we play its part by rewriting the frames that a machine
//! sends, in all the ways that `node/docs/internals/formats.md` allows.

use super::rig::{Rig, SECOND};
use crate::codec::encoding::{decode_with_names, encode, encoded_with_names};
use crate::error::ErrorKind;
use crate::proto::frame::{Code, Frame, Kind, write_frame};
use crate::proto::handshake::{Handshake, VERSIONS, Versions};
use crate::proto::log::{Batch, Command, RaftMessage};
use crate::proto::message::{AdminRequest, BootstrapRequest};
use crate::proto::status::NodeStatus;
use crate::server::io::Action;
use crate::server::io::Requester;
use little_raft::Body;
use ron::Value;
use serde::de::IgnoredAny;
use std::sync::Arc;

const NEXT: Versions = Versions { oldest: VERSIONS.newest, newest: VERSIONS.newest + 1 };
/// A field that the next release appends to a postcard value: `Some("eu")`.
const APPENDED_FIELD: &[u8] = b"\x01\x02eu";

fn next_protocol() -> String {
    format!("protocol version {}", NEXT.newest)
}

/// Calls `edit` with the fields of every struct in a value, however deeply it is nested.
fn edit_structs(value: &mut Value, edit: fn(&mut ron::Map)) {
    let Value::Map(map) = value else { return };
    for value in map.values_mut() {
        edit_structs(value, edit);
    }
    // The other maps have numbers as their keys, or the name of a variant.
    let is_field =
        |key: &Value| matches!(key, Value::String(it) if it.starts_with(char::is_lowercase));
    if map.keys().any(is_field) {
        edit(map);
    }
}

fn with_edited_structs(bytes: &[u8], edit: fn(&mut ron::Map)) -> Vec<u8> {
    let mut value: Value = decode_with_names(bytes).unwrap();
    edit_structs(&mut value, edit);
    encoded_with_names(&value)
}

fn add_field(fields: &mut ron::Map) {
    fields.insert("zones", Value::Seq(vec!["eu".into()]));
}

fn with_body(frame: Frame<'_>, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_frame(&mut bytes, frame.kind, frame.tag, |to| to.extend(body));
    bytes
}

fn edited_handshake(frame: Frame<'_>, versions: Versions, edit: fn(&mut ron::Map)) -> Vec<u8> {
    let (_, handshake): (Versions, _) = postcard::take_from_bytes(frame.body).unwrap();
    let mut body = Vec::new();
    encode(&versions, &mut body);
    body.extend(with_edited_structs(handshake, edit));
    with_body(frame, &body)
}

/// The frame as the next release sends it, with a new field wherever one is allowed.
fn as_next_release(frame: Frame<'_>) -> Option<Vec<u8>> {
    match frame.kind {
        Kind::Handshake => Some(edited_handshake(frame, NEXT, add_field)),
        Kind::Command | Kind::Result => None,
        Kind::Reply if Requester::of(frame.tag) != Requester::Reads => None,
        _ => Some(with_body(frame, &[frame.body, APPENDED_FIELD].concat())),
    }
}

/// Upgrades the machine `host`, after all those with lower numbers. That includes the clients,
/// which are machine 0.
fn upgrade(rig: &mut Rig, host: usize) {
    rig.rewrite =
        Box::new(move |from, frame| if from <= host { as_next_release(frame) } else { None });
    rig.host(host).program.capabilities.insert(next_protocol());
    rig.restart(host);
    rig.until(|rig| (1..=3).all(|host| rig.is_ready(host)));
}

fn make_leader(rig: &mut Rig, host: usize) {
    let to = rig.status(host).id;
    assert_eq!(rig.admin(host, &AdminRequest::Transfer { to }).code, Code::Done);
    rig.advance(3 * SECOND);
}

fn has_enabled_next(rig: &mut Rig, host: usize) -> bool {
    has_enabled(rig, host, &next_protocol())
}

/// Whether the log of this machine has an entry that enables `capability`.
fn has_enabled(rig: &mut Rig, host: usize, capability: &str) -> bool {
    let entries = &rig.host(host).disk.stored.log.as_ref().unwrap().entries;
    let batches = entries.iter().flat_map(|entry| entry.transitions.iter());
    batches.flat_map(Batch::commands).any(|bytes| match Command::read(bytes).unwrap() {
        (Command::Enable { capabilities }, _) => capabilities.contains(&capability),
        _ => false,
    })
}

#[test]
fn a_cluster_serves_throughout_an_upgrade_to_a_release_with_more_fields() {
    let mut rig = Rig::cluster(3);
    let mut sum = 0;
    for upgraded in 1..=3 {
        upgrade(&mut rig, upgraded);
        for leader in 1..=3 {
            make_leader(&mut rig, leader);
            for host in 1..=3 {
                sum += 1;
                assert_eq!(rig.write(host, 1), sum);
                assert_eq!(rig.read(host % 3 + 1), sum);
            }
            assert_eq!(has_enabled_next(&mut rig, leader), upgraded == 3);
        }
    }
}

#[test]
fn a_node_can_be_rolled_back_until_the_last_one_is_upgraded() {
    let mut rig = Rig::cluster(3);
    upgrade(&mut rig, 1);
    upgrade(&mut rig, 2);
    make_leader(&mut rig, 1);
    rig.write(1, 1);
    rig.host(2).program.capabilities.remove(&next_protocol());
    rig.restart(2);
    rig.until(|rig| rig.is_ready(2));
    assert_eq!(rig.read(2), 1);

    upgrade(&mut rig, 2);
    upgrade(&mut rig, 3);
    rig.until(|rig| has_enabled_next(rig, 2));
    rig.host(2).program.capabilities.remove(&next_protocol());
    rig.restart(2);
    rig.until(|rig| !rig.runs(2));
    assert_eq!(rig.host(2).error.as_ref().unwrap().kind(), ErrorKind::IncompatibleProgram);
}

#[test]
fn a_field_that_an_older_release_lacks_is_none() {
    let mut rig = Rig::cluster(3);
    rig.rewrite = Box::new(|from, frame| {
        let remove_engine = |fields: &mut ron::Map| drop(fields.remove(&"engine".into()));
        let is_old = from == 3 && frame.kind == Kind::Handshake;
        is_old.then(|| edited_handshake(frame, VERSIONS, remove_engine))
    });
    for host in [2, 3] {
        rig.host(host).program.engine = Some("steam");
        rig.restart(host);
        rig.until(|rig| rig.is_ready(host));
    }
    make_leader(&mut rig, 1);
    let engine_of = |host| {
        let replica = rig.server(host).raft().id;
        rig.server(1).peers.info(replica).unwrap().engine.clone()
    };
    assert_eq!([2, 3].map(engine_of), [Some("steam".into()), None]);
    assert_eq!(rig.write(3, 1), 1);
}

#[test]
fn a_client_reads_a_status_with_more_fields() {
    let mut rig = Rig::cluster(2);
    let sent = rig.ask(1, Kind::Status, &None::<u64>);
    let status = rig.wait(sent).body;
    let longer = with_edited_structs(&status, add_field);
    assert!(longer.len() > status.len());
    assert_eq!(&decode_with_names::<NodeStatus>(&longer).unwrap(), rig.status(1));
}

#[test]
fn a_handshake_needs_one_version_in_common() {
    let Versions { oldest, newest } = VERSIONS;
    for (versions, is_accepted) in [
        (Versions { oldest: 0, newest: oldest - 1 }, false),
        (Versions { oldest: 0, newest: oldest }, true),
        (Versions { oldest: newest, newest: newest + 5 }, true),
        (Versions { oldest: newest + 1, newest: newest + 5 }, false),
    ] {
        let mut body = Vec::new();
        encode(&versions, &mut body);
        body.extend(encoded_with_names(&Handshake::Client));
        let frame = Frame { kind: Kind::Handshake, tag: 0, body: &body };
        assert_eq!(Handshake::read(frame).is_ok(), is_accepted, "{versions:?}");
    }
}

#[test]
fn an_unknown_field_cannot_be_nested_without_limit() {
    let can_skip = |levels| {
        let nested_lists = [vec![0x91; levels], vec![0]].concat();
        decode_with_names::<IgnoredAny>(&nested_lists).is_ok()
    };
    assert!(can_skip(20));
    assert!(!can_skip(100));
}

/// A command of a kind that we don't know, and one with a field that we don't know.
fn unknown_commands() -> [Vec<u8>; 2] {
    [vec![99, 0], [&Command::Open.to_bytes(0), APPENDED_FIELD].concat()]
}

#[test]
fn a_leader_refuses_a_request_that_only_the_forwarding_node_understands() {
    let [unknown_kind, unknown_field] = unknown_commands();
    for (kind, body) in
        [(Kind::Command, unknown_kind), (Kind::Command, unknown_field), (Kind::Admin, vec![99])]
    {
        let mut rig = Rig::cluster(2);
        rig.rewrite = Box::new(move |from, frame| {
            (from == 2 && frame.kind == kind).then(|| with_body(frame, &body))
        });
        let sent = match kind {
            Kind::Command => rig.ask(2, kind, &Command::Open),
            _ => rig.ask(2, kind, &AdminRequest::ResetTime),
        };
        assert_eq!(rig.wait(sent).code, Code::Invalid);
        assert_eq!(rig.write(1, 1), 1);
    }
}

/// Replaces the commands of each entry in an Append.
fn with_command(frame: Frame<'_>, command: &[u8]) -> Option<Vec<u8>> {
    let mut message: RaftMessage = frame.decode().ok()?;
    let Body::Append { entries, .. } = &mut message.body else { return None };
    let mut commands = Vec::new();
    Batch::push(&mut commands, command);
    for entry in entries {
        let batch = Batch { commands: commands.clone().into(), ..Batch::default() };
        entry.transitions = Arc::new(vec![batch]);
    }
    let mut body = Vec::new();
    encode(&message, &mut body);
    Some(with_body(frame, &body))
}

#[test]
fn a_committed_command_that_a_node_does_not_fully_understand_stops_it() {
    for command in unknown_commands() {
        let mut rig = Rig::cluster(2);
        rig.rewrite = Box::new(move |_, frame| match frame.kind {
            Kind::Raft => with_command(frame, &command),
            _ => None,
        });
        rig.open_session(1);
        rig.until(|rig| !rig.runs(2));
        assert_eq!(rig.host(2).error.as_ref().unwrap().kind(), ErrorKind::IncompatibleProgram);
    }
}

#[test]
fn a_call_is_refused_if_it_would_stop_a_quorum_that_was_rolled_back() {
    let mut rig = Rig::cluster(3);
    for (host, code) in [(2, Code::Done), (3, Code::Refused)] {
        rig.host(host).program.capabilities.remove("add");
        rig.restart(host);
        rig.advance(3 * SECOND);
        let session = rig.open_session(1);
        let write = rig.begin_write(1, session, 1);
        assert_eq!(rig.wait(write).code, code);
    }
}

#[test]
fn no_method_is_enabled_while_the_members_disagree_about_a_migration() {
    let mut rig = Rig::cluster(3);
    for host in 1..=3 {
        let version = format!("cluster version 2 (checksum {host})");
        rig.host(host).program.capabilities.extend([version, "subtract".into()]);
        rig.restart(host);
    }
    rig.advance(5 * SECOND);
    make_leader(&mut rig, 1);
    assert!(!has_enabled(&mut rig, 1, "subtract"));
}

#[test]
fn what_the_founders_had_does_not_count_once_they_have_been_rolled_back() {
    let mut rig = Rig::empty(3);
    for host in 1..=3 {
        rig.host(host).program.capabilities.insert("subtract".into());
        rig.host(host).config.timeouts.stuck = 60 * SECOND;
        rig.restart(host);
        // Without its applier, a leader enables nothing.
        rig.host(host).hold(|action| matches!(action, Action::Apply(_)));
    }
    for _ in 0..50 {
        rig.admin_once(1, &AdminRequest::Bootstrap(BootstrapRequest::new(1)));
        rig.advance(SECOND / 10);
    }
    rig.host(3).program.capabilities.remove("subtract");
    rig.restart(3);
    rig.advance(3 * SECOND);
    rig.host(1).release();
    rig.advance(3 * SECOND);
    rig.crash(3);
    rig.advance(3 * SECOND);
    assert!(has_enabled(&mut rig, 1, "add") && !has_enabled(&mut rig, 1, "subtract"));
}
