//! Threads for blocking work, which keep it off the event loop.
//!
//! Their queues are the standard library's, whose receivers sleep at once. Crossbeam's first spin
//! and yield, which only wastes time when the next job is a whole round trip away.

use super::threads::spawn;
use std::io;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

type Job<C> = Box<dyn FnOnce(&mut C) + Send>;

/// A thread that owns a `C` and runs jobs on it in order. Dropping the worker waits for all its
/// jobs.
#[derive(Debug)]
pub(super) struct Worker<C> {
    /// Setting this to `None` closes the queue, which stops the thread.
    jobs: Option<Sender<Job<C>>>,
    thread: Option<JoinHandle<()>>,
}

impl<C: Send + 'static> Worker<C> {
    pub(super) fn start(name: &str, stack: usize, mut context: C) -> io::Result<Worker<C>> {
        let (sender, jobs) = channel::<Job<C>>();
        let thread =
            spawn(name, stack, move || jobs.into_iter().for_each(|job| job(&mut context)))?;
        Ok(Worker { jobs: Some(sender), thread: Some(thread) })
    }

    pub(super) fn run(&self, job: impl FnOnce(&mut C) + Send + 'static) {
        if let Some(jobs) = &self.jobs {
            let _ = jobs.send(Box::new(job));
        }
    }
}

impl<C> Drop for Worker<C> {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
