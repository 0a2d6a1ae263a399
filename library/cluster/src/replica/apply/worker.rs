//! Hands committed entries to the [`Applier`].
//!
//! A command, a reader or a clone may hold up the store for seconds, so the applier runs on a thread
//! of its own, behind a queue. For the core, "applied" only means "queued".
//! [`MAX_BACKLOG_BYTES`] limits that queue.

use super::applier::{Applier, DigestRequest};
use super::batch::QueuedEntry;
use crate::api::snapshot_writer::Encoder;
use crate::api::store::Position;
use crate::consistency::replica::Purpose;
use crate::protocol::backlog::MAX_BACKLOG_BYTES;
use crate::protocol::entry::Transition;
use crate::protocol::snapshot::SnapshotData;
use crate::replica::lifecycle::ReplicaStage;
use crate::replica::shared::Shared;
use crate::util::stack::STACK_BYTES;
use crate::util::ticker::TICK;
use little_raft::{Index, LogId, Membership, Snapshot};
use little_raft_system as system;
use little_raft_system::sync::{Condvar, Latch, Mutex, MutexGuard};
use little_raft_system::thread::{self, JoinHandle};
use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A store's maintenance follows this long after a change, and its steps are at least this far apart.
/// The value is arbitrary.
const MAINTENANCE_PAUSE: Duration = Duration::from_millis(100);
/// After a slow step we pause this many times as long, so that the commands get most of the time.
const MAINTENANCE_REST_FACTOR: u32 = 4;
/// At a follower that gets many entries but has no waiting callers, the apply thread sleeps this
/// long between two batches. Waking it for each entry would cost more than applying a small one.
const NAP: Duration = Duration::from_millis(5);

pub(crate) struct ApplyWorker {
    shared: Arc<Shared>,
    /// The commands so far of the entry that the core is in the middle of applying.
    entry: Vec<Transition>,
    queue: Arc<Queue>,
    thread: Option<JoinHandle>,
    /// The applier, which its thread keeps locked for as long as it runs.
    applier: Arc<Mutex<Applier>>,
    /// The size of the committed entries that the core had yet to give us after its latest iteration.
    bytes_in_core: usize,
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
    /// Whether the replica's thread has found the backlog full, so that we have to wake it when we
    /// make progress.
    has_been_full: bool,
    may_nap: bool,
    is_napping: bool,
}

pub(crate) enum Work {
    Resume(Position),
    Entry(QueuedEntry),
    Restore(Snapshot<SnapshotData>),
    Digest(DigestRequest),
    Probe,
    LookForDigest,
    Snapshot(Encoder),
    /// We give this snapshot up if it exceeds `max_bytes`.
    SnapshotForFollower {
        membership: Arc<Membership>,
        max_bytes: u64,
        encoder: Encoder,
    },
    /// Sets the latch once all earlier work is done.
    Signal(Arc<Latch<()>>),
}

impl ApplyWorker {
    pub(crate) fn start(shared: &Arc<Shared>, applier: Applier) -> io::Result<ApplyWorker> {
        let applier = Arc::new(Mutex::new(applier));
        let queue = Arc::new(Queue::default());
        let thread = thread::spawn_with_stack("raft apply", STACK_BYTES, {
            let shared = shared.clone();
            let applier = applier.clone();
            let queue = queue.clone();
            move || run(&shared, &queue, &mut applier.lock())
        })?;
        let entry = Vec::new();
        Ok(ApplyWorker {
            shared: shared.clone(),
            entry,
            queue,
            thread: Some(thread),
            applier,
            bytes_in_core: 0,
        })
    }

    pub(crate) fn add_transition(&mut self, transition: &Transition) {
        if matches!(transition, Transition::Commands { .. }) {
            self.entry.push(transition.clone());
        }
    }

    pub(crate) fn finish_entry(&mut self, id: LogId) {
        self.push(Work::Entry(QueuedEntry::new(id, &self.entry)));
        self.entry.clear();
    }

    /// Queues work between two entries.
    pub(crate) fn push(&mut self, work: Work) {
        self.queue.push(work);
    }

    /// Blocks until all work that is queued has been done, or the replica has failed.
    pub(crate) fn wait_until_done(&mut self) {
        let done = Arc::new(Latch::default());
        self.push(Work::Signal(done.clone()));
        while done.wait_until(system::now() + TICK).is_none() && !self.shared.has_failed() {}
    }

    /// Drops the work that is still queued, and waits for the rest.
    pub(crate) fn finish(&mut self) -> MutexGuard<'_, Applier> {
        self.queue.backlog.lock().is_closed = true;
        self.queue.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
        self.applier.lock()
    }

    /// Takes note of the entries after `queued` that the core knows to be committed, but has left
    /// for a later iteration, as it does after a slow fsync. These entries don't count towards the
    /// backlog while the store is skipping the log.
    pub(crate) fn on_commit_index(&mut self, queued: Index, commit: Index) {
        self.bytes_in_core = if queued < commit && self.shared.status.stage().is_applying() {
            self.shared.log.lock().bytes_in(queued + 1..=commit, MAX_BACKLOG_BYTES.get())
        } else {
            0
        };
    }

    pub(crate) fn is_full(&self) -> bool {
        let mut backlog = self.queue.backlog.lock();
        let is_full = backlog.bytes + self.bytes_in_core >= MAX_BACKLOG_BYTES.get();
        backlog.has_been_full |= is_full;
        is_full
    }

    pub(crate) fn set_may_nap(&mut self, may_nap: bool) {
        self.queue.backlog.lock().may_nap = may_nap;
        self.queue.changed.notify_one();
    }
}

impl Drop for ApplyWorker {
    fn drop(&mut self) {
        drop(self.finish());
    }
}

fn run(shared: &Shared, queue: &Queue, applier: &mut Applier) {
    shared.catch_panic(|| {
        let mut maintenance_at = None;
        let mut idle_since = system::now();
        while queue.wait(maintenance_at) {
            let now = system::now();
            if maintenance_at.is_some_and(|at| now >= at) {
                maintenance_at = maintain(shared, applier);
                continue;
            }
            let Some(work) = queue.pop() else { continue };
            maintenance_at.get_or_insert(now + MAINTENANCE_PAUSE);
            let is_current = || shared.status.stage() == ReplicaStage::Current;
            let is_routine = matches!(work, Work::Entry(_)) && is_current();
            work.run(shared, queue, applier);
            let has_been_full = take(&mut queue.backlog.lock().has_been_full);
            if !is_routine || has_been_full || !is_current() {
                shared.mailbox.wake();
            } else if now - idle_since < NAP / 2 {
                queue.nap();
            }
            idle_since = system::now();
        }
    });
}

/// Does one step of the store's maintenance, and returns when the next is due, if there is one.
fn maintain(shared: &Shared, applier: &mut Applier) -> Option<Instant> {
    let began = system::now();
    let mut has_more = false;
    shared.timers.time_store(|| has_more = applier.maintain());
    let now = system::now();
    has_more.then(|| now + MAINTENANCE_PAUSE.max((now - began) * MAINTENANCE_REST_FACTOR))
}

impl Work {
    fn run(self, shared: &Shared, queue: &Queue, applier: &mut Applier) {
        let timers = &shared.timers;
        match self {
            Work::Resume(position) => timers.time_store(|| applier.resume(position)),
            Work::Entry(first) => timers.time_store(|| {
                if let Some(unfinished) = applier.apply_batch(first, &mut || queue.pop_entry()) {
                    queue.put_back(unfinished);
                }
            }),
            // We time the store to notice when it is stuck. But a restore may take arbitrarily
            // long, so we show its progress instead. Nor do we time a digest that calls are waiting
            // for, because that digest first has to wait for the previous scan.
            Work::Restore(snapshot) => applier.restore(&snapshot),
            Work::Digest(request)
                if matches!(request.purpose, Purpose::Start | Purpose::Confirmation) =>
            {
                applier.compute_digest(request)
            }
            Work::Probe => applier.probe(),
            Work::LookForDigest => applier.look_for_digest(),
            Work::Digest(request) => timers.time_store(|| applier.compute_digest(request)),
            Work::Snapshot(encoder) => timers.time_store(|| applier.snapshot(encoder)),
            Work::SnapshotForFollower { membership, max_bytes, encoder } => {
                timers.time_store(|| applier.snapshot_for_follower(membership, max_bytes, encoder))
            }
            Work::Signal(latch) => latch.set(()),
        }
    }

    fn size(&self) -> usize {
        match self {
            Work::Entry(entry) => entry.size,
            // A restore counts as a full queue, or a slow store could pile up snapshots, each of
            // which keeps its file.
            Work::Restore(_) => MAX_BACKLOG_BYTES.get(),
            _ => 0,
        }
    }
}

impl Backlog {
    fn is_short(&self) -> bool {
        self.bytes < MAX_BACKLOG_BYTES.get() / 8
    }
}

impl Queue {
    fn push(&self, work: Work) {
        let mut backlog = self.backlog.lock();
        backlog.bytes += work.size();
        backlog.is_napping &= matches!(work, Work::Entry(_)) && backlog.is_short();
        backlog.work.push_back(work);
        let is_napping = backlog.is_napping;
        drop(backlog);
        if !is_napping {
            self.changed.notify_one();
        }
    }

    /// If `may_nap` is set and there is no work, sleeps for up to [`NAP`], so that the next batch
    /// has several entries.
    fn nap(&self) {
        let mut backlog = self.backlog.lock();
        if backlog.may_nap && backlog.work.is_empty() {
            backlog.is_napping = true;
            let goes_on = |it: &Backlog| it.is_napping && it.may_nap && !it.is_closed;
            self.changed.wait_while(&mut backlog, Some(system::now() + NAP), goes_on);
            backlog.is_napping = false;
        }
    }

    /// Waits for work or for the deadline. Returns `false` once the queue is closed, even if there
    /// is more work.
    fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut backlog = self.backlog.lock();
        self.changed.wait_while(&mut backlog, deadline, |it| it.work.is_empty() && !it.is_closed);
        !backlog.is_closed
    }

    fn pop(&self) -> Option<Work> {
        let mut backlog = self.backlog.lock();
        let work = backlog.work.pop_front()?;
        backlog.bytes -= work.size();
        Some(work)
    }

    /// Takes the next piece of work if it is an entry.
    fn pop_entry(&self) -> Option<QueuedEntry> {
        let mut backlog = self.backlog.lock();
        match backlog.work.pop_front()? {
            Work::Entry(entry) => {
                backlog.bytes -= entry.size;
                Some(entry)
            }
            other => {
                backlog.work.push_front(other);
                None
            }
        }
    }

    fn put_back(&self, entry: QueuedEntry) {
        let mut backlog = self.backlog.lock();
        backlog.bytes += entry.size;
        backlog.work.push_front(Work::Entry(entry));
    }
}
