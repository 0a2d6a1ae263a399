//! The transitions that the tests replicate.

use little_raft::StateMachineTransition;
use serde::{Deserialize, Serialize};

/// The id of every no-op.
pub(crate) const NOOP: usize = 0;

/// A transition that appends a number to the state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Write(pub(crate) usize);

impl StateMachineTransition for Write {
    type TransitionID = usize;

    fn get_id(&self) -> usize {
        self.0
    }
}
