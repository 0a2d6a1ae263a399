//! Runs a service without a cluster. This gives the right results, and finds defects of the service itself.

use super::any::{AnyService, AnyState};
use super::methods::Call;
use super::panics::caught;
use crate::node::term_at;
use little_raft_node::simulation::{Code, system_time as time_of};
use little_raft_node::{NoResult, Records, at, at_term, at_version};

/// How often two instances do the same, to see whether they differ. A `HashMap` with two entries has the
/// same order in every other instance.
const TRIES: usize = 12;

/// What happens to a service.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// A call, at a time in microseconds since 1970.
    Call { call: Call, time: u64 },
    /// The cluster calls the methods whose time has come, at a time in microseconds since 1970.
    Timers { time: u64 },
    /// The state is saved and loaded, as for a snapshot. A durable one also crashes between two
    /// checkpoints.
    Save,
}

/// What is wrong with a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A method panics.
    Panics,
    /// A method that the cluster calls by itself does not change the time of its next call.
    StaysDue,
    /// The arguments that a client sends cannot be read.
    UnreadableArguments,
    /// The result that a method returns cannot be read by a client.
    UnreadableResult,
    /// The state cannot be saved.
    CannotBeSaved,
    /// What was saved cannot be loaded.
    CannotBeLoaded,
    /// After a crash, a durable state is not as of its checkpoint.
    NotAtCheckpoint,
    /// A state that was saved and loaded leads to another result.
    ForgetsWhenSaved,
    /// Two instances return different results for the same calls.
    DifferentResults,
    /// Two instances are different after the same calls.
    DifferentStates,
    /// A method with `&self` changes the state.
    QueryWrites,
}

/// A defect, and where it shows.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) defect: Defect,
    /// The place of the step.
    pub(crate) at: usize,
    /// What went wrong there or, if two instances differ, what the first one returned.
    pub(crate) what: String,
    /// What the other instance returned.
    pub(crate) other: String,
}

impl Failure {
    pub(crate) fn new(defect: Defect, at: usize, what: impl Into<String>) -> Failure {
        Failure { defect, at, what: what.into(), other: String::new() }
    }
}

/// A state, and the replies of its methods.
pub(crate) struct Instance<'s> {
    service: &'s dyn AnyService,
    state: Box<dyn AnyState>,
    /// The program whose rules the cluster follows.
    rules: &'s dyn AnyService,
    pub(crate) replies: Vec<Vec<u8>>,
    /// The methods that the cluster has called by itself in the latest [`Step::Timers`].
    pub(crate) called_timers: Vec<&'static str>,
}

impl<'s> Instance<'s> {
    pub(crate) fn new(service: &'s dyn AnyService) -> Instance<'s> {
        Instance {
            service,
            state: service.create(),
            rules: service,
            replies: Vec::new(),
            called_timers: Vec::new(),
        }
    }

    /// A node of a cluster that follows the rules of another program.
    pub(crate) fn with_rules(
        service: &'s dyn AnyService, rules: &'s dyn AnyService,
    ) -> Instance<'s> {
        Instance { rules, ..Instance::new(service) }
    }

    /// Stops, and goes on with another program.
    pub(crate) fn restart(
        &mut self, place: usize, service: &'s dyn AnyService, rules: &'s dyn AnyService,
    ) -> Result<(), Failure> {
        self.service = service;
        self.rules = rules;
        self.save_and_load(place, &[])
    }

    /// Does these steps. Ignores where the state is saved, unless `saves`.
    pub(crate) fn run(&mut self, steps: &[Step], saves: bool) -> Result<(), Failure> {
        for (place, step) in steps.iter().enumerate() {
            let mut reply = Vec::new();
            match step {
                Step::Call { call, time } => reply = self.call(place, call, *time)?,
                Step::Timers { time } => reply = self.call_timers(place, *time)?,
                Step::Save if saves => self.save_and_load(place, &steps[place + 1..])?,
                Step::Save => {}
            }
            self.replies.push(reply);
        }
        Ok(())
    }

    /// Calls the methods whose time has come. Returns their names.
    pub(crate) fn call_timers(&mut self, place: usize, time: u64) -> Result<Vec<u8>, Failure> {
        let Instance { state, rules, .. } = self;
        let run = || state.call_timers(&rules.methods().timers);
        match at_time(time, || at_version(rules.version(), || caught(run))) {
            Err(panic) => Err(Failure::new(Defect::Panics, place, panic)),
            Ok(Err(problem)) => Err(Failure::new(Defect::StaysDue, place, problem)),
            Ok(Ok(called)) => {
                self.called_timers = called;
                Ok(self.called_timers.join(", ").into_bytes())
            }
        }
    }

    pub(crate) fn call(
        &mut self, place: usize, call: &Call, time: u64,
    ) -> Result<Vec<u8>, Failure> {
        let mut reply = vec![Code::Done as u8];
        let run = || {
            let name = call.method.name;
            if call.method.changes_state {
                self.state.apply(name, &call.arguments.bytes, &mut reply)
            } else {
                self.state.query(name, &call.arguments.bytes, &mut reply)
            }
        };
        let run = || at_version(self.rules.version(), || caught(run));
        match at_time(time, run) {
            Err(panic) => Err(Failure::new(Defect::Panics, place, panic)),
            Ok(Err(NoResult::NotYet)) => Ok(vec![Code::NotYet as u8]),
            Ok(Err(NoResult::Method)) => {
                Err(Failure::new(Defect::UnreadableArguments, place, "there is no such method"))
            }
            Ok(Err(NoResult::Arguments(problem))) => {
                Err(Failure::new(Defect::UnreadableArguments, place, problem))
            }
            Ok(Ok(())) => match call.try_read(&reply[1..]) {
                Ok(()) => Ok(reply),
                Err(problem) => Err(Failure::new(Defect::UnreadableResult, place, problem)),
            },
        }
    }

    /// Makes a checkpoint, goes on, and comes back to the checkpoint after a crash.
    fn crash(&mut self, place: usize, next: &[Step], is_killed: bool) -> Result<(), String> {
        let record = |key: u8| (vec![key], place.to_le_bytes().to_vec());
        let expected = Records::from([record(2), record(3)]);
        let text = |error: std::io::Error| error.to_string();
        self.state.checkpoint(&Records::from([record(1), (vec![2], vec![])]), &[]).map_err(text)?;
        self.state.checkpoint(&expected, &[vec![1]]).map_err(text)?;
        let before = self.fingerprint();
        if let Some(Step::Call { call, time }) = next.first() {
            let _ = self.call(place, call, *time);
        }
        let state = std::mem::replace(&mut self.state, self.service.create());
        let (state, records) = state.reopen(is_killed).map_err(text)?;
        self.state = state;
        if records != expected {
            return Err("`records` does not return what the checkpoints were given".into());
        }
        if self.fingerprint() != before {
            let how = if is_killed { "its process was killed" } else { "it was dropped" };
            return Err(format!("it exports something else than at the checkpoint, after {how}"));
        }
        Ok(())
    }

    fn save_and_load(&mut self, place: usize, next: &[Step]) -> Result<(), Failure> {
        if self.service.is_durable() {
            for is_killed in [true, false] {
                let crashed = caught(|| self.crash(place, next, is_killed)).flatten();
                crashed.map_err(|what| Failure::new(Defect::NotAtCheckpoint, place, what))?;
            }
        }
        let mut bytes = Vec::new();
        let save = || {
            let capture = self.state.capture();
            // While the captured state is written, the original goes on changing.
            if let Some(Step::Call { call, time }) = next.first() {
                let _ = self.call(place, call, *time);
            }
            capture(&mut bytes).map_err(|error| error.to_string())
        };
        if let Err(problem) = caught(save).flatten() {
            return Err(Failure::new(Defect::CannotBeSaved, place, problem));
        }
        let load = || self.service.load(&mut bytes.as_slice()).map_err(|error| error.to_string());
        match caught(load).flatten() {
            Ok(state) => self.state = state,
            Err(problem) => return Err(Failure::new(Defect::CannotBeLoaded, place, problem)),
        }
        Ok(())
    }

    /// The state as bytes. Empty if it cannot be saved.
    pub(crate) fn saved(&self) -> Vec<u8> {
        caught(|| self.state.text()).unwrap_or_default()
    }

    /// The state as for a snapshot, which is faster. Empty if it cannot be saved.
    pub(crate) fn captured(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let _ = caught(|| self.state.capture()(&mut bytes));
        bytes
    }

    /// The same for equal states.
    fn fingerprint(&self) -> Vec<u8> {
        match caught(|| self.state.digest()).ok().flatten() {
            Some(digest) => digest.to_le_bytes().to_vec(),
            // A state with a format of its own has no structure that could be compared.
            None => self.saved(),
        }
    }

    /// Two instances with this state.
    fn two_copies(&self) -> Option<[Instance<'s>; 2]> {
        let bytes = self.saved();
        let instance = || {
            let state = caught(|| self.service.load(&mut bytes.as_slice())).ok()?.ok()?;
            Some(Instance { state, ..Instance::new(self.service) })
        };
        Some([instance()?, instance()?])
    }
}

fn at_time<R>(time: u64, run: impl FnOnce() -> R) -> R {
    at(time_of(time), || at_term(term_at(time), run))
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

/// Whether instances become different although they do the same.
fn differs(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    (0..TRIES).find_map(|_| compare(Instance::new(service), Instance::new(service), steps))
}

/// Does the same steps with two instances, and compares them.
fn compare(mut first: Instance<'_>, mut second: Instance<'_>, steps: &[Step]) -> Option<Failure> {
    first.run(steps, false).ok()?;
    second.run(steps, false).ok()?;
    difference(&first, &second, steps)
}

/// How two instances differ that have done the same steps.
pub(crate) fn difference(
    first: &Instance<'_>, second: &Instance<'_>, steps: &[Step],
) -> Option<Failure> {
    if let Some(failure) = different_results(Defect::DifferentResults, steps, first, second) {
        return Some(failure);
    }
    different_states(first, second, steps.len().saturating_sub(1))
}

/// How the states of two instances differ after the step at this place.
pub(crate) fn different_states(
    first: &Instance<'_>, second: &Instance<'_>, at: usize,
) -> Option<Failure> {
    if first.fingerprint() == second.fingerprint() {
        return None;
    }
    let what = String::from_utf8(first.saved()).unwrap_or_default();
    let other = String::from_utf8(second.saved()).unwrap_or_default();
    Some(Failure { defect: Defect::DifferentStates, at, what, other })
}

/// Whether a state that is saved and loaded is not the same afterwards.
pub(crate) fn forgets(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    let mut unsaved = Instance::new(service);
    unsaved.run(steps, false).ok()?;
    let mut saved = Instance::new(service);
    if let Err(failure) = saved.run(steps, true) {
        return Some(failure);
    }
    different_results(Defect::ForgetsWhenSaved, steps, &saved, &unsaved)
}

/// The first call to which two instances have given different replies.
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
            return Some(Failure { defect, at, what, other });
        }
    }
    None
}

/// A defect of a service, and the fewest steps that show it.
#[derive(Debug)]
pub(crate) struct Diagnosis {
    pub(crate) steps: Vec<Step>,
    pub(crate) failure: Failure,
    /// If instances differ: the place of the call that made them different.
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
    let steps = with_saves(calls, 1);
    let failure = forgets(service, &steps)?;
    Some(Diagnosis::new(shorten(&steps, failure, |steps| forgets(service, steps))))
}

/// The same steps, with a [`Step::Save`] before each `period` of them.
pub(crate) fn with_saves(steps: &[Step], period: usize) -> Vec<Step> {
    steps.chunks(period).flat_map(|steps| [&[Step::Save], steps].concat()).collect()
}

/// Leaves out whatever is not needed for the same defect.
pub(crate) fn shorten<S: Clone>(
    steps: &[S], failure: Failure, test: impl Fn(&[S]) -> Option<Failure>,
) -> (Vec<S>, Failure) {
    let mut steps = steps.to_vec();
    let mut failure = failure;
    // A save looks at the call after it.
    let length =
        |failure: &Failure| failure.at + 1 + usize::from(failure.defect == Defect::NotAtCheckpoint);
    steps.truncate(length(&failure));
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut place = 0;
        while place < steps.len() {
            let mut fewer = steps.clone();
            fewer.drain(place..steps.len().min(place + size));
            match test(&fewer) {
                Some(found) if found.defect == failure.defect => {
                    fewer.truncate(length(&found));
                    steps = fewer;
                    failure = found;
                }
                _ => place += size,
            }
        }
        size /= 2;
    }
    (steps, failure)
}

/// The last call before which two instances are still the same.
fn first_difference(service: &dyn AnyService, steps: &[Step]) -> usize {
    for place in (0..steps.len()).rev() {
        let mut before = Instance::new(service);
        if before.run(&steps[..place], false).is_err() {
            continue;
        }
        for _ in 0..TRIES {
            let Some([first, second]) = before.two_copies() else { break };
            if compare(first, second, &steps[place..]).is_some() {
                return place;
            }
        }
    }
    0
}
