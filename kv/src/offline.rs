//! Works on backups, and on the data directories of stopped nodes. Nothing here changes those.

use crate::config::is_same_address;
use crate::directory::{Directory, GROUP, parent_of};
use crate::restore;
use crate::store::{DurableStore, FILE, Store};
use little_raft_cluster::backup::scratch::ScratchDir;
use little_raft_cluster::backup::{self, BackupTarget, Inspection, Recovered, Recovery};
use std::env::temp_dir;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// What a store holds.
#[derive(Clone, Copy, Debug)]
pub struct Contents {
    /// The revision of its latest write.
    pub revision: i64,
    /// The number of keys.
    pub keys: usize,
}

impl Contents {
    fn of(store: &Store) -> Contents {
        Contents { revision: store.revision(), keys: store.len() }
    }
}

/// What the data directory of a member holds.
#[derive(Clone, Debug)]
pub struct NodeData {
    /// Its member ID, if it has got as far as announcing that.
    pub id: Option<u64>,
    /// Its log and its members.
    pub replica: Inspection,
    /// Its store, after all of its log. `None` if it has received nothing yet, or if it has
    /// diverged.
    pub contents: Option<Contents>,
}

/// Verifies a backup. The only proof that it can be restored is to restore it, so this needs room
/// for a copy and a store in the temporary directory.
///
/// # Errors
/// Fails if `path` is corrupt, is not a backup, or cannot be read.
pub fn inspect_backup(path: &Path) -> io::Result<Contents> {
    let scratch = ScratchDir::new(temp_dir(), "kv-inspect-")?;
    // A restore reads the backup twice, and `path` may be a pipe.
    let copy = scratch.path().join("backup");
    backup::copy(File::open(path)?, &copy)?;
    Ok(Contents::of(restore::load(&copy, &scratch.path().join("store"))?.store()))
}

/// Verifies the data directory of a stopped node, with a copy of its store in the temporary
/// directory. Returns `None` if the node has never been a member.
///
/// # Errors
/// Fails if `dir` is corrupt, is not a data directory, cannot be read, or is in use.
pub fn inspect_node(dir: &Path) -> io::Result<Option<NodeData>> {
    let raft = Directory::at(dir).raft();
    let Some(replica) = little_raft_cluster::backup::inspect(raft, GROUP)? else { return Ok(None) };
    if replica.last.index == 0 || replica.has_diverged {
        return Ok(Some(NodeData { id: None, replica, contents: None }));
    }
    // We want this node's own state, even if it has diverged from the other nodes.
    let mut recovery = with_state_of(Recovery::accepting_loss(), dir);
    if replica.fatal_command.is_some() {
        recovery = recovery.before_fatal_command();
    }
    let scratch = ScratchDir::new(temp_dir(), "kv-inspect-")?;
    let recovered = rebuild(&[dir.into()], recovery, scratch.path())?;
    let store = recovered.state.store();
    store.export(&mut io::sink()).map_err(io::Error::other)?;
    let id = store
        .nodes()
        .values()
        .find(|node| is_same_address(&node.raft, &replica.address))
        .map(|node| node.id);
    Ok(Some(NodeData { id, replica, contents: Some(Contents::of(store)) }))
}

/// Writes a backup from the most up-to-date of these data directories. This needs room for a copy
/// of the store beside `file`.
///
/// # Errors
/// Fails if a directory is corrupt or in use, if the directories do not satisfy `recovery`, or if
/// `file` cannot be written. The backup of another cluster is only replaced if you `may_overwrite`
/// it.
pub fn recover(
    dirs: &[PathBuf], recovery: Recovery, file: &Path, may_overwrite: bool,
) -> io::Result<Contents> {
    let scratch = ScratchDir::new(parent_of(file), "kv-recover-")?;
    let recovered = rebuild(dirs, recovery, scratch.path())?;
    recovered.write_backup_to(BackupTarget::create(file)?.overwriting(may_overwrite))?;
    Ok(Contents::of(recovered.state.store()))
}

/// Makes `recovery` use the store in this data directory, even if that has diverged.
pub fn with_state_of(recovery: Recovery, dir: &Path) -> Recovery {
    recovery.with_state_of(Directory::at(dir).raft())
}

/// Copies the best node's store into `scratch`, and applies the rest of its log there.
fn rebuild(
    dirs: &[PathBuf], recovery: Recovery, scratch: &Path,
) -> io::Result<Recovered<DurableStore>> {
    let logs: Vec<_> = dirs.iter().map(|dir| Directory::at(dir).raft()).collect();
    let open_copy = |raft: &Path| {
        let file = Directory::at(parent_of(raft)).store().join(FILE);
        std::fs::copy(&file, scratch.join(FILE)).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot copy {}: {error}", file.display()))
        })?;
        DurableStore::open(scratch)
    };
    backup::recover(logs, GROUP, recovery, open_copy)
}
