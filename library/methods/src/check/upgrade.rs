//! An upgrade: some nodes have the old program, some the new one, and they must not diverge.
//!
//! This needs no whole cluster. After a restart, a node loads a state that some program has
//! serialized, and replays the calls after it. So each node applies all calls, in their order, with
//! one program or the other. Only the log entry that raises the version is also applied by a node's
//! real state machine, because what goes wrong there is a matter of order within that entry.

use super::any::AnyService;
use super::corpus::Corpus;
use super::coverage::MethodCoverage;
use super::diagnosis::shorten;
use super::instance::{Defect, Failure, Instance, Step};
use super::methods::{Call, Method};
use super::panics::caught;
use super::report::{BEGINNING, failing_results, repeat, states, table};
use super::seed::later;
use super::{BEGIN, Random};
use crate::command::{self, Action, Outcome, Stamp};
use crate::error::CallError;
use little_raft_codec::Outline;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

/// The number of calls and restarts per seed.
const EVENTS: usize = 60;

/// How many events happen after the last old node stops, but before the cluster version is raised.
const EVENTS_WITH_OLD_VERSION: usize = 5;

const LOADING_ADVICE: &str = "\
Each program must be able to load what the other one has serialized:
- a new field needs `#[serde(default)]`, and `skip_serializing_if` for that default;
- a new variant of an enum may only be written once all nodes have the new program (see below).

";

const MIGRATION_ADVICE: &str = "\
A cluster with this data would stay at the old version. Make the migration handle everything that
the old program can store, or repair the data first, with a method in an earlier release.

";

/// The two versions of a service.
pub(crate) struct Upgrade<'s> {
    pub(crate) old: &'s dyn AnyService,
    pub(crate) new: &'s dyn AnyService,
    /// Whether the new version behaved differently from the old one in any run.
    pub(crate) has_covered_change: AtomicBool,
}

/// The stage of an upgrade.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RolloutStage {
    /// Some nodes have the old program. Clients send nothing that those nodes cannot read.
    Mixed,
    /// The last old node has stopped. Calls may have new variants, but the cluster version is still
    /// the old one.
    OldVersion,
    /// The cluster has the new version.
    Complete,
}

#[derive(Clone)]
enum Event {
    /// A client makes a call, at a time in microseconds since 1970. The call is skipped until the
    /// rollout has reached the stage `needs`.
    Call { call: Call, time: u64, needs: RolloutStage },
    /// One of the nodes restarts with the other program.
    Restart,
    /// Both nodes restart with the new program, for this stage. The time is the migration's.
    Enter { stage: RolloutStage, time: u64 },
}

/// Two nodes of a cluster.
struct Nodes {
    /// Node 1. It has the old program until the end.
    old: Instance,
    /// Node 2. It changes its program now and then.
    changing: Instance,
    has_new: bool,
    stage: RolloutStage,
}

impl Upgrade<'_> {
    /// Runs two nodes.
    ///
    /// # Errors
    /// How they differ.
    pub(crate) fn run_seed(&self, seed: u64) -> Result<MethodCoverage, String> {
        let mut coverage = MethodCoverage::default();
        let events = self.draw(seed, &mut coverage);
        if let Some(failure) = self.run(&events) {
            let (events, failure) = shorten(&events, failure, |events| self.run(events));
            return Err(self.report(&events, &failure, seed));
        }
        if !self.has_covered_change.load(Ordering::Relaxed) && self.covers_change(&events) {
            self.has_covered_change.store(true, Ordering::Relaxed);
        }
        Ok(coverage)
    }

    /// Whether the new program behaves differently in these calls under the old cluster version.
    fn covers_change(&self, events: &[Event]) -> bool {
        let run = |version_of| {
            let mut instance = Instance::with_version_of(self.new, version_of);
            let mut outcomes = Vec::new();
            for event in events {
                if let Event::Call { call, time, .. } = event {
                    outcomes.push(instance.call_timers(0, *time).ok());
                    outcomes.push(instance.call(0, call, *time).ok());
                }
            }
            (outcomes, instance.digest())
        };
        run(self.old) != run(self.new)
    }

    /// Returns an error message if no call reached the behavior that the new version changes.
    pub(crate) fn blind_spot(&self) -> Option<String> {
        let [old, new] = [self.old.version(), self.new.version()];
        if old == new || self.has_covered_change.load(Ordering::Relaxed) {
            return None;
        }
        let service = self.new.name();
        Some(format!(
            "`{service}` behaved the same with version {old} and version {new} in all calls, so \
             this test has not exercised the difference between them.\n\n\
             Give an example of arguments that trigger it, and examples for the calls that prepare \
             the state:\n\n    little_raft_methods::check::Check::new().example(\"METHOD\", \
             …).run_upgrade::<Old>(…)\n\n{BEGINNING}"
        ))
    }

    /// Generates the events of a run. One node executes them as we go, which gives us the coverage.
    fn draw(&self, seed: u64, coverage: &mut MethodCoverage) -> Vec<Event> {
        let mut random = Random::seed_from_u64(seed);
        let mut corpus = self.new.methods().corpus.clone();
        let mut learning = Instance::new(self.old);
        let mut events = Vec::new();
        let complete_at = random.random_range(EVENTS / 2..EVENTS);
        let mut time = BEGIN;
        let mut stage = RolloutStage::Mixed;
        for index in 0..EVENTS {
            if index + EVENTS_WITH_OLD_VERSION == complete_at || index == complete_at {
                stage = if index == complete_at {
                    RolloutStage::Complete
                } else {
                    RolloutStage::OldVersion
                };
                events.push(Event::Enter { stage, time });
                let _ = self.enter(&mut learning, 0, stage, time, false);
            } else if stage == RolloutStage::Mixed && random.random_ratio(1, 4) {
                events.push(Event::Restart);
            } else if let Some(call) = self.draw_call(stage, &mut random, &mut corpus) {
                time = later(time, &mut random);
                let steps = [Step::Timers { time }, Step::Call { call: call.clone(), time }];
                // The result of this call may become an argument of the next call.
                if coverage.run(&mut learning, &steps).is_ok()
                    && let Some(reply) = learning.replies.last()
                {
                    call.remember(reply, &mut corpus);
                }
                let is_old_call = stage == RolloutStage::OldVersion && accepts(self.old, &call);
                let needs = if is_old_call { RolloutStage::Mixed } else { stage };
                events.push(Event::Call { call, time, needs });
            }
        }
        events
    }

    fn draw_call(
        &self, stage: RolloutStage, random: &mut Random, corpus: &mut Corpus,
    ) -> Option<Call> {
        // During the upgrade, some clients have the new program already, and fill new fields of the
        // arguments.
        let is_new = stage > RolloutStage::Mixed || random.random_ratio(1, 4);
        let service = if is_new { self.new } else { self.old };
        let methods = service.methods();
        let query =
            if random.random_ratio(1, 4) { methods.draw_query(random, corpus) } else { None };
        let call = query.or_else(|| methods.draw_command(random, corpus))?;
        // A method may be removed once no client calls it.
        self.new.methods().get(call.method.name)?;
        let is_done = match stage {
            RolloutStage::Mixed => !is_new || accepts(self.old, &call),
            RolloutStage::OldVersion => self.old.methods().get(call.method.name).is_some(),
            RolloutStage::Complete => true,
        };
        is_done.then_some(call)
    }

    /// Restarts a node with the new program, and migrates it if the upgrade is complete.
    fn enter(
        &self, node: &mut Instance, index: usize, stage: RolloutStage, time: u64, is_leader: bool,
    ) -> Result<(), Failure> {
        node.restart(index, self.new)?;
        if stage == RolloutStage::Complete {
            node.raise_version(index, self.new, time, is_leader)?;
        }
        Ok(())
    }

    /// Returns how the two nodes differ.
    fn run(&self, events: &[Event]) -> Option<Failure> {
        let mut nodes = Nodes {
            old: Instance::new(self.old),
            changing: Instance::new(self.old),
            has_new: false,
            stage: RolloutStage::Mixed,
        };
        let mut is_empty = true;
        for (index, event) in events.iter().enumerate() {
            match event {
                Event::Restart => {
                    nodes.has_new = !nodes.has_new;
                    let program = if nodes.has_new { self.new } else { self.old };
                    if is_empty {
                        // The node has not serialized anything yet.
                        nodes.changing = Instance::with_version_of(program, self.old);
                    } else if let Err(failure) = nodes.changing.restart(index, program) {
                        return Some(failure);
                    }
                }
                Event::Enter { stage, time } => {
                    nodes.stage = *stage;
                    for (node, is_leader) in [(&mut nodes.old, true), (&mut nodes.changing, false)]
                    {
                        if let Err(failure) = self.enter(node, index, *stage, *time, is_leader) {
                            return Some(failure);
                        }
                    }
                    let failure = different_states(&nodes.old, &nodes.changing, index);
                    if failure.is_some() {
                        return failure;
                    }
                }
                Event::Call { needs, .. } if nodes.stage < *needs => {}
                Event::Call { call, time, .. } => {
                    is_empty = false;
                    if let Some(failure) = self.compare(&mut nodes, index, call, *time) {
                        return Some(failure);
                    }
                }
            }
        }
        self.run_shared_entry(events)
    }

    /// The leader batches whatever arrives, so a call may share its log entry with the command that
    /// raises the version. The call must still find the state migrated, and due timers called.
    fn run_shared_entry(&self, events: &[Event]) -> Option<Failure> {
        let dir = TempDir::new().ok()?;
        let mut store = self.new.open_store(dir.path()).ok()?;
        let mut apply = |time, actions: &[Action<'_>]| {
            let mut last = Outcome::Applied;
            for action in [&Action::Stamp(Some(Stamp { time, era: 0 }))].into_iter().chain(actions)
            {
                last = caught(|| store(action))?.map_err(|error| error.to_string())?;
            }
            Ok::<_, String>(last)
        };
        apply(BEGIN, &[enable(0, self.old)]).ok()?;
        let mut stage = RolloutStage::Mixed;
        for (index, event) in events.iter().enumerate() {
            match event {
                Event::Enter { stage: next, .. } => stage = *next,
                Event::Call { call, time, needs }
                    if call.method.changes_state && stage >= *needs =>
                {
                    let arguments = call.arguments.bytes.as_ref().ok()?;
                    let call = Action::Call { method: call.method.name, arguments, key: None };
                    if stage < RolloutStage::Complete {
                        apply(*time, &[call]).ok()?;
                        continue;
                    }
                    let what = match apply(*time, &[enable(1, self.new), call]) {
                        Ok(Outcome::Failed(CallError::Panicked)) => {
                            "only in the log entry that raises the version".into()
                        }
                        Ok(_) => return None,
                        Err(error) => error,
                    };
                    return Some(Failure::new(Defect::Panics, index, what));
                }
                _ => {}
            }
        }
        None
    }

    /// Makes a call on both nodes.
    fn compare(&self, nodes: &mut Nodes, index: usize, call: &Call, time: u64) -> Option<Failure> {
        if call.method.changes_state
            && let Some(failure) = compare_timers(nodes, index, time)
        {
            return Some(failure);
        }
        let what = nodes.old.call(index, call, time);
        let other = nodes.changing.call(index, call, time);
        if let Some(failure) = same_failure(&what, &other) {
            let has_new_arguments = call.method.changes_state && !accepts(self.old, call);
            return (nodes.stage == RolloutStage::Complete || has_new_arguments).then_some(failure);
        }
        // Only one node answers a query, so the programs may have different answers.
        let is_query = !call.method.changes_state;
        if is_query && what.is_ok() && other.is_ok() {
            return None;
        }
        // Either program may have to read the result that the other has stored for a key.
        let new = self.new.methods().get(call.method.name);
        for method in [Some(&*call.method), new].into_iter().flatten() {
            let is_same = match (&what, &other) {
                (Ok(reply), Ok(other)) => method.is_same_reply(reply, other),
                _ => false,
            };
            if !is_same {
                let what = outcome(&what, method);
                let other = outcome(&other, method);
                return Some(Failure {
                    other,
                    ..Failure::new(Defect::DifferentResults, index, what)
                });
            }
        }
        None
    }

    fn report(&self, events: &[Event], failure: &Failure, seed: u64) -> String {
        let service = self.new.name();
        let mut rows = Vec::new();
        let mut has_new = false;
        for event in events {
            let text = match event {
                Event::Call { call, .. } => call.to_string(),
                Event::Enter { stage: RolloutStage::OldVersion, .. } => {
                    "(both nodes have the new program, but the old cluster version)".into()
                }
                Event::Enter { .. } => "(both nodes have the new program)".into(),
                Event::Restart => {
                    has_new = !has_new;
                    let program = if has_new { "new" } else { "old" };
                    format!("(node 2 restarts with the {program} program)")
                }
            };
            rows.push((text, Vec::new()));
        }
        let Failure { defect, at, what, other, .. } = failure;
        let method = match events.get(*at) {
            Some(Event::Call { call, .. }) => format!("{service}::{}", call.method.name),
            _ => service.clone(),
        };
        let headline = match defect {
            Defect::DifferentResults => "diverges during the upgrade",
            Defect::DifferentStates => "has diverged after the upgrade",
            Defect::CannotBeSerialized => "cannot be serialized during the upgrade",
            Defect::CannotBeLoaded => "cannot be loaded by the other program",
            Defect::Panics => "panics after the upgrade",
            Defect::MigrationFails => "cannot be migrated",
            Defect::StaysDue => "stays due after the upgrade",
            _ => "cannot be called after the upgrade",
        };
        if let Some((_, results)) = rows.get_mut(*at) {
            *results = match defect {
                Defect::DifferentResults => {
                    vec![format!("node 1 {what},"), format!("node 2 {other}")]
                }
                _ => failing_results(failure),
            };
        }
        let events = table(&rows) + &states(failure);
        if *defect == Defect::MigrationFails {
            return format!(
                "`{method}` {headline}.\n\n{events}\n{MIGRATION_ADVICE}{}",
                repeat(seed)
            );
        }
        let loading = if *defect == Defect::CannotBeLoaded { LOADING_ADVICE } else { "" };
        let version = self.old.version() + 1;
        format!(
            "`{method}` {headline}.\n\n{events}\n{loading}\
             During an upgrade, some nodes have the old program and some the new one. They must \
             not diverge.\n\
             Where the new one behaves differently, or writes a new field, have it check the \
             cluster\n\
             version, which changes when all nodes have the new program:\n\n    \
             #[replicated(version = {version})]\n    \
             if little_raft_methods::version() >= {version} {{ new rule }} else {{ old rule }}\n\n\
             {}",
            repeat(seed)
        )
    }
}

fn enable(after: u64, service: &dyn AnyService) -> Action<'static> {
    Action::Upgrade { after, step: command::Step::Enable(service.program()) }
}

/// Whether a node with this program can read a call.
fn accepts(service: &dyn AnyService, call: &Call) -> bool {
    let method = service.methods().get(call.method.name);
    let readable = method.zip(call.arguments.bytes.as_ref().ok());
    readable.is_some_and(|(method, bytes)| (method.accepts)(bytes, service.unchecked_fields()))
}

/// How the states of two nodes differ after the event at this index.
fn different_states(first: &Instance, second: &Instance, at: usize) -> Option<Failure> {
    if first.digest() == second.digest() {
        return None;
    }
    let outline = |node: &Instance| Outline::of_encoded(&node.written().ok()?);
    let difference = || outline(second)?.difference(&outline(first)?);
    let what = difference().unwrap_or("the digests differ".into());
    Some(Failure::new(Defect::DifferentStates, at, what))
}

/// Fires the due timers on both nodes, as happens at every log entry.
fn compare_timers(nodes: &mut Nodes, index: usize, time: u64) -> Option<Failure> {
    let what = nodes.old.call_timers(index, time);
    let other = nodes.changing.call_timers(index, time);
    if let Some(failure) = same_failure(&what, &other) {
        return (nodes.stage == RolloutStage::Complete).then_some(failure);
    }
    let [what, other] = [what, other].map(|called| match called {
        Ok(names) if names.is_empty() => "first fires no timer".to_string(),
        Ok(names) => format!("first fires the timer {}", String::from_utf8_lossy(&names)),
        Err(failure) => format!("first fails: {}", failure.what),
    });
    if what == other {
        return None;
    }
    Some(Failure { other, ..Failure::new(Defect::DifferentResults, index, what) })
}

/// Returns the failure if both nodes fail in the same way. We only report it under the new version
/// or with new arguments, because otherwise the old program had the same defect.
fn same_failure(
    reply: &Result<Vec<u8>, Failure>, other: &Result<Vec<u8>, Failure>,
) -> Option<Failure> {
    let failure = reply.as_ref().err()?;
    let other = other.as_ref().err()?;
    (failure.defect == other.defect).then(|| failure.clone())
}

/// The outcome of a call, as a client with this method sees it.
fn outcome(reply: &Result<Vec<u8>, Failure>, method: &Method) -> String {
    match reply {
        Ok(reply) => format!("returns {}", (method.show)(reply)),
        Err(failure) => failing_results(failure).concat(),
    }
}
