//! The store's file, which is a [`redb`] database.
//!
//! Updating a B-tree of keys on every put would mean writing pages all over the file. We avoid that
//! by storing the keys as an old base plus a history of changes, so that a write only has to
//! append:
//!
//! | Table | Contents |
//! | --- | --- |
//! | `values` | compressed values, by the sequence number of the change that wrote them |
//! | `changes` | the history without values, in chunks, by their first sequence number |
//! | `base` | the keys as they were before the first chunk, without values |
//! | `leases`, `summary`, `position` | the rest of the state, and how far it has applied the log |
//!
//! At startup, we build the index in memory by loading `base` and replaying `changes`. Garbage
//! collection later folds compacted changes into `base`, and deletes the values that they replaced.
//!
//! Only checkpoints are guaranteed to be durable, and after a restart we need exactly the state of
//! the last one. The commits in between may survive too, for example because redb persists them
//! when it closes the file (see `testing/findings/redb-close-persists.sh`). That is harmless because
//! of this invariant: such a commit only adds changes that come after the last checkpoint, and only
//! collects changes that were compacted before it. So [`Disk::roll_back`] can always return to the
//! checkpoint.
//!
//! # Damage
//!
//! A damaged file must stop this node before it gives a wrong answer. redb can verify its page
//! checksums, but only while it opens the file, and by reading all of it. That would make a restart
//! take as long as the store is large, and would still miss any later damage. So we check what we
//! read ourselves. Damage can surface in three ways:
//!
//! * **A row has changed.** Every row has a checksum of ours, which also covers its key. That of a
//!   value is in its [`Entry`] instead, so it also reveals damage from before the value was written.
//! * **A row is missing,** because a pointer leads to the wrong page. Values and changes are looked
//!   up by number, so we notice at once. The other tables are only read when the file is opened,
//!   and by then a later commit may have given the bad pointer a valid checksum. So we compare them
//!   with the state's [digest](super::digest).
//! * **redb panics.** On a thread that serves a client, that would only end one request. So every
//!   call into redb goes through [`Fuse::guard`], which turns a panic into a [`DiskError`].
//!
//! The first error of any kind, on any thread, blows the [`Fuse`]. From then on nothing is read,
//! committed or exported, and a marker file says that the store is suspect. A node that is
//! restarted automatically must not return to service with a file that is known to be bad, so with
//! that marker we do read everything at startup. That takes both kinds of checksum. Only redb's
//! checksums cover its own bookkeeping, and only ours still reveal a damaged row after a put has
//! rewritten its page, because redb gives the new page a valid checksum.

use crate::proto::kv::Summary;
use crate::store::change::Change;
use crate::store::{Entry, Sequence};
use bytes::Bytes;
use prost::Message;
use redb::{
    CompactionMode, Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable,
    ReadableTableMetadata, TableDefinition, WriteTransaction,
};
use std::fs::File;
use std::ops::Bound;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::{error, fmt, thread};

const VALUES: TableDefinition<Sequence, &[u8]> = TableDefinition::new("values");
const CHANGES: TableDefinition<Sequence, &[u8]> = TableDefinition::new("changes");
const BASE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("base");
const LEASES: TableDefinition<i64, &[u8]> = TableDefinition::new("leases");
const SUMMARY: TableDefinition<(), &[u8]> = TableDefinition::new("summary");
const POSITION: TableDefinition<(), &[u8]> = TableDefinition::new("position");

/// The name of the store's file.
pub(crate) const FILE: &str = "store.redb";
/// The name of the marker file. See "Damage" above.
const SUSPECT: &str = "store.suspect";
const CLOSED: &str = "its file has been closed";

/// How many bytes of file one byte of quota can take in the worst case. redb rounds a large value
/// up to a power of two, and only merges pages of small values when they are less than a third
/// full.
pub(crate) const EXPANSION: i64 = 3;

/// The size of redb's own cache. It can be small, because the operating system's page cache holds
/// the rest.
const CACHE_BYTES: usize = 16 << 20;
/// The target size of a chunk of changes, chosen so that it fits into one 4 KB page.
const CHUNK_BYTES: usize = 4000;
/// We also end a chunk once its changes count this many bytes towards the quota. Chunks are
/// collected as a whole, so otherwise a single change that is still needed could pin a hundred
/// large values.
pub(super) const CHUNK_SPAN: u64 = 1 << 20;
/// We shrink the file when we open it if more than half of it, and more than this many bytes, are
/// unused. The number is arbitrary; it spares small stores the work.
const WORTH_SHRINKING: u64 = 32 << 20;

/// The store's file cannot be read or written, or is corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskError(String);

/// Remembers a file's first failure, so that every thread stops using it.
#[derive(Clone, Default)]
pub(super) struct Fuse {
    failure: Arc<OnceLock<DiskError>>,
    /// We create this file when the fuse blows, so that the next start verifies the whole store.
    marker: Arc<PathBuf>,
    /// Tests set this to make the next operation panic.
    #[cfg(test)]
    pub(super) must_panic: Arc<std::sync::atomic::AtomicBool>,
}

/// The open file, which belongs to the apply thread.
pub(super) struct Disk {
    database: Database,
    path: PathBuf,
    fuse: Fuse,
    write_back: SyncSender<()>,
}

/// A snapshot of the file as of one commit. Any thread can read from it until the file is closed.
pub(super) struct Reader {
    values: ReadOnlyTable<Sequence, &'static [u8]>,
    changes: ReadOnlyTable<Sequence, &'static [u8]>,
    base: ReadOnlyTable<&'static [u8], &'static [u8]>,
    leases: ReadOnlyTable<i64, &'static [u8]>,
    pub(super) fuse: Fuse,
}

/// A write transaction.
pub(super) struct Writer {
    transaction: WriteTransaction,
    fuse: Fuse,
}

/// An iterator over the changes in one chunk.
pub(super) struct Chunk {
    /// The sequence number of the next change.
    pub(super) sequence: Sequence,
    rest: Bytes,
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the on-disk store failed: {}", self.0)
    }
}

impl error::Error for DiskError {}

impl<E: Into<redb::Error>> From<E> for DiskError {
    fn from(error: E) -> DiskError {
        DiskError(error.into().to_string())
    }
}

/// Fails unless `value` is still the one that was put.
fn verify(entry: &Entry, value: &[u8]) -> Result<(), DiskError> {
    match crc32fast::hash(value) == entry.value_checksum {
        true => Ok(()),
        false => Err(corrupt("a value does not match its checksum")),
    }
}

pub(super) fn corrupt(what: impl fmt::Display) -> DiskError {
    DiskError(format!("it is corrupt ({what}); replace this replica"))
}

impl Fuse {
    /// Fails if any operation on the file has failed.
    pub(super) fn check(&self) -> Result<(), DiskError> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Runs an operation on the file, unless an earlier one failed.
    fn guard<T>(&self, operation: impl FnOnce() -> Result<T, DiskError>) -> Result<T, DiskError> {
        self.check()?;
        // Unwind safety does not matter here, because after a panic nothing touches the file again.
        let result = catch_unwind(AssertUnwindSafe(|| {
            #[cfg(test)]
            assert!(!self.must_panic.swap(false, std::sync::atomic::Ordering::Relaxed));
            operation()
        }));
        let result = result.unwrap_or_else(|_| Err(corrupt("the storage engine panicked")));
        result.map_err(|error| {
            let blow = || {
                // Without the marker, the next start would merely find the damage later.
                let _ = File::create(&*self.marker);
                error
            };
            self.failure.get_or_init(blow).clone()
        })
    }

    /// The first failure, unless the file was merely closed.
    pub(super) fn damage(&self) -> Option<DiskError> {
        self.failure.get().filter(|DiskError(reason)| reason != CLOSED).cloned()
    }

    /// Sends all readers away, without casting suspicion on the file.
    fn close(&self) {
        let _ = self.failure.set(DiskError(CLOSED.into()));
    }
}

fn checksum(key: &[u8], row: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(row);
    hasher.finalize().to_le_bytes()
}

/// Appends our own checksum to a row. See "Damage" at the top of this file.
fn append_checksum(key: &[u8], mut row: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(key, &row);
    row.extend(checksum);
    row
}

fn verify_checksum<'a>(key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], DiskError> {
    match stored.split_last_chunk() {
        Some((row, expected)) if checksum(key, row) == *expected => Ok(row),
        _ => Err(corrupt("a row does not match its checksum")),
    }
}

/// Starts a thread that syncs the file in the background. All calls wait during a checkpoint, so we
/// want little to be left for it to write. The thread can ignore errors: it opens the file
/// separately, so the checkpoint's own fsync still reports them.
fn start_write_back(path: &Path) -> Result<SyncSender<()>, DiskError> {
    let file = File::options().write(true).open(path)?;
    let (sender, requests) = sync_channel(1);
    thread::Builder::new().name("write-back".into()).spawn(move || {
        for () in requests {
            let _ = file.sync_data();
        }
        // The database has been closed. If it has also been deleted, a snapshot is about to need
        // its space, but any remaining reader would keep the file alive. Truncating frees it now.
        if file.metadata().is_ok_and(|file| file.nlink() == 0) {
            let _ = file.set_len(0);
        }
    })?;
    Ok(sender)
}

/// The disk space that a file takes. redb's file is sparse, so that can be far less than its
/// length.
pub(crate) fn bytes_on_disk(file: &std::fs::Metadata) -> u64 {
    // POSIX systems count in blocks of 512 bytes here, whatever the file system uses.
    file.blocks() * 512
}

/// Reads a table that has at most one row, and may not exist yet.
fn only_row<V: redb::Value>(
    transaction: &redb::ReadTransaction, table: TableDefinition<(), V>,
) -> Result<Option<redb::OwnedAccessGuard<V>>, DiskError> {
    match transaction.open_table(table) {
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        table => Ok(table?.get_owned(())?),
    }
}

impl Disk {
    /// Opens the store's file in `dir`, creating it if necessary.
    pub(super) fn open(dir: &Path) -> Result<Disk, DiskError> {
        let path = dir.join(FILE);
        if !path.exists() {
            // redb refuses to open a file whose creation was interrupted, so we create it under
            // another name and rename it.
            let new = dir.join("store.new");
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            Database::create(&new)?.close()?;
            std::fs::rename(new, &path)?;
            little_raft_cluster::store::sync_dir(dir)?;
        }
        let fuse = Fuse { marker: Arc::new(dir.join(SUSPECT)), ..Fuse::default() };
        let database = fuse.guard(|| {
            let mut builder = Database::builder();
            builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(fuse.marker.exists());
            Ok(builder.open(&path)?)
        })?;
        Ok(Disk { database, fuse, write_back: start_write_back(&path)?, path })
    }

    /// Deletes the file, and starts over with an empty one.
    pub(super) fn clear(&mut self) -> Result<(), DiskError> {
        self.fuse.check()?;
        self.fuse.close();
        if self.path.exists() {
            std::fs::remove_file(&self.path)?;
        }
        little_raft_cluster::store::create_dir(self.dir())?;
        *self = Disk::open(self.dir())?;
        Ok(())
    }

    pub(super) fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }

    /// Whether an earlier run failed while it was using this file.
    pub(super) fn is_suspect(&self) -> bool {
        self.fuse.marker.exists()
    }

    /// Records that all of the file has been read since that failure, and found intact.
    pub(super) fn clear_suspicion(&self) -> Result<(), DiskError> {
        Ok(std::fs::remove_file(&*self.fuse.marker)?)
    }

    /// Gives unused pages back to the file system, if there are many. redb cannot do that while
    /// anybody reads, so this has to happen right after opening the file.
    pub(super) fn shrink(&mut self, summary: &Summary) -> Result<(), DiskError> {
        self.fuse.guard(|| {
            let on_disk = bytes_on_disk(&self.path.metadata()?);
            // Counting the pages means reading all of them, which would take most of a restart. So we
            // only do that if the file is larger than its contents can explain, or if space is short.
            let is_oversized = on_disk / EXPANSION as u64 > summary.held_bytes;
            let is_tight = summary.space.iter().any(|report| report.is_tight);
            if on_disk <= WORTH_SHRINKING || !(is_oversized || is_tight) {
                return Ok(());
            }
            let stats = self.database.begin_write()?.stats()?;
            let used = stats.allocated_pages() * stats.page_size() as u64;
            if on_disk.saturating_sub(used) > used.max(WORTH_SHRINKING) {
                self.database.compact(CompactionMode::Balanced)?;
            }
            Ok(())
        })
    }

    /// The summary of the last checkpoint, or `None` if there has not been one.
    pub(super) fn summary(&self) -> Result<Option<Vec<u8>>, DiskError> {
        self.fuse.guard(|| {
            let transaction = self.database.begin_read()?;
            match only_row(&transaction, SUMMARY)? {
                Some(row) => Ok(Some(verify_checksum(&[], row.value())?.to_vec())),
                // Every checkpoint writes both rows. If we took a damaged file for a new one,
                // `roll_back` would delete all of its values.
                None if only_row(&transaction, POSITION)?.is_some() => {
                    Err(corrupt("the summary of its last checkpoint is missing"))
                }
                None => Ok(None),
            }
        })
    }

    /// Removes the changes that were written after the checkpoint with this summary, along with their
    /// values. Also creates any tables that do not exist yet.
    pub(super) fn roll_back(&self, summary: &Summary) -> Result<Reader, DiskError> {
        let end = summary.history_end;
        self.fuse.guard(|| {
            let writer = self.begin()?;
            let transaction = &writer.transaction;
            transaction.open_table(VALUES)?.retain_in(end.., |_, _| false)?;
            transaction.open_table(CHANGES)?.retain_in(end.., |_, _| false)?;
            for deletion in &summary.unwritten_deletions {
                transaction.open_table(CHANGES)?.retain_in(deletion.sequences(), |_, _| false)?;
            }
            transaction.open_table(BASE)?;
            transaction.open_table(LEASES)?;
            self.commit(writer)
        })
    }

    pub(super) fn read_base(&self, mut add: impl FnMut(&[u8], Entry)) -> Result<(), DiskError> {
        self.fuse.guard(|| {
            for row in self.database.begin_read()?.open_table(BASE)?.iter()? {
                let (key, entry) = row?;
                let entry = postcard::from_bytes(verify_checksum(key.value(), entry.value())?);
                add(key.value(), entry.map_err(corrupt)?);
            }
            Ok(())
        })
    }

    pub(super) fn leases(&self) -> Result<Vec<Vec<u8>>, DiskError> {
        self.fuse.guard(|| {
            let mut leases = Vec::new();
            for row in self.database.begin_read()?.open_table(LEASES)?.iter()? {
                let (id, lease) = row?;
                leases.push(verify_checksum(&id.value().to_le_bytes(), lease.value())?.to_vec());
            }
            Ok(leases)
        })
    }

    /// The position of the last checkpoint, of which there must have been one.
    pub(super) fn position(&self) -> Result<Vec<u8>, DiskError> {
        self.fuse.guard(|| {
            let row = only_row(&self.database.begin_read()?, POSITION)?;
            let row = row.ok_or_else(|| corrupt("its position in the log is missing"))?;
            Ok(verify_checksum(&[], row.value())?.to_vec())
        })
    }

    pub(super) fn begin(&self) -> Result<Writer, DiskError> {
        self.fuse.guard(|| {
            Ok(Writer { transaction: self.database.begin_write()?, fuse: self.fuse.clone() })
        })
    }

    /// Commits without an fsync.
    pub(super) fn commit(&self, mut writer: Writer) -> Result<Reader, DiskError> {
        self.fuse.guard(|| {
            writer.transaction.set_durability(Durability::None)?;
            writer.transaction.commit()?;
            let _ = self.write_back.try_send(());
            self.reader()
        })
    }

    /// Commits durably, together with a new summary.
    pub(super) fn checkpoint(
        &self, mut writer: Writer, summary: &Summary,
    ) -> Result<Reader, DiskError> {
        let row = append_checksum(&[], summary.encode_to_vec());
        self.fuse.guard(|| {
            writer.transaction.open_table(SUMMARY)?.insert((), &row[..])?;
            // This makes redb commit in two phases. It can then tell a damaged checkpoint from an
            // interrupted one, and will not silently fall back to the previous one.
            writer.transaction.set_quick_repair(true);
            writer.transaction.commit()?;
            self.reader()
        })
    }

    fn reader(&self) -> Result<Reader, DiskError> {
        let transaction = self.database.begin_read()?;
        Ok(Reader {
            values: transaction.open_table(VALUES)?,
            changes: transaction.open_table(CHANGES)?,
            base: transaction.open_table(BASE)?,
            leases: transaction.open_table(LEASES)?,
            fuse: self.fuse.clone(),
        })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.fuse.close();
    }
}

impl Writer {
    /// Appends changes and their values, numbering them from `first`.
    pub(super) fn append<'a>(
        &self, first: Sequence, changes: impl Iterator<Item = (&'a Change, Option<&'a Bytes>)>,
    ) -> Result<(), DiskError> {
        self.fuse.guard(|| {
            let mut values = self.transaction.open_table(VALUES)?;
            let mut chunks = self.transaction.open_table(CHANGES)?;
            let mut insert_chunk = |start: Sequence, chunk| {
                let row = append_checksum(&start.to_le_bytes(), chunk);
                let replaced = chunks.insert(start, &row[..])?;
                debug_assert!(replaced.is_none(), "each change is written only once");
                Ok::<(), DiskError>(())
            };
            // New values always go at the end, so a cursor saves us a search for each.
            let mut end_of_values = values.upper_bound_mut(Bound::<Sequence>::Unbounded)?;
            let mut row = Vec::new();
            let mut chunk = Vec::new();
            let mut chunk_start = first;
            let mut chunk_offset = None;
            for (sequence, (change, value)) in (first..).zip(changes) {
                if let Some((value, entry)) = value.zip(change.new.as_ref()) {
                    verify(entry, value)?;
                    row.resize(lz4_flex::block::get_maximum_output_size(value.len()), 0);
                    let length =
                        lz4_flex::block::compress_into(value, &mut row).map_err(corrupt)?;
                    row.truncate(length);
                    end_of_values.insert_before(sequence, &row[..])?;
                }
                // We only learn a change's length by encoding it. So we append it to the chunk, and
                // if it does not fit, split it off again to begin the next one.
                let previous_length = chunk.len();
                chunk = postcard::serialize_with_flavor(change, chunk).map_err(corrupt)?;
                let quota_bytes = change.offset - *chunk_offset.get_or_insert(change.offset);
                let is_overfull = chunk.len() > CHUNK_BYTES || quota_bytes >= CHUNK_SPAN;
                if is_overfull && previous_length > 0 {
                    let next = chunk.split_off(previous_length);
                    insert_chunk(chunk_start, chunk)?;
                    chunk = next;
                    chunk_start = sequence;
                    chunk_offset = Some(change.offset);
                }
            }
            if !chunk.is_empty() {
                insert_chunk(chunk_start, chunk)?;
            }
            Ok(end_of_values.close()?)
        })
    }

    /// Collects the oldest chunks for as long as `is_garbage` agrees. It is called with a chunk's
    /// changes and the sequence number that follows them. Returns the sequence number after the
    /// last chunk collected, or 0 if there was none.
    pub(super) fn collect(
        &self, mut is_garbage: impl FnMut(&[Change], Sequence) -> bool,
    ) -> Result<Sequence, DiskError> {
        self.fuse.guard(|| {
            let mut values = self.transaction.open_table(VALUES)?;
            let mut chunks = self.transaction.open_table(CHANGES)?;
            let mut base = self.transaction.open_table(BASE)?;
            let mut end = 0;
            loop {
                let oldest =
                    chunks.first()?.map(|(start, row)| Chunk::new(start.value(), row.value()));
                let Some(oldest) = oldest.transpose()? else { return Ok(end) };
                let start = oldest.sequence;
                let changes: Vec<Change> = oldest.collect::<Result<_, _>>()?;
                let next = start + changes.len() as Sequence;
                if !is_garbage(&changes, next) {
                    return Ok(end);
                }
                chunks.remove(start)?;
                end = next;
                for change in changes {
                    let Change { key, new, .. } = &change;
                    if let Some(entry) = new {
                        let row = postcard::to_vec(entry).map_err(corrupt)?;
                        base.insert(&key[..], &append_checksum(key, row)[..])?;
                    } else {
                        base.remove(&key[..])?;
                    }
                    if let Some(old) = change.freed() {
                        values.remove(old.value_id)?;
                    }
                }
            }
        })
    }

    /// Writes each lease, or deletes it if it is `None`.
    pub(super) fn set_leases(
        &self, leases: impl Iterator<Item = (i64, Option<Vec<u8>>)>,
    ) -> Result<(), DiskError> {
        self.fuse.guard(|| {
            let mut table = self.transaction.open_table(LEASES)?;
            for (id, lease) in leases {
                match lease {
                    Some(lease) => {
                        table.insert(id, &append_checksum(&id.to_le_bytes(), lease)[..])?
                    }
                    None => table.remove(id)?,
                };
            }
            Ok(())
        })
    }

    pub(super) fn set_position(&self, position: Vec<u8>) -> Result<(), DiskError> {
        self.fuse.guard(|| {
            let row = append_checksum(&[], position);
            self.transaction.open_table(POSITION)?.insert((), &row[..])?;
            Ok(())
        })
    }
}

impl Reader {
    pub(super) fn value(&self, entry: &Entry) -> Result<Bytes, DiskError> {
        self.fuse.guard(|| {
            let row = self.values.get(entry.value_id)?;
            let row = row.ok_or_else(|| corrupt("a value is missing"))?;
            let value =
                lz4_flex::block::decompress(row.value(), entry.value_bytes).map_err(corrupt)?;
            verify(entry, &value)?;
            Ok(value.into())
        })
    }

    /// The sequence number of the oldest change that has not been collected, if there is one.
    pub(super) fn oldest(&self) -> Result<Option<Sequence>, DiskError> {
        self.fuse.guard(|| Ok(self.changes.first()?.map(|(start, _)| start.value())))
    }

    /// The chunk that contains the change `sequence`, positioned at that change.
    pub(super) fn chunk(&self, sequence: Sequence) -> Result<Chunk, DiskError> {
        self.fuse.guard(|| {
            let missing = || corrupt("a change is missing");
            let (start, row) =
                self.changes.range(..=sequence)?.next_back().ok_or_else(missing)??;
            let mut chunk = Chunk::new(start.value(), row.value())?;
            while chunk.sequence < sequence {
                chunk.next().ok_or_else(missing)??;
            }
            let is_found = chunk.sequence == sequence && !chunk.rest.is_empty();
            if is_found { Ok(chunk) } else { Err(missing()) }
        })
    }

    /// The total size of the pages in use. This reads the whole file.
    pub(super) fn used_bytes(&self) -> Result<u64, DiskError> {
        self.fuse.guard(|| {
            let tables = [
                self.values.stats()?,
                self.changes.stats()?,
                self.base.stats()?,
                self.leases.stats()?,
            ];
            let pages = |table: &redb::TableStats| {
                table.stored_bytes() + table.metadata_bytes() + table.fragmented_bytes()
            };
            Ok(tables.iter().map(pages).sum())
        })
    }
}

impl Chunk {
    fn new(sequence: Sequence, row: &[u8]) -> Result<Chunk, DiskError> {
        let rest = Bytes::copy_from_slice(verify_checksum(&sequence.to_le_bytes(), row)?);
        Ok(Chunk { sequence, rest })
    }
}

impl Iterator for Chunk {
    type Item = Result<Change, DiskError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let bytes = std::mem::take(&mut self.rest);
        let (change, rest) = match postcard::take_from_bytes(&bytes) {
            Ok(decoded) => decoded,
            Err(error) => return Some(Err(corrupt(error))),
        };
        self.rest = bytes.slice(bytes.len() - rest.len()..);
        self.sequence += 1;
        Some(Ok(change))
    }
}
