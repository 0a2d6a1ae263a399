//! Hands committed entries to the [`Machine`].
//!
//! A `Store` may block for seconds, so its machine runs on a thread of its own, behind a queue. For
//! the core, "applied" then only means "queued". A `State` is quick, and a host may have hundreds
//! of them, so its machine runs on the replica's thread, where the core pauses it for heartbeats.
//!
//! A large state is not quick, because nothing can be applied while it is being cloned. So if it is
//! still locked a while after a clone has begun, its machine moves to a thread too, for good.

use super::applier::Machine;
use crate::api::snapshot_writer::Encoder;
use crate::api::store::Store;
use crate::protocol::entry::{ENTRY_BYTES, Transition};
use crate::protocol::snapshot::SnapshotData;
use crate::replica::shared::Shared;
use crate::util::stack::STACK_BYTES;
use little_raft::{LogId, Membership, Snapshot};
use little_raft_system::Limit;
use little_raft_system::sync::{Condvar, Mutex};
use little_raft_system::thread::{self, JoinHandle};
use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::sync::Arc;

/// While this many bytes are queued, a leader proposes nothing, and a follower accepts no entries.
/// It is four times what the callers of one replica can have in flight.
const MAX_QUEUED_BYTES: Limit = Limit::new("bytes to apply", 16 << 20, 1024);

/// We wait for a clone for this fraction of the shortest election timeout.
const CLONE_FRACTION: u32 = 4;

pub(crate) struct Applier<S: Store> {
    shared: Arc<Shared<S>>,
    /// `None` while the machine runs on the replica's thread.
    worker: Option<Worker>,
    /// A worker keeps this locked.
    machine: Arc<Mutex<Machine<S>>>,
}

struct Worker {
    /// What we have of the entry that the core is in the middle of.
    entry: Vec<Transition>,
    queue: Arc<Queue>,
    thread: Option<JoinHandle>,
}

#[derive(Default)]
struct Queue {
    backlog: Mutex<Backlog>,
    changed: Condvar,
}

#[derive(Default)]
struct Backlog {
    work: VecDeque<Work>,
    bytes: usize,
    is_closed: bool,
}

pub(crate) enum Work {
    Resume(LogId),
    Entry(LogId, Vec<Transition>),
    Import(Snapshot<SnapshotData>),
    Snapshot(Encoder),
    Export(Arc<Membership>),
}

impl<S: Store> Applier<S> {
    pub(crate) fn start(shared: &Arc<Shared<S>>, machine: Machine<S>) -> io::Result<Applier<S>> {
        let machine = Arc::new(Mutex::new(machine));
        let mut applier = Applier { shared: shared.clone(), worker: None, machine };
        if !S::IS_VALUE {
            applier.start_worker()?;
        }
        Ok(applier)
    }

    fn start_worker(&mut self) -> io::Result<()> {
        let queue = Arc::new(Queue::default());
        let thread = thread::spawn_with_stack("raft apply", STACK_BYTES, {
            let shared = self.shared.clone();
            let machine = self.machine.clone();
            let queue = queue.clone();
            move || run(&shared, &queue, &mut machine.lock())
        })?;
        self.worker = Some(Worker { entry: Vec::new(), queue, thread: Some(thread) });
        Ok(())
    }

    pub(crate) fn add_transition(&mut self, transition: &Transition) {
        match &mut self.worker {
            None => self.machine.lock().apply_to_value(transition),
            Some(worker) => worker.entry.push(transition.clone()),
        }
    }

    pub(crate) fn finish_entry(&mut self, id: LogId) {
        match &mut self.worker {
            None => self.run_inline(|machine| machine.finish_entry(id)),
            Some(worker) => worker.queue.push(Work::Entry(id, take(&mut worker.entry))),
        }
    }

    /// If the core is in the middle of an entry, this must be an import, which overtakes it.
    pub(crate) fn push(&mut self, work: Work) {
        match &mut self.worker {
            None => self.run_inline(|machine| work.run(machine)),
            Some(worker) => {
                worker.entry.clear();
                worker.queue.push(work);
            }
        }
    }

    /// Runs work that leaves the machine between two entries, and may have begun a clone.
    fn run_inline(&mut self, work: impl FnOnce(&mut Machine<S>)) {
        let mut machine = self.machine.lock();
        work(&mut machine);
        let is_cloning = machine.take_has_begun_export();
        drop(machine);
        let patience = self.shared.config.shortest_election_timeout() / CLONE_FRACTION;
        if is_cloning && !self.shared.state.is_unlocked_within(patience) {
            // Without a thread, we have to wait for this clone, and try again at the next.
            let _ = self.start_worker();
        }
    }

    /// Answers the callers in the part of an entry that has been applied, if that can happen.
    pub(crate) fn settle_calls(&mut self) {
        if self.worker.is_none() {
            self.machine.lock().settle_calls();
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        let Some(worker) = &self.worker else { return false };
        worker.queue.backlog.lock().bytes >= MAX_QUEUED_BYTES.get()
    }
}

fn run<S: Store>(shared: &Shared<S>, queue: &Queue, machine: &mut Machine<S>) {
    shared.catch_panic(|| {
        while let Some(work) = queue.pop() {
            // An import may take as long as it likes, and shows its progress instead.
            match work {
                Work::Import(_) => work.run(machine),
                _ => shared.watch.time_store(|| work.run(machine)),
            }
            // The replica has a new status to publish, and may have room for more.
            shared.replica.wake();
            shared.state.let_tasks_read();
        }
    });
}

impl Work {
    fn run<S: Store>(self, machine: &mut Machine<S>) {
        match self {
            Work::Resume(last) => machine.resume(last),
            Work::Entry(id, transitions) => machine.apply_entry(id, &transitions),
            Work::Import(snapshot) => machine.import(&snapshot),
            Work::Snapshot(encoder) => machine.snapshot(encoder),
            Work::Export(membership) => machine.export(membership),
        }
    }

    fn size(&self) -> usize {
        match self {
            Work::Resume(_) | Work::Snapshot(_) | Work::Export(_) => 0,
            Work::Entry(_, all) => ENTRY_BYTES + all.iter().map(Transition::size).sum::<usize>(),
            // Otherwise a slow store could pile up snapshots, each of which keeps its file.
            Work::Import(_) => MAX_QUEUED_BYTES.get(),
        }
    }
}

impl Queue {
    fn push(&self, work: Work) {
        let mut backlog = self.backlog.lock();
        backlog.bytes += work.size();
        backlog.work.push_back(work);
        self.changed.notify_one();
    }

    /// Waits for work. Returns `None` once the queue is closed, even if there is more.
    fn pop(&self) -> Option<Work> {
        let mut backlog = self.backlog.lock();
        self.changed.wait_while(&mut backlog, None, |it| it.work.is_empty() && !it.is_closed);
        if backlog.is_closed {
            return None;
        }
        let work = backlog.work.pop_front()?;
        backlog.bytes -= work.size();
        Some(work)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.queue.backlog.lock().is_closed = true;
        self.queue.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}
