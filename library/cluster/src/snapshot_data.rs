//! The content of a snapshot: an encoded state, followed by its CRC-32. The checksum stays with the
//! state all the way from the replica that took the snapshot to the one that loads it.
//!
//! The core holds on to the latest snapshot, in case a follower needs it. That should not cost as
//! much memory again as the state itself, so a [`SnapshotData`] only refers to its bytes. They can
//! move to a file while the core has it, as those of a snapshot from the leader do:
//!
//! ```text
//!             the storage writes them                the replica loads the state
//!     Memory ─────────────────────────► MemoryAndFile ───────────────────────────► File
//! ```
//!
//! A snapshot that we read at a start begins in the middle, and one that we take of the running
//! state begins at the end. Without a disk, they all stay in memory.

use bytes::Bytes;
use little_raft_system::files::File;
use little_raft_system::sync::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

const CHECKSUM_BYTES: usize = size_of::<u32>();

/// Refers to the bytes of a snapshot. Clones refer to the same ones.
#[derive(Clone)]
pub struct SnapshotData {
    size: usize,
    location: Arc<Mutex<Location>>,
}

#[derive(Clone)]
enum Location {
    Memory(Bytes),
    MemoryAndFile(Bytes, FileTail),
    File(FileTail),
}

/// An open file, from `position` to its end. Each clone reads at its own pace, so that we can send
/// a snapshot to several followers at once, even after its file has been deleted.
#[derive(Clone)]
pub(crate) struct FileTail {
    file: Arc<Mutex<File>>,
    position: u64,
}

impl SnapshotData {
    fn new(size: usize, location: Location) -> SnapshotData {
        SnapshotData { size, location: Arc::new(Mutex::new(location)) }
    }

    /// Adds the checksum to an encoded state.
    pub(crate) fn from_state(mut bytes: Vec<u8>) -> SnapshotData {
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        SnapshotData::new(bytes.len(), Location::Memory(bytes.into()))
    }

    /// Takes an encoded state with its checksum. `None` if the two don't match.
    pub(crate) fn verify(bytes: Bytes) -> Option<SnapshotData> {
        let (state, checksum) = bytes.split_last_chunk()?;
        let is_intact = crc32fast::hash(state) == u32::from_le_bytes(*checksum);
        is_intact.then(|| SnapshotData::new(bytes.len(), Location::Memory(bytes)))
    }

    /// Refers to what [`write_with_checksum`] has put into a file.
    pub(crate) fn from_file(tail: FileTail) -> io::Result<SnapshotData> {
        let size = tail.file.lock().metadata()?.len - tail.position;
        Ok(SnapshotData::new(size as usize, Location::File(tail)))
    }

    /// How many bytes there are, including the checksum.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn reader(&self) -> Box<dyn Read + Send> {
        match self.location.lock().clone() {
            Location::Memory(bytes) => Box::new(Cursor::new(bytes)),
            Location::MemoryAndFile(_, tail) | Location::File(tail) => Box::new(tail),
        }
    }

    /// Unless the bytes have a file already, calls `file_for` to get one that contains them.
    pub(crate) fn ensure_file(
        &self, file_for: impl FnOnce(&[u8]) -> io::Result<FileTail>,
    ) -> io::Result<()> {
        let mut location = self.location.lock();
        if let Location::Memory(bytes) = &*location {
            *location = Location::MemoryAndFile(bytes.clone(), file_for(bytes)?);
        }
        Ok(())
    }

    /// Returns the encoded state, so that the replica can load it. If the bytes have a file, we
    /// stop keeping them in memory, and this must not be called again.
    pub(crate) fn state_to_load(&self) -> Bytes {
        let mut location = self.location.lock();
        let bytes = match location.clone() {
            Location::Memory(bytes) => bytes,
            Location::MemoryAndFile(bytes, tail) => {
                *location = Location::File(tail);
                bytes
            }
            Location::File(_) => unreachable!("we never load a snapshot that we took or loaded"),
        };
        bytes.slice(..bytes.len() - CHECKSUM_BYTES)
    }
}

/// Lets `write_state` write an encoded state, and adds its checksum. It may seek and write again,
/// so we only hash what is there afterwards.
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

impl FileTail {
    pub(crate) fn new(file: File, position: usize) -> FileTail {
        FileTail { file: Arc::new(Mutex::new(file)), position: position as u64 }
    }
}

impl Read for FileTail {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(self.position))?;
        let count = file.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

// A serialized message only has an empty placeholder, and the bytes travel behind the message. That
// way the sender need not read its file into memory, and the receiver need not copy them.
impl Serialize for SnapshotData {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&[])
    }
}

impl<'de> Deserialize<'de> for SnapshotData {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SnapshotData, D::Error> {
        let _placeholder = Bytes::deserialize(deserializer)?;
        Ok(SnapshotData::from_state(Vec::new()))
    }
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotData").field("size", &self.size).finish_non_exhaustive()
    }
}
