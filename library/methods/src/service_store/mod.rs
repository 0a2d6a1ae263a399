//! The [`Store`] that runs the user's methods.
//!
//! Every command must have the same outcome on every node, so the store takes even the time from
//! the log. A call has to get through these steps:
//!
//! 1. The state must not be new or frozen, and the leader must have known the time. Otherwise the
//!    caller tries again.
//! 2. If the call has an idempotency key, the key must be new. Otherwise we return the first
//!    result.
//! 3. The call's method must be enabled, which means that every member has had it.
//!
//! A panic counts as a result, because it happens on every node, and its changes are rolled back.
//! An error that only concerns this node, such as a full disk or a release that is too old, must
//! not become a result, so we give it to the library instead.

#[cfg(test)]
mod tests;

use crate::command::{Action, Command, Outcome, Stamp, Step};
use crate::console::Console;
use crate::context::{Context, as_query, describe_panic, failed_in, new_seed};
use crate::error::CallError;
use crate::header::{Header, Program, RULES, Trial, check_version};
use crate::keys::{Ending, Key};
use crate::migration::{MigrationFailure, migrate_and_blame, migrate_on_trial};
use crate::records::{NOT_OURS, Own};
use crate::service::{NoResult, Reply, Service};
use crate::shared::{Shared, Summary};
use crate::state::{Kind, Shrinking};
use crate::state_dir::StateDir;
use crate::timers::Timers;
use crate::undo::{Call, Undo};
use little_raft_cluster::store::{Encoder, Scan, differs, outdated, without_loss_mark};
use little_raft_cluster::{Batch, Error, Position, SnapshotWriter, Store, StoreResult, Term};
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::fmt;
use std::io::{self, Read};
use std::mem::replace;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// How long a change may wait for a checkpoint while entries keep coming. That is about as much as
/// a restart has to apply again.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
/// Fewer changes than this are not worth checking the free disk space for. The value is arbitrary.
const MIN_EARLY_CHECKPOINT_BYTES: u64 = 1 << 20;
/// A dry run and the real run together stay below the time after which a store counts as stuck.
const MAX_DRY_RUN: Duration = Duration::from_secs(2);
/// If an idle node is warning that its keys take too much room, it appends a tick this many
/// microseconds after a key expires, so that the key gets deleted.
const EXPIRY_DELAY: u64 = 10_000_000;
pub(crate) const DEFAULT_MAX_KEY_BYTES: usize = 64 << 20;

/// A `#[replicated]` state as a [`Store`] of the library.
///
/// You only need this type for [`Replicated::start_with`](crate::Replicated::start_with), and for
/// the library's functions that work on a store, such as `backup::restore` and `recover`. On a
/// plain `Host` this store serves no calls, because nobody tells it the time there.
pub struct ServiceStore<S: Service> {
    /// A store must be `Sync`, but a connection to a database often is not.
    inner: Mutex<Inner<S>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) wall_clock: fn() -> SystemTime,
}

struct Inner<S> {
    state: S,
    /// `None` for a state in memory. This field must be dropped after `state`.
    state_dir: Option<StateDir>,
    own: Own,
    undo: Undo<S>,
    position: Option<Position>,
    /// Since when there have been changes that no checkpoint has.
    unsaved_since: Option<Instant>,
    /// When the next timer is due, in microseconds since 1970.
    next_timer: Option<u64>,
    /// For `changes` and `enables`, see [`Summary`].
    changes: u64,
    enables: u64,
    max_key_bytes: usize,
    shared: Arc<Shared>,
}

impl<S: Service> ServiceStore<S> {
    /// Opens a SQLite database in a directory that nothing else uses, and creates the directory if
    /// necessary. For a state in memory, this returns a new state, and ignores `dir`.
    ///
    /// # Errors
    /// If the directory is in use, the store cannot be opened, or a later release has written it.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<ServiceStore<S>> {
        let dir = dir.as_ref();
        let inner = Inner::open(dir).map_err(|error| {
            io::Error::other(format!("cannot open the state in {}: {error}", dir.display()))
        })?;
        let shared = inner.shared.clone();
        inner.publish();
        Ok(ServiceStore { inner: Mutex::new(inner), shared, wall_clock: system_clock })
    }

    /// While idempotency keys and their results take about this much memory, calls with new keys
    /// fail with [`CallError::NotDone`]. No key is ever forgotten early. The node warns once half
    /// of the limit is used. SQLite keeps its keys on disk, and has no such limit. Default: 64 MiB.
    #[must_use]
    pub fn with_max_key_bytes(mut self, bytes: usize) -> ServiceStore<S> {
        self.inner.get_mut().max_key_bytes = bytes;
        self.inner.get_mut().publish();
        self
    }

    /// Replaces this node's wall clock, so that you can test what happens when it is wrong.
    #[must_use]
    pub fn with_clock(self, wall_clock: fn() -> SystemTime) -> ServiceStore<S> {
        ServiceStore { wall_clock, ..self }
    }

    /// Sets the initial state of a new in-memory store.
    #[cfg(feature = "check")]
    pub(crate) fn with_state(mut self, state: S) -> ServiceStore<S> {
        self.inner.get_mut().state = state;
        self
    }

    /// Lets a read see the state. The state must not be used once [`Shared::failure`] is set.
    pub(crate) fn show<R>(&self, look: impl FnOnce(&S, &Header) -> R) -> R {
        let inner = self.inner.lock();
        look(&inner.state, &inner.own.header)
    }

    /// Runs code of ours on the state, unless the state may still need a migration.
    pub(crate) fn read_if_enabled<R>(&self, read: impl FnOnce(&S) -> R) -> Result<R, Error> {
        self.show(|state, header| {
            check_not_failed(&self.shared).map_err(|_| Error::Stopped)?;
            header.enabled.as_ref().ok_or(Error::NotCurrent)?;
            match header.local_context().run(|| read(state)) {
                Ok(result) => Ok(result.unwrap_or_else(|panic| resume_unwind(panic))),
                Err(failure) => {
                    let _ = self.shared.failure.set(failed_in("follow", failure).to_string());
                    Err(Error::Stopped)
                }
            }
        })
    }

    /// Not part of the public API. Shows the state to the simulator, unless nobody may see it yet.
    #[doc(hidden)]
    pub fn inspect(&self, look: impl FnOnce(&S)) {
        self.show(|state, header| {
            if header.enabled.is_some() {
                let _ = header.local_context().run(|| look(state));
            }
        });
    }

    /// Fails unless an operator's statement succeeds in time. This node's writes wait meanwhile.
    pub(crate) fn dry_run(&self, console: &Console<S>, statement: &str) -> Result<(), CallError> {
        let Inner { state, own, .. } = &mut *self.inner.lock();
        check_not_failed(&self.shared).map_err(|_| Error::Stopped)?;
        if own.header.trial.is_some() {
            return Err(CallError::NotDone("a migration is running: try again later".into()));
        }
        let deadline = system::now() + MAX_DRY_RUN;
        let is_late = move || system::now() > deadline;
        let run = || own.header.local_context().run(|| (console.dry_run)(state, statement));
        let (result, _) = as_query(is_late, run);
        let reason = match result {
            Err(failure) => {
                let _ = self.shared.failure.set(failed_in("sql", failure).to_string());
                return Err(Error::Stopped.into());
            }
            _ if is_late() => format!(
                "the statement would hold up all nodes for over {MAX_DRY_RUN:?}: check its \
                 conditions, or change fewer rows at a time"
            ),
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(error))) => error,
            Ok(Err(panic)) => describe_panic(&*panic),
        };
        Err(CallError::Invalid(reason))
    }

    /// Takes a view for a slow query.
    pub(crate) fn view(&self) -> StoreResult<(S, Header)> {
        let mut inner = self.inner.lock();
        self.save_for_reader(&mut inner)?;
        Ok((S::Kind::view(&inner.state, S::OPTIONS)?, inner.own.header.clone()))
    }

    /// Fills a new state from a file in the store's own format.
    pub(crate) fn adopt(&mut self, file: &Path) -> StoreResult<()> {
        let inner = self.inner.get_mut();
        inner.own.header = Header::new(S::Kind::adopt(&mut inner.state, file)?);
        Ok(())
    }

    /// Migrates to the program's version without a trial, and returns the previous version.
    pub(crate) fn migrate(&mut self) -> StoreResult<u32> {
        let inner = self.inner.get_mut();
        let before = inner.own.header.version;
        inner.own.header.seed = Some(new_seed());
        S::Kind::raise_rules(&mut inner.state, RULES)?;
        inner.migrate_to(S::VERSION)?.map_err(|failure| failure.text)?;
        Ok(before)
    }

    /// A view and a snapshot only see what a checkpoint has. The library keeps running if taking
    /// either of them fails, but a state whose checkpoint has failed is unusable, so we record the
    /// failure.
    fn save_for_reader(&self, inner: &mut Inner<S>) -> StoreResult<()> {
        check_not_failed(&self.shared)?;
        inner.checkpoint().inspect_err(|error| drop(self.shared.failure.set(error.to_string())))
    }

    pub(crate) fn execute(&mut self, command: Command, term: Term) -> StoreResult<Outcome> {
        check_not_failed(&self.shared)?;
        self.inner.get_mut().apply(command.action().map_err(outdated)?, term)
    }

    fn commit(&mut self, position: Position) -> StoreResult<()> {
        check_not_failed(&self.shared)?;
        let inner = self.inner.get_mut();
        inner.position = S::Kind::IS_DURABLE.then_some(position);
        let unsaved_since = *inner.unsaved_since.get_or_insert_with(system::now);
        let is_due = system::now() - unsaved_since >= CHECKPOINT_DELAY;
        if is_due || inner.own.keys.needs_checkpoint() || inner.is_short_of_space() {
            inner.checkpoint()?;
        }
        inner.publish();
        // A trial needs a checkpoint to return to, so it cannot run in the middle of a batch.
        inner.run_trial_if_due()
    }
}

pub(crate) fn system_clock() -> SystemTime {
    SystemTime::UNIX_EPOCH + system::unix_time()
}

fn check_not_failed(shared: &Shared) -> StoreResult<()> {
    shared.failure.get().map_or(Ok(()), |failure| Err(failure.clone().into()))
}

impl<S: Service> Store for ServiceStore<S> {
    type Command = Command;
    type Outcome = Outcome;

    const UNCHECKED_FIELDS: &[&str] = S::UNCHECKED_FIELDS;
    const IS_IN_MEMORY: bool = !S::Kind::IS_DURABLE;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|command, term| self.execute(command, term))?;
        self.commit(position)
    }

    fn sync(&mut self) -> StoreResult<()> {
        check_not_failed(&self.shared)?;
        let inner = self.inner.get_mut();
        inner.checkpoint()?;
        inner.publish();
        Ok(())
    }

    fn name_of(command: &Command) -> Option<&'static str> {
        match command.action().ok()? {
            Action::Call { method, .. } => S::COMMANDS.iter().copied().find(|name| *name == method),
            Action::Upgrade { .. } => Some("migrate"),
            Action::Statement(_) => Some("sql"),
            _ => None,
        }
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        let inner = self.inner.lock();
        inner.own.header.check_timers::<S>()?;
        Ok(inner.position)
    }

    fn files(&self) -> Vec<PathBuf> {
        S::Kind::files(&self.inner.lock().state)
    }

    fn snapshot_space(&self) -> Option<u64> {
        S::Kind::snapshot_space(&self.inner.lock().state)
    }

    fn maintain(&self) -> StoreResult<bool> {
        let mut inner = self.inner.lock();
        check_not_failed(&self.shared)?;
        inner.shrink().inspect_err(|error| drop(self.shared.failure.set(error.to_string())))
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        self.snapshot_with(Encoder::Buffered)
    }

    fn snapshot_with(&self, encoder: Encoder) -> StoreResult<SnapshotWriter> {
        let mut inner = self.inner.lock();
        self.save_for_reader(&mut inner)?;
        let own = inner.own.clone();
        let write_state = S::Kind::snapshot(&inner.state, S::OPTIONS, encoder)?;
        let writer = SnapshotWriter::new(move |to| {
            own.write(to)?;
            write_state(to)
        });
        let writer = writer.with_version(inner.own.header.version);
        Ok(writer.with_size_hint(S::Kind::size_hint(&inner.state)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let own = Own::read(from)?;
        own.header.check_timers::<S>()?;
        self.inner.get_mut().restore(own, from)
    }

    fn restore_backup(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut from = Checksummed { from, hasher: crc32fast::Hasher::new() };
        let inner = self.inner.get_mut();
        match Own::find(&mut from)? {
            Ok(own) => inner.restore(own, &mut from)?,
            Err(_) if S::Kind::IS_DURABLE => return Err(NOT_OURS.into()),
            // This is the backup of a plain `State`, which has the struct without our records.
            Err(mut bytes) => {
                from.read_to_end(&mut bytes)?;
                inner.restore(Own::new(), &mut without_loss_mark(&bytes))?;
            }
        }
        inner.own.header = inner.own.header.restored(from.hasher.finalize());
        Ok(())
    }

    /// We leave out the idempotency keys, because a release may word their results differently.
    fn scan(&self) -> StoreResult<Option<Scan>> {
        let mut inner = self.inner.lock();
        self.save_for_reader(&mut inner)?;
        S::Kind::scan(&inner.state, inner.own.header.digest(), S::OPTIONS).map(Some)
    }
}

impl<S: Service> Inner<S> {
    fn open(dir: &Path) -> StoreResult<Inner<S>> {
        let (state_dir, state) = StateDir::open_state::<S>(dir)?;
        let (own, position) = Own::from_records(&S::Kind::records(&state)?)?;
        own.header.check_usable::<S>()?;
        let shared = Arc::new(Shared::new(own.header.clone()));
        let mut inner = Inner {
            shared: shared.clone(),
            state,
            state_dir,
            own,
            undo: Undo::new(shared),
            position,
            // `Durable::open` may have created tables, and `adopt` may fill them.
            unsaved_since: Some(system::now()),
            next_timer: None,
            changes: 0,
            enables: 0,
            max_key_bytes: DEFAULT_MAX_KEY_BYTES,
        };
        inner.on_loaded()?;
        Ok(inner)
    }

    fn restore(&mut self, own: Own, from: &mut dyn Read) -> StoreResult<()> {
        own.header.check_usable::<S>()?;
        self.undo.reset();
        let records = || own.for_checkpoint(self.position);
        StateDir::load_state(self.state_dir.as_mut(), &mut self.state, from, records)?;
        self.own = own;
        self.on_loaded()
    }

    fn on_loaded(&mut self) -> StoreResult<()> {
        if let Some(table) = S::Kind::key_table(&self.state) {
            self.own.keys.attach(table)?;
        }
        self.changes += 1;
        // Only a command may change the header.
        let header = &mut self.own.header.clone();
        self.next_timer = Timers::new(&mut self.state, header, &mut self.undo).next_time()?;
        Ok(())
    }

    fn publish(&self) {
        let Own { header, keys } = &self.own;
        let usage = keys.usage(self.max_key_bytes);
        let expiry = if usage.is_half_full() { keys.first_expiry() } else { None };
        let expiry =
            expiry.map(|at| at.saturating_sub(header.set_back_by).saturating_add(EXPIRY_DELAY));
        *self.shared.summary.lock() = Summary {
            header: header.clone(),
            next_tick: self.next_timer.into_iter().chain(expiry).min(),
            keys: usage,
            changes: self.changes,
            enables: self.enables,
        };
        self.shared.announce();
    }

    /// Whether the changes since the last checkpoint may take a good part of the disk's free space.
    fn is_short_of_space(&self) -> bool {
        let bytes = S::Kind::unsaved_bytes(&self.state);
        let space = || system::files().space(S::Kind::files(&self.state).first()?);
        bytes >= MIN_EARLY_CHECKPOINT_BYTES && space().is_some_and(|space| bytes >= space.free / 4)
    }

    fn checkpoint(&mut self) -> StoreResult<()> {
        if self.unsaved_since.take().is_none() || !S::Kind::IS_DURABLE {
            return Ok(());
        }
        if let Some(table) = S::Kind::key_table(&self.state) {
            self.own.keys.move_to(table, self.own.header.monotonic_time())?;
        }
        S::Kind::checkpoint(&mut self.state, &self.own.for_checkpoint(self.position))
    }

    /// Takes one step of shrinking the state's files, and returns whether more steps may follow.
    fn shrink(&mut self) -> StoreResult<bool> {
        let shrinking = S::Kind::shrinking(&self.state)?;
        if shrinking == Shrinking::Due {
            self.checkpoint()?;
            S::Kind::shrink(&mut self.state)?;
        }
        Ok(shrinking != Shrinking::NotNeeded)
    }

    fn apply(&mut self, action: Action<'_>, term: Term) -> StoreResult<Outcome> {
        let header = &mut self.own.header;
        header.term = term;
        // We keep the seed during the trial of a migration, so that the real migration draws the
        // same random numbers as the trial did.
        if let Action::SeededStamp(_, seed) = action
            && header.trial.is_none()
        {
            header.seed = Some(seed);
        }
        if let Action::Stamp(stamp) | Action::SeededStamp(stamp, _) = action {
            let stamp = stamp.filter(|stamp| stamp.era == header.era);
            header.stamped_in = stamp.map(|_| term);
            header.time = header.time.max(stamp.map_or(0, |stamp| stamp.time));
            self.own.keys.forget_expired(header.monotonic_time());
        }
        // A leader that has only just started may not stamp its entries yet.
        let knows_time = header.stamped_in == Some(term);
        let outcome = match action {
            // An operator is waiting for the `Reset`, which does not need the cluster time.
            Action::Upgrade { after, step: Step::Reset } => self.upgrade(after, Step::Reset)?,
            _ if !knows_time => return Ok(Outcome::TooEarly),
            Action::Stamp(_) | Action::SeededStamp(..) | Action::Tick => Outcome::Applied,
            Action::Call { method, arguments, key } => self.call_once(method, arguments, key)?,
            Action::Statement(statement) => self.run_statement(statement)?,
            Action::ResetTime(to) => self.reset_time(to),
            Action::Upgrade { after, step } => self.upgrade(after, step)?,
        };
        // The command may have made a timer due, and that timer must fire before the next command.
        self.call_timers()?;
        Ok(outcome)
    }

    fn call_once(
        &mut self, method: &str, arguments: &[u8], key: Option<Key<'_>>,
    ) -> StoreResult<Outcome> {
        let Some(program) = self.own.header.running() else { return Ok(Outcome::TooEarly) };
        if let Some(key) = &key
            && let Some(outcome) = self.deduplicate(key)?
        {
            return Ok(outcome);
        }
        if !program.commands.contains(method) {
            return Ok(Outcome::Failed(CallError::not_enabled(method)));
        }
        let reply = self.call(method, arguments)?;
        if let Some(key) = key {
            let ending = match reply.as_deref().map(Reply::encode) {
                Some(Ok(result)) => Ending::Returned(result.into()),
                Some(Err(error)) => Ending::Unreadable(error.to_string()),
                None => Ending::Panicked,
            };
            self.own.keys.remember(&key, ending, self.own.header.monotonic_time());
        }
        Ok(reply.map_or(Outcome::Failed(CallError::Panicked), Outcome::Returned))
    }

    /// Returns `None` if a call with this key should run.
    fn deduplicate(&self, key: &Key<'_>) -> StoreResult<Option<Outcome>> {
        let table = S::Kind::key_table(&self.state);
        let Some(first) = self.own.keys.get(key, table, self.own.header.monotonic_time())? else {
            return Ok(key.must_be_known.then_some(Outcome::NoRoomForKey));
        };
        Ok(Some(match first.ending {
            _ if first.arguments != key.arguments => Outcome::Failed(CallError::KeyInUse),
            Ending::Returned(result) => Outcome::Remembered(result),
            Ending::Unreadable(reason) => Outcome::Failed(CallError::Unreadable(reason)),
            Ending::Panicked => Outcome::Failed(CallError::Panicked),
        }))
    }

    /// Runs a method. Returns `None` if it has panicked.
    fn call(&mut self, method: &str, arguments: &[u8]) -> StoreResult<Option<Box<dyn Reply>>> {
        let unknown = || outdated(format!("this release has no method `{method}`"));
        let name = S::COMMANDS.iter().find(|name| **name == method).ok_or_else(unknown)?;
        let Inner { state, own: Own { header, .. }, undo, .. } = self;
        let call = Call { name, arguments: Some(arguments), context: header.context_of_call() };
        let reply = match undo.run(state, header, call, |state| state.apply(name, arguments))? {
            Ok(Ok(reply)) => Some(reply),
            Ok(Err(NoResult::Arguments(reason))) => {
                return Err(outdated(format!("the arguments of `{method}`: {reason}")));
            }
            Ok(Err(NoResult::Method | NoResult::NotYet)) => return Err(unknown()),
            Err(_) => {
                log::error!("`{method}` has panicked, and the other nodes get the same panic");
                None
            }
        };
        self.changes += 1;
        Ok(reply)
    }

    /// Unlike a call, this also works before a program is enabled, because the data may need a
    /// repair before its first migration can succeed.
    fn run_statement(&mut self, statement: &str) -> StoreResult<Outcome> {
        let console = S::Kind::CONSOLE.ok_or_else(|| outdated("this release cannot run SQL"))?;
        if self.own.header.trial.is_some() {
            return Ok(Outcome::TooEarly);
        }
        self.changes += 1;
        let context = self.own.header.context_of_call();
        let ran = context.run(|| (console.execute)(&mut self.state, statement));
        Ok(match ran.map_err(|failure| failed_in("sql", failure))? {
            Ok(Ok(table)) => Outcome::Returned(Box::new(table)),
            Ok(Err(error)) => Outcome::Failed(CallError::Invalid(error)),
            Err(_) => Outcome::Failed(CallError::Panicked),
        })
    }

    fn call_timers(&mut self) -> StoreResult<()> {
        let mut timers = Timers::new(&mut self.state, &mut self.own.header, &mut self.undo);
        self.next_timer = timers.fire_due()?;
        self.changes += u64::from(timers.has_fired());
        Ok(())
    }

    fn reset_time(&mut self, to: Stamp) -> Outcome {
        let header = &mut self.own.header;
        if to.era == header.era && to.time < header.time {
            let step = replace(&mut header.time, to.time) - to.time;
            header.era += 1;
            header.set_back_by = header.set_back_by.saturating_add(step);
            header.timer_failures = Arc::default();
            log::warn!("the cluster time was set back by {} s", step / 1_000_000);
        }
        Outcome::Applied
    }

    fn upgrade(&mut self, after: u64, step: Step) -> StoreResult<Outcome> {
        let header = &mut self.own.header;
        if after != header.steps {
            return Ok(Outcome::Applied);
        }
        header.steps += 1;
        match step {
            Step::Prepare { runner } => {
                header.trial = Some(Trial { runner, time: header.time, term: header.term });
            }
            Step::Enable(program) => self.enable(program)?,
            Step::Fail(error) => {
                header.trial = None;
                header.migration_error = Some(error);
            }
            Step::Reset => {
                header.trial = None;
                header.migration_error = None;
            }
            Step::RaiseRules { rules, .. } if rules > RULES => {
                return Err(outdated("the cluster follows the rules of a later Little Raft"));
            }
            Step::RaiseRules { rules, seed } => {
                S::Kind::raise_rules(&mut self.state, rules)?;
                header.rules = rules;
                header.seed = Some(seed);
                log::info!(
                    "the cluster follows version {rules} of Little Raft's rules from now on"
                );
            }
        }
        self.changes += 1;
        Ok(Outcome::Applied)
    }

    fn enable(&mut self, program: Program) -> StoreResult<()> {
        check_version::<S>(program.version, program.checksum)?;
        program.check_timers::<S>()?;
        if program.version > self.own.header.version {
            log::info!("migrating to version {}, while all writes wait", program.version);
            self.migrate_to(program.version)?.map_err(
                |MigrationFailure { text, of_machine }| {
                    let text = format!("{text}. It has succeeded on another node");
                    let advice = "Nothing is lost: remove the cause, and restart this node";
                    match of_machine {
                        Some(kind) => io::Error::new(kind, format!("{text}. {advice}")).into(),
                        // Only one node has tried the migration, and that node may be the one with
                        // the wrong data.
                        None => differs(format!(
                            "{text}. If it fails on most nodes, their data may be the right one, so \
                             copy their directories before you replace it"
                        )),
                    }
                },
            )?;
            log::info!("the cluster version is {} from now on", program.version);
        }
        let header = &mut self.own.header;
        header.checksum = program.checksum;
        header.enabled = Some(Arc::new(program));
        header.timer_failures = Arc::default();
        self.enables += 1;
        Ok(())
    }

    /// After an error, the state may be half migrated, and must be dropped.
    fn migrate_to(&mut self, version: u32) -> StoreResult<Result<(), MigrationFailure>> {
        let versions = self.own.header.version + 1..=version;
        if let Err(failure) = self.run_migration(|state| Ok(migrate_and_blame(state, versions)))? {
            return Ok(Err(failure));
        }
        let header = &mut self.own.header;
        header.version = version;
        header.trial = None;
        header.migration_error = None;
        Ok(Ok(()))
    }

    fn run_trial_if_due(&mut self) -> StoreResult<()> {
        let shared = &self.shared;
        let header = &self.own.header;
        let is_ours = header.trial.as_ref().is_some_and(|trial| trial.runner == shared.incarnation);
        if !is_ours || shared.trial_result_for(header).is_some() {
            return Ok(());
        }
        log::info!("trying the migration to version {}, while all writes wait", S::VERSION);
        let versions = header.version + 1..=S::VERSION;
        self.checkpoint()?;
        let trial_result = self.run_migration(|state| migrate_on_trial(state, versions))?;
        *self.shared.trial_result.lock() = Some((self.own.header.steps, trial_result));
        Ok(())
    }

    fn run_migration<R>(&mut self, run: impl FnOnce(&mut S) -> StoreResult<R>) -> StoreResult<R> {
        self.undo.reset();
        let header = &self.own.header;
        let context = match header.trial {
            Some(Trial { time, term, .. }) => Context { time, term, ..header.context() },
            None => header.context(),
        };
        *self.shared.migrating_since.lock() = Some(system::now());
        let ran = context.run(|| run(&mut self.state));
        *self.shared.migrating_since.lock() = None;
        ran.map_err(|failure| failed_in("migrate", failure))?
            .map_err(|_| "the store has panicked")?
    }
}

struct Checksummed<'a> {
    from: &'a mut dyn Read,
    hasher: crc32fast::Hasher,
}

impl Read for Checksummed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.from.read(buffer)?;
        self.hasher.update(&buffer[..length]);
        Ok(length)
    }
}

impl<S: Service> fmt::Debug for ServiceStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceStore")
            .field("header", &self.shared.header())
            .finish_non_exhaustive()
    }
}
