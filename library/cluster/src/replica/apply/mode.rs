//! The two ways of applying the log.

use crate::api::dyn_store::DynStore;
use crate::api::health::SnapshotTask;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApplyMode {
    /// A `State` is applied on the replica's thread, where the core pauses it for heartbeats. We
    /// have measured that a worker would cost a single write 18 % more CPU time.
    Inline,
    /// A `Store` may block for seconds, so it is applied on a thread of its own.
    Background,
}

impl ApplyMode {
    pub(crate) fn of(store: &dyn DynStore) -> ApplyMode {
        if store.is_value() { ApplyMode::Inline } else { ApplyMode::Background }
    }

    /// Whether this task may keep the replica's thread busy, so that it only looks stuck.
    pub(crate) fn blocks_replica(self, task: SnapshotTask) -> bool {
        self == ApplyMode::Inline && task == SnapshotTask::Restoring
    }

    /// What we log while the replica's thread is stuck.
    pub(crate) fn stuck_warning(self) -> &'static str {
        match self {
            ApplyMode::Inline => "is stuck on its disk, in `apply` or behind a slow read",
            ApplyMode::Background => "is stuck on its disk",
        }
    }

    /// The user's code that can hold up the replica's thread.
    pub(crate) fn blocking_code(self) -> &'static str {
        match self {
            ApplyMode::Inline => "an `apply`, a read or a logger",
            ApplyMode::Background => "a logger",
        }
    }
}
