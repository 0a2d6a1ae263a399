//! Tools that work on backups and on the data directory of a stopped node: inspecting, recovering,
//! trying out a migration, and converting to and from a store's own format.
//!
//! You typically use these when the files are all that is left of your data, so none of them
//! modifies its input. When one needs a durable state to work on, it builds that in a scratch
//! directory.

use super::threads::{STATE_STACK, spawn};
use crate::storage::data_dir::{Wal, read_call, read_commit, read_metadata};
use crate::storage::files::{explained, replace_shared_file};
use crate::storage::snapshots::{self, describe, write_state};
use crate::storage::state_dir::{StateDirs, copy_dir};
use little_raft::LogId;
use little_raft_disk::sync_dir;
use little_raft_node_logic::config::NodeID;
use little_raft_node_logic::error::{Error, ErrorKind};
use little_raft_node_logic::fsm::machine::Machine;
use little_raft_node_logic::fsm::program::Program;
use little_raft_node_logic::fsm::recover::replay;
use little_raft_node_logic::fsm::service::Service;
use little_raft_node_logic::fsm::snapshot::{self, StateHeader};
use little_raft_node_logic::proto::handshake::Metadata;
use little_raft_node_logic::proto::log::NodeUpdate;
use little_raft_node_logic::proto::status::CallSite;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs};

/// What an intact data directory or backup contains. Its `Display` output is a readable report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inspection {
    /// A data directory.
    DataDir(DataDirSummary),
    /// A backup.
    #[non_exhaustive]
    Backup {
        /// The cluster time of its last entry, in seconds since 1970.
        time: u64,
        /// The term of that entry.
        term: usize,
    },
}

/// What a data directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DataDirSummary {
    /// The name of its cluster.
    pub cluster: String,
    /// The ID of the node that it belongs to.
    pub node: NodeID,
    /// The log index of its snapshot, or 0 if it has none.
    pub snapshot_index: usize,
    /// Entries up to this index are known to be committed. Later ones may or may not be.
    pub commit_index: usize,
    /// The index of its last entry.
    pub last_index: usize,
    /// The term of its last entry. Of two directories, the one with the higher term is more up to
    /// date, or the one with the higher index if the terms are equal (§5.4.1).
    pub last_term: usize,
    /// The call that was running when the node's process last ended, if there was one.
    pub crashed_in: Option<CallSite>,
    /// If a node would refuse to start from this directory, the reason. You can still recover from
    /// it.
    pub defect: Option<String>,
}

/// The result of a successful [`try_migration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationTrial {
    /// The cluster version of the backup. If your program has the same one, no migration ran.
    pub from_version: u32,
    /// How long the migration took, not counting the time to load the backup.
    pub duration: Duration,
}

/// Verifies all checksums in a data directory or a backup. For an in-memory state, this also checks
/// that this program can load it. We don't open the store of a durable state, because that could
/// modify it.
///
/// # Errors
/// [`ErrorKind::Corrupt`] if the path is corrupt or is neither a data directory nor a backup, and
/// [`ErrorKind::Io`] if it cannot be read or its node is running.
pub fn inspect<S: Service>(path: impl AsRef<Path>) -> Result<Inspection, Error> {
    inspect_with(Program::of::<S>(), path.as_ref().to_path_buf())
}

/// Whether a data directory has ever received anything from a cluster. This is false if it does not
/// exist, or if its node has only been waiting for one. It is much cheaper than [`inspect`].
///
/// # Errors
/// If the directory cannot be read, or is corrupt. It may also fail if the node is running.
pub fn has_data(data_dir: impl AsRef<Path>) -> Result<bool, Error> {
    let dir = data_dir.as_ref();
    if read_commit(dir)?.index > 0 {
        return Ok(true);
    }
    if read_metadata(dir)?.is_none() {
        return Ok(false);
    }
    let (summary, _) = read_data_dir(dir)?;
    Ok(summary.last_index > 0)
}

fn inspect_with(program: Program, path: PathBuf) -> Result<Inspection, Error> {
    with_large_stack(move || {
        if !path.is_dir() {
            let StateHeader { time, last, .. } = describe(&path)?.header;
            try_load(&program, &mut snapshots::open(&path)?)?;
            return Ok(Inspection::Backup { time: time / 1_000_000, term: last.term });
        }
        let (summary, log) = read_data_dir(&path)?;
        if let Some(mut snapshot) = open_snapshot(&path, &log)? {
            try_load(&program, &mut snapshot)?;
        }
        Ok(Inspection::DataDir(summary))
    })
}

/// Writes a backup with everything that one data directory contains. This is for a cluster that has
/// lost its quorum for good. [Restore](crate::Bootstrap::from_backup) the backup as a new cluster.
///
/// We apply every entry in the log, including those that may not have been committed, and
/// regardless of the results that other nodes got for them. If you pass `before`, we leave out that
/// log index and all later ones. To protect acknowledged writes, we refuse a `before` that is known
/// to be committed, unless it is the write during which the node last crashed and the log does not
/// show that a quorum has applied it. In the returned summary, `last_index` is the last entry in
/// the backup.
///
/// # Errors
/// If [`inspect`] would fail, if this program cannot apply an entry, or if the file already exists
/// or cannot be written.
pub fn recover<S: Service>(
    data_dir: impl AsRef<Path>, backup: impl AsRef<Path>, before: Option<usize>,
) -> Result<DataDirSummary, Error> {
    let dir = data_dir.as_ref().to_path_buf();
    recover_with(Program::of::<S>(), dir, backup.as_ref().to_path_buf(), before)
}

fn recover_with(
    program: Program, dir: PathBuf, backup: PathBuf, before: Option<usize>,
) -> Result<DataDirSummary, Error> {
    // An operator may run this on each node's directory in turn, and must not overwrite the backup
    // from a more up-to-date one.
    refuse_to_overwrite(&backup)?;
    with_large_stack(move || {
        let (summary, log) = read_data_dir(&dir)?;
        if summary.last_index == 0 {
            let text =
                format!("{} has an empty log: use another node's data directory", dir.display());
            return Err(Error::new(ErrorKind::InvalidConfig, text));
        }
        // The only committed entry at which we may cut the log is a write that crashed the node.
        let crashing_write =
            summary.crashed_in.as_ref().filter(|call| call.is_write).map(|call| call.index);
        if let Some(index) =
            before.filter(|it| *it <= summary.commit_index && Some(*it) != crashing_write)
        {
            let text = format!(
                "entry {index} is committed, and is not a write during which the node last \
                 crashed. Leaving it out would lose acknowledged writes: see `inspect`"
            );
            return Err(Error::new(ErrorKind::InvalidConfig, text));
        }
        // Replaying changes a durable state, so we work on a copy next to the backup.
        let scratch = scratch_beside(&backup);
        let last = write_recovered(&program, &dir, &log, before, &scratch, &backup);
        let _ = fs::remove_dir_all(scratch);
        let LogId { term: last_term, index: last_index } = last?;
        Ok(DataDirSummary { last_index, last_term, ..summary })
    })
}

/// Replays the log into a backup, and returns the last entry in that backup.
fn write_recovered(
    program: &Program, dir: &Path, log: &NodeUpdate, before: Option<usize>, scratch: &Path,
    backup: &Path,
) -> Result<LogId, Error> {
    let dirs = StateDirs::new(scratch, program.is_durable);
    let copy = dirs.create()?;
    if let Some(state) = StateDirs::new(dir, program.is_durable).current()? {
        copy_dir(&state, &copy)?;
    }
    let mut snapshot = open_snapshot(dir, log)?.unwrap_or_else(|| Box::new(io::empty()));
    let before = before.unwrap_or(usize::MAX);
    let machine = replay(program, log, before, &copy, &dirs.create()?, &mut snapshot)?;
    write_backup(&machine, backup)?;
    Ok(machine.last())
}

/// Runs this program's migration on the state in a backup, to see whether it fits that data. The
/// file is not changed. A durable state is loaded into a temporary directory beside it.
///
/// # Errors
/// [`ErrorKind::IncompatibleProgram`] if the migration fails, or any error of [`inspect`].
pub fn try_migration<S: Service>(backup: impl AsRef<Path>) -> Result<MigrationTrial, Error> {
    let program = Program::of::<S>();
    let backup = backup.as_ref().to_path_buf();
    with_large_stack(move || {
        let scratch = scratch_beside(&backup);
        let result = migrate_backup(&program, S::VERSION, &backup, &scratch);
        let _ = fs::remove_dir_all(scratch);
        result
    })
}

fn migrate_backup(
    program: &Program, version: u32, backup: &Path, scratch: &Path,
) -> Result<MigrationTrial, Error> {
    // Verify the file first, so that a damaged backup gets the same error as from `inspect`.
    describe(backup)?;
    let mut file = snapshots::open(backup)?;
    let dir = StateDirs::new(scratch, program.is_durable).create()?;
    let (mut machine, description) = Machine::load(program, &dir, &mut file)?;
    let began = Instant::now();
    machine.migrate_to(version).map_err(|text| Error::new(ErrorKind::IncompatibleProgram, text))?;
    Ok(MigrationTrial { from_version: description.header.version, duration: began.elapsed() })
}

/// Writes the data in a backup to a new file that the store's own tools can open, such as a SQLite
/// database. The file lacks the node's sessions and idempotency keys.
///
/// # Errors
/// If `file` already exists or cannot be written, if the backup is corrupt, or if the state does
/// not implement [`Durable::unpack`](crate::Durable::unpack).
pub fn unpack<S: Service>(backup: impl AsRef<Path>, file: impl AsRef<Path>) -> Result<(), Error> {
    unpack_with(&Program::of::<S>(), backup.as_ref(), file.as_ref())
}

fn unpack_with(program: &Program, backup: &Path, file: &Path) -> Result<(), Error> {
    refuse_to_overwrite(file)?;
    // If an earlier database of this name has left its journal behind, SQLite would apply that to
    // the new one.
    for suffix in ["-wal", "-journal"] {
        let mut journal = file.to_path_buf();
        journal.as_mut_os_string().push(suffix);
        refuse_to_overwrite(&journal)?;
    }
    // We only know at the end whether the backup is intact, so the file gets its real name last.
    let scratch = scratch_beside(file);
    let unpacked = snapshot::unpack(program, &mut snapshots::open(backup)?, &scratch)
        .and_then(|()| fs::rename(&scratch, file))
        .and_then(|()| sync_dir(file.parent().unwrap_or(file)));
    let _ = fs::remove_file(scratch);
    Ok(unpacked
        .map_err(|error| explained(&error, format!("cannot unpack {}", backup.display())))?)
}

/// Creates a backup from a file in the store's own format, such as an existing SQLite database.
/// [Restore](crate::Bootstrap::from_backup) it to start a cluster with that data. The file itself
/// is not changed.
///
/// # Errors
/// [`ErrorKind::IncompatibleProgram`] if [`Durable::adopt`](crate::Durable::adopt) refuses the
/// file. Also fails if `backup` already exists or cannot be written.
pub fn pack<S: Service>(file: impl AsRef<Path>, backup: impl AsRef<Path>) -> Result<(), Error> {
    pack_with(&Program::of::<S>(), file.as_ref(), backup.as_ref())
}

fn pack_with(program: &Program, file: &Path, backup: &Path) -> Result<(), Error> {
    refuse_to_overwrite(backup)?;
    let scratch = scratch_beside(backup);
    let write = || {
        let dir = StateDirs::new(&scratch, program.is_durable).create()?;
        let machine = Machine::adopt(program, &dir, file)?;
        write_backup(&machine, backup)?;
        Ok(())
    };
    let written = write();
    let _ = fs::remove_dir_all(&scratch);
    written
}

fn write_backup(machine: &Machine, backup: &Path) -> io::Result<()> {
    let write = |own: &Path| write_state(own, &|| Ok(()), || Ok(machine.capture()));
    replace_shared_file(backup, write).map(drop)
}

/// Fails if `path` exists. Otherwise, swapping the two arguments of `pack` or `unpack` by mistake
/// could destroy the input.
fn refuse_to_overwrite(path: &Path) -> Result<(), Error> {
    if path.exists() {
        let text = format!("{} already exists: choose another file name", path.display());
        return Err(Error::new(ErrorKind::InvalidConfig, text));
    }
    Ok(())
}

/// Returns an unused path next to `file`. A disk that is meant to hold that file is more likely to
/// have room for a whole state than the system's temporary directory is.
fn scratch_beside(file: &Path) -> PathBuf {
    file.with_extension(format!("{:08x}", rand::random::<u32>()))
}

pub(super) fn try_load(program: &Program, from: &mut dyn Read) -> Result<(), Error> {
    if !program.is_durable {
        Machine::load(program, Path::new(""), from)?;
    }
    Ok(())
}

pub(super) fn with_large_stack<R: Send + 'static>(
    run: impl FnOnce() -> Result<R, Error> + Send + 'static,
) -> Result<R, Error> {
    let panicked =
        |_| Error::new(ErrorKind::Panicked, "the state panicked while it was being loaded");
    spawn("load", STATE_STACK, run)?.join().map_err(panicked)?
}

fn read_data_dir(dir: &Path) -> Result<(DataDirSummary, NodeUpdate), Error> {
    let corrupt = |what| Error::new(ErrorKind::Corrupt, format!("{} {what}", dir.display()));
    let metadata = read_metadata(dir)?.ok_or_else(|| corrupt("is not a data directory"))?;
    let Metadata { identity, .. } = metadata;
    let log = Wal::read(dir.join("log"))?.ok_or_else(|| corrupt("has lost its log"))?;
    let index = log.base.index + log.entries.len();
    let last = log.entries.last().map_or(log.base, |entry| LogId { term: entry.term, index });
    let snapshot_index = log.snapshot.as_ref().map_or(0, |it| it.last_included_index);
    let commit = read_commit(dir)?.index;
    let stale = identity.stale().cloned();
    let is_cut = commit > last.index;
    let cut = is_cut.then(|| format!("its log was cut short: it used to contain entry {commit}"));
    let summary = DataDirSummary {
        cluster: identity.cluster_name,
        node: identity.node,
        snapshot_index,
        commit_index: commit.max(snapshot_index).min(last.index),
        last_index: last.index,
        last_term: last.term,
        crashed_in: read_call(dir)?,
        defect: cut.or(stale),
    };
    Ok((summary, log))
}

/// Verifies the checksum of the log's snapshot file and opens it. Returns `None` if there is no
/// file.
fn open_snapshot(dir: &Path, log: &NodeUpdate) -> io::Result<Option<Box<dyn Read>>> {
    let Some(file) = log.snapshot.as_ref().and_then(|snapshot| snapshot.data.file.as_ref()) else {
        return Ok(None);
    };
    let path = dir.join("snapshots").join(&file.name);
    describe(&path)?.expect(file)?;
    Ok(Some(Box::new(snapshots::open(&path)?)))
}

impl fmt::Display for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Inspection::DataDir(summary) => summary.fmt(f),
            Inspection::Backup { time, term } => {
                write!(f, "an intact backup from term {term}, as of Unix time {time}")
            }
        }
    }
}

impl fmt::Display for DataDirSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DataDirSummary { cluster, node, commit_index, last_index, last_term, .. } = self;
        write!(f, "node {node} of the cluster {cluster:?}: ")?;
        write!(f, "the last entry has term {last_term} and index {last_index}")?;
        if self.snapshot_index > 0 {
            write!(f, "\nthe snapshot covers the log up to index {}", self.snapshot_index)?;
        }
        if commit_index < last_index {
            let first = commit_index + 1;
            write!(f, "\nentries {first} to {last_index} may not have been committed")?;
        }
        // This only happens in the summary from `recover`, if it left out a write that crashed.
        if commit_index > last_index {
            let first = last_index + 1;
            write!(f, "\nit is missing committed entries {first} to {commit_index}")?;
        }
        if let Some(call) = &self.crashed_in {
            write!(f, "\nits last process died while running {call}")?;
        }
        if let Some(defect) = &self.defect {
            write!(f, "\na node cannot start from it: {defect}")?;
        }
        Ok(())
    }
}
