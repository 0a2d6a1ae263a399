//! A ready-made transition, which carries its outcome back to the caller.

use little_raft::StateMachineTransition;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Debug};
use std::sync::{Arc, Weak};

/// Where the outcome of a command is left for the caller.
pub(crate) type OutcomeSlot<O> = Mutex<Option<O>>;

/// A transition that wraps a command `C` with an outcome `O`. If you use it as the transition type
/// of your [`StateMachine`](little_raft::StateMachine), you don't have to come up with IDs or a
/// no-op, and [`Handle::submit`](crate::Handle::submit) returns the outcome to the caller.
/// `Command::default()` is the no-op.
///
/// ```
/// use little_raft::{StateMachine, TransitionState};
/// use little_raft_cluster::{Command, Config, TestCluster};
///
/// #[derive(Default)]
/// struct Stack(Vec<String>);
///
/// /// Pushes a text, and returns how many there are.
/// type Push = Command<String, usize>;
///
/// impl StateMachine<Push> for Stack {
///     fn apply_transition(&mut self, push: Push) {
///         push.apply(|text| {
///             self.0.push(text);
///             self.0.len()
///         });
///     }
///
///     // A `Handle` takes care of these two.
///     fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}
///     fn get_pending_transitions(&mut self) -> Vec<Push> { Vec::new() }
/// }
///
/// let cluster = TestCluster::start(Config::new(1..=3, 0), |_| Stack::default(), Push::default());
/// assert_eq!(cluster.submit("apple".to_string())?, 1);
/// # Ok::<(), little_raft_cluster::Error>(())
/// ```
#[derive(Serialize, Deserialize)]
pub struct Command<C, O = ()> {
    id: u64,
    /// `None` in the no-op.
    command: Option<C>,
    /// Only set in the process that submitted the command. The reference is weak so that the log
    /// does not keep outcomes alive that nobody is waiting for.
    #[serde(skip, default = "Weak::new")]
    outcome: Weak<OutcomeSlot<O>>,
}

impl<C, O> Command<C, O> {
    pub(crate) fn with_slot(command: C, slot: &Arc<OutcomeSlot<O>>) -> Self {
        Command { outcome: Arc::downgrade(slot), ..Command::from(command) }
    }

    /// Calls `apply` with the command, unless this is the no-op. If somebody is waiting for the
    /// command, they get the value that `apply` returns.
    pub fn apply(self, apply: impl FnOnce(C) -> O) {
        let Some(command) = self.command else { return };
        let outcome = apply(command);
        if let Some(slot) = self.outcome.upgrade() {
            *slot.lock() = Some(outcome);
        }
    }
}

impl<C, O> Default for Command<C, O> {
    fn default() -> Self {
        Command { id: 0, command: None, outcome: Weak::new() }
    }
}

impl<C, O> From<C> for Command<C, O> {
    fn from(command: C) -> Self {
        let id = rand::random_range(1..=u64::MAX);
        Command { id, command: Some(command), outcome: Weak::new() }
    }
}

impl<C: Clone + Debug, O> StateMachineTransition for Command<C, O> {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

// We write `Clone` and `Debug` by hand, because deriving them would require `O` to have them too.
impl<C: Clone, O> Clone for Command<C, O> {
    fn clone(&self) -> Self {
        Command { id: self.id, command: self.command.clone(), outcome: self.outcome.clone() }
    }
}

impl<C: Debug, O> Debug for Command<C, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Command").field("id", &self.id).field("command", &self.command).finish()
    }
}
