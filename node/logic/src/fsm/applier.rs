//! Carries out the server's tasks on the replicated state.
//!
//! The runtime gives the applier a thread of its own, so the user's methods can take as long as
//! they like without holding up a heartbeat. The server sends it [`Task`]s in log order, and it
//! sends back [`Report`]s, most of which are batches of replies.
//!
//! The [`Machine`] inside is the part that is the same on every node. The applier adds what is
//! local to this one. In particular, it *parks* queries that cannot be answered yet and reruns them
//! when something changes, calls the user's watchers, and decides when a durable state gets a
//! checkpoint.

use crate::budget::REQUEST_OVERHEAD;
use crate::codec::values::within_limit;
use crate::config::Timeouts;
use crate::error::Error;
use crate::fsm::context::at_leader_time;
use crate::fsm::machine::{Machine, Position, check_host_failure};
use crate::fsm::program::Program;
use crate::fsm::shared::Shared;
use crate::fsm::snapshot::{Captured, Import};
use crate::fsm::tasks::{PendingQuery, Report, Task};
use crate::fsm::views::{ViewQuery, ViewReply, Views};
use crate::proto::frame::{Code, ConnectionID, Kind, MAX_RESULT, Origin, write_frame};
use crate::proto::log::Batch;
use crate::time::{Interval, system_time};
use bytes::Bytes;
use little_raft::{Index, LogId};
use std::any::Any;
use std::collections::BTreeMap;
use std::io::Read;
use std::mem::{replace, take};
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

/// We report replies once this many bytes have piled up, or when there is nothing else to do.
/// Batching saves waking the event loop for each reply. The value is arbitrary.
const REPLY_BATCH: usize = 64 << 10;
/// The threshold for reporting replies in the middle of an entry. We cannot always wait for the
/// end, because one entry's results may not fit into memory. The value is arbitrary.
const ENTRY_REPLIES: usize = 1 << 20;
const TOO_MANY_QUERIES: &str =
    "too many queries are waiting on this node: send fewer, or raise --memory-budget";

/// Called with the user's state after each change, until it returns `Break`.
pub type Watch = Box<dyn FnMut(&dyn Any) -> ControlFlow<()>>;

/// Receives an applier's reports. It may block in order to slow the applier down.
pub type Reporter = Box<dyn FnMut(Report)>;

/// The replicated state of a service, and the requests that are waiting for it.
pub struct Applier {
    machine: Machine,
    /// The last entry of the latest checkpoint.
    checkpointed: LogId,
    /// When the next regular checkpoint is due, or `None` if one has only just ended.
    checkpoint_at: Option<Duration>,
    watches: Vec<Watch>,
    views: Views,
    /// Queries that cannot run or finish yet: blocking queries, queries that are waiting for a
    /// view, and queries from clients that have not read their earlier replies.
    parked: Vec<PendingQuery>,
    /// Whether the parked queries are worth rerunning, for example because the state has changed or
    /// a client has caught up on its replies.
    has_news: bool,
    reruns: Interval,
    replies: Replies,
    /// The value of the last [`Report::Timer`], so that we only report changes.
    timer: Option<u64>,
    timeouts: Timeouts,
    shared: Shared,
}

/// What to do with a query next.
#[derive(PartialEq, Eq)]
enum Step {
    /// Its client is not reading its replies, so another one would only pile up in memory.
    WaitForClient,
    RunHere,
    RunOnView,
}

/// Replies that have not been reported yet.
struct Replies {
    frames: BTreeMap<ConnectionID, Vec<u8>>,
    bytes: usize,
    report: Reporter,
}

impl Replies {
    fn add(&mut self, origin: Origin, index: Index, reply: &[u8]) {
        let Some((code, result)) = reply.split_first() else { return };
        let result = within_limit(result, MAX_RESULT);
        let frames = self.frames.entry(origin.connection).or_default();
        write_frame(frames, Kind::Result, origin.tag, |to| {
            to.extend((index as u64).to_le_bytes());
            to.push(*code);
            to.extend_from_slice(&result);
        });
        self.bytes += reply.len();
    }

    fn flush_above(&mut self, bytes: usize) {
        if self.bytes > bytes {
            self.bytes = 0;
            (self.report)(Report::Replies(take(&mut self.frames)));
        }
    }
}

impl Applier {
    /// Starts with the state of a new cluster or, for a durable state, with whatever is in `dir`.
    ///
    /// # Errors
    /// If a durable state cannot be opened.
    pub fn open(
        program: &Program, dir: &Path, shared: Shared, timeouts: Timeouts, report: Reporter,
    ) -> Result<Applier, Error> {
        let mut applier = Applier {
            machine: Machine::open(program, dir)?,
            checkpointed: LogId::default(),
            checkpoint_at: Some(Duration::ZERO),
            watches: Vec::new(),
            views: Views::default(),
            parked: Vec::new(),
            has_news: false,
            reruns: Interval::default(),
            replies: Replies { frames: BTreeMap::new(), bytes: 0, report },
            timer: None,
            timeouts,
            shared,
        };
        applier.adopt_machine()?;
        Ok(applier)
    }

    /// Connects a machine that was just opened or loaded to the rest of the node.
    fn adopt_machine(&mut self) -> Result<(), Error> {
        self.checkpointed = self.last();
        self.machine.limits = self.shared.limits.clone();
        self.machine.activity = self.shared.activity.clone();
        self.publish()
    }

    fn checkpoint(&mut self) -> Result<(), Error> {
        if replace(&mut self.checkpointed, self.machine.last()) != self.machine.last() {
            self.machine.checkpoint()?;
        }
        Ok(())
    }

    fn apply(&mut self, id: LogId, batch: &Batch, origins: Vec<Origin>) -> Result<(), Error> {
        let mut origins = origins.into_iter();
        let mut count = 0;
        let digest = self.machine.apply(id, batch, |reply| {
            count += 1;
            if let Some(origin) = origins.next() {
                self.replies.add(origin, id.index, &reply);
            }
            self.replies.flush_above(ENTRY_REPLIES);
        })?;
        // If this entry raised the cluster version, `Machine::migrate_to` has left the flag set.
        // Committing a migration can take as long as running it, so we take the checkpoint before
        // we clear the flag, or a liveness probe could kill the node just before it is done.
        if self.shared.activity.is_migrating() {
            self.checkpoint()?;
            self.shared.activity.set_migrating(false);
        }
        self.shared.metrics.commands.increment(count);
        if let Some(digest) = digest {
            (self.replies.report)(Report::Digest(digest));
        }
        self.shared.progress.add_bytes(batch.commands.len());
        self.publish()
    }

    fn try_migration(&mut self) -> Result<(), Error> {
        self.shared.activity.set_migrating(true);
        self.checkpoint()?;
        // A durable state undoes the trial by rolling back to its last checkpoint. Without the one
        // above, that would also undo entries that we have applied.
        if let Some(verdict) = self.machine.try_migration()? {
            (self.replies.report)(Report::Verdict(verdict));
        }
        self.shared.activity.set_migrating(false);
        Ok(())
    }

    fn next_step(&self, query: &PendingQuery) -> Step {
        if self.shared.limits.backlogged.contains(query.origin.connection) {
            Step::WaitForClient
        } else if query.needs_view {
            Step::RunOnView
        } else {
            Step::RunHere
        }
    }

    fn answer(&mut self, now: Duration, query: PendingQuery) -> Result<(), Error> {
        match self.next_step(&query) {
            Step::WaitForClient => self.park(query, &[Code::Retry as u8]),
            Step::RunHere => self.run_here(now, query)?,
            Step::RunOnView => self.run_on_view(now, query)?,
        }
        Ok(())
    }

    fn run_here(&mut self, now: Duration, mut query: PendingQuery) -> Result<(), Error> {
        let index = self.machine.last().index;
        let call = query.call();
        self.shared.activity.begin(call.method, index, Some(query.origin));
        let leader_time = system_time(query.leader_time);
        let reply = at_leader_time(leader_time, || self.machine.query(&call, query.time));
        if let Err(error) = check_host_failure(call.method, index) {
            return self.conclude(query, index, Err(error));
        }
        if let Some(reply) = reply {
            return self.conclude(query, index, Ok(reply));
        }
        // The query yielded because it is slow, so it has to start again on a view.
        query.needs_view = true;
        self.run_on_view(now, query)
    }

    fn run_on_view(&mut self, now: Duration, query: PendingQuery) -> Result<(), Error> {
        let index = self.machine.last().index;
        if self.views.is_full() {
            self.park(query, &Code::Refused.with(TOO_MANY_QUERIES));
            return Ok(());
        }
        self.checkpoint()?;
        match self.machine.view(query.time) {
            Ok(view) => {
                // Warn the client, so that if this query crashes the node, the client does not go
                // on to crash the next one with it.
                self.replies.add(query.origin, index, &[Code::Running as u8]);
                self.views.start(now, query, view);
            }
            Err(error) => {
                let text = format!("cannot create a view for this slow query: {error}");
                self.replies.add(query.origin, index, &Code::Refused.with(&text));
            }
        }
        Ok(())
    }

    /// Handles the reply that a query produced on the state at `index`.
    fn conclude(
        &mut self, query: PendingQuery, index: Index, reply: Result<Bytes, Error>,
    ) -> Result<(), Error> {
        match reply {
            Ok(reply) if reply[..] == [Code::NotYet as u8] => {
                self.park(query, &Code::Refused.with(TOO_MANY_QUERIES));
            }
            Ok(reply) => {
                self.shared.metrics.queries.increment(1);
                self.replies.add(query.origin, index, &reply);
                self.replies.flush_above(REPLY_BATCH);
            }
            // The query itself may be to blame, so reply before we stop. Otherwise its client would
            // try the next node, and stop that one too.
            Err(error) => {
                let text = format!("the query caused its node to stop: {error}");
                self.replies.add(query.origin, index, &Code::Refused.with(&text));
                self.replies.flush_above(0);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Parks a query for later. If the budget has no room for it, it gets `refusal` as its reply.
    fn park(&mut self, mut query: PendingQuery, refusal: &[u8]) {
        let share = &self.shared.budget.parked;
        if query.parked.is_none() && !share.has_capacity() {
            return self.replies.add(query.origin, self.machine.last().index, refusal);
        }
        query.parked.get_or_insert_with(|| share.reserve(query.body.len() + REQUEST_OVERHEAD));
        self.parked.push(query);
    }

    /// After an entry or a snapshot, tells the server, the metrics and the watchers what has
    /// changed.
    fn publish(&mut self) -> Result<(), Error> {
        let last = self.last();
        let key_bytes = self.machine.key_bytes();
        self.shared.metrics.key_bytes.set(key_bytes as f64);
        self.shared.limits.set_key_bytes(key_bytes);
        if let Some(header) = self.machine.take_new_header() {
            (self.replies.report)(Report::Header(header));
        }

        if self.machine.take_has_changed() {
            self.has_news = true;
            self.call_watches()?;
        }
        self.shared.progress.set_applied(last.index, self.machine.results());
        Ok(())
    }

    fn call_watches(&mut self) -> Result<(), Error> {
        for watch in take(&mut self.watches) {
            self.watch(watch)?;
        }
        Ok(())
    }
}

/// In all of these methods, `now` is the server's monotonic time.
impl Applier {
    /// Carries out a task.
    ///
    /// # Errors
    /// If the node has to stop, because its program cannot apply an entry, has diverged, or has
    /// reported a failure of the host, such as a full disk.
    pub fn perform(&mut self, now: Duration, task: Task) -> Result<(), Error> {
        self.shared.activity.wake(self.last().index);
        match task {
            Task::Apply { id, batch, origins, reservations: _held } => {
                self.apply(id, &batch, origins)?;
            }
            Task::Query { query, reservation: _held } => self.answer(now, query)?,
            Task::Checkpoint => {
                self.checkpoint()?;
                let report = match self.machine.program.is_durable {
                    true => Report::Checkpoint(self.checkpointed),
                    false => Report::NeedsSnapshot,
                };
                (self.replies.report)(report);
            }
            Task::Read(read) => {
                self.shared.activity.begin("Node::read_with", self.machine.last().index, None);
                self.machine.show(read.time, |state| (read.callback)(Ok(state)));
                check_host_failure("Node::read_with", self.machine.last().index)?;
            }
            Task::Resume { connection, is_open } => {
                self.parked.retain(|query| is_open || query.origin.connection != connection);
                self.has_news = true;
            }
            Task::RetryQueries => {
                for query in take(&mut self.parked) {
                    self.replies.add(query.origin, self.machine.last().index, &[Code::Retry as u8]);
                }
            }
            Task::TryMigration => self.try_migration()?,
            Task::MarkCurrent => {
                self.shared.progress.mark_current();
                self.call_watches()?;
            }
        }
        if self.replies.bytes > REPLY_BATCH {
            self.flush(now)?;
        }
        Ok(())
    }

    /// Reruns the parked queries, and reports all replies. Call this after each batch of tasks, and
    /// at least once every [`Timeouts::query_again`].
    ///
    /// # Errors
    /// If the host has failed, for example because the disk of a durable state is full.
    pub fn flush(&mut self, now: Duration) -> Result<(), Error> {
        self.shared.activity.wake(self.last().index);
        self.rerun_parked(now)?;
        self.replies.flush_above(0);
        self.views.abandon_older_than(now, self.timeouts.view);
        if self.machine.program.is_durable {
            self.views.drain_if_busy_for(now, self.timeouts.view);
        }
        self.report_timer()?;
        self.checkpoint_if_due(now)?;
        self.shared.activity.end();
        Ok(())
    }

    fn rerun_parked(&mut self, now: Duration) -> Result<(), Error> {
        let is_due = self.reruns.fire_if_due(now, self.timeouts.query_again);
        let has_news = take(&mut self.has_news);
        if !has_news && !is_due {
            return Ok(());
        }
        for query in take(&mut self.parked) {
            // A blocking query may be waiting for a point in time. We cannot advance its time here,
            // because we may be missing the writes up to then. So its client has to ask again.
            let is_blocking = self.next_step(&query) == Step::RunHere;
            let is_old = now.saturating_sub(query.since) > self.timeouts.parked_query;
            if (is_blocking && is_due) || is_old {
                self.replies.add(query.origin, self.machine.last().index, &[Code::NotYet as u8]);
            } else {
                self.answer(now, query)?;
            }
        }
        Ok(())
    }

    fn report_timer(&mut self) -> Result<(), Error> {
        let timer_due_at = self.machine.next_timer().map(|(time, _)| time);
        // Keys only expire when an entry is applied. If the cache is full, the leader refuses new
        // keys and there may be no other entries, so ask for one when the next key is due.
        let keys_are_full = self.shared.limits.keys_are_full();
        let key_expires_at = if keys_are_full { self.machine.next_key_expiry() } else { None };
        let timer = timer_due_at.into_iter().chain(key_expires_at).min();
        if replace(&mut self.timer, timer) != timer {
            (self.replies.report)(Report::Timer(timer));
        }
        check_host_failure("Service::next_timer", self.machine.last().index)
    }

    /// Regular checkpoints limit how much of the log a restart has to replay. We count the pause
    /// from the first flush after a checkpoint. If we counted from its start, a slow disk would go
    /// from one checkpoint straight to the next, and leave no time to apply anything.
    fn checkpoint_if_due(&mut self, now: Duration) -> Result<(), Error> {
        let is_due = now >= *self.checkpoint_at.get_or_insert(now + self.timeouts.checkpoint);
        if is_due && self.checkpointed != self.last() {
            self.checkpoint_at = None;
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Takes the queries that have been given a view since the last call. Run each on a thread of
    /// its own, and pass its outcome to [`finish`](Self::finish). Dropping the applier tells them
    /// to stop.
    pub fn take_view_queries(&mut self) -> Vec<ViewQuery> {
        self.views.take_new()
    }

    /// Handles the outcome of a query that ran on a view.
    ///
    /// # Errors
    /// If the host has failed, for example because the disk of a durable state is full.
    pub fn finish(&mut self, now: Duration, outcome: ViewReply) -> Result<(), Error> {
        let ViewReply { mut query, index, reply } = outcome;
        self.views.end(query.origin);
        // If this is a blocking query, it has missed whatever was applied while it ran. Its next
        // run starts on the apply thread again, and only gets another view if it yields again.
        self.has_news |= index != self.last().index;
        query.needs_view = false;
        self.conclude(query, index, reply)?;
        // A view has ended, so the first query that is waiting for one gets another try.
        match self.parked.iter().position(|query| query.needs_view) {
            Some(next) => {
                let query = self.parked.remove(next);
                self.answer(now, query)
            }
            None => Ok(()),
        }
    }

    /// Frees the memory and the files of a state that is about to be replaced, by opening an empty
    /// one in `dir`. The next call must be to [`import`](Self::import).
    ///
    /// # Errors
    /// If a durable state cannot be opened.
    pub fn discard(&mut self, dir: &Path) -> Result<(), Error> {
        self.shared.activity.end();
        self.machine = Machine::open(&self.machine.program, dir)?;
        Ok(())
    }

    /// Replaces the state with a snapshot. A durable state is imported into `dir`, which must be
    /// empty, and is durable when this returns.
    ///
    /// # Errors
    /// If the file cannot be loaded, in which case the state is unchanged, or if the host has
    /// failed.
    pub fn import(
        &mut self, import: &Import, dir: &Path, file: &mut dyn Read,
    ) -> Result<(), Error> {
        self.shared.activity.end();
        let program = &self.machine.program;
        self.machine =
            Machine::import(program, import, dir, &mut self.shared.progress.count(file))?;
        self.adopt_machine()
    }

    /// Captures the state, so that another thread can write it out.
    ///
    /// # Errors
    /// If the checkpoint of a durable state fails.
    pub fn capture(&mut self) -> Result<Captured, Error> {
        self.checkpoint()?;
        self.shared.activity.begin("InMemory::capture", self.last().index, None);
        Ok(self.machine.capture())
    }

    /// The last entry that the state contains.
    pub fn last(&self) -> LogId {
        self.machine.last()
    }

    /// Like [`last`](Self::last), along with the cluster that the entry belongs to.
    pub fn position(&self) -> Position {
        self.machine.position()
    }

    /// The user's state.
    pub fn state(&self) -> &dyn Any {
        self.machine.state()
    }

    /// Calls `watch` with the state as soon as it is current, and again after each change. In a new
    /// cluster, it waits for the first migration.
    ///
    /// # Errors
    /// If the host has failed. The state may be damaged then, so nothing else must see it.
    pub fn watch(&mut self, mut watch: Watch) -> Result<(), Error> {
        if !self.shared.progress.is_current() || self.machine.is_new() {
            self.watches.push(watch);
            return Ok(());
        }
        self.shared.activity.begin("Node::watch", self.last().index, None);
        if self.machine.show(self.machine.time(), |state| wants_more(&mut watch, state)) {
            self.watches.push(watch);
        }
        check_host_failure("Node::watch", self.last().index)
    }
}

/// Calls a watcher with the state. Returns true if it wants to be called again.
fn wants_more(watch: &mut Watch, state: &dyn Any) -> bool {
    match catch_unwind(AssertUnwindSafe(|| watch(state))) {
        Ok(next) => next.is_continue(),
        Err(_) => {
            error!("a function that watches the state panicked; it will not be called again");
            false
        }
    }
}
