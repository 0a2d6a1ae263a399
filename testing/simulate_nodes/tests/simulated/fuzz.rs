//! The fuzz targets, with random inputs. `cargo fuzz` guides them by coverage.

#[path = "../../fuzz/src/lib.rs"]
#[allow(unreachable_pub)] // They are a library.
mod targets;

use little_raft_node_simulator::simulator::Random;
use rand::{RngExt, SeedableRng};

fn run(target: fn(&[u8]), seeds: u64) {
    for seed in 0..seeds {
        let mut random = Random::seed_from_u64(seed);
        let input: Vec<u8> = (0..random.random_range(1..40)).map(|_| random.random()).collect();
        let result = std::panic::catch_unwind(|| target(&input));
        assert!(result.is_ok(), "{input:?} causes a panic");
    }
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn edited_packets_cause_no_panic() {
    run(targets::connections, 500);
}

#[test]
fn edited_files_cause_no_panic() {
    run(targets::files, 300);
}

#[test]
fn edited_arguments_cause_no_panic() {
    run(targets::values, 20_000);
}
