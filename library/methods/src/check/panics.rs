//! Panics of the code under test: kept quiet, and turned into text.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    /// What the latest panic said, in a thread that keeps its panics quiet.
    static LATEST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Why a function did not return. The text says what happened, and where.
pub(crate) enum Unwinding {
    Panic(String),
    OrStop(String),
}

/// Runs a function. A panic is not printed. It becomes an error that says what happened, and where.
pub(crate) fn caught<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    unwinding_of(run).map_err(|(Unwinding::Panic(text) | Unwinding::OrStop(text))| text)
}

/// Like [`caught`], but tells a panic from a call of `or_stop`.
pub(crate) fn unwinding_of<R>(run: impl FnOnce() -> R) -> Result<R, Unwinding> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = take_hook();
        set_hook(Box::new(move |panic| {
            if !note(panic) {
                usual(panic);
            }
        }));
    });
    let before = LATEST.replace(Some(String::new()));
    let result = catch_unwind(AssertUnwindSafe(run));
    let text = LATEST.replace(before).unwrap_or_default();
    // `or_stop` unwinds without calling the hook, and has its error as the payload.
    result.map_err(|payload| match payload.downcast::<String>() {
        Ok(error) if text.is_empty() => Unwinding::OrStop(*error),
        _ => Unwinding::Panic(text),
    })
}

/// Records a panic. Returns false if this thread does not keep its panics quiet.
fn note(panic: &PanicHookInfo<'_>) -> bool {
    // The type depends on whether the message has arguments.
    let text = match panic.payload().downcast_ref::<String>() {
        Some(text) => text,
        None => panic.payload().downcast_ref().copied().unwrap_or("without a message"),
    };
    let location = panic.location().map_or(String::new(), |location| format!(", at {location}"));
    LATEST.with_borrow_mut(|latest| match latest {
        Some(latest) => {
            *latest = format!("{text}{location}");
            true
        }
        None => false,
    })
}
