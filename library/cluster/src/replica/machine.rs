//! Applies the log to the user's state, and keeps track of that state's [`Condition`].

use super::shared::Shared;
use super::state_lock::Condition;
use crate::entries::{StreamID, Transition};
use crate::error::Error;
use crate::founding::{Digest, Effect, Nomination, Phase};
use crate::snapshot_data::SnapshotData;
use crate::stack::with_large_stack;
use crate::state::State;
use bytes::Bytes;
use little_raft::{LogId, Snapshot};
use little_raft_codec::{decode, encode};
use serde::{Serialize, de::DeserializeOwned};
use std::io::{self, ErrorKind};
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
    phase: Phase,
    /// Set from our first snapshot until the group is founded. A replica that joins gets that
    /// snapshot from the leader.
    nomination: Option<Nomination>,
}

impl<S: State> Machine<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, last_at_start: LogId) -> Machine<S> {
        Machine {
            shared,
            applied: LogId::default(),
            is_in_entry: false,
            last_at_start,
            phase: Phase::Founding,
            nomination: None,
        }
    }

    pub(super) fn applied(&self) -> LogId {
        self.applied
    }

    pub(super) fn nomination(&self) -> Option<&Nomination> {
        self.nomination.as_ref()
    }

    fn is_applying(&self) -> bool {
        matches!(self.shared.state.condition(), Condition::CatchingUp | Condition::Current)
    }

    /// Whether the state is exactly the group's at [`applied`](Self::applied).
    pub(super) fn can_snapshot(&self) -> bool {
        self.phase == Phase::Founded && self.is_applying() && !self.is_in_entry
    }

    /// Nominates the state that the user gave us, and returns it as a founder's first snapshot.
    pub(super) fn nominate(&mut self) -> io::Result<Snapshot<SnapshotData>> {
        // Like any snapshot, this one gets a thread of its own for its temporary copies.
        let encoded = with_large_stack(|| encode(&*self.shared.state.inspect()))?;
        let data = SnapshotData::from_state(encoded.map_err(|error| {
            io::Error::new(ErrorKind::InvalidInput, format!("the state cannot be stored: {error}"))
        })?);
        self.nomination = Some(self.nomination_for(data.take_state()));
        Ok(Snapshot { last_included_index: 0, last_included_term: 0, data })
    }

    /// If this applies a command, returns the stream that it came from and its outcome.
    pub(super) fn apply(&mut self, transition: &Transition) -> Option<(StreamID, S::Outcome)> {
        self.is_in_entry = true;
        match self.phase.advance(transition) {
            Effect::Initialize(encoded) => {
                self.adopt(encoded);
                self.nomination = None;
                None
            }
            Effect::Apply { stream, command } if self.is_applying() => {
                let command = self.decode_or_become_outdated(command)?;
                let outcome = self.modify(|state| state.apply(command))?;
                Some((stream, outcome))
            }
            Effect::Apply { .. } | Effect::Nothing => None,
        }
    }

    pub(super) fn finish_entry(&mut self, id: LogId) {
        self.applied = id;
        self.is_in_entry = false;
        let has_caught_up = self.phase == Phase::Founded && id >= self.last_at_start;
        if has_caught_up && self.shared.state.condition() == Condition::CatchingUp {
            self.shared.state.set_condition(Condition::Current);
        }
    }

    pub(super) fn restore(&mut self, snapshot: &Snapshot<SnapshotData>) {
        let encoded = snapshot.data.take_state();
        self.load(&encoded);
        self.phase = Phase::at(snapshot);
        self.nomination = match self.phase {
            Phase::Founded => None,
            Phase::Founding => Some(self.nomination_for(encoded)),
        };
        self.finish_entry(snapshot.last());
    }

    /// Replaces our nomination, if we still have one, with a state that a leader has appended.
    pub(super) fn adopt(&mut self, encoded: &Bytes) {
        let Some(own) = self.nomination().filter(|own| own.encoded != encoded) else { return };
        self.load(encoded);
        let adopted = self.nomination_for(encoded.clone());
        if adopted.digest != own.digest {
            self.shared.replica.logger.warn(
                "was given another initial state than most founders, and has taken theirs: check \
                 that the group has the data that you expect",
            );
        }
        self.nomination = Some(adopted);
    }

    /// `encoded` is our state, or one that we have just failed to load. In that case, its bytes are
    /// all that we can compare.
    fn nomination_for(&self, encoded: Bytes) -> Nomination {
        let state = self.shared.state.inspect();
        let digest = if self.is_applying() { Digest::of(&*state) } else { Digest::of(&encoded) };
        Nomination { encoded, digest }
    }

    /// Replaces the state. If we can read the new one, we are no longer outdated.
    fn load(&self, encoded: &Bytes) {
        let has_it_already = self.nomination().is_some_and(|own| own.encoded == encoded);
        if has_it_already {
            return;
        }
        let Some(new) = self.decode_or_become_outdated(encoded) else { return };
        // Dropping a large state takes a while, so we don't do it under the lock.
        let _old = self.modify(|state| replace(state, new));
        if let Condition::Outdated(_) = self.shared.state.condition() {
            self.shared.state.set_condition(Condition::CatchingUp);
        }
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
