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
use super::state_lock::Condition;
use crate::disk::snapshots::SnapshotFiles;
use crate::error::Error;
use crate::logger::Logger;
use crate::snapshot_data::SnapshotData;
use crate::stack::STACK_BYTES;
use crate::state::State;
use crossbeam_channel::{Receiver, TryRecvError, bounded};
use little_raft::{LogId, Snapshot};
use little_raft_codec::{decode_exactly, encode, encode_and_drop};
use little_raft_system::sync::Latch;
use little_raft_system::thread::{self, JoinHandle};
use std::io::{self, Cursor, Read, Seek, Write};
use std::sync::Arc;

/// What we count for an entry besides its commands. On disk, each takes at least a sector.
const ENTRY_BYTES: usize = 512;

pub(super) struct Snapshotter<S: State> {
    shared: Arc<Shared<S>>,
    /// Where snapshots go. Without files, they stay in memory.
    files: Option<SnapshotFiles>,
    /// The last entry and the size of the latest snapshot.
    latest: LogId,
    latest_size: usize,
    /// How many bytes of the log we have applied since we last began a snapshot.
    log_bytes: usize,
    encoder: Encoder,
    job: Option<Job>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoder {
    /// Needs little memory, but fails for a few unusual types.
    Frugal,
    /// Handles those too. We switch to it at the first failure, and try again.
    Thorough,
}

/// A snapshot that is being taken.
struct Job {
    result: Receiver<io::Result<Snapshot<SnapshotData>>>,
    thread: JoinHandle,
}

impl<S: State> Snapshotter<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, files: Option<SnapshotFiles>) -> Self {
        Snapshotter {
            shared,
            files,
            latest: LogId::default(),
            latest_size: 0,
            log_bytes: 0,
            encoder: Encoder::Frugal,
            job: None,
        }
    }

    pub(super) fn count_bytes(&mut self, bytes: usize) {
        self.log_bytes = self.log_bytes.saturating_add(bytes);
    }

    pub(super) fn count_entry(&mut self) {
        self.count_bytes(ENTRY_BYTES);
    }

    /// Call this when the state is loaded from a snapshot.
    pub(super) fn on_restored(&mut self, snapshot: &Snapshot<SnapshotData>) {
        self.latest = snapshot.last();
        self.latest_size = snapshot.data.size();
        self.log_bytes = 0;
    }

    /// Begins a snapshot if one is due, or a caller is waiting for one. The state must be that
    /// right after the entry `applied`.
    pub(super) fn begin_if_needed(&mut self, applied: LogId) {
        if self.job.is_some() {
            return;
        }
        let is_due = self.log_bytes >= self.shared.config.snapshot_bytes.max(self.latest_size);
        // After a restart, a caller may have seen commands that we have yet to apply again.
        let is_current = self.shared.state.condition() == Condition::Current;
        let is_wanted = self.shared.update_calls(|calls, wakers| {
            if is_current {
                calls.snapshots.set_goals(applied.index, wakers);
            }
            calls.snapshots.has_goal_after(self.latest.index)
        });
        if is_due || is_wanted {
            self.log_bytes = 0;
            match self.spawn(applied) {
                Ok(job) => self.job = Some(job),
                Err(error) => self.fail(&format!("cannot start a thread: {error}")),
            }
        }
    }

    /// Returns once the new thread has locked the state, so that we cannot change it before that
    /// thread has its clone.
    fn spawn(&self, last: LogId) -> io::Result<Job> {
        let (send_result, result) = bounded(1);
        let locked = Arc::new(Latch::default());
        let thread = thread::spawn_with_stack("raft snapshot", STACK_BYTES, {
            let locked = locked.clone();
            let shared = self.shared.clone();
            let files = self.files.clone();
            let encoder = self.encoder;
            move || {
                let state = shared.state.inspect();
                locked.set(());
                let clone = S::clone(&state);
                drop(state);
                let _ = send_result.send(take_snapshot(
                    clone,
                    last,
                    encoder,
                    files,
                    &shared.replica.logger,
                ));
                shared.replica.wake();
            }
        })?;
        locked.wait();
        Ok(Job { result, thread })
    }

    /// Returns the new snapshot, if one has been finished since the last call.
    pub(super) fn take_finished(&mut self) -> Option<Snapshot<SnapshotData>> {
        let result = match self.job.as_ref()?.result.try_recv() {
            Ok(result) => result,
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Disconnected) => {
                Err(io::Error::other("serializing the state panicked"))
            }
        };
        self.job = None;
        match result {
            // A snapshot from the leader has overtaken it.
            Ok(snapshot) if snapshot.last() <= self.latest => None,
            Ok(snapshot) => {
                self.latest = snapshot.last();
                self.latest_size = snapshot.data.size();
                Some(snapshot)
            }
            Err(_) if self.encoder == Encoder::Frugal => {
                self.encoder = Encoder::Thorough;
                self.log_bytes = usize::MAX;
                self.shared.replica.wake();
                None
            }
            Err(error) => {
                self.fail(&error.to_string());
                None
            }
        }
    }

    /// The log is intact, so all we lose is the space that it takes.
    fn fail(&mut self, reason: &str) {
        let name = self.shared.replica.logger.name();
        log::error!("{name} keeps its whole log, because a snapshot has failed: {reason}");
        let error = Error::SnapshotFailed;
        self.shared.update_calls(|calls, wakers| calls.snapshots.fail_all(&error, wakers));
    }
}

// Once the replica has stopped, another one may use its directory, so the job must be over by then.
impl<S: State> Drop for Snapshotter<S> {
    fn drop(&mut self) {
        if let Some(job) = self.job.take() {
            job.thread.join();
        }
    }
}

fn take_snapshot<S: State>(
    state: S, last: LogId, encoder: Encoder, files: Option<SnapshotFiles>, logger: &Logger,
) -> io::Result<Snapshot<SnapshotData>> {
    let data = match files {
        Some(files) => files.create(last, |file| encoder.write(state, file, logger))?,
        None => {
            let mut memory = Cursor::new(Vec::new());
            encoder.write(state, &mut memory, logger)?;
            SnapshotData::from_state(memory.into_inner())
        }
    };
    Ok(Snapshot { last_included_index: last.index, last_included_term: last.term, data })
}

impl Encoder {
    /// Both encoders also check that their output can be decoded again.
    fn write<S: State>(
        self, state: S, to: &mut (impl Read + Write + Seek), logger: &Logger,
    ) -> io::Result<()> {
        if self == Encoder::Frugal {
            return encode_and_drop(state, to);
        }
        let encoded = encode(&state).map_err(io::Error::other)?;
        drop(state);
        if let Err(change) = decode_exactly::<S>(&encoded, S::UNCHECKED_FIELDS) {
            logger.warn(&format!(
                "takes a snapshot, although {change}. A replica that loads it may differ from the \
                 others: correct the type, or add the field to `UNCHECKED_FIELDS` if it is harmless"
            ));
        }
        to.write_all(&encoded)
    }
}
