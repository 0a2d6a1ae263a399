//! Rolls back what a method has changed in an in-memory state before it panicked. A SQLite state
//! uses savepoints instead.
//!
//! A copy for each call would cost far too much. So we keep an older, [`Frozen`] copy of the state,
//! and a list of the calls that have succeeded since. After a panic, we go back to the copy, and
//! repeat those calls. We take a new copy once repeating the list would take ten times as long as
//! copying, or once panics have made us spend as much time on the list as a new copy would take.
//!
//! A panic still costs a few passes over the state. So we remember which calls have panicked, and
//! fail an identical call without running it, until something changes that the method can see. The
//! outcome is the same as if we had run it, so the nodes need not remember the same calls.
//! `throttle.rs` deals with clients that vary their calls.

use crate::context::{Context, failed_in, noting_time};
use crate::frozen::Frozen;
use crate::header::Header;
use crate::service::Service;
use crate::shared::Shared;
use crate::state::Kind;
use little_raft_cluster::StoreResult;
use little_raft_system as system;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// We take a new copy of the state once the calls since the last copy have taken this many times as
/// long as copying. So copies cost at most about a tenth of the methods' time.
const CALLS_PER_COPY: u32 = 10;
/// A small state is not worth copying more often than this. The value is arbitrary.
const MIN_REDO_TIME: Duration = Duration::from_millis(10);
/// Each byte of arguments that we keep for repeating a call counts as this much running time, so
/// that large arguments trigger a new copy of the state too. A state is copied at about a byte per
/// nanosecond, so the arguments do not get much larger than the state.
const TIME_PER_BYTE: Duration = Duration::from_nanos(10);
/// How many different panicking calls we remember. The value is arbitrary.
const MAX_PANICS: usize = 16;

pub(crate) struct Undo<S> {
    shared: Arc<Shared>,
    /// The state before the calls in `redo`. To undo a panic, we go back to this copy and repeat
    /// those calls. The copy is empty until a call needs it.
    copy: Frozen<S>,
    redo: Vec<Done>,
    /// The arguments of the calls in `redo`, concatenated.
    arguments: Vec<u8>,
    times: Times,
    /// The calls that have panicked on the present state.
    panics: VecDeque<Panicked>,
}

/// How long the latest attempt to copy the state took, and how long the calls since then have
/// taken.
#[derive(Default)]
struct Times {
    copy: Duration,
    calls: Duration,
    slowest_call: Duration,
    /// The time that we have spent on repeating calls.
    redo: Duration,
}

/// A call of a method or a timer, which may change the state.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) name: &'static str,
    /// `None` for a timer.
    pub(crate) arguments: Option<&'a [u8]>,
    pub(crate) context: Context,
}

struct Done {
    name: &'static str,
    arguments: Option<Range<usize>>,
    context: Context,
}

struct Panicked {
    name: &'static str,
    arguments: Vec<u8>,
    context: Context,
    has_asked_for_time: bool,
}

impl<S: Service> Undo<S> {
    pub(crate) fn new(shared: Arc<Shared>) -> Undo<S> {
        Undo {
            shared,
            copy: Frozen::empty(),
            redo: Vec::new(),
            arguments: Vec::new(),
            times: Times::default(),
            panics: VecDeque::new(),
        }
    }

    /// Drops the copy of the state and the recorded calls, because the state has changed in a way
    /// that we cannot repeat.
    pub(crate) fn reset(&mut self) {
        *self = Undo::new(self.shared.clone());
    }

    /// Runs `code`, which must carry out `call`. The inner `Result` has its panic, if any.
    pub(crate) fn run<R>(
        &mut self, state: &mut S, header: &Header, call: Call<'_>, code: impl FnOnce(&mut S) -> R,
    ) -> StoreResult<std::thread::Result<R>> {
        let Call { name, arguments, context } = call;
        let run = |state: &mut S| context.run(|| code(state)).map_err(|it| failed_in(name, it));
        // There is nothing for us to undo in two cases: SQLite rolls back by itself, and under
        // version 1 of the rules, a method that panics keeps its changes.
        if S::Kind::IS_DURABLE || header.rules < 2 {
            return run(state);
        }
        if self.panics.iter().any(|earlier| earlier.is_repeated_by(call)) {
            return Ok(Err(Box::new("the same call has just panicked")));
        }
        if self.copy.is_empty() || self.times.is_list_too_long() {
            self.renew_copy(state);
        }
        let began = system::now();
        let (result, has_asked_for_time) = noting_time(|| run(state));
        let result = result?;
        if result.is_ok() {
            self.record(call, system::now() - began);
            return Ok(result);
        }
        let began = system::now();
        let is_undone = self.roll_back(state)?;
        let now = system::now();
        self.shared.throttle.lock().on_undo(name, now - began, now);
        if !is_undone {
            log::error!(
                "the changes of `{name}` stay although it has panicked, because clones of the state \
                 share data, and the state cannot be loaded: correct its `Deserialize`"
            );
            self.reset();
        } else if let Some(arguments) = arguments.map(Vec::from) {
            self.panics.truncate(MAX_PANICS - 1);
            self.panics.push_front(Panicked { name, arguments, context, has_asked_for_time });
        }
        Ok(result)
    }

    fn renew_copy(&mut self, state: &S) {
        let began = system::now();
        if S::Kind::freeze(state, &mut self.copy) {
            self.redo = Vec::new();
            self.arguments = Vec::new();
        }
        self.times = Times { copy: system::now() - began, ..Times::default() };
    }

    fn record(&mut self, Call { name, arguments, context }: Call<'_>, time: Duration) {
        let start = self.arguments.len();
        self.arguments.extend_from_slice(arguments.unwrap_or_default());
        let range = start..self.arguments.len();
        let bytes = range.len() + size_of::<Done>();
        self.times.calls += time + TIME_PER_BYTE * bytes as u32;
        self.times.slowest_call = self.times.slowest_call.max(time);
        self.redo.push(Done { name, arguments: arguments.map(|_| range), context });
        self.panics.clear();
    }

    /// Returns whether the state is back to what it was before the latest call.
    fn roll_back(&mut self, state: &mut S) -> StoreResult<bool> {
        if !S::Kind::thaw(&mut self.copy, state, S::UNCHECKED_FIELDS) {
            return Ok(false);
        }
        let began = system::now();
        for Done { name, arguments, context } in &self.redo {
            let repeat = || match arguments {
                Some(range) => drop(state.apply(name, &self.arguments[range.clone()])),
                None => drop(state.call_timer(name)),
            };
            if context.run(repeat).map_err(|failure| failed_in(name, failure))?.is_err() {
                let text = format!(
                    "`{name}` has panicked when we repeated a call that had succeeded, so it is not \
                     deterministic. Nothing is lost: correct the method, and restart this node"
                );
                return Err(text.into());
            }
        }
        self.times.redo += system::now() - began;
        if self.times.redo > self.times.copy {
            self.renew_copy(state);
        }
        Ok(true)
    }
}

impl Times {
    /// Whether repeating the calls since the last copy of the state would take long enough to
    /// justify a new copy. We ignore the slowest call: with `Arc::make_mut`, the first call after a
    /// copy pays for the clone, and that call alone must not trigger the next copy.
    fn is_list_too_long(&self) -> bool {
        self.calls - self.slowest_call > MIN_REDO_TIME.max(self.copy * CALLS_PER_COPY)
    }
}

impl Panicked {
    fn is_repeated_by(&self, Call { name, arguments, context }: Call<'_>) -> bool {
        let earlier = self.context;
        name == self.name
            && arguments == Some(&self.arguments)
            && (context.term, context.version) == (earlier.term, earlier.version)
            && (context.time == earlier.time || !self.has_asked_for_time)
    }
}
