//! The simulator with the core of Little Raft.

use little_raft_simulator::{Counters, Faults, Registers, Simulation};
use std::time::Duration;

/// Runs a cluster with these faults. No invariant may be violated.
fn run(faults: Faults, seed: u64) -> Counters {
    let mut simulation = Simulation::with_faults(Registers::default(), faults, seed);
    simulation.run().unwrap_or_else(|violation| panic!("seed {seed} violates {violation}"));
    *simulation.counters()
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn all_invariants_hold_with_many_seeds_and_everything_happens() {
    let mut total = Counters::default();
    // Of the mutants that these seeds find, the last one shows at seed 1002.
    for seed in 0..1_100 {
        let mut simulation = Simulation::new(Registers::default(), seed);
        simulation.run().unwrap_or_else(|violation| panic!("seed {seed} violates {violation}"));
        total.add(simulation.counters());
    }
    for (name, count) in total.all() {
        assert!(count > 0 || name == "undecided", "never in all these runs: {name}");
    }
    assert!(total.undecided <= 3, "{} histories are undecided", total.undecided);
}

#[test]
fn a_seed_always_leads_to_the_same_run() {
    for seed in [3, 14, 15] {
        let run = || {
            let mut simulation = Simulation::new(Registers::default(), seed).traced();
            let result = simulation.run();
            (result, *simulation.counters(), simulation.trace().to_vec())
        };
        assert_eq!(run(), run());
    }
}

#[test]
fn a_cluster_without_faults_loses_nothing() {
    let counters = run(Faults::none(3), 1);
    assert_eq!(counters.lost, 0);
    assert_eq!(counters.depositions, 0);
    assert_eq!(counters.overwritten, 0);
    assert!(counters.acknowledged > 100);
}

#[test]
fn a_history_that_takes_too_long_is_counted() {
    assert_eq!(run(Faults::none(3), 1).undecided, 0);
    let registers = Registers::default().with_steps(10);
    let mut simulation = Simulation::with_faults(registers, Faults::none(3), 1);
    simulation.run().expect("an undecided history violates no invariant");
    assert_eq!(simulation.counters().undecided, 4, "one for each register");
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn a_fsync_that_never_ends_stops_only_one_replica() {
    let mut tested = 0;
    for seed in 0..80 {
        let stalls = Some(Duration::from_secs(12));
        let mut faults = Faults::none(3);
        faults.stalls = stalls;
        let counters = run(faults, seed);
        if counters.endless_fsyncs == 1 && counters.stalled_fsyncs == 0 {
            tested += 1;
            assert!(counters.acknowledged > 300, "seed {seed}: {}", counters.acknowledged);
        }
    }
    assert!(tested > 3, "only {tested} seeds have exactly one fsync that never ends");
}

#[test]
fn all_replicas_restart_with_a_long_log_after_the_snapshot() {
    for seed in 0..10 {
        let mut faults = Faults::none(3);
        faults.max_batch = 1 + seed as usize % 3;
        faults.max_inflight = 1 + seed as usize % 3;
        faults.snapshot_delta = 1_500;
        faults.clients = Duration::from_millis(10);
        faults.restart_all = true;
        faults.state_on_disk = seed % 2 == 0;
        let counters = run(faults, seed);
        assert!(counters.committed > 1_000, "only {} entries", counters.committed);
        assert_eq!(counters.restarts_of_all, 1);
    }
}

#[test]
fn wrong_hints_at_one_replica_never_depose_a_healthy_leader() {
    let mut suspicions = 0;
    for seed in 0..30 {
        let voters = [2, 3, 5][seed as usize % 3];
        let wrong_hints = Some(Duration::from_millis(30));
        let mut faults = Faults::none(voters);
        faults.wrong_hints = wrong_hints;
        faults.misled = 1;
        let counters = run(faults, seed);
        assert_eq!(counters.depositions, 0, "seed {seed}");
        suspicions += counters.suspicions;
    }
    assert!(suspicions > 100, "only {suspicions} requests for pre-votes came of the hints");
}

#[test]
fn hints_make_a_failover_faster_than_the_election_timeout() {
    let mut faults = Faults::none(3);
    faults.election_timeout_range = (Duration::from_secs(2), Duration::from_secs(4));
    faults.duration = Duration::from_secs(60);
    faults.crashes = Some(Duration::from_secs(4));
    let acknowledged = |crash_hints| -> u64 {
        let mut faults = faults.clone();
        faults.crash_hints = crash_hints;
        let run = |seed| run(faults.clone(), seed).acknowledged;
        (0..10).map(run).sum()
    };
    let without = acknowledged(false);
    let with = acknowledged(true);
    assert!(with > without + without / 5, "{with} writes with hints, {without} without");
}
