//! The thread that writes the log to the disk, so that the loop of the node never waits for that.

use crate::server::inputs::{Input, Inputs};
use crate::state::metrics::Metrics;
use crate::state::transition::{SnapshotFile, Transition};
use crossbeam_channel::{Sender, unbounded};
use little_raft::{LogUpdate, Storage};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};
use std::time::Instant;

pub(crate) type NodeStorage = Box<dyn Storage<Transition, SnapshotFile>>;
type NodeUpdate = LogUpdate<Transition, SnapshotFile>;

/// The way to the thread. Dropping it waits until the thread has closed its files.
pub(crate) struct LogWriter {
    /// `None` ends the thread.
    changes: Option<Sender<NodeUpdate>>,
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Starts the thread. It answers each change with [`Input::Saved`].
    pub(crate) fn start(
        mut storage: NodeStorage, before_save: fn(), metrics: Metrics, inputs: Inputs,
    ) -> io::Result<LogWriter> {
        let (sender, changes) = unbounded();
        let run = move || {
            for change in changes {
                let started = Instant::now();
                let save = || {
                    before_save();
                    storage.persist(change)
                };
                let result = catch_unwind(AssertUnwindSafe(save));
                let result =
                    result.unwrap_or_else(|_| Err(io::Error::other("the storage panicked")));
                metrics.save_seconds.record(started.elapsed());
                inputs.send(Input::Saved(result));
            }
        };
        let thread = thread::Builder::new().name("disk".into()).spawn(run)?;
        Ok(LogWriter { changes: Some(sender), thread: Some(thread) })
    }

    /// Begins to save a change. Wait for [`Input::Saved`] before you save the next one.
    pub(crate) fn save(&self, change: NodeUpdate) {
        if let Some(changes) = &self.changes {
            let _ = changes.send(change);
        }
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        // The thread ends when its channel is closed.
        self.changes = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
