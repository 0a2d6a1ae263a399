//! In debug builds, a shadow state repeats each call. Again and again it is serialized and loaded,
//! as on a node that was restarted. So a method that is not deterministic shows on the machine of
//! its author.

use crate::codec::values::display_value;
use crate::fsm::program::AnyState;
use crate::fsm::service::NoResult;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// A state whose snapshot is larger has no shadow.
pub(crate) const MAX_SHADOW_STATE: u64 = 1 << 20;
/// The same if it takes longer than this to serialize and load it.
const MAX_RELOAD: Duration = Duration::from_millis(100);
/// The copy is serialized and loaded so rarely that this takes a tenth of the time.
const PAUSE: u32 = 10;

/// Reads a monotonic clock. It only decides how often the shadow is reloaded.
pub type Stopwatch = fn() -> Duration;

pub(crate) struct Shadow {
    stopwatch: Stopwatch,
    pub(crate) copy: Box<dyn AnyState>,
    /// When to serialize and load it again.
    next_load: Duration,
}

/// What a call has returned.
pub(crate) struct Returned {
    /// Whether the method could be called.
    pub(crate) called: Result<(), NoResult>,
    /// How the call has ended, and what the method has returned.
    pub(crate) reply: Vec<u8>,
    /// The same for equal results. Nothing if the method has panicked.
    pub(crate) digest: Option<u64>,
}

impl fmt::Display for Returned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.digest {
            Some(_) => write!(f, "returned ({})", display_value(&self.reply[1..])),
            None => f.write_str("panicked"),
        }
    }
}

impl Shadow {
    /// Serializes and loads a state. Nothing if that is impossible, or takes too long.
    pub(crate) fn new(state: &dyn AnyState, stopwatch: Stopwatch) -> Option<Shadow> {
        let began = stopwatch();
        // If it fails or panics, the next snapshot shows that.
        let reload = AssertUnwindSafe(|| state.reloaded());
        let copy = catch_unwind(reload).unwrap_or_default()?;
        let cost = stopwatch().saturating_sub(began);
        if cost > MAX_RELOAD {
            info!("the state is large now, so no shadow state tests its determinism any more");
            return None;
        }
        Some(Shadow { stopwatch, copy, next_load: stopwatch() + PAUSE * cost })
    }

    /// Compares what a call has done with the state and with the copy. Returns the copy for the
    /// next call.
    ///
    /// # Errors
    /// If there is a difference.
    pub(crate) fn compare(
        self, state: &dyn AnyState, method: &str, arguments: &[u8], returned: &Returned,
        on_copy: &Returned,
    ) -> Result<Option<Shadow>, String> {
        let call = || format!("{method}({})", display_value(arguments));
        if returned.digest != on_copy.digest {
            return Err(format!(
                "`{}` {returned}, but {on_copy} on a copy of the state that was serialized and \
                 loaded. {ADVICE}",
                call()
            ));
        }
        if (self.stopwatch)() < self.next_load {
            return Ok(Some(self));
        }
        let digests = AssertUnwindSafe(|| [state.digest(), self.copy.digest()]);
        if let Ok([digest, on_copy]) = catch_unwind(digests)
            && digest != on_copy
        {
            return Err(format!(
                "after `{}`, the state is not the same as a copy that was serialized and loaded \
                 before. {ADVICE}",
                call()
            ));
        }
        Ok(Shadow::new(state, self.stopwatch))
    }
}

const ADVICE: &str = "\
So the nodes of a cluster would differ. Look for the order of a `HashMap`, any `HashSet`, a clock \
other than `little_raft_node::now()`, random numbers, a field with `#[serde(skip)]`, or a \
container that uses free slots again, such as `Slab`. `little_raft_check::check` finds the fewest \
calls that show it. Only debug builds look for this, and not with `--no-determinism-check` or \
`NodeBuilder::without_determinism_check`";
