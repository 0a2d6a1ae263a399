//! A [`StateMachine`] for a plain value.

use crate::Command;
use little_raft::{Snapshot, StateMachine, TransitionState};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;
use std::ops::Deref;

/// A value that is changed by commands. [`Plain`] turns it into a [`StateMachine`] whose snapshots
/// are clones of the value. See the crate's front page for an example.
pub trait State: Clone + Send + 'static {
    /// The commands that change the value. A [`Handle`](crate::Handle) serializes each command and
    /// reads it back before proposing it.
    type Command: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static;

    /// What [`Handle::submit`](crate::Handle::submit) returns to the caller.
    type Outcome: Send + 'static;

    /// Applies a committed command. This must be deterministic. It must not panic either, because
    /// the command is in the log, so it would panic again at every replica and after every restart.
    /// To refuse a command, return an error as its outcome.
    fn apply(&mut self, command: Self::Command) -> Self::Outcome;
}

/// Wraps a [`State`] to make it a [`StateMachine`]. Dereferences to the state.
///
/// See [`Handle`](crate::Handle) for an example.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plain<S>(pub S);

impl<S: State> StateMachine<Command<S::Command, S::Outcome>, S> for Plain<S> {
    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}

    fn apply_transition(&mut self, transition: Command<S::Command, S::Outcome>) {
        let Plain(state) = self;
        transition.apply(|command| state.apply(command));
    }

    fn get_pending_transitions(&mut self) -> Vec<Command<S::Command, S::Outcome>> {
        Vec::new()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<S> {
        let data = S::clone(self);
        Snapshot { last_included_index: last_index, last_included_term: last_term, data }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<S>) {
        *self = Plain(snapshot.data);
    }
}

impl<S> Deref for Plain<S> {
    type Target = S;

    fn deref(&self) -> &S {
        let Plain(state) = self;
        state
    }
}
