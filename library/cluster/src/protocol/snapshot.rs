//! The content of a snapshot or a backup: the bytes that a store has written, and their CRC-32. The
//! checksum travels with the bytes all the way from the replica that wrote the snapshot to the
//! replica that restores it.
//!
//! A snapshot can be larger than memory, so a [`SnapshotData`] only refers to its bytes, which are
//! in a file. Only a backup that is on its way to its file and the audit of a test keep them in
//! memory. In two cases, a `SnapshotData` has no bytes at all:
//!
//! * In a message, it only announces the size and the checksum, and the follower fetches the bytes.
//! * A store that keeps its own position need not write out its data to compact the log. Such a
//!   snapshot is a *checkpoint*, and only says that the store is durable up to there.

use crate::api::health::SnapshotTask;
use crate::api::loss_mark::LOSS_MARK;
use crate::api::progress::{Meter, Metered, Meters};
use crate::api::snapshot_writer::{BUFFER_BYTES, Loss, Medium, SnapshotWriter};
use bytes::Bytes;
use little_raft::{LogId, Snapshot};
use little_raft_system::files::File;
use little_raft_system::simulator::Action;
use little_raft_system::sync::Mutex;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{self, BufReader, Cursor, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

const CHECKSUM_BYTES: usize = size_of::<u32>();

/// Refers to the bytes of a snapshot. Clones refer to the same bytes.
#[derive(Clone, Serialize, Deserialize)]
pub struct SnapshotData {
    /// The size of the snapshot in bytes.
    pub size: u64,
    /// The CRC-32 of the bytes. It is encoded with a fixed width, or the order of a `HashMap` could
    /// change the course of a simulation.
    #[serde(with = "postcard::fixint::le")]
    pub checksum: u32,
    #[serde(skip)]
    location: Option<Location>,
}

#[derive(Clone)]
enum Location {
    Memory(Bytes),
    File(FileTail),
}

/// An open file, from `position` on. Each clone reads at its own pace, so that we can send a
/// snapshot to several followers at once, even after its file has been deleted.
#[derive(Clone)]
struct FileTail {
    shared: Arc<SharedFile>,
    position: u64,
}

struct SharedFile {
    /// The open file, which is only `None` while we are being dropped.
    file: Mutex<Option<File>>,
    /// The file's path, which we only need for errors.
    path: PathBuf,
    /// Whether a read has failed, or has found the file too short.
    is_unreadable: AtomicBool,
    close: Box<dyn Fn(File) + Send + Sync>,
}

/// The last reference to a file is often dropped on the replica's thread, which must not wait while
/// the file's blocks are freed.
impl Drop for SharedFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.get_mut().take() {
            (self.close)(file);
        }
    }
}

impl SnapshotData {
    pub(crate) fn checkpoint() -> SnapshotData {
        SnapshotData { size: 0, checksum: u32::MAX, location: None }
    }

    /// Whether this is a checkpoint, which stands for a store's own data. An empty snapshot is
    /// different, because it has the checksum 0.
    pub fn is_checkpoint(&self) -> bool {
        self.size == 0 && self.checksum == u32::MAX
    }

    pub(crate) fn in_memory(bytes: Vec<u8>) -> SnapshotData {
        let size = bytes.len() as u64;
        let checksum = crc32fast::hash(&bytes);
        SnapshotData { size, checksum, location: Some(Location::Memory(bytes.into())) }
    }

    /// Refers to a snapshot that begins at `start`, and ends with its checksum, which is not
    /// verified yet. Returns `None` if the file is too short to hold a checksum. `close` gets the
    /// file once the last reference to it is gone.
    pub(crate) fn in_file(
        mut file: File, path: &Path, start: usize, close: impl Fn(File) + Send + Sync + 'static,
    ) -> io::Result<Option<SnapshotData>> {
        let Some(size) = file.metadata()?.len.checked_sub((start + CHECKSUM_BYTES) as u64) else {
            return Ok(None);
        };
        let position = start as u64;
        let mut checksum = [0; CHECKSUM_BYTES];
        file.seek(SeekFrom::Start(position + size))?;
        file.read_exact(&mut checksum)?;
        let checksum = u32::from_le_bytes(checksum);
        let file = Mutex::new(Some(file));
        let close = Box::new(close);
        let shared = SharedFile { file, path: path.into(), is_unreadable: false.into(), close };
        let tail = FileTail { shared: Arc::new(shared), position };
        Ok(Some(SnapshotData { size, checksum, location: Some(Location::File(tail)) }))
    }

    pub(crate) fn has_bytes(&self) -> bool {
        self.location.is_some()
    }

    /// Whether the snapshot of a `State` begins with the `LOSS_MARK`, which flags the state as
    /// lossy.
    pub(crate) fn has_loss_mark(&self) -> io::Result<bool> {
        let mut start = Vec::new();
        self.reader(0).take(1).read_to_end(&mut start)?;
        Ok(start.first() == LOSS_MARK.first())
    }

    /// Whether some reader has failed, perhaps on another thread.
    pub(crate) fn is_unreadable(&self) -> bool {
        let Some(Location::File(tail)) = &self.location else { return false };
        tail.shared.is_unreadable.load(Relaxed)
    }

    /// Reads from `offset` to the end.
    pub(crate) fn reader(&self, offset: u64) -> Box<dyn Read + Send> {
        let offset = offset.min(self.size);
        match self.location.clone() {
            None => Box::new(io::empty()),
            Some(Location::Memory(bytes)) => Box::new(Cursor::new(bytes.slice(offset as usize..))),
            Some(Location::File(mut tail)) => {
                tail.position += offset;
                Box::new(tail.take(self.size - offset))
            }
        }
    }

    /// Verifies the checksum, and only then lets `restore` read the bytes. `advice` says what to do
    /// about a corrupt file.
    pub(crate) fn restore<R>(
        &self, meters: &Meters, advice: &str, restore: impl FnOnce(&mut dyn Read) -> io::Result<R>,
    ) -> io::Result<R> {
        if let Some(Location::File(FileTail { shared, .. })) = &self.location {
            let found = self.read(meters.start(SnapshotTask::Verifying, Some(self.size)), hash)?;
            if found.finalize() != self.checksum {
                let text = format!("{} is corrupt: {advice}", shared.path.display());
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }
        }
        self.read(meters.start(SnapshotTask::Restoring, Some(self.size)), restore)
    }

    fn read<R>(
        &self, meter: Meter, read: impl FnOnce(&mut dyn Read) -> io::Result<R>,
    ) -> io::Result<R> {
        let mut metered = Metered::new(self.reader(0), meter);
        let result = read(&mut BufReader::with_capacity(BUFFER_BYTES, &mut metered));
        metered.finish(result)
    }
}

/// Writes a snapshot to memory.
pub(crate) fn write_to_memory(
    writer: SnapshotWriter, meter: Meter,
) -> io::Result<(SnapshotData, Option<Loss>)> {
    let mut memory = Cursor::new(Vec::new());
    let mut metered = Metered::new(&mut memory, meter);
    let result = writer.write(&mut metered);
    let loss = metered.finish(result)?;
    Ok((SnapshotData::in_memory(memory.into_inner()), loss))
}

/// Writes a snapshot at the file's current position, followed by its checksum. We compute the
/// checksum by reading the written bytes back from the file.
pub(crate) fn write_to_file(
    writer: SnapshotWriter, meter: Meter, file: &mut dyn Medium,
) -> io::Result<Option<Loss>> {
    let start = file.stream_position()?;
    let mut file = Metered::new(file, meter);
    let result = writer.write(&mut file).and_then(|loss| {
        file.seek(SeekFrom::Start(start))?;
        let checksum = hash(&mut file)?.finalize();
        file.write_all(&checksum.to_le_bytes())?;
        Action::WritesSnapshot { checksum }.observe();
        Ok(loss)
    });
    file.finish(result)
}

/// Hashes everything up to the end.
pub(crate) fn hash(from: &mut dyn Read) -> io::Result<crc32fast::Hasher> {
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = [0; BUFFER_BYTES];
    while let count @ 1.. = from.read(&mut buffer)? {
        hasher.update(&buffer[..count]);
    }
    Ok(hasher)
}

impl Read for FileTail {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = self.shared.file.lock();
        let file = file.as_mut().expect("we hold a reference");
        let result = file.seek(SeekFrom::Start(self.position)).and_then(|_| file.read(buffer));
        // Nobody reads beyond the snapshot, so we should never reach the end of the file.
        if !matches!(result, Ok(1..)) && !buffer.is_empty() {
            self.shared.is_unreadable.store(true, Relaxed);
        }
        let count = result?;
        self.position += count as u64;
        Ok(count)
    }
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotData").field("size", &self.size).finish_non_exhaustive()
    }
}

/// Identifies a snapshot. Two snapshots of the same state need not have the same bytes, so the last
/// entry is not enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotID {
    pub(crate) last: LogId,
    #[serde(with = "postcard::fixint::le")]
    pub(crate) checksum: u32,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Fetch {
    pub(crate) snapshot: SnapshotID,
    /// A number that changes each time that the follower goes back to fill a gap.
    pub(crate) attempt: u64,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

/// The answer to a `Fetch`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) fetch: Fetch,
    /// The bytes of the chunk. They follow the encoded message, so that the leader's replica thread
    /// need not read the file.
    #[serde(skip)]
    pub(crate) bytes: Bytes,
}

impl SnapshotID {
    pub(crate) fn of(snapshot: &Snapshot<SnapshotData>) -> SnapshotID {
        SnapshotID { last: snapshot.last(), checksum: snapshot.data.checksum }
    }
}
