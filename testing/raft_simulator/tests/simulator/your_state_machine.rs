//! The example of a user's state machine and storage, run as a user would.

#[path = "../../examples/your_state_machine.rs"]
#[allow(dead_code, unreachable_pub)]
mod example;

#[test]
fn the_example_violates_no_invariant_and_is_really_tested() {
    let counters = example::run(0..60).expect("all invariants hold");
    for (name, count) in counters.all() {
        let is_needed = ["acknowledged", "snapshots_sent", "restarts", "reads_ready"];
        assert!(count > 0 || !is_needed.contains(&name), "never in all these runs: {name}");
    }
}
