//! Timers, which are methods that the cluster calls by itself when they are due.
//!
//! All nodes have to fire a timer at the same point, so we go by the log rather than by their
//! clocks. Before an entry, and again after each of its commands, every node fires the timers that
//! are due at that entry's time. If there is nothing else to write, the leader appends an empty
//! entry when the next timer is due. If a timer is still due after [`MAX_CALLS`] calls, it
//! continues at the next command, which `pace.rs` makes the leader submit soon.
//!
//! A timer that fails usually stays due. If we called it again at once, it would keep the others
//! from their turn, and the leader would append entries without end. So a failing timer backs off.
//! The backoff decides when the timer fires next, so it has to be part of the replicated
//! [`Header`].

use crate::context::{describe_panic, failed_in, microseconds, now};
use crate::header::{Header, TimerFailure};
use crate::service::Service;
use crate::undo::{Call, Undo};
use little_raft_cluster::StoreResult;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::thread;
use std::time::SystemTime;

/// The most calls of one timer that we make in a row. The value is arbitrary. Without a limit, a
/// timer that stays due would hang every node.
const MAX_CALLS: usize = 100;
/// A timer waits for as long as it has been failing, but within these bounds, in microseconds. The
/// upper bound is how long an operator has to wait after a repair.
const MIN_BACKOFF: u64 = 1_000_000;
const MAX_BACKOFF: u64 = 10_000_000;
/// For how many microseconds a timer may keep succeeding without advancing its due time, before we
/// back off. It need not be broken, because many items may be due in the same second.
const MAX_STANDSTILL: u64 = 60_000_000;
/// An error may quote any amount of data, and we write it at every checkpoint.
const MAX_ERROR_CHARS: usize = 500;

/// What the method in `#[call_at(…)]` may return.
#[diagnostic::on_unimplemented(
    note = "return an `Option<SystemTime>`, or a `Result` that contains such an `Option`"
)]
pub trait DueTime {
    /// Converts the time, and describes the error.
    fn into_result(self) -> Result<Option<SystemTime>, String>;
}

impl<T: Into<SystemTime>> DueTime for Option<T> {
    fn into_result(self) -> Result<Option<SystemTime>, String> {
        Ok(self.map(Into::into))
    }
}

impl<T: Into<SystemTime>, E: Debug> DueTime for Result<Option<T>, E> {
    fn into_result(self) -> Result<Option<SystemTime>, String> {
        self.map_err(|error| format!("{error:?}"))?.into_result()
    }
}

/// What a timer may return.
#[diagnostic::on_unimplemented(note = "a timer has no caller: return nothing, or a `Result`")]
pub trait TimerResult {
    /// Describes the error.
    fn into_result(self) -> Result<(), String>;
}

impl TimerResult for () {
    fn into_result(self) -> Result<(), String> {
        Ok(())
    }
}

impl<T, E: Debug> TimerResult for Result<T, E> {
    fn into_result(self) -> Result<(), String> {
        self.map(drop).map_err(|error| format!("{error:?}"))
    }
}

/// Fires the timers at one point of the log. Its methods only fail if the machine does.
pub(crate) struct Timers<'a, S> {
    state: &'a mut S,
    header: &'a mut Header,
    undo: &'a mut Undo<S>,
    calls: BTreeMap<&'static str, Calls>,
}

/// The calls of one timer at one point of the log.
struct Calls {
    count: usize,
    /// When the first and the latest calls were due.
    first_due: u64,
    latest_due: u64,
    /// The error of the latest call, if it failed.
    error: Option<String>,
}

/// What a timer needs. The times are in microseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    /// The timer has been due since this time.
    Fire(u64),
    /// The timer needs another log entry at this time.
    Wait(u64),
}

impl<'a, S: Service> Timers<'a, S> {
    pub(crate) fn new(state: &'a mut S, header: &'a mut Header, undo: &'a mut Undo<S>) -> Self {
        Timers { state, header, undo, calls: BTreeMap::new() }
    }

    /// Fires the timers that are due, the earliest first, and returns when the next timer is due.
    pub(crate) fn fire_due(&mut self) -> StoreResult<Option<u64>> {
        loop {
            match self.earliest()? {
                Some((Next::Fire(due), timer)) => self.fire(timer, due)?,
                Some((Next::Wait(time), _)) => return Ok(Some(time)),
                None => return Ok(None),
            }
        }
    }

    /// When the next timer is due. This fires no timers, but may record a failure in the header.
    pub(crate) fn next_time(&mut self) -> StoreResult<Option<u64>> {
        Ok(self.earliest()?.map(|(Next::Fire(time) | Next::Wait(time), _)| time))
    }

    pub(crate) fn has_fired(&self) -> bool {
        !self.calls.is_empty()
    }

    fn earliest(&mut self) -> StoreResult<Option<(Next, &'static str)>> {
        let mut earliest = None;
        for &timer in S::TIMERS {
            if self.header.running().is_some_and(|program| program.timers.contains(timer))
                && let Some(next) = self.poll(timer)?
                && earliest.is_none_or(|earliest| (next, timer) < earliest)
            {
                earliest = Some((next, timer));
            }
        }
        Ok(earliest)
    }

    fn poll(&mut self, timer: &'static str) -> StoreResult<Option<Next>> {
        let now = self.header.time;
        let retry_at = self.header.timer_failures.get(timer).map(|failure| failure.retry_at);
        if retry_at > Some(now) {
            return Ok(retry_at.map(Next::Wait));
        }
        let ran = self.header.context().run(|| self.state.due_time(timer));
        let due = match or_panic(ran.map_err(|failure| failed_in(timer, failure))?) {
            Ok(due) => due.map(microseconds),
            Err(error) => {
                return Ok(Some(self.back_off(timer, &format!("its time is unknown: {error}"))));
            }
        };
        if let Some(due) = due.filter(|due| *due <= now) {
            return Ok(Some(self.on_due(timer, due)));
        }
        if retry_at.is_some() {
            Arc::make_mut(&mut self.header.timer_failures).remove(timer);
        }
        Ok(due.map(Next::Wait))
    }

    fn on_due(&mut self, timer: &'static str, due: u64) -> Next {
        let Some(calls) = self.calls.get(timer) else { return Next::Fire(due) };
        match calls.error.clone() {
            Some(error) if due <= calls.latest_due => self.back_off(timer, &error),
            _ if calls.count < MAX_CALLS => Next::Fire(due),
            _ => {
                // The timer may be working off a backlog, but we can only tell if its due time
                // advances.
                if due > calls.first_due {
                    Arc::make_mut(&mut self.header.timer_failures).remove(timer);
                }
                if self.failing_for(timer) < MAX_STANDSTILL {
                    return self.retry_after(0, timer, &stays_due(timer));
                }
                self.back_off(timer, &stays_due(timer))
            }
        }
    }

    fn fire(&mut self, timer: &'static str, due: u64) -> StoreResult<()> {
        let call = Call { name: timer, arguments: None, context: self.header.context() };
        let ran = self.undo.run(self.state, self.header, call, |state| state.call_timer(timer))?;
        let error = or_panic(ran).err();
        let earlier = self.calls.get(timer);
        let count = earlier.map_or(1, |earlier| earlier.count + 1);
        let first_due = earlier.map_or(due, |earlier| earlier.first_due);
        self.calls.insert(timer, Calls { count, first_due, latest_due: due, error });
        Ok(())
    }

    fn failing_since(&self, timer: &str) -> u64 {
        self.header.timer_failures.get(timer).map_or(self.header.time, |failure| failure.since)
    }

    fn failing_for(&self, timer: &str) -> u64 {
        self.header.time.saturating_sub(self.failing_since(timer))
    }

    fn back_off(&mut self, timer: &str, error: &str) -> Next {
        self.retry_after(self.failing_for(timer).clamp(MIN_BACKOFF, MAX_BACKOFF), timer, error)
    }

    fn retry_after(&mut self, delay: u64, timer: &str, error: &str) -> Next {
        let retry_at = self.header.time.saturating_add(delay);
        let error = error.chars().take(MAX_ERROR_CHARS).collect();
        let failure = TimerFailure { since: self.failing_since(timer), retry_at, error };
        Arc::make_mut(&mut self.header.timer_failures).insert(timer.into(), failure);
        Next::Wait(retry_at)
    }
}

/// A panic happens on all nodes alike, so it counts as the timer's error.
fn or_panic<R>(ran: thread::Result<Result<R, String>>) -> Result<R, String> {
    ran.unwrap_or_else(|panic| Err(describe_panic(&*panic)))
}

/// The message for a timer that stays due however often we call it.
fn stays_due(timer: &str) -> String {
    format!(
        "`{timer}` was called {MAX_CALLS} times, and is still due. It must change the state so \
         that it is next due at a later time, or not at all"
    )
}

/// Calls the `#[call_at(…)]` methods that are due, just as the cluster would, and returns their
/// names. Use this together with [`at`](crate::testing::at) to test your methods.
///
/// # Panics
/// Where the cluster would warn: if a timer stays due, or its time is an error.
pub fn run_timers<S: Service>(state: &mut S) -> Vec<&'static str> {
    let is_enabled = |timer: &&str| !S::RETIRED_TIMERS.contains(timer);
    let enabled = Vec::from_iter(S::TIMERS.iter().copied().filter(is_enabled));
    try_timers(state, &enabled).unwrap_or_else(|error| panic!("{error}"))
}

/// Like [`run_timers`], but for a cluster in which only these timers are enabled.
pub(crate) fn try_timers<S: Service>(
    state: &mut S, enabled: &[&'static str],
) -> Result<Vec<&'static str>, String> {
    let mut called = Vec::new();
    let mut last_error = None;
    while let Some((due, timer)) = first_due(state, enabled)?
        && due <= now()
    {
        if called.len() == MAX_CALLS {
            return Err(last_error.unwrap_or_else(|| stays_due(timer)));
        }
        called.push(timer);
        let error = state.call_timer(timer).err();
        last_error = error.map(|error| format!("`{timer}` fails, and is still due: {error}"));
    }
    Ok(called)
}

/// For tests, the earliest of these timers with its time.
pub(crate) fn first_due<S: Service>(
    state: &S, timers: &[&'static str],
) -> Result<Option<(SystemTime, &'static str)>, String> {
    let mut all = Vec::new();
    for &timer in timers {
        let unknown = |error| format!("the time of `{timer}` is unknown: {error}");
        all.extend(state.due_time(timer).map_err(unknown)?.map(|due| (due, timer)));
    }
    Ok(all.into_iter().min())
}
