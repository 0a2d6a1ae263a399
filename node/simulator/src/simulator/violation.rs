//! What a run returns when one of the node's guarantees does not hold.

use std::fmt;

/// An invariant that does not hold, and the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant, as the table in [`simulator`](super) has it.
    pub invariant: &'static str,
    /// What happened.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\": {}", self.invariant, self.detail)
    }
}

impl std::error::Error for Violation {}

pub(super) fn violation<V>(invariant: &'static str, detail: String) -> Result<V, Violation> {
    Err(Violation { invariant, detail })
}
