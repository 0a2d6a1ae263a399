//! Ready-made implementations of the core's [`Storage`](little_raft::Storage) trait.
//!
//! If you run a [`Replica`](little_raft::Replica) yourself, give it a [`DiskStorage`], or a
//! [`MemoryStorage`] in tests. To write a storage of your own, see [`append`]. A
//! [`Host`](crate::Host) manages its own storage, in a data directory with these files:
//!
//! ```text
//! manifest                       its cluster, the groups that have data, and those that are gone
//! lock
//! groups/NAME/meta               who this replica of the group is
//! groups/NAME/identity           whom the log belongs to
//! groups/NAME/*.segment          the write-ahead log
//! groups/NAME/INDEX-TERM.state   the latest snapshot, unless the store keeps its own position
//! groups/NAME/*.part             a snapshot that is still arriving
//! groups/NAME/*.deleted          an old snapshot whose space has yet to be freed
//! groups/NAME/applied            the last applied entry, and the members' high-water marks
//! groups/NAME/applying           the command that crashed the process, if any
//! admin/                         reserved for an operator's tools
//! ```

// * `data_dir`, `group_dir`: the directories of a host and of a group, with `manifest` and `meta`.
// * `wal`: the write-ahead log.
// * `snapshot_files`: the snapshots beside the write-ahead log.
// * `log`: combines `wal` and `snapshot_files` into the `Storage` of a group.
// * `deleter`: frees old segments and snapshots in the background.
// * `applied`, `crash_marker`: the files `applied` and `applying`.
// * `disk_storage`, `memory`, `updates`: the public storages, and the rule for merging updates.
// * `initial_members`: the file in which a `DiskStorage` records how its cluster began.
// * `files`, `format`, `paced`: helpers for durable writes, file headers and large files.
// * `space`: checks for free disk space and file descriptors.

pub(crate) mod applied;
pub(crate) mod crash_marker;
pub(crate) mod data_dir;
pub(crate) mod deleter;
pub(crate) mod disk_storage;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod group_dir;
pub(crate) mod initial_members;
pub(crate) mod log;
pub(crate) mod memory;
pub(crate) mod paced;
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
