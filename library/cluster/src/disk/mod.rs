//! The data directory of a process:
//!
//! ```text
//! manifest                       its cluster, the groups that have data, and those that are gone
//! lock
//! groups/NAME/seat               who this replica of the group is
//! groups/NAME/                   its write-ahead log, as `little_raft_disk` writes it
//! groups/NAME/INDEX-TERM.state   its latest snapshot, unless that is a checkpoint
//! groups/NAME/*.part             a snapshot that is still arriving
//! groups/NAME/applied            the last entry that it has applied, and the members' marks
//! groups/NAME/applying           the command in which it has died, if any
//! admin/                         not ours
//! ```
//!
//! Read `format`, `space`, `directory`, `folder`, `applied`, `journal`, `snapshots` and `storage`.
//! `backup`, `recovery` and `inspection` are for the operator.

pub(crate) mod applied;
pub(crate) mod backup;
pub(crate) mod directory;
pub(crate) mod folder;
mod format;
pub(crate) mod inspection;
pub(crate) mod journal;
pub(crate) mod recovery;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod storage;
