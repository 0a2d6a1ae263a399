//! The `identity` file, which marks a data directory as ours and says which replica it belongs to:
//!
//! ```text
//! little_raft_disk 1
//! cluster 5f0c6a1e9b3d7742
//! replica 3
//! checksum 1b7d2c90
//! ```
//!
//! The first line has the magic word and the format version of the whole directory. The checksum is
//! the CRC-32 of the lines before it. The identity never changes.

use super::segment::Segment;
use crate::protocol::identity::Identity;
use crate::storage::files::{Lock, create_dir, explain, list_dir, lock_dir};
use crate::storage::files::{other_version, write_atomically};
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

const MAGIC: &str = "little_raft_disk";
/// The version of this file and of the directory as a whole. Records have a version of their own.
const FORMAT_VERSION: &str = "1";
pub(crate) const NAME: &str = "identity";

fn content(identity: Identity) -> String {
    let Identity { cluster, replica } = identity;
    let lines = format!("{MAGIC} {FORMAT_VERSION}\ncluster {cluster}\nreplica {replica}\n");
    format!("{lines}checksum {:08x}\n", crc32fast::hash(lines.as_bytes()))
}

/// Creates and locks a directory for a new replica. `identity_file` is the name of the file that
/// the caller is going to write last, with [`write_atomically`].
pub(crate) fn create_empty(dir: &Path, identity_file: &str) -> io::Result<Lock> {
    create_dir(dir)?;
    // The first check keeps us from locking other people's directories. The second one settles
    // a race between two processes.
    check_unused(dir, identity_file)?;
    let lock = lock_dir(dir)?;
    check_unused(dir, identity_file)?;
    Ok(lock)
}

/// Fails if a replica has ever used this directory, or if it contains unrelated files.
fn check_unused(dir: &Path, identity_file: &str) -> io::Result<()> {
    // An interrupted `create` leaves `lock` and the `.new` file, a new file system has
    // `lost+found`, and `admin` belongs to an operator's tools.
    let harmless = ["lock", &format!("{identity_file}.new"), "lost+found", "admin"];
    for name in list_dir(dir)? {
        let path = dir.join(&name);
        // An interrupted `create` may also leave the first segment, but with nothing in it.
        let is_empty_log = path == Segment::path(dir, 1) && files().metadata(&path)?.len == 0;
        if !is_empty_log && !harmless.contains(&name.as_str()) {
            let message = format!(
                "cannot create a replica in {}, because it is not empty: open the existing \
                 replica instead, or choose another directory",
                dir.display()
            );
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }
    }
    Ok(())
}

/// Fails unless the directory at this path belongs to this replica.
///
/// Besides `open`, everything that creates or deletes files calls this first. Somebody may have
/// moved the directory of a running replica away and put another one in its place, and we would
/// otherwise write our snapshots into the other directory and delete the snapshots that it has.
pub(crate) fn check_owner(dir: &Path, identity: Identity) -> io::Result<()> {
    let owner = read_identity(dir)?;
    if owner == identity {
        return Ok(());
    }
    let message =
        format!("{} belongs to {owner}, not to {identity}: check the path", dir.display());
    Err(io::Error::new(ErrorKind::InvalidInput, message))
}

pub(crate) fn write_identity(dir: &Path, identity: Identity) -> io::Result<()> {
    let path = dir.join(NAME);
    write_atomically(&path, |file, _| file.write_all(content(identity).as_bytes()))
        .map_err(|error| explain(error, "write", &path))
}

/// Returns the identity of the replica that a data directory was created for. This also works while
/// the replica is running.
///
/// # Errors
/// [`ErrorKind::NotFound`] if no replica was created there, and [`ErrorKind::InvalidData`] if the
/// directory has another format version, or its identity is corrupt.
pub fn read_identity(dir: impl AsRef<Path>) -> io::Result<Identity> {
    let dir = dir.as_ref();
    let path = dir.join(NAME);
    let bytes = open_patiently(|| files().read(&path)).map_err(|error| match error.kind() {
        ErrorKind::NotFound => not_created(dir),
        _ => explain(error, "read", &path),
    })?;
    let text = String::from_utf8_lossy(&bytes);
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    match (&words[..], parse(&words)) {
        (_, Some(identity)) if content(identity) == text => Ok(identity),
        ([MAGIC, version, ..], _) if *version != FORMAT_VERSION => {
            Err(other_version(&path, version, FORMAT_VERSION))
        }
        _ => {
            let path = path.display();
            let message =
                format!("{path} is corrupt, or belongs to another program: replace this replica");
            Err(io::Error::new(ErrorKind::InvalidData, message))
        }
    }
}

fn parse(words: &[&str]) -> Option<Identity> {
    let [_, _, "cluster", cluster, "replica", replica, ..] = words else { return None };
    Some(Identity { cluster: cluster.parse().ok()?, replica: replica.parse().ok()? })
}

fn not_created(dir: &Path) -> io::Error {
    let message = format!(
        "there is no replica in {}. If there used to be one, check that its volume is mounted. If \
         its data is lost, create a replica with a new ID, and add it to the cluster",
        dir.display()
    );
    io::Error::new(ErrorKind::NotFound, message)
}
