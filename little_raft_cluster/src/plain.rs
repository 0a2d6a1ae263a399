//! A [`StateMachine`] for a plain value.

use little_raft::{Snapshot, StateMachine, StateMachineTransition, TransitionState};
use std::fmt::Debug;
use std::ops::Deref;

/// A value that commands change. [`Plain`] makes a [`StateMachine`] of it, whose snapshots are
/// clones of the value.
pub trait State: Clone + Send + 'static {
    /// What changes the value.
    type Command: Clone + Debug + Send + Sync + 'static;

    /// Applies a committed command. It must be deterministic, and must not panic: the command is in
    /// the log, so it would do that again at every replica, and after every restart.
    fn apply(&mut self, command: Self::Command);
}

/// The state machine of a [`State`]. It dereferences to the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plain<S>(pub S);

/// The transition of a [`Plain`] state machine: a command with a random id. The default is the
/// no-op.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "tcp", derive(serde::Serialize, serde::Deserialize))]
pub struct Command<C> {
    id: u64,
    command: Option<C>,
}

impl<C> Default for Command<C> {
    fn default() -> Self {
        Command { id: 0, command: None }
    }
}

impl<C> From<C> for Command<C> {
    fn from(command: C) -> Self {
        Command { id: rand::random_range(1..=u64::MAX), command: Some(command) }
    }
}

impl<C: Clone + Debug> StateMachineTransition for Command<C> {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

impl<S: State> StateMachine<Command<S::Command>, S> for Plain<S> {
    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}

    fn apply_transition(&mut self, transition: Command<S::Command>) {
        let Plain(state) = self;
        if let Some(command) = transition.command {
            state.apply(command);
        }
    }

    fn get_pending_transitions(&mut self) -> Vec<Command<S::Command>> {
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
