//! Takes back what a method has changed in a struct before it panicked. SQLite does that by itself.
//!
//! A clone for each call would cost far too much. So we keep an older copy of the state, and a list
//! of the calls that have succeeded since. After a panic, we drop the state, and repeat those calls on
//! the copy. We take a new copy once repeating the list would take ten times as long as copying.
//!
//! A panic still costs a copy. So if a client sends the same call many times, we only run it again
//! once something has changed that the method can see. Nobody can tell that from running it each time,
//! so the nodes need not agree on what they remember.

use crate::context::{Context, failed_in, noting_time};
use crate::header::Header;
use crate::service::Service;
use crate::state::Kind;
use little_raft_cluster::StoreResult;
use little_raft_system as system;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// So copies take at most about a tenth of the methods' time.
const CALLS_PER_COPY: u32 = 10;
/// A small state is not worth copying more often than this. The value is arbitrary.
const MIN_REDO_TIME: Duration = Duration::from_millis(10);
/// Each byte of the list counts as this much time. A state is copied at about a byte per nanosecond,
/// so the list does not get much larger than the state.
const TIME_PER_BYTE: Duration = Duration::from_nanos(10);
/// How many different calls we remember to have panicked. The value is arbitrary.
const MAX_PANICS: usize = 16;

pub(crate) struct Undo<S> {
    /// The state before the calls in `redo`, or `None` until a call needs it.
    copy: Option<S>,
    copy_time: Duration,
    redo: Vec<Done>,
    /// The arguments of all those calls, one after the other.
    arguments: Vec<u8>,
    redo_time: Duration,
    /// The calls that have panicked on the present state.
    panics: VecDeque<Panicked>,
}

/// The user's code that may change the state.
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
    pub(crate) fn new() -> Undo<S> {
        Undo {
            copy: None,
            copy_time: Duration::ZERO,
            redo: Vec::new(),
            arguments: Vec::new(),
            redo_time: Duration::ZERO,
            panics: VecDeque::new(),
        }
    }

    /// Runs `code`, which must carry out `call`. The inner `Result` has its panic, if any.
    pub(crate) fn run<R>(
        &mut self, state: &mut S, header: &Header, call: Call<'_>, code: impl FnOnce(&mut S) -> R,
    ) -> StoreResult<std::thread::Result<R>> {
        let Call { name, arguments, context } = call;
        let run = |state: &mut S| context.run(|| code(state)).map_err(|it| failed_in(name, it));
        // Under rules 1, the changes stay.
        if S::Kind::IS_DURABLE || header.rules < 2 {
            return run(state);
        }
        if self.panics.iter().any(|earlier| earlier.is_repeated_by(call)) {
            return Ok(Err(Box::new("the same call has just panicked")));
        }
        self.copy_if_due(state)?;
        let began = system::now();
        let (result, has_asked_for_time) = noting_time(|| run(state));
        let result = result?;
        if result.is_ok() {
            self.record(call, system::now() - began);
            return Ok(result);
        }
        self.roll_back(state)?;
        if let Some(arguments) = arguments.map(Vec::from) {
            self.panics.truncate(MAX_PANICS - 1);
            self.panics.push_front(Panicked { name, arguments, context, has_asked_for_time });
        }
        Ok(result)
    }

    fn copy_if_due(&mut self, state: &S) -> StoreResult<()> {
        let limit = MIN_REDO_TIME.max(self.copy_time * CALLS_PER_COPY);
        if self.copy.is_none() || self.redo_time > limit {
            // The old copy goes first, so that we never have two.
            *self = Undo { panics: std::mem::take(&mut self.panics), ..Undo::new() };
            let began = system::now();
            self.copy = Some(S::Kind::view(state, S::UNCHECKED_FIELDS)?);
            self.copy_time = system::now() - began;
        }
        Ok(())
    }

    fn record(&mut self, Call { name, arguments, context }: Call<'_>, time: Duration) {
        let start = self.arguments.len();
        self.arguments.extend_from_slice(arguments.unwrap_or_default());
        let range = start..self.arguments.len();
        let bytes = range.len() + size_of::<Done>();
        self.redo_time += time + TIME_PER_BYTE * bytes as u32;
        self.redo.push(Done { name, arguments: arguments.map(|_| range), context });
        self.panics.clear();
    }

    fn roll_back(&mut self, state: &mut S) -> StoreResult<()> {
        *state = self.copy.take().expect("we have a copy before each call");
        for Done { name, arguments, context } in self.redo.drain(..) {
            let repeat = || match arguments {
                Some(range) => drop(state.apply(name, &self.arguments[range])),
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
        Ok(())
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
