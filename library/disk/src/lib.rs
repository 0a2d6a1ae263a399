//! A write-ahead log for [`little_raft`]: each `persist` appends one record to a file, with one
//! fsync.
//!
//! This package is internal: use [`DiskStorage`] from `little_raft_cluster`.
//!
//! # Files
//!
//! The file `identity` records the format version, the cluster and the replica. The log is a
//! sequence of numbered records, split into segments, where `N.segment` starts with record N. When
//! a segment is full, we start the next one. If an old segment's entries have all been compacted,
//! we reuse its file, because overwriting a file is faster than extending it. `N.snapshot` is the
//! snapshot that came with record N, and we only keep the latest.
//!
//! A torn write at the end of the log is discarded with a warning. That is safe because the write
//! was interrupted by a crash, and so was never acknowledged. A corrupt record is an error. We
//! cannot detect that a log has lost its latest records, since it just looks like a shorter log.
//! The README has the details, and `docs/formats.md` in the repository describes every byte.

mod files;
mod identity;
mod paced;
mod record;
mod segment;
mod storage;
mod wal;

pub use files::{create_dir, sync_dir};
pub use identity::read_identity;
pub use little_raft_sans_io::{ClusterID, Identity};
pub use storage::DiskStorage;

// These are for the other packages of Little Raft, and may change in any release.
#[doc(hidden)]
pub use files::{Lock, explain, list_dir, lock_dir, open_patiently, rename_open, write_atomically};
#[doc(hidden)]
pub use identity::{check_owner, create_empty};
#[doc(hidden)]
pub use little_raft_system::files::private_file;
#[doc(hidden)]
pub use paced::{BeforeStep, Paced, STEP};
#[doc(hidden)]
pub use wal::{Wal, encode_sized};

use identity::write_identity;
use little_raft::ReplicaID;
use little_raft_system::files::Access;
use segment::Segment;
use std::io;
use std::path::Path;

/// Creates the data directory of a new replica, along with any missing parents.
///
/// Call this once in the life of a replica. If its data is ever lost, do not create it again under
/// the same ID: add a replica with a new one to the cluster instead.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`] if the directory is not empty, or any error of the disk.
pub fn create(dir: impl AsRef<Path>, cluster: ClusterID, replica: ReplicaID) -> io::Result<()> {
    let dir = dir.as_ref();
    let _lock = create_empty(dir, identity::NAME)?;
    create_beside(dir, Identity { cluster, replica })
}

/// Creates a log in a directory that has other files of the caller's, but none of a log.
#[doc(hidden)]
pub fn create_beside(dir: &Path, identity: Identity) -> io::Result<()> {
    // A directory has a segment from the very start, so one without any has lost its log.
    let first = Segment::path(dir, 1);
    let file = little_raft_system::files().open(&first, Access::WriteOrCreate);
    file.and_then(|file| file.sync_all()).map_err(|error| explain(error, "create", &first))?;
    sync_dir(dir)?;
    write_identity(dir, identity)
}

// The types make no difference here. Fixing them saves the caller from having to name any.
impl DiskStorage<()> {
    /// Creates the data directory of a new replica, along with any missing parents.
    ///
    /// Call this once in the life of a replica, and keep it out of your normal start-up path.
    /// Otherwise an unmounted volume looks like a first start, and the replica forgets its votes.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if the directory is not empty, or any error of the disk.
    pub fn create(dir: impl AsRef<Path>, identity: Identity) -> io::Result<()> {
        create(dir, identity.cluster, identity.replica)
    }
}
