//! Takes snapshots in the background (§7).
//!
//! Each snapshot gets a thread of its own, so that a large or stuck group does not keep the others
//! from compacting their logs. That thread clones the state, which the replica has to wait for.
//! Then it writes the clone to a file, drops it, and checks that the file can be read back.
//! Allocators keep memory by thread, so making all copies on this one lets each reuse the memory of
//! the one before.
//!
//! The next snapshot is due when the log has grown by the size of the last one, which keeps the
//! cost of snapshots proportional to the cost of the log.

use super::shared::Shared;
use crate::disk::snapshots::SnapshotFiles;
use crate::entries::SnapshotData;
use crate::net::remote::Remote;
use crate::state::{STACK_BYTES, State, with_large_stack};
use crossbeam_channel::{Receiver, TryRecvError, bounded};
use little_raft::{LogId, Snapshot};
use little_raft_codec::{encode, encode_and_drop};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

/// What we count for an entry besides its commands. On disk, each takes at least a sector.
const ENTRY_BYTES: usize = 512;

type Taken = io::Result<Snapshot<SnapshotData>>;

pub(super) struct Snapshots {
    /// Where snapshots go. Without files, they stay in memory until the storage gets them.
    files: Option<SnapshotFiles>,
    remote: Remote,
    min_interval: usize,
    /// The last entry and the size of the latest snapshot.
    latest: LogId,
    latest_size: usize,
    /// How many bytes of the log we have applied since we last began a snapshot.
    log_bytes: usize,
    /// Whether an attempt has failed, so that we now try all formats, although that takes more
    /// memory.
    has_failed: bool,
    job: Option<Job>,
}

struct Job {
    result: Receiver<Taken>,
    thread: io::Result<JoinHandle<()>>,
}

impl Snapshots {
    pub(super) fn new(files: Option<SnapshotFiles>, remote: Remote, min_interval: usize) -> Self {
        Snapshots {
            files,
            remote,
            min_interval,
            latest: LogId::default(),
            latest_size: 0,
            log_bytes: 0,
            has_failed: false,
            job: None,
        }
    }

    pub(super) fn latest(&self) -> LogId {
        self.latest
    }

    pub(super) fn count_transition(&mut self, bytes: usize) {
        self.log_bytes = self.log_bytes.saturating_add(bytes);
    }

    pub(super) fn count_entry(&mut self) {
        self.count_transition(ENTRY_BYTES);
    }

    /// Call this when the state is loaded from a snapshot.
    pub(super) fn restored(&mut self, snapshot: &Snapshot<SnapshotData>) {
        self.latest = snapshot.last();
        self.latest_size = snapshot.data.size();
        self.log_bytes = 0;
    }

    pub(super) fn is_busy(&self) -> bool {
        self.job.is_some()
    }

    pub(super) fn is_due(&self) -> bool {
        self.log_bytes >= self.min_interval.max(self.latest_size)
    }

    /// Starts to write the state, which must be that right after the entry `last`. It does not
    /// change before the other thread has its clone, because that thread has locked it when we
    /// return.
    pub(super) fn begin<S: State>(&mut self, shared: Arc<Shared<S>>, last: LogId) {
        let (send_result, result) = bounded(1);
        let (drop_when_locked, locked) = bounded::<()>(0);
        let files = self.files.clone();
        let is_thorough = self.has_failed;
        let thread = thread_builder().spawn(move || {
            let local = shared.local.read_recursive();
            drop(drop_when_locked);
            let state = local.state.clone();
            drop(local);
            let _ = send_result.send(take_snapshot(state, last, is_thorough, files));
            shared.remote.notify();
        });
        let _ = locked.recv();
        self.log_bytes = 0;
        self.job = Some(Job { result, thread });
    }

    /// Returns `Some` once the snapshot is done or has failed. It contains the snapshot, unless one
    /// from the leader has overtaken it.
    pub(super) fn poll(&mut self) -> Option<Result<Option<Snapshot<SnapshotData>>, ()>> {
        let job = self.job.as_ref()?;
        let taken = match (job.result.try_recv(), &job.thread) {
            (Ok(taken), _) => taken,
            (Err(TryRecvError::Empty), _) => return None,
            (Err(_), Err(error)) => {
                Err(io::Error::other(format!("cannot start a thread: {error}")))
            }
            (Err(_), Ok(_)) => Err(io::Error::other("serializing the state panicked")),
        };
        self.job = None;
        match taken {
            Ok(snapshot) if snapshot.last() <= self.latest => Some(Ok(None)),
            Ok(snapshot) => {
                self.latest = snapshot.last();
                self.latest_size = snapshot.data.size();
                Some(Ok(Some(snapshot)))
            }
            Err(error) => {
                // The log is intact, so all we lose is the space that it takes.
                let name = self.remote.name();
                log::error!("{name} keeps its whole log, because a snapshot has failed: {error}");
                self.has_failed = true;
                Some(Err(()))
            }
        }
    }
}

// Once the replica has stopped, another one may use its directory.
impl Drop for Snapshots {
    fn drop(&mut self) {
        if let Some(Job { thread: Ok(thread), .. }) = self.job.take() {
            let _ = thread.join();
        }
    }
}

fn thread_builder() -> thread::Builder {
    thread::Builder::new().name("raft snapshot".into()).stack_size(STACK_BYTES)
}

fn take_snapshot<S: State>(
    state: S, last: LogId, is_thorough: bool, files: Option<SnapshotFiles>,
) -> Taken {
    let data = match files {
        Some(files) => files.create(last, |file| write_state(state, is_thorough, file))?,
        None => SnapshotData::new(|memory| write_state(state, is_thorough, memory))?,
    };
    Ok(Snapshot { last_included_index: last.index, last_included_term: last.term, data })
}

fn write_state<S: State>(
    state: S, is_thorough: bool, to: &mut (impl Read + Write + Seek),
) -> io::Result<()> {
    if is_thorough {
        to.write_all(&encode(&state).map_err(io::Error::other)?)
    } else {
        encode_and_drop(state, to)
    }
}

/// Turns the value that a founder was given into its first snapshot.
pub(super) fn first_snapshot<S: State>(state: &S) -> Taken {
    let encoded = with_large_stack(|| encode(state))?.map_err(|error| {
        io::Error::new(ErrorKind::InvalidInput, format!("the state cannot be stored: {error}"))
    })?;
    let data = SnapshotData::new(|memory| {
        *memory.get_mut() = encoded;
        Ok(())
    })?;
    Ok(Snapshot { last_included_index: 0, last_included_term: 0, data })
}
