//! The log, and the files that take its place.
//!
//! `wal` persists it, `window` and `replication` send and receive it, `rosters` finds the rosters
//! in it, and `loader` builds the state from it. `compaction` shortens it. A follower that is too
//! far behind needs `archive` and `transfers` on the leader, and `download` on its own side.
//! `backups` are the same kind of file, for clients. `files` deletes what nobody needs, and `space`
//! watches the disk.

pub(super) mod archive;
pub(super) mod backups;
pub(super) mod compaction;
pub(super) mod download;
pub(super) mod files;
pub(super) mod loader;
pub(super) mod replication;
pub(super) mod rosters;
pub(super) mod space;
pub(super) mod transfers;
pub(super) mod wal;
pub(super) mod window;
