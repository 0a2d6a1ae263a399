//! A frozen view of a store, on its way into a snapshot or a backup.

use super::error::{StoreResult, to_io};
use super::loss_mark::LOSS_MARK;
use super::state::State;
use super::view_thread::{Freeze, ViewThread};
use little_raft_codec::structure::hash_in_any_order;
use little_raft_codec::{Encoded, encode_and_drop, encode_snapshot};
use little_raft_codec::{decode_exactly, digest_in_any_order, encode};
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
    /// Whether a `State` descends from a snapshot with a [`LOSS_MARK`].
    pub(crate) inherits_loss: bool,
}

type WriteView = Box<dyn FnOnce(&mut dyn Write) -> StoreResult<()> + Send>;

enum Data {
    Stream(WriteView),
    /// The clone of a `State`. Unlike a stream, a value can be inspected and read back.
    Value(Box<dyn Value>),
}

/// How to write a [`State`]. Both encoders also check that their output can be decoded again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoder {
    /// Needs little memory, but fails with [`ErrorKind::Unsupported`] for a few unusual types.
    Streaming,
    /// Also handles the types that `Streaming` cannot.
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

/// Names a number or a string of a state that changes when it is loaded again.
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

    pub(crate) fn of_value(state: impl State) -> SnapshotWriter {
        SnapshotWriter::of(Data::Value(Box::new(state)))
    }

    /// Writes the data from the current position on.
    pub(crate) fn write(self, to: &mut dyn Medium, encoder: Encoder) -> io::Result<Option<Loss>> {
        match self.data {
            Data::Stream(write) => write_buffered(write, to).map(|()| None),
            Data::Value(value) => value.write(to, encoder, self.inherits_loss),
        }
    }

    /// A hash that ignores order, because two equal `HashMap`s may be written in different orders.
    /// Fails if the data cannot be written. Not part of the public API.
    #[doc(hidden)]
    pub fn fingerprint(self) -> io::Result<u64> {
        match self.data {
            Data::Stream(write) => {
                let mut fingerprint = Fingerprint::default();
                write_buffered(write, &mut fingerprint)?;
                Ok(fingerprint.sum)
            }
            Data::Value(value) => value.fingerprint(),
        }
    }

    /// For a [`State`], a hash that depends on the order of its lists, and so of its `HashSet`s.
    #[cfg(feature = "testing")]
    pub(crate) fn ordered_digest_of_value(&self) -> Option<u64> {
        let Data::Value(value) = &self.data else { return None };
        value.ordered_digest()
    }
}

fn write_buffered(write: WriteView, to: &mut dyn Write) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    write(&mut to).map_err(to_io)?;
    to.flush()
}

/// A [`State`] whose type we no longer know.
trait Value: Send {
    fn write(
        self: Box<Self>, to: &mut dyn Medium, encoder: Encoder, inherits_loss: bool,
    ) -> io::Result<Option<Loss>>;

    fn fingerprint(&self) -> io::Result<u64>;

    #[cfg(feature = "testing")]
    fn ordered_digest(&self) -> Option<u64>;
}

impl<S: State> Value for S {
    fn write(
        self: Box<S>, mut to: &mut dyn Medium, encoder: Encoder, inherits_loss: bool,
    ) -> io::Result<Option<Loss>> {
        if encoder == Encoder::Streaming {
            if inherits_loss {
                to.write_all(&LOSS_MARK)?;
            }
            // If it is the medium that has failed, `Metered` reports that error instead of ours.
            let unsupported = |error| io::Error::new(ErrorKind::Unsupported, error);
            return encode_and_drop(*self, &mut to).map(|()| None).map_err(unsupported);
        }
        let encoded = encode_snapshot(&*self, S::UNCHECKED_FIELDS);
        let Encoded { bytes, is_lossy } = encoded.map_err(io::Error::other)?;
        drop(self);
        if is_lossy || inherits_loss {
            to.write_all(&LOSS_MARK)?;
        }
        to.write_all(&bytes)?;
        Ok(is_lossy.then(|| decode_exactly::<S>(&bytes, S::UNCHECKED_FIELDS).err()).flatten())
    }

    fn fingerprint(&self) -> io::Result<u64> {
        encode(self).map_err(io::Error::other)?;
        digest_in_any_order(self).map_err(io::Error::other)
    }

    #[cfg(feature = "testing")]
    fn ordered_digest(&self) -> Option<u64> {
        little_raft_codec::digest_exactly(self).ok()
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
