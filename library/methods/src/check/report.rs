//! What went wrong, in words.

use super::any::AnyService;
use super::reference::{Defect, Diagnosis, Failure, Instance, Step};

/// A state with a longer text is not shown.
const MAX_STATE: usize = 300;

/// The start date, which users need to know to write an example with a date.
pub(crate) const BEGINNING: &str = "All tests begin on 15 January 2027, at 8:00 UTC.";

const PANIC_ADVICE: &str = "\
It panics on every node, and whatever it changed before the panic stays changed.
Return an `Option` or a `Result` instead.";

const DURABLE_PANIC_ADVICE: &str = "\
It panics on every node. Return an `Option` or a `Result` instead.";

const STOP_ADVICE: &str = "\
`or_stop()` is only for machine failures, such as a full disk. This error comes from the
arguments or the data, so every node would stop at it, and would stop again after each restart.
Return it to the caller instead.";

const LATE_SNAPSHOT_ADVICE: &str = "\
`Durable::snapshot` must take its view of the store before it returns, because the function that it
returns runs later, on another thread. A node that loads this snapshot would apply the call twice.";

const DURABLE_SNAPSHOT_ADVICE: &str = "\
A node loads a snapshot when it is new or has fallen far behind, and backups are snapshots too.
`Durable::restore` must restore everything that the methods depend on. Look for
- keys or IDs that the snapshot leaves out, and that `restore` assigns again;
- one of the store's own counters, such as the next ID;
- a table that the snapshot forgets, or a field that is kept outside the store.";

const TIMER_ADVICE: &str = "\
The cluster calls a `#[call_at(…)]` method when it is due. The method must change the state so that
it is next due at a later time, or not at all. It may be called late, for example after an outage,
so it must handle everything that is due at or before `little_raft_methods::now()`.";

const QUERY_ADVICE: &str = "\
A `&self` method runs on only one node and is not in the log, so its changes are lost.
Make it take `&mut self`, even if the compiler does not require that, as with a `Cell` or a
database connection.";

const CHECKPOINT_ADVICE: &str = "\
Only `Durable::checkpoint` may make changes durable. Otherwise the node would apply calls twice \
when it
replays its log. Keep one transaction open from each checkpoint to the next.";

const FORMAT_ADVICE: &str = "\
Serde must be able to read what it has written. Look for
- a field with `skip_serializing_if`, but without `#[serde(default)]`;
- a `Serialize` and a `Deserialize` that do not match.";

const SNAPSHOT_ADVICE: &str = "\
A node loads a snapshot when it starts or has fallen far behind, so the snapshot must restore the
whole state. Look for
- a field with `#[serde(skip)]`;
- a `Serialize` and a `Deserialize` that do not match;
- a `Clone` that shares data with the original, such as an `Arc`;
- containers that reuse free slots, such as `Slab`, `SlotMap` and `StableGraph`: use a \
`BTreeMap`;
- a `PriorityQueue` with equal priorities, or a `HashMap` with a fixed hasher: their order is not \
serialized.";

const DURABLE_DETERMINISM_ADVICE: &str = "\
That includes what the store does for them, such as a default value that reads the clock. If equal
states may write different bytes, set `Durable::DIGEST`.";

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
    let method = |index: usize| match diagnosis.steps.get(index) {
        Some(Step::Call { call, .. }) => format!("{name}::{}", call.method.name),
        Some(Step::Snapshot | Step::Timers { .. }) => name.to_string(),
        // New instances differ already.
        None => format!("{name}::default"),
    };
    let failing = method(diagnosis.failure.at);
    match diagnosis.failure.defect {
        Defect::Panics => format!("`{failing}` panics."),
        Defect::MigrationFails => format!("`{name}` cannot be migrated."),
        Defect::StopsNodes => format!("`{failing}` stops every node."),
        Defect::LateSnapshot => format!("`{name}::snapshot` takes its view too late."),
        Defect::StaysDue => format!("`{name}` has a timer that stays due."),
        Defect::UnreadableArguments => {
            format!("`{failing}` cannot be called: nodes cannot read its arguments.")
        }
        Defect::UnreadableResult => {
            format!("`{failing}` returns a result that cannot be stored.")
        }
        Defect::QueryWrites => format!("`{failing}` takes `&self`, but changes the state."),
        Defect::NotAtCheckpoint => {
            format!("`{name}` does not return to its checkpoint after a crash.")
        }
        Defect::CannotBeSerialized => format!("`{name}` cannot be serialized."),
        Defect::CannotBeLoaded => format!("`{name}` cannot be loaded again."),
        Defect::LostInSnapshot => {
            format!("`{name}` does not survive a snapshot.")
        }
        Defect::DifferentResults | Defect::DifferentStates => {
            format!("`{}` is not deterministic.", method(diagnosis.differing))
        }
    }
}

fn advice(defect: Defect, is_durable: bool) -> &'static str {
    match defect {
        // Whether the changes from before the panic survive depends on the store.
        Defect::Panics if is_durable => DURABLE_PANIC_ADVICE,
        Defect::CannotBeSerialized | Defect::CannotBeLoaded | Defect::LostInSnapshot
            if is_durable =>
        {
            DURABLE_SNAPSHOT_ADVICE
        }
        Defect::StopsNodes => STOP_ADVICE,
        Defect::LateSnapshot => LATE_SNAPSHOT_ADVICE,
        Defect::Panics | Defect::MigrationFails => PANIC_ADVICE,
        Defect::StaysDue => TIMER_ADVICE,
        Defect::QueryWrites => QUERY_ADVICE,
        Defect::NotAtCheckpoint => CHECKPOINT_ADVICE,
        Defect::UnreadableArguments | Defect::UnreadableResult => FORMAT_ADVICE,
        Defect::CannotBeSerialized | Defect::CannotBeLoaded | Defect::LostInSnapshot => {
            SNAPSHOT_ADVICE
        }
        Defect::DifferentResults | Defect::DifferentStates => DETERMINISM_ADVICE,
    }
}

pub(crate) fn repeat(seed: u64) -> String {
    let next = seed.saturating_add(1);
    format!("Found with seed {seed}. To repeat it, run the seeds {seed}..{next}.")
}

/// The calls with their results.
fn calls(service: &dyn AnyService, diagnosis: &Diagnosis) -> String {
    let Diagnosis { steps, failure, .. } = diagnosis;
    let mut texts = Vec::new();
    for step in steps {
        texts.push(match step {
            Step::Call { call, .. } => call.to_string(),
            Step::Snapshot => "(snapshot and restore)".into(),
            Step::Timers { .. } => "(time passes)".into(),
        });
    }
    let mut instance = Instance::new(service);
    // If a call fails, this has the replies before it.
    let _ = instance.run(steps, false);
    let mut rows = Vec::new();
    for (index, text) in texts.into_iter().enumerate() {
        let results = if index == failure.at {
            failing_results(failure)
        } else {
            usual_result(&steps[index], instance.replies.get(index))
        };
        rows.push((text, results));
    }
    table(&rows) + &states(failure)
}

/// Shows both states, if they differ and are short enough.
pub(crate) fn states(failure: &Failure) -> String {
    let Failure { defect, what, other, .. } = failure;
    // Both are empty if the state has no text format.
    let is_legible = (1..MAX_STATE).contains(&what.len().max(other.len()));
    if *defect != Defect::DifferentStates || !is_legible {
        return String::new();
    }
    format!("\n    The state is then  {what}\n    on another node    {other}\n")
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
        Step::Snapshot => return Vec::new(),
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
        | Defect::LateSnapshot
        | Defect::NotAtCheckpoint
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
        Defect::DifferentStates => Vec::new(),
        Defect::QueryWrites => vec!["changes the state".into()],
    }
}

/// Describes a failure that we could not bring about again.
pub(crate) fn happened_once(service: &dyn AnyService, failure: &Failure, seed: u64) -> String {
    let call = failure.call.as_ref().map_or("A call".into(), |call| format!("`{call}`"));
    let results = failing_results(failure).join(" ");
    format!(
        "`{}` is not deterministic.\n\n{call} {results}\n{}\n\
         This did not happen again with the same seed.\n\n{DETERMINISM_ADVICE}\n\n{}",
        service.name(),
        states(failure),
        repeat(seed)
    )
}
