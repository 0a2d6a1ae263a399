//! A frozen view of a store, on its way into a snapshot or a backup.

use super::error::{StoreResult, to_io};
use super::loss_mark::LOSS_MARK;
use super::state::State;
use super::view_thread::{Freeze, ViewThread};
use little_raft_codec::structure::hash_in_any_order;
use little_raft_codec::{Draft, Encoded, decode_exactly, encode_snapshot};
use std::fmt;
use std::io::{self, BufWriter, ErrorKind, Read, Seek, Write};

/// Stores read and write a few bytes at a time, so a file needs a buffer. Its size is arbitrary.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

/// What [`Store::snapshot`](crate::Store::snapshot) returns: a view of the data that no longer
/// changes, and the code that writes it.
///
/// ```
/// # let rows = std::sync::Arc::new(vec![String::new()]);
/// let frozen = rows.clone();
/// let writer = little_raft_cluster::SnapshotWriter::new(move |to| {
///     Ok(frozen.iter().try_for_each(|row| writeln!(to, "{row}"))?)
/// });
/// ```
pub struct SnapshotWriter {
    data: Data,
    pub(crate) size_hint: u64,
    pub(crate) version: Option<u32>,
    /// Whether the `State` was loaded from a snapshot that a [`LOSS_MARK`] flags as lossy. If so,
    /// we flag this snapshot too, because the state may still differ from the other replicas'.
    pub(crate) inherits_loss: bool,
}

type WriteView = Box<dyn FnOnce(&mut dyn Write) -> StoreResult<()> + Send>;

enum Data {
    Stream(WriteView),
    /// Returns the encoded `State`. The closure either has the bytes already, or encodes a clone.
    Value(Box<dyn FnOnce() -> io::Result<Box<dyn EncodedState>> + Send>),
}

/// How to write a [`State`]. Both encoders also check that their output can be decoded again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoder {
    /// Checks its output while commands continue to be applied, and needs little memory. It fails
    /// with [`ErrorKind::Unsupported`] for a few unusual types.
    Streaming,
    /// Also handles the types that `Streaming` cannot, but borrows the state until it has checked
    /// its output.
    Buffered,
}

impl Encoder {
    /// Calls `write` with the streaming encoder, and again with the buffered encoder if streaming
    /// is unsupported.
    pub(crate) fn try_both<R>(mut write: impl FnMut(Encoder) -> io::Result<R>) -> io::Result<R> {
        match write(Encoder::Streaming) {
            Err(error) if error.kind() == ErrorKind::Unsupported => write(Encoder::Buffered),
            result => result,
        }
    }
}

/// Where a snapshot is written.
pub(crate) trait Medium: Read + Write + Seek {}

impl<T: Read + Write + Seek> Medium for T {}

/// Describes a number or a string in a state that changes when the state is saved and loaded.
pub(crate) type Loss = little_raft_codec::CodecError;

impl SnapshotWriter {
    /// `write` is called at most once, on another thread. Its writer is buffered, and fails if the
    /// replica stops. We add the checksum.
    pub fn new(
        write: impl FnOnce(&mut dyn Write) -> StoreResult<()> + Send + 'static,
    ) -> SnapshotWriter {
        SnapshotWriter::of(Data::Stream(Box::new(write)))
    }

    fn of(data: Data) -> SnapshotWriter {
        SnapshotWriter { data, size_hint: 0, version: None, inherits_loss: false }
    }

    /// Says about how many bytes will be written. Without a hint, we find out whether a follower is
    /// better off with the log by writing until the snapshot is larger than that log. So a hint is
    /// only worth giving if your writer does much work before its first byte.
    #[must_use]
    pub fn with_size_hint(self, bytes: u64) -> SnapshotWriter {
        SnapshotWriter { size_hint: bytes, ..self }
    }

    /// Names the version of the data's schema, which a [backup](crate::backup::verify) records.
    #[must_use]
    pub fn with_version(self, version: u32) -> SnapshotWriter {
        SnapshotWriter { version: Some(version), ..self }
    }

    /// For a view that borrows from your database, or cannot move between threads. `write` begins
    /// at once on a thread of its own, and this function waits until `write` calls
    /// [`Freeze::done`].
    ///
    /// ```
    /// # #[derive(Clone)] struct Db;
    /// # impl Db { fn read_transaction(&self) -> &[String] { &[] } }
    /// # let database = Db;
    /// let database = database.clone();
    /// let writer = little_raft_cluster::SnapshotWriter::borrowing(move |freeze| {
    ///     let view = database.read_transaction();
    ///     let to = freeze.done();
    ///     Ok(view.iter().try_for_each(|row| writeln!(to, "{row}"))?)
    /// });
    /// ```
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn borrowing(
        write: impl FnOnce(Freeze<'_, &mut dyn Write>) -> StoreResult<()> + Send + 'static,
    ) -> StoreResult<SnapshotWriter> {
        let thread = ViewThread::start(|pipe| {
            let mut to = BufWriter::with_capacity(BUFFER_BYTES, pipe);
            write(pipe.freeze(&mut to))?;
            Ok(to.flush()?)
        })?;
        Ok(SnapshotWriter::new(|to| thread.copy_to(to, &|| false)))
    }

    /// The size and the CRC-32 of the data that a `Store` writes.
    pub(crate) fn checksum(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<(u64, u32)> {
        let Data::Stream(write) = self.data else {
            return Err(io::Error::other("use `Scan::of_value` for a `State`"));
        };
        let mut checksum = Checksum { size: 0, hasher: crc32fast::Hasher::new(), is_cancelled };
        write_buffered(write, &mut checksum)?;
        Ok((checksum.size, checksum.hasher.finalize()))
    }

    /// Encodes the state right now, because later commands could change a clone. If the user has
    /// promised that clones are independent, we only clone now, and encode the clone later.
    pub(crate) fn of_value<S: State>(state: &S, encoder: Encoder) -> SnapshotWriter {
        if S::CLONES_ARE_INDEPENDENT {
            let copy = state.clone();
            return SnapshotWriter::of(Data::Value(Box::new(move || encode(&copy, encoder))));
        }
        let encoded = encode(state, encoder);
        SnapshotWriter::of(Data::Value(Box::new(|| encoded)))
    }

    /// Not part of the public API.
    #[doc(hidden)]
    pub fn write(self, to: &mut dyn Write) -> io::Result<Option<Loss>> {
        match self.data {
            Data::Stream(write) => write_buffered(write, to).map(|()| None),
            Data::Value(encode) => encode()?.write(to, self.inherits_loss),
        }
    }

    /// A hash that ignores order, because two equal `HashMap`s may be written in different orders.
    /// Fails if the data cannot be written. Not part of the public API.
    #[doc(hidden)]
    pub fn fingerprint(self) -> io::Result<u64> {
        let mut fingerprint = Fingerprint::default();
        self.write(&mut fingerprint)?;
        Ok(fingerprint.sum)
    }
}

fn write_buffered(write: WriteView, to: &mut dyn Write) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    write(&mut to).map_err(to_io)?;
    to.flush()
}

fn encode<S: State>(state: &S, encoder: Encoder) -> io::Result<Box<dyn EncodedState>> {
    if encoder == Encoder::Streaming {
        return Ok(Box::new(Draft::of(state)?));
    }
    let encoded = encode_snapshot(state, S::UNCHECKED_FIELDS).map_err(io::Error::other)?;
    let find_loss = |bytes: &[u8]| decode_exactly::<S>(bytes, S::UNCHECKED_FIELDS).err();
    Ok(Box::new(Checked { encoded, find_loss }))
}

/// An encoded [`State`], with its type erased.
trait EncodedState: Send {
    fn write(self: Box<Self>, to: &mut dyn Write, inherits_loss: bool) -> io::Result<Option<Loss>>;
}

impl<S: State> EncodedState for Draft<S> {
    fn write(self: Box<Self>, to: &mut dyn Write, inherits_loss: bool) -> io::Result<Option<Loss>> {
        if inherits_loss {
            to.write_all(&LOSS_MARK)?;
        }
        Draft::write(*self, to).map(|()| None)
    }
}

struct Checked {
    encoded: Encoded,
    find_loss: fn(&[u8]) -> Option<Loss>,
}

impl EncodedState for Checked {
    fn write(self: Box<Self>, to: &mut dyn Write, inherits_loss: bool) -> io::Result<Option<Loss>> {
        let Encoded { bytes, is_lossy } = &self.encoded;
        if *is_lossy || inherits_loss {
            to.write_all(&LOSS_MARK)?;
        }
        to.write_all(bytes)?;
        Ok(if *is_lossy { (self.find_loss)(bytes) } else { None })
    }
}

#[derive(Default)]
struct Fingerprint {
    sum: u64,
}

impl Write for Fingerprint {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.sum = self.sum.wrapping_add(hash_in_any_order(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Checksum<'a> {
    size: u64,
    hasher: crc32fast::Hasher,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Write for Checksum<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the replica is stopping"));
        }
        self.size += bytes.len() as u64;
        self.hasher.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter").finish_non_exhaustive()
    }
}
