//! The storage for your own types. It encodes them by name, and keeps the bytes in the log.

use super::initial_members::check_or_record;
use super::wal::identity::create_empty;
use super::wal::log::Wal;
use super::wal::{create_beside, identity};
use crate::protocol::convert::{convert_snapshot, convert_update};
use crate::protocol::encodings::Encodings;
use crate::protocol::identity::Identity;
use bytes::Bytes;
use little_raft::{LogUpdate, ReplicaID, Storage};
use little_raft_codec::{decode, encode_large};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;
use std::io::{self, ErrorKind};
use std::marker::PhantomData;
use std::mem::take;
use std::path::{Path, PathBuf};

/// A [`Storage`] that keeps one replica's log and snapshot in a directory.
///
/// ```
/// # use little_raft_cluster::storage::{ClusterID, DiskStorage, Identity};
/// # let parent = tempfile::tempdir()?;
/// # let dir = parent.path().join("data");
/// // Once, when you set up the replica. All replicas get the same cluster ID.
/// let identity = Identity { cluster: ClusterID::random(), replica: 1 };
/// DiskStorage::create(&dir, identity)?;
///
/// // At every start. Pass the result to `Replica::with_storage`.
/// let storage: DiskStorage<String> = DiskStorage::open(&dir, identity)?;
/// let storage = storage.with_initial_members([1, 2, 3])?;
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// Transitions and snapshots are stored by name, so you can reorder fields and variants, add a
/// variant, and add a field that has a default. Once a transition has been compacted, it is never
/// decoded again, so you can delete it from your program.
///
/// An `Endpoint` refuses a transition that cannot be encoded. In a `Cluster` of your own, call
/// [`check_transition`](crate::endpoint::check_transition) from `refuse_transitions`. Otherwise such
/// a transition stops the leader that has proposed it, and leaves the log intact.
#[derive(Debug)]
pub struct DiskStorage<T, D = Vec<u8>> {
    wal: Wal<Bytes, Bytes>,
    dir: PathBuf,
    unchecked: &'static [&'static str],
    /// The transitions of the next update that an `Endpoint` has already encoded, so that we need
    /// not encode them again.
    encodings: Encodings,
    data: PhantomData<fn() -> (T, D)>,
}

impl<T, D> DiskStorage<T, D> {
    /// Opens the data directory that [`create`](DiskStorage::create) made for this replica.
    ///
    /// # Errors
    /// * [`ErrorKind::NotFound`] if no replica was created there.
    /// * [`ErrorKind::InvalidInput`] if the directory belongs to another replica or another
    ///   cluster.
    /// * [`ErrorKind::InvalidData`] if the directory has another format version.
    /// * [`ErrorKind::ResourceBusy`] if another process has the directory open.
    pub fn open(dir: impl AsRef<Path>, identity: Identity) -> io::Result<DiskStorage<T, D>> {
        let dir = dir.as_ref().to_path_buf();
        let wal = Wal::open(&dir, identity)?;
        let encodings = Encodings::default();
        Ok(DiskStorage { wal, dir, unchecked: &[], encodings, data: PhantomData })
    }

    /// Records the members that the cluster began with, and refuses any other list from then on.
    /// Call this at every start, with the same list at every replica, including those that join later.
    /// The order does not matter, and neither do later changes of the members.
    ///
    /// You can add this call to an existing service. We then check the list against the first entry
    /// of the log. If that entry has been compacted, we have to trust the first list that we get.
    ///
    /// # Errors
    /// * [`ErrorKind::InvalidInput`] if the list is empty, or the cluster began with other members.
    /// * [`ErrorKind::InvalidData`] if the record is damaged, or has another format version.
    /// * Any error of the disk. If there is no record yet, that includes a corrupt log.
    pub fn with_initial_members(
        self, members: impl IntoIterator<Item = ReplicaID>,
    ) -> io::Result<DiskStorage<T, D>> {
        check_or_record(&self.wal, &self.dir, &members.into_iter().collect())?;
        Ok(self)
    }

    /// Uses segments of this many bytes instead of 64 MiB. Space is freed a segment at a time.
    pub fn with_segment_size(mut self, bytes: u64) -> DiskStorage<T, D> {
        self.wal.set_segment_size(bytes);
        self
    }

    /// Names the fields that you have removed or converted on purpose. Otherwise `load` fails
    /// rather than lose or change what is stored in them.
    pub fn with_unchecked_fields(mut self, names: &'static [&'static str]) -> DiskStorage<T, D> {
        self.unchecked = names;
        self
    }
}

impl<T: Serialize + DeserializeOwned, D: Serialize + DeserializeOwned> DiskStorage<T, D> {
    /// Returns what [`load`](Storage::load) would return for this directory, without
    /// changing any files.
    ///
    /// # Errors
    /// If the directory is in use, cannot be read, or is corrupt.
    pub fn read(dir: impl AsRef<Path>) -> io::Result<Option<LogUpdate<T, D>>> {
        let dir = dir.as_ref();
        Wal::read(dir)?.map(|stored| Self::decode(stored, &[], dir)).transpose()
    }

    fn decode(
        stored: LogUpdate<Bytes, Bytes>, unchecked: &[&str], dir: &Path,
    ) -> io::Result<LogUpdate<T, D>> {
        let decoded = convert_update(
            stored,
            |_, entry| entry.transitions.iter().map(|bytes| decode(bytes, unchecked)).collect(),
            |data| decode(&data, unchecked),
        );
        decoded.map_err(|error| {
            let dir = dir.display();
            let message = format!(
                "this program cannot read a transition or the snapshot in {dir}: {error}. Run the \
                 version of the program that wrote it"
            );
            io::Error::new(ErrorKind::InvalidData, message)
        })
    }
}

impl<T, D> Storage<T, D> for DiskStorage<T, D>
where
    T: Serialize + DeserializeOwned + 'static,
    D: Serialize + DeserializeOwned,
{
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, D>>> {
        let stored = self.wal.load()?;
        stored.map(|stored| Self::decode(stored, self.unchecked, &self.dir)).transpose()
    }

    fn persist(&mut self, mut update: LogUpdate<T, D>) -> io::Result<()> {
        let not_written = |error| {
            let message = format!(
                "a transition or a snapshot was not written, and the log is intact: {error}"
            );
            io::Error::new(ErrorKind::InvalidInput, message)
        };
        let encode_snapshot =
            |snapshot| convert_snapshot(snapshot, |data| encode_large(&data, self.unchecked));
        let snapshot = update.snapshot.take().map(encode_snapshot).transpose();
        let mut encodings = take(&mut self.encodings);
        let update = convert_update(
            update,
            |index, entry| encodings.take(index, entry),
            |_| Ok(Bytes::new()),
        );
        self.wal.persist_with(update.map_err(not_written)?, snapshot.map_err(not_written)?)
    }

    fn register_encodings(&mut self, encodings: Box<dyn Any>) {
        self.encodings = *encodings.downcast().unwrap_or_default();
    }
}

// The types make no difference here. Fixing them to `()` saves the caller from having to name any.
impl DiskStorage<()> {
    /// Creates the data directory of a new replica, along with any missing parents.
    ///
    /// A replica is only created once in its life, so keep this out of your normal start-up path.
    /// Otherwise an unmounted volume looks like a first start, and the replica forgets its votes.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if the directory is not empty, or any error of the disk.
    pub fn create(dir: impl AsRef<Path>, identity: Identity) -> io::Result<()> {
        let dir = dir.as_ref();
        let _lock = create_empty(dir, identity::NAME)?;
        create_beside(dir, identity)
    }
}
