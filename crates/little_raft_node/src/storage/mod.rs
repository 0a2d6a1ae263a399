//! The files of a node. The WAL itself is `little_raft_disk`.

pub(crate) mod data_dir;
pub(crate) mod files;
pub(crate) mod snapshots;
pub(crate) mod state_dir;
