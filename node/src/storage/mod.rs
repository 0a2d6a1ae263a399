//! The files in a node's data directory. The WAL itself is implemented by `little_raft_disk`.

pub(crate) mod data_dir;
pub(crate) mod files;
pub(crate) mod snapshots;
pub(crate) mod state_dir;
