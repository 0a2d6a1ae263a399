//! Asks porcupine-rs whether a history of registers is linearizable, one key at a time.
//!
//! ```text
//! check_registers HISTORY PICTURE
//! ```
//!
//! The history has one [`Call`] on each line, in JSON. We exit with 0 if it is linearizable, with 1
//! if it is not, and with 2 if we cannot tell. For the first few keys that are not, we print the
//! offending calls. The first of them is also drawn in `PICTURE`, which is a web page.

use porcupine_rs::{
    CheckResult, Model, Operation, check_operations_info, check_operations_timeout, visualize_path,
};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fmt, fs};

/// How long the search may take for one key. It usually needs milliseconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// One fault often spoils many keys in the same way, so we only explain this many.
const MAX_EXPLAINED: usize = 3;

/// The contents of a register, or `None` if its key is missing. No string is written twice.
type Value = Option<String>;

#[derive(Clone, Debug, Deserialize)]
struct Call {
    client: u32,
    node: u64,
    key: String,
    /// Nanoseconds since the start of the run, like `end`.
    start: i64,
    end: i64,
    #[serde(flatten)]
    request: Request,
    outcome: Outcome,
    /// What a read returned, or what a compare-and-swap found instead of the expected value.
    found: Value,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Read,
    Write { value: Value },
    Cas { expected: Value, value: Value },
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Ok,
    /// A compare-and-swap found another value.
    Mismatch,
    /// The cluster said that the call had no effect.
    Refused,
    /// The call may take effect at any time after its start, or never.
    Unknown,
}

impl Call {
    /// The value that the call tried to store.
    fn written(&self) -> Option<&Value> {
        match &self.request {
            Request::Read => None,
            Request::Write { value } | Request::Cas { value, .. } => Some(value),
        }
    }

    /// The value that the register must have held if the call took effect.
    fn observed(&self) -> Option<&Value> {
        match &self.request {
            Request::Read => Some(&self.found),
            Request::Cas { .. } if self.outcome == Outcome::Mismatch => Some(&self.found),
            Request::Cas { expected, .. } => Some(expected),
            Request::Write { .. } => None,
        }
    }
}

#[derive(Clone, Debug)]
struct Register;

impl Model for Register {
    type State = Value;
    type Op = Call;
    type Metadata = ();

    fn init() -> Value {
        None
    }

    fn step(state: &Value, call: &Call) -> (bool, Value) {
        match &call.request {
            Request::Read => (call.found == *state, state.clone()),
            Request::Write { value } => (true, value.clone()),
            Request::Cas { expected, .. } if call.outcome == Outcome::Mismatch => {
                (call.found == *state && expected != state, state.clone())
            }
            Request::Cas { expected, value } if expected == state => (true, value.clone()),
            Request::Cas { .. } => (call.outcome == Outcome::Unknown, state.clone()),
        }
    }

    fn describe_operation(call: &Call) -> String {
        let request = match &call.request {
            Request::Read => "read".to_string(),
            Request::Write { value } => format!("write {}", show(value)),
            Request::Cas { expected, value } => {
                format!("cas {} to {}", show(expected), show(value))
            }
        };
        match (&call.request, call.outcome) {
            (Request::Read, Outcome::Ok) | (_, Outcome::Mismatch) => {
                format!("{request}: found {}", show(&call.found))
            }
            (_, outcome) => format!("{request}: {outcome:?}"),
        }
    }

    fn describe_state(state: &Value) -> String {
        show(state).to_string()
    }
}

fn show(value: &Value) -> &str {
    value.as_deref().unwrap_or("nothing")
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let start = self.start as f64 / 1e9;
        let end = self.end as f64 / 1e9;
        let call = Register::describe_operation(self);
        write!(f, "{start:.4} to {end:.4} s, client {} at node {}, {call}", self.client, self.node)
    }
}

/// Picks the calls of one key that the search has to put in order.
///
/// We leave out refused calls, so a refused write that somebody sees is a violation. We also leave
/// out writes with an unknown outcome whose value nobody saw. It is always legal to assume that
/// they never happened, and each of them would double the search.
fn operations(calls: &[Call]) -> Vec<Operation<Register>> {
    // A client only expects values that it has seen, so those count whatever the outcome was.
    let seen: BTreeSet<&Value> = calls.iter().filter_map(Call::observed).collect();
    let mut operations = Vec::new();
    for call in calls {
        let is_seen = call.written().is_some_and(|value| seen.contains(value));
        let return_time = match call.outcome {
            Outcome::Ok | Outcome::Mismatch => call.end,
            Outcome::Unknown if is_seen => i64::MAX,
            Outcome::Unknown | Outcome::Refused => continue,
        };
        operations.push(Operation {
            client_id: Some(call.client),
            call_time: call.start,
            return_time,
            op: call.clone(),
            metadata: None,
        });
    }
    operations
}

/// Prints where the longest legal order of a key's calls ends, and which call cannot follow.
fn explain(key: &str, calls: &[Call]) {
    let (_, info) = check_operations_info(&operations(calls));
    let operations = &info.partition_ops[0];
    let orders = info.partial_linearizations[0].iter();
    let longest = orders.max_by_key(|order| order.len()).cloned().unwrap_or_default();
    println!("\nKey {key} is not linearizable. The longest legal order of its calls ends with:");
    for index in &longest[longest.len().saturating_sub(4)..] {
        println!("    {}", operations[*index].op);
    }
    let left_over = (0..operations.len()).filter(|index| !longest.contains(index));
    let Some(next) = left_over.min_by_key(|index| operations[*index].return_time) else { return };
    let stuck = &operations[next].op;
    println!("  This call has to come next, but cannot:\n    {stuck}");
    if stuck.observed().is_some_and(Option::is_some) {
        match calls.iter().find(|call| call.written() == stuck.observed()) {
            Some(source) => println!("  The value that it saw comes from:\n    {source}"),
            None => println!("  Nobody wrote the value that it saw."),
        }
    }
}

fn check(history: &Path, picture: &Path) -> Result<ExitCode, Box<dyn Error>> {
    let mut keys: BTreeMap<String, Vec<Call>> = BTreeMap::new();
    for line in fs::read_to_string(history)?.lines() {
        let call: Call = serde_json::from_str(line)?;
        keys.entry(call.key.clone()).or_default().push(call);
    }
    let mut illegal = Vec::new();
    let mut undecided = 0;
    for (key, calls) in &keys {
        // The variant that also explains its verdict reports a timeout as a violation: see
        // testing/findings/porcupine-timeout-is-illegal.sh.
        match check_operations_timeout(&operations(calls), TIMEOUT) {
            CheckResult::Ok => {}
            CheckResult::Illegal => illegal.push(key),
            CheckResult::Unknown => undecided += 1,
        }
    }
    let legal = keys.len() - illegal.len() - undecided;
    println!("{legal} keys are linearizable, {} are not, {undecided} are undecided", illegal.len());
    let Some(first) = illegal.first() else {
        return Ok(if undecided == 0 { ExitCode::SUCCESS } else { ExitCode::from(2) });
    };
    for key in illegal.iter().take(MAX_EXPLAINED) {
        explain(key, &keys[*key]);
    }
    let (_, info) = check_operations_info(&operations(&keys[*first]));
    visualize_path(&info, picture)?;
    println!("\nKey {first} is drawn in {}", picture.display());
    Ok(ExitCode::FAILURE)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let result = match &arguments[..] {
        [history, picture] => check(Path::new(history), Path::new(picture)),
        _ => Err("usage: check_registers HISTORY PICTURE".into()),
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use porcupine_rs::check_operations;

    /// Judges calls that follow each other, given as the fields that differ between them.
    fn is_linearizable(lines: &[&str]) -> bool {
        let mut calls = Vec::new();
        for (number, line) in lines.iter().enumerate() {
            let times = format!(r#""start": {}, "end": {}"#, 2 * number, 2 * number + 1);
            let json = format!(r#"{{"client": 0, "node": 1, "key": "k", {times}, {line}}}"#);
            calls.push(serde_json::from_str(&json).unwrap());
        }
        check_operations(&operations(&calls))
    }

    const WRITE_A: &str = r#""op": "write", "value": "a", "outcome": "ok""#;
    const READ_A: &str = r#""op": "read", "found": "a", "outcome": "ok""#;
    const READ_B: &str = r#""op": "read", "found": "b", "outcome": "ok""#;

    #[test]
    fn a_refused_write_must_never_be_seen() {
        let write = r#""op": "write", "value": "b", "outcome": "refused""#;
        assert!(is_linearizable(&[WRITE_A, write, READ_A]));
        assert!(!is_linearizable(&[WRITE_A, write, READ_B]));
    }

    #[test]
    fn an_unanswered_write_takes_effect_late_or_never_but_only_once() {
        let write = r#""op": "write", "value": "b", "outcome": "unknown""#;
        assert!(is_linearizable(&[write, WRITE_A, READ_A]));
        assert!(is_linearizable(&[write, WRITE_A, READ_A, READ_B]));
        assert!(!is_linearizable(&[write, READ_B, WRITE_A, READ_B]));
    }

    #[test]
    fn a_swap_succeeds_exactly_if_it_finds_the_expected_value() {
        let swap = r#""op": "cas", "expected": "a", "value": "b", "outcome": "ok""#;
        assert!(is_linearizable(&[WRITE_A, swap, READ_B]));
        assert!(!is_linearizable(&[swap]));
        let mismatch = r#""op": "cas", "expected": "a", "outcome": "mismatch", "found": "a""#;
        assert!(!is_linearizable(&[WRITE_A, mismatch]));
    }
}
