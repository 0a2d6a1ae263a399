//! Rejects arguments that are nested so deeply that decoding them would overflow the stack and
//! abort the process.
//!
//! Our own client never sends such arguments, but another program could. We cannot just rely on the
//! depth limit in `rmp_serde`, because it does not count enums.

use rmp_serde::decode::Error;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    /// Whether this thread is within [`with_new_arguments`].
    static IS_LIMITED: Cell<bool> = const { Cell::new(false) };
}

/// Runs user code that decodes arguments fresh from a client, and catches its panics. The depth
/// limit only applies in here, because anything in the log has already passed it.
pub fn with_new_arguments<R>(read: impl FnOnce() -> R) -> Result<R, Box<dyn Any + Send>> {
    IS_LIMITED.set(true);
    let result = catch_unwind(AssertUnwindSafe(read));
    IS_LIMITED.set(false);
    result
}

/// Fails if we are inside [`with_new_arguments`] and this MessagePack is nested too deeply.
pub(crate) fn check_new_arguments(bytes: &[u8], levels: usize) -> Result<(), Error> {
    if IS_LIMITED.get() { check_depth(bytes, levels) } else { Ok(()) }
}

/// Fails if this MessagePack is nested too deeply. We decode it without its type, which turns each
/// enum into one or two maps, and `rmp_serde` does count those. That is why the limit is
/// `2 * levels`.
pub(crate) fn check_depth(bytes: &[u8], levels: usize) -> Result<(), Error> {
    let mut from = rmp_serde::Deserializer::from_read_ref(bytes);
    from.set_max_depth(2 * levels);
    IgnoredAny::deserialize(&mut from).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::{Format, unpack};
    use serde::Serialize;

    #[derive(Serialize, Deserialize)]
    enum Filter {
        All,
        Not(Box<Filter>),
    }

    #[test]
    fn new_arguments_have_a_limit_and_those_in_the_log_have_none() {
        let run = || {
            for (levels, is_allowed) in [(100, true), (30_000, false)] {
                let filter = (0..levels).fold(Filter::All, |inner, _| Filter::Not(Box::new(inner)));
                let named =
                    [vec![Format::MessagePack as u8], rmp_serde::to_vec(&filter).unwrap()].concat();
                let can_read = || unpack::<Filter>(&named).is_ok();
                assert_eq!(with_new_arguments(can_read).unwrap(), is_allowed);
                assert!(can_read());
            }
        };
        // This thread has enough stack for all of them.
        std::thread::Builder::new().stack_size(256 << 20).spawn(run).unwrap().join().unwrap();
    }
}
