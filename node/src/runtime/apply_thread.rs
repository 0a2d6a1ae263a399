//! The apply thread, which owns the replicated state, and the threads that run slow queries on
//! views of it.
//!
//! The user's methods can take arbitrarily long, so they must not run on the event loop. Instead,
//! the event loop and the node's handles put jobs into one queue, and this thread works through
//! them in order. That order matters: a read that is queued behind an entry is guaranteed to see
//! it.

use super::threads::{STATE_STACK, spawn};
use crate::storage::snapshots::{self, Snapshots};
use crate::storage::state_dir::StateDirs;
use little_raft_node_logic::config::Timeouts;
use little_raft_node_logic::error::{Error, ErrorKind};
use little_raft_node_logic::fsm::applier::Applier;
use little_raft_node_logic::fsm::machine::{Position, check_host_failure};
use little_raft_node_logic::fsm::snapshot::{Captured, Import};
use little_raft_node_logic::fsm::tasks::Task;
use little_raft_node_logic::fsm::views::ViewReply;
use little_raft_node_logic::proto::status::in_bytes;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Instant;

type Function = Box<dyn FnOnce(&mut Applier) -> Result<(), Error> + Send>;

pub(super) enum Job {
    Task(Task),
    Import(Import),
    Finish(ViewReply),
    Run(Function),
}

/// The sending side of the apply thread's queue.
#[derive(Clone, Debug)]
pub(super) struct ApplyQueue {
    jobs: Arc<Sender<Job>>,
    is_stopping: Arc<AtomicBool>,
}

impl ApplyQueue {
    /// Starts the thread, and waits until it has opened the state. Also returns the last entry that
    /// the state contains. `began` is the origin of the server's monotonic clock.
    pub(super) fn start(
        open: impl FnOnce(&Path) -> Result<Applier, Error> + Send + 'static, dirs: StateDirs,
        snapshots: Snapshots, began: Instant, timeouts: Timeouts,
        fail: impl FnOnce(Error) + Send + 'static,
    ) -> Result<(ApplyQueue, JoinHandle<()>, Position), Error> {
        let (sender, jobs) = channel();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let queue = ApplyQueue { jobs: Arc::new(sender), is_stopping: is_stopping.clone() };
        let mut thread = ApplyThread {
            jobs,
            own_queue: Arc::downgrade(&queue.jobs),
            readers: Vec::new(),
            is_stopping,
            dirs,
            snapshots,
            began,
            timeouts,
        };
        let (opened_sender, opened) = channel();
        let thread =
            spawn("apply", STATE_STACK, move || match without_panic(|| thread.open(open)) {
                Ok(mut applier) => {
                    let _ = opened_sender.send(Ok(applier.position()));
                    without_panic(|| thread.run(&mut applier)).unwrap_or_else(fail);
                    // Dropping the applier tells the queries on views to stop.
                    drop(applier);
                    for reader in thread.readers {
                        let _ = reader.join();
                    }
                }
                Err(error) => drop(opened_sender.send(Err(error))),
            })?;
        let position = opened.recv().map_err(io::Error::other)??;
        Ok((queue, thread, position))
    }

    pub(super) fn send(&self, job: Job) {
        let _ = self.jobs.send(job);
    }

    /// Runs a function on the apply thread, after all jobs that are already queued. If it fails,
    /// the node stops. The returned channel receives its result, or is closed if there is none.
    pub(super) fn run<R: Send + 'static>(
        &self, run: impl FnOnce(&mut Applier) -> Result<R, Error> + Send + 'static,
    ) -> Receiver<R> {
        let (sender, receiver) = channel();
        self.send(Job::Run(Box::new(move |it| run(it).map(|result| drop(sender.send(result))))));
        receiver
    }

    /// Stops the thread after its current job. It is safe to drop the remaining jobs, because their
    /// entries are in the log.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        // Wake the thread with an empty job, because it only checks the flag when it gets one.
        self.run(|_| Ok(()));
    }

    /// Captures the state after all jobs that are already queued. This blocks.
    pub(super) fn capture(&self) -> io::Result<Captured> {
        self.run(Applier::capture).recv().map_err(|_| io::Error::other("the node has stopped"))
    }
}

struct ApplyThread {
    jobs: Receiver<Job>,
    /// Lets the reader threads queue their results. It is weak so that this thread stops once
    /// everybody else has dropped the queue.
    own_queue: Weak<Sender<Job>>,
    /// The threads of the queries that run on views.
    readers: Vec<JoinHandle<()>>,
    is_stopping: Arc<AtomicBool>,
    dirs: StateDirs,
    snapshots: Snapshots,
    began: Instant,
    timeouts: Timeouts,
}

fn without_panic<R>(run: impl FnOnce() -> Result<R, Error>) -> Result<R, Error> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        // `or_stop` unwinds like a panic, and its error is the more useful one to report. We don't
        // know the method or the log index here, so "the state" and 0 stand in for them.
        check_host_failure("the state", 0)?;
        let text = "the state's `Default`, `Clone` or `Durable` panicked";
        Err(Error::new(ErrorKind::Panicked, text))
    })
}

impl ApplyThread {
    fn open(&self, open: impl FnOnce(&Path) -> Result<Applier, Error>) -> Result<Applier, Error> {
        let dir = self.dirs.open()?;
        let applier = open(&dir)?;
        self.dirs.keep_only(&dir)?;
        Ok(applier)
    }

    fn run(&mut self, applier: &mut Applier) -> Result<(), Error> {
        loop {
            let mut next = match self.jobs.recv_timeout(self.timeouts.query_again) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let mut now = self.began.elapsed();
            // Under load the queue is never empty, so stop at this time to flush replies and
            // timers. Half a tick is arbitrary. It is long enough to batch many replies, and
            // short enough not to delay them much.
            let end = now + self.timeouts.tick / 2;
            while let Some(job) = next {
                if self.is_stopping.load(Ordering::Relaxed) {
                    return applier.flush(now);
                }
                match job {
                    Job::Task(task) => applier.perform(now, task)?,
                    Job::Import(import) => self.import(applier, &import)?,
                    Job::Finish(reply) => applier.finish(now, reply)?,
                    Job::Run(run) => run(applier)?,
                }
                now = self.began.elapsed();
                next = if now < end { self.jobs.try_recv().ok() } else { None };
            }
            applier.flush(now)?;
            self.start_readers(applier)?;
        }
    }

    /// Only slow queries get a view, so a new thread for each of them costs little in comparison.
    fn start_readers(&mut self, applier: &mut Applier) -> io::Result<()> {
        for query in applier.take_view_queries() {
            self.readers.retain(|reader| !reader.is_finished());
            let queue = self.own_queue.clone();
            self.readers.push(spawn("read", STATE_STACK, move || {
                let reply = query.run();
                if let Some(queue) = queue.upgrade() {
                    let _ = queue.send(Job::Finish(reply));
                }
            })?);
        }
        Ok(())
    }

    fn import(&self, applier: &mut Applier, import: &Import) -> Result<(), Error> {
        let began = Instant::now();
        info!("loading a snapshot of {}", in_bytes(import.file.size));
        // Discard the old store first, so that the disk does not have to hold both. The WAL already
        // begins with the snapshot, so if we crash now, we find an empty store and import again.
        let empty = self.dirs.create()?;
        // Delete the old store's files before `discard` closes it. A store may flush or compact its
        // files when it is closed, and this lets it see that there is no point. Windows refuses to
        // delete open files, so we ignore an error here and try again afterwards.
        let _ = self.dirs.keep_only(&empty);
        applier.discard(&empty)?;
        self.dirs.keep_only(&empty)?;

        let dir = self.dirs.create()?;
        let path = self.snapshots.path(&import.file.name);
        applier.import(import, &dir, &mut snapshots::open(&path)?).map_err(|error| {
            let advice =
                if error.kind() == ErrorKind::Corrupt { ": replace this node" } else { "" };
            let text =
                format!("the state cannot be loaded from {}: {error}{advice}", path.display());
            Error::new(error.kind(), text)
        })?;
        self.dirs.keep_only(&dir)?;
        info!("loaded the snapshot in {:.1?}", began.elapsed());
        Ok(())
    }
}
