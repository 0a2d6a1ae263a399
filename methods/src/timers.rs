//! Timers, which are methods that the cluster calls by itself when they are due.
//!
//! All nodes have to fire a timer at the same point, so we go by the log rather than by their
//! clocks. Before an entry, and again after each of its commands, every node fires the timers that
//! are due at that entry's time. If there is nothing else to write, the leader appends an empty
//! entry when the next timer is due.

use crate::context::now;
use crate::service::{Service, no_arguments};
use std::time::SystemTime;

/// The most timer calls that we make in a row. The value is arbitrary. Without a limit, a
/// timer that stays due would hang every node.
const MAX_CALLS: usize = 100;

/// Pairs a timer's due time, if it has one, with the name of the method to call.
pub fn timer(
    time: Option<impl Into<SystemTime>>, method: &'static str,
) -> Option<(SystemTime, &'static str)> {
    Some((time?.into(), method))
}

/// Calls timer methods for as long as one is due. If one is still due after [`MAX_CALLS`] calls,
/// returns its name.
pub(crate) fn call_due<T, E>(
    target: &mut T, due: impl Fn(&mut T) -> Result<Option<&'static str>, E>,
    mut call: impl FnMut(&mut T, &'static str) -> Result<(), E>,
) -> Result<Option<&'static str>, E> {
    for _ in 0..MAX_CALLS {
        let Some(method) = due(target)? else { return Ok(None) };
        call(target, method)?;
    }
    due(target)
}

/// The message for a timer that stays due however often we call it.
pub(crate) fn stays_due(method: &str) -> String {
    format!(
        "`{method}` was called {MAX_CALLS} times, and is still due. It must change the state so \
         that it is next due at a later time, or not at all"
    )
}

/// Calls the `#[call_at(…)]` methods that are due, just as the cluster would, and returns their
/// names. Use this together with [`at`](crate::testing::at) to test your methods.
///
/// # Panics
/// If a timer stays due however often it is called, or if its method cannot be called.
pub fn run_timers<S: Service>(state: &mut S) -> Vec<&'static str> {
    try_timers(state, S::COMMANDS).unwrap_or_else(|error| panic!("{error}"))
}

/// Like [`run_timers`], but for a cluster in which only the `known` methods are enabled.
///
/// # Errors
/// If a timer stays due however often it is called, or if its method cannot be called.
pub(crate) fn try_timers<S: Service>(
    state: &mut S, known: &[&'static str],
) -> Result<Vec<&'static str>, String> {
    let mut called = Vec::new();
    let due = |state: &mut S| {
        let next = state.next_timer(&|method| known.contains(&method));
        Ok(next.and_then(|(time, method)| (time <= now()).then_some(method)))
    };
    let call = |state: &mut S, method| {
        called.push(method);
        state.apply(method, no_arguments()).map(drop).map_err(|unknown| {
            format!("`Service::next_timer` names `{method}`, which cannot be called: {unknown:?}")
        })
    };
    match call_due(state, due, call)? {
        Some(method) => Err(stays_due(method)),
        None => Ok(called),
    }
}
