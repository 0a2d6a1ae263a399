//! The replicated state: the user's own, plus the sessions, idempotency keys and capabilities
//! around it.
//!
//! Everything that [`Machine::apply`] does must have the same outcome on every node, so it takes
//! even the time from the log. For each entry, it advances the cluster time, expires old keys,
//! fires any timers that are due, and then runs the commands. A client's call has to get through
//! these steps:
//!
//! 1. Its session must not have a result for it yet. Otherwise we return that result.
//! 2. The client's previous call must be done, and no migration may be pending. Otherwise we tell
//!    the client to retry.
//! 3. If it has an idempotency key, the key must be new. Otherwise we return the first result.
//! 4. Its method must have been enabled, which means that every member's program has it.
//!
//! Then we call the method, add its arguments and its result to the digest for the divergence
//! check, and remember the result for duplicates. A panic counts as a result, because it happens on
//! every node. An error that only concerns this node, such as a full disk or a program that is too
//! old, must not become a result, so we stop the node instead.

use crate::codec::encoding::encode;
use crate::codec::nesting::with_new_arguments;
use crate::codec::structure::{mix, mix_bytes};
use crate::codec::values::{packed_unit, within_limit};
use crate::error::{Error, ErrorKind};
use crate::fsm::activity::{Activity, CHECKPOINT};
use crate::fsm::context::{at, at_term, at_version, take_failure, unless_yielded, with_digest};
use crate::fsm::migration::Attempt;
use crate::fsm::program::{AnyState, Program};
use crate::fsm::results::{Difference, Results};
use crate::fsm::service::{NoResult, PROTOCOL_PREFIX, query_capability, version_in, version_of};
use crate::fsm::shared::Limits;
use crate::fsm::snapshot::{self, Captured, Description, Format, Import, NextFormat};
use crate::fsm::system::{StateHeader, System};
use crate::fsm::timers::{call_due, stays_due};
use crate::proto::frame::{Code, MAX_RESULT};
use crate::proto::log::{
    Batch, ClusterID, Command, Digest, IdempotencyKey, NodeUpdate, SessionCall, rosters_in,
};
use crate::proto::message::Query;
use crate::time::{Warning, microseconds, system_time};
use bytes::Bytes;
use little_raft::{Index, LogId, Term};
use serde::Serialize;
use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::mem::{replace, take};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// The initial capacity of a reply. A small result fits, and allocators hand out little less
/// anyway.
const SMALL_REPLY: usize = 24;

/// The name under which a migration appears in the status if a process crashes during it.
const MIGRATION: &str = "Service::MIGRATE";

/// How far a state has got, and in which cluster's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position {
    cluster: ClusterID,
    pub(crate) last: LogId,
}

impl Position {
    /// Whether the state comes from the log of a different cluster. Comparing `last` with the log
    /// is not enough, because two clusters often have entries with the same term and index.
    pub(crate) fn is_foreign_to(self, log: &NodeUpdate) -> bool {
        let in_force = rosters_in(log).take_while(|(index, _)| *index <= self.last.index).last();
        if let Some((_, roster)) = in_force {
            return roster.cluster != self.cluster;
        }
        // The state is older than the snapshot, and the cluster may have been bootstrapped in place
        // between the two.
        let Some((_, roster)) = rosters_in(log).next() else { return false };
        let is_related =
            roster.cluster == self.cluster || roster.predecessors.contains(&self.cluster);
        self.last.index > 0 && !is_related
    }
}

/// The replicated state of a cluster.
pub struct Machine {
    pub(crate) program: Program,
    state: Box<dyn AnyState>,
    system: System,
    next_format: NextFormat,
    /// This program's queries that have not been enabled yet. There are usually none.
    disabled_queries: Vec<&'static str>,
    /// Always true, because a slow query on the apply thread must always make way for the writes.
    must_yield: Arc<AtomicBool>,
    /// See [`take_new_header`](Self::take_new_header).
    has_new_header: bool,
    /// Whether we have called a method that may have changed the state since this flag was last
    /// taken.
    has_changed: bool,
    stays_due_warning: Warning,
    keys_are_full_warning: Warning,
    pub(crate) limits: Limits,
    pub(crate) activity: Activity,
    /// If true, we skip the divergence check, because the operator has chosen to recover from this
    /// state whatever other nodes returned.
    pub(crate) is_trusted: bool,
}

impl Machine {
    /// Opens a new state or, for a durable state, its latest checkpoint.
    pub fn open(program: &Program, dir: &Path) -> Result<Machine, Error> {
        let failed = |error| store_failed("open", &error);
        let state = (program.open)(dir).map_err(failed)?;
        let system = System::from_records(state.records().map_err(failed)?)?;
        let mut machine = Machine::with(program, state, system)?;
        if program.is_durable {
            machine.system.track_changes();
            // The store already has all these records, so they don't count as changes.
            machine.system.take_changes();
        }
        Ok(machine)
    }

    fn with(
        program: &Program, state: Box<dyn AnyState>, mut system: System,
    ) -> Result<Machine, Error> {
        system.header.version =
            usable_version(program, system.header.version, &system.header.enabled)?;
        Ok(Machine {
            program: program.clone(),
            state,
            next_format: NextFormat::default(),
            disabled_queries: disabled_queries(program, &system.header),
            must_yield: Arc::new(AtomicBool::new(true)),
            system,
            has_new_header: true,
            has_changed: true,
            stays_due_warning: Warning::default(),
            keys_are_full_warning: Warning::default(),
            limits: Limits::default(),
            activity: Activity::default(),
            is_trusted: false,
        })
    }

    /// Returns the header if the term, the capabilities, the version or the migration attempt have
    /// changed since the last call.
    pub(crate) fn take_new_header(&mut self) -> Option<Box<StateHeader>> {
        take(&mut self.has_new_header).then(|| Box::new(self.system.header.clone()))
    }

    /// Whether the state may have changed since the last call.
    pub(crate) fn take_has_changed(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    /// See [`StateHeader::is_new`].
    pub(super) fn is_new(&self) -> bool {
        self.system.header.is_new()
    }

    /// The state of the divergence check.
    pub(crate) fn results(&self) -> &Results {
        &self.system.results
    }

    /// The cluster time, for rate-limited warnings.
    fn clock(&self) -> Duration {
        Duration::from_micros(self.system.header.time)
    }

    /// Applies an entry, calling `reply` with the result of each of its commands in order. If the
    /// entry has a marker, returns the digest to report.
    ///
    /// # Errors
    /// If this program lacks a method that the cluster has already called, cannot decode its
    /// arguments, or has diverged from the other nodes. The node has to stop in that case.
    pub fn apply(
        &mut self, id: LogId, batch: &Batch, mut reply: impl FnMut(Bytes),
    ) -> Result<Option<Digest>, Error> {
        let index = id.index;
        let last = replace(&mut self.system.header.last, id);
        self.has_new_header |= id.term != last.term;
        if let Some(roster) = &batch.roster {
            // The cluster only changes in the middle of a log if it was bootstrapped in place.
            if last.index > 0 && roster.cluster != self.system.header.cluster {
                self.pass_to(roster.cluster);
            }
            self.system.header.cluster = roster.cluster;
        }
        // Never go backwards, even if a new leader did not know yet how far the time had got.
        self.system.header.time = self.system.header.time.max(batch.time);
        self.system.keys.forget_old(self.system.header.time);
        let mut has_stuck_timer = self.call_timers(index)?;
        let mut has_marker = false;
        for command in batch.commands() {
            let (command, previous) = Command::read(command).map_err(|error| {
                incompatible(format!(
                    "the log has an entry that this program cannot read ({error}): run a newer \
                     version of it on this node"
                ))
            })?;
            has_marker |= matches!(command, Command::Compare);
            reply(self.apply_command(index, command, previous)?);
            // The command may have made a timer due, and the next one must not overtake that. A
            // timer that stays due has to wait for the next entry, though.
            if !has_stuck_timer {
                has_stuck_timer = self.call_timers(index)?;
            }
        }
        self.system.results.count(batch.commands.len());
        // Take the digest at the end of the entry rather than at the marker. A digest is identified
        // by its log index, so it has to cover all the calls at that index.
        Ok(has_marker.then(|| self.system.results.mark(index)))
    }

    fn confirm(&mut self, agreed: Digest) -> Result<(), Error> {
        let Err(Difference { since, methods }) = self.system.results.confirm(agreed) else {
            return Ok(());
        };
        let names: Vec<_> = methods.iter().map(|method| format!("`{method}`")).collect();
        let suspect = if names.is_empty() { "a timer".into() } else { names.join(" or ") };
        let text = format!(
            "{suspect} returned a different result on this node than on a quorum, between log \
             indices {since} and {}. If this node runs a new version of the program, go back to \
             the previous one. Otherwise the method or the decoding of its arguments is not \
             deterministic, or this node's data is corrupt: see \"Diverged\" in the runbook",
            agreed.index
        );
        Err(Error::new(ErrorKind::Diverged, text))
    }

    fn apply_command(
        &mut self, index: Index, command: Command<'_>, previous: u64,
    ) -> Result<Bytes, Error> {
        match command {
            Command::Open => return Ok(done(&self.system.sessions.open(self.system.header.time))),
            Command::Call(call) => {
                return self.call_once(&call, previous, |machine| {
                    machine.call(index, call.method, call.arguments)
                });
            }
            Command::KeyedCall { key, call } => {
                return self.call_once(&call, previous, |machine| {
                    machine.call_with_key(index, &key, &call)
                });
            }
            Command::Refuse { call, reason } => {
                return self.call_once(&call, previous, |_| Ok(Code::Refused.with(reason)));
            }
            Command::Confirm(digest) if !self.is_trusted => self.confirm(digest)?,
            Command::Confirm(_) | Command::Compare => {}
            Command::ResetTime { to } => {
                let step = replace(&mut self.system.header.time, to).saturating_sub(to);
                warn!(
                    "the cluster time was set back by {} s at log index {index}",
                    step / 1_000_000
                );
                self.system.sessions.set_time_back(step);
                self.system.keys.set_time_back(step);
            }
            Command::Prepare { request, capabilities } => self.prepare(request, &capabilities),
            Command::Enable { capabilities } => self.enable(index, &capabilities)?,
            Command::Abort { error } => self.abort_migration(error),
        }
        Ok(done(&()))
    }

    /// Runs a call, unless it is a duplicate or has to wait for the client's previous call or for a
    /// migration.
    fn call_once(
        &mut self, call: &SessionCall<'_>, previous: u64,
        run: impl FnOnce(&mut Self) -> Result<Bytes, Error>,
    ) -> Result<Bytes, Error> {
        if let Some(reply) = self.system.sessions.deduplicate(call, self.system.header.time) {
            return Ok(reply);
        }
        // If the client's previous call was lost with an old leader, running this one would reorder
        // them. `Retry` is not stored in the session, so the client can resend both in order. The
        // same reply keeps it retrying while a migration has frozen the state.
        if self.is_frozen() || self.must_wait(call.session, previous) {
            return Ok(Bytes::from_static(&[Code::Retry as u8]));
        }
        let reply = run(self)?;
        self.system.sessions.remember(call.session, call.number, reply.clone());
        self.system.sessions.limit_results(self.limits.max_result_bytes.unwrap_or(usize::MAX));
        Ok(reply)
    }

    /// Whether the session's previous call still has to be applied. A client sends 0 if there is no
    /// previous call.
    fn must_wait(&self, session: u64, previous: u64) -> bool {
        previous > 0 && !self.system.sessions.is_over(session, previous)
    }

    /// Fires the timers that are due. Returns true if we had to give up on one that stays due.
    fn call_timers(&mut self, index: Index) -> Result<bool, Error> {
        let due = |machine: &Self| {
            let (at, method) = machine.next_timer()?;
            (at <= machine.system.header.time).then_some(method)
        };
        let call =
            |machine: &mut Self, method| machine.call(index, method, &packed_unit()).map(drop);
        let stuck = call_due(self, due, call)?;
        if let Some(method) = stuck {
            self.stays_due_warning.remind(self.clock(), &stays_due(method));
        }
        check_host_failure("Service::next_timer", index)?;
        Ok(stuck.is_some())
    }

    /// Returns when the next timer is due, in microseconds since 1970, and the name of its method.
    /// A timer only counts once the log says that all nodes have it.
    pub(crate) fn next_timer(&self) -> Option<(u64, &'static str)> {
        if self.is_frozen() {
            return None;
        }
        let enabled = &self.system.header.enabled;
        let is_enabled = |method: &str| enabled.contains(method);
        let ask = || catch_unwind(AssertUnwindSafe(|| self.state.next_timer(&is_enabled)));
        let next = self.context().run(ask);
        // A panic happens on all nodes alike, so we can treat it as having no timer.
        let (time, method) = next.unwrap_or_default()?;
        Some((microseconds(time), method))
    }

    /// Runs a call, unless we already know what the first call with its key returned.
    fn call_with_key(
        &mut self, index: Index, key: &IdempotencyKey<'_>, call: &SessionCall<'_>,
    ) -> Result<Bytes, Error> {
        if let Some(reply) = self.system.keys.deduplicate(call.method, key) {
            if key.must_be_known {
                self.keys_are_full_warning.warn(
                    self.clock(),
                    "calls with new keys are being refused, because the results of earlier ones \
                     use all the memory that --idempotency-cache allows",
                );
            }
            return Ok(reply);
        }
        let reply = self.call(index, call.method, call.arguments)?;
        self.system.keys.remember(call.method, key, &reply, self.system.header.time);
        Ok(reply)
    }

    fn call(&mut self, index: Index, method: &str, arguments: &[u8]) -> Result<Bytes, Error> {
        if !self.system.header.enabled.contains(method) {
            return Ok(Code::Refused.with(&not_yet_callable(method)));
        }
        self.has_changed = true;
        self.activity.begin_write(method, index);
        let context = self.context();
        let mut reply = Vec::with_capacity(SMALL_REPLY);
        reply.push(Code::Done as u8);
        let apply = || self.state.apply(method, arguments, &mut reply);
        // A panic happens on every node alike, so the states stay the same. Whatever the method
        // changed before it panicked stays changed.
        let apply = || catch_unwind(AssertUnwindSafe(apply));
        let (called, digest) = with_digest(|| context.run(apply));
        check_host_failure(method, index)?;
        let digest = if called.is_ok() {
            digest.unwrap_or_else(|| mix_bytes(&reply))
        } else {
            error!(
                "`{method}` panicked (see above). Whatever it changed before the panic stays \
                 changed, unless the state rolls it back"
            );
            reply = vec![Code::Panicked as u8];
            0
        };
        // The arguments count too. If they were damaged in our memory, a method may well store them
        // and still return the same as on the other nodes.
        self.system.results.add(index, method, mix(digest, crc32fast::hash(arguments).into()));
        self.limits.result_sizes.record(method, reply.len());
        // A result that is too large to be sent may also be too large to be stored with its
        // session.
        if let Cow::Owned(error) = within_limit(&reply[1..], MAX_RESULT) {
            reply = [&reply[..1], &error].concat();
        }
        match called.unwrap_or(Ok(())) {
            Ok(()) => Ok(reply.into()),
            // The leader decoded these arguments before the call entered the log, so this program
            // must have different types than the leader's.
            Err(NoResult::Arguments(error)) => Err(incompatible(format!(
                "the log has a call to `{method}` whose arguments this program cannot read: \
                 {error}. Nothing is lost: run the version of the program that made the call on \
                 this node"
            ))),
            Err(NoResult::NotYet) => Ok(Code::Refused.with(&format!("`{method}` must not wait"))),
            Err(NoResult::Method) => Err(incompatible(format!(
                "the cluster uses the method `{method}`, which this program does not have: run a \
                 newer version of it on this node, or an older one if you have removed the method"
            ))),
        }
    }

    fn context(&self) -> Context {
        let StateHeader { time, last, version, .. } = self.system.header;
        Context { time, term: last.term, version }
    }

    /// The last entry that the state contains.
    pub fn last(&self) -> LogId {
        self.system.header.last
    }

    pub(super) fn position(&self) -> Position {
        Position { cluster: self.system.header.cluster, last: self.last() }
    }

    /// The cluster time of the latest entry, in microseconds since 1970.
    pub fn time(&self) -> u64 {
        self.system.header.time
    }

    /// The memory that idempotency keys and their results take, in bytes.
    pub fn key_bytes(&self) -> u64 {
        self.system.keys.bytes()
    }

    /// When the next key expires, in microseconds since 1970.
    pub fn next_key_expiry(&self) -> Option<u64> {
        self.system.keys.next_expiry()
    }

    /// The user's state.
    pub fn state(&self) -> &dyn Any {
        &*self.state
    }

    /// Answers a query from the current state, at the cluster time `now`. Returns `None` if the
    /// query yielded.
    pub(super) fn query(&self, query: &Query<'_>, now: u64) -> Option<Bytes> {
        if !self.disabled_queries.contains(&query.method) {
            return run_query(&*self.state, query, self.query_context(now), &self.must_yield);
        }
        // In a new cluster, the first leader is about to enable the methods, so just retry.
        if self.is_new() {
            return Some(Bytes::from_static(&[Code::Retry as u8]));
        }
        Some(Code::Refused.with(&not_yet_callable(query.method)))
    }

    /// Takes a view for a query at the cluster time `now`. A durable state must have just had a
    /// checkpoint.
    pub(super) fn view(&self, now: u64) -> io::Result<View> {
        let index = self.last().index;
        self.activity.begin("InMemory::view", index, None);
        Ok(View { state: self.state.view()?, index, context: self.query_context(now) })
    }

    /// Calls a function of this process with the state. It may call the state's methods, so it gets
    /// the same time, term and version as a query at the cluster time `now`.
    pub(super) fn show<R>(&self, now: u64, look: impl FnOnce(&dyn Any) -> R) -> R {
        self.query_context(now).run(|| look(self.state()))
    }

    /// A query must not see an earlier time than a call that was applied before it.
    fn query_context(&self, now: u64) -> Context {
        Context { time: now.max(self.system.header.time), ..self.context() }
    }

    /// Checkpoints a durable state, along with our own records. Does nothing for an in-memory
    /// state.
    pub(crate) fn checkpoint(&mut self) -> Result<(), Error> {
        if !self.program.is_durable {
            return Ok(());
        }
        self.activity.begin(CHECKPOINT, self.last().index, None);
        let (changed, removed) = self.system.take_changes();
        let written = self.state.checkpoint(&changed, &removed);
        written.map_err(|error| store_failed("checkpoint", &error))
    }

    /// Captures everything, so that another thread can write it out. A durable state must have just
    /// had a checkpoint.
    pub fn capture(&self) -> Captured {
        let format = *self.next_format.lock();
        Captured {
            system: self.system.clone(),
            state: self.state.capture(format == Format::Ron),
            program: self.program.clone(),
            format,
            next_format: self.next_format.clone(),
        }
    }

    /// Checks that the state in a file can be loaded, and drops it again. If a durable state fails
    /// to import it, we report `IncompatibleProgram`, whereas [`load`](Self::load) reports
    /// `MachineFailed`. A durable state needs an empty directory.
    pub fn load_on_trial(program: &Program, dir: &Path, file: &mut dyn Read) -> Result<(), Error> {
        let load = |_: System, from: &mut dyn Read| (program.load)(dir, from).map(drop);
        snapshot::read(file, load)?.0.map_err(|error| incompatible(error.to_string()))
    }

    /// Creates a state from a file in the store's own format. The state does not belong to any
    /// cluster yet. `dir` must be empty.
    pub fn adopt(program: &Program, dir: &Path, file: &Path) -> Result<Machine, Error> {
        let mut state = (program.open)(dir).map_err(|error| store_failed("open", &error))?;
        let unusable = |error| incompatible(format!("cannot use {}: {error}", file.display()));
        let mut system = System::default();
        system.header.version = state.adopt(file).map_err(unusable)?;
        system.track_changes();
        let mut machine = Machine::with(program, state, system)?;
        machine.checkpoint()?;
        Ok(machine)
    }

    /// Loads a snapshot or a backup as it is. A durable state needs an empty directory.
    pub fn load(
        program: &Program, dir: &Path, file: &mut dyn Read,
    ) -> Result<(Machine, Description), Error> {
        let load = |system, from: &mut dyn Read| (system, (program.load)(dir, from));
        let ((mut system, state), description): ((System, _), _) = snapshot::read(file, load)?;
        let state = state.map_err(|error| match program.is_durable {
            true => store_failed("import", &error),
            false => incompatible(format!("this program cannot read the state: {error}")),
        })?;
        if program.is_durable {
            system.track_changes();
        }
        Ok((Machine::with(program, state, system)?, description))
    }

    /// Loads the snapshot that a log begins with. A durable state needs an empty directory, and is
    /// durable there when this returns.
    ///
    /// A restored cluster uses the unmodified backup as its first snapshot, so the file still has
    /// the old cluster's ID and log position. Each node relabels the state as it loads it. That is
    /// deterministic, so they all end up with the same state.
    pub fn import(
        program: &Program, import: &Import, dir: &Path, file: &mut dyn Read,
    ) -> Result<Machine, Error> {
        let (mut machine, description) = Machine::load(program, dir, file)?;
        description.expect(&import.file)?;
        let header = &mut machine.system.header;
        if header.cluster != import.cluster {
            header.last = import.last;
            // The new nodes may run another program, so their first leader decides again which
            // methods can be called. The version stays, because it says what the data means.
            header.enabled.clear();
            header.migration = None;
            machine.disabled_queries = program.queries.to_vec();
            machine.system.results = Results::default();
            machine.pass_to(import.cluster);
        }
        machine.checkpoint()?;
        Ok(machine)
    }

    /// Makes this the state of a cluster that takes over from the one that produced it.
    fn pass_to(&mut self, cluster: ClusterID) {
        self.system.header.predecessors = self.system.header.predecessors_after_restore();
        self.system.header.cluster = cluster;
        self.system.sessions.restored(cluster);
        self.context().run(|| self.state.restored());
        self.has_changed = true;
    }
}

/// Upgrades and migrations. If a migration failed at some log entry, no node could ever get past
/// that entry. So the leader first freezes the state with `Prepare`, and does a trial run. It then
/// appends either `Enable`, at which every node migrates, or `Abort`. See
/// `server/members/upgrade.rs`.
impl Machine {
    /// Whether calls and timers have to wait for a migration. If they changed the state after the
    /// trial run, the real migration could fail even though the trial succeeded.
    fn is_frozen(&self) -> bool {
        self.system.header.pending_migration().is_some()
    }

    fn prepare(&mut self, request: Option<u64>, capabilities: &[&str]) {
        let header = &mut self.system.header;
        // A leader repeats a proposal until it sees the effect, so this may be a duplicate.
        if header.pending_migration().is_none() {
            let capabilities = capabilities.iter().map(ToString::to_string).collect();
            let (term, time) = (header.last.term, header.time);
            header.migration = Some(Attempt { request, term, time, capabilities, error: None });
            self.has_new_header = true;
        }
    }

    /// Does a trial run of the pending migration, and returns its verdict, or `None` if no
    /// migration is pending. A durable state must have just had a checkpoint.
    ///
    /// # Errors
    /// If the trial cannot be undone, in which case the node has to stop.
    pub fn try_migration(&mut self) -> Result<Option<Result<(), String>>, Error> {
        let header = &self.system.header;
        let Some(attempt) = header.pending_migration() else { return Ok(None) };
        let target = version_in(&attempt.capabilities);
        info!("trying the migration to version {target}; writes are paused until it is done");
        let versions = header.version + 1..=target;
        let context = Context { time: attempt.time, ..self.context() };
        self.activity.begin(MIGRATION, header.last.index, None);
        let verdict = context.run(|| self.state.migrate_on_trial(versions));
        verdict.map(Some).map_err(|error| store_failed("roll_back", &error))
    }

    fn enable(&mut self, index: Index, capabilities: &[&str]) -> Result<(), Error> {
        // This wakes the watchers that have been waiting for their first call.
        self.has_changed |= self.is_new();
        self.system.header.enabled.extend(capabilities.iter().map(ToString::to_string));
        self.disabled_queries = disabled_queries(&self.program, &self.system.header);
        self.has_new_header = true;
        let header = &self.system.header;
        let version = usable_version(&self.program, header.version, &header.enabled)?;
        if version == header.version {
            return Ok(());
        }
        self.migrate_to(version).map_err(|error| {
            let text = format!(
                "{error}. It succeeded on the leader, so either this machine is faulty, this node \
                 runs a different build, or the migration is not deterministic. Nothing is lost: \
                 fix the problem and restart the node"
            );
            Error::new(ErrorKind::MachineFailed, text)
        })?;
        info!("the cluster version is {version} since log index {index}");
        Ok(())
    }

    /// Migrates the state, and raises its version.
    ///
    /// # Errors
    /// A description of what went wrong. The state may be left half migrated, and must be dropped.
    pub fn migrate_to(&mut self, version: u32) -> Result<(), String> {
        let header = &self.system.header;
        let time = header.pending_migration().map_or(header.time, |attempt| attempt.time);
        let versions = header.version + 1..=version;
        self.activity.set_migrating(true);
        self.activity.begin_write(MIGRATION, header.last.index);
        Context { time, ..self.context() }.run(|| self.state.migrate(versions))?;
        self.system.header.version = version;
        self.system.header.migration = None;
        self.has_changed = true;
        Ok(())
    }

    fn abort_migration(&mut self, error: &str) {
        if let Some(attempt) = &mut self.system.header.migration
            && attempt.error.is_none()
        {
            error!("{error}. The cluster stays at version {}", self.system.header.version);
            attempt.error = Some(error.into());
            self.has_new_header = true;
        }
    }
}

/// Runs a query on the state or on a view of it. Returns `None` if the query yielded.
pub(super) fn run_query(
    state: &dyn AnyState, query: &Query<'_>, context: Context, must_yield: &Arc<AtomicBool>,
) -> Option<Bytes> {
    let Query { method, arguments, .. } = query;
    let mut result = vec![Code::Done as u8];
    let query = || with_new_arguments(|| state.query(method, arguments, &mut result));
    Some(match unless_yielded(must_yield, || context.run(query))? {
        Ok(Ok(())) => result.into(),
        Ok(Err(NoResult::Arguments(error))) => Code::Refused.with(&other_arguments(method, &error)),
        Ok(Err(NoResult::NotYet)) => Bytes::from_static(&[Code::NotYet as u8]),
        Ok(Err(NoResult::Method)) => Code::Refused
            .with(&format!("the node runs a version of the program without `{method}`")),
        Err(_) => Code::Refused.with(&format!("`{method}` panicked")),
    })
}

/// The state as of one log index, along with the context for its methods.
pub(super) struct View {
    pub(super) state: Box<dyn AnyState>,
    pub(super) index: Index,
    pub(super) context: Context,
}

/// The values that a method sees when it calls `now`, `term` and `version`.
#[derive(Clone, Copy)]
pub(super) struct Context {
    time: u64,
    term: Term,
    version: u32,
}

impl Context {
    fn run<R>(self, method: impl FnOnce() -> R) -> R {
        at(system_time(self.time), || at_term(self.term, || at_version(self.version, method)))
    }
}

/// Fails if the user's code has reported a failure of this machine through `or_stop`.
pub fn check_host_failure(method: &str, index: Index) -> Result<(), Error> {
    let Some(error) = take_failure() else { return Ok(()) };
    let text = format!(
        "this machine failed in `{method}` at log index {index}: {error}. No result was recorded. \
         Fix the problem and restart the node"
    );
    Err(Error::new(ErrorKind::MachineFailed, text))
}

/// Returns the cluster version, which is the state's `version` unless a later one is `enabled`.
///
/// # Errors
/// If this program does not support that version or the cluster's protocol version, or if its
/// migrations differ from the ones that the cluster ran.
pub(crate) fn usable_version(
    program: &Program, version: u32, enabled: &BTreeSet<String>,
) -> Result<u32, Error> {
    let version = version_in(enabled).max(version);
    if version > program.version {
        return Err(incompatible(format!(
            "the cluster version is {version}, but this program only supports version {}: run a \
             newer version of it on this node",
            program.version
        )));
    }
    let missing = enabled.difference(&program.capabilities);
    if let Some(protocol) = missing.clone().find(|it| it.starts_with(PROTOCOL_PREFIX)) {
        return Err(incompatible(format!(
            "the cluster uses {protocol}, which this release of little_raft_node does not support: \
             run a newer one on this node"
        )));
    }
    // We support the cluster's version, so if we lack the capability for a version, it is because
    // the migration checksum in its name differs from ours.
    if let Some(edited) = missing.filter_map(|it| version_of(it)).min() {
        return Err(incompatible(format!(
            "this program's migration to version {edited} differs from the one that the cluster \
             ran: restore the original, and put the change into a new migration"
        )));
    }
    Ok(version)
}

fn disabled_queries(program: &Program, header: &StateHeader) -> Vec<&'static str> {
    let is_enabled = |method: &str| header.enabled.contains(&query_capability(method));
    program.queries.iter().copied().filter(|method| !is_enabled(method)).collect()
}

fn incompatible(text: String) -> Error {
    Error::new(ErrorKind::IncompatibleProgram, text)
}

fn store_failed(method: &str, error: &io::Error) -> Error {
    let text = format!(
        "this machine failed in `Durable::{method}`: {error}. Nothing is lost. Fix the problem and \
         restart the node. If the store is corrupt, replace the replica"
    );
    Error::new(ErrorKind::MachineFailed, text)
}

fn done(value: &impl Serialize) -> Bytes {
    let mut result = vec![Code::Done as u8];
    encode(value, &mut result);
    result.into()
}

/// The message for a call whose arguments don't match its method.
pub(crate) fn other_arguments(method: &str, error: &str) -> String {
    format!("the nodes cannot read the arguments of `{method}`: {error}")
}

/// The message for a call whose method has not been enabled yet.
pub(crate) fn not_yet_callable(method: &str) -> String {
    format!(
        "`{method}` cannot be called yet: a node runs a version of the program without it, or the \
         migration has not succeeded"
    )
}
