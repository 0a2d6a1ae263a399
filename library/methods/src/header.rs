//! The part of the replicated state that is ours rather than the user's, apart from the idempotency
//! keys.

use crate::context::{Context, Randomness, Seed};
use crate::service::Service;
use fnv::FnvHasher;
use little_raft_cluster::feed::Origin;
use little_raft_cluster::store::outdated;
use little_raft_cluster::{StoreResult, Term};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::sync::Arc;

/// The newest version of the *rules* that this release supports. The rules say how a node applies
/// commands, so a cluster only switches once all members support them, as `upgrade.rs` explains.
///
/// 1. The rules of 0.3.
/// 2. Random numbers come from a seed in the log. A method that panics changes nothing. A migration
///    must not leave an index that SQLite gets wrong.
/// 3. SQLite numbers and marks the events of its feeds, limits the sizes in a write, and refuses
///    more of the SQL that would corrupt an index.
pub(crate) const RULES: u32 = 3;

/// A header is cheap to clone. All times are in microseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The cluster time.
    pub(crate) time: u64,
    /// How often an operator has set the cluster time back.
    pub(crate) era: u64,
    /// The total amount by which operators have set the cluster time back.
    pub(crate) set_back_by: u64,
    /// The term of the latest stamp, unless its leader did not know the time.
    pub(crate) stamped_in: Option<Term>,
    /// What `term()` returns, which is the term of the latest command.
    pub(crate) term: Term,
    /// The checksum of the backup that this group was restored from, or 0. Initial members have to
    /// notice if their backups differ, even if only in the idempotency keys.
    pub(crate) checksum_of_backup: u32,
    /// The timers that are overdue, by their names.
    pub(crate) timer_failures: Arc<BTreeMap<String, TimerFailure>>,
    /// The cluster version, which says what the data means.
    pub(crate) version: u32,
    /// The checksum of the [`Program`] that was last enabled, even if it was enabled before a
    /// restore.
    pub(crate) checksum: Option<u32>,
    /// The program that all members last had in common. In a new or restored group it is `None`,
    /// and nobody may see the data, because the data may still need a migration.
    pub(crate) enabled: Option<Arc<Program>>,
    /// How many steps of an upgrade have been applied. Each step carries the count that its
    /// proposer saw, so a step that arrives late or twice does nothing.
    pub(crate) steps: u64,
    /// While this is set, the state is *frozen*: no calls or timers run.
    pub(crate) trial: Option<Trial>,
    /// Why the latest migration failed. We don't try again until an operator asks us to.
    pub(crate) migration_error: Option<String>,
    /// The version of the [rules](RULES) that is in force. Serde skips `rules` and `seed`, because
    /// `records.rs` stores them separately.
    #[serde(skip)]
    pub(crate) rules: u32,
    /// The latest seed in the log, or `None` under version 1 of the rules.
    #[serde(skip)]
    pub(crate) seed: Option<Seed>,
}

/// What a release of the user's program can do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Program {
    pub(crate) version: u32,
    /// A checksum of all migrations up to `version`, if the migrations are data, such as SQL.
    pub(crate) checksum: Option<u32>,
    pub(crate) commands: BTreeSet<String>,
    pub(crate) queries: BTreeSet<String>,
    pub(crate) timers: BTreeSet<String>,
}

/// A migration that is waiting for the result of its trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trial {
    /// The incarnation of the service store that runs the trial.
    pub(crate) runner: u64,
    /// What the migration sees, both in the trial and in the real run.
    pub(crate) time: u64,
    pub(crate) term: Term,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimerFailure {
    pub(crate) since: u64,
    pub(crate) retry_at: u64,
    pub(crate) error: String,
}

impl Header {
    pub(crate) fn new(version: u32) -> Header {
        Header {
            time: 0,
            era: 0,
            set_back_by: 0,
            stamped_in: None,
            term: 0,
            checksum_of_backup: 0,
            timer_failures: Arc::default(),
            version,
            checksum: None,
            enabled: None,
            steps: 0,
            trial: None,
            migration_error: None,
            rules: 1,
            seed: None,
        }
    }

    /// Given the header in a backup, returns the header for a group that is bootstrapped from that
    /// backup. The new group's nodes may run another release, so its first leader decides again
    /// which methods can be called.
    pub(crate) fn restored(&self, checksum_of_backup: u32) -> Header {
        Header {
            time: self.time,
            set_back_by: self.set_back_by,
            checksum_of_backup,
            checksum: self.checksum,
            ..Header::new(self.version)
        }
    }

    /// What nodes compare beside the user's data. The rest of the header only depends on the log.
    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = FnvHasher::default();
        hasher.write(&encode(&(self.version, self.checksum_of_backup)));
        hasher.finish()
    }

    /// The time by which idempotency keys expire. A reset does not set it back, so the keys keep
    /// their remaining lifetime.
    pub(crate) fn monotonic_time(&self) -> u64 {
        self.time.saturating_add(self.set_back_by)
    }

    /// Fails if a timer is enabled that `S` does not have.
    pub(crate) fn check_timers<S: Service>(&self) -> StoreResult<()> {
        self.enabled.as_deref().map_or(Ok(()), Program::check_timers::<S>)
    }

    /// The context of code that runs on every node.
    pub(crate) fn context(&self) -> Context {
        let randomness = self.seed.map_or(Randomness::Unseeded, Randomness::FromLog);
        let Header { time, term, version, .. } = *self;
        Context { time, term, version, randomness, origin: Origin::current() }
    }

    /// Like [`context`](Self::context), but also advances the seed. This call's result goes to a
    /// client, so the next call must draw different random numbers.
    pub(crate) fn context_of_call(&mut self) -> Context {
        let context = self.context();
        if let Some(seed) = &mut self.seed {
            seed.calls = seed.calls.wrapping_add(1);
        }
        context
    }

    /// The context of code that only runs on this node.
    pub(crate) fn local_context(&self) -> Context {
        Context { randomness: Randomness::Local, ..self.context() }
    }

    /// The program whose methods and timers may run at the moment.
    pub(crate) fn running(&self) -> Option<&Program> {
        if self.trial.is_some() { None } else { self.enabled.as_deref() }
    }

    /// Fails if `S` does not know the data's version, or has different migrations up to that
    /// version.
    pub(crate) fn check_usable<S: Service>(&self) -> StoreResult<()> {
        check_version::<S>(self.version, self.checksum)
    }
}

impl Program {
    /// Fails if this program has a timer that `S` lacks. Timers are not in the log, so `S` would
    /// skip the timer without noticing.
    pub(crate) fn check_timers<S: Service>(&self) -> StoreResult<()> {
        let Some(timer) = self.timers.iter().find(|it| !S::TIMERS.contains(&it.as_str())) else {
            return Ok(());
        };
        Err(outdated(format!(
            "the timer `{timer}` is enabled, but this release does not have it. To delete a timer, \
             first roll out a release that marks it as `retired`"
        )))
    }

    pub(crate) fn of<S: Service>() -> Program {
        let timers = S::TIMERS.iter().filter(|timer| !S::RETIRED_TIMERS.contains(timer));
        Program {
            version: S::VERSION,
            checksum: S::migration_checksums().pop(),
            commands: S::COMMANDS.iter().map(ToString::to_string).collect(),
            timers: timers.map(ToString::to_string).collect(),
            queries: S::QUERIES.iter().map(ToString::to_string).collect(),
        }
    }
}

/// Fails unless `S` has this version, with migrations that have this checksum.
pub(crate) fn check_version<S: Service>(version: u32, checksum: Option<u32>) -> StoreResult<()> {
    if version > S::VERSION {
        let own = S::VERSION;
        return Err(outdated(format!(
            "the cluster version is {version}, but this release only has version {own}"
        )));
    }
    let own = S::migration_checksums().get(version.saturating_sub(1) as usize).copied();
    if checksum.is_some() && checksum != own {
        return Err(outdated(format!(
            "this release's migrations up to version {version} differ from those that the cluster \
             has run. Put a change into a new migration"
        )));
    }
    Ok(())
}

/// Encodes a type of our own.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    // Measuring the value first is cheaper than letting the buffer grow.
    let size = postcard::serialized_size(value);
    let encoded =
        size.and_then(|size| postcard::serialize_with_flavor(value, Vec::with_capacity(size)));
    encoded.expect("our types only use what postcard supports")
}
