//! Runs the user's migration, either for real or as a trial. `upgrade.rs` explains why we need
//! both.

use crate::context::{at_version, describe_panic, migrating_to, take_failure};
use crate::frozen::Frozen;
use crate::service::Service;
use crate::state::Kind;
use little_raft_cluster::StoreResult;
use std::io;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The error says why a migration has failed.
pub(crate) type MigrationResult = Result<(), String>;

/// Migrates a state to each of these versions in turn.
///
/// # Errors
/// A description of what went wrong, for the operator. The state may be left half migrated.
pub(crate) fn migrate<S: Service>(state: &mut S, versions: RangeInclusive<u32>) -> MigrationResult {
    migrate_and_blame(state, versions).map_err(|failure| failure.text)
}

pub(crate) struct MigrationFailure {
    pub(crate) text: String,
    /// The kind of error, if the machine is to blame rather than the data.
    pub(crate) of_machine: Option<io::ErrorKind>,
}

/// Like [`migrate`], but also says whether the machine has failed. A migration reports such a
/// failure with an `io::Error`, or with [`or_stop`](crate::OrStop::or_stop).
pub(crate) fn migrate_and_blame<S: Service>(
    state: &mut S, versions: RangeInclusive<u32>,
) -> Result<(), MigrationFailure> {
    let Some(step) = S::MIGRATE else { return Ok(()) };
    let target = *versions.end();
    for version in versions {
        let run = || migrating_to(target, || at_version(version, || step(state, version)));
        let result = catch_unwind(AssertUnwindSafe(run));
        let (error, of_machine) = match (take_failure(), result) {
            (Some(failure), _) => (failure, Some(io::ErrorKind::Other)),
            (None, Ok(Ok(()))) => continue,
            (None, Ok(Err(error))) => {
                let kind = error.downcast_ref().map(io::Error::kind);
                (error.to_string(), kind.filter(|kind| !is_about_data(*kind)))
            }
            (None, Err(panic)) => (describe_panic(&*panic), None),
        };
        let text = format!("the migration to version {version} failed: {error}");
        return Err(MigrationFailure { text, of_machine });
    }
    Ok(())
}

/// A migration also gets an `io::Error` when it parses bytes that are in its state.
fn is_about_data(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    matches!(kind, InvalidData | InvalidInput | UnexpectedEof)
}

/// Finds out whether [`migrate`] would succeed, and leaves the state as it was. A durable state
/// must have just had a checkpoint.
///
/// # Errors
/// If the trial could not be undone, so that the state must not be used any more.
pub(crate) fn migrate_on_trial<S: Service>(
    state: &mut S, versions: RangeInclusive<u32>,
) -> StoreResult<MigrationResult> {
    let mut before = Frozen::empty();
    S::Kind::freeze(state, &mut before);
    let result = migrate(state, versions);
    if S::Kind::IS_DURABLE {
        S::Kind::roll_back(state)?;
    } else if !S::Kind::thaw(&mut before, state, S::UNCHECKED_FIELDS) {
        let text = "the trial of a migration cannot be undone, because clones of the state share \
                    data, and the state cannot be loaded. Nothing is lost: restart this node";
        return Err(text.into());
    }
    Ok(result)
}
