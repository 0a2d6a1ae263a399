//! Tools for backups. None of them needs a running cluster, and none modifies its input.
//!
//! They work in a private, temporary directory beside the file that they read or write, because
//! that disk is more likely to have room for a whole state than the system's.

use crate::command::{Command, Outcome};
use crate::records::Own;
use crate::service::Service;
use crate::service_store::ServiceStore;
use crate::state::Kind;
use crate::state_dir::SCRATCH_PREFIX;
use little_raft_cluster::store::sync_dir;
use little_raft_cluster::{Batch, STACK_BYTES, SnapshotWriter, Store, StoreResult, backup};
use little_raft_system::scratch::ScratchDir;
use std::io::Read;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf, absolute};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// The result of [`try_migration`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct MigrationTrial {
    /// The cluster version of the backup.
    pub from_version: u32,
    /// How long the migration took. In a cluster, writes wait for about twice as long.
    pub duration: Duration,
}

/// Runs this release's migrations on the data in a backup, and throws the result away.
///
/// # Errors
/// If the backup cannot be read, or a migration fails.
pub fn try_migration<S: Service>(backup: impl AsRef<Path>) -> StoreResult<MigrationTrial> {
    try_migration_in::<S>(scratch_beside(backup.as_ref())?.path(), backup.as_ref())
}

pub(crate) fn try_migration_in<S: Service>(
    scratch: &Path, backup: &Path,
) -> StoreResult<MigrationTrial> {
    let run = || {
        let mut store = ServiceStore::<S>::open(scratch)?;
        backup::restore(backup, &mut store)?;
        let began = Instant::now();
        Ok(MigrationTrial { from_version: store.migrate()?, duration: began.elapsed() })
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Writes the data in a backup to a new file that the store's own tools can open, such as a SQLite
/// database. The file lacks the idempotency keys.
///
/// # Errors
/// If `file` exists or cannot be written, if the backup is damaged, or if the state is not
/// a SQLite database.
pub fn unpack<S: Service>(backup: impl AsRef<Path>, file: impl AsRef<Path>) -> StoreResult<()> {
    let file = absolute(file)?;
    // If an earlier database of this name has left its journal behind, SQLite would apply that
    // journal to the new database.
    for suffix in ["", "-wal", "-journal"] {
        let mut path = file.clone();
        path.as_mut_os_string().push(suffix);
        refuse_to_overwrite(&path)?;
    }
    // Syncing the directory needs read permission. We try it now, so that we don't fail after the
    // file is already in place.
    file.parent().map_or(Ok(()), sync_dir)?;
    let scratch = scratch_beside(&file)?;
    let mut unpacker = Unpacker { file: scratch.path().join("unpacked"), unpack: S::Kind::unpack };
    backup::restore(backup, &mut unpacker)?;
    fs::rename(unpacker.file, &file)?;
    Ok(file.parent().map_or(Ok(()), sync_dir)?)
}

/// Creates a backup from a file in the store's own format, such as an existing SQLite database.
/// Restore the backup to start a cluster with its data.
///
/// # Errors
/// If the file is no database that this program can use, or if `backup` exists or cannot be
/// written.
pub fn pack<S: Service>(file: impl AsRef<Path>, backup: impl AsRef<Path>) -> StoreResult<()> {
    let file = file.as_ref();
    let backup = backup.as_ref();
    refuse_to_overwrite(backup)?;
    let scratch = scratch_beside(backup)?;
    let mut store = ServiceStore::<S>::open(scratch.path())?;
    store.adopt(file).map_err(|error| format!("cannot use {}: {error}", file.display()))?;
    Ok(backup::write(backup, &store)?)
}

/// Otherwise, swapping the two arguments of `pack` or `unpack` could destroy the input.
fn refuse_to_overwrite(path: &Path) -> StoreResult<()> {
    if path.try_exists()? {
        return Err(format!("{} already exists: choose another name", path.display()).into());
    }
    Ok(())
}

pub(crate) fn scratch_beside(file: &Path) -> StoreResult<ScratchDir> {
    let file = absolute(file)?;
    let dir = file.parent().unwrap_or(&file);
    Ok(ScratchDir::new(dir, SCRATCH_PREFIX)?)
}

/// The library can only read a backup into a `Store`, so this type poses as a `Store`.
struct Unpacker {
    file: PathBuf,
    unpack: fn(&mut dyn Read, &Path) -> StoreResult<()>,
}

impl Store for Unpacker {
    type Command = Command;
    type Outcome = Outcome;

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        Own::read(from)?;
        (self.unpack)(from, &self.file)
    }

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        batch.for_each(|_, _| Err("this store can only load a snapshot".into())).map(drop)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        Err("this store can only load a snapshot".into())
    }
}
