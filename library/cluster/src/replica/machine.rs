//! Applies the log to the user's state, and decides when that state may be shown.
//!
//! There are three reasons to hide it:
//!
//! * **The group has no state yet.** Each founder is given an initial value, and nothing guarantees
//!   that they are the same. So a founder's value is only a *proposal*, which it stores as its
//!   first snapshot. Whoever is elected appends its proposal to the log, and the first one there
//!   counts.
//! * **We have restarted,** and may have shown a later state before. All that we ever applied is in
//!   our log, so we are current again once we have applied its last entry, or one of a later term.
//! * **Our program is outdated,** and cannot read a command or a snapshot. From there on we skip
//!   everything. The core does not notice, and goes on storing, voting and leading.

use super::shared::{Local, Shared};
use crate::entries::{Content, SnapshotData, StreamID, Transition};
use crate::error::Error;
use crate::state::State;
use bytes::Bytes;
use little_raft::{LogId, Snapshot};
use little_raft_codec::decode;
use little_raft_codec::structure::Between;
use little_raft_codec::values::state_digest;
use parking_lot::RwLockWriteGuard;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct Machine<S: State> {
    shared: Arc<Shared<S>>,
    /// The last entry that we have applied or skipped.
    applied: LogId,
    /// Whether we have applied only a part of the entry after it.
    is_in_entry: bool,
    /// The last entry of our log at the start.
    last_at_start: LogId,
    origin: Origin,
    /// Why we have stopped applying: our program is outdated, or the replica is stopping.
    failure: Option<Error>,
    /// Our copy of [`Local::hidden`].
    hidden: Option<Error>,
}

/// Where our state comes from.
enum Origin {
    /// We have loaded nothing yet.
    Unknown,
    /// It is the value that we were given, of which we have just made our first snapshot.
    Given,
    /// It is this proposal for the initial state.
    Proposal(Bytes),
    /// It is the group's.
    Log,
}

impl<S: State> Machine<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, last_at_start: LogId) -> Machine<S> {
        Machine {
            shared,
            applied: LogId::default(),
            is_in_entry: false,
            last_at_start,
            origin: Origin::Unknown,
            failure: None,
            hidden: Some(Error::NotCurrent),
        }
    }

    pub(super) fn applied(&self) -> LogId {
        self.applied
    }

    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    pub(super) fn is_visible(&self) -> bool {
        self.hidden.is_none()
    }

    /// Whether the state is exactly the group's at [`applied`](Self::applied).
    pub(super) fn can_snapshot(&self) -> bool {
        matches!(self.origin, Origin::Log) && self.failure.is_none() && !self.is_in_entry
    }

    /// What we have to propose as the initial state if we are elected.
    pub(super) fn proposal(&self) -> Option<Bytes> {
        if let Origin::Proposal(state) = &self.origin { Some(state.clone()) } else { None }
    }

    /// Call this when the core takes the value that we were given as its first snapshot.
    pub(super) fn propose_own_state(&mut self) {
        self.origin = Origin::Given;
    }

    /// Returns the outcome of a command, along with the stream that it came from.
    pub(super) fn apply(&mut self, transition: &Transition) -> Option<(StreamID, S::Outcome)> {
        self.is_in_entry = true;
        match &transition.content {
            Content::InitialState(state) if !matches!(self.origin, Origin::Log) => {
                self.adopt_initial_state(state);
                None
            }
            Content::Command { stream, command } if self.failure.is_none() => {
                Some((*stream, self.apply_command(command)?))
            }
            _ => None,
        }
    }

    fn apply_command(&mut self, command: &[u8]) -> Option<S::Outcome> {
        match decode(command, S::UNCHECKED_FIELDS) {
            Ok(command) => self.change(|state| state.apply(command)),
            Err(reason) => {
                self.become_outdated(reason);
                None
            }
        }
    }

    pub(super) fn finish_entry(&mut self, id: LogId) {
        self.applied = id;
        self.is_in_entry = false;
        self.update_visibility();
    }

    pub(super) fn restore(&mut self, snapshot: Snapshot<SnapshotData>) {
        let state = snapshot.data.take_state();
        // Only a founder's first snapshot is from term 0.
        let is_proposal = snapshot.last_included_term == 0;
        if !(is_proposal && matches!(self.origin, Origin::Given)) {
            self.load(&state);
        }
        self.origin = if is_proposal { Origin::Proposal(state) } else { Origin::Log };
        self.finish_entry(snapshot.last());
    }

    fn adopt_initial_state(&mut self, state: &Bytes) {
        let origin = replace(&mut self.origin, Origin::Log);
        if matches!(origin, Origin::Proposal(own) if own == state) {
            return;
        }
        // Equal values can have different bytes, for example if they contain a `HashMap`.
        let own = self.digest();
        self.load(state);
        if self.failure.is_none() && self.digest() != own {
            self.shared.remote.warn(
                "was given another initial state than the first leader, whose state now counts: \
                 give all founders the same one",
            );
        }
    }

    fn digest(&self) -> Option<u64> {
        state_digest(&self.shared.local.read().state, Between::RoundTrip).ok()
    }

    /// Replaces the state. If we can read the new one, we are no longer outdated.
    fn load(&mut self, state: &[u8]) {
        match decode(state, S::UNCHECKED_FIELDS) {
            Ok(new) => {
                self.failure = None;
                // We drop the old state after we have released the lock.
                let _old = self.change(|state| replace(state, new));
            }
            Err(reason) => self.become_outdated(reason),
        }
    }

    fn become_outdated(&mut self, reason: little_raft_codec::Error) {
        let error = Error::Outdated(reason);
        let name = self.shared.remote.name();
        let index = self.applied.index;
        log::error!("{name} has stopped applying the log after index {index}: {error}");
        self.failure = Some(error);
    }

    fn update_visibility(&mut self) {
        let is_current = matches!(self.origin, Origin::Log) && self.applied >= self.last_at_start;
        let hidden = match &self.failure {
            Some(error) => Some(error.clone()),
            None if is_current => None,
            None => Some(Error::NotCurrent),
        };
        if hidden != self.hidden
            && let Some(mut local) = lock(&self.shared)
        {
            local.hidden = hidden.clone();
            self.hidden = hidden;
        }
    }

    /// Changes the state, unless the replica is told to stop while it waits for a reader.
    fn change<R>(&mut self, change: impl FnOnce(&mut S) -> R) -> Option<R> {
        let Some(mut local) = lock(&self.shared) else {
            self.failure = Some(Error::Stopped);
            return None;
        };
        // If `change` panics, nobody must see what it leaves behind.
        let hidden = local.hidden.replace(Error::Stopped);
        let result = change(&mut local.state);
        local.hidden = hidden;
        Some(result)
    }
}

/// Waits for the readers to finish. We give up if the replica is told to stop, because it may be
/// one of those readers that is waiting for it.
fn lock<S: State>(shared: &Shared<S>) -> Option<RwLockWriteGuard<'_, Local<S>>> {
    /// How often we check that. The value is arbitrary.
    const PATIENCE: Duration = Duration::from_millis(100);
    let mut local = shared.local.try_write();
    while local.is_none() {
        local = shared.local.try_write_for(PATIENCE);
        if shared.remote.should_halt() {
            break;
        }
    }
    local
}
