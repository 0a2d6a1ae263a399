//! Trace validation: everything that the real `Replica` and `Raft` do in random runs must be a
//! behaviour of the specification in `testing/spec/src/raft/Raft.tla`.
//!
//! These runs only share `ready` and `append` with the simulator, and check none of its invariants,
//! so a mistake in one is unlikely to hide a bug from both. `TRACE_SEEDS=10000` makes more runs.

mod host;
mod process;
mod run;
mod validator;

use run::{Counts, Run};
use spec::raft::Step;

/// Enough for four or five elections. We compare whole logs after each event, so long runs are slow.
const EVENTS: usize = 600;

#[test]
fn the_code_follows_the_specification() {
    let seeds = std::env::var("TRACE_SEEDS").map_or(400, |seeds| seeds.parse().unwrap());
    let mut counts = Counts::new();
    for seed in 0..seeds {
        let mut run = Run::new(seed, &mut counts);
        let verdict = (0..EVENTS).try_for_each(|_| run.advance());
        let validator = run.validator;
        if let Err(error) = verdict {
            for (id, step) in &validator.steps {
                println!("{id}: {step:?}");
            }
            panic!("the specification rejects seed {seed}: {error}");
        }
        validator.check_invariants();
        for (_, step) in &validator.steps {
            *counts.entry("steps").or_default() += 1;
            let kind = match step {
                Step::Win => "elections",
                Step::Restart { .. } => "crashes",
                Step::EndChange => "membership changes",
                _ => continue,
            };
            *counts.entry(kind).or_default() += 1;
        }
    }
    println!("{counts:#?}");
    // A cluster that does nothing follows the specification too.
    assert_eq!(counts.len(), 8);
    assert!(counts.values().all(|count| *count as u64 >= seeds / 4));
}
