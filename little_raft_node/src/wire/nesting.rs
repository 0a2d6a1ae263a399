//! Arguments that are nested so deeply that reading them would fill the stack, and end the process.
//!
//! The client of this library never sends such arguments, but another program could. Postcard has no limit for that, and
//! the limit of `rmp_serde` does not count enums.

use postcard::de_flavors::{Flavor, Slice};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

/// Reading may take this much of the stack, in bytes. A thread has 2 MB.
const MAX_STACK: usize = 1 << 20;

thread_local! {
    /// Within [`with_new_arguments`]: where the stack was when that began.
    static STACK_START: Cell<Option<usize>> = const { Cell::new(None) };
}

fn stack_position() -> usize {
    let here = 0_u8;
    (&raw const here).addr()
}

/// Runs code of the user that reads arguments which come from a client, and catches its panics. The limits of this module
/// count only in here: they differ between programs, and every node must be able to read what is in the log.
pub(crate) fn with_new_arguments<R>(read: impl FnOnce() -> R) -> thread::Result<R> {
    STACK_START.set(Some(stack_position()));
    let result = catch_unwind(AssertUnwindSafe(read));
    STACK_START.set(None);
    result
}

/// Looks through MessagePack without knowing its type. Then an enum is one map or two, and maps are counted.
pub(crate) fn check_named(bytes: &[u8], levels: usize) -> Result<(), rmp_serde::decode::Error> {
    if STACK_START.get().is_none() {
        return Ok(());
    }
    let mut from = rmp_serde::Deserializer::from_read_ref(bytes);
    from.set_max_depth(2 * levels);
    IgnoredAny::deserialize(&mut from).map(drop)
}

/// Reads Postcard, and returns the bytes that follow it.
pub(crate) fn read_postcard<'a, V: Deserialize<'a>>(
    bytes: &'a [u8],
) -> postcard::Result<(V, &'a [u8])> {
    let mut from = postcard::Deserializer::from_flavor(WithinStack(Slice::new(bytes)));
    Ok((V::deserialize(&mut from)?, from.finalize()?))
}

/// Gives no further byte when too much of the stack is used. Postcard needs one for each level.
struct WithinStack<'a>(Slice<'a>);

impl<'a> Flavor<'a> for WithinStack<'a> {
    type Remainder = &'a [u8];
    type Source = &'a [u8];

    fn pop(&mut self) -> postcard::Result<u8> {
        if STACK_START.get().is_some_and(|start| start.abs_diff(stack_position()) > MAX_STACK) {
            return Err(postcard::Error::DeserializeBadEncoding);
        }
        self.0.pop()
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }

    fn try_take_n(&mut self, count: usize) -> postcard::Result<&'a [u8]> {
        self.0.try_take_n(count)
    }

    fn finalize(self) -> postcard::Result<&'a [u8]> {
        self.0.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::files::spawn;
    use crate::wire::values::{Format, pack_postcard, unpack};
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
                    [vec![Format::Named as u8], rmp_serde::to_vec(&filter).unwrap()].concat();
                for bytes in [named, pack_postcard(&filter).unwrap()] {
                    let can_read = || unpack::<Filter>(&bytes).is_ok();
                    assert_eq!(with_new_arguments(can_read).unwrap(), is_allowed);
                    assert!(can_read());
                }
            }
        };
        // This thread has enough stack for all of them.
        spawn("test", run).unwrap().join().unwrap();
    }
}
