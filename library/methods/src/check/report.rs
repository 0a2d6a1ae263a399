//! What went wrong, in words.

use super::any::AnyService;
use super::instance::{Defect, Failure, Instance, Step};

/// A defect of a service, and the fewest steps that show it.
pub(crate) struct Diagnosis {
    pub(crate) steps: Vec<Step>,
    pub(crate) failure: Failure,
    /// A copy has loaded a snapshot after every this many steps.
    pub(crate) period: usize,
}

/// The start date, which users need to know to write an example with a date.
pub(crate) const BEGINNING: &str = "All tests begin on 15 January 2027, at 8:00 UTC.";

const PANIC_ADVICE: &str =
    "The method panics on every node. Return an `Option` or a `Result` instead.";

const STOP_ADVICE: &str = "\
`or_stop()` is only for machine failures, such as a full disk. This error comes from the
arguments or the data, so every node would stop at it, and would stop again after each restart.
Return the error to the caller instead.";

const DURABLE_SNAPSHOT_ADVICE: &str = "\
A node loads a snapshot when it is new or has fallen far behind, and backups are snapshots too.
A snapshot only has the database, so look for a function or extension that keeps data elsewhere.";

const TIMER_ADVICE: &str = "\
The cluster calls a `#[call_at(…)]` method when it is due. The method must change the state so that
it is next due at a later time, or not at all. It may be called late, for example after an outage,
so it must handle everything that is due at or before `little_raft_methods::now()`.";

const QUERY_ADVICE: &str = "\
A `&self` method runs on only one node and is not in the log, so its changes are lost.
Make it take `&mut self`, even if the compiler does not require that, as with a `Cell` or a
database connection.";

const FORMAT_ADVICE: &str = "\
Serde must be able to read what it has written. Look for
- a field with `skip_serializing_if`, but without `#[serde(default)]`;
- a `Serialize` and a `Deserialize` that do not match.";

const SNAPSHOT_ADVICE: &str = "\
A node loads a snapshot when it starts or has fallen far behind, so the snapshot must restore the
whole state. Look for
- a field with `#[serde(skip)]`;
- a `Serialize` and a `Deserialize` that do not match;
- a `Clone` that shares data with the original, such as an `Arc`, beside `clones_are_independent`;
- containers that reuse free slots, such as `Slab`, `SlotMap` and `StableGraph`: use a \
`BTreeMap`;
- a `PriorityQueue` with equal priorities, or a `HashMap` with a fixed hasher: their order is not \
serialized.";

const DURABLE_DETERMINISM_ADVICE: &str = "\
That includes the functions and extensions that you have added to SQLite.";

const DETERMINISM_ADVICE: &str = "\
Every node runs the methods, so they must be deterministic. They may use only the state and their
arguments:
- don't read the clock: call `little_raft_methods::now()`, which is the same on every node;
- don't use random numbers or files: have the caller pass such values as arguments;
- don't rely on the order of a `HashMap`, and don't use a `HashSet`, whatever the hasher: use a
  `BTreeMap` or a `BTreeSet`.";

/// Describes a defect of the service itself.
pub(crate) fn service(service: &dyn AnyService, diagnosis: &Diagnosis, seed: u64) -> String {
    let name = service.name();
    let headline = headline(&name, diagnosis);
    let calls = calls(service, diagnosis);
    let mut text = format!("{headline}\n\n{calls}\n");
    let failure = &diagnosis.failure;
    let differs = matches!(failure.defect, Defect::DifferentResults | Defect::DifferentStates);
    text += advice(failure.defect, service.is_durable());
    if differs && service.is_durable() {
        text += &format!("\n{DURABLE_DETERMINISM_ADVICE}");
    }
    text += &format!("\n\n{}", repeat(seed));
    text
}

fn headline(name: &str, diagnosis: &Diagnosis) -> String {
    let failing = match diagnosis.steps.get(diagnosis.failure.at) {
        Some(Step::Call { call, .. }) => format!("{name}::{}", call.method.name),
        Some(Step::Timers { .. }) => name.to_string(),
        // New instances differ already.
        None => format!("{name}::default"),
    };
    match diagnosis.failure.defect {
        Defect::Panics => format!("`{failing}` panics."),
        Defect::MigrationFails => format!("`{name}` cannot be migrated."),
        Defect::StopsNodes => format!("`{failing}` stops every node."),
        Defect::StaysDue => format!("`{name}` has a timer that stays due."),
        Defect::UnreadableArguments => {
            format!("`{failing}` cannot be called: nodes cannot read its arguments.")
        }
        Defect::UnreadableResult => {
            format!("`{failing}` returns a result that cannot be stored.")
        }
        Defect::QueryWrites => format!("`{failing}` takes `&self`, but changes the state."),
        Defect::CannotBeSerialized => format!("`{name}` cannot be serialized."),
        Defect::CannotBeLoaded => format!("`{name}` cannot be loaded again."),
        Defect::LostInSnapshot | Defect::ChangedBySnapshot => {
            format!("`{name}` does not survive a snapshot.")
        }
        Defect::DifferentResults | Defect::DifferentStates => {
            format!("`{failing}` is not deterministic.")
        }
    }
}

fn advice(defect: Defect, is_durable: bool) -> &'static str {
    match defect {
        Defect::CannotBeSerialized
        | Defect::CannotBeLoaded
        | Defect::LostInSnapshot
        | Defect::ChangedBySnapshot
            if is_durable =>
        {
            DURABLE_SNAPSHOT_ADVICE
        }
        Defect::StopsNodes => STOP_ADVICE,
        Defect::Panics | Defect::MigrationFails => PANIC_ADVICE,
        Defect::StaysDue => TIMER_ADVICE,
        Defect::QueryWrites => QUERY_ADVICE,
        Defect::UnreadableArguments | Defect::UnreadableResult => FORMAT_ADVICE,
        Defect::CannotBeSerialized
        | Defect::CannotBeLoaded
        | Defect::LostInSnapshot
        | Defect::ChangedBySnapshot => SNAPSHOT_ADVICE,
        Defect::DifferentResults | Defect::DifferentStates => DETERMINISM_ADVICE,
    }
}

pub(crate) fn repeat(seed: u64) -> String {
    let next = seed.saturating_add(1);
    format!("Found with seed {seed}. To repeat it, run the seeds {seed}..{next}.")
}

/// The calls with their results.
fn calls(service: &dyn AnyService, diagnosis: &Diagnosis) -> String {
    let Diagnosis { steps, failure, period } = diagnosis;
    let mut instance = Instance::new(service);
    // If a call fails, `instance` still has the replies of the earlier calls.
    let _ = instance.run(steps);
    let mut rows = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        rows.push((describe(step), usual_result(step, instance.replies.get(index))));
    }
    let snapshot = "(snapshot and restore)".to_string();
    match failure.defect {
        Defect::CannotBeSerialized => rows.push((snapshot.clone(), failing_results(failure))),
        Defect::DifferentStates | Defect::ChangedBySnapshot => {}
        _ => rows[failure.at].1 = failing_results(failure),
    }
    if failure.defect == Defect::LostInSnapshot {
        rows.insert(failure.at - failure.at % period, (snapshot, Vec::new()));
    }
    table(&rows) + &states(failure)
}

fn describe(step: &Step) -> String {
    match step {
        Step::Call { call, .. } => call.to_string(),
        Step::Timers { .. } => "(time passes)".into(),
    }
}

/// Shows where two states differ, if they do.
pub(crate) fn states(Failure { defect, what, .. }: &Failure) -> String {
    match defect {
        Defect::DifferentStates => {
            format!("\n    Another node then has a different state: {what}\n")
        }
        Defect::ChangedBySnapshot => {
            format!("\n    A node that has loaded a snapshot has a different state: {what}\n")
        }
        _ => String::new(),
    }
}

/// What happened, with the results beside it.
pub(crate) fn table(rows: &[(String, Vec<String>)]) -> String {
    let width = rows.iter().map(|(text, _)| text.chars().count()).max().unwrap_or_default();
    let mut table = String::new();
    for (text, results) in rows {
        let first = results.first().map_or("", String::as_str);
        table += format!("    {text:width$}  {first}").trim_end();
        table += "\n";
        for result in results.iter().skip(1) {
            table += &format!("    {:width$}  {result}\n", "");
        }
    }
    table
}

fn usual_result(step: &Step, reply: Option<&Vec<u8>>) -> Vec<String> {
    let call = match step {
        Step::Call { call, .. } => call,
        Step::Timers { .. } => {
            let called = reply.map(|names| String::from_utf8_lossy(names).into_owned());
            return called.map(|names| format!("calls {names}")).into_iter().collect();
        }
    };
    let result = reply.map(|reply| call.show_reply(reply)).unwrap_or_default();
    // A method that returns nothing has no result to show.
    if result == "()" { Vec::new() } else { vec![format!("returns {result}")] }
}

/// What went wrong in the last step.
pub(crate) fn failing_results(failure: &Failure) -> Vec<String> {
    let Failure { defect, what, other, .. } = failure;
    match defect {
        Defect::Panics => vec![format!("panics: {what}")],
        Defect::StopsNodes => vec![format!("calls `or_stop`: {what}")],
        Defect::CannotBeSerialized
        | Defect::CannotBeLoaded
        | Defect::StaysDue
        | Defect::MigrationFails
        | Defect::UnreadableArguments
        | Defect::UnreadableResult => vec![format!("fails: {what}")],
        Defect::LostInSnapshot => {
            vec![format!("returns {what},"), format!("but {other} without the snapshot")]
        }
        Defect::DifferentResults => {
            vec![format!("returns {what} on one node,"), format!("but {other} on another")]
        }
        Defect::DifferentStates | Defect::ChangedBySnapshot => Vec::new(),
        Defect::QueryWrites => vec!["changes the state".into()],
    }
}

/// Describes a failure that we could not reproduce.
pub(crate) fn happened_once(
    service: &dyn AnyService, steps: &[Step], failure: &Failure, seed: u64,
) -> String {
    let call =
        steps.get(failure.at).map_or("A call".into(), |step| format!("`{}`", describe(step)));
    let results = failing_results(failure).join(" ");
    format!(
        "`{}` is not deterministic.\n\n{call} {results}\n{}\n\
         This did not happen again with the same seed.\n\n{DETERMINISM_ADVICE}\n\n{}",
        service.name(),
        states(failure),
        repeat(seed)
    )
}
