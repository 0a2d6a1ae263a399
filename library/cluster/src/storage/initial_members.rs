//! The file `initial_members`, which says with which voters a `DiskStorage`'s cluster began:
//!
//! ```text
//! little_raft_initial_members 1
//! members 1 2 3
//! checksum 16859754
//! ```
//!
//! Suppose that an operator grows a cluster by changing its list from 1 to 1, 2, 3 on all machines.
//! The empty replicas 2 and 3 are a quorum of the new list, so they elect a leader, which overwrites
//! the log of replica 1. The endpoints notice nothing, because they only compare their lists with
//! each other. Only replica 1's disk can know that the list used to be different.
//!
//! The file is text, so that an operator can look up the list.

use super::files::{explain, other_version, write_atomically};
use super::wal::log::Wal;
use bytes::Bytes;
use little_raft::{LogUpdate, ReplicaID};
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

const NAME: &str = "initial_members";
const MAGIC: &str = "little_raft_initial_members";
const FORMAT_VERSION: &str = "1";

type Members = BTreeSet<ReplicaID>;

/// Fails if the directory of `wal` shows that the cluster began with other members than `given`.
/// Otherwise records `given` there, unless it is recorded already.
pub(super) fn check_or_record(
    wal: &Wal<Bytes, Bytes>, dir: &Path, given: &Members,
) -> io::Result<()> {
    if given.is_empty() {
        let message = "the list of initial members is empty: pass the IDs that the cluster began \
                       with, also at a replica that joins later";
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    let path = dir.join(NAME);
    if let Some(recorded) = read(&path)? {
        return compare(dir, &recorded, given);
    }
    // There is no record yet. Check the list against the log before we record it, because the user
    // may have edited the list in the same release that added this call.
    if let Some(logged) = wal.peek()?.as_ref().and_then(first_voters) {
        compare(dir, logged, given)?;
    }
    wal.check_dir()?;
    write_atomically(&path, |file, _| file.write_all(content(given).as_bytes()))
        .map_err(|error| explain(error, "write", &path))
}

/// The voters in the first leader's first entry, or `None` if the log does not have that entry.
///
/// `log.membership` would not do. Until the first compaction, it only repeats this replica's own
/// arguments, so it is empty at a replica that has joined.
fn first_voters(log: &LogUpdate<Bytes, Bytes>) -> Option<&Members> {
    // Only the initial snapshot has term 0. If the base has a later term, the first entry has been
    // compacted.
    let first = log.entries.first().filter(|_| log.base.term == 0)?;
    Some(&first.membership.as_ref()?.voters)
}

fn compare(dir: &Path, stored: &Members, given: &Members) -> io::Result<()> {
    if stored == given {
        return Ok(());
    }
    let dir = dir.display();
    let [stored, given] = [stored, given].map(Vec::from_iter);
    let message = format!(
        "the cluster in {dir} began with the members {stored:?}, but this start names {given:?} as \
         its initial members. Restore the list {stored:?} on all machines, and keep this \
         directory. To change the members, start each new replica with `joining` and an empty \
         directory, and then add it through `Control`"
    );
    Err(io::Error::new(ErrorKind::InvalidInput, message))
}

fn content(members: &Members) -> String {
    let ids = String::from_iter(members.iter().map(|id| format!(" {id}")));
    with_checksum(&format!("{MAGIC} {FORMAT_VERSION}\nmembers{ids}\n"))
}

fn with_checksum(lines: &str) -> String {
    format!("{lines}checksum {:08x}\n", crc32fast::hash(lines.as_bytes()))
}

/// Returns `None` if there is no such file.
fn read(path: &Path) -> io::Result<Option<Members>> {
    let bytes = match open_patiently(|| files().read(path)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(explain(error, "read", path)),
    };
    let text = String::from_utf8_lossy(&bytes);
    // Verify the checksum before the version, or a flipped bit could pass for a later version.
    let (lines, _) = text
        .rsplit_once("checksum ")
        .filter(|(lines, _)| with_checksum(lines) == text)
        .ok_or_else(|| damaged(path))?;
    match &Vec::from_iter(lines.split_ascii_whitespace())[..] {
        [MAGIC, FORMAT_VERSION, "members", ids @ ..] => {
            let members: Result<Members, _> = ids.iter().map(|id| id.parse()).collect();
            members.map(Some).map_err(|_| damaged(path))
        }
        [MAGIC, version, ..] if *version != FORMAT_VERSION => {
            Err(other_version(path, version, FORMAT_VERSION))
        }
        _ => Err(damaged(path)),
    }
}

/// The error for a damaged file. We don't just write the file again, because the list may have been
/// edited for this very start. Nor do we advise replacing the replica, as we do for other files,
/// because its log may be the only copy.
fn damaged(path: &Path) -> io::Error {
    let message = format!(
        "{} is damaged, which does not affect the log. Make sure that the program still lists the \
         members that the cluster began with, delete only this file, and start again",
        path.display()
    );
    io::Error::new(ErrorKind::InvalidData, message)
}
