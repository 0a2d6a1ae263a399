//! Hands committed entries to the [`Applier`].
//!
//! A `Store` may block for seconds, so its applier runs on a thread of its own, behind a queue. For
//! the core, "applied" then only means "queued". A `State` is quick, and a host may have hundreds
//! of them, so its applier runs on the replica's thread, where the core pauses it for heartbeats.
//!
//! A large state is not quick, because nothing can be applied while it is being cloned. So if it is
//! still locked a while after a clone has begun, its applier moves to a thread too, for good. The
//! same goes for a state with slow commands, because the core cannot pause between packed ones.
//! And it goes for a replica that stays behind its commit index. The core only applies for one time
//! slice between two writes to the log, which on a slow disk is a small part of the time.
//!
//! Committed entries may thus wait in our queue or in the core. [`MAX_BACKLOG_BYTES`] limits both.

use super::applier::Applier;
use super::batch::QueuedEntry;
use super::mode::ApplyMode;
use crate::api::snapshot_writer::Encoder;
use crate::api::store::Position;
use crate::consistency::replica::Purpose;
use crate::protocol::backlog::MAX_BACKLOG_BYTES;
use crate::protocol::check::Hashing;
use crate::protocol::entry::Transition;
use crate::protocol::snapshot::SnapshotData;
use crate::replica::shared::Shared;
use crate::util::stack::STACK_BYTES;
use little_raft::{Index, LogId, Membership, Snapshot};
use little_raft_system as system;
use little_raft_system::sync::{Condvar, Mutex, MutexGuard};
use little_raft_system::thread::{self, JoinHandle};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A store's maintenance follows this long after a change, and its steps are at least this far apart.
/// The value is arbitrary.
const MAINTENANCE_PAUSE: Duration = Duration::from_millis(100);
/// After a slow step we pause this many times as long, so that the commands get most of the time.
const MAINTENANCE_REST_FACTOR: u32 = 4;

pub(crate) struct ApplyWorker {
    shared: Arc<Shared>,
    /// What we have of the entry that the core is in the middle of.
    entry: Vec<Transition>,
    /// The applier's thread, or `None` while the applier runs on the replica's thread.
    background: Option<Background>,
    /// The applier, which the background thread keeps locked for as long as it runs.
    applier: Arc<Mutex<Applier>>,
    /// The size of the committed entries that the core had yet to give us after its latest iteration.
    bytes_in_core: usize,
    /// One of those entries, and since when we have been waiting for it.
    awaited: Option<AwaitedEntry>,
}

struct AwaitedEntry {
    index: Index,
    since: Instant,
}

struct Background {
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
    Resume(Position),
    Entry(QueuedEntry),
    Restore(Snapshot<SnapshotData>),
    Digest(Purpose, Hashing),
    Snapshot(Encoder),
    /// We give this snapshot up if it exceeds `max_bytes`.
    SnapshotForFollower {
        membership: Arc<Membership>,
        max_bytes: u64,
        encoder: Encoder,
    },
}

impl ApplyWorker {
    pub(crate) fn start(shared: &Arc<Shared>, applier: Applier) -> io::Result<ApplyWorker> {
        let applier = Arc::new(Mutex::new(applier));
        let mut worker = ApplyWorker {
            shared: shared.clone(),
            entry: Vec::new(),
            background: None,
            applier,
            bytes_in_core: 0,
            awaited: None,
        };
        if shared.apply_mode == ApplyMode::Background {
            worker.move_to_background()?;
        }
        Ok(worker)
    }

    fn move_to_background(&mut self) -> io::Result<()> {
        let queue = Arc::new(Queue::default());
        let thread = thread::spawn_with_stack("raft apply", STACK_BYTES, {
            let shared = self.shared.clone();
            let applier = self.applier.clone();
            let queue = queue.clone();
            move || run(&shared, &queue, &mut applier.lock())
        })?;
        self.background = Some(Background { queue, thread: Some(thread) });
        Ok(())
    }

    pub(crate) fn add_transition(&mut self, transition: &Transition) {
        let Transition::Commands { stream, commands } = transition else { return };
        self.entry.push(transition.clone());
        let mut rest = commands.clone();
        while self.background.is_none() {
            rest =
                self.applier.lock().apply_to_value(*stream, rest, self.shared.config.max_pause());
            if rest.len() == 0 {
                return;
            }
            // The thread gets the whole entry, and knows how much of it is done.
            self.answer_calls();
            let _ = self.move_to_background();
        }
    }

    pub(crate) fn finish_entry(&mut self, id: LogId) {
        match &mut self.background {
            None => self.run_inline(|applier| applier.finish_entry(id)),
            Some(background) => {
                background.queue.push(Work::Entry(QueuedEntry::new(id, &self.entry)))
            }
        }
        self.entry.clear();
    }

    /// Queues work between two entries. If the core is in the middle of an entry, `work` must be a
    /// restore, which supersedes that entry.
    pub(crate) fn push(&mut self, work: Work) {
        self.entry.clear();
        match &mut self.background {
            None => self.run_inline(|applier| work.run(applier)),
            Some(background) => background.queue.push(work),
        }
    }

    /// Runs work that leaves the applier between two entries, and may have begun a clone.
    fn run_inline(&mut self, work: impl FnOnce(&mut Applier)) {
        let mut applier = self.applier.lock();
        work(&mut applier);
        let is_cloning = applier.take_has_begun_snapshot();
        drop(applier);
        if is_cloning && !self.shared.state.is_unlocked_within(self.shared.config.max_pause()) {
            // Without a thread, we have to wait for this clone, and try again at the next.
            let _ = self.move_to_background();
        }
    }

    /// Answers the callers in the part of an entry that has been applied, if that can happen.
    pub(crate) fn answer_calls(&mut self) {
        if self.background.is_none() {
            self.applier.lock().answer_calls();
        }
    }

    /// Drops the work that is still queued, and waits for the rest.
    pub(crate) fn finish(&mut self) -> MutexGuard<'_, Applier> {
        self.background = None;
        self.applier.lock()
    }

    /// Takes note of the entries after `queued` that the core knows to be committed, but has left for
    /// a later iteration. They don't count if we only skip them.
    pub(crate) fn on_commit_index(&mut self, queued: Index, commit: Index, now: Instant) {
        if queued >= commit || !self.shared.status.stage().is_applying() {
            self.bytes_in_core = 0;
            self.awaited = None;
            return;
        }
        let log = self.shared.log.lock();
        self.bytes_in_core = log.bytes_in(queued + 1..=commit, MAX_BACKLOG_BYTES.get());
        drop(log);

        self.awaited.take_if(|awaited| awaited.index <= queued);
        let awaited = self.awaited.get_or_insert(AwaitedEntry { index: commit, since: now });
        let stays_behind = now - awaited.since > self.shared.config.shortest_election_timeout();
        if stays_behind && self.background.is_none() {
            self.answer_calls();
            // Without a thread, we try again after the next iteration.
            let _ = self.move_to_background();
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        let in_queue = self.background.as_ref().map_or(0, |it| it.queue.backlog.lock().bytes);
        in_queue + self.bytes_in_core >= MAX_BACKLOG_BYTES.get()
    }
}

fn run(shared: &Shared, queue: &Queue, applier: &mut Applier) {
    shared.catch_panic(|| {
        let mut maintenance_at = None;
        while queue.wait(maintenance_at) {
            if maintenance_at.is_some_and(|at| system::now() >= at) {
                maintenance_at = maintain(shared, applier);
                continue;
            }
            let Some(work) = queue.pop() else { continue };
            maintenance_at.get_or_insert_with(|| system::now() + MAINTENANCE_PAUSE);
            // A restore may take as long as it likes, so we show its progress rather than time it.
            // So may a digest at the start, which waits for the previous scan.
            match work {
                Work::Restore(_) | Work::Digest(Purpose::Start, _) => work.run(applier),
                Work::Entry(first) => shared.timers.time_store(|| {
                    if let Some(unfinished) = applier.apply_batch(first, &mut || queue.pop_entry())
                    {
                        queue.put_back(unfinished);
                    }
                }),
                _ => shared.timers.time_store(|| work.run(applier)),
            }
            // The replica has a new status to publish, and may have room for more.
            shared.mailbox.wake();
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
    fn run(self, applier: &mut Applier) {
        match self {
            Work::Resume(position) => applier.resume(position),
            Work::Entry(entry) => applier.apply_entry(entry),
            Work::Restore(snapshot) => applier.restore(&snapshot),
            Work::Digest(purpose, hashing) => applier.compute_digest(purpose, hashing),
            Work::Snapshot(encoder) => applier.snapshot(encoder),
            Work::SnapshotForFollower { membership, max_bytes, encoder } => {
                applier.snapshot_for_follower(membership, max_bytes, encoder)
            }
        }
    }

    fn size(&self) -> usize {
        match self {
            Work::Resume(_)
            | Work::Digest(..)
            | Work::Snapshot(_)
            | Work::SnapshotForFollower { .. } => 0,
            Work::Entry(entry) => entry.size,
            // A restore counts as a full queue, or a slow store could pile up snapshots, each of
            // which keeps its file.
            Work::Restore(_) => MAX_BACKLOG_BYTES.get(),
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

impl Drop for Background {
    fn drop(&mut self) {
        self.queue.backlog.lock().is_closed = true;
        self.queue.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}
