//! One copy of a service without a cluster, and the ways in which a step can fail there.

use super::BEGIN;
use super::any::{AnyService, AnyState};
use super::methods::Call;
use super::panics::{Unwinding, caught, unwinding_of};
use crate::context::{at, at_term, at_version, system_time, with_seed};
use crate::service::NoResult;
use little_raft_cluster::{StoreResult, Term};
use std::path::Path;
use tempfile::TempDir;

/// What happens to a service.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// A call, at a time in microseconds since 1970.
    Call { call: Call, time: u64 },
    /// The cluster fires the timers that are due at `time`, in microseconds since 1970.
    Timers { time: u64 },
}

/// What is wrong with a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A method panics.
    Panics,
    /// A method calls `or_stop` although the machine is sound.
    StopsNodes,
    /// A method that the cluster calls by itself does not change the time of its next call.
    StaysDue,
    /// The arguments that a client sends cannot be read.
    UnreadableArguments,
    /// The result of a method cannot be stored for an idempotency key.
    UnreadableResult,
    /// The state cannot be serialized.
    CannotBeSerialized,
    /// What was serialized cannot be loaded.
    CannotBeLoaded,
    /// A state that was restored from a snapshot leads to another result.
    LostInSnapshot,
    /// A state that was restored from a snapshot differs from its original.
    ChangedBySnapshot,
    /// Two instances return different results for the same calls.
    DifferentResults,
    /// Two instances are different after the same calls.
    DifferentStates,
    /// A method with `&self` changes the state.
    QueryWrites,
    /// The migration returns an error, or panics.
    MigrationFails,
}

/// A defect, and where it shows.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) defect: Defect,
    /// The index of the step.
    pub(crate) at: usize,
    /// What went wrong there or, if two results differ, what the first instance returned.
    pub(crate) what: String,
    /// What the other instance returned.
    pub(crate) other: String,
}

impl Failure {
    pub(crate) fn new(defect: Defect, at: usize, what: impl Into<String>) -> Failure {
        Failure { defect, at, what: what.into(), other: String::new() }
    }

    fn of_method(at: usize, unwinding: Unwinding) -> Failure {
        match unwinding {
            Unwinding::Panic(text) => Failure::new(Defect::Panics, at, text),
            Unwinding::OrStop(text) => Failure::new(Defect::StopsNodes, at, text),
        }
    }
}

/// A state, and the replies of its methods.
pub(crate) struct Instance {
    pub(crate) state: Box<dyn AnyState>,
    /// The temporary directory of a durable state, unless the caller has provided a directory.
    dir: Option<TempDir>,
    /// The cluster version, and the timers that are enabled with it.
    version: u32,
    timers: Vec<&'static str>,
    pub(crate) replies: Vec<Vec<u8>>,
    /// The timers that fired in the latest [`Step::Timers`].
    pub(crate) called_timers: Vec<&'static str>,
}

impl Instance {
    pub(crate) fn new(service: &dyn AnyService) -> Instance {
        Instance::with_version_of(service, service)
    }

    /// Creates a node that runs `service` in a new cluster, at the version of `version_of`.
    ///
    /// # Panics
    /// If the state cannot be opened or migrated, in which case no cluster could be created either.
    pub(crate) fn with_version_of(
        service: &dyn AnyService, version_of: &dyn AnyService,
    ) -> Instance {
        let opened = in_temporary_dir(service, |dir| Instance::open(service, version_of, dir));
        let (instance, dir) = opened.unwrap_or_else(|error| panic!("{error}"));
        Instance { dir, ..instance }
    }

    /// Resumes from the checkpoint in `dir`, if there is one.
    pub(crate) fn open(
        service: &dyn AnyService, version_of: &dyn AnyService, dir: &Path,
    ) -> StoreResult<Instance> {
        let mut state =
            service.open(dir).map_err(|error| format!("the state cannot be opened: {error}"))?;
        let version = version_of.version();
        if state.is_new()
            && let Err(error) = at_time(BEGIN, || state.migrate(2..=version, false))
        {
            return Err(
                format!("a new cluster begins at version 1 and is migrated, but {error}").into()
            );
        }
        let timers = version_of.methods().timers.clone();
        Ok(Instance {
            state,
            dir: None,
            version,
            timers,
            replies: Vec::new(),
            called_timers: Vec::new(),
        })
    }

    /// Restarts with another program, which loads a snapshot.
    pub(crate) fn restart(
        &mut self, index: usize, service: &dyn AnyService,
    ) -> Result<(), Failure> {
        let bytes = self
            .written()
            .map_err(|error| Failure::new(Defect::CannotBeSerialized, index, error))?;
        let load = |dir: &Path| {
            let mut state = service.open(dir)?;
            state.restore(&mut &bytes[..]).map(|()| state)
        };
        let loaded = caught(|| in_temporary_dir(service, load).map_err(|error| error.to_string()));
        (self.state, self.dir) =
            loaded.flatten().map_err(|error| Failure::new(Defect::CannotBeLoaded, index, error))?;
        Ok(())
    }

    /// Raises the cluster version to the version of `service`, and migrates the state.
    pub(crate) fn raise_version(
        &mut self, index: usize, service: &dyn AnyService, time: u64, is_leader: bool,
    ) -> Result<(), Failure> {
        let versions = self.version + 1..=service.version();
        self.version = service.version();
        self.timers.clone_from(&service.methods().timers);
        let migrated =
            at_time(time, || caught(|| self.state.migrate(versions, is_leader))).flatten();
        migrated.map_err(|error| Failure::new(Defect::MigrationFails, index, error))
    }

    /// Runs these steps, and keeps their replies.
    pub(crate) fn run(&mut self, steps: &[Step]) -> Result<(), Failure> {
        for (index, step) in steps.iter().enumerate() {
            let reply = self.take_step(index, step)?;
            self.replies.push(reply);
        }
        Ok(())
    }

    pub(crate) fn take_step(&mut self, index: usize, step: &Step) -> Result<Vec<u8>, Failure> {
        match step {
            Step::Call { call, time } => self.call(index, call, *time),
            Step::Timers { time } => self.call_timers(index, *time),
        }
    }

    /// Fires the timers that are due, and returns their names.
    pub(crate) fn call_timers(&mut self, index: usize, time: u64) -> Result<Vec<u8>, Failure> {
        let Instance { state, version, timers, .. } = self;
        let run = || state.call_timers(timers);
        match at_time(time, || at_version(*version, || unwinding_of(run))) {
            Err(unwinding) => Err(Failure::of_method(index, unwinding)),
            Ok(Err(error)) => Err(Failure::new(Defect::StaysDue, index, error)),
            Ok(Ok(called)) => {
                self.called_timers = called;
                Ok(self.called_timers.join(", ").into_bytes())
            }
        }
    }

    pub(crate) fn call(
        &mut self, index: usize, call: &Call, time: u64,
    ) -> Result<Vec<u8>, Failure> {
        let unreadable = |why: String| Failure::new(Defect::UnreadableArguments, index, why);
        let arguments = call.arguments.bytes.clone().map_err(unreadable)?;
        let run = || match call.method.changes_state {
            true => self.state.apply(call.method.name, &arguments),
            false => self.state.query(call.method.name, &arguments),
        };
        let run = || at_version(self.version, || unwinding_of(run));
        match at_time(time, run).map_err(|unwinding| Failure::of_method(index, unwinding))? {
            Err(NoResult::NotYet) => Ok(Vec::new()),
            Err(NoResult::Method) => Err(unreadable("there is no such method".into())),
            Err(NoResult::Arguments(error)) => Err(unreadable(error.to_string())),
            Ok(reply) => reply
                .encode()
                .map_err(|error| Failure::new(Defect::UnreadableResult, index, error.to_string())),
        }
    }

    /// When the next timer is due, as seen at `time`.
    pub(crate) fn next_timer(&self, time: u64) -> Option<u64> {
        let ask = || at_version(self.version, || self.state.next_timer());
        at_time(time, || caught(ask)).ok()?
    }

    /// The state as in a snapshot.
    pub(crate) fn written(&self) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        caught(|| self.state.snapshot()?(&mut bytes))?.map_err(|error| error.to_string())?;
        Ok(bytes)
    }

    /// A hash of the state, which is the same for equal states. `None` if the state cannot be
    /// serialized.
    pub(crate) fn digest(&self) -> Option<u64> {
        caught(|| self.state.digest()).ok().flatten()
    }
}

/// Only a durable state gets a directory.
fn in_temporary_dir<R>(
    service: &dyn AnyService, open: impl FnOnce(&Path) -> StoreResult<R>,
) -> StoreResult<(R, Option<TempDir>)> {
    let dir = service.is_durable().then(TempDir::new).transpose()?;
    Ok((open(dir.as_ref().map_or(Path::new(""), TempDir::path))?, dir))
}

fn at_time<R>(time: u64, run: impl FnOnce() -> R) -> R {
    // There is an election twice a second.
    let term = 1 + (time.saturating_sub(BEGIN) / 500_000) as Term;
    at(system_time(time), || at_term(term, || with_seed(None, run)))
}
