//! The data directory of a process:
//!
//! ```text
//! manifest                       its cluster, the groups that have data, and those that are gone
//! lock
//! groups/NAME/meta               who this replica of the group is
//! groups/NAME/                   its write-ahead log, as `little_raft_disk` writes it
//! groups/NAME/INDEX-TERM.state   its latest snapshot, unless that is a checkpoint
//! groups/NAME/*.part             a snapshot that is still arriving
//! groups/NAME/applied            the last entry that it has applied, and the members' marks
//! groups/NAME/applying           the command in which it has died, if any
//! admin/                         not ours
//! ```
//!
//! Read `format`, `space`, `data_dir`, `group_dir`, `applied`, `crash_marker`, `snapshots` and `storage`.
//! `backup`, `recovery` and `inspection` are for the operator.

pub(crate) mod applied;
pub(crate) mod crash_marker;
pub(crate) mod data_dir;
pub(crate) mod disk_storage;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod group_dir;
pub(crate) mod log;
pub(crate) mod memory;
pub(crate) mod paced;
pub(crate) mod replica_storage;
pub(crate) mod snapshot_files;
pub(crate) mod space;
pub(crate) mod updates;
pub(crate) mod wal;

pub use crate::protocol::identity::{ClusterID, Identity};
pub use disk_storage::DiskStorage;
pub use memory::MemoryStorage;
pub use updates::{append, append_to};

// Not part of the public API. Our tests and the simulator read and write files with these.
#[doc(hidden)]
pub use {files::write_atomically, wal::identity::read_identity, wal::log::Wal};
