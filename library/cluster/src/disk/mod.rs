//! The data directory of a process:
//!
//! ```text
//! manifest                       its identity, its groups, and the addresses that it has learned
//! lock
//! groups/NAME/                   one group's write-ahead log, as `little_raft_disk` writes it
//! groups/NAME/INDEX-TERM.state   its latest snapshot
//! groups/NAME/applied            the last entry that it has applied
//! ```
//!
//! Read `format`, `directory`, `applied`, `snapshots`, `storage` and `backup`.

pub(crate) mod applied;
pub(crate) mod backup;
pub(crate) mod directory;
mod format;
pub(crate) mod snapshots;
pub(crate) mod storage;
