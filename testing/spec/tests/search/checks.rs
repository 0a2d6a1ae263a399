//! What we ask of the search of either specification.

use stateright::{Checker, Model};
use std::fmt::Debug;
use std::fs;

/// A file of this package.
pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The number of states that a table in the README has for a configuration.
fn published_states(config: &str) -> usize {
    let first_cell = format!("| `{config}` |");
    let readme = read("README.md");
    let row = readme.lines().find(|line| line.starts_with(&first_cell));
    let states = row.unwrap().rsplit('|').nth(2).unwrap();
    states.trim().replace(',', "").parse().unwrap()
}

/// Checks that the invariants hold in every state, and that some state has each of the situations.
pub(crate) fn assert_passes<
    M: Model<State: Clone + Debug + PartialEq, Action: Clone + Debug + PartialEq>,
>(
    search: impl Checker<M>, config: &str,
) {
    let search = search.join();
    search.assert_properties();
    // stateright also reports success for a search that was cut short.
    assert_eq!(search.unique_state_count(), published_states(config));
}

/// Checks that the search without `rule` finds a counterexample, and prints it.
pub(crate) fn assert_fails<
    M: Model<State: Clone + PartialEq, Action: Clone + Debug + PartialEq>,
>(
    search: impl Checker<M>, rule: impl Debug, invariant: impl Debug,
) {
    let Some(counterexample) = search.join().discoveries().into_values().next() else {
        panic!("{invariant:?} holds even without {rule:?}");
    };
    println!("Without {rule:?}, these steps break {invariant:?}:");
    for step in counterexample.into_actions() {
        println!("    {step:?}");
    }
}
