//! Runs the core in simulated clusters. The simulator and its invariants are in
//! `little_raft_simulator`.
//!
//! ```text
//! cargo test -p little_raft --test simulated
//! cargo run --release -p little_raft_simulator -- --seeds 0..10000          many more seeds
//! cargo run --release -p little_raft_simulator -- --seed 38 --trace         what happens with one seed
//! ```

use little_raft_simulator::Registers;

/// We start this high because the tests in `testing/suites` already cover the lowest seeds.
const FIRST: u64 = 1_000_000;

#[test]
fn no_seed_violates_an_invariant() {
    for seed in FIRST..FIRST + 200 {
        Registers::simulate(seed)
            .unwrap_or_else(|violation| panic!("seed {seed} violates {violation}"));
    }
}
