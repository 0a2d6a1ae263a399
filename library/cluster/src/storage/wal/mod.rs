//! A write-ahead log for [`little_raft`]: each `persist` appends one record to a file, with one
//! fsync.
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
//! was interrupted by a crash, and so was never acknowledged. A corrupt record is an error, unless
//! the later segments have all that we need. We
//! cannot detect that a log has lost its latest records, since it just looks like a shorter log.
//! `docs/guarantees.md` in the repository lists the faults, and `docs/formats.md` every byte.
//!
//! # Modules
//!
//! `record` is the format of a record, `segment` is one file of records, and `log` is the sequence
//! of segments, in which `index` finds old entries. `identity` reads and writes the file of that name.

pub(crate) mod identity;
pub(crate) mod index;
pub(crate) mod log;
pub(crate) mod record;
mod segment;

use super::files::{explain, sync_dir};
use crate::protocol::identity::Identity;
use identity::write_identity;
use little_raft_system::files::Access;
use segment::Segment;
use std::io;
use std::path::Path;

/// Creates a log in a directory that may hold other files of the caller's, but has no log files.
pub(crate) fn create_beside(dir: &Path, identity: Identity) -> io::Result<()> {
    // A directory has a segment from the very start, so a directory without segments has lost its
    // log.
    let first = Segment::path(dir, 1);
    let file = little_raft_system::files().open(&first, Access::WriteOrCreate);
    file.and_then(|file| file.sync_all()).map_err(|error| explain(error, "create", &first))?;
    sync_dir(dir)?;
    write_identity(dir, identity)
}
