//! Connects the store to the node: its replicated methods, checkpoints and exports.
//!
//! The node sees just one method for all commands, [`DurableStore::apply`], which takes a batch of
//! encoded `Command`s and returns their `Outcome`s.
//!
//! # Changing the commands
//!
//! During a rolling upgrade, two releases apply the same log. The node cannot protect us, because
//! to it every command is just bytes, and protobuf silently drops fields that it does not know. So
//! a release that adds an action or a field, or changes what one does, has to follow these rules:
//!
//! 1. Raise `version` in the attribute `#[replicated]` below. The cluster moves to that version at
//!    one index of its log, once all members run the new release.
//! 2. Set `needed_version` in each command that uses something new. Until the cluster has that
//!    version, old and new nodes alike refuse the command.
//! 3. Ask for [`version()`] wherever an existing command behaves differently, and before writing
//!    anything new into an outcome or an export.
//!
//! If a release forgets rule 2, an old node stops at the first command that it does not fully
//! understand. It never acknowledges one, and catches up once it is upgraded.

use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{self, Command, Outcome};
use crate::store::disk::{Disk, corrupt};
use crate::store::history::History;
use crate::store::index::Keys;
use crate::store::{DiskError, Error, Retention, Store, export, refuse};
use bytes::Bytes;
use little_raft_node::service::leader_time;
use little_raft_node::{
    Durable, Export, OrStop, Records, StoreResult, now, replicated, term, version,
};
use prost::Message;
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;

/// We compact by age this many milliseconds late. That lets one log entry cover a whole second of
/// changes, instead of waking up the cluster for each.
const COMPACTION_DELAY: u64 = 1000;

/// A [`Store`] together with its file. This is the state machine that the node replicates.
pub struct DurableStore {
    store: Store,
    disk: Disk,
}

fn milliseconds_since_1970(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Decodes a command, or refuses it in the same way as every other node will. If other nodes may
/// understand more of the command than we do, this stops the node instead.
fn decode(bytes: Bytes) -> Result<Command, Error> {
    let length = bytes.len();
    let command = match Command::decode(bytes) {
        Ok(command) => command,
        Err(error) => {
            return refuse(Code::Internal, format!("cannot decode the command: {error}"))?;
        }
    };
    if command.needed_version > version() {
        let message = "this request needs a newer release of kv on all members, so nothing was \
                       done; finish the upgrade first";
        return refuse(Code::FailedPrecondition, message)?;
    }
    // All nodes use the same encoder, so if the command got shorter, we dropped unknown fields.
    if command.encoded_len() != length {
        Err("the log contains a command from a newer release of kv; upgrade this node").or_stop()
    }
    Ok(command)
}

#[replicated(durable, version = 1)]
impl DurableStore {
    /// Applies `commands` in order. Each is an encoded `Command`, and each result an encoded
    /// `Outcome`.
    pub fn apply(&mut self, commands: Vec<Bytes>, retention: Retention) -> Vec<Bytes> {
        self.begin_call().or_stop();
        let store = &mut self.store;
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let result =
                decode(command).and_then(|it| store.apply_command(it, retention.quota_bytes));
            let result =
                Some(result.or_else(|it| it.into_refusal().map(CommandResult::Refusal)).or_stop());
            let outcome = Outcome { result, digest: store.digest() };
            outcomes.push(outcome.encode_to_vec().into());
        }
        store.limit_history(retention).or_stop();
        outcomes
    }

    /// The cluster time, in milliseconds since 1970. We don't use `now()`, because a slow disk makes
    /// that advance in jumps, which the leader would take for steps of the clocks.
    pub fn time(&self) -> u64 {
        milliseconds_since_1970(leader_time())
    }

    /// When the node should next call `compact_by_age`, or `None` if nothing is due. After a
    /// restore we return a time in the past, which asks for a call right away.
    fn next_compaction(&self) -> Option<SystemTime> {
        if self.store.is_restored {
            return Some(UNIX_EPOCH);
        }
        if self.store.history_milliseconds == Retention::ANY_AGE {
            return None;
        }
        let retention = self.store.history_milliseconds.saturating_add(COMPACTION_DELAY);
        let next = self.store.history.superseded_at()?.saturating_add(retention);
        UNIX_EPOCH.checked_add(Duration::from_millis(next))
    }

    /// Compacts the history that has outlived its retention. The node also calls this right after a
    /// restore, so that the revision jumps even if no client writes.
    #[call_at(next_compaction)]
    fn compact_by_age(&mut self) {
        self.begin_call().or_stop();
        let Store { history, time, history_milliseconds, .. } = &mut self.store;
        history.compact_until(time.saturating_sub(*history_milliseconds)).or_stop();
    }
}

impl DurableStore {
    /// The current state. A clone of it can be read from any thread until `self` is dropped.
    pub fn store(&self) -> &Store {
        &self.store
    }

    fn begin_call(&mut self) -> Result<(), DiskError> {
        self.store.check()?;
        // This flushes the changes of earlier calls. If we flushed at the end of a call instead,
        // its changes would leave memory just before the watches come to read them.
        self.store.history.flush_if_due(&self.disk, self.store.time)?;
        self.store.begin_call(milliseconds_since_1970(now()), term() as u64)
    }
}

impl Durable for DurableStore {
    fn open(dir: &Path) -> StoreResult<DurableStore> {
        let mut disk = Disk::open(dir)?;
        let summary = match disk.summary()? {
            Some(row) => export::decode_summary(&row)?,
            None => kv::Summary { revision: 1, ..kv::Summary::default() },
        };
        disk.shrink(&summary)?;
        let reader = disk.roll_back(&summary)?;
        let mut keys = Keys::default();
        disk.read_base(|key, entry| _ = keys.insert(key, entry))?;
        let mut store = Store::new(History::open(reader, &summary, &mut keys)?);
        store.history.compact(summary.compacted)?;
        for row in disk.leases()? {
            store.leases.load(kv::Lease::decode(&row[..]).map_err(corrupt)?);
        }
        // Loading has marked every lease as changed, but the next checkpoint need not write them
        // again.
        store.leases.take_changed();
        keys.visit_leased(0..keys.len(), |key, entry| store.leases.attach(entry.lease, key));
        store.keys = keys;
        store.adopt_summary(summary)?;
        if disk.is_suspect() {
            // We have read everything but the values by now, and an export reads all of those.
            export::write(&store, &mut io::sink())?;
            disk.clear_suspicion()?;
        }
        Ok(DurableStore { store, disk })
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(self.disk.records()?)
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
        let store = &mut self.store;
        let writer = self.disk.begin()?;
        writer.set_records(changed, removed)?;
        let leases = store.leases.take_changed().into_iter();
        writer.set_leases(
            leases.map(|id| (id, store.leases.record(id).map(|it| it.encode_to_vec()))),
        )?;
        let summary = kv::Summary { held_bytes: store.held_bytes(), ..store.summary() };
        Ok(store.history.checkpoint(&self.disk, writer, summary)?)
    }

    fn export(&self) -> StoreResult<Export> {
        self.store.check()?;
        let store = self.store.clone();
        Ok(Box::new(move |to| export::write(&store, to)))
    }

    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        export::read(&mut self.store, &self.disk, from)
    }

    fn restored(&mut self) {
        self.store.is_restored = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::own_command;
    use crate::proto::etcdserverpb::request_op::Request as Op;
    use crate::proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RequestOp, TxnRequest};
    use crate::proto::kv::command::Action;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use tempfile::TempDir;

    fn apply(store: &mut DurableStore, action: Action) {
        let command = Command { response_limit: 1000, ..own_command(action) };
        let retention = Retention { milliseconds: Retention::ANY_AGE, quota_bytes: 1 << 20 };
        store.apply(vec![command.encode_to_vec().into()], retention);
    }

    /// A transaction that puts `keys` and returns their previous values.
    fn swap(keys: &[&'static str]) -> Action {
        let put = |key: &&'static str| {
            let put = PutRequest { key: (*key).into(), prev_kv: true, ..PutRequest::default() };
            RequestOp { request: Some(Op::RequestPut(put)) }
        };
        Action::Txn(TxnRequest { success: keys.iter().map(put).collect(), ..TxnRequest::default() })
    }

    /// A store whose next access to the file panics. The key `b` has been written to disk.
    fn about_to_panic(dir: &TempDir) -> DurableStore {
        let mut store = DurableStore::open(dir.path()).unwrap();
        apply(&mut store, swap(&["b"]));
        store.checkpoint(&Records::new(), &[]).unwrap();
        store.store().inject_panic();
        store
    }

    #[test]
    fn a_panic_in_the_middle_of_a_transaction_stops_the_node_and_leaves_nothing_of_it() {
        let dir = TempDir::new().unwrap();
        let mut store = about_to_panic(&dir);
        let write = AssertUnwindSafe(|| apply(&mut store, swap(&["a", "b", "c"])));
        let reason = catch_unwind(write).unwrap_err();
        // `or_stop` unwinds with the error, while the injected panic has a `&str`.
        assert!(reason.is::<String>());
        assert!(store.store().get(b"a").is_none());
        assert!(store.checkpoint(&Records::new(), &[]).is_err());
        drop(store);
        assert_eq!(DurableStore::open(dir.path()).unwrap().store().len(), 1);
    }

    #[test]
    fn after_a_reader_has_panicked_nothing_is_checkpointed_or_exported() {
        let dir = TempDir::new().unwrap();
        let mut store = about_to_panic(&dir);
        let earlier_export = store.export().unwrap();
        let reader = store.store().clone();
        assert!(reader.value(reader.get(b"b").unwrap()).is_err());
        assert!(store.store().check().is_err());
        assert!(earlier_export(&mut Vec::new()).is_err());
        assert!(store.export().is_err());
        assert!(store.checkpoint(&Records::new(), &[]).is_err());
    }

    #[test]
    fn an_intact_file_is_only_suspect_until_it_has_been_opened_again() {
        let dir = TempDir::new().unwrap();
        let store = about_to_panic(&dir);
        assert!(store.store().value(store.store().get(b"b").unwrap()).is_err());
        assert!(store.disk.is_suspect());
        drop(store);
        assert!(!DurableStore::open(dir.path()).unwrap().disk.is_suspect());
    }

    #[test]
    fn a_damaged_value_keeps_the_file_closed_even_if_its_page_has_been_rewritten() {
        let dir = TempDir::new().unwrap();
        let mut store = store_with(&dir, "brown fox");
        store.checkpoint(&Records::new(), &[]).unwrap();
        drop(store);
        let path = dir.path().join("store.redb");
        let mut file = std::fs::read(&path).unwrap();
        let value = file.windows(9).position(|bytes| bytes == b"brown fox").unwrap();
        file[value] = b'c';
        std::fs::write(&path, file).unwrap();

        let mut store = DurableStore::open(dir.path()).unwrap();
        // The new value goes into the same page, for which redb then computes a new checksum.
        apply(&mut store, swap(&["b"]));
        store.checkpoint(&Records::new(), &[]).unwrap();
        assert!(store.store().value(store.store().get(b"a").unwrap()).is_err());
        drop(store);
        let error = DurableStore::open(dir.path()).err().unwrap();
        assert!(error.to_string().contains("does not match its checksum"), "{error}");
    }

    #[test]
    fn an_export_that_lacks_a_key_of_its_summary_is_not_imported() {
        let dir = TempDir::new().unwrap();
        let mut store = DurableStore::open(dir.path()).unwrap();
        apply(&mut store, swap(&["a", "b"]));
        apply(&mut store, swap(&["c"]));
        store.store.history.compact(3).unwrap();
        let mut export = Vec::new();
        store.export().unwrap()(&mut export).unwrap();
        // The field for a key of one byte, so this renames `a` to `d`.
        let key = export.windows(3).position(|field| field == b"\x1a\x01a").unwrap();
        export[key + 2] = b'd';
        let other = TempDir::new().unwrap();
        assert!(DurableStore::open(other.path()).unwrap().import(&mut &export[..]).is_err());
    }

    fn store_with(dir: &TempDir, value: &'static str) -> DurableStore {
        let mut store = DurableStore::open(dir.path()).unwrap();
        let put = PutRequest { key: "a".into(), value: value.into(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Op::RequestPut(put)) }];
        apply(&mut store, Action::Txn(TxnRequest { success, ..TxnRequest::default() }));
        store
    }

    #[test]
    fn a_value_that_differs_in_one_bit_changes_the_digest_that_nodes_compare() {
        let digest = |value| store_with(&TempDir::new().unwrap(), value).store.digest();
        assert_eq!(digest("brown fox"), digest("brown fox"));
        assert_ne!(digest("brown fox"), digest("crown fox"));
    }

    #[test]
    fn a_value_that_changes_in_memory_is_not_written() {
        let dir = TempDir::new().unwrap();
        let mut store = store_with(&dir, "brown fox");
        let mut change = store.store.changes(0).unwrap().remove(0);
        change.new.as_mut().unwrap().value_id = store.store.history.end();
        store.store.history.add(change, Some("crown fox".into()));
        assert!(store.checkpoint(&Records::new(), &[]).is_err());
    }

    #[test]
    fn an_export_with_a_changed_value_is_not_imported() {
        let dir = TempDir::new().unwrap();
        let mut export = Vec::new();
        store_with(&dir, "brown fox").export().unwrap()(&mut export).unwrap();
        let import = |export: &[u8]| {
            let other = TempDir::new().unwrap();
            DurableStore::open(other.path()).unwrap().import(&mut &*export)
        };
        import(&export).unwrap();
        let value = export.windows(9).position(|bytes| bytes == b"brown fox").unwrap();
        export[value] = b'c';
        assert!(import(&export).is_err());
    }

    #[test]
    fn a_file_that_has_lost_a_row_is_not_opened() {
        let dir = TempDir::new().unwrap();
        let mut store = DurableStore::open(dir.path()).unwrap();
        apply(&mut store, Action::Grant(LeaseGrantRequest { id: 1, ttl: 60 }));
        // The checkpoint will not write the lease.
        store.store.leases.take_changed();
        store.checkpoint(&Records::new(), &[]).unwrap();
        drop(store);
        assert!(DurableStore::open(dir.path()).is_err());
    }
}
