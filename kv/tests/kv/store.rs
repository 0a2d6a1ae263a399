//! The replicated state, without a cluster.

use bytes::Bytes;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::response_op::Response;
use kv::proto::etcdserverpb::{
    CompactRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseId, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use kv::proto::kv::caller::Credential;
use kv::proto::kv::command::Action;
use kv::proto::kv::outcome::Result as Answer;
use kv::proto::kv::{Caller, Command, Outcome, Token, UserRecord};
use kv::store::{Retention, Store, check_transaction};
use little_raft_node::{State, at, at_term, run_timers};
use prost::Message;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const RETENTION: Retention = Retention { milliseconds: 600_000, quota_bytes: 100 << 20 };

fn apply(store: &mut Store, command: Command) -> Answer {
    let outcome = store.apply(vec![command.encode_to_vec().into()], RETENTION).remove(0);
    Outcome::decode(outcome).unwrap().result.unwrap()
}

fn act(store: &mut Store, action: Action) -> Answer {
    apply(store, Command { caller: None, answer_limit: u64::MAX, action: Some(action) })
}

fn second(second: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_000_000 + second)
}

fn transact(store: &mut Store, operations: Vec<Op>) -> Result<TxnResponse, String> {
    match act(store, Action::Txn(txn_of(operations))) {
        Answer::Txn(answer) => Ok(answer),
        Answer::Refusal(refusal) => Err(refusal.message),
        other => panic!("{other:?}"),
    }
}

fn put_op(key: &str, value: &str, lease: i64) -> Op {
    let key = key.to_string().into();
    let value = value.to_string().into();
    Op::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
}

fn put(store: &mut Store, key: &str, value: &str) {
    transact(store, vec![put_op(key, value, 0)]).unwrap();
}

fn delete_op(key: &str) -> Op {
    let key = key.to_string().into();
    Op::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
}

fn read(store: &mut Store, revision: i64) -> Result<RangeResponse, String> {
    let all = Bytes::from_static(&[0]);
    let range = RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
    let answer = transact(store, vec![Op::RequestRange(range)])?;
    match answer.responses.into_iter().next().unwrap().response {
        Some(Response::ResponseRange(range)) => Ok(range),
        other => panic!("{other:?}"),
    }
}

fn grant(store: &mut Store, id: i64, ttl: i64) {
    let granted = act(store, Action::Grant(LeaseGrantRequest { ttl, id }));
    assert!(matches!(granted, Answer::Grant(_)), "{granted:?}");
}

/// Small random numbers, the same in each run.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }
}

#[test]
fn the_store_behaves_like_a_map_and_remembers_each_revision() {
    let mut random = Random(7);
    for _ in 0..100 {
        let mut store = Store::create();
        let mut map: BTreeMap<String, (i64, i64, i64, String)> = BTreeMap::new();
        let mut past = vec![map.clone(), map.clone()];
        for _ in 0..50 {
            let next = past.len() as i64;
            let mut operations = Vec::new();
            let mut has_changed = false;
            let first = random.below(5);
            for place in 0..random.below(4) {
                let key = format!("key{}", (first + place) % 5);
                if random.below(3) == 0 {
                    has_changed |= map.remove(&key).is_some();
                    operations.push(delete_op(&key));
                } else {
                    let value = random.below(100).to_string();
                    operations.push(put_op(&key, &value, 0));
                    let (created, version) = map
                        .get(&key)
                        .map_or((next, 0), |(created, _, version, _)| (*created, *version));
                    map.insert(key, (created, next, version + 1, value));
                    has_changed = true;
                }
            }
            transact(&mut store, operations).unwrap();
            if has_changed {
                past.push(map.clone());
            }
            assert_eq!(store.revision(), past.len() as i64 - 1);
            let revision = 1 + random.below(store.revision() as u64) as i64;
            let mut found = BTreeMap::new();
            for kv in read(&mut store, revision).unwrap().kvs {
                let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
                let entry = (kv.create_revision, kv.mod_revision, kv.version, text(&kv.value));
                found.insert(text(&kv.key), entry);
            }
            assert_eq!(found, past[revision as usize], "at revision {revision}");
        }
        let bytes = map.iter().map(|(key, entry)| key.len() + entry.3.len()).sum::<usize>();
        assert_eq!(store.bytes(), bytes as u64);
    }
}

#[test]
fn a_transaction_that_fails_changes_nothing() {
    let mut store = Store::create();
    put(&mut store, "a", "1");
    let before = read(&mut store, 0).unwrap();
    let missing_lease = put_op("c", "3", 99);
    let refused = transact(&mut store, vec![delete_op("a"), put_op("b", "2", 0), missing_lease]);
    assert_eq!(refused.unwrap_err(), "etcdserver: requested lease not found");
    assert_eq!(read(&mut store, 0).unwrap(), before);
    assert_eq!((store.revision(), store.bytes()), (2, 2));
    assert_eq!(store.changes(0).count(), 1);
}

fn range_op(key: &str) -> Op {
    Op::RequestRange(RangeRequest { key: key.to_string().into(), ..RangeRequest::default() })
}

fn txn_of(operations: Vec<Op>) -> TxnRequest {
    let success = operations.into_iter().map(|step| RequestOp { request: Some(step) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

#[test]
fn a_transaction_ends_as_soon_as_its_answer_is_too_large() {
    let mut store = Store::create();
    put(&mut store, "large", &"x".repeat(1 << 20));
    let reads = |count| Op::RequestTxn(txn_of(vec![range_op("large"); count]));
    assert!(transact(&mut store, vec![put_op("a", "1", 0), reads(3)]).is_ok());
    // The last step would fail for another reason.
    let steps = vec![put_op("b", "1", 0), reads(3), reads(3), put_op("c", "1", 99)];
    assert!(transact(&mut store, steps).unwrap_err().contains("too large"));
    assert!(store.get(b"b").is_none());
    // This one changes nothing, but its answer travels between the nodes all the same.
    let steps = vec![delete_op("missing"), reads(5)];
    assert!(transact(&mut store, steps).unwrap_err().contains("too large"));
}

#[test]
fn a_transaction_whose_answer_exceeds_its_limit_is_not_done() {
    let mut store = Store::create();
    put(&mut store, "large", &"x".repeat(100_000));
    let action = Some(Action::Txn(txn_of(vec![put_op("a", "1", 0), range_op("large")])));
    let command = Command { caller: None, answer_limit: 1000, action };
    let Answer::AnswerBytes(answer_limit) = apply(&mut store, command.clone()) else { panic!() };
    assert_eq!((store.get(b"a"), store.revision()), (None, 2));
    assert!(matches!(apply(&mut store, Command { answer_limit, ..command }), Answer::Txn(_)));
}

#[test]
fn a_token_is_checked_at_the_place_of_its_write_in_the_log() {
    let mut store = Store::create();
    let root = |hash: &str| UserRecord {
        name: "root".into(),
        password_hash: hash.into(),
        roles: vec!["root".into()],
        token_sha256: "digest".into(),
    };
    act(&mut store, Action::AddUser(root("old")));
    let credential = Credential::Token(Token { user: "root".into(), sha256: "digest".into() });
    let write = Command {
        caller: Some(Caller { credential: Some(credential), requires_user: true }),
        answer_limit: 1000,
        action: Some(Action::Txn(txn_of(vec![put_op("a", "1", 0)]))),
    };
    assert!(matches!(apply(&mut store, write.clone()), Answer::Txn(_)));
    act(&mut store, Action::ChangePassword(root("new")));
    // A login with the old password that was on its way does not bring the token back.
    assert!(matches!(act(&mut store, Action::LogIn(root("old"))), Answer::Refusal(_)));
    let Answer::Refusal(refusal) = apply(&mut store, write) else { panic!() };
    assert_eq!(refusal.message, "etcdserver: invalid auth token");
}

#[test]
fn inner_transactions_do_not_multiply_the_number_of_steps() {
    let full = |step: Op| txn_of(vec![step; 4]);
    let twice = full(Op::RequestTxn(full(range_op("a"))));
    assert!(check_transaction(&twice, 4).is_ok());
    let refusal = check_transaction(&full(Op::RequestTxn(twice)), 4).unwrap_err();
    assert_eq!(refusal.message, "etcdserver: too many operations in txn request");
}

#[test]
fn a_snapshot_has_everything() {
    let mut store = Store::create();
    put(&mut store, "a", "1");
    grant(&mut store, 7, 60);
    transact(&mut store, vec![put_op("b", "2", 7)]).unwrap();
    put(&mut store, "a", "3");
    put(&mut store, "gone", "4");
    transact(&mut store, vec![delete_op("gone")]).unwrap();
    let user =
        UserRecord { name: "ann".into(), password_hash: "hash".into(), ..Default::default() };
    act(&mut store, Action::AddUser(user));
    act(&mut store, Action::AddRole("reader".into()));
    act(&mut store, Action::Compact(CompactRequest { revision: 2, physical: false }));

    let mut bytes = Vec::new();
    store.capture()(&mut bytes).unwrap();
    Store::try_load(&mut bytes.as_slice()).unwrap();
    let mut loaded = Store::load(&mut bytes.as_slice()).unwrap();
    let mut again = Vec::new();
    loaded.capture()(&mut again).unwrap();
    assert_eq!(bytes, again);
    for revision in [0, 2, 3, 4, 5, 6] {
        assert_eq!(read(&mut loaded, revision), read(&mut store, revision));
    }
    assert!(read(&mut loaded, 1).unwrap_err().contains("compacted"));
    assert_eq!(loaded.size_with_history(), store.size_with_history());
    let changes = |store: &Store| format!("{:?}", store.changes(0).collect::<Vec<_>>());
    assert_eq!(changes(&loaded), changes(&store));
    // The lease still knows its key.
    act(&mut loaded, Action::Revoke(LeaseId { id: 7 }));
    assert_eq!(read(&mut loaded, 0).unwrap().count, 1);
    for length in [0, 5, 40, bytes.len() / 2, bytes.len() - 1] {
        assert!(Store::load(&mut &bytes[..length]).is_err(), "{length}");
        assert!(Store::try_load(&mut &bytes[..length]).is_err(), "{length}");
    }
}

#[test]
fn a_lease_ends_in_time_but_not_while_the_cluster_is_away() {
    let mut store = Store::create();
    at_term(1, || {
        at(second(0), || {
            grant(&mut store, 1, 5);
            grant(&mut store, 2, 60);
            for (key, lease) in [("short", 1), ("long", 2), ("moved", 1)] {
                transact(&mut store, vec![put_op(key, "", lease)]).unwrap();
            }
            // A key belongs to the lease with which it was put last.
            put(&mut store, "moved", "");
        })
    });
    let expire = |store: &mut Store, term: usize, now: u64| {
        let action = Action::ExpireLeases((1_000_000 + now) * 1000);
        at_term(term, || at(second(now), || act(store, action)));
    };
    // The leader has lost its quorum, and still writes entries that are committed later.
    at_term(1, || at(second(6), || put(&mut store, "other", "")));
    // After an hour without a leader, in which no client could renew its lease.
    expire(&mut store, 2, 3600);
    expire(&mut store, 2, 3604);
    assert!(store.get(b"short").is_some());
    expire(&mut store, 2, 3605);
    assert!(store.get(b"short").is_none());
    assert!(store.get(b"long").is_some() && store.get(b"moved").is_some());
    let latest = store.changes(store.revision()).next().unwrap();
    assert!(
        latest.new.is_none() && *latest.key == *b"short",
        "clients that watch get the deletion"
    );
}

#[test]
fn a_revision_stays_readable_for_the_set_time_after_the_next_one() {
    let mut store = Store::create();
    at(second(0), || put(&mut store, "a", "2"));
    at(second(3600), || {
        run_timers(&mut store);
        put(&mut store, "a", "3");
    });
    at(second(4199), || run_timers(&mut store));
    assert_eq!(store.compacted(), 2);
    at(second(4201), || run_timers(&mut store));
    assert_eq!(store.compacted(), 3);
    assert!(at(second(9999), || run_timers(&mut store)).is_empty(), "an idle store rests");
}

#[test]
fn history_gives_way_before_the_quota() {
    let mut store = Store::create();
    let large = "x".repeat(1 << 20);
    for time in 0..100 {
        at(second(time), || put(&mut store, "a", &large));
        assert!(store.size_with_history() <= (RETENTION.quota_bytes + store.size()) / 2);
    }
    assert_eq!(store.revision() - store.compacted(), 48);
    assert_eq!(store.changes(0).count(), 49 + 15, "some more stay for running watches");
}

#[test]
fn leases_count_towards_the_quota() {
    let mut store = Store::create();
    grant(&mut store, 1, 60);
    assert!(store.size() > 0);
}

#[test]
fn a_restored_store_repeats_no_revisions() {
    let mut store = Store::create();
    put(&mut store, "a", "1");
    let mut restored = store.clone();
    restored.restored();
    for _ in 0..1000 {
        put(&mut store, "b", "lost");
    }
    put(&mut restored, "b", "new");
    assert!(restored.revision() > store.revision());
    assert!(restored.compacted() > store.revision(), "a watch has to begin again");
    assert_eq!(restored.get(b"a"), store.get(b"a"));
}

#[test]
fn a_snapshot_of_another_format_version_is_refused() {
    let mut saved = Vec::new();
    Store::create().capture()(&mut saved).unwrap();
    let version = saved.iter().position(|byte| *byte == b'3').unwrap();
    saved[version] = b'4';
    let error = Store::try_load(&mut saved.as_slice()).unwrap_err();
    assert!(error.to_string().contains("another format version"), "{error}");
    assert!(Store::load(&mut saved.as_slice()).is_err());
}
