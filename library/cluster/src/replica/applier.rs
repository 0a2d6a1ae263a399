//! Hands committed entries to the [`Machine`].
//!
//! A `Store` may block for seconds, so its machine runs on a thread of its own, behind a queue. For
//! the core, "applied" then only means "queued". A `State` is quick, and a host may have hundreds
//! of them, so its machine runs on the replica's thread, where the core pauses it for heartbeats.

use super::machine::Machine;
use super::shared::Shared;
use crate::entries::{ENTRY_BYTES, Transition};
use crate::export::Encoder;
use crate::snapshot_data::SnapshotData;
use crate::stack::STACK_BYTES;
use crate::store::Store;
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

pub(super) enum Applier<S: Store> {
    Inline(Box<Machine<S>>),
    Threaded(Worker),
}

pub(super) struct Worker {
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

pub(super) enum Work {
    Resume(LogId),
    Entry(LogId, Vec<Transition>),
    Import(Snapshot<SnapshotData>),
    Snapshot(Encoder),
    Export(Arc<Membership>),
}

impl<S: Store> Applier<S> {
    pub(super) fn start(shared: &Arc<Shared<S>>, machine: Machine<S>) -> io::Result<Applier<S>> {
        if S::IS_VALUE {
            return Ok(Applier::Inline(Box::new(machine)));
        }
        let queue = Arc::new(Queue::default());
        let thread = thread::spawn_with_stack("raft apply", STACK_BYTES, {
            let shared = shared.clone();
            let queue = queue.clone();
            move || run(&shared, &queue, machine)
        })?;
        Ok(Applier::Threaded(Worker { entry: Vec::new(), queue, thread: Some(thread) }))
    }

    pub(super) fn add_transition(&mut self, transition: &Transition) {
        match self {
            Applier::Inline(machine) => machine.apply_to_value(transition),
            Applier::Threaded(worker) => worker.entry.push(transition.clone()),
        }
    }

    pub(super) fn finish_entry(&mut self, id: LogId) {
        match self {
            Applier::Inline(machine) => machine.finish_entry(id),
            Applier::Threaded(worker) => {
                worker.queue.push(Work::Entry(id, take(&mut worker.entry)))
            }
        }
    }

    /// If the core is in the middle of an entry, this must be an import, which overtakes it.
    pub(super) fn push(&mut self, work: Work) {
        match self {
            Applier::Inline(machine) => work.run(machine),
            Applier::Threaded(worker) => {
                worker.entry.clear();
                worker.queue.push(work);
            }
        }
    }

    /// Answers the callers in the part of an entry that has been applied, if that can happen.
    pub(super) fn settle_calls(&mut self) {
        if let Applier::Inline(machine) = self {
            machine.settle_calls();
        }
    }

    pub(super) fn is_full(&self) -> bool {
        let Applier::Threaded(worker) = self else { return false };
        worker.queue.backlog.lock().bytes >= MAX_QUEUED_BYTES.get()
    }
}

fn run<S: Store>(shared: &Shared<S>, queue: &Queue, mut machine: Machine<S>) {
    shared.catch_panic(|| {
        while let Some(work) = queue.pop() {
            // An import may take as long as it likes, and shows its progress instead.
            match work {
                Work::Import(_) => work.run(&mut machine),
                _ => shared.watch.time_store(|| work.run(&mut machine)),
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
