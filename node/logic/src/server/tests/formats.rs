//! Pins the bytes of everything that nodes send and replicate.
//!
//! Postcard knows fields and variants only by their position, so it is easy to change a format by
//! accident, and no other test would notice as long as all its nodes run the same code. The samples
//! below give every field a different value, and must encode to what `messages.txt` has stored.
//! `node/docs/internals/formats.md` says what to do if that fails.

use super::rig::Counter;
use crate::codec::encoding::{encoded, encoded_with_names};
use crate::codec::values::{pack_untyped, value_digest};
use crate::config::NodeID;
use crate::fsm::machine::Machine;
use crate::fsm::program::Program;
use crate::proto::frame::{Code, Kind, write_value};
use crate::proto::handshake::{Handshake, Identity, Join, ListedBy, LogEnd, Metadata};
use crate::proto::handshake::{PeerInfo, ServerInfo};
use crate::proto::log::{
    Batch, Command, Digest, IdempotencyKey, Incarnation, Layout, RaftMessage, Roster,
};
use crate::proto::log::{RosterEntry, SessionCall, SnapshotFile, SnapshotHeader, replica_id};
use crate::proto::message::{AdminRequest, Backup, BootstrapRequest, Chunk, Consistency, Fetch};
use crate::proto::message::{PeerMessage, Query, ReadPoint};
use crate::proto::status::{
    CallSite, CatchUpStep, Lineage, Member, MemberState, NodeStatus, Progress,
};
use little_raft::{Body, Entry, LogId, Membership, Snapshot};
use little_raft_sans_io::founding_membership;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const STORED: &str = include_str!("../../../../../fixtures/0.3/messages.txt");

const DIGEST: Digest = Digest { index: 11, value: 12 };
const KEY: IdempotencyKey<'_> =
    IdempotencyKey { text: "key", ttl: 13, arguments: 14, must_be_known: false };
const CALL: SessionCall<'_> = SessionCall {
    session: 15,
    number: 16,
    answered: 10,
    method: "add",
    arguments: b"\x01\x91\x07",
};
const PROGRESS: Progress = Progress {
    done: 17,
    left: Some(18),
    rate: 19,
    time_left: Some(Duration::new(20, 21)),
    is_falling_behind: true,
};

/// The text of `messages.txt`, which has one line per sample, with its name and its bytes in hex.
#[derive(Default)]
struct Samples {
    text: String,
}

impl Samples {
    fn bytes(&mut self, name: &str, bytes: &[u8]) {
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        self.text += &format!("{name} {}\n", hex.concat());
    }

    fn values<V: Serialize>(&mut self, name: &str, values: impl IntoIterator<Item = V>) {
        for value in values {
            self.bytes(name, &encoded(&value));
        }
    }
}

const INCARNATION: Incarnation = Incarnation { counter: 34, token: 35 };

fn file() -> SnapshotFile {
    SnapshotFile { name: "file".into(), size: 22, checksum: 23 }
}

fn roster() -> Arc<Roster> {
    let entry = RosterEntry { node: NodeID(2), address: "host:1".into(), should_vote: true };
    Arc::new(Roster {
        cluster: 24,
        predecessors: vec![25],
        replicas: [(26, entry)].into(),
        capabilities: ["add".into()].into(),
        time_epoch: 28,
    })
}

fn batch(time: u64, commands: &[Command<'_>]) -> Batch {
    let mut bytes = Vec::new();
    for command in commands {
        Batch::push(&mut bytes, &command.to_bytes(0));
    }
    Batch { layout: Layout::V1, time, commands: bytes.into(), roster: Some(roster()) }
}

fn identity() -> Identity {
    Identity {
        cluster_name: "test".into(),
        cluster: Some(29),
        predecessors: vec![41],
        node: NodeID(2),
        directory: 31,
        address: "host:1".into(),
        replica: 30,
        stale: [(32, "proof".into())].into(),
        peers: [(33, INCARNATION)].into(),
    }
}

fn lineage() -> Lineage {
    Lineage { cluster: Some(36), predecessors: vec![37] }
}

fn call_site() -> CallSite {
    CallSite { method: "add".into(), index: 39, is_write: true }
}

fn framing(samples: &mut Samples) {
    use Code::{Blocked, Done, Expired, InProgress, Invalid, NoLeader, NotYet, Panicked};
    use Code::{Refused, Retry, Running, Unavailable};
    use Kind::{Admin, Backup, Command, Fetch, Handshake, Peer, Query, Raft, ReadIndex};
    use Kind::{Reply, Result, Status, Upload};
    let mut frame = Vec::new();
    write_value(&mut frame, Status, 40, &Some(NodeID(2)));
    samples.bytes("Frame", &frame);
    let kinds = [
        Handshake, Raft, Command, Peer, Admin, Fetch, Reply, Status, Backup, Query, Result,
        ReadIndex, Upload,
    ];
    samples.bytes("Kind", &kinds.map(|kind| kind as u8));
    let codes = [
        Done,
        Retry,
        Refused,
        Expired,
        InProgress,
        NotYet,
        Panicked,
        Invalid,
        Blocked,
        NoLeader,
        Unavailable,
        Running,
    ];
    samples.bytes("Code", &codes.map(|code| code as u8));
}

fn handshakes(samples: &mut Samples) {
    let server = ServerInfo {
        cluster_name: "test".into(),
        lineage: lineage(),
        node: NodeID(2),
        leader: Some(NodeID(3)),
        term: 105,
        addresses: [(NodeID(2), "host:1".into())].into(),
    };
    let peer = PeerInfo {
        identity: identity(),
        incarnations: [INCARNATION].into(),
        members: roster().replicas.clone(),
        log_end: Some(LogEnd {
            term: 42,
            last: LogId { term: 97, index: 98 },
            membership: founding_membership([44]),
        }),
        leader: Some(45),
        is_bootstrapping: true,
        has_just_started: false,
        listed_by: Some(ListedBy { cluster: 46, node: NodeID(3), has_leader: true }),
        capabilities: Program::of::<Counter>().capabilities,
        engine: Some("steam".into()),
        loading: Some(PROGRESS),
        is_current: true,
        is_stuck: false,
        join: Some(Join::New),
        committed_members: [105].into(),
        cannot_checkpoint: true,
        prepared_in: Some(106),
        needs_backup: false,
    };
    let without_optional_fields =
        PeerInfo { cannot_checkpoint: false, prepared_in: None, ..peer.clone() };
    for handshake in [
        Handshake::Client,
        Handshake::Server(server),
        Handshake::Peer(peer.into()),
        Handshake::Peer(without_optional_fields.into()),
    ] {
        let mut frame = Vec::new();
        handshake.write(&mut frame);
        samples.bytes("Handshake", &frame);
    }
    samples.bytes("Join", &encoded_with_names(&Join::Returning));
}

fn status(samples: &mut Samples) {
    let member = Member {
        replica: 47,
        address: "host:1".into(),
        is_voter: true,
        awaits_vote: false,
        state: MemberState::Leader,
        durable_index: Some(48),
    };
    let status = NodeStatus {
        id: NodeID(2),
        lineage: lineage(),
        members: [(NodeID(2), member)].into(),
        stuck_in: Some(call_site()),
        ..NodeStatus::default()
    };
    samples.bytes("NodeStatus", &encoded_with_names(&status));
    for state in [
        MemberState::Follower,
        MemberState::CatchingUp { step: CatchUpStep::Export, progress: PROGRESS },
        MemberState::Unreachable { duration: Duration::new(49, 50) },
        MemberState::LoadingState { progress: PROGRESS },
    ] {
        samples.bytes("MemberState", &encoded_with_names(&state));
    }
    samples.bytes("CatchUpStep", &encoded_with_names(&[CatchUpStep::Download, CatchUpStep::Log]));
}

fn peer_messages(samples: &mut Samples) {
    let last = LogId { term: 51, index: 52 };
    let sent_at = Duration::new(53, 54);
    let mut membership = Membership::default();
    membership.voters.insert(55);
    membership.outgoing.insert(56);
    membership.learners.insert(57);
    let membership = Arc::new(membership);
    let batch = batch(58, &[Command::Open]);
    let entry = Entry {
        term: 59,
        transitions: Arc::new(vec![batch]),
        membership: Some(membership.clone()),
    };
    let data = SnapshotHeader::new(Some(file()), roster());
    let snapshot = Snapshot { last_included_index: 60, last_included_term: 61, data };
    let bodies = [
        Body::RequestVote { last, pre_vote: true, early: false },
        Body::Vote { pre_vote: true },
        Body::Append { prev: last, entries: vec![entry], commit: 62, sent_at },
        Body::InstallSnapshot { snapshot, membership, sent_at },
        Body::AppendResponse { success: true, last, commit: 63, sent_at },
        Body::TimeoutNow,
        Body::NewerTerm,
    ];
    samples.values("Message", bodies.map(|body| RaftMessage::new(64, 65, 66, body)));
    let messages = [
        PeerMessage::Subscribe,
        PeerMessage::Keepalive,
        PeerMessage::Clock { wall: 67, echo: 66, epoch: 68, cluster_time: 69 },
        PeerMessage::Busy,
        PeerMessage::Digest(DIGEST),
        PeerMessage::LostEntries { acknowledged: 70 },
        PeerMessage::Stopped("error".into()),
    ];
    samples.values("PeerMessage", messages);
    samples.values("ReadPoint", [ReadPoint { index: 71, time: 72 }]);
}

fn requests(samples: &mut Samples) {
    let consistencies =
        [Consistency::Leader, Consistency::Local, Consistency::Stale, Consistency::AtLeast(73)];
    let query = |consistency| Query { method: "sum", arguments: b"\x01\xc0", consistency };
    samples.values("Query", consistencies.map(query));
    let bootstrap = BootstrapRequest {
        cluster: 74,
        nodes: Some([(NodeID(2), "host:1".into())].into()),
        backup: Some(Backup {
            file: file(),
            clusters: vec![75],
            term: 76,
            version: 77,
            enabled: ["push".into()].into(),
        }),
        in_place: true,
    };
    let requests = [
        AdminRequest::Add { node: NodeID(2), address: "host:1".into(), votes: true },
        AdminRequest::Remove { node: NodeID(2) },
        AdminRequest::Transfer { to: NodeID(2) },
        AdminRequest::ResetTime,
        AdminRequest::Migrate { id: 78 },
        AdminRequest::Bootstrap(bootstrap),
        AdminRequest::AddInTerm {
            node: NodeID(2),
            address: "host:1".into(),
            votes: true,
            term: 99,
        },
    ];
    samples.values("AdminRequest", requests);
    samples.values("Chunk", [Chunk { file: file(), bytes: b"chunk" }]);
    samples.values("Fetch", [Fetch { name: "file", offset: 79 }]);
    for command in [
        Command::Open,
        Command::Call(CALL),
        Command::KeyedCall { key: KEY, call: CALL },
        Command::Enable { capabilities: vec!["add"] },
        Command::Compare,
        Command::Confirm(DIGEST),
        Command::Refuse { call: CALL, reason: "reason" },
        Command::ResetTime { to: 80 },
        Command::Prepare { request: Some(81), capabilities: vec!["add"] },
        Command::Abort { error: "error" },
    ] {
        samples.bytes("Command", &command.to_bytes(9));
    }
}

/// The user's values. Their digests go into the log and into idempotency keys, so a release that
/// computed other ones would take its own results for a divergence.
fn values(samples: &mut Samples) {
    #[derive(Serialize)]
    enum Shape {
        Unit,
        Newtype(i8),
        Tuple(char, f64),
        Struct { flag: bool, blank: u32 },
    }
    #[derive(Serialize)]
    struct Everything {
        shapes: [Shape; 4],
        list: Vec<u128>,
        map: BTreeMap<&'static str, Option<f32>>,
        unit: (),
    }
    let shapes = [
        Shape::Unit,
        Shape::Newtype(-1),
        Shape::Tuple('é', 0.5),
        Shape::Struct { flag: true, blank: 0 },
    ];
    let map = [("a key of some length", Some(1.5)), ("none", None)].into();
    let value = Everything { shapes, list: vec![u128::MAX], map, unit: () };
    samples.bytes("MessagePack", &pack_untyped(&value).unwrap());
    samples.bytes("Ron", &pack_untyped(&Some(None::<u8>)).unwrap());
    samples.values("Digest", [value_digest(&value)]);
}

fn files(samples: &mut Samples) {
    let metadata = Metadata { identity: identity(), history: vec![87], has_joined: true };
    samples.values("Metadata", [metadata]);
    let taken_over = identity().taken_over(100, &[29], LogId { term: 101, index: 102 });
    samples.values("ReplicaID", [replica_id(31, "Host:1"), taken_over.replica]);
    samples.values("CallSite", [call_site()]);

    // The session's ID is the time at which it was opened.
    let commands = [
        Command::Enable { capabilities: vec!["add"] },
        Command::Open,
        Command::KeyedCall { key: KEY, call: CALL },
        Command::Prepare { request: Some(82), capabilities: vec!["more"] },
        Command::Abort { error: "error" },
    ];
    let batch = batch(CALL.session, &commands);
    let mut machine = Machine::open(&Program::of::<Counter>(), Path::new("")).unwrap();
    machine.apply(LogId { term: 83, index: 84 }, &batch, drop).unwrap();
    assert_eq!(machine.state().downcast_ref::<Counter>().unwrap().sum, 7);
    let mut snapshot = Cursor::new(Vec::new());
    machine.capture().write(&mut snapshot).unwrap().unwrap();
    samples.bytes("Snapshot", snapshot.get_ref());
}

#[test]
fn the_encodings_are_those_of_the_fixture() {
    let mut samples = Samples::default();
    for add in [framing, handshakes, status, peer_messages, requests, values, files] {
        add(&mut samples);
    }
    let now = samples.text;
    let changed: Vec<&str> = now.lines().filter(|line| !STORED.contains(line)).collect();
    assert!(now == STORED, "these samples changed: {changed:#?}\nThe file would now be:\n{now}");
}
