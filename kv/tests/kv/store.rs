//! Tests the state machine directly, without a network.

use bytes::Bytes;
use kv::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv::proto::etcdserverpb::permission::Type;
use kv::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::response_op::Response;
use kv::proto::etcdserverpb::{
    CompactRequest, Compare, DeleteRangeRequest, GrantPermissionRequest, LeaseGrantRequest,
    LeaseId, Permission, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use kv::proto::kv::caller::Credential;
use kv::proto::kv::command::Action;
use kv::proto::kv::outcome::Result as CommandResult;
use kv::proto::kv::{
    Call, Caller, Command, Expiry, NodeRecord, SpaceReport, Token, UnstartedMember, UserRecord,
};
use kv::store::{Change, DurableStore, Entry, Retention, Store, check_transaction};
use little_raft_cluster::{Position, Store as _, StoreResult};
use prost::Message;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::os::unix::fs::{FileExt, MetadataExt};
use tempfile::TempDir;

const RETENTION: Retention = Retention { milliseconds: 600_000, quota_bytes: 100 << 20 };

/// A store in a directory of its own.
struct Replica {
    durable: DurableStore,
    dir: TempDir,
}

impl Replica {
    fn new() -> Replica {
        let dir = TempDir::new().unwrap();
        Replica { durable: DurableStore::open(dir.path()).unwrap(), dir }
    }

    fn from_snapshot(mut export: &[u8]) -> StoreResult<Replica> {
        let mut new = Replica::new();
        new.durable.restore(&mut export)?;
        new.checkpoint();
        Ok(new)
    }

    fn restored(mut export: &[u8]) -> Replica {
        let mut new = Replica::new();
        new.durable.restore_backup(&mut export).unwrap();
        new
    }

    fn checkpoint(&mut self) {
        self.durable.commit(Position::from_bytes(&[1; 40]).unwrap()).unwrap();
        self.durable.sync().unwrap();
    }

    /// Applies a stamp and a batch, as if they were one entry of the log.
    fn call(&mut self, commands: Vec<Bytes>, retention: Retention) -> Vec<CommandResult> {
        let seconds = (TIME.get() / 1000) as i64;
        self.durable.execute(Call::stamp(TIME.get(), seconds), TERM.get()).unwrap();
        self.durable.execute(Call::batch(commands, retention), TERM.get()).unwrap()
    }

    /// Compacts by age if that is due, as the leader would. Returns whether it was.
    fn run_timers(&mut self, retention: Retention) -> bool {
        let is_due = self.next_compaction().is_some_and(|due| due <= TIME.get());
        if is_due {
            self.call(Vec::new(), retention);
        }
        is_due
    }

    fn reopened(self) -> Replica {
        let Replica { durable, dir } = self;
        drop(durable);
        Replica { durable: DurableStore::open(dir.path()).unwrap(), dir }
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.durable.store().export(&mut bytes).unwrap();
        bytes
    }

    fn file(&self) -> std::path::PathBuf {
        self.dir.path().join("store.redb")
    }
}

impl Deref for Replica {
    type Target = Store;

    fn deref(&self) -> &Store {
        self.durable.store()
    }
}

fn apply(store: &mut Replica, command: Command) -> CommandResult {
    store.call(vec![command.encode_to_vec().into()], RETENTION).remove(0)
}

fn act(store: &mut Replica, action: Action) -> CommandResult {
    apply(store, Command { response_limit: u64::MAX, action: Some(action), ..Command::default() })
}

/// A cluster time, in milliseconds.
fn second(second: u64) -> u64 {
    (1_000_000 + second) * 1000
}

thread_local! {
    /// The time and the term with which [`Replica::call`] stamps.
    static TIME: Cell<u64> = Cell::new(second(0));
    static TERM: Cell<usize> = const { Cell::new(1) };
}

fn at<T>(time: u64, run: impl FnOnce() -> T) -> T {
    TIME.set(time);
    run()
}

fn at_term<T>(term: usize, run: impl FnOnce() -> T) -> T {
    TERM.set(term);
    run()
}

fn transact(store: &mut Replica, operations: Vec<Op>) -> Result<TxnResponse, String> {
    match act(store, Action::Txn(txn_of(operations))) {
        CommandResult::Txn(response) => Ok(response),
        CommandResult::Refusal(refusal) => Err(refusal.message),
        other => panic!("{other:?}"),
    }
}

fn put_op(key: &str, value: &str, lease: i64) -> Op {
    let key = key.to_string().into();
    let value = value.to_string().into();
    Op::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
}

fn put(store: &mut Replica, key: &str, value: &str) {
    transact(store, vec![put_op(key, value, 0)]).unwrap();
}

fn delete_op(key: &str) -> Op {
    let key = key.to_string().into();
    Op::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
}

fn read(store: &mut Replica, revision: i64) -> Result<RangeResponse, String> {
    let all = Bytes::from_static(&[0]);
    let range = RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
    range_of(store, range)
}

fn range_of(store: &mut Replica, range: RangeRequest) -> Result<RangeResponse, String> {
    let response = transact(store, vec![Op::RequestRange(range)])?;
    match response.responses.into_iter().next().unwrap().response {
        Some(Response::ResponseRange(range)) => Ok(range),
        other => panic!("{other:?}"),
    }
}

fn grant(store: &mut Replica, id: i64, ttl: i64) {
    let granted = act(store, Action::Grant(LeaseGrantRequest { ttl, id }));
    assert!(matches!(granted, CommandResult::Grant(_)), "{granted:?}");
}

/// Small pseudo-random numbers that are the same in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }

    /// Bytes that do not compress.
    fn bytes(&mut self, length: usize) -> Bytes {
        (0..length).map(|_| self.below(256) as u8).collect()
    }
}

#[test]
fn the_store_behaves_like_a_map_and_remembers_each_revision() {
    let mut random = Random(7);
    for _ in 0..20 {
        let mut store = Replica::new();
        let mut map: BTreeMap<String, (i64, i64, i64, String)> = BTreeMap::new();
        let mut past = vec![map.clone(), map.clone()];
        for _ in 0..50 {
            let next = past.len() as i64;
            let mut operations = Vec::new();
            let mut has_changed = false;
            let first = random.below(5);
            for index in 0..random.below(4) {
                let key = format!("key{}", (first + index) % 5);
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
            match random.below(20) {
                0 => store = Replica::from_snapshot(&store.snapshot()).unwrap(),
                1 | 2 => store.checkpoint(),
                3 => {
                    store.checkpoint();
                    store = store.reopened();
                }
                _ => {}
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
    let mut store = Replica::new();
    put(&mut store, "a", "1");
    let before = read(&mut store, 0).unwrap();
    let missing_lease = put_op("c", "3", 99);
    let refused = transact(&mut store, vec![delete_op("a"), put_op("b", "2", 0), missing_lease]);
    assert_eq!(refused.unwrap_err(), "etcdserver: requested lease not found");
    assert_eq!(read(&mut store, 0).unwrap(), before);
    assert_eq!((store.revision(), store.bytes()), (2, 2));
    assert_eq!(store.changes(0).unwrap().len(), 1);
}

fn range_op(key: &str) -> Op {
    Op::RequestRange(RangeRequest { key: key.to_string().into(), ..RangeRequest::default() })
}

fn txn_of(operations: Vec<Op>) -> TxnRequest {
    let success = operations.into_iter().map(|step| RequestOp { request: Some(step) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

#[test]
fn a_transaction_ends_as_soon_as_its_response_is_too_large() {
    let mut store = Replica::new();
    put(&mut store, "large", &"x".repeat(1 << 20));
    let reads = |count| Op::RequestTxn(txn_of(vec![range_op("large"); count]));
    assert!(transact(&mut store, vec![put_op("a", "1", 0), reads(3)]).is_ok());
    // The last step would fail for another reason.
    let steps = vec![put_op("b", "1", 0), reads(3), reads(3), put_op("c", "1", 99)];
    assert!(transact(&mut store, steps).unwrap_err().contains("too large"));
    assert!(store.get(b"b").is_none());
    // This one changes nothing, but its response still has to travel between nodes.
    let steps = vec![delete_op("missing"), reads(5)];
    assert!(transact(&mut store, steps).unwrap_err().contains("too large"));
}

#[test]
fn a_transaction_whose_response_exceeds_its_limit_is_not_done() {
    let mut store = Replica::new();
    put(&mut store, "large", &"x".repeat(100_000));
    let action = Some(Action::Txn(txn_of(vec![put_op("a", "1", 0), range_op("large")])));
    let command = Command { response_limit: 1000, action, ..Command::default() };
    let CommandResult::ResponseBytes(response_limit) = apply(&mut store, command.clone()) else {
        panic!()
    };
    assert_eq!((store.len(), store.revision()), (1, 2));
    assert!(matches!(
        apply(&mut store, Command { response_limit, ..command }),
        CommandResult::Txn(_)
    ));
}

#[test]
fn a_token_is_checked_at_the_log_index_of_its_write() {
    let mut store = Replica::new();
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
        response_limit: 1000,
        action: Some(Action::Txn(txn_of(vec![put_op("a", "1", 0)]))),
        needed_version: 0,
    };
    assert!(matches!(apply(&mut store, write.clone()), CommandResult::Txn(_)));
    act(&mut store, Action::ChangePassword(root("new")));
    // A login with the old password that was still in flight must not bring the token back.
    assert!(matches!(act(&mut store, Action::LogIn(root("old"))), CommandResult::Refusal(_)));
    let CommandResult::Refusal(refusal) = apply(&mut store, write) else { panic!() };
    assert_eq!(refusal.message, "etcdserver: invalid auth token");
}

/// The key with the given number. No other key sorts between two consecutive ones, so permissions
/// for single keys can be adjacent.
fn numbered_key(number: u64) -> Bytes {
    vec![0; 2 + number as usize].into()
}

/// Adds a user with random permissions in two roles. Returns which of `count` keys it may write.
fn add_random_user(store: &mut Replica, random: &mut Random, name: &str, count: u64) -> Vec<bool> {
    let roles = vec![format!("{name} 1"), format!("{name} 2")];
    let mut is_writable = vec![false; count as usize];
    for role in &roles {
        act(store, Action::AddRole(role.clone()));
        for first in 0..count {
            if random.below(3) > 0 {
                continue;
            }
            let (end, range_end) = match random.below(8) {
                0 => (count, Bytes::from_static(&[0])),
                length @ 1..4 => (first + length, numbered_key(first + length)),
                _ => (first + 1, Bytes::new()),
            };
            let kind = [Type::Read, Type::Write, Type::Readwrite][random.below(3) as usize];
            if kind != Type::Read {
                is_writable[first as usize..end.min(count) as usize].fill(true);
            }
            let perm =
                Some(Permission { perm_type: kind.into(), key: numbered_key(first), range_end });
            act(
                store,
                Action::GrantPermission(GrantPermissionRequest { name: role.clone(), perm }),
            );
        }
    }
    act(store, Action::AddUser(UserRecord { name: name.into(), roles, ..UserRecord::default() }));
    is_writable
}

#[test]
fn a_range_or_a_lease_is_permitted_exactly_if_each_of_its_keys_is() {
    const KEYS: u64 = 12;
    let mut random = Random(3);
    let mut store = Replica::new();
    grant(&mut store, 1, 60);
    for round in 0..100 {
        let name = format!("user {round}");
        let is_writable = add_random_user(&mut store, &mut random, &name, KEYS);
        let caller = Caller { credential: Some(Credential::CommonName(name)), requires_user: true };
        let is_done = |store: &mut Replica, action| {
            let caller = Some(caller.clone());
            let command = Command { caller, action: Some(action), ..Command::default() };
            !matches!(apply(store, command), CommandResult::Refusal(_))
        };

        let first = random.below(KEYS);
        let end = first + 1 + random.below(KEYS - first);
        let deletion = DeleteRangeRequest {
            key: numbered_key(first),
            range_end: numbered_key(end),
            prev_kv: false,
        };
        let deletion = Action::Txn(txn_of(vec![Op::RequestDeleteRange(deletion)]));
        let is_permitted = (first..end).all(|key| is_writable[key as usize]);
        assert_eq!(is_done(&mut store, deletion), is_permitted, "round {round}");

        let mut is_permitted = true;
        for number in 0..KEYS {
            let is_attached = random.below(4) == 0;
            is_permitted &= !is_attached || is_writable[number as usize];
            let lease = i64::from(is_attached);
            let put = PutRequest { key: numbered_key(number), lease, ..PutRequest::default() };
            transact(&mut store, vec![Op::RequestPut(put)]).unwrap();
        }
        let renewal = Action::KeepAlive(LeaseId { id: 1 });
        assert_eq!(is_done(&mut store, renewal), is_permitted, "round {round}");
    }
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
fn an_export_and_a_checkpoint_have_everything() {
    let mut store = Replica::new();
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
    compact(&mut store, 4);

    let size = store.size_with_history();
    let revisions = [0, 3, 4, 5, 6].map(|revision| read(&mut store, revision));
    let bytes = store.snapshot();
    store.checkpoint();
    for mut loaded in [Replica::from_snapshot(&bytes).unwrap().reopened(), store.reopened()] {
        assert_eq!((loaded.snapshot(), loaded.size_with_history()), (bytes.clone(), size));
        assert_eq!([0, 3, 4, 5, 6].map(|revision| read(&mut loaded, revision)), revisions);
        assert!(read(&mut loaded, 3).unwrap_err().contains("compacted"));
        let again = act(&mut loaded, Action::AddRole("reader".into()));
        assert!(matches!(again, CommandResult::Refusal(_)), "{again:?}");
        // The lease still knows its key.
        act(&mut loaded, Action::Revoke(LeaseId { id: 7 }));
        assert_eq!(read(&mut loaded, 0).unwrap().count, 1);
        loaded.checkpoint();
        assert_eq!(loaded.reopened().lease_count(), 0);
    }
    for length in [0, 5, 40, bytes.len() / 2, bytes.len() - 1] {
        assert!(Replica::from_snapshot(&bytes[..length]).is_err(), "{length}");
    }
}

fn compact(store: &mut Replica, revision: i64) {
    let done = act(store, Action::Compact(CompactRequest { revision, physical: false }));
    assert!(matches!(done, CommandResult::Done(_)), "{done:?}");
}

/// A 1 MB value that compresses to almost nothing, which keeps the tests fast.
fn megabyte(letter: u64) -> String {
    char::from(b'a' + (letter % 26) as u8).to_string().repeat(1 << 20)
}

#[test]
fn what_was_flushed_or_compacted_after_the_latest_checkpoint_does_not_count() {
    let mut store = Replica::new();
    for time in 0..20 {
        at(second(time), || put(&mut store, "a", &megabyte(time)));
    }
    store.checkpoint();
    let checkpointed = store.snapshot();
    for time in 20..45 {
        at(second(time), || {
            put(&mut store, "a", &megabyte(time));
            compact(&mut store, time as i64 + 2);
        });
    }
    assert!(store.reopened().snapshot() == checkpointed);
}

#[test]
fn the_file_stops_growing_and_keeps_the_values_that_are_needed() {
    let mut random = Random(3);
    let value: String = (0..1 << 18).map(|_| char::from(b'0' + random.below(64) as u8)).collect();
    let mut store = Replica::new();
    at(second(0), || {
        put(&mut store, "untouched", "1");
        put(&mut store, "kept", "2");
        let same = PutRequest { key: "kept".into(), ignore_value: true, ..PutRequest::default() };
        transact(&mut store, vec![Op::RequestPut(same)]).unwrap();
    });
    let mut lengths = Vec::new();
    for time in 0..300 {
        let key = format!("key{}", time % 4);
        let next = store.revision() + 1;
        at(second(time), || {
            let other = format!("key{}", (time + 2) % 4);
            transact(&mut store, vec![put_op(&key, &value, 0), delete_op(&other)]).unwrap();
            compact(&mut store, next);
        });
        if time % 10 == 9 {
            store.checkpoint();
            lengths.push(store.file().metadata().unwrap().len());
        }
    }
    assert!(lengths[29] <= *lengths[..12].iter().max().unwrap(), "{lengths:?}");
    let before = read(&mut store, 0).unwrap();
    assert_eq!((&before.kvs[0].value[..], &before.kvs[3].value[..]), (&b"2"[..], &b"1"[..]));
    store.checkpoint();
    assert!(read(&mut store.reopened(), 0).unwrap() == before);
}

#[test]
fn the_pages_of_an_old_revision_add_up_to_it() {
    let mut store = Replica::new();
    let fill = |store: &mut Replica, prefix: &str, count: usize, value: &str| {
        let puts = (0..count).map(|key| put_op(&format!("{prefix}{key:04}"), value, 0));
        transact(store, puts.collect()).unwrap();
    };
    fill(&mut store, "a", 30, "old");
    fill(&mut store, "b", 30, "old");
    // Make enough changes that the old revision's keys get cached.
    fill(&mut store, "a", 600, "new");
    fill(&mut store, "b", 600, "new");
    store.checkpoint();
    let mut page = |key: &'static str, end: &'static str, revision| {
        let (key, range_end) = (key.into(), end.into());
        let range = RangeRequest { key, range_end, revision, limit: 20, ..Default::default() };
        let page = range_of(&mut store, range).unwrap();
        (page.kvs.len(), page.count, page.more, page.kvs[0].value.clone())
    };
    assert_eq!(page("b0010", "c", 3), (20, 20, false, "old".into()));
    assert_eq!(page("b", "c", 3), (20, 30, true, "old".into()));
    assert_eq!(page("b0020", "c", 3), (10, 10, false, "old".into()));
    assert_eq!(page("a", "b", 3), (20, 30, true, "old".into()));
    assert_eq!(page("a", "c", 3), (20, 60, true, "old".into()));
    assert_eq!(page("a", "c", 4), (20, 630, true, "new".into()));
}

/// Everything that a watch learns from the changes since `revision`, and what they cost.
fn history_of(store: &Store, revision: i64) -> (Vec<String>, u64) {
    let describe = |change: &Change| {
        let value = |entry: Option<Entry>| entry.map(|entry| store.value(&entry).unwrap());
        let key = String::from_utf8_lossy(&change.key);
        format!("{} {key} {:?} {:?}", change.revision, value(change.old), value(change.new))
    };
    (store.changes(revision).unwrap().iter().map(describe).collect(), store.size_with_history())
}

/// A store with 18,000 keys from revision 2, of which those from `a02000` to `a15999` were deleted at
/// revision 3. Every hundredth key belongs to lease 1.
fn after_a_large_delete() -> Replica {
    let mut store = Replica::new();
    grant(&mut store, 1, 600);
    let put = |key: i64| put_op(&format!("a{key:05}"), &key.to_string(), i64::from(key % 100 == 0));
    transact(&mut store, (0..18_000).map(put).collect()).unwrap();
    let most =
        DeleteRangeRequest { key: "a02000".into(), range_end: "a16000".into(), prev_kv: false };
    transact(&mut store, vec![Op::RequestDeleteRange(most)]).unwrap();
    store
}

#[test]
fn a_large_delete_is_whole_at_every_stage_of_being_written() {
    let mut store = after_a_large_delete();
    let (deletions, _) = history_of(&store, 3);
    let expected = |key| format!("3 a{key:05} Some(b\"{key}\") None");
    assert!(deletions.into_iter().eq((2000..16_000).map(expected)));
    // Loading an export replays the deletions one by one.
    assert!(
        history_of(&Replica::from_snapshot(&store.snapshot()).unwrap(), 0) == history_of(&store, 0)
    );

    // Each put writes another slice. The second one is lost in a crash, along with its slice.
    for round in 0..8 {
        put(&mut store, "a09000", &round.to_string());
        store.checkpoint();
        let at_checkpoint = history_of(&store, 3);
        put(&mut store, "lost", "");
        store = store.reopened();
        assert!(history_of(&store, 3) == at_checkpoint, "round {round}");
        assert_eq!(store.len(), 4001);
        assert_eq!(store.lease(1).unwrap().keys.len(), 40);
    }
    assert_eq!(read(&mut store, 2).unwrap().count, 18_000);
}

/// How often `key` occurs in the store's file.
fn mentions(store: &Replica, key: &str) -> usize {
    let content = std::fs::read(store.file()).unwrap();
    regex::bytes::Regex::new(key).unwrap().find_iter(&content).count()
}

#[test]
fn a_checkpoint_does_not_wait_for_a_large_delete() {
    let mut store = after_a_large_delete();
    store.checkpoint();
    let before = mentions(&store, "a15999");
    for _ in 0..8 {
        put(&mut store, "other", "");
    }
    store.checkpoint();
    assert_eq!(before, 1, "only its put is in the file");
    assert!(mentions(&store, "a15999") > 1, "later writes have added its deletion");
}

#[test]
fn a_slice_of_a_large_delete_has_fewer_keys_if_they_are_long() {
    let mut store = Replica::new();
    let put_long = |key| put_op(&format!("a{key:04}{}", "x".repeat(1500)), "", 0);
    transact(&mut store, (0..2000).map(put_long).collect()).unwrap();
    let all = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    transact(&mut store, vec![Op::RequestDeleteRange(all)]).unwrap();
    put(&mut store, "other", "");
    store.checkpoint();
    assert_eq!(mentions(&store, "a0500x"), 2, "its put and its deletion are in the file");
    assert_eq!(mentions(&store, "a1500x"), 1, "only its put is in the file");
}

#[test]
fn garbage_collection_does_not_overtake_a_large_delete() {
    let mut store = Replica::new();
    let write = |operations| Action::Txn(txn_of(operations));
    let all = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    let actions = [
        write((0..5000).map(|key| put_op(&format!("a{key:04}"), "", 0)).collect()),
        write(vec![Op::RequestDeleteRange(all)]),
        write(vec![put_op("a4000", "again", 0)]),
        // This pushes all of the above out of the history that is kept for slow watches.
        write(vec![put_op("large", &"x".repeat(17 << 20), 0)]),
        write(vec![delete_op("large")]),
        write(vec![put_op("last", "", 0)]),
        Action::Compact(CompactRequest { revision: 7, physical: false }),
    ];
    let command = |action| {
        let command = Command { response_limit: u64::MAX, action, ..Command::default() };
        command.encode_to_vec().into()
    };
    at(second(0), || store.call(actions.map(Some).map(command).into(), RETENTION));
    store.checkpoint();
    let changes = store.changes(0).unwrap().len();
    at(second(10), || store.call(Vec::new(), RETENTION));
    // Each checkpoint collects a little, and none of them writes any more of the deletion.
    for _ in 0..30 {
        store.checkpoint();
    }
    assert!(store.changes(0).unwrap().len() < changes - 5000, "it has reached the deletion");
    let store = store.reopened();
    assert_eq!(store.value(store.get(b"a4000").unwrap()).unwrap(), "again");
}

#[test]
fn a_write_reads_a_bounded_amount_beside_its_response() {
    let mut store = Replica::new();
    for letter in 0..6 {
        put(&mut store, &format!("key{letter}"), &megabyte(letter));
    }
    let greatest = RangeRequest {
        key: "key".into(),
        range_end: "kez".into(),
        limit: 1,
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        ..RangeRequest::default()
    };
    assert_eq!(range_of(&mut store, greatest).unwrap().kvs[0].key, "key5");
    let mut compare = |result: CompareResult| {
        let compare = Compare {
            key: "key".into(),
            range_end: "kez".into(),
            target: CompareTarget::Value.into(),
            result: result.into(),
            target_union: Some(TargetUnion::Value("a".into())),
        };
        act(
            &mut store,
            Action::Txn(TxnRequest { compare: vec![compare; 11], ..Default::default() }),
        )
    };
    assert!(matches!(compare(CompareResult::NotEqual), CommandResult::Txn(txn) if txn.succeeded));
    let CommandResult::Refusal(refusal) = compare(CompareResult::Greater) else { panic!() };
    assert!(refusal.message.contains("would read too many values"), "{refusal:?}");
}

#[test]
fn a_file_whose_creation_was_interrupted_does_not_count() {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("store.new"), [0; 4096]).unwrap();
    DurableStore::open(dir.path()).unwrap();
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);
}

#[test]
fn a_late_announcement_from_the_old_address_does_not_cancel_a_planned_move() {
    let mut store = Replica::new();
    let mut announce = |raft: &str, unstarted| {
        let record = NodeRecord { id: 3, raft: raft.into(), unstarted, ..NodeRecord::default() };
        apply(&mut store, Command { action: Some(Action::Announce(record)), ..Command::default() });
        store.nodes()[&3].unstarted.clone()
    };
    let plan = Some(UnstartedMember { raft: "new:1".into(), is_learner: false, is_move: true });
    assert_eq!(announce("", plan.clone()), plan);
    assert_eq!(announce("old:1", None), plan);
    assert_eq!(announce("new:1", None), None);
}

#[test]
fn a_late_announcement_from_a_learner_does_not_cancel_its_planned_vote() {
    let mut store = Replica::new();
    let mut announce = |is_learner, unstarted| {
        let record = NodeRecord { id: 3, is_learner, unstarted, ..NodeRecord::default() };
        act(&mut store, Action::Announce(record));
        store.nodes()[&3].unstarted.is_some()
    };
    assert!(announce(false, Some(UnstartedMember::default())));
    assert!(announce(true, None));
    assert!(!announce(false, None));
}

#[test]
fn a_store_that_has_lost_its_summary_is_not_taken_for_an_empty_one() {
    let mut store = Replica::new();
    put(&mut store, "a", "1");
    store.checkpoint();
    let file = store.file();
    let Replica { durable, dir } = store;
    drop(durable);
    let database = redb::Database::open(file).unwrap();
    let transaction = database.begin_write().unwrap();
    assert!(transaction.delete_table(redb::TableDefinition::<(), &[u8]>::new("summary")).unwrap());
    transaction.commit().unwrap();
    drop(database);
    let error = DurableStore::open(dir.path()).map(drop).unwrap_err();
    assert!(error.to_string().contains("summary"), "{error}");
}

#[test]
fn a_corrupt_value_is_never_served_and_stops_the_node() {
    let mut store = Replica::new();
    put(&mut store, "a", "The quick brown fox.");
    // Each of these takes a page, and together they are more than redb's cache holds.
    let ballast = Random(5).bytes(2100);
    let ballast_keys = || (0..6000).map(|number| format!("ballast{number}").into_bytes());
    for key in ballast_keys() {
        put_bytes(&mut store, key, ballast.clone());
    }
    store.checkpoint();
    // The damage happens while the node is running.
    let mut store = store.reopened();
    let content = std::fs::read(store.file()).unwrap();
    let file = std::fs::File::options().write(true).open(store.file()).unwrap();
    for found in regex::bytes::Regex::new("brown fox").unwrap().find_iter(&content) {
        file.write_all_at(b"c", found.start() as u64).unwrap();
    }
    for key in ballast_keys().skip(1).chain(ballast_keys().skip(1)) {
        store.value(store.get(&key).unwrap()).unwrap();
    }
    assert!(store.value(store.get(b"a").unwrap()).is_err());
    let write = std::panic::AssertUnwindSafe(|| put(&mut store, "b", ""));
    let reason = std::panic::catch_unwind(write).unwrap_err();
    assert!(reason.downcast_ref::<String>().unwrap().contains("corrupt"));

    let Replica { durable, dir } = store;
    drop(durable);
    assert!(DurableStore::open(dir.path()).is_err());
}

/// Applies the same random calls to three stores. One of them keeps crashing and replaying its log,
/// and one keeps being replaced by an export. All must give the same answers.
#[test]
fn the_store_is_deterministic() {
    let mut actions = vec![
        Action::Grant(LeaseGrantRequest { ttl: 2, id: 1 }),
        Action::KeepAlive(LeaseId { id: 1 }),
        Action::Revoke(LeaseId { id: 1 }),
        Action::ExpireLeases(Expiry { time: u64::MAX, term: 1 }),
        Action::AddRole("reader".into()),
        Action::DeleteRole("reader".into()),
        report(Some(900), false),
        report(None, false),
    ];
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    for revision in [3, 10, 30] {
        actions.push(Action::Compact(CompactRequest { revision, physical: false }));
        let old = Op::RequestRange(RangeRequest { revision, ..all.clone() });
        actions.push(Action::Txn(txn_of(vec![old])));
    }
    for (key, other) in [("a", "b"), ("b", "c"), ("c", "a")] {
        for steps in [
            vec![put_op(key, other, 0)],
            vec![put_op(key, "leased", 1), Op::RequestRange(all.clone())],
            vec![put_op(key, "moved", 0), delete_op(other)],
        ] {
            actions.push(Action::Txn(txn_of(steps)));
        }
    }
    let encode = |action| {
        let command =
            Command { response_limit: 1 << 20, action: Some(action), ..Command::default() };
        Bytes::from(command.encode_to_vec())
    };
    let commands: Vec<Bytes> = actions.into_iter().map(encode).collect();
    let retention = Retention { milliseconds: 3000, quota_bytes: 8000 };
    for seed in 0..std::env::var("KV_SEEDS").map_or(10, |seeds| seeds.parse().unwrap()) {
        let mut random = Random(seed);
        let [mut steady, mut crashing, mut restoring] = [(); 3].map(|()| Replica::new());
        let mut since_checkpoint = Vec::new();
        let mut time = second(0);
        for _ in 0..100 {
            time += random.below(700);
            let command = &commands[random.below(commands.len() as u64) as usize];
            let call = |store: &mut Replica, time, command: &Bytes| {
                at(time, || store.call(vec![command.clone()], retention))
            };
            let expected = call(&mut steady, time, command);
            for other in [&mut crashing, &mut restoring] {
                assert_eq!(call(other, time, command), expected, "seed {seed}");
                assert_eq!(other.durable.digest().unwrap(), steady.durable.digest().unwrap());
            }
            since_checkpoint.push((time, command));
            match random.below(20) {
                0 => restoring.durable.restore(&mut &steady.snapshot()[..]).unwrap(),
                1 | 2 => {
                    crashing.checkpoint();
                    since_checkpoint.clear();
                }
                3 => {
                    crashing = crashing.reopened();
                    for (time, command) in &since_checkpoint {
                        call(&mut crashing, *time, command);
                    }
                }
                _ => {}
            }
        }
    }
}

#[test]
fn a_lease_expires_on_time_but_not_while_the_cluster_is_down() {
    let mut store = Replica::new();
    at_term(1, || {
        at(second(0), || {
            grant(&mut store, 1, 5);
            grant(&mut store, 2, 60);
            for (key, lease) in [("short", 1), ("long", 2), ("moved", 1)] {
                transact(&mut store, vec![put_op(key, "", lease)]).unwrap();
            }
            // A key belongs to the lease of its most recent put.
            put(&mut store, "moved", "");
        })
    });
    let expire = |store: &mut Replica, term: usize, now: u64| {
        let action = Action::ExpireLeases(Expiry { time: second(now), term: term as u64 });
        at_term(term, || at(second(now), || act(store, action)));
    };
    // The leader has lost its quorum, but still appends entries that get committed later.
    at_term(1, || at(second(6), || put(&mut store, "other", "")));
    // An hour passes without a leader, during which no client can renew its lease.
    expire(&mut store, 2, 3600);
    expire(&mut store, 2, 3604);
    // The previous leader may have counted the time differently.
    act(&mut store, Action::ExpireLeases(Expiry { time: u64::MAX, term: 1 }));
    assert!(store.get(b"short").is_some());
    expire(&mut store, 2, 3605);
    assert!(store.get(b"short").is_none());
    assert!(store.get(b"long").is_some() && store.get(b"moved").is_some());
    let latest = store.changes(store.revision()).unwrap().remove(0);
    assert!(
        latest.new.is_none() && *latest.key == *b"short",
        "clients that watch get the deletion"
    );
}

#[test]
fn a_revision_stays_readable_for_the_set_time_after_the_next_one() {
    let mut store = Replica::new();
    at(second(0), || put(&mut store, "a", "2"));
    at(second(3600), || {
        store.run_timers(RETENTION);
        put(&mut store, "a", "3");
    });
    at(second(4199), || store.run_timers(RETENTION));
    assert_eq!(store.compacted(), 2);
    at(second(4201), || store.run_timers(RETENTION));
    assert_eq!(store.compacted(), 3);
    assert!(!at(second(9999), || store.run_timers(RETENTION)), "an idle store rests");
}

#[test]
fn history_is_compacted_to_stay_within_the_quota() {
    let mut store = Replica::new();
    let large = "x".repeat(1 << 20);
    for time in 0..100 {
        at(second(time), || put(&mut store, "a", &large));
        assert!(store.size_with_history() <= (RETENTION.quota_bytes + store.size()) / 2);
    }
    assert!((44..=48).contains(&(store.revision() - store.compacted())));
}

#[test]
fn leases_count_towards_the_quota() {
    let mut store = Replica::new();
    grant(&mut store, 1, 60);
    assert!(store.size() > 0);
}

#[test]
fn each_restore_starts_beyond_the_previous_one_whichever_backup_it_uses() {
    let restore = |backup: &[u8], minute: u64| {
        let mut store = Replica::restored(backup);
        at((1_800_000_000 + 60 * minute) * 1000, || put(&mut store, "a", "1"));
        store
    };
    let older = Replica::new().snapshot();
    let newer = restore(&older, 0).snapshot();
    let revisions =
        [restore(&newer, 1), restore(&newer, 2), restore(&older, 3)].map(|it| it.revision());
    assert!(revisions.is_sorted_by(|earlier, later| earlier + 1_000_000 < *later), "{revisions:?}");
    assert!(revisions[2] < 10_i64.pow(14), "Lua's cjson writes 14 digits");
}

#[test]
fn a_restored_store_repeats_no_revisions() {
    let mut store = Replica::new();
    put(&mut store, "a", "1");
    let mut restored = Replica::restored(&store.snapshot());
    for _ in 0..1000 {
        put(&mut store, "b", "lost");
    }
    put(&mut restored, "b", "new");
    assert!(restored.revision() > store.revision());
    assert!(restored.compacted() > store.revision(), "a watch has to begin again");
    assert_eq!(read(&mut restored, 0).unwrap().kvs[0], read(&mut store, 0).unwrap().kvs[0]);
}

#[test]
fn an_export_of_another_format_version_is_refused() {
    let mut export = Replica::new().snapshot();
    // Skip the summary's length and the tag of its first field.
    export[5] += 1;
    let error = Replica::from_snapshot(&export).err().unwrap();
    assert!(error.to_string().contains("has format version 2"), "{error}");
}

fn put_bytes(store: &mut Replica, key: Vec<u8>, value: Bytes) -> bool {
    let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
    transact(store, vec![Op::RequestPut(put)]).is_ok()
}

fn delete_everything(store: &mut Replica) {
    let all = Bytes::from_static(&[0]);
    let delete = DeleteRangeRequest { key: all.clone(), range_end: all, prev_kv: false };
    transact(store, vec![Op::RequestDeleteRange(delete)]).unwrap();
}

/// A space report from member 3.
fn report(quota_bytes: Option<u64>, is_full: bool) -> Action {
    Action::ReportSpace(SpaceReport { member: 3, quota_bytes, is_full, is_tight: true })
}

fn bytes_on_disk(store: &Replica) -> u64 {
    store.file().metadata().unwrap().blocks() * 512
}

#[test]
fn the_smallest_disk_limits_keys_and_history_until_keys_are_deleted() {
    let mut store = Replica::new();
    act(&mut store, report(Some(3 << 20), false));
    for letter in 0..10 {
        put(&mut store, "a", &megabyte(letter));
    }
    assert!(store.size_with_history() <= 3 << 20);
    put(&mut store, "b", &megabyte(0));
    put(&mut store, "c", &megabyte(0));
    let mut store = Replica::from_snapshot(&store.snapshot()).unwrap().reopened();
    assert!(!put_bytes(&mut store, b"d".to_vec(), Bytes::new()));
    assert_eq!(store.alarms(), [3].into());
    transact(&mut store, vec![delete_op("c")]).unwrap();
    assert!(store.alarms().is_empty());
    put(&mut store, "c", &megabyte(0));
    act(&mut store, Action::Forget(3));
    put(&mut store, "d", "");
}

#[test]
fn a_late_cleanup_after_a_removal_keeps_the_plan_for_a_new_member() {
    let mut store = Replica::new();
    act(&mut store, report(Some(0), true));
    assert_eq!(store.alarms(), [3].into());
    let unstarted = Some(UnstartedMember::default());
    act(&mut store, Action::AddMember(NodeRecord { id: 3, unstarted, ..NodeRecord::default() }));
    act(&mut store, Action::ForgetFormer(3));
    assert!(store.alarms().is_empty());
    assert!(store.nodes()[&3].unstarted.is_some());
}

#[test]
fn an_update_redirects_a_planned_addition_but_does_not_revive_a_cancelled_one() {
    let record = |raft: &str, is_move| {
        let unstarted = Some(UnstartedMember { raft: raft.into(), is_learner: false, is_move });
        NodeRecord { id: 3, unstarted, ..NodeRecord::default() }
    };
    let mut store = Replica::new();
    act(&mut store, Action::AddMember(record("old:1", false)));
    act(&mut store, Action::Announce(record("new:1", true)));
    assert_eq!(store.nodes()[&3], record("new:1", false));
    act(&mut store, Action::Forget(3));
    act(&mut store, Action::Announce(record("new:1", true)));
    act(&mut store, Action::ForgetFormer(3));
    assert!(store.nodes().is_empty());
}

#[test]
fn a_full_disk_gets_the_space_of_deleted_keys_back_without_any_put() {
    let mut store = Replica::new();
    let value = Random(1).bytes(1 << 20);
    at(second(0), || {
        for key in 1..=24 {
            put_bytes(&mut store, vec![key], value.clone());
        }
        act(&mut store, report(Some(24 << 20), true));
        delete_everything(&mut store);
    });
    store.checkpoint();
    assert!(bytes_on_disk(&store) > 24 << 20);
    for time in 10..13 {
        at(second(time), || act(&mut store, report(Some(24 << 20), true)));
        store.checkpoint();
    }
    assert_eq!(store.size_with_history(), 0);
    assert!(store.changes(0).unwrap().is_empty(), "all is collected");
    assert!(bytes_on_disk(&store.reopened()) < 1 << 20);
}

/// Each size is just above a point where redb needs twice as many pages.
#[test]
fn the_file_takes_at_most_three_times_the_quota_even_when_all_is_deleted() {
    const QUOTA: u64 = 6 << 20;
    for (key_bytes, value_bytes) in [(8, 263_000), (8, 4100), (2050, 0), (4100, 0), (16_400, 0)] {
        let mut random = Random(9);
        let value = random.bytes(value_bytes);
        let mut store = Replica::new();
        act(&mut store, report(Some(QUOTA), false));
        // The keys only differ at the end, so a branch page cannot shorten them to a prefix.
        let mut key = || [&vec![1; key_bytes - 8][..], &random.bytes(8)].concat();
        let mut puts = 0;
        while at(second(puts), || put_bytes(&mut store, key(), value.clone())) {
            puts += 1;
            if puts % 200 == 0 {
                store.checkpoint();
            }
        }
        for time in puts + 10..puts + 13 {
            at(second(time), || act(&mut store, report(Some(QUOTA), false)));
            store.checkpoint();
        }
        at(second(puts + 13), || delete_everything(&mut store));
        store.checkpoint();
        let bytes = bytes_on_disk(&store);
        assert!(bytes <= 3 * QUOTA, "{bytes} for keys of {key_bytes}, values of {value_bytes}");
    }
}

#[test]
fn a_write_visits_a_bounded_number_of_keys() {
    let mut store = Replica::new();
    transact(&mut store, (0..2000).map(|key| put_op(&format!("a{key}"), "", 0)).collect()).unwrap();
    let all = RangeRequest { key: "a".into(), range_end: "b".into(), ..RangeRequest::default() };
    let first = RangeRequest { limit: 1, ..all };
    let filtered = RangeRequest { max_create_revision: 1, ..first.clone() };
    assert!(transact(&mut store, vec![Op::RequestRange(first); 600]).is_ok());
    assert!(transact(&mut store, vec![Op::RequestRange(filtered.clone()); 6]).is_ok());
    assert!(transact(&mut store, vec![Op::RequestRange(filtered); 600]).is_err());

    let mut exists = Compare { key: "a".into(), range_end: "b".into(), ..Compare::default() };
    exists.set_result(CompareResult::Greater);
    let txn = TxnRequest { compare: vec![exists; 600], ..TxnRequest::default() };
    assert!(matches!(act(&mut store, Action::Txn(txn)), CommandResult::Refusal(_)));
}

#[test]
fn the_deepest_transaction_that_is_accepted_fits_into_a_command_and_an_outcome() {
    let mut txn = txn_of(vec![put_op("a", "1", 0), range_op("a")]);
    loop {
        let deeper = txn_of(vec![Op::RequestTxn(txn.clone())]);
        if check_transaction(&deeper, 128).is_err() {
            break;
        }
        txn = deeper;
    }
    assert!(matches!(act(&mut Replica::new(), Action::Txn(txn)), CommandResult::Txn(_)));
}

#[test]
fn roles_are_refused_before_they_outgrow_an_export() {
    let mut store = Replica::new();
    let mut add = |letter| act(&mut store, Action::AddRole(megabyte(letter)));
    let added = (0..26).take_while(|letter| matches!(add(*letter), CommandResult::Done(_)));
    assert_eq!(added.count(), 15);
    Replica::from_snapshot(&store.snapshot()).unwrap();
}

#[test]
fn history_never_expires_without_a_maximum_age() {
    let mut store = Replica::new();
    let retention = Retention { milliseconds: Retention::ANY_AGE, ..RETENTION };
    at(second(0), || {
        put(&mut store, "a", "2");
        put(&mut store, "a", "3");
        store.call(Vec::new(), retention);
    });
    assert!(!at(second(1_000_000_000), || store.run_timers(retention)));
    assert_eq!(store.compacted(), 0);
}
