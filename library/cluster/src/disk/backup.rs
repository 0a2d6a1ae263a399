//! Gets a state out of a group, so that it can become the initial state of a new one.

use super::format::strip_format_line;
use crate::snapshot_data::{SnapshotData, write_with_checksum};
use crate::stack::with_large_stack;
use crate::state::State;
use bytes::Bytes;
use little_raft_codec::{decode_exactly, encode};
use little_raft_disk::{Paced, write_atomically};
use little_raft_system::files;
use serde::{Serialize, de::DeserializeOwned};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, absolute};

const MAGIC: &str = "little_raft_cluster backup";

/// Writes a state to a file, and blocks until that is durable. An existing file is replaced
/// atomically, but two calls for the same path must not overlap.
///
/// ```
/// use little_raft_cluster::{TestCluster, read_backup, write_backup};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value += amount; self.value }
/// # }
/// # let dir = tempfile::tempdir()?;
/// # let file = dir.path().join("backup");
/// # let cluster = TestCluster::of(Sum { value: 40 }, 1);
/// # let replica = cluster.replica(1);
///
/// write_backup(&file, &replica.read(Sum::clone).wait()?)?;
/// let restored = TestCluster::of(read_backup::<Sum>(&file)?, 3);
/// assert_eq!(restored.submit(2)?, 42);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// If the state cannot be serialized and read back, or if the disk fails.
pub fn write_backup<S: State>(file: impl AsRef<Path>, state: &S) -> io::Result<()> {
    let path = absolute(file)?;
    let written = write_atomically(&path, |file, _| {
        let encoded = with_large_stack(|| encode(state))?.map_err(io::Error::other)?;
        writeln!(file, "{MAGIC} 1")?;
        write_with_checksum(&mut Paced::unchecked(file), |file| file.write_all(&encoded))
    });
    written.map_err(|error| explain(error, "write", &path))
}

/// Reads what [`write_backup`] has written. To restore it, give it to every founder as the initial
/// state, along with [`Config::restoring`](crate::Config::restoring).
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, or has a field or a variant that `S` lacks.
pub fn read_backup<S: State>(file: impl AsRef<Path>) -> io::Result<S> {
    let path = file.as_ref();
    let data = read_verified(path)?;
    with_large_stack(|| decode(&data.state_to_load(), S::UNCHECKED_FIELDS, path))?
}

/// Like [`read_backup`], but also checks that each field has the content that was written. Use it in
/// a test, on a backup of your previous release, to see whether this one reads it the same way.
///
/// Replicas only check names. So they would not notice that a number has become less precise, or that
/// a new version of a dependency gives its stored form another meaning.
///
/// This ignores the order within collections, the [unchecked fields](State::UNCHECKED_FIELDS), and a
/// field that only one of the two releases leaves out with `skip_serializing_if`.
///
/// # Errors
/// As for [`read_backup`], or [`ErrorKind::InvalidData`] with the name of a field that has changed.
/// That may be harmless, as with a decimal "-0.00" that comes back as "0.00".
pub fn read_backup_exactly<S: State>(file: impl AsRef<Path>) -> io::Result<S> {
    let path = file.as_ref();
    let data = read_verified(path)?;
    let state = with_large_stack(|| decode_exactly(&data.state_to_load(), S::UNCHECKED_FIELDS))?;
    state.map_err(|reason| unreadable(&reason, path))
}

fn read_verified(path: &Path) -> io::Result<SnapshotData> {
    let content = Bytes::from(files().read(path).map_err(|error| explain(error, "read", path))?);
    let data = strip_format_line(&content, MAGIC, path).ok();
    data.and_then(|data| SnapshotData::verify(content.slice_ref(data))).ok_or_else(|| {
        let path = path.display();
        let text =
            format!("{path} is damaged, or is no backup that this release knows: use another one");
        io::Error::new(ErrorKind::InvalidData, text)
    })
}

/// Decodes a state or a command that comes from `path`.
pub(super) fn decode<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str], path: &Path,
) -> io::Result<V> {
    little_raft_codec::decode(bytes, unchecked).map_err(|reason| unreadable(&reason, path))
}

fn unreadable(reason: &little_raft_codec::Error, path: &Path) -> io::Error {
    let path = path.display();
    let text = format!("this program cannot read {path} ({reason}): use the one that wrote it");
    io::Error::new(ErrorKind::InvalidData, text)
}

/// Unlike the errors of a data directory, this gives no advice about replacing a replica.
fn explain(error: io::Error, verb: &str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} the backup {}: {error}", path.display()))
}
