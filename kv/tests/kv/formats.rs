//! Stores, exports and logs that this release and earlier ones have written.

use bytes::Bytes;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::{
    CompactRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, UserRole,
};
use kv::proto::kv::command::Action;
use kv::proto::kv::outcome::Result as CommandResult;
use kv::proto::kv::{Call, Command, NodeRecord, Outcome, SpaceReport, UserRecord};
use kv::store::{DurableStore, Retention};
use little_raft_cluster::{Position, Store as _};
use prost::Message;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::path::Path;
use tempfile::TempDir;
use test_support::fixtures;

const RETENTION: Retention = Retention { milliseconds: 600_000, quota_bytes: 100 << 20 };

/// An entry of the log, and the encoded `Outcome` of its only command.
#[derive(Serialize, Deserialize)]
struct Entry {
    calls: Vec<Vec<u8>>,
    result: Vec<u8>,
}

fn txn(requests: impl IntoIterator<Item = Op>) -> Action {
    let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    Action::Txn(TxnRequest { success, ..TxnRequest::default() })
}

pub(crate) fn put(key: &'static str, value: &str, lease: i64) -> Action {
    let value = value.repeat(20).into();
    txn([Op::RequestPut(PutRequest { key: key.into(), value, lease, ..PutRequest::default() })])
}

/// Puts just enough keys for their deletion to leave a gap in the history on the disk.
fn put_many() -> Action {
    let key = |number: u32| format!("m{number}").into();
    txn((0..2000).map(|it| Op::RequestPut(PutRequest { key: key(it), ..PutRequest::default() })))
}

fn delete(key: &'static str, end: &'static str) -> Action {
    let range = DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
    txn([Op::RequestDeleteRange(range)])
}

fn read_all(revision: i64) -> Action {
    let all = Bytes::from_static(&[0]);
    let range =
        RangeRequest { key: all.clone(), range_end: all, revision, ..RangeRequest::default() };
    txn([Op::RequestRange(range)])
}

/// Leaves something in every part of the store. The revisions 3 to 8 stay readable.
fn actions() -> Vec<Action> {
    let report = |is_tight| {
        Action::ReportSpace(SpaceReport { member: 1, is_tight, ..SpaceReport::default() })
    };
    let user =
        UserRecord { name: "ann".into(), password_hash: "hash".into(), ..UserRecord::default() };
    vec![
        put("kept", "old", 0),
        put("gone", "brief", 0),
        Action::Grant(LeaseGrantRequest { id: 7, ttl: 3600 }),
        put("leased", "held", 7),
        put("kept", "new", 0),
        delete("gone", ""),
        Action::Compact(CompactRequest { revision: 3, ..CompactRequest::default() }),
        Action::AddUser(user),
        Action::AddRole("reader".into()),
        Action::GrantRole(UserRole { user: "ann".into(), role: "reader".into() }),
        Action::Announce(NodeRecord { id: 1, name: "first".into(), ..NodeRecord::default() }),
        // A tight disk has compacted changes collected at once, which fills the table `base`.
        report(true),
        report(false),
        put_many(),
        Action::ActivateAlarm(1),
        delete("m", "n"),
    ]
}

pub(crate) fn calls(second: u64, action: Action) -> Vec<Vec<u8>> {
    let command = Command { response_limit: u64::MAX, action: Some(action), ..Command::default() };
    let batch = Call::batch(vec![command.encode_to_vec().into()], RETENTION);
    vec![Call::stamp(second * 1000, 0).encode_to_vec(), batch.encode_to_vec()]
}

pub(crate) fn apply(store: &mut DurableStore, calls: &[Vec<u8>]) -> Outcome {
    let results =
        calls.iter().map(|call| store.execute(Call::decode(&call[..]).unwrap(), 1).unwrap());
    Outcome { result: results.flatten().last() }
}

fn position() -> Position {
    Position::from_bytes(&[7; 40]).unwrap()
}

fn write(dir: &Path) {
    let mut store = DurableStore::open(dir).unwrap();
    let mut log = Vec::new();
    for (second, action) in (1_000_000..).step_by(10).zip(actions()) {
        let calls = calls(second, action);
        let outcome = apply(&mut store, &calls);
        assert!(!matches!(outcome.result, Some(CommandResult::Refusal(_))));
        log.push(Entry { calls, result: outcome.encode_to_vec() });
        store.commit(position()).unwrap();
        store.sync().unwrap();
    }
    store.store().export(&mut File::create(dir.join("export")).unwrap()).unwrap();
    fs::write(dir.join("calls"), postcard::to_vec(&log).unwrap()).unwrap();
}

/// What a store shows of its content, for comparison with another one.
fn content(store: &mut DurableStore) -> String {
    let mut read = |revision| apply(store, &calls(1_000_500, read_all(revision)));
    let revisions: Vec<Outcome> = (2..=8).map(&mut read).collect();
    let store = store.store();
    let leases: Vec<i64> = store.leases().collect();
    format!(
        "{revisions:?} {leases:?} {:?} {:?} {:?}",
        store.alarms(),
        store.nodes(),
        store.access()
    )
}

#[test]
fn the_log_the_store_and_the_export_of_every_release_give_the_same_state() {
    for fixture in fixtures("kv", write) {
        let dirs = [(); 2].map(|()| TempDir::new().unwrap());
        let [mut replayed, mut imported] =
            dirs.each_ref().map(|dir| DurableStore::open(dir.path()).unwrap());

        let log = fs::read(fixture.path().join("calls")).unwrap();
        for Entry { calls, result } in postcard::from_bytes::<Vec<Entry>>(&log).unwrap() {
            // In a mixed cluster, the answer must not depend on the node that a client asks.
            assert_eq!(apply(&mut replayed, &calls).encode_to_vec(), result);
        }
        assert_eq!(replayed.store().revision(), 8);
        let expected = content(&mut replayed);

        imported.restore(&mut File::open(fixture.path().join("export")).unwrap()).unwrap();
        assert_eq!(content(&mut imported), expected);

        let mut opened = DurableStore::open(fixture.path()).unwrap();
        assert_eq!(opened.committed().unwrap(), Some(position()));
        assert_eq!(content(&mut opened), expected);
    }
}
