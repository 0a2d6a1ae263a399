//! Real servers and clients in simulated clusters.

use little_raft_sim::node::{Cluster, Coverage, Fault, Ledger, Scenario};

fn run(seed: u64) -> (Coverage, Vec<String>) {
    let mut ledger = Ledger;
    let mut cluster = Cluster::new(&mut ledger, Scenario::draw(seed), seed);
    if let Err(violation) = cluster.run() {
        panic!("{}\nseed {seed} violates {violation}", cluster.trace().join("\n"));
    }
    (cluster.coverage().clone(), cluster.trace().to_vec())
}

#[test]
fn all_invariants_hold_under_all_kinds_of_faults() {
    let mut total = Coverage::default();
    for seed in 0..150 {
        total.add(&run(seed).0);
    }
    for fault in Fault::ALL {
        assert!(total.faults.contains_key(&fault), "{fault:?} never happened: {total:#?}");
    }
    for event in [
        "calls done",
        "changes done",
        "clones stopped",
        "failed machines stopped",
        "nodes joined by themselves",
        "snapshots fetched",
        "snapshots healed",
        "stuck calls named",
        "timers",
        "unsound nodes stopped",
    ] {
        assert!(total.events.contains_key(event), "no {event}: {total:#?}");
    }
}

#[test]
fn a_seed_repeats_a_run_exactly() {
    for seed in 0..10 {
        assert_eq!(run(seed), run(seed));
    }
}

#[test]
fn bytes_that_make_no_sense_cause_no_panic() {
    for seed in 0..100 {
        let scenario = Scenario { corruption: 0.01, ..Scenario::draw(seed) };
        let _ = Cluster::new(&mut Ledger, scenario, seed).run();
    }
}
