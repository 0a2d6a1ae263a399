//! Gets a state out of a group, so that it can become the initial state of a new group.

use super::header::{BackupInfo, MAGIC, Origin};
use super::target::{BackupTarget, explain};
use crate::api::dyn_store::DynStore;
use crate::api::error::READS_THE_MACHINE;
use crate::api::health::SnapshotTask;
use crate::api::loss_mark::without_loss_mark;
use crate::api::progress::{Meter, Meters};
use crate::api::snapshot_writer::{Encoder, SnapshotWriter};
use crate::api::state::State;
use crate::api::store::{Position, Store};
use crate::protocol::snapshot::{SnapshotData, write_to_file, write_to_memory};
use crate::storage::format::read_header;
use crate::storage::paced::Paced;
use crate::storage::space::check_reserve;
use crate::util::stack::with_large_stack;
use little_raft_codec::{decode, decode_exactly};
use little_raft_system::files;
use little_raft_system::files::{Access, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;

pub(crate) const IF_CORRUPT: &str = "use another backup";

/// Writes a state or a store to a file, and blocks until the file is durable. The new backup
/// belongs to no group. If `file` is already such a backup, we replace it atomically. If `file` is
/// a group's backup, we keep that one under another name. For a running replica, use
/// [`Handle::write_backup`](crate::Handle::write_backup).
///
/// ```
/// use little_raft_cluster::backup;
/// use little_raft_cluster::testing::TestCluster;
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value = self.value.saturating_add(amount); self.value }
/// # }
/// # let dir = tempfile::tempdir()?;
/// # let file = dir.path().join("backup");
///
/// backup::write(&file, &Sum { value: 40 })?;
/// let restored = TestCluster::of(backup::read::<Sum>(&file)?, 3);
/// assert_eq!(restored.submit(2)?, 42);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// If the snapshot or the disk fails, if a state cannot be serialized and read back, or if a
/// store's position shows that a restore was interrupted. Rather than fill a disk that a log may
/// need, this function fails with [`ErrorKind::StorageFull`] once only 64 MiB are left, or less on
/// a tiny disk. It fails with [`ErrorKind::AlreadyExists`] rather than replace a symbolic link or a
/// file that is not a backup, and with [`ErrorKind::ResourceBusy`] if another backup is being written to
/// the same path.
pub fn write<S: Store>(file: impl AsRef<Path>, store: &S) -> io::Result<()> {
    write_store(BackupTarget::create(file)?, store, Origin::Unknown)
}

pub(super) fn write_store(
    target: BackupTarget, store: &dyn DynStore, origin: Origin,
) -> io::Result<()> {
    store.check_complete()?;
    let write = |encoder| {
        write_from(&target.file, origin, store.snapshot_with(encoder)?, &Meters::default())
    };
    let written = with_large_stack(|| Encoder::try_both(write)).flatten();
    written.map_err(|error| target.explain(error))?;
    target.finish()
}

/// Returns a writer with the same bytes, which no longer holds the view.
pub(crate) fn encode_in_memory(writer: SnapshotWriter, meter: Meter) -> io::Result<SnapshotWriter> {
    let version = writer.version;
    let (data, _) = write_to_memory(writer, meter)?;
    let mut encoded =
        SnapshotWriter::new(move |to| Ok(io::copy(&mut data.reader(0), to).map(drop)?));
    encoded.version = version;
    Ok(encoded)
}

/// Replaces the file's content. The calling thread needs a large stack, unless the view is encoded
/// already.
pub(crate) fn write_from(
    file: &File, origin: Origin, writer: SnapshotWriter, meters: &Meters,
) -> io::Result<()> {
    let meter = meters.start(SnapshotTask::BackingUp, None);
    let header = BackupInfo::new(origin, writer.version).encode()?;
    let mut to = file.try_clone()?;
    to.set_len(0)?;
    to.rewind()?;
    to.write_all(&header)?;
    let check = || check_reserve(file.space());
    write_to_file(writer, meter, &mut Paced::new(&mut to, &check)).map(drop)
}

/// Checks that a stream begins like a backup. A wrong file may be of any size, so call this before
/// you copy or send the rest.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if they are not those of a backup.
pub fn check_beginning(from: impl Read) -> io::Result<()> {
    let mut beginning = Vec::new();
    from.take(MAGIC.len() as u64).read_to_end(&mut beginning)?;
    if beginning != MAGIC.as_bytes() {
        let text = "this file is not a backup, or it is still compressed: check the file";
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(())
}

/// Copies a backup from a stream to a new, private file.
///
/// # Errors
/// As for [`check_beginning`], or any error of the disk.
pub fn copy(mut from: impl Read, to: &Path) -> io::Result<()> {
    check_beginning(&mut from)?;
    let mut file = files().open(to, Access::Create)?;
    file.write_all(MAGIC.as_bytes())?;
    io::copy(&mut from, &mut file).map(drop)
}

/// Checks the format and the checksums of a backup, and describes it.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, or any error of the disk.
pub fn verify(file: impl AsRef<Path>) -> io::Result<BackupInfo> {
    let (header, data) = open_with_header(file.as_ref())?;
    data.restore(&Meters::default(), IF_CORRUPT, |_| Ok(header))
}

/// Converts a backup's header to version 1, which release 0.4 can read. The new header is shorter,
/// and overwrites the end of the old one. Returns the offset at which the converted backup begins.
///
/// # Errors
/// If the file is no backup, or the disk fails.
pub fn abridge_header(file: &Path) -> io::Result<u64> {
    let beginning = read_header(&mut files().open(file, Access::Read)?)?;
    let (header, rest) = BackupInfo::decode(&beginning).ok_or(ErrorKind::InvalidData)?;
    let abridged = header.abridged().encode()?;
    let start = (beginning.len() - rest.len()).checked_sub(abridged.len());
    let mut file = files().open(file, Access::Write)?;
    let start = file.seek(SeekFrom::Start(start.ok_or(ErrorKind::InvalidData)? as u64))?;
    file.write_all(&abridged)?;
    Ok(start)
}

/// Whether this is a backup that records the group that it was taken of.
pub fn is_of_a_group(file: &Path) -> bool {
    // Pipes and devices have no length, and opening one could block.
    files().metadata(file).is_ok_and(|metadata| metadata.len > 0)
        && open_with_header(file).is_ok_and(|(header, _)| header.lineage().is_some())
}

/// Verifies a backup, and then streams it into a new store with [`Store::restore_backup`]. Do that
/// for every initial member, and start each with [`Config::restoring`](crate::Config::restoring).
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, and [`ErrorKind::AlreadyExists`] if the store
/// has a position in some group's log. Both leave the store untouched. After an error of the store
/// itself, don't use the store until another restore has succeeded.
pub fn restore<S: Store>(file: impl AsRef<Path>, store: &mut S) -> io::Result<()> {
    let path = file.as_ref();
    with_large_stack(|| restore_into(path, store))?
}

fn restore_into(path: &Path, store: &mut dyn DynStore) -> io::Result<()> {
    if store.position()?.is_some_and(|position| position != Position::RESTORING) {
        let text = "this store belongs to a replica: restore the backup into a new store";
        return Err(io::Error::new(ErrorKind::AlreadyExists, text));
    }
    open(path)?.restore(&Meters::default(), IF_CORRUPT, |from| {
        store.sync_at(Position::RESTORING).and_then(|()| store.restore_backup(from))
    })?;
    store.sync_at(Position::NOWHERE)
}

/// Reads a backup that [`write()`] has written. To restore the backup, give the result to every
/// initial member as the initial state, along with [`Config::restoring`](crate::Config::restoring).
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, has a field or a variant that `S` lacks, or
/// has a field that `S` loads as another value than its writer did.
pub fn read<S: State>(file: impl AsRef<Path>) -> io::Result<S> {
    read_state(file.as_ref(), decode)
}

/// Like [`read`], but each field must have exactly the content that was written. Use it in a test,
/// on a backup of your previous release, to see whether this release reads the backup the same way.
///
/// Unlike `read`, this also checks a backup from Little Raft 0.3, and the order within strings.
///
/// This ignores the order within collections, the [unchecked fields](State::UNCHECKED_FIELDS), and
/// a field that only one of the two releases leaves out with `skip_serializing_if`.
///
/// # Errors
/// As for [`read`], or [`ErrorKind::InvalidData`] with the name of a field that has changed.
/// That may be harmless, as with a decimal "-0.00" that comes back as "0.00".
pub fn read_exactly<S: State>(file: impl AsRef<Path>) -> io::Result<S> {
    read_state(file.as_ref(), decode_exactly)
}

/// Opens a backup without verifying its checksum.
fn open(path: &Path) -> io::Result<SnapshotData> {
    open_with_header(path).map(|(_, data)| data)
}

pub(crate) fn open_with_header(path: &Path) -> io::Result<(BackupInfo, SnapshotData)> {
    let open = || {
        let mut file = files().open(path, Access::Read)?;
        let beginning = read_header(&mut file)?;
        let Some((header, rest)) = BackupInfo::decode(&beginning) else { return Ok(None) };
        let data = SnapshotData::in_file(file, path, beginning.len() - rest.len(), drop)?;
        Ok(data.map(|data| (header, data)))
    };
    open().map_err(|error| explain(error, "read", path))?.ok_or_else(|| {
        let path = path.display();
        let text = format!(
            "{path} is damaged, or is not a backup that this release recognizes: use another \
                 backup"
        );
        io::Error::new(ErrorKind::InvalidData, text)
    })
}

type Decode<S> = fn(&[u8], &[&str]) -> Result<S, little_raft_codec::CodecError>;

fn read_state<S: State>(path: &Path, decode: Decode<S>) -> io::Result<S> {
    let bytes = read_bytes(path)?;
    let encoded = without_loss_mark(&bytes);
    let decoded = with_large_stack(|| decode(encoded, S::UNCHECKED_FIELDS))?;
    decoded.map_err(|reason| unreadable(&reason, path))
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.restore(&Meters::default(), IF_CORRUPT, |from| from.read_to_end(&mut bytes))?;
    Ok(bytes)
}

pub(super) fn unreadable(reason: &little_raft_codec::CodecError, path: &Path) -> io::Error {
    let path = path.display();
    let text = format!(
        "this program cannot read {path} ({reason}): use the program that wrote the backup. \
         {READS_THE_MACHINE}"
    );
    io::Error::new(ErrorKind::InvalidData, text)
}
