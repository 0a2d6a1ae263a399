//! Stores, exports and logs that this release and earlier ones have written.

use bytes::Bytes;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::{
    CompactRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, UserRole,
};
use kv::proto::kv::command::Action;
use kv::proto::kv::outcome::Result as CommandResult;
use kv::proto::kv::{Command, NodeRecord, Outcome, SpaceReport, UserRecord};
use kv::store::{DurableStore, Retention};
use little_raft_node::service::{answer, decode};
use little_raft_node::testing::at;
use little_raft_node::{Durable, Records, Service};
use prost::Message;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;
use test_support::fixtures;

const RETENTION: Retention = Retention { milliseconds: 600_000, quota_bytes: 100 << 20 };

/// A call of `DurableStore::apply`, with the bytes that the node logs and replies with.
#[derive(Serialize, Deserialize)]
struct Call {
    second: u64,
    arguments: Vec<u8>,
    result: Vec<u8>,
}

fn txn(requests: impl IntoIterator<Item = Op>) -> Action {
    let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    Action::Txn(TxnRequest { success, ..TxnRequest::default() })
}

fn put(key: &'static str, value: &str, lease: i64) -> Action {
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

fn arguments(action: Action) -> Vec<u8> {
    let command = Command { response_limit: u64::MAX, action: Some(action), ..Command::default() };
    let mut arguments = Vec::new();
    answer(&(vec![Bytes::from(command.encode_to_vec())], RETENTION), &mut arguments);
    arguments
}

fn call(store: &mut DurableStore, second: u64, arguments: &[u8]) -> Vec<u8> {
    let mut result = Vec::new();
    let time = UNIX_EPOCH + Duration::from_secs(second);
    at(time, || Service::apply(store, "apply", arguments, &mut result)).unwrap();
    result
}

fn outcome(result: &[u8]) -> Outcome {
    Outcome::decode(decode::<Vec<Bytes>>(result).unwrap().remove(0)).unwrap()
}

fn records() -> Records {
    Records::from([(b"key".to_vec(), b"record".to_vec())])
}

fn write(dir: &Path) {
    let mut store = DurableStore::open(dir).unwrap();
    let mut calls = Vec::new();
    for (second, action) in (1_000_000..).step_by(10).zip(actions()) {
        let arguments = arguments(action);
        let result = call(&mut store, second, &arguments);
        assert!(!matches!(outcome(&result).result, Some(CommandResult::Refusal(_))));
        calls.push(Call { second, arguments, result });
        store.checkpoint(&records(), &[]).unwrap();
    }
    store.export().unwrap()(&mut File::create(dir.join("export")).unwrap()).unwrap();
    fs::write(dir.join("calls"), postcard::to_stdvec(&calls).unwrap()).unwrap();
}

/// What a store shows of its content, for comparison with another one.
fn content(store: &mut DurableStore) -> String {
    let mut read = |revision| outcome(&call(store, 1_000_500, &arguments(read_all(revision))));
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

        let calls = fs::read(fixture.path().join("calls")).unwrap();
        for Call { second, arguments, result } in postcard::from_bytes::<Vec<Call>>(&calls).unwrap()
        {
            // In a mixed cluster, a different result would count as a divergence.
            assert_eq!(call(&mut replayed, second, &arguments), result);
        }
        assert_eq!(replayed.store().revision(), 8);
        let expected = content(&mut replayed);

        imported.import(&mut File::open(fixture.path().join("export")).unwrap()).unwrap();
        assert_eq!(content(&mut imported), expected);

        let mut opened = DurableStore::open(fixture.path()).unwrap();
        assert_eq!(opened.records().unwrap(), records());
        assert_eq!(content(&mut opened), expected);
    }
}
