//! Runs the user's migration, either for real or as a trial. `upgrade.rs` explains why we need
//! both.

use crate::context::{at_version, describe_panic, migrating_to, take_failure};
use crate::service::Service;
use crate::state::Kind;
use little_raft_cluster::StoreResult;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The error says why a migration has failed.
pub(crate) type MigrationResult = Result<(), String>;

/// Migrates a state to each of these versions in turn.
///
/// # Errors
/// A description of what went wrong, for the operator. The state may be left half migrated.
pub(crate) fn migrate<S: Service>(state: &mut S, versions: RangeInclusive<u32>) -> MigrationResult {
    let Some(step) = S::MIGRATE else { return Ok(()) };
    let target = *versions.end();
    for version in versions {
        let run = || migrating_to(target, || at_version(version, || step(state, version)));
        let result = catch_unwind(AssertUnwindSafe(run));
        let error = match (take_failure(), result) {
            (Some(failure), _) => failure,
            (None, Ok(Ok(()))) => continue,
            (None, Ok(Err(error))) => error.to_string(),
            (None, Err(panic)) => describe_panic(&*panic),
        };
        return Err(format!("the migration to version {version} failed: {error}"));
    }
    Ok(())
}

/// Finds out whether [`migrate`] would succeed, and leaves the state as it was. A durable state
/// must have just had a checkpoint.
///
/// # Errors
/// If the trial could not be undone, so that the state must not be used any more.
pub(crate) fn migrate_on_trial<S: Service>(
    state: &mut S, versions: RangeInclusive<u32>,
) -> StoreResult<MigrationResult> {
    let cannot_try = |error| format!("the migration cannot be tried: {error}");
    if !S::Kind::IS_DURABLE {
        let copy = S::Kind::view(state).map_err(cannot_try);
        return Ok(copy.and_then(|mut copy| migrate(&mut copy, versions)));
    }
    let result = migrate(state, versions);
    S::Kind::roll_back(state)?;
    Ok(result)
}
