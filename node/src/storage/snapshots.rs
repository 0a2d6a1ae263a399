//! Writes, verifies, transfers and deletes snapshot and backup files. Their format is defined in
//! `little_raft_node_logic::fsm::snapshot`.
//!
//! The segments of the leader's archive live in the same directory. Each holds a list of entries,
//! and is laid out like the small files in `data_dir.rs`.

use crate::storage::data_dir::{decode_file, encode_file};
use crate::storage::files::{check_room, explained, write_file, write_file_in_steps};
use little_raft::LogId;
use little_raft_disk::{BeforeStep, STEP, private_file, sync_dir};
use little_raft_node_logic::codec::encoding::FormatLine;
use little_raft_node_logic::fsm::machine::Machine;
use little_raft_node_logic::fsm::program::Program;
use little_raft_node_logic::fsm::shared::DiskCounters;
use little_raft_node_logic::fsm::snapshot::{self, Captured, Description, check_loadable};
use little_raft_node_logic::proto::log::{NodeEntry, SnapshotFile};
use little_raft_node_logic::proto::status::in_bytes;
use little_raft_node_logic::server::SEGMENT_SUFFIX;
use little_raft_node_logic::server::io::Purpose;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf, absolute};

/// Snapshots and backups are sent in chunks of this size. Larger chunks need fewer round trips, but
/// hold up the heartbeats behind them for longer. A client uploads each chunk as one request, so it
/// also has to stay within the 4 MB limit for those.
pub(crate) const CHUNK: u64 = 1 << 20;

const ARCHIVE: FormatLine =
    FormatLine { line: "little_raft archive 1\n", what: "an archive segment" };

/// The subdirectory of `snapshots/` in which we do a trial import of a backup.
const TRIAL: &str = "trial";

/// Opens a snapshot or a backup for reading.
pub(crate) fn open(path: &Path) -> io::Result<BufReader<File>> {
    let cannot_read = |error| explained(&error, format!("cannot read {}", path.display()));
    Ok(BufReader::with_capacity(CHUNK as usize, File::open(path).map_err(cannot_read)?))
}

/// Verifies a snapshot or a backup, and returns what it contains.
pub(crate) fn describe(path: &Path) -> io::Result<Description> {
    snapshot::describe(&mut open(path)?)
        .map_err(|error| explained(&error, format!("cannot use {}", path.display())))
}

/// Writes a state to a file. An older file with that name is only replaced if the new one can be
/// loaded. `capture` is called a second time if the state has to fall back to RON.
pub(crate) fn write_state(
    path: &Path, before_step: BeforeStep<'_>, mut capture: impl FnMut() -> io::Result<Captured>,
) -> io::Result<Description> {
    write_file_in_steps(path, before_step, |file| {
        loop {
            match capture()?.write(file)? {
                Some(description) => return Ok(description),
                None => file.clear()?,
            }
        }
    })
}

/// Like [`write_state`], but for an export or a backup. It reports its progress, and fails rather
/// than eat into the disk's reserve.
pub(crate) fn write_copy(
    path: &Path, counters: &DiskCounters, capture: impl FnMut() -> io::Result<Captured>,
) -> io::Result<Description> {
    let path = absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    let counted = Cell::new(0);
    let before_step = || {
        counters.add_written(STEP);
        counted.set(counted.get() + STEP);
        check_room(dir, STEP, counters.reserve())
    };
    let result = write_state(&path, &before_step, capture);
    counters.remove_written(counted.get());
    result
}

/// A node's `snapshots/` directory.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    dir: PathBuf,
    program: Program,
    counters: DiskCounters,
}

impl Snapshots {
    pub(crate) fn open(
        dir: PathBuf, program: Program, counters: DiskCounters,
    ) -> io::Result<Snapshots> {
        little_raft_disk::create_dir(&dir)?;
        let _ = fs::remove_dir_all(dir.join(TRIAL));
        let snapshots = Snapshots { dir, program, counters };
        // These were still being written when the previous run ended.
        snapshots.delete_if(|name| name.ends_with(".new"));
        Ok(snapshots)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Writes a snapshot, and returns the last entry that it contains.
    pub(crate) fn write(
        &self, purpose: Purpose, capture: impl FnMut() -> io::Result<Captured>,
    ) -> io::Result<(LogId, SnapshotFile)> {
        // The file's name includes its last entry, which we only know after capturing the state.
        let unnamed = self.path("snapshot.new");
        let description = match purpose {
            Purpose::Checkpoint => write_state(&unnamed, &|| Ok(()), capture)?,
            Purpose::Export | Purpose::Backup(_) => write_copy(&unnamed, &self.counters, capture)?,
        };
        let last = description.header.last;
        let file = description.file(SnapshotFile::name(last, rand::random()));
        fs::rename(unnamed, self.path(&file.name))?;
        sync_dir(&self.dir)?;
        Ok((last, file))
    }

    /// Writes a segment of the archive. `freed` bytes of the disk are about to become free.
    pub(crate) fn write_entries(
        &self, name: &str, entries: &[NodeEntry], freed: u64,
    ) -> io::Result<()> {
        let bytes = encode_file(ARCHIVE, &entries);
        check_room(&self.dir, bytes.len() as u64, self.counters.reserve().saturating_sub(freed))?;
        write_file(&self.path(name), |to| to.write_all(&bytes))
    }

    pub(crate) fn read_entries(&self, name: &str) -> io::Result<Vec<NodeEntry>> {
        let path = self.path(name);
        let cannot_read = |error| explained(&error, format!("cannot read {}", path.display()));
        fs::read(&path).and_then(|bytes| decode_file(ARCHIVE, &bytes)).map_err(cannot_read)
    }

    /// Whether a snapshot is missing, or no longer matches what was written.
    pub(crate) fn is_corrupt(&self, file: &SnapshotFile) -> bool {
        describe(&self.path(&file.name)).and_then(|found| found.expect(file)).is_err()
    }

    /// Reads one chunk of a snapshot, or returns `None` if the file is gone.
    pub(crate) fn read_chunk(&self, name: &str, offset: u64) -> Option<Vec<u8>> {
        let mut file = File::open(self.dir.join(name)).ok()?;
        file.seek(SeekFrom::Start(offset)).ok()?;
        let mut chunk = Vec::new();
        file.take(CHUNK).read_to_end(&mut chunk).ok()?;
        Some(chunk)
    }

    /// Appends a chunk to a snapshot from a peer or a backup from a client, and returns how many
    /// bytes of the file we have now. After the last chunk, we verify the file and give it its
    /// final name, which can take a long time.
    pub(crate) fn store_chunk(
        &self, file: &SnapshotFile, chunk: &[u8], is_upload: bool,
    ) -> io::Result<u64> {
        let part = format!("{}.part", file.name);
        // An empty chunk starts a transfer. If we already have an intact copy of the file, we are
        // done. (`is_corrupt` is also true if the file is missing.) Otherwise we delete any other
        // partial downloads to make room.
        if chunk.is_empty() {
            if !self.is_corrupt(file) {
                return Ok(file.size);
            }
            self.delete_if(|name| name.ends_with(".part") && name != part);
        }
        let path = self.dir.join(&part);
        let mut to = private_file().create(true).append(true).open(&path)?;
        let before = to.metadata()?.len();
        // The node cannot go on without this file, so it may use most of the reserve. We only leave
        // 16 MB, which is a guess at enough for recording a vote or checkpointing a durable state.
        // Either would stop the node if it hit a full disk.
        let missing = file.size.saturating_sub(before);
        check_room(&self.dir, missing, self.counters.reserve().min(2 * STEP)).map_err(|error| {
            explained(&error, format!("it needs another {}", in_bytes(missing)))
        })?;
        to.write_all(chunk)?;
        let size = before + chunk.len() as u64;
        // If any fsync fails, we have to start over. A second one would succeed, even though some
        // of the data may never have reached the disk, and the checksum would not notice either,
        // because we would read the file from the page cache.
        let discard = |what: &str, error: io::Error| {
            self.delete(&file.name);
            explained(&error, format!("{what}, so the transfer has to start over"))
        };
        let cannot_sync = |error| discard(&format!("cannot fsync {}", path.display()), error);
        if size < file.size {
            // Fsync every `STEP` bytes, because one large fsync at the end would hold up the WAL's.
            if size / STEP > before / STEP {
                to.sync_data().map_err(cannot_sync)?;
            }
            return Ok(size);
        }
        to.sync_all().map_err(cannot_sync)?;
        let verified = describe(&path).and_then(|found| found.expect(file));
        verified.map_err(|error| discard("the file failed verification", error))?;
        // Check that we can load the file before the log depends on it. That is slow for a durable
        // state, so there we only check backups, which could come from any program.
        if !self.program.is_durable {
            check_loadable(&self.program, &mut open(&path)?)?;
        } else if is_upload {
            self.import_on_trial(&path)?;
        }
        fs::rename(&path, self.dir.join(&file.name))?;
        sync_dir(&self.dir)?;
        Ok(size)
    }

    /// Imports a file into a store that we throw away afterwards.
    fn import_on_trial(&self, path: &Path) -> io::Result<()> {
        let dir = self.dir.join(TRIAL);
        little_raft_disk::create_dir(&dir)?;
        let mut file = open(path)?;
        let import = || Machine::load_on_trial(&self.program, &dir, &mut file);
        let result = catch_unwind(AssertUnwindSafe(import));
        fs::remove_dir_all(&dir)?;
        let reason = match result {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the import panicked".into(),
        };
        Err(io::Error::other(format!("this program cannot import the backup: {reason}")))
    }

    /// Returns the names of all archive segments and snapshots, including partial downloads.
    pub(crate) fn list(&self) -> io::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for file in fs::read_dir(&self.dir)? {
            names.insert(file?.file_name().to_string_lossy().trim_end_matches(".part").to_string());
        }
        names.retain(|name| {
            SnapshotFile::index_in(name).is_some() || name.ends_with(SEGMENT_SUFFIX)
        });
        Ok(names)
    }

    /// Deletes a file, or its partial download.
    pub(crate) fn delete(&self, name: &str) {
        let _ = fs::remove_file(self.path(name));
        let _ = fs::remove_file(self.path(&format!("{name}.part")));
    }

    fn delete_if(&self, is_unused: impl Fn(&str) -> bool) {
        for file in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if is_unused(&file.file_name().to_string_lossy()) {
                let _ = fs::remove_file(file.path());
            }
        }
    }
}
