//! Makes the store a [`little_raft_cluster::Store`]: its calls, checkpoints and exports.
//!
//! # Changing the commands
//!
//! During a rolling upgrade, two releases apply the same log, and protobuf silently drops fields
//! that it does not know. So a release that adds an action or a field, or changes what one does,
//! has to follow these rules:
//!
//! 1. Raise [`RELEASE`]. The leader moves the cluster to that version at one index of its log, once
//!    all members run the new release.
//! 2. Set `needed_version` in each command that uses something new. Until the cluster has that
//!    version, old and new nodes alike refuse the command.
//! 3. Ask for [`Store::version`] wherever an existing command behaves differently, and before
//!    writing anything new into an export.
//!
//! If a release forgets rule 2, an old node stops at the first command that it does not fully
//! understand. It never acknowledges one, and catches up once it is upgraded.

use crate::proto::kv::call::Content;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{self, Batch, Call, Command};
use crate::store::disk::{Disk, corrupt};
use crate::store::history::History;
use crate::store::index::Keys;
use crate::store::{Error, Retention, Store, export, refuse};
use bytes::Bytes;
use little_raft_cluster::store::{CodecError, Encode, create_dir};
use little_raft_cluster::{Position, SnapshotWriter, StoreResult, Term};
use prost::Message;
use std::io::{self, Read, Write};
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::Code;

/// The newest version of the commands that this release understands.
pub const RELEASE: u32 = 1;

/// Calls wait during a checkpoint. The library asks for one before it compacts its log, and we make
/// one after this long, because garbage is only collected once a checkpoint has passed it.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(5);
/// The same, while some disk is short of space.
const URGENT_CHECKPOINT_PAUSE: Duration = Duration::from_secs(1);
/// A running node gives up an export or a backup when its disk has less free space than this, so
/// that they do not cause puts to be refused.
const EXPORT_RESERVE: u64 = 256 << 20;
/// The part of that which the library counts anyway when it warns of a full disk.
const LIBRARY_RESERVE: u64 = 64 << 20;
/// We look at the disk after this many bytes of an export, so a small one always succeeds.
const EXPORT_STEP: usize = 4 << 20;
pub(crate) const NEWER_RELEASE: &str = "the cluster uses a newer release of kv; upgrade this node";

/// A [`Store`] together with its file. This is the state machine that the library replicates.
pub struct DurableStore {
    store: Store,
    disk: Disk,
    release: u32,
    position: Option<Position>,
    /// Whether `store` has changed since the last commit.
    has_changed: bool,
    /// Whether it has changed since the last checkpoint.
    is_dirty: bool,
    checkpointed_at: Instant,
    /// Gets a clone after each change, if the store belongs to a running node.
    readers: Option<watch::Sender<Option<Arc<Store>>>>,
}

impl Call {
    /// A call with encoded commands. Even without any, it gets a stamp from the leader.
    pub fn batch(commands: Vec<Bytes>, retention: Retention) -> Call {
        let Retention { milliseconds: history_milliseconds, quota_bytes } = retention;
        let batch = Batch { commands, history_milliseconds, quota_bytes };
        Call { content: Some(Content::Batch(batch)) }
    }

    /// The call with which a leader tells the time.
    pub fn stamp(time: u64, unix_seconds: i64) -> Call {
        Call { content: Some(Content::Stamp(kv::Stamp { time, unix_seconds })) }
    }
}

impl Encode for Call {
    fn encode(self) -> Result<Bytes, CodecError> {
        Ok(self.encode_to_vec().into())
    }

    fn decode(bytes: &Bytes, _: &[&str]) -> Result<Call, CodecError> {
        match Message::decode(bytes.clone()) {
            Ok(call) if is_complete(&call, bytes.len()) => Ok(call),
            _ => Err(NEWER_RELEASE.to_string().into()),
        }
    }
}

/// All nodes use the same encoder, so if a message got shorter, we have dropped unknown fields.
fn is_complete(decoded: &impl Message, length: usize) -> bool {
    decoded.encoded_len() == length
}

impl DurableStore {
    /// Opens the store in a directory, and returns it to its last checkpoint. Both are created if
    /// necessary.
    ///
    /// # Errors
    /// Fails if the file is in use, is damaged or cannot be read.
    pub fn open(dir: &Path) -> StoreResult<DurableStore> {
        create_dir(dir)?;
        let mut disk = Disk::open(dir)?;
        let mut position = None;
        let mut summary = empty_summary();
        if let Some(row) = disk.summary()? {
            summary = export::decode_summary(&row)?;
            position = Some(Position::from_bytes(&disk.position()?)?);
        }
        disk.shrink(&summary)?;
        let store = load(&disk, summary)?;
        if disk.is_suspect() {
            // We have read everything but the values by now, and an export reads all of those.
            store.export(&mut io::sink())?;
            disk.clear_suspicion()?;
        }
        Ok(DurableStore {
            store,
            disk,
            release: RELEASE,
            position,
            has_changed: false,
            is_dirty: false,
            checkpointed_at: Instant::now(),
            readers: None,
        })
    }

    /// Prepares the store for a node of this `release`. From now on, `readers` has the latest
    /// state.
    pub(crate) fn serve(&mut self, release: u32, readers: watch::Sender<Option<Arc<Store>>>) {
        self.release = release;
        self.readers = Some(readers);
        self.publish();
    }

    /// The current state. A clone of it can be read from any thread until `self` is dropped.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Whether the store has been part of a cluster. A bootstrap that fails only gives it a position
    /// outside of any log.
    pub(crate) fn has_served(&self) -> bool {
        self.position.is_some_and(Position::is_in_group)
    }

    /// Applies encoded commands in order, and returns their results.
    ///
    /// # Errors
    /// Fails if the file does, or if a command comes from a newer release. The store must not be
    /// used after that.
    pub fn apply_batch(
        &mut self, commands: Vec<Bytes>, retention: Retention,
    ) -> StoreResult<Vec<CommandResult>> {
        // This flushes the changes of earlier batches. If we flushed at the end of a batch instead,
        // its changes would leave memory just before the watches come to read them.
        self.store.history.flush_if_due(&self.disk, self.store.time)?;
        let mut results = Vec::with_capacity(commands.len());
        for command in commands {
            results.push(match self.apply_command(command, retention.quota_bytes)? {
                Ok(result) => result,
                Err(error) => CommandResult::Refusal(error.into_refusal()?),
            });
        }
        self.store.limit_history(retention)?;
        Ok(results)
    }

    /// The inner error is a refusal, which every other node arrives at too. The outer one stops
    /// this node, because the others may understand more of the command than we do.
    fn apply_command(
        &mut self, bytes: Bytes, quota: u64,
    ) -> StoreResult<Result<CommandResult, Error>> {
        let refusal = |code, message| Ok(refuse(code, message).map_err(Error::from));
        let length = bytes.len();
        let command = match Command::decode(bytes) {
            Ok(command) => command,
            Err(error) => {
                return refusal(Code::Internal, format!("cannot decode the command: {error}"));
            }
        };
        if command.needed_version > self.store.version {
            let message = "this request needs a newer release of kv on all members, so nothing was \
                           done; finish the upgrade first";
            return refusal(Code::FailedPrecondition, message.into());
        }
        if !is_complete(&command, length) {
            return Err(NEWER_RELEASE.into());
        }
        Ok(self.store.apply_command(command, quota))
    }

    /// Makes the current state durable, as that of `position`.
    fn checkpoint(&mut self, position: Position) -> StoreResult<()> {
        let store = &mut self.store;
        let writer = self.disk.begin()?;
        writer.set_position(position.to_bytes())?;
        let leases = store.leases.take_changed().into_iter();
        writer.set_leases(
            leases.map(|id| (id, store.leases.record(id).map(|it| it.encode_to_vec()))),
        )?;
        let summary = kv::Summary { held_bytes: store.held_bytes(), ..store.summary() };
        store.history.checkpoint(&self.disk, writer, summary)?;
        self.is_dirty = false;
        self.checkpointed_at = Instant::now();
        Ok(())
    }

    fn publish(&self) {
        if let Some(readers) = &self.readers {
            readers.send_replace(Some(Arc::new(self.store.clone())));
        }
    }

    /// Applies one call. Readers only see it after the next [`commit`](Self::commit).
    pub fn execute(&mut self, call: Call, term: Term) -> StoreResult<Vec<CommandResult>> {
        self.store.check()?;
        if self.store.version > self.release {
            return Err(NEWER_RELEASE.into());
        }
        self.has_changed = true;
        match call.content {
            Some(Content::Batch(Batch { commands, history_milliseconds, quota_bytes })) => {
                let retention = Retention { milliseconds: history_milliseconds, quota_bytes };
                return self.apply_batch(commands, retention);
            }
            Some(Content::Stamp(stamp)) => self.store.apply_stamp(stamp, term as u64)?,
            None => {}
        }
        Ok(Vec::new())
    }

    /// Publishes the changes. They become durable with the next checkpoint.
    pub fn commit(&mut self, position: Position) -> StoreResult<()> {
        self.store.check()?;
        self.position = Some(position);
        if take(&mut self.has_changed) {
            self.is_dirty = true;
            self.publish();
        }
        Ok(())
    }

    fn is_checkpoint_due(&self) -> bool {
        let is_urgent = self.store.history.is_collection_urgent;
        let pause = if is_urgent { URGENT_CHECKPOINT_PAUSE } else { CHECKPOINT_PAUSE };
        self.is_dirty && self.checkpointed_at.elapsed() >= pause
    }
}

fn empty_summary() -> kv::Summary {
    let history_milliseconds = Retention::ANY_AGE;
    kv::Summary { revision: 1, version: 1, history_milliseconds, ..kv::Summary::default() }
}

/// Builds the state of the checkpoint that has this summary.
fn load(disk: &Disk, summary: kv::Summary) -> StoreResult<Store> {
    let reader = disk.roll_back(&summary)?;
    let mut keys = Keys::default();
    disk.read_base(|key, entry| _ = keys.insert(key, entry))?;
    let mut store = Store::new(History::open(reader, &summary, &mut keys)?);
    store.history.compact(summary.compacted)?;
    for row in disk.leases()? {
        store.leases.load(kv::Lease::decode(&row[..]).map_err(corrupt)?);
    }
    // Loading has marked every lease as changed, but the next checkpoint need not write them again.
    store.leases.take_changed();
    keys.visit_leased(0..keys.len(), |key, entry| store.leases.attach(entry.lease, key));
    store.keys = keys;
    store.adopt_summary(summary)?;
    Ok(store)
}

impl little_raft_cluster::Store for DurableStore {
    type Command = Call;
    type Outcome = Vec<CommandResult>;

    fn apply(&mut self, batch: little_raft_cluster::Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|command, term| self.execute(command, term))?;
        self.commit(position)?;
        if self.is_checkpoint_due() { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> StoreResult<()> {
        self.store.check()?;
        let Some(position) = self.position else { return Ok(()) };
        self.checkpoint(position)?;
        // The old clone would keep the file from reusing the pages that this has freed.
        self.publish();
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.position)
    }

    fn files(&self) -> Vec<PathBuf> {
        vec![self.disk.dir().join(super::disk::FILE)]
    }

    fn snapshot_space(&self) -> Option<u64> {
        Some(self.store.size_with_history() + EXPORT_RESERVE - LIBRARY_RESERVE)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        self.store.check()?;
        let store = self.store.clone();
        if self.readers.is_none() {
            return Ok(SnapshotWriter::new(move |to| store.export(to)));
        }
        let dir = self.disk.dir().to_path_buf();
        Ok(SnapshotWriter::new(move |to| {
            store.export(&mut Sparing { to, dir, unchecked_bytes: 0 })
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        // Until the next checkpoint, a crash leaves a new, empty store.
        self.disk.clear()?;
        self.store = load(&self.disk, empty_summary())?;
        self.has_changed = true;
        // This frees the memory of the old index.
        if let Some(readers) = &self.readers {
            readers.send_replace(None);
        }
        export::read(&mut self.store, &self.disk, from)
    }

    fn restore_backup(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        self.restore(from)?;
        self.store.is_restored = true;
        Ok(())
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(Some(self.store.digest().wrapping_add_signed(self.store.revision)))
    }
}

/// A writer that fails rather than use up the [`EXPORT_RESERVE`] of the disk that `dir` is on.
struct Sparing<'a> {
    to: &'a mut dyn Write,
    dir: PathBuf,
    unchecked_bytes: usize,
}

impl Write for Sparing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unchecked_bytes += bytes.len();
        if self.unchecked_bytes >= EXPORT_STEP {
            self.unchecked_bytes = 0;
            check_export_reserve(&self.dir)?;
        }
        self.to.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Fails if the disk that `dir` is on has no space to spare for an export or a backup.
pub(crate) fn check_export_reserve(dir: &Path) -> io::Result<()> {
    let disk = rustix::fs::statvfs(dir)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < EXPORT_RESERVE {
        let text = "the disk has too little space left; enlarge it, or delete keys";
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::request_op::Request as Op;
    use crate::proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RequestOp, TxnRequest};
    use crate::proto::kv::command::Action;
    use crate::store::own_command;
    use little_raft_cluster::Store as _;
    use tempfile::TempDir;

    fn try_apply(store: &mut DurableStore, action: Action) -> StoreResult<()> {
        let command = Command { response_limit: 1000, ..own_command(action) };
        let retention = Retention { milliseconds: Retention::ANY_AGE, quota_bytes: 1 << 20 };
        store.apply_batch(vec![command.encode_to_vec().into()], retention).map(drop)
    }

    fn apply(store: &mut DurableStore, action: Action) {
        try_apply(store, action).unwrap();
    }

    fn checkpoint(store: &mut DurableStore) -> StoreResult<()> {
        store.commit(Position::from_bytes(&[1; 40]).unwrap())?;
        store.sync()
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
        checkpoint(&mut store).unwrap();
        store.store().inject_panic();
        store
    }

    #[test]
    fn a_panic_in_the_middle_of_a_transaction_stops_the_node_and_leaves_nothing_of_it() {
        let dir = TempDir::new().unwrap();
        let mut store = about_to_panic(&dir);
        assert!(try_apply(&mut store, swap(&["a", "b", "c"])).is_err());
        assert!(store.store().get(b"a").is_none());
        assert!(checkpoint(&mut store).is_err());
        drop(store);
        assert_eq!(DurableStore::open(dir.path()).unwrap().store().len(), 1);
    }

    #[test]
    fn after_a_reader_has_panicked_nothing_is_checkpointed_or_exported() {
        let dir = TempDir::new().unwrap();
        let mut store = about_to_panic(&dir);
        let earlier = store.store().clone();
        let reader = store.store().clone();
        assert!(reader.value(reader.get(b"b").unwrap()).is_err());
        assert!(store.store().check().is_err());
        assert!(earlier.export(&mut Vec::new()).is_err());
        assert!(store.snapshot().is_err());
        assert!(checkpoint(&mut store).is_err());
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
        checkpoint(&mut store).unwrap();
        drop(store);
        let path = dir.path().join("store.redb");
        let mut file = std::fs::read(&path).unwrap();
        let value = file.windows(9).position(|bytes| bytes == b"brown fox").unwrap();
        file[value] = b'c';
        std::fs::write(&path, file).unwrap();

        let mut store = DurableStore::open(dir.path()).unwrap();
        // The new value goes into the same page, for which redb then computes a new checksum.
        apply(&mut store, swap(&["b"]));
        checkpoint(&mut store).unwrap();
        assert!(store.store().value(store.store().get(b"a").unwrap()).is_err());
        drop(store);
        let error = DurableStore::open(dir.path()).err().unwrap();
        assert!(error.to_string().contains("does not match its checksum"), "{error}");
    }

    #[test]
    fn an_export_that_lacks_a_key_of_its_summary_is_not_loaded() {
        let dir = TempDir::new().unwrap();
        let mut store = DurableStore::open(dir.path()).unwrap();
        apply(&mut store, swap(&["a", "b"]));
        apply(&mut store, swap(&["c"]));
        store.store.history.compact(3).unwrap();
        let mut export = Vec::new();
        store.store().export(&mut export).unwrap();
        // The field for a key of one byte, so this renames `a` to `d`.
        let key = export.windows(3).position(|field| field == b"\x1a\x01a").unwrap();
        export[key + 2] = b'd';
        let other = TempDir::new().unwrap();
        assert!(DurableStore::open(other.path()).unwrap().restore(&mut &export[..]).is_err());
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
        assert!(checkpoint(&mut store).is_err());
    }

    #[test]
    fn an_export_with_a_changed_value_is_not_loaded() {
        let dir = TempDir::new().unwrap();
        let mut export = Vec::new();
        store_with(&dir, "brown fox").store().export(&mut export).unwrap();
        let import = |export: &[u8]| {
            let other = TempDir::new().unwrap();
            DurableStore::open(other.path()).unwrap().restore(&mut &*export)
        };
        import(&export).unwrap();
        let value = export.windows(9).position(|bytes| bytes == b"brown fox").unwrap();
        export[value] = b'c';
        assert!(import(&export).is_err());
    }

    #[test]
    fn loading_a_snapshot_sends_the_readers_of_the_old_file_away_without_calling_it_damaged() {
        let dirs = [(); 2].map(|()| TempDir::new().unwrap());
        let mut export = Vec::new();
        store_with(&dirs[0], "new").store().export(&mut export).unwrap();
        let mut store = store_with(&dirs[1], "old");
        checkpoint(&mut store).unwrap();
        let old = store.store().clone();
        store.restore(&mut &export[..]).unwrap();
        assert!(old.value(old.get(b"a").unwrap()).is_err());
        assert!(old.damage().is_none() && !store.disk.is_suspect());
        let new = store.store();
        assert_eq!(new.value(new.get(b"a").unwrap()).unwrap(), "new");

        drop(store);
        let interrupted = DurableStore::open(dirs[1].path()).unwrap();
        assert!(interrupted.store().is_empty() && interrupted.committed().unwrap().is_none());
    }

    #[test]
    fn a_file_that_has_lost_a_row_is_not_opened() {
        let dir = TempDir::new().unwrap();
        let mut store = DurableStore::open(dir.path()).unwrap();
        apply(&mut store, Action::Grant(LeaseGrantRequest { id: 1, ttl: 60 }));
        // The checkpoint will not write the lease.
        store.store.leases.take_changed();
        checkpoint(&mut store).unwrap();
        drop(store);
        assert!(DurableStore::open(dir.path()).is_err());
    }
}
