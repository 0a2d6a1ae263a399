//! Brief moments at which a client or an audit is most likely to find a fault. The code that comes
//! across one reports it here, and the nemesis decides what to do with it.

use crate::scenario::GroupID;
use std::cell::Cell;

#[derive(Clone, Copy)]
pub(crate) enum Moment {
    /// A store is about to fail, and is still locked.
    StoreFails,
    /// The group exists, but its store still has the position of a backup.
    StoreJoins,
    /// A store has committed a part of an entry.
    StoreSplitsEntry,
    /// With its next write, a replica puts the leader's snapshot in the place of its log.
    SnapshotReplacesLog,
    /// A replica has begun to hide its state, usually because it has a digest to compare.
    StateIsHidden,
    /// A leader is waiting for its successor to show that it has all entries.
    HandoverRuns,
}

thread_local! {
    pub(crate) static LISTENER: Cell<fn(Moment, GroupID)> = const { Cell::new(|_, _| {}) };
}

/// The moment has come on the calling thread's machine.
pub(crate) fn report(moment: Moment, group: GroupID) {
    LISTENER.get()(moment, group);
}
