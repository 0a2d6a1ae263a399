//! What a handle keeps in Raft's log.
//!
//! Commands and states are only bytes here. A replica can therefore store them, vote on them and
//! send them to others even if its own program cannot read them.

use bytes::Bytes;
use little_raft::{LogId, LogUpdate, StateMachineTransition};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

/// What a [`Handle`](crate::Handle) puts into the log. You only need to name this type if you give
/// the handle a [`Storage`](little_raft::Storage) of your own, which can store it with serde.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Transition {
    pub(crate) content: Content,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Content {
    Noop,
    /// The state that the group starts with. Only the first one in the log counts.
    InitialState(Bytes),
    /// An encoded command, and the stream through which its caller's replica sent it.
    Command {
        stream: StreamID,
        command: Bytes,
    },
}

/// Identifies the commands that one replica sends to the leader of one term. It is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct StreamID(#[serde(with = "postcard::fixint::le")] pub(crate) u64);

impl Transition {
    /// Roughly how many bytes this takes up in a queue or in the log.
    pub(crate) fn size(&self) -> usize {
        match &self.content {
            Content::Noop => 0,
            Content::InitialState(bytes) | Content::Command { command: bytes, .. } => size(bytes),
        }
    }
}

/// What we count for these bytes in a queue. Even an empty item needs some bookkeeping.
pub(crate) fn size(bytes: &[u8]) -> usize {
    const OVERHEAD: usize = 32;
    bytes.len() + OVERHEAD
}

// A replica recognizes its commands by their stream and their order, so we have no use for IDs.
impl StateMachineTransition for Transition {
    type TransitionID = ();

    fn get_id(&self) {}
}

/// Whether a stored log has this entry, or has it as its base.
pub(crate) fn contains<D>(log: &LogUpdate<Transition, D>, id: LogId) -> bool {
    let entry = id.index.checked_sub(log.first).and_then(|offset| log.entries.get(offset));
    id == log.base || entry.is_some_and(|entry| entry.term == id.term)
}

/// The last entry of a stored log, or its base if it has no entries.
pub(crate) fn last_entry<D>(log: &LogUpdate<Transition, D>) -> LogId {
    let term = log.entries.last().map_or(log.base.term, |entry| entry.term);
    LogId { term, index: log.base.index + log.entries.len() }
}

/// The encoded state in a [`Handle`](crate::Handle)'s snapshot. You only need to name this type if
/// you give the handle a [`Storage`](little_raft::Storage) of your own, which can store it with
/// serde.
//
// The bytes end with their CRC-32, which stays with them from the replica that took the snapshot to
// the one that loads it. Clones share their `Copies`, so that the core's clone need not keep a
// large snapshot in memory once we have it in a file.
#[derive(Clone, Default)]
pub struct SnapshotData {
    size: usize,
    copies: Arc<Mutex<Copies>>,
}

#[derive(Default)]
struct Copies {
    memory: Option<Bytes>,
    file: Option<FileReader>,
}

/// Reads a file from its own position. The file is open, so this works even after it is deleted.
#[derive(Clone)]
struct FileReader {
    file: Arc<Mutex<File>>,
    position: u64,
}

const CHECKSUM_BYTES: usize = size_of::<u32>();

impl SnapshotData {
    /// Lets `write_state` write an encoded state, and keeps it in memory.
    pub(crate) fn new(
        write_state: impl FnOnce(&mut Cursor<Vec<u8>>) -> io::Result<()>,
    ) -> io::Result<SnapshotData> {
        let mut bytes = Cursor::default();
        write_with_checksum(&mut bytes, write_state)?;
        Ok(SnapshotData::from_bytes(bytes.into_inner().into()))
    }

    /// Refers to what [`write_with_checksum`] has put into a file, from `position` to its end.
    pub(crate) fn from_file(file: File, position: u64) -> io::Result<SnapshotData> {
        let size = (file.metadata()?.len() - position) as usize;
        let data = SnapshotData { size, copies: Arc::default() };
        data.set_file(file, position);
        Ok(data)
    }

    /// Takes what another `SnapshotData`'s reader has produced. `None` if it is corrupt.
    pub(crate) fn verify(bytes: Bytes) -> Option<SnapshotData> {
        let (state, checksum) = bytes.split_last_chunk()?;
        let is_intact = crc32fast::hash(state) == u32::from_le_bytes(*checksum);
        is_intact.then(|| SnapshotData::from_bytes(bytes))
    }

    fn from_bytes(bytes: Bytes) -> SnapshotData {
        let size = bytes.len();
        let copies = Copies { memory: Some(bytes), file: None };
        SnapshotData { size, copies: Arc::new(Mutex::new(copies)) }
    }

    /// How many bytes the reader produces.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn reader(&self) -> Box<dyn Read + Send> {
        let copies = self.copies.lock();
        match (&copies.memory, &copies.file) {
            (None, Some(file)) => Box::new(file.clone()),
            (memory, _) => Box::new(Cursor::new(memory.clone().unwrap_or_default())),
        }
    }

    /// All the bytes of a snapshot that has no file yet.
    pub(crate) fn in_memory(&self) -> Bytes {
        self.copies.lock().memory.clone().unwrap_or_default()
    }

    /// Records that the bytes are also in this file, from `position` to its end.
    pub(crate) fn set_file(&self, file: File, position: u64) {
        self.copies.lock().file = Some(FileReader { file: Arc::new(Mutex::new(file)), position });
    }

    pub(crate) fn has_file(&self) -> bool {
        self.copies.lock().file.is_some()
    }

    /// Returns the encoded state, and drops our own copy in memory if we have a file. A snapshot is
    /// loaded once at most, so nobody needs that copy afterwards.
    pub(crate) fn take_state(&self) -> Bytes {
        let mut copies = self.copies.lock();
        let bytes =
            if copies.file.is_some() { copies.memory.take() } else { copies.memory.clone() };
        let bytes = bytes.unwrap_or_default();
        bytes.slice(..bytes.len().saturating_sub(CHECKSUM_BYTES))
    }
}

/// Lets `write_state` write an encoded state, and adds its checksum.
pub(crate) fn write_with_checksum<F: Read + Write + Seek>(
    to: &mut F, write_state: impl FnOnce(&mut F) -> io::Result<()>,
) -> io::Result<()> {
    let start = to.stream_position()?;
    write_state(to)?;
    to.seek(SeekFrom::Start(start))?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = [0; 64 << 10];
    while let count @ 1.. = to.read(&mut buffer)? {
        hasher.update(&buffer[..count]);
    }
    to.write_all(&hasher.finalize().to_le_bytes())
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(self.position))?;
        let count = file.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Serialize for SnapshotData {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::with_capacity(self.size);
        self.reader().read_to_end(&mut bytes).map_err(ser::Error::custom)?;
        serializer.serialize_bytes(&bytes)
    }
}

impl<'de> Deserialize<'de> for SnapshotData {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SnapshotData, D::Error> {
        let bytes = Bytes::deserialize(deserializer)?;
        if bytes.is_empty() {
            return Ok(SnapshotData::default());
        }
        SnapshotData::verify(bytes).ok_or(de::Error::custom("the snapshot is corrupt"))
    }
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotData").field("size", &self.size).finish_non_exhaustive()
    }
}
