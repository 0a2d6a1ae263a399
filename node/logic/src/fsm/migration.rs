//! Runs the user's migration, either for real or as a trial. The leader does a trial before it lets
//! the cluster migrate, because no node could get past a log entry whose migration fails. See
//! `server/members/upgrade.rs`.

use crate::fsm::context::{at_version, migrating_to, take_failure};
use crate::fsm::service::Service;
use little_raft::Term;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The latest attempt to migrate, unless it succeeded. This is part of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// The ID of the operator's request, or `None` if the leader started the attempt by itself.
    pub(crate) request: Option<u64>,
    /// The term of the leader that began it.
    pub(crate) term: Term,
    /// The cluster time that the migration sees, both in the trial and in the real run.
    pub(crate) time: u64,
    /// What to enable if the trial succeeds.
    pub(crate) capabilities: BTreeSet<String>,
    /// Why it was aborted. While this is `None`, the trial is pending and the state is frozen.
    pub(crate) error: Option<String>,
}

/// Migrates a state to each of these versions in turn.
///
/// # Errors
/// A description of what went wrong, for the operator. The state may be left half migrated.
pub fn migrate<S: Service>(state: &mut S, versions: RangeInclusive<u32>) -> Result<(), String> {
    let Some(step) = S::MIGRATE else { return Ok(()) };
    let target = *versions.end();
    for version in versions {
        let run = || migrating_to(target, || at_version(version, || step(state, version)));
        let result = catch_unwind(AssertUnwindSafe(run));
        let error = match (take_failure(), result) {
            (Some(failure), _) => failure,
            (None, Ok(Ok(()))) => continue,
            (None, Ok(Err(error))) => error.to_string(),
            (None, Err(panic)) => {
                let owned = panic.downcast_ref::<String>().map(String::as_str);
                let message = owned.or_else(|| panic.downcast_ref().copied());
                format!("it panicked: {}", message.unwrap_or("see the log"))
            }
        };
        return Err(format!("the migration to version {version} failed: {error}"));
    }
    Ok(())
}

/// Finds out whether [`migrate`] would succeed, and leaves the state as it was. A durable state
/// must have just had a checkpoint.
///
/// # Errors
/// The inner result is the verdict. An outer error means that the trial could not be undone, so the
/// state must not be used any more.
pub fn migrate_on_trial<S: Service>(
    state: &mut S, versions: RangeInclusive<u32>,
) -> io::Result<Result<(), String>> {
    let cannot_try = |error| format!("the migration cannot be tried: {error}");
    let Some(roll_back) = S::KIND.roll_back else {
        let copy = (S::KIND.view)(state).map_err(cannot_try);
        return Ok(copy.and_then(|mut copy| migrate(&mut copy, versions)));
    };
    // `Durable::roll_back` is optional, so call it once while there is nothing to undo. If we only
    // found out after the trial that it is missing, the node would have to stop.
    if let Err(error) = roll_back(state) {
        return Ok(Err(cannot_try(error)));
    }
    let verdict = migrate(state, versions);
    roll_back(state)?;
    Ok(verdict)
}
