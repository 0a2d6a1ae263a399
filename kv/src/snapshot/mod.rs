//! etcd's snapshots, which let an operator switch from etcd to kv and back.
//!
//! A snapshot is a `bbolt` file followed by its SHA-256. We use these buckets, in which numbers are
//! big-endian:
//!
//! | Bucket | Key | Value |
//! | --- | --- | --- |
//! | `key` | revision, `_`, a number that orders its changes, and `t` for a deletion | `KeyValue` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | like a key of `key` |
//! | `lease` | ID | `EtcdLease` |
//! | `auth` | `authEnabled`, `authRevision` | one byte, a number |
//! | `authUsers`, `authRoles` | name | `EtcdUser`, `EtcdRole` |
//!
//! Neither direction carries the history along. Like the store, both keep all keys in memory, but
//! only a few values at a time.

mod bbolt;
mod read;
mod write;

pub use bbolt::is_snapshot;
pub use read::convert;
pub(crate) use read::{convert_db, count_members, latest_revision};
pub(crate) use write::write;
