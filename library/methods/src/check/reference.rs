//! Runs copies of a service without a cluster, and finds its defects.

use super::BEGIN;
use super::any::{AnyService, AnyState};
use super::methods::Call;
use super::panics::{Unwinding, caught, unwinding_of};
use crate::context::{at, at_term, at_version, system_time};
use crate::service::NoResult;
use crate::state::Records;
use little_raft_cluster::{StoreError, Term};

/// How often two instances run the same steps, to see whether they diverge. A `HashMap` with two
/// entries has the same order in every other instance.
const TRIES: usize = 12;

/// What happens to a service.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// A call, at a time in microseconds since 1970.
    Call { call: Call, time: u64 },
    /// The cluster fires the timers that are due at `time`, in microseconds since 1970.
    Timers { time: u64 },
    /// The state is written to a snapshot and restored. A durable one also crashes between two
    /// checkpoints.
    Snapshot,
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
    /// After a crash, a durable state is not as of its checkpoint.
    NotAtCheckpoint,
    /// The snapshot of a durable state has changes that were made after it began.
    LateSnapshot,
    /// A state that was restored from a snapshot leads to another result.
    LostInSnapshot,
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
    /// The call there, if its results differ.
    pub(crate) call: Option<String>,
    /// What went wrong there or, if two instances differ, what the first one returned.
    pub(crate) what: String,
    /// What the other instance returned.
    pub(crate) other: String,
}

impl Failure {
    pub(crate) fn new(defect: Defect, at: usize, what: impl Into<String>) -> Failure {
        Failure { defect, at, call: None, what: what.into(), other: String::new() }
    }

    fn of_method(at: usize, unwinding: Unwinding) -> Failure {
        match unwinding {
            Unwinding::Panic(text) => Failure::new(Defect::Panics, at, text),
            Unwinding::OrStop(text) => Failure::new(Defect::StopsNodes, at, text),
        }
    }
}

/// A state, and the replies of its methods.
pub(crate) struct Instance<'s> {
    service: &'s dyn AnyService,
    state: Box<dyn AnyState>,
    /// The program whose version is the cluster version.
    version_of: &'s dyn AnyService,
    pub(crate) replies: Vec<Vec<u8>>,
    /// The timers that fired in the latest [`Step::Timers`].
    pub(crate) called_timers: Vec<&'static str>,
}

impl<'s> Instance<'s> {
    pub(crate) fn new(service: &'s dyn AnyService) -> Instance<'s> {
        Instance::with_version_of(service, service)
    }

    /// A node of a new cluster that has the version of another program.
    ///
    /// # Panics
    /// If the migration fails on a new state. No cluster could be created then.
    pub(crate) fn with_version_of(
        service: &'s dyn AnyService, version_of: &'s dyn AnyService,
    ) -> Instance<'s> {
        let mut state = service.create();
        if let Err(error) = at_time(BEGIN, || state.migrate(2..=version_of.version(), false)) {
            panic!("a new cluster begins at version 1 and is migrated, but {error}");
        }
        Instance { service, state, version_of, replies: Vec::new(), called_timers: Vec::new() }
    }

    /// Restarts with another program.
    pub(crate) fn restart(
        &mut self, index: usize, service: &'s dyn AnyService,
    ) -> Result<(), Failure> {
        self.service = service;
        self.snapshot_and_restore(index, &[])
    }

    /// The cluster raises its version to that of this node's program, and migrates.
    pub(crate) fn raise_version(
        &mut self, index: usize, time: u64, is_leader: bool,
    ) -> Result<(), Failure> {
        let versions = self.version_of.version() + 1..=self.service.version();
        self.version_of = self.service;
        let migrated =
            at_time(time, || caught(|| self.state.migrate(versions, is_leader))).flatten();
        migrated.map_err(|error| Failure::new(Defect::MigrationFails, index, error))
    }

    /// Runs these steps. Skips the snapshots, unless `takes_snapshots`.
    pub(crate) fn run(&mut self, steps: &[Step], takes_snapshots: bool) -> Result<(), Failure> {
        for (index, step) in steps.iter().enumerate() {
            let mut reply = Vec::new();
            match step {
                Step::Call { call, time } => reply = self.call(index, call, *time)?,
                Step::Timers { time } => reply = self.call_timers(index, *time)?,
                Step::Snapshot if takes_snapshots => {
                    self.snapshot_and_restore(index, &steps[index + 1..])?
                }
                Step::Snapshot => {}
            }
            self.replies.push(reply);
        }
        Ok(())
    }

    /// Fires the timers that are due, and returns their names.
    pub(crate) fn call_timers(&mut self, index: usize, time: u64) -> Result<Vec<u8>, Failure> {
        let Instance { state, version_of, .. } = self;
        let run = || state.call_timers(&version_of.methods().timers);
        match at_time(time, || at_version(version_of.version(), || unwinding_of(run))) {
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
        let run = || at_version(self.version_of.version(), || unwinding_of(run));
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
        let ask = || at_version(self.version_of.version(), || self.state.next_timer());
        at_time(time, || caught(ask)).ok()?
    }

    /// Takes a checkpoint, keeps running, and then crashes back to the checkpoint.
    fn crash(&mut self, index: usize, next: &[Step], is_killed: bool) -> Result<(), String> {
        let record = |key: u8| (vec![key], index.to_le_bytes().to_vec());
        let expected = Records::from([record(2), record(3)]);
        let text = |error: StoreError| error.to_string();
        self.state.checkpoint(&expected).map_err(text)?;
        let before = self.fingerprint();
        if let Some(Step::Call { call, time }) = next.first() {
            let _ = self.call(index, call, *time);
        }
        let state = std::mem::replace(&mut self.state, self.service.create());
        let (state, records) = state.reopen(is_killed).map_err(text)?;
        self.state = state;
        if records != expected {
            return Err("`records` does not return what the checkpoints were given".into());
        }
        if self.fingerprint() != before {
            let how = if is_killed { "its process was killed" } else { "it was dropped" };
            return Err(format!(
                "after {how}, its snapshot differs from the one at the checkpoint"
            ));
        }
        Ok(())
    }

    fn snapshot_and_restore(&mut self, index: usize, next: &[Step]) -> Result<(), Failure> {
        if self.service.is_durable() {
            for is_killed in [true, false] {
                let crashed = caught(|| self.crash(index, next, is_killed)).flatten();
                crashed.map_err(|what| Failure::new(Defect::NotAtCheckpoint, index, what))?;
            }
        }
        let undisturbed = self.service.is_durable().then(|| self.written());
        let mut bytes = Vec::new();
        let mut serialize = || {
            let write = self.state.snapshot()?;
            // While the captured state is written, the original goes on changing. A store shows
            // that to another reader only after its next checkpoint.
            if let Some(Step::Call { call, time }) = next.first() {
                let _ = self.call(index, call, *time);
            }
            self.state.checkpoint(&Records::new()).and_then(|()| write(&mut bytes))
        };
        caught(|| serialize().map_err(|error| error.to_string()))
            .flatten()
            .map_err(|error| Failure::new(Defect::CannotBeSerialized, index, error))?;
        self.load(index, &bytes)?;
        // Equal states may write different bytes, so only the loaded states can tell.
        if let Some(undisturbed) = undisturbed
            && undisturbed != bytes
        {
            let late = self.fingerprint();
            self.load(index, &undisturbed)?;
            if self.fingerprint() != late {
                let what = "the snapshot contains the next call";
                return Err(Failure::new(Defect::LateSnapshot, index, what));
            }
        }
        Ok(())
    }

    fn load(&mut self, index: usize, bytes: &[u8]) -> Result<(), Failure> {
        let load = || self.service.load(&mut &bytes[..]).map_err(|error| error.to_string());
        let loaded = caught(load).flatten();
        self.state = loaded.map_err(|error| Failure::new(Defect::CannotBeLoaded, index, error))?;
        Ok(())
    }

    /// The state as text. Empty if it has no such form.
    fn describe(&self) -> String {
        caught(|| self.state.describe()).unwrap_or_default()
    }

    /// The state as in a snapshot. Empty if it cannot be serialized.
    fn written(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let _ = caught(|| self.state.snapshot()?(&mut bytes));
        bytes
    }

    /// Equal states have equal fingerprints. Empty if the state cannot be serialized.
    pub(crate) fn fingerprint(&self) -> Vec<u8> {
        match caught(|| self.state.digest()).ok().flatten() {
            Some(digest) => digest.to_le_bytes().to_vec(),
            // A state with a format of its own has no structure that could be compared.
            None => self.written(),
        }
    }

    /// Two instances with this state.
    fn two_copies(&self) -> Option<[Instance<'s>; 2]> {
        let bytes = self.written();
        let instance = || {
            let state = caught(|| self.service.load(&mut bytes.as_slice())).ok()?.ok()?;
            Some(Instance { state, ..Instance::new(self.service) })
        };
        Some([instance()?, instance()?])
    }
}

fn at_time<R>(time: u64, run: impl FnOnce() -> R) -> R {
    // There is an election twice a second.
    let term = 1 + (time.saturating_sub(BEGIN) / 500_000) as Term;
    at(system_time(time), || at_term(term, run))
}

/// Whether a method panics, or cannot be called for another reason.
fn fails(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    Instance::new(service).run(steps, false).err()
}

/// Whether a method with `&self` changes the state.
pub(crate) fn query_writes(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    let mut instance = Instance::new(service);
    for (at, step) in steps.iter().enumerate() {
        let is_query = matches!(step, Step::Call { call, .. } if !call.method.changes_state);
        let before = is_query.then(|| instance.fingerprint());
        instance.run(std::slice::from_ref(step), false).ok()?;
        if before.is_some_and(|before| before != instance.fingerprint()) {
            return Some(Failure::new(Defect::QueryWrites, at, ""));
        }
    }
    None
}

/// Whether instances diverge although they run the same steps.
fn differs(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    (0..TRIES).find_map(|_| compare(Instance::new(service), Instance::new(service), steps))
}

/// Runs the same steps with two instances, and compares them.
fn compare(mut first: Instance<'_>, mut second: Instance<'_>, steps: &[Step]) -> Option<Failure> {
    first.run(steps, false).ok()?;
    second.run(steps, false).ok()?;
    difference(&first, &second, steps)
}

/// How two instances differ after running the same steps.
pub(crate) fn difference(
    first: &Instance<'_>, second: &Instance<'_>, steps: &[Step],
) -> Option<Failure> {
    if let Some(failure) = different_results(Defect::DifferentResults, steps, first, second) {
        return Some(failure);
    }
    different_states(first, second, steps.len().saturating_sub(1))
}

/// How the states of two instances differ after the step at this index.
pub(crate) fn different_states(
    first: &Instance<'_>, second: &Instance<'_>, at: usize,
) -> Option<Failure> {
    if first.fingerprint() == second.fingerprint() {
        return None;
    }
    let failure = Failure::new(Defect::DifferentStates, at, first.describe());
    Some(Failure { other: second.describe(), ..failure })
}

/// Whether a snapshot loses a part of the state.
pub(crate) fn forgets(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    let mut original = Instance::new(service);
    original.run(steps, false).ok()?;
    let mut restored = Instance::new(service);
    if let Err(failure) = restored.run(steps, true) {
        return Some(failure);
    }
    different_results(Defect::LostInSnapshot, steps, &restored, &original)
}

/// The first call to which two instances replied differently.
fn different_results(
    defect: Defect, steps: &[Step], first: &Instance<'_>, second: &Instance<'_>,
) -> Option<Failure> {
    for (at, step) in steps.iter().enumerate() {
        let Step::Call { call, .. } = step else { continue };
        let reply = &first.replies[at];
        let other = &second.replies[at];
        if !call.method.is_same_reply(reply, other) {
            let what = call.show_reply(reply);
            let other = call.show_reply(other);
            return Some(Failure { call: Some(call.to_string()), defect, at, what, other });
        }
    }
    None
}

/// A defect of a service, and the fewest steps that show it.
#[derive(Debug)]
pub(crate) struct Diagnosis {
    pub(crate) steps: Vec<Step>,
    pub(crate) failure: Failure,
    /// If instances differ: the index of the call that made them different.
    pub(crate) differing: usize,
}

impl Diagnosis {
    fn new((steps, failure): (Vec<Step>, Failure)) -> Diagnosis {
        let differing = failure.at;
        Diagnosis { steps, failure, differing }
    }
}

/// Searches for a defect of the service itself that these calls show.
pub(crate) fn diagnose(service: &dyn AnyService, calls: &[Step]) -> Option<Diagnosis> {
    if let Some(failure) = fails(service, calls) {
        return Some(Diagnosis::new(shorten(calls, failure, |steps| fails(service, steps))));
    }
    if let Some(failure) = query_writes(service, calls) {
        return Some(Diagnosis::new(shorten(calls, failure, |steps| query_writes(service, steps))));
    }
    if let Some(failure) = differs(service, calls) {
        let shortest = shorten(calls, failure, |steps| differs(service, steps));
        let mut diagnosis = Diagnosis::new(shortest);
        diagnosis.differing = first_difference(service, &diagnosis.steps);
        return Some(diagnosis);
    }
    let steps = with_snapshots(calls, 1);
    let failure = forgets(service, &steps)?;
    Some(Diagnosis::new(shorten(&steps, failure, |steps| forgets(service, steps))))
}

/// Returns `steps` with a [`Step::Snapshot`] before every `period` steps.
pub(crate) fn with_snapshots(steps: &[Step], period: usize) -> Vec<Step> {
    steps.chunks(period).flat_map(|steps| [&[Step::Snapshot], steps].concat()).collect()
}

/// Shrinks the steps to those that are needed for the same defect.
pub(crate) fn shorten<S: Clone>(
    steps: &[S], failure: Failure, test: impl Fn(&[S]) -> Option<Failure>,
) -> (Vec<S>, Failure) {
    let mut steps = steps.to_vec();
    let mut failure = failure;
    // A snapshot step looks at the call after it.
    let needs_next = matches!(failure.defect, Defect::NotAtCheckpoint | Defect::LateSnapshot);
    let length = |failure: &Failure| failure.at + 1 + usize::from(needs_next);
    steps.truncate(length(&failure));
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut index = 0;
        while index < steps.len() {
            let mut fewer = steps.clone();
            fewer.drain(index..steps.len().min(index + size));
            match test(&fewer) {
                Some(found) if found.defect == failure.defect => {
                    fewer.truncate(length(&found));
                    steps = fewer;
                    failure = found;
                }
                _ => index += size,
            }
        }
        size /= 2;
    }
    (steps, failure)
}

/// The last call before which two instances are still the same.
fn first_difference(service: &dyn AnyService, steps: &[Step]) -> usize {
    for index in (0..steps.len()).rev() {
        let mut before = Instance::new(service);
        if before.run(&steps[..index], false).is_err() {
            continue;
        }
        for _ in 0..TRIES {
            let Some([first, second]) = before.two_copies() else { break };
            if compare(first, second, &steps[index..]).is_some() {
                return index;
            }
        }
    }
    0
}
