//! Gets a state out of a group, so that it can become the initial state of a new one.

use super::applied::AppliedNote;
use super::directory::Directory;
use super::format::strip_format_line;
use super::snapshots::SnapshotFiles;
use crate::entries::{Transition, last_entry};
use crate::founding::{Effect, Founding, is_nomination};
use crate::snapshot_data::{SnapshotData, write_with_checksum};
use crate::stack::with_large_stack;
use crate::state::State;
use bytes::Bytes;
use little_raft::{LogId, LogUpdate, Snapshot};
use little_raft_codec::encode;
use little_raft_disk::{Paced, Wal, write_atomically};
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

/// Reads what [`write_backup`] has written. To restore it, [create](crate::create) new directories
/// with a new cluster ID, and give it to every founder as the initial state.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, or if `S` cannot hold its content exactly.
pub fn read_backup<S: State>(file: impl AsRef<Path>) -> io::Result<S> {
    let path = file.as_ref();
    let content = Bytes::from(files().read(path).map_err(|error| explain(error, "read", path))?);
    let data = strip_format_line(&content, MAGIC, path).ok();
    let Some(data) = data.and_then(|data| SnapshotData::verify(content.slice_ref(data))) else {
        let path = path.display();
        let text =
            format!("{path} is damaged, or is no backup that this release knows: use another one");
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    };
    with_large_stack(|| decode(&data.state_to_load(), S::UNCHECKED_FIELDS, path))?
}

/// What [`recover`] has found in a data directory.
#[derive(Debug)]
#[non_exhaustive]
pub struct Recovered<S> {
    /// The state after the whole log.
    pub state: S,
    /// The last entry of that log. If several replicas have survived, use the one where this is
    /// highest (§5.4.1).
    pub last: LogId,
}

/// Rebuilds a group's state from the directory of a stopped replica, for when a quorum is lost for
/// good. It leaves the data as it is, but has to lock the directory, so that must be writable.
/// The group of [`Handle::open`](crate::Handle::open) is `main`.
///
/// One replica cannot know which of its last entries were committed, so we apply them all. The
/// state may therefore have commands whose callers were told that they had failed, and it lacks any
/// that only reached the lost replicas.
///
/// # Errors
/// If the replica is running, if it never had a state, if its files are damaged, or if `S` cannot
/// hold their content exactly.
pub fn recover<S: State>(dir: impl AsRef<Path>, group: &str) -> io::Result<Recovered<S>> {
    let directory = Directory::open(dir.as_ref())?;
    let groups = directory.groups();
    if !groups.iter().any(|name| name == group) {
        let text = format!("there is no group {group:?}, only {groups:?}");
        return Err(io::Error::new(ErrorKind::NotFound, text));
    }
    let files = SnapshotFiles { dir: directory.locate(group) };
    let dir = &files.dir.path;
    let is_empty = || {
        let text = format!("{} holds no state: use another replica, or a backup", dir.display());
        io::Error::new(ErrorKind::NotFound, text)
    };
    let log = Wal::<Transition, ()>::read(dir)?.ok_or_else(is_empty)?;
    if AppliedNote::open(dir)?.read().is_some_and(|applied| applied > last_entry(&log)) {
        let text = format!(
            "{} has lost the end of its log: use another replica, or delete the file `applied` \
             there to recover what is left",
            dir.display()
        );
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    let snapshot = files.newest_in(&log)?.ok_or_else(is_empty)?;
    let state = with_large_stack(|| apply_log(&snapshot, &log, dir))??;
    let state = state.ok_or_else(is_empty)?;
    Ok(Recovered { state, last: last_entry(&log) })
}

/// Loads a snapshot, and applies all entries after it. Returns `None` if the log ends before the
/// group was founded, because our own nomination may have lost.
fn apply_log<S: State>(
    snapshot: &Snapshot<SnapshotData>, log: &LogUpdate<Transition, ()>, dir: &Path,
) -> io::Result<Option<S>> {
    let mut state: S = decode(&snapshot.data.state_to_load(), S::UNCHECKED_FIELDS, dir)?;
    let mut founding =
        if is_nomination(snapshot) { Founding::default() } else { Founding::FOUNDED };
    let entries = log.entries.iter().skip(snapshot.last_included_index - log.base.index);
    for transition in entries.flat_map(|entry| entry.transitions.iter()) {
        match founding.advance(transition) {
            Effect::Nothing => {}
            Effect::Initialize { winner, .. } => state = decode(winner, S::UNCHECKED_FIELDS, dir)?,
            Effect::Apply { command, .. } => {
                state.apply(decode(command, S::UNCHECKED_FIELDS, dir)?);
            }
        }
    }
    Ok(founding.is_founded().then_some(state))
}

/// Decodes a state or a command that comes from `path`.
fn decode<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str], path: &Path,
) -> io::Result<V> {
    little_raft_codec::decode(bytes, unchecked).map_err(|reason| {
        let path = path.display();
        let text = format!("this program cannot read {path} ({reason}): use the one that wrote it");
        io::Error::new(ErrorKind::InvalidData, text)
    })
}

/// Unlike the errors of a data directory, this gives no advice about replacing a replica.
fn explain(error: io::Error, verb: &str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} the backup {}: {error}", path.display()))
}
