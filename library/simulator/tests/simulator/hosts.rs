//! Whole hosts in the simulator. `simulate_hosts --seed N` shows what happens in a seed that fails.

use clap::ValueEnum;
use little_raft_simulator::hosts::{KnownFault, Report, Run};
use std::collections::BTreeSet;
use std::ops::Range;

/// Returns the kinds of events that have happened.
fn pass(seeds: Range<u64>) -> BTreeSet<&'static str> {
    let mut events = BTreeSet::new();
    for seed in seeds {
        let report = Run::new(seed).finish();
        assert_eq!(report.violation, None, "seed {seed}");
        events.extend(report.counts.keys());
    }
    events
}

#[test]
fn hosts_keep_their_promises() {
    let events = pass(0..25);
    for event in ["writes", "reads", "changes", "installed snapshots", "power cuts", "audits"] {
        assert!(events.contains(event), "there were no {event}");
    }
}

#[test]
#[ignore = "scripts/long-tests runs it"]
fn hosts_keep_their_promises_under_rare_faults() {
    let events = pass(25..150);
    for event in [
        "audits of damaged disks",
        "bits flipped on the wire",
        "cloned clusters",
        "copied disks",
        "dissolved groups",
        "disks that were mounted over",
        "errors: busy",
        "errors: outdated",
        "failed fsyncs",
        "faults during recovery",
        "lasting faults",
        "lost folders",
        "panics in apply",
        "recoveries from a quorum",
        "repairs",
        "rolled-back disks",
        "starts at a wrong address",
        "threads that could not start",
        "wiped disks",
        "writes to a full disk",
    ] {
        assert!(events.contains(event), "there were no {event}");
    }
}

#[test]
fn a_seed_repeats_exactly_with_or_without_a_trace() {
    // The first trace switches logging on for the whole process, so these have to run before it.
    let untraced = [0, 1, 2].map(|seed| Run::new(seed).finish());
    for (seed, untraced) in (0..).zip(untraced) {
        let mut traced = Run::new(seed);
        traced.is_traced = true;
        let mut report = traced.finish();
        assert!(report.trace.iter().any(|line| line.contains("is the leader for term")));
        assert!(report == traced.finish(), "seed {seed}");
        report.trace.clear();
        assert_eq!(report, untraced);
    }
}

fn run_with(fault: KnownFault, seed: u64) -> Report {
    let mut run = Run::new(seed);
    run.known_fault = Some(fault);
    run.finish()
}

/// If this fails because you have fixed a fault, make its situation a part of the usual runs.
#[test]
#[ignore = "scripts/long-tests runs it"]
fn each_known_fault_is_still_found() {
    for &fault in KnownFault::value_variants() {
        let shows_fault = |report: Report| {
            let invariant = report.violation.map(|violation| violation.invariant);
            let has_served_before = report.counts.contains_key("slow disks for good");
            has_served_before && invariant == Some("a healthy quorum serves")
        };
        assert!((0..100).any(|seed| shows_fault(run_with(fault, seed))), "{fault:?}");
    }
}
