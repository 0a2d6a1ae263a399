//! Threads that only exist while they have work, so that idle groups cost none.

use little_raft_system::sync::{Condvar, Mutex, MutexGuard};
use little_raft_system::{self as system, thread};
use std::collections::VecDeque;
use std::fmt;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

/// The thread ends after this long without a job. The value is arbitrary.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// Runs jobs on another thread, one after the other. Dropping it waits for the job that is running,
/// and discards the others, so that a long queue of deletions cannot hold up a stop.
pub(crate) struct Background {
    name: &'static str,
    queue: Arc<Queue>,
}

#[derive(Default)]
struct Queue {
    jobs: Mutex<Jobs>,
    changed: Condvar,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
    /// Also counts the job that is running.
    unfinished: usize,
    has_thread: bool,
    is_closed: bool,
}

impl Background {
    pub(crate) fn new(name: &'static str) -> Background {
        Background { name, queue: Arc::default() }
    }

    /// `job` must not panic. If the process cannot have another thread, the job runs on the calling
    /// thread.
    pub(crate) fn run(&mut self, job: impl FnOnce() + Send + 'static) {
        let mut jobs = self.queue.jobs.lock();
        jobs.waiting.push_back(Box::new(job));
        self.on_added(jobs);
    }

    /// Like [`run`](Self::run), but `job` goes before the jobs that are waiting.
    pub(crate) fn run_first(&mut self, job: impl FnOnce() + Send + 'static) {
        let mut jobs = self.queue.jobs.lock();
        jobs.waiting.push_front(Box::new(job));
        self.on_added(jobs);
    }

    fn on_added(&self, mut jobs: MutexGuard<'_, Jobs>) {
        jobs.unfinished += 1;
        let has_thread = replace(&mut jobs.has_thread, true);
        drop(jobs);
        if has_thread {
            return self.queue.changed.notify_all();
        }
        let queue = self.queue.clone();
        if thread::spawn(self.name, move || queue.work(IDLE_TIME)).is_err() {
            self.queue.work(Duration::ZERO);
        }
    }

    /// Blocks until all jobs are done.
    pub(crate) fn wait(&self) {
        let Queue { jobs, changed } = &*self.queue;
        changed.wait_while(&mut jobs.lock(), None, |jobs| jobs.unfinished > 0);
    }
}

impl Queue {
    fn work(&self, idle_time: Duration) {
        let mut jobs = self.jobs.lock();
        while let Some(job) = jobs.waiting.pop_front() {
            drop(jobs);
            job();
            jobs = self.jobs.lock();
            jobs.unfinished -= 1;
            self.changed.notify_all();
            let is_idle = |jobs: &Jobs| jobs.waiting.is_empty() && !jobs.is_closed;
            self.changed.wait_while(&mut jobs, Some(system::now() + idle_time), is_idle);
        }
        jobs.has_thread = false;
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let mut jobs = self.queue.jobs.lock();
        jobs.is_closed = true;
        let discarded = take(&mut jobs.waiting);
        jobs.unfinished -= discarded.len();
        drop((jobs, discarded));
        self.queue.changed.notify_all();
        self.wait();
    }
}

impl fmt::Debug for Background {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Background").field("name", &self.name).finish_non_exhaustive()
    }
}
