//! Fingerprints the history of a feed, so that we notice a cursor that belongs to another history.
//!
//! Each event gets a *mark* from the command that pushed it, and from the mark of the event before it.
//! So two feeds only have the same mark at the same number if the same commands have pushed to both.
//! A cursor carries the mark of the last event that its reader has seen.
//!
//! Marks are not part of the replicated state. No digest covers them, and a replica has none for
//! the events that it got from release 0.4. So the replicas need not agree on which event is the
//! first to have a mark.

use little_raft::Index;
use little_raft_codec::structure::mix;
use std::cell::Cell;
use std::num::NonZeroU32;

thread_local! {
    static ORIGIN: Cell<Origin> = const { Cell::new(Origin::NONE) };
}

/// Not part of the public API. The place of a command in its group's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin {
    pub(crate) group: u64,
    pub(crate) index: Index,
    /// The command's position within its log entry, counting from 0.
    pub(crate) command: usize,
}

impl Origin {
    /// The origin outside any log: while an initial state is built, or a test applies a command.
    pub(crate) const NONE: Origin = Origin { group: 0, index: 0, command: 0 };

    /// The command that this thread is applying.
    pub fn current() -> Origin {
        ORIGIN.get()
    }

    /// Calls `run` with `self` as this thread's [`current`](Self::current) command.
    pub fn enter<R>(self, run: impl FnOnce() -> R) -> R {
        struct Before {
            origin: Origin,
        }
        impl Drop for Before {
            fn drop(&mut self) {
                ORIGIN.set(self.origin);
            }
        }
        let _before = Before { origin: ORIGIN.replace(self) };
        run()
    }
}

/// Not part of the public API. The mark of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The group that pushed the event, as a [`tag_of`] its ID, and the index of the log entry.
    pub(crate) group: u32,
    pub(crate) index: u64,
    /// The low 32 bits of the number of the first event that `chain` covers.
    since: u32,
    /// A running hash of the origins and contents of all events from `since` up to this event.
    chain: NonZeroU32,
}

/// Shortens a group's ID to the 32 bits that a mark has room for.
pub(crate) fn tag_of(group: u64) -> u32 {
    mix(group, 0) as u32
}

impl Mark {
    /// The mark of the event with this number, which the current command is pushing. `previous` is the
    /// mark of the event before it.
    ///
    /// The command's origin alone would not do: a buggy release may push the right number of wrong
    /// events, and one command may push to two feeds. So the mark also covers `content`, a hash of
    /// the event. A mark is only computed once, so changing the event's type later does not affect
    /// it.
    pub fn next(previous: Option<Mark>, number: u64, content: u64) -> Mark {
        let Origin { group, index, command } = Origin::current();
        let since = previous.map_or(number as u32, |previous| previous.since);
        let chain = previous.map_or(0, |previous| previous.chain.get());
        let chain =
            [group, index as u64, command as u64, content].into_iter().fold(chain.into(), mix);
        let chain = NonZeroU32::new(chain as u32).unwrap_or(NonZeroU32::MIN);
        Mark { group: tag_of(group), index: index as u64, since, chain }
    }

    /// Whether two marks for the same event number may describe the same history. If their hash
    /// chains began at different events, we can only compare where the last event was pushed.
    pub(crate) fn matches(self, other: Mark) -> bool {
        if self.since == other.since {
            return self == other;
        }
        self.group == other.group && self.index == other.index
    }

    /// The mark as four numbers, for storing it. The first is the group's tag, and the last is
    /// never 0.
    pub fn to_numbers(self) -> [u64; 4] {
        [self.group.into(), self.index, self.since.into(), self.chain.get().into()]
    }

    /// Reads what [`to_numbers`](Self::to_numbers) has returned.
    pub fn from_numbers([group, index, since, chain]: [u64; 4]) -> Option<Mark> {
        let chain = NonZeroU32::new(chain.try_into().ok()?)?;
        Some(Mark { group: group.try_into().ok()?, index, since: since.try_into().ok()?, chain })
    }
}
