//! Applies the log to the user's state, and keeps track of that state's [`Condition`].

use super::shared::Shared;
use super::state_lock::Condition;
use crate::entries::{StreamID, Transition};
use crate::error::Error;
use crate::founding::{Digest, Effect, Founding, Nomination, is_nomination};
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
    pub(super) founding: Founding,
}

impl<S: State> Machine<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, last_at_start: LogId) -> Machine<S> {
        Machine {
            shared,
            applied: LogId::default(),
            is_in_entry: false,
            last_at_start,
            founding: Founding::default(),
        }
    }

    pub(super) fn applied(&self) -> LogId {
        self.applied
    }

    fn is_applying(&self) -> bool {
        matches!(self.shared.state.condition(), Condition::CatchingUp | Condition::Current)
    }

    /// Whether the state is exactly the group's at [`applied`](Self::applied).
    pub(super) fn can_snapshot(&self) -> bool {
        self.founding.is_founded() && self.is_applying() && !self.is_in_entry
    }

    /// Nominates the state that the user gave us, and returns it as a founder's first snapshot.
    pub(super) fn nominate(&mut self) -> io::Result<Snapshot<SnapshotData>> {
        // This runs on a short-lived thread, so that the allocator can release its temporary
        // copies.
        let encoded = with_large_stack(|| encode(&*self.shared.state.inspect()))?;
        let data = SnapshotData::from_state(encoded.map_err(|error| {
            io::Error::new(ErrorKind::InvalidInput, format!("the state cannot be stored: {error}"))
        })?);
        // The snapshot has no file yet, so its bytes stay in memory for `restore`.
        self.nominate_loaded(data.state_to_load());
        Ok(Snapshot { last_included_index: 0, last_included_term: 0, data })
    }

    /// If this applies a command, returns the stream that it came from and its outcome.
    pub(super) fn apply(&mut self, transition: &Transition) -> Option<(StreamID, S::Outcome)> {
        self.is_in_entry = true;
        match self.founding.advance(transition) {
            Effect::Initialize { winner, nomination } => {
                self.initialize(winner, nomination);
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
        let has_caught_up = self.founding.is_founded() && id >= self.last_at_start;
        if has_caught_up && self.shared.state.condition() == Condition::CatchingUp {
            self.shared.state.set_condition(Condition::Current);
        }
    }

    pub(super) fn restore(&mut self, snapshot: &Snapshot<SnapshotData>) {
        let encoded = snapshot.data.state_to_load();
        if !is_nomination(snapshot) {
            self.load(&encoded);
            self.founding = Founding::FOUNDED;
        } else if self.founding.has_nomination() {
            // The core is handing back the snapshot from `nominate`, so we have that state already.
        } else {
            // This is our own nomination after a restart, or the leader's if we are joining.
            self.load(&encoded);
            self.nominate_loaded(encoded);
        }
        self.finish_entry(snapshot.last());
    }

    /// `encoded` is our state, or one that we have just failed to load. In that case, its bytes are
    /// all that we can compare.
    fn nominate_loaded(&mut self, encoded: Bytes) {
        let digest = if self.is_applying() { self.digest() } else { Digest::of(&encoded) };
        self.founding.nominate(Nomination { encoded, digest });
    }

    fn digest(&self) -> Digest {
        Digest::of(&*self.shared.state.inspect())
    }

    /// Replaces our state, which is still our nomination, with the winner.
    fn initialize(&self, winner: &Bytes, nomination: Option<Nomination>) {
        if nomination.as_ref().is_some_and(|own| own.encoded == winner) {
            return;
        }
        self.load(winner);
        if self.is_applying() && nomination.is_some_and(|own| own.digest != self.digest()) {
            self.shared.replica.logger.warn(
                "was given another initial state than most founders, and has taken theirs: check \
                 that the group has the data that you expect",
            );
        }
    }

    /// Replaces the state. If we can read the new one, we are no longer outdated. If not, we are,
    /// so `is_applying` tells afterwards whether it worked.
    fn load(&self, encoded: &Bytes) {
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
