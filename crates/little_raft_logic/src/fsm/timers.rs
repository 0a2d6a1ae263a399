//! Methods that the cluster calls by itself, when their time has come.
//!
//! The log decides when that is: at each entry, every node first calls the methods whose time is
//! not after that of the entry. If there is nothing else to write, the leader writes an empty entry
//! at the next such time.

use crate::codec::values::packed_unit;
use crate::fsm::context::now;
use crate::fsm::service::Service;

/// At one entry of the log, no more methods are called than this.
const MAX_CALLS: usize = 100;

/// Calls methods as long as one is due. Returns the method that is still due after [`MAX_CALLS`]
/// calls.
pub(crate) fn call_due<T, E>(
    target: &mut T, due: impl Fn(&T) -> Option<&'static str>,
    mut call: impl FnMut(&mut T, &'static str) -> Result<(), E>,
) -> Result<Option<&'static str>, E> {
    for _ in 0..MAX_CALLS {
        let Some(method) = due(target) else { return Ok(None) };
        call(target, method)?;
    }
    Ok(due(target))
}

/// Why a method is called again and again.
pub(crate) fn stays_due(method: &str) -> String {
    format!(
        "`{method}` was called {MAX_CALLS} times, and is still due. It must change the \
         state so that its next time is later, or that there is none"
    )
}

/// Calls the methods with `#[call_at(…)]` whose time has come, as the cluster does by itself. For
/// tests of your methods, together with [`at`](crate::fsm::context::at). Returns the names of the methods.
///
/// # Panics
/// If a method does not change the time at which it is called next, or cannot be called.
pub fn run_timers<S: Service>(state: &mut S) -> Vec<&'static str> {
    try_timers(state, S::COMMANDS).unwrap_or_else(|error| panic!("{error}"))
}

/// Does the same, while all nodes of the cluster know only these methods.
///
/// # Errors
/// If a method does not change the time at which it is called next, or cannot be called.
pub fn try_timers<S: Service>(
    state: &mut S, known: &[&'static str],
) -> Result<Vec<&'static str>, String> {
    let mut called = Vec::new();
    let due = |state: &S| {
        let (time, method) = state.next_timer(&|method| known.contains(&method))?;
        (time <= now()).then_some(method)
    };
    let call = |state: &mut S, method| {
        called.push(method);
        state.apply(method, &packed_unit(), &mut Vec::new()).map_err(|unknown| {
            format!("`Service::next_timer` names `{method}`, which cannot be called: {unknown:?}")
        })
    };
    match call_due(state, due, call)? {
        Some(method) => Err(stays_due(method)),
        None => Ok(called),
    }
}
