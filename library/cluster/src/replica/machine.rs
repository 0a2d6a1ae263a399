//! Applies the log to the user's state, and keeps track of that state's [`Condition`].

use super::shared::Shared;
use super::state_lock::Condition;
use crate::entries::{StreamID, Transition};
use crate::error::Error;
use crate::snapshot_data::SnapshotData;
use crate::state::State;
use little_raft::{LogId, Snapshot};
use little_raft_codec::decode;
use serde::{Serialize, de::DeserializeOwned};
use std::mem::replace;
use std::sync::Arc;

pub(super) struct Machine<S: State> {
    shared: Arc<Shared<S>>,
    /// The last entry that we have applied or skipped.
    applied: LogId,
    /// Whether the core has paused in the middle of the entry after it.
    is_in_entry: bool,
    /// The last entry of our log at the start. We cannot have shown anything later, so we have
    /// caught up once we have applied this entry, or one of a later term.
    last_at_start: LogId,
    /// Whether we have applied [`Transition::Dissolve`].
    is_dissolved: bool,
}

impl<S: State> Machine<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, last_at_start: LogId) -> Machine<S> {
        Machine {
            shared,
            applied: LogId::default(),
            is_in_entry: false,
            last_at_start,
            is_dissolved: false,
        }
    }

    pub(super) fn applied(&self) -> LogId {
        self.applied
    }

    pub(super) fn is_dissolved(&self) -> bool {
        self.is_dissolved
    }

    fn is_applying(&self) -> bool {
        let condition = self.shared.state.condition();
        matches!(condition, Condition::CatchingUp | Condition::Current) && !self.is_dissolved
    }

    /// Whether the state is exactly the group's at [`applied`](Self::applied).
    pub(super) fn can_snapshot(&self) -> bool {
        self.applied.index > 0 && self.is_applying() && !self.is_in_entry
    }

    /// If this applies a command, returns the stream that it came from and its outcome.
    pub(super) fn apply(&mut self, transition: &Transition) -> Option<(StreamID, S::Outcome)> {
        self.is_in_entry = true;
        match transition {
            Transition::Command { stream, command } if self.is_applying() => {
                let command = self.decode_or_become_outdated(command)?;
                let outcome = self.modify(|state| state.apply(command))?;
                Some((*stream, outcome))
            }
            Transition::Dissolve => {
                self.is_dissolved = true;
                None
            }
            Transition::Command { .. } | Transition::Noop => None,
        }
    }

    pub(super) fn finish_entry(&mut self, id: LogId) {
        self.applied = id;
        self.is_in_entry = false;
        if id >= self.last_at_start && self.shared.state.condition() == Condition::CatchingUp {
            self.shared.state.set_condition(Condition::Current);
        }
    }

    /// Replaces the state. If we can read the new one, we are no longer outdated. If not, we are.
    pub(super) fn restore(&mut self, snapshot: &Snapshot<SnapshotData>) {
        if let Some(new) = self.decode_or_become_outdated(&snapshot.data.state_to_load()) {
            // Dropping a large state takes a while, so we don't do it under the lock.
            let _old = self.modify(|state| replace(state, new));
            if let Condition::Outdated(_) = self.shared.state.condition() {
                self.shared.state.set_condition(Condition::CatchingUp);
            }
        }
        self.finish_entry(snapshot.last());
    }

    fn decode_or_become_outdated<V: Serialize + DeserializeOwned>(
        &self, bytes: &[u8],
    ) -> Option<V> {
        let reason = match decode(bytes, S::UNCHECKED_FIELDS) {
            Ok(value) => return Some(value),
            Err(reason) => reason,
        };
        let name = self.shared.replica.logger.name();
        let index = self.applied.index;
        let error = Error::Outdated(reason.clone());
        log::error!("{name} has stopped applying the log after index {index}: {error}");
        self.shared.state.set_condition(Condition::Outdated(reason));
        None
    }

    /// A reader's closure may call `Handle::stop`, which waits for this thread. To avoid a
    /// deadlock, we stop waiting for readers when we are told to halt.
    fn modify<R>(&self, modify: impl FnOnce(&mut S) -> R) -> Option<R> {
        self.shared.state.modify(|| self.shared.replica.should_halt(), modify)
    }
}
