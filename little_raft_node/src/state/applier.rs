//! The thread that owns the replicated state. Methods of the user run here, however long they take,
//! while the rest of the node goes on.

use crate::state::files::spawn;
use crate::state::limits::Limits;
use crate::state::machine::Machine;
use crate::state::metrics::Metrics;
use crate::state::progress::Progress;
use crate::state::replies::Replies;
use crate::state::saver::Saver;
use crate::state::second_copy::LARGEST_STATE;
use crate::state::service::Service;
use crate::state::snapshots::Snapshots;
use crate::state::tasks::{Origin, PendingQuery, Report, Reporter, Task, Watch};
use crate::state::transition::Transition;
use crate::wire::frames::{Ending, Query, refused};
use crate::wire::network::MAX_UNREAD;
use crate::wire::reminder::Routine;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use little_raft::Index;
use std::any::Any;
use std::io;
use std::mem::{replace, take};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Replies are handed over when they are this long together, or when there is nothing else to do.
const REPLIES: usize = 64 << 10;
/// After this time, replies and timers have their turn, even if more tasks wait.
const LONGEST_ROUND: Duration = Duration::from_millis(10);
/// Queries that wait for a change of the state must be asked again after this time.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// They may also wait for a time, so the state is asked again this often, even without a change.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// The apply thread. If this is dropped, the thread ends when the channel of its tasks is closed.
#[derive(Debug)]
pub(crate) struct ApplyThread {
    pub(crate) tasks: Sender<Task>,
    is_stopping: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl ApplyThread {
    /// Waits for the present task, and for snapshots that are being written. Later tasks are
    /// dropped: their entries are in the log.
    pub(crate) fn stop(self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let _ = self.tasks.send(Task::Wake);
        let _ = self.thread.join();
    }
}

/// Everything that the thread holds.
pub(crate) struct Applier<S> {
    machine: Machine<S>,
    /// In debug builds: a second copy of the state looks for mistakes.
    has_second_copy: bool,
    watches: Vec<Watch>,
    /// Queries that wait for a change of the state.
    waiting: Vec<PendingQuery>,
    /// The state has changed since these queries were last tried.
    has_news: bool,
    /// They are also tried without a change.
    tries: Routine,
    metrics: Metrics,
    snapshots: Snapshots,
    tasks: Receiver<Task>,
    is_stopping: Arc<AtomicBool>,
    report: Reporter,
    replies: Replies,
    saver: Saver,
    /// The latest [`Report::Timer`].
    timer: Option<u64>,
    limits: Limits,
    progress: Progress,
}

impl<S: Service> Applier<S> {
    /// Starts the thread.
    pub(crate) fn start(
        snapshots: Snapshots, has_second_copy: bool, metrics: Metrics, limits: Limits,
        progress: Progress, report: Reporter,
    ) -> io::Result<ApplyThread> {
        let (sender, tasks) = unbounded();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopping = stop.clone();
        let saver = Saver::new(snapshots.clone(), metrics.clone(), report.clone());
        let run = move || {
            let Ok(mut machine) = catch_unwind(Machine::<S>::new) else {
                return report(Report::Failed("`State::create` panicked".into()));
            };
            machine.limits = limits.clone();
            if has_second_copy {
                machine.add_second_copy();
            }
            let applier = Applier {
                machine,
                has_second_copy,
                watches: Vec::new(),
                waiting: Vec::new(),
                has_news: false,
                tries: Routine::default(),
                metrics,
                snapshots,
                tasks,
                is_stopping,
                replies: Replies::new(report.clone()),
                report,
                saver,
                timer: None,
                limits,
                progress,
            };
            let report = applier.report.clone();
            if catch_unwind(AssertUnwindSafe(|| applier.run())).is_err() {
                report(Report::Failed(
                    "the state could not be saved or loaded: a method of `State` panicked".into(),
                ));
            }
        };
        let thread = spawn("state", run)?;
        Ok(ApplyThread { tasks: sender, is_stopping: stop, thread })
    }

    fn run(mut self) {
        loop {
            let mut next = match self.tasks.recv_timeout(LOOK_AGAIN) {
                Ok(task) => Some(task),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let began = Instant::now();
            while let Some(task) = next {
                if self.is_stopping.load(Ordering::Relaxed) {
                    return;
                }
                if let Err(problem) = self.perform(task) {
                    return (self.report)(Report::Failed(problem));
                }
                next =
                    if began.elapsed() < LONGEST_ROUND { self.tasks.try_recv().ok() } else { None };
                if next.is_none() || self.replies.size() > REPLIES {
                    self.answer_waiting();
                    self.replies.send();
                }
            }
            self.saver.look_after_threads(&self.machine);
            self.report_timer();
            self.answer_waiting();
            self.end_long_waits();
        }
    }

    fn perform(&mut self, task: Task) -> Result<(), String> {
        match task {
            Task::Apply { id, transition, origins, underway } => {
                self.apply(id.index, &transition, origins)?;
                self.show_changes();
                self.progress.set_last(id.index, transition.items.len());
                self.saver.applied(id, transition.items.len(), &self.machine);
                drop(underway);
            }
            Task::Query { query, underway } => {
                let time = query.time;
                let still_waiting = self.answer(query, time);
                self.waiting.extend(still_waiting);
                // If the query waits for a change, it must not keep that change away.
                drop(underway);
            }
            Task::Resume { connection, is_open } => {
                self.waiting.retain(|waiting| is_open || waiting.origin.connection != connection);
                self.has_news = true;
            }
            Task::StopWaiting => {
                for waiting in take(&mut self.waiting) {
                    self.replies.add(waiting.origin, &[Ending::Retry as u8]);
                }
            }
            Task::Look(look) => {
                // If it panics, the caller notices that there is no result.
                let _ = catch_unwind(AssertUnwindSafe(|| look(self.machine.state())));
            }
            Task::Restore(snapshot) => {
                let index = snapshot.last_included_index;
                let progress = &self.progress;
                let load =
                    |from: &mut dyn io::Read| Machine::load(index, &mut progress.count(from));
                self.machine = self
                    .snapshots
                    .read(&snapshot.data, load)
                    .map_err(|error| format!("the state cannot be loaded: {error}"))?;
                self.machine.limits = self.limits.clone();
                if self.has_second_copy && snapshot.data.size < LARGEST_STATE {
                    self.machine.add_second_copy();
                }
                self.progress.set_last(index, 0);
                self.saver.restored(snapshot.last(), snapshot.data.size);
                self.show_changes();
            }
            Task::Watch(mut watch) => {
                if wants_more(&mut watch, self.machine.state()) {
                    self.watches.push(watch);
                }
            }
            Task::Confirm { term } => {
                (self.report)(Report::Confirmed { term, time: self.machine.time() });
            }
            Task::Wake => {}
            Task::CanFetchSnapshots(can_fetch) => self.saver.can_fetch = can_fetch,
            Task::FetchedSnapshot { size } => self.saver.count_from(size),
            Task::Backup { name, done } => {
                self.saver.write_backup(name, done, &self.machine);
            }
        }
        Ok(())
    }

    fn apply(
        &mut self, index: Index, transition: &Transition, origins: Vec<Origin>,
    ) -> Result<(), String> {
        let mut origins = origins.into_iter();
        let mut count = 0;
        self.machine.apply(index, transition, |result| {
            count += 1;
            if let Some(origin) = origins.next() {
                self.replies.add(origin, &result);
            }
            // The results of one entry may be larger than the memory.
            if self.replies.size() > MAX_UNREAD {
                self.replies.send();
            }
        })?;
        self.metrics.changes.increment(count);
        if let Some((opinion, digest_bytes)) = self.machine.take_opinion() {
            (self.report)(Report::Opinion(opinion, digest_bytes));
        }
        Ok(())
    }

    /// Answers a query at this time, or returns it if it must wait.
    fn answer(&mut self, waiting: PendingQuery, time: u64) -> Option<PendingQuery> {
        if self.limits.unread.contains(waiting.origin.connection) {
            return Some(waiting);
        }
        let reply = match postcard::from_bytes::<Query<'_>>(&waiting.body) {
            Ok(query) => self.machine.query(&query, time),
            Err(_) => refused("the query cannot be read"),
        };
        if reply[..] == [Ending::MethodWaits as u8] {
            return Some(waiting);
        }
        self.metrics.reads.increment(1);
        self.replies.add(waiting.origin, &reply);
        None
    }

    /// Answers those that wait for a change that has happened, or for a time that has come.
    fn answer_waiting(&mut self) {
        if self.tries.is_due(LOOK_AGAIN) || take(&mut self.has_news) {
            for waiting in take(&mut self.waiting) {
                let time = waiting.time + waiting.since.elapsed().as_micros() as u64;
                let still_waiting = self.answer(waiting, time);
                self.waiting.extend(still_waiting);
                if self.replies.size() > REPLIES {
                    self.replies.send();
                }
            }
        }
    }

    /// Tells callers that have waited for long to ask again. Those that are gone will not.
    fn end_long_waits(&mut self) {
        let is_long = |waiting: &mut PendingQuery| waiting.since.elapsed() > LONGEST_WAIT;
        for waiting in self.waiting.extract_if(.., is_long).collect::<Vec<_>>() {
            self.replies.add(waiting.origin, &[Ending::MethodWaits as u8]);
        }
        self.replies.send();
    }

    fn report_timer(&mut self) {
        let method = self.machine.next_timer().map(|(time, _)| time);
        // Keys are forgotten only when an entry is applied, and until then the leader refuses new ones.
        let key = if self.limits.keys_are_full() { self.machine.next_key_end() } else { None };
        let timer = method.into_iter().chain(key).min();
        if replace(&mut self.timer, timer) != timer {
            (self.report)(Report::Timer(timer));
        }
    }

    /// Tells everyone who wants to know what an entry or a snapshot has changed.
    fn show_changes(&mut self) {
        let key_bytes = self.machine.key_bytes();
        self.metrics.key_bytes.set(key_bytes as f64);
        self.limits.key_bytes.store(key_bytes, Ordering::Relaxed);
        if let Some(directory) = self.machine.new_directory() {
            (self.report)(Report::Directory(directory));
        }
        if !self.machine.state_is_new() {
            return;
        }
        self.has_news = true;
        let state = self.machine.state();
        self.watches.retain_mut(|watch| wants_more(watch, state));
    }
}

/// Shows the state to a function. Returns whether it wants to see the next one as well.
fn wants_more(watch: &mut Watch, state: &dyn Any) -> bool {
    match catch_unwind(AssertUnwindSafe(|| watch(state))) {
        Ok(next) => next.is_continue(),
        Err(_) => {
            log::error!("a function that watches the state panicked; it is not called again");
            false
        }
    }
}
