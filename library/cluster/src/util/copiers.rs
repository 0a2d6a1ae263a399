//! The threads that copy a replica's state, and then write or hash the copy.
//!
//! Allocators keep memory by thread. If each copy were made on a new thread, it would often get new
//! memory too, while the memory of the previous copy still belongs to the process. With glibc, we
//! have seen 653 MB resident for a heap that never had more than 226. So once a state is large, one
//! thread stays, and gets every job that finds it idle. Any other job gets a new thread, so no job
//! ever waits.

use super::stack::STACK_BYTES;
use little_raft_system::sync::{Condvar, Latch, Mutex};
use little_raft_system::{Limit, thread};
use std::any::Any;
use std::io;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

/// A state that is encoded in fewer bytes is not worth a lasting thread, because a host may have
/// hundreds of small states.
const LARGE_STATE_BYTES: Limit = Limit::new("bytes of a large state", 2 << 20, 256);

/// Does the work, and returns what to do once its thread is free for the next job.
type Job = Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>;

/// What a job has panicked with.
pub(crate) type Panic = Box<dyn Any + Send>;

/// Dropping `Copiers` lets the lasting thread end once it is idle.
#[derive(Default)]
pub(crate) struct Copiers {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    threads: Mutex<Threads>,
    changed: Condvar,
}

#[derive(Default)]
struct Threads {
    lasting: Lasting,
    has_large_state: bool,
    is_closed: bool,
}

/// What the thread that stays is doing.
#[derive(Default)]
enum Lasting {
    #[default]
    Absent,
    Idle,
    Assigned(Job),
    Busy,
}

impl Copiers {
    /// Runs `work` on another thread, and passes its result or its panic to `finish`.
    ///
    /// # Errors
    /// If the job needs a new thread, and the process cannot start one.
    pub(crate) fn run<R: 'static>(
        &self, work: impl FnOnce() -> R + Send + 'static,
        finish: impl FnOnce(Result<R, Panic>) + Send + 'static,
    ) -> io::Result<()> {
        self.start(Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            Box::new(move || finish(result))
        }))
    }

    /// Like [`run`](Self::run), but blocks until `work` has returned.
    pub(crate) fn run_and_wait<R: Send + 'static>(
        &self, work: impl FnOnce() -> R + Send + 'static,
    ) -> io::Result<R> {
        let latch = Arc::new(Latch::default());
        let slot = latch.clone();
        self.run(work, move |result| slot.set(Mutex::new(Some(result))))?;
        let result = latch.wait().lock().take().expect("nobody else takes the result");
        Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    fn start(&self, job: Job) -> io::Result<()> {
        let mut threads = self.inner.threads.lock();
        if matches!(threads.lasting, Lasting::Idle) {
            threads.lasting = Lasting::Assigned(job);
            self.inner.changed.notify_one();
            return Ok(());
        }
        drop(threads);
        let inner = self.inner.clone();
        thread::spawn_with_stack("raft copier", STACK_BYTES, move || inner.work(job)).map(drop)
    }

    /// A job has found that the state is encoded in about this many bytes.
    pub(crate) fn on_copied(&self, bytes: u64) {
        self.inner.threads.lock().has_large_state |= bytes >= LARGE_STATE_BYTES.get() as u64;
    }
}

impl Drop for Copiers {
    fn drop(&mut self) {
        self.inner.threads.lock().is_closed = true;
        self.inner.changed.notify_one();
    }
}

impl Inner {
    fn work(&self, mut job: Job) {
        let mut is_lasting = false;
        loop {
            let finish = job();
            let mut threads = self.threads.lock();
            let is_vacant = matches!(threads.lasting, Lasting::Absent);
            is_lasting |= is_vacant && threads.has_large_state;
            if is_lasting {
                threads.lasting = Lasting::Idle;
            }
            drop(threads);
            finish();
            if !is_lasting {
                return;
            }
            let Some(next) = self.wait_for_job() else { return };
            job = next;
        }
    }

    fn wait_for_job(&self) -> Option<Job> {
        let mut threads = self.threads.lock();
        let is_idle = |it: &Threads| matches!(it.lasting, Lasting::Idle) && !it.is_closed;
        self.changed.wait_while(&mut threads, None, is_idle);
        let Lasting::Assigned(job) = replace(&mut threads.lasting, Lasting::Busy) else {
            threads.lasting = Lasting::Absent;
            return None;
        };
        Some(job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn one_thread_stays_for_a_large_state_but_no_job_waits_for_it() {
        let copiers = Copiers::default();
        let next_thread = || copiers.run_and_wait(|| std::thread::current().id()).unwrap();
        assert_ne!(next_thread(), next_thread());
        copiers.on_copied(LARGE_STATE_BYTES.get() as u64);
        let lasting = next_thread();
        assert_eq!(next_thread(), lasting);

        let (release, released) = channel::<()>();
        copiers.run(move || released.recv(), drop).unwrap();
        assert_ne!(next_thread(), lasting);
        drop(release);
    }
}
