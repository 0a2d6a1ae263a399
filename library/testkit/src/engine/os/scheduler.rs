//! Virtual time, processes and threads.
//!
//! The library is blocking code on many threads. We give each of those a coroutine, and run them
//! one at a time, in an order that only depends on the seed. Computing takes no time: the clock
//! jumps to whichever thread is due next.
//!
//! A thread can wait in two ways. It can *park* until somebody unparks it, which is what our own
//! models do. Or it can *watch* a condition in its process's memory, such as a lock. Whenever
//! another thread of that process has run, we *probe* the watchers: each checks its condition, and
//! does nothing else.
//!
//! We cannot free the threads of a killed process without running their destructors, which may
//! block. So we let them run to their end, but all their I/O fails, and `check!` ignores them. A
//! user's thread might retry forever, so such a thread is *interruptible*: we unwind it instead.

use super::{dice, panics};
use generator::{Generator, Gn};
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt::{self, Arguments};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::time::Duration;

/// The time since the run began.
pub type Time = Duration;
/// Later than any run ends.
pub const NEVER: Time = Duration::from_secs(1 << 30);

/// Machine 0 runs the simulator's own threads.
pub type MachineID = usize;
pub type ProcessID = usize;
pub type ThreadID = usize;

/// The same stack size as a thread of `std` gets. Only what is used takes memory.
const STACK_WORDS: usize = 256 << 10;
/// The longest time that a thread takes to wake up, unless it is preempted.
const WAKE_UP: Duration = Duration::from_micros(100);
/// Far more than the longest sound run takes.
const MAX_STEPS: u64 = 20_000_000;

type Coroutine = Generator<'static, (), ()>;

thread_local! {
    static SCHEDULER: RefCell<Scheduler> = RefCell::default();
    static NOW: Cell<Time> = const { Cell::new(Time::ZERO) };
    static IS_PROBING: Cell<bool> = const { Cell::new(false) };
    static IS_IN_RUN: Cell<bool> = const { Cell::new(false) };
}

#[derive(Default)]
struct Scheduler {
    threads: Vec<Thread>,
    processes: Vec<Process>,
    current: ThreadID,
    due: BinaryHeap<Reverse<WakeUp>>,
    /// Threads that have ended. We reuse their IDs and stacks.
    ended: Vec<ThreadID>,
    report: Report,
    is_tracing: bool,
}

/// What has happened in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// A run stops at its first violation. This is `None` if all invariants held.
    pub violation: Option<Violation>,
    /// How often each kind of event has happened, so that you can tell what was really tested.
    pub counts: BTreeMap<&'static str, u64>,
    /// How often a thread was resumed.
    pub steps: u64,
    /// How much virtual time has passed.
    pub duration: Duration,
    /// One line for each event, if you have asked for a trace.
    pub trace: Vec<String>,
}

/// An invariant that does not hold, and the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub detail: String,
    pub at: Time,
    pub machine: MachineID,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { invariant, detail, at, machine } = self;
        write!(f, "\"{invariant}\": at {at:.3?} on machine {machine}, {detail}")
    }
}

#[derive(Default)]
struct Thread {
    name: String,
    process: ProcessID,
    /// What the thread is going to run, until it has started.
    job: Option<Box<dyn FnOnce()>>,
    /// When the thread runs next. Any other entries for it in `due` are out of date.
    due_at: Option<Time>,
    is_interruptible: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WakeUp {
    at: Time,
    thread: ThreadID,
}

#[derive(Default)]
pub struct Process {
    machine: MachineID,
    parent: ThreadID,
    is_dead: bool,
    paused_until: Time,
    watchers: Vec<ThreadID>,
    /// The sum of the process's pauses and preemptions, by which its timeouts may be late.
    pub delays: Duration,
    /// When the process's last preemption ends. `delays` includes a whole preemption as soon as it
    /// begins.
    pub preempted_until: Time,
    /// How many errors we have injected into the process. They excuse a failure of the replicas
    /// that were running at the time.
    pub errors: usize,
    /// The process's disk was mounted over, so no replica can start in this process any more.
    pub has_lost_its_disk: bool,
    /// The library cannot start a thread until then.
    pub out_of_threads_until: Time,
    /// Until this time, the process has too few file descriptors left for another group.
    pub out_of_files_until: Time,
}

impl Scheduler {
    /// Makes a thread run no later than `at`.
    fn wake(&mut self, thread: ThreadID, at: Time) {
        if at < self.threads[thread].due_at.unwrap_or(NEVER) {
            self.threads[thread].due_at = Some(at);
            self.due.push(Reverse(WakeUp { at, thread }));
        }
    }

    /// Advances the clock to the next thread that is due, and makes it the current one.
    fn next(&mut self) -> Option<ThreadID> {
        while self.report.violation.is_none() {
            let Reverse(WakeUp { at, thread }) = self.due.pop()?;
            if self.threads[thread].due_at != Some(at) {
                continue;
            }
            self.threads[thread].due_at = None;
            let paused_until = self.processes[self.threads[thread].process].paused_until;
            if at < paused_until {
                self.wake(thread, paused_until + dice::up_to(WAKE_UP));
            } else if !self.ended.contains(&thread) {
                NOW.set(at);
                self.current = thread;
                self.report.steps += 1;
                return Some(thread);
            }
        }
        None
    }
}

fn with<R>(use_it: impl FnOnce(&mut Scheduler) -> R) -> R {
    SCHEDULER.with_borrow_mut(use_it)
}

/// Runs `main` and all threads that it starts, until they have ended or an invariant is violated.
pub fn run(is_tracing: bool, main: impl FnOnce() + 'static) -> Report {
    with(|scheduler| scheduler.is_tracing = is_tracing);
    panics::record();
    start_process(0, main);
    let mut coroutines: Vec<Coroutine> = Vec::new();
    let mut watchers = Vec::new();
    IS_IN_RUN.set(true);
    while let Some(thread) = with(Scheduler::next) {
        while coroutines.len() <= thread {
            coroutines.push(Gn::new_opt(STACK_WORDS, run_jobs));
        }
        coroutines[thread].resume();
        if let Some(panic) = panics::take() {
            violate("nothing panics", panic);
        }
        with_process(process(), |process| watchers.clone_from(&process.watchers));
        IS_PROBING.set(true);
        for &watcher in watchers.iter().filter(|watcher| **watcher != thread) {
            with(|scheduler| scheduler.current = watcher);
            coroutines[watcher].resume();
        }
        IS_PROBING.set(false);
        if with(|scheduler| scheduler.report.steps) > MAX_STEPS {
            violate("threads come to rest", format!("{:?} keep running", running_threads()));
        }
    }
    IS_IN_RUN.set(false);
    finish(coroutines)
}

fn finish(coroutines: Vec<Coroutine>) -> Report {
    let running = running_threads();
    if !running.is_empty() {
        violate("threads come to rest", format!("{running:?} wait forever"));
    }
    // After a violation, we leak the threads that have not ended, because dropping them may block.
    let jobs = with(|it| Vec::from_iter(it.threads.iter_mut().map(|thread| thread.job.take())));
    jobs.into_iter().for_each(std::mem::forget);
    for (thread, mut coroutine) in coroutines.into_iter().enumerate() {
        if with(|scheduler| scheduler.ended.contains(&thread)) {
            coroutine.resume();
        } else {
            std::mem::forget(coroutine);
        }
    }
    Report { duration: now(), ..with(|scheduler| std::mem::take(&mut scheduler.report)) }
}

fn running_threads() -> Vec<String> {
    with(|scheduler| {
        let threads = scheduler.threads.iter().enumerate();
        let running = threads.filter(|(id, _)| !scheduler.ended.contains(id));
        running.map(|(_, thread)| thread.name.clone()).collect()
    })
}

/// The body of a coroutine. It returns when it is resumed without a new job.
fn run_jobs() {
    while let Some(job) = with(|scheduler| scheduler.threads[scheduler.current].job.take()) {
        // If the job panicked, rather than being interrupted, our hook has recorded the panic.
        let _ = catch_unwind(AssertUnwindSafe(job));
        with(|scheduler| scheduler.ended.push(scheduler.current));
        suspend();
    }
}

// The replacement for the deprecated `yield_with` needs a handle to the coroutine, which we cannot
// pass down through the library.
#[allow(deprecated)]
fn suspend() {
    generator::yield_with(());
}

pub fn now() -> Time {
    NOW.get()
}

pub fn thread() -> ThreadID {
    with(|scheduler| scheduler.current)
}

pub fn thread_name() -> String {
    with(|scheduler| scheduler.threads[scheduler.current].name.clone())
}

pub fn process() -> ProcessID {
    with(|scheduler| scheduler.threads[scheduler.current].process)
}

/// Whether the caller is a thread of this process. You may ask after the run, and on any real thread.
pub fn is_current(id: ProcessID) -> bool {
    IS_IN_RUN.get() && process() == id
}

pub fn machine() -> MachineID {
    with_process(process(), |process| process.machine)
}

pub fn with_process<R>(id: ProcessID, use_it: impl FnOnce(&mut Process) -> R) -> R {
    with(|scheduler| use_it(&mut scheduler.processes[id]))
}

/// How many errors we have made the caller's process see.
pub fn errors() -> usize {
    with_process(process(), |process| process.errors)
}

pub fn is_running(id: ProcessID) -> bool {
    with_process(id, |process| !process.is_dead)
}

/// Whether the caller's own process is still running.
pub fn is_alive() -> bool {
    is_running(process())
}

pub fn processes_on(machine: MachineID) -> Vec<ProcessID> {
    let all = 0..with(|scheduler| scheduler.processes.len());
    all.filter(|id| with_process(*id, |it| it.machine == machine && !it.is_dead)).collect()
}

/// The caller is unparked when the new process is killed.
pub fn start_process(machine: MachineID, main: impl FnOnce() + 'static) -> ProcessID {
    let id = with(|scheduler| {
        let parent = scheduler.current;
        scheduler.processes.push(Process { machine, parent, ..Process::default() });
        scheduler.processes.len() - 1
    });
    spawn_in(id, "main", main);
    id
}

pub fn spawn(name: &str, job: impl FnOnce() + 'static) {
    spawn_in(process(), name, job);
}

pub fn spawn_in(process: ProcessID, name: &str, job: impl FnOnce() + 'static) {
    let thread =
        Thread { name: name.into(), process, job: Some(Box::new(job)), ..Thread::default() };
    let id = with(|scheduler| {
        let id = scheduler.ended.pop().unwrap_or(scheduler.threads.len());
        scheduler.threads.resize_with(scheduler.threads.len().max(id + 1), Thread::default);
        scheduler.threads[id] = thread;
        id
    });
    unpark_at(id, now());
}

/// Runs a job on a new thread of a process, and waits for it. `None` if that process is dead.
pub fn run_in<R: 'static>(process: ProcessID, job: impl FnOnce() -> R + 'static) -> Option<R> {
    if !is_running(process) {
        return None;
    }
    let result = Rc::new(Cell::new(None));
    let slot = result.clone();
    let caller = thread();
    spawn_in(process, "question", move || {
        slot.set(Some(job()));
        unpark_at(caller, now());
    });
    while Rc::strong_count(&result) > 1 {
        park(NEVER);
    }
    result.take()
}

pub(super) fn kill(id: ProcessID) {
    with(|scheduler| {
        scheduler.processes[id].is_dead = true;
        scheduler.processes[id].paused_until = Time::ZERO;
        for thread in 0..scheduler.threads.len() {
            if scheduler.threads[thread].process == id || thread == scheduler.processes[id].parent {
                scheduler.wake(thread, now());
            }
        }
    });
}

pub fn become_interruptible() {
    with(|scheduler| scheduler.threads[scheduler.current].is_interruptible = true);
}

pub fn is_interruptible() -> bool {
    with(|scheduler| scheduler.threads[scheduler.current].is_interruptible)
}

/// Ends the calling thread if it is interruptible, and its process is dead.
pub fn unwind_if_killed() {
    if is_interruptible() && !is_alive() && !std::thread::panicking() {
        resume_unwind(Box::new("the process is dead"));
    }
}

/// Stops all threads of a process for a while, as `kill -STOP` does.
pub fn pause(id: ProcessID, until: Time) {
    with_process(id, |process| {
        process.paused_until = process.paused_until.max(until);
        process.delays += until.saturating_sub(now());
    });
}

/// Blocks until the deadline or an unpark. It may also return for no reason.
pub fn park(deadline: Time) {
    unpark_at(thread(), deadline);
    suspend();
}

pub fn unpark_at(thread: ThreadID, at: Time) {
    let at = at.max(now()) + dice::up_to(WAKE_UP);
    with(|scheduler| scheduler.wake(thread, at));
}

/// Returns early if the process is killed.
pub fn sleep_until(deadline: Time) {
    while now() < deadline && is_alive() {
        park(deadline);
    }
}

pub fn sleep(duration: Duration) {
    sleep_until(now() + duration);
}

/// Holds the calling thread up, as if it had lost its core.
pub fn preempt(duration: Duration) {
    // Rust counts panics by real thread, so all other simulated threads would seem to be panicking
    // too.
    if !std::thread::panicking() {
        let end = now() + duration;
        with_process(process(), |process| {
            process.delays += duration + WAKE_UP;
            process.preempted_until = process.preempted_until.max(end);
        });
        sleep(duration);
    }
}

/// Blocks until `is_ready` or the deadline, and returns `false` if the deadline came first.
pub fn watch(deadline: Time, mut is_ready: impl FnMut() -> bool) -> bool {
    let watcher = thread();
    while !is_ready() {
        unwind_if_killed();
        if now() >= deadline {
            return false;
        }
        with_process(process(), |process| process.watchers.push(watcher));
        park(deadline);
        while IS_PROBING.get() && !is_ready() {
            suspend();
        }
        with_process(process(), |process| process.watchers.retain(|other| *other != watcher));
        if IS_PROBING.get() {
            park(now());
        }
    }
    true
}

/// Ends the run as soon as the calling thread blocks.
pub fn violate(invariant: &'static str, detail: String) {
    let violation = Violation { invariant, detail, at: now(), machine: machine() };
    with(|scheduler| {
        scheduler.report.violation.get_or_insert(violation);
    });
}

pub fn count(event: &'static str) {
    with(|scheduler| *scheduler.report.counts.entry(event).or_default() += 1);
}

/// How often an event has been counted so far.
pub fn counted(event: &'static str) -> u64 {
    with(|scheduler| scheduler.report.counts.get(event).copied().unwrap_or(0))
}

pub fn add_to_trace(text: Arguments<'_>) {
    if with(|scheduler| scheduler.is_tracing) && is_alive() {
        let name = thread_name();
        let line = format!("{:10.6} m{:<3} {name:<16} {text}", now().as_secs_f64(), machine());
        with(|scheduler| scheduler.report.trace.push(line));
    }
}

/// Adds a line to the trace, if there is one.
#[doc(hidden)]
#[macro_export]
macro_rules! trace {
    ($($text:tt)+) => { $crate::engine::os::scheduler::add_to_trace(format_args!($($text)+)) };
}

/// Reports a violation of the invariant unless the condition holds, or the process is dead.
#[doc(hidden)]
#[macro_export]
macro_rules! check {
    ($condition:expr, $invariant:expr, $($detail:tt)+) => {
        if !$condition && $crate::engine::os::scheduler::is_alive() {
            $crate::engine::os::scheduler::violate($invariant, format!($($detail)+));
        }
    };
}

pub use {check, trace};
