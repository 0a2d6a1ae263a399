//! How a check reports a failure, and the names of the invariants that it can cite.

use std::any::Any;
use std::fmt;

/// A term has at most one leader, and that leader has the durable votes of a quorum (§5.2).
pub const ELECTION_SAFETY: &str = "Election Safety";
/// A leader never removes or replaces entries of its own log (§5.3).
pub const LEADER_APPEND_ONLY: &str = "Leader Append-Only";
/// An index and a term identify one entry, and all entries before it (§5.3).
pub const LOG_MATCHING: &str = "Log Matching";
/// A leader has all entries that were committed in earlier terms (§5.4).
pub const LEADER_COMPLETENESS: &str = "Leader Completeness";
/// All replicas commit and apply the same entries, in order and each once, and reach the same
/// states (§5.4.3).
pub const STATE_MACHINE_SAFETY: &str = "State Machine Safety";
/// The durable term never decreases, and a replica votes at most once in a term (§5.2).
pub const ONE_VOTE_PER_TERM: &str = "One Vote per Term";
/// Only a leader advances the commit index, and only to an entry of its own term that is durable on
/// a quorum (§5.4.2).
pub const COMMIT_RULE: &str = "Commit Rule";
/// A committed entry stays durable on a quorum, and no later leader removes it from any replica.
pub const DURABILITY: &str = "Durability";
/// A replica persists its term, vote and entries before it acknowledges or applies them.
pub const WRITE_AHEAD: &str = "Write-Ahead";
/// A peer's log is durable up to its leader's match index for it, which never decreases.
pub const MATCH_INDEX: &str = "Match Index";
/// The membership changes only on request, one change at a time, through a joint configuration, and
/// only to voters of which a quorum has caught up (§6).
pub const JOINT_CONSENSUS: &str = "Joint Consensus";
/// A replica uses the latest configuration in its log, committed or not (§6).
pub const LATEST_CONFIGURATION: &str = "Latest Configuration";
/// Snapshot, applied index, commit index and last index are in this order. The first three never
/// decrease while a replica runs, and the log has no gaps.
pub const INDEX_ORDER: &str = "Index Order";
/// A proposal has one outcome and is committed at most once. A rejected one is never committed.
pub const PROPOSAL_OUTCOMES: &str = "Proposal Outcomes";
/// A read sees everything that was committed before it began (thesis §6.4).
pub const NO_STALE_READS: &str = "No Stale Reads";

/// An invariant that does not hold, and the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant.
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

pub(crate) fn violation<V>(invariant: &'static str, detail: String) -> Result<V, Violation> {
    Err(Violation { invariant, detail })
}

/// The text of a caught panic, which is empty if it has none.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    literal.or(formatted).unwrap_or_default().into()
}
