//! The apply thread, which owns the replicated state, and the threads that write captures of it.

use crate::config::Timeouts;
use crate::error::{Error, ErrorKind};
use crate::fsm::applier::Fsm;
use crate::fsm::machine::check_machine;
use crate::fsm::service::Capture;
use crate::fsm::tasks::Task;
use crate::proto::log::NodeSnapshot;
use crate::storage::files::spawn;
use crate::storage::snapshots::Snapshots;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use little_raft::LogId;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

type Function = Box<dyn FnOnce(&mut dyn Fsm) + Send>;

pub(super) enum Job {
    Task(Task),
    Restore(NodeSnapshot),
    Run(Function),
}

/// The way to the apply thread.
#[derive(Clone, Debug)]
pub(super) struct ApplyQueue {
    jobs: Sender<Job>,
    is_stopping: Arc<AtomicBool>,
    /// The latest capture could only be loaded as text, or must be checked before it is cloned.
    needs_text: Arc<AtomicBool>,
}

impl ApplyQueue {
    /// Starts the thread. `began` is the zero of the server's monotonic clock.
    pub(super) fn start(
        create: impl FnOnce() -> Box<dyn Fsm> + Send + 'static, snapshots: Snapshots,
        began: Instant, timeouts: Timeouts, fail: impl FnOnce(Error) + Send + 'static,
    ) -> io::Result<(ApplyQueue, JoinHandle<()>)> {
        let (sender, jobs) = unbounded();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let queue = ApplyQueue {
            jobs: sender,
            is_stopping: is_stopping.clone(),
            needs_text: Arc::default(),
        };
        let thread = ApplyThread { jobs, is_stopping, snapshots, began, timeouts };
        let thread = spawn("apply", move || {
            let result = catch_unwind(AssertUnwindSafe(|| thread.run(&mut *create())));
            let panicked = |_| {
                check_machine("State", 0)?;
                let text = "a method of `State` has panicked: `create`, `capture` or `load`";
                Err(Error::new(ErrorKind::Panicked, text))
            };
            if let Err(error) = result.unwrap_or_else(panicked) {
                fail(error);
            }
        })?;
        Ok((queue, thread))
    }

    pub(super) fn send(&self, job: Job) {
        let _ = self.jobs.send(job);
    }

    /// Runs a function on the apply thread, after all jobs so far. The channel gets its result, or
    /// is closed if it panics or the thread has ended.
    pub(super) fn run<R: Send + 'static>(
        &self, run: impl FnOnce(&mut dyn Fsm) -> R + Send + 'static,
    ) -> Receiver<R> {
        let (sender, receiver) = unbounded();
        self.send(Job::Run(Box::new(move |fsm| drop(sender.send(run(fsm))))));
        receiver
    }

    /// Ends the thread after the present job. Later ones are dropped: their entries are in the log.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.run(|_| ());
    }

    /// Captures the state, and writes it on this thread. If that fails, it is captured again as
    /// text.
    pub(super) fn write_state<R>(
        &self, write: impl Fn(LogId, Capture) -> io::Result<R>,
    ) -> io::Result<R> {
        let attempt = |as_text| {
            let captured = self.run(move |fsm| fsm.capture(as_text)).recv();
            let (last, capture) = captured.map_err(|_| io::Error::other("the node has stopped"))?;
            write(last, capture)
        };
        if !self.needs_text.load(Ordering::Relaxed)
            && let Ok(written) = attempt(false)
        {
            return Ok(written);
        }
        let result = attempt(true);
        // If text does not help either, perhaps the disk was full. But a state that is nested too
        // deeply must not be cloned any more, and only a capture as text checks that first.
        let needs_text =
            result.as_ref().err().is_none_or(|it| it.kind() == io::ErrorKind::InvalidInput);
        self.needs_text.store(needs_text, Ordering::Relaxed);
        result
    }
}

struct ApplyThread {
    jobs: Receiver<Job>,
    is_stopping: Arc<AtomicBool>,
    snapshots: Snapshots,
    began: Instant,
    timeouts: Timeouts,
}

impl ApplyThread {
    fn run(self, fsm: &mut dyn Fsm) -> Result<(), Error> {
        loop {
            let mut next = match self.jobs.recv_timeout(self.timeouts.query_again) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let mut now = self.began.elapsed();
            // After this time, replies and timers have their turn, even if more jobs wait.
            let end = now + self.timeouts.tick / 2;
            while let Some(job) = next {
                if self.is_stopping.load(Ordering::Relaxed) {
                    return fsm.flush(now);
                }
                match job {
                    Job::Task(task) => fsm.perform(now, task)?,
                    Job::Restore(snapshot) => self.restore(fsm, &snapshot)?,
                    Job::Run(run) => run(fsm),
                }
                now = self.began.elapsed();
                next = if now < end { self.jobs.try_recv().ok() } else { None };
            }
            fsm.flush(now)?;
        }
    }

    fn restore(&self, fsm: &mut dyn Fsm, snapshot: &NodeSnapshot) -> Result<(), Error> {
        let mut from = self.snapshots.read(&snapshot.data.file)?;
        fsm.restore(snapshot, &mut from).map_err(|error| {
            let is_sound = io::copy(&mut from, &mut io::sink()).is_ok();
            let kind = if is_sound { ErrorKind::IncompatibleProgram } else { ErrorKind::Corrupt };
            Error::new(kind, format!("the state cannot be loaded: {error}"))
        })
    }
}
