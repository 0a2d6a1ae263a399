//! Real servers and clients in simulated clusters.

#![allow(missing_docs)]

mod fuzz;

use little_raft_node::replicated;
use little_raft_node_logic::simulation::untyped_arguments;
use little_raft_node_simulator::simulator::Random;
use little_raft_node_simulator::simulator::{
    Binary, Call, Cluster, Coverage, Fault, Scenario, Workload,
};
use serde::{Deserialize, Serialize};
use simulate_nodes::{Ledger, Rules};
use std::time::Duration;

/// The events that the runs must cover.
const EVENTS: &[&str] = &[
    "archived entries read",
    "backups fetched",
    "backups interrupted",
    "bits flipped",
    "bootstraps interrupted",
    "calls done",
    "changes done",
    "clones stopped",
    "clusters bootstrapped in place",
    "clusters restored",
    "failed machines stopped",
    "failovers after slow disks",
    "faulty minorities survived",
    "migrations tried",
    "mistakes undone",
    "nodes joined by themselves",
    "old programs stopped",
    "promotions left to the leader",
    "reads in the process",
    "recoveries of a bare quorum",
    "recoveries on slow disks",
    "restarts by the supervisor",
    "rollbacks with few witnesses",
    "second changes done",
    "slow queries",
    "snapshots fetched",
    "snapshots healed",
    "sockets full",
    "stuck calls named",
    "timers",
    "times compared with the clocks",
    "unsound nodes stopped",
    "volumes came back",
];

fn run(seed: u64) -> (Coverage, Vec<String>) {
    run_scenario(Scenario::draw(seed), seed)
}

fn run_scenario(scenario: Scenario, seed: u64) -> (Coverage, Vec<String>) {
    let mut ledger = Ledger;
    let mut cluster = Cluster::new(&mut ledger, scenario, seed);
    if let Err(violation) = cluster.run() {
        panic!("{}\nseed {seed} violates {violation}", cluster.trace().join("\n"));
    }
    (cluster.coverage().clone(), cluster.trace().to_vec())
}

#[test]
fn all_invariants_hold_with_a_few_seeds() {
    for seed in 10..40 {
        run(seed);
    }
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn all_invariants_hold_under_all_kinds_of_faults() {
    let mut total = Coverage::default();
    let mut rules = Rules::listen();
    for seed in 0..150 {
        total.add(&run(seed).0);
    }
    // Only a long run reaches all rules. This shows that we recognize those that were reached.
    rules.end_run();
    let reached = rules.counts().filter(|(_, runs)| *runs > 0).count();
    assert!(reached > 30, "{rules:#?}");
    // Some things are rare, and any change to the node reshuffles the runs. So we go on with the seeds
    // that can still add something.
    for seed in 150..2_000 {
        let lacks_event = EVENTS.iter().any(|event| !total.events.contains_key(event));
        let lacks = |fault: &Fault| !total.faults.contains_key(fault);
        if lacks_event || Scenario::draw(seed).faults.iter().any(lacks) {
            total.add(&run(seed).0);
        }
    }
    for fault in Fault::ALL {
        assert!(total.faults.contains_key(fault), "{fault:?} never happened: {total:#?}");
    }
    for event in EVENTS {
        assert!(total.events.contains_key(event), "no {event}: {total:#?}");
    }
}

#[test]
fn slow_links_and_slow_name_servers_are_not_taken_for_other_faults() {
    for seed in 0..4 {
        let scenario = Scenario {
            founders: 3,
            faults: vec![Fault::SlowLink, Fault::Crash],
            fault_interval: Duration::from_secs(8),
            max_outage: Duration::from_secs(20),
            duration: Duration::from_secs(60),
            call_interval: Duration::from_millis(500),
            lookup: Duration::from_secs(7),
            ..Scenario::short(seed)
        };
        run_scenario(scenario, seed);
    }
}

/// Random scenarios rarely misroute a connection in the middle of a move, so here we do nothing else.
#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn moves_are_safe_while_old_addresses_lead_to_new_machines() {
    for seed in 0..60 {
        let scenario = Scenario {
            founders: 3,
            clients: 1,
            call_interval: Duration::from_millis(200),
            duration: Duration::from_secs(15),
            faults: vec![Fault::Misrouting, Fault::MoveSome, Fault::MoveDuringChange],
            fault_interval: Duration::from_secs(1),
            max_outage: Duration::from_secs(12),
            ..Scenario::without_lasting_faults(seed)
        };
        run_scenario(scenario, seed);
    }
}

#[test]
fn a_seed_repeats_a_run_exactly() {
    for seed in 0..10 {
        assert_eq!(run(seed), run(seed));
    }
}

/// Deposits, of which one is as large as a call may be.
#[derive(Default)]
struct OneLargeCall {
    calls: usize,
    has_result: bool,
}

impl OneLargeCall {
    const ID: usize = 5;
}

impl Workload for OneLargeCall {
    fn binaries(&self, scenario: &Scenario) -> Vec<Binary> {
        Ledger.binaries(scenario)
    }

    fn next_call(&mut self, _: &mut Random) -> Option<Call> {
        let length = if self.calls == Self::ID { 4_000_000 } else { 1 };
        self.calls += 1;
        let arguments = untyped_arguments(&(1_u64, "x".repeat(length)));
        Some(Call { method: "deposit", text: "deposit".into(), arguments, is_command: true })
    }

    fn observe(&mut self, call: usize, _: &[u8]) {
        self.has_result |= call == Self::ID;
    }
}

#[test]
fn a_large_write_over_slow_links_costs_no_election() {
    let mut results = 0;
    for seed in 0..8 {
        let scenario = Scenario {
            founders: 3,
            clients: 1,
            call_interval: Duration::from_millis(500),
            duration: Duration::from_secs(20),
            faults: Vec::new(),
            // 10 Mbit/s, and a round trip of up to 240 ms.
            bandwidth: Some(1_250_000),
            max_latency: Duration::from_millis(120),
            memory_budget: 128 << 20,
            max_apply: Vec::new(),
            disk_size: None,
            ..Scenario::without_lasting_faults(seed)
        };
        let mut workload = OneLargeCall::default();
        let mut cluster = Cluster::new(&mut workload, scenario, seed);
        cluster.run().unwrap();
        assert_eq!(cluster.leaderships(), 1, "seed {seed}");
        // Some clients give up earlier.
        results += usize::from(workload.has_result);
    }
    assert!(results > 0);
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Page {
    text: String,
}

#[replicated]
impl Page {
    pub fn fill(&mut self, length: usize) {
        self.text = "x".repeat(length);
    }
}

/// Small writes to a state of many chunks.
struct LargeState {
    bytes: usize,
}

impl Workload for LargeState {
    fn binaries(&self, _: &Scenario) -> Vec<Binary> {
        vec![Binary::durable::<Page>()]
    }

    fn next_call(&mut self, _: &mut Random) -> Option<Call> {
        let arguments = untyped_arguments(&(self.bytes,));
        Some(Call { method: "fill", text: "fill".into(), arguments, is_command: true })
    }
}

/// A node is added over a long link, under a load that never stops. The log holds less than a tenth
/// of a second of it.
fn far_newcomer() -> Scenario {
    Scenario {
        founders: 1,
        clients: 1,
        call_interval: Duration::from_millis(20),
        duration: Duration::from_secs(8),
        faults: vec![Fault::Add],
        fault_interval: Duration::from_secs(2),
        max_latency: Duration::from_millis(60),
        bandwidth: None,
        max_fsync: Duration::from_millis(1),
        memory_budget: 128 << 20,
        snapshot_growth: 1_500,
        ..quiet()
    }
}

/// A scenario whose appliers are fast and whose disks are large.
fn quiet() -> Scenario {
    Scenario { max_apply: Vec::new(), disk_size: None, ..Scenario::without_lasting_faults(0) }
}

fn coverage_of(mut workload: impl Workload, scenario: Scenario, seed: u64) -> Coverage {
    let mut cluster = Cluster::new(&mut workload, scenario, seed);
    if let Err(violation) = cluster.run() {
        panic!("{}\n{cluster:?}\nviolates {violation}", cluster.trace().join("\n"));
    }
    cluster.coverage().clone()
}

/// With one chunk in each round trip, this transfer would take well over a minute.
#[test]
fn a_long_link_carries_many_chunks_at_once() {
    let coverage = coverage_of(LargeState { bytes: 1_000_000 }, far_newcomer(), 0);
    assert!(coverage.simulated < Duration::from_secs(40), "{coverage:?}");
}

#[test]
fn a_large_state_gets_through_a_thin_link_with_one_snapshot_however_small_the_log_is() {
    let scenario = Scenario { bandwidth: Some(20_000), ..far_newcomer() };
    let coverage = coverage_of(LargeState { bytes: 500_000 }, scenario, 0);
    assert_eq!(coverage.events["snapshots fetched"], coverage.faults[&Fault::Add]);
    assert!(coverage.events.contains_key("archived entries read"));
}

#[test]
fn the_log_stays_bounded_while_a_quorum_applies_slowly() {
    let scenario = Scenario {
        founders: 3,
        clients: 3,
        call_interval: Duration::from_millis(5),
        duration: Duration::from_secs(40),
        faults: Vec::new(),
        max_apply: [0, 3_000, 3_000].map(Duration::from_millis).into(),
        memory_budget: 200_000,
        ..far_newcomer()
    };
    coverage_of(Ledger, scenario, 0);
}

/// Half of the disk is the reserve, and the other half has room for one backup but not for two.
#[test]
fn exports_and_backups_leave_the_wal_its_space() {
    let scenario = Scenario {
        founders: 1,
        duration: Duration::from_secs(30),
        faults: vec![Fault::Backup, Fault::Backup, Fault::Add],
        fault_interval: Duration::from_millis(500),
        max_latency: Duration::from_millis(10),
        disk_size: Some(800_000),
        ..far_newcomer()
    };
    // It takes some luck for the files to be on one disk at the same time.
    let runs_out_of_space = |seed| {
        let coverage = coverage_of(LargeState { bytes: 300_000 }, scenario.clone(), seed);
        coverage.events.contains_key("files that did not fit")
    };
    assert!((0..10).any(runs_out_of_space));
}

/// With 64 entries in each round trip, the new node would fall further and further behind.
#[test]
fn a_far_replica_keeps_up_with_many_small_writes() {
    let scenario = Scenario {
        founders: 1,
        clients: 60,
        call_interval: Duration::from_millis(40),
        duration: Duration::from_secs(4),
        faults: vec![Fault::Add],
        fault_interval: Duration::from_secs(1),
        max_latency: Duration::from_millis(120),
        max_fsync: Duration::from_micros(100),
        bandwidth: None,
        snapshot_growth: 16 << 20,
        memory_budget: 128 << 20,
        ..quiet()
    };
    let mut workload = LargeState { bytes: 1 };
    let mut cluster = Cluster::new(&mut workload, scenario, 0);
    cluster.run_until(Duration::from_secs(15)).unwrap();
    assert!(cluster.coverage().faults.contains_key(&Fault::Add));
    assert!(cluster.coverage().simulated < Duration::from_secs(12), "{cluster:#?}");
}

/// Runs the first `seeds` seeds, passing each one's scenario through `adjust`.
fn run_adjusted(seeds: u64, adjust: impl Fn(Scenario) -> Scenario) {
    for seed in 0..seeds {
        let mut ledger = Ledger;
        let mut cluster =
            Cluster::new(&mut ledger, adjust(Scenario::without_lasting_faults(seed)), seed);
        if let Err(violation) = cluster.run() {
            panic!(
                "{}\n{cluster:#?}\nseed {seed} violates {violation}",
                cluster.trace().join("\n")
            );
        }
    }
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn small_clusters_survive_moves_in_the_middle_of_membership_changes() {
    run_adjusted(100, |scenario| Scenario {
        founders: scenario.founders.min(3),
        clients: 1,
        call_interval: Duration::from_millis(300),
        duration: Duration::from_secs(10),
        faults: vec![Fault::Demote, Fault::MoveDuringChange, Fault::MoveDuringChange],
        max_outage: scenario.max_outage.min(Duration::from_secs(1)),
        max_latency: Duration::from_millis(40),
        ..scenario
    });
}

/// A vote from one of the slow nodes takes longer than the election timeout of the fast one.
#[test]
fn nodes_with_very_unequal_disks_elect_a_leader() {
    run_adjusted(10, |scenario| Scenario {
        founders: 3,
        duration: Duration::from_secs(30),
        faults: vec![Fault::Crash, Fault::Blackout, Fault::StuckCall],
        snapshot_growth: 1 << 20,
        disk_size: None,
        fault_interval: Duration::from_secs(8),
        fsync_delays: [0, 1_000, 1_000].map(Duration::from_millis).into(),
        ..scenario
    });
}

#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn the_clusters_of_check_have_all_faults_that_matter() {
    let mut total = Coverage::default();
    for seed in 0..400 {
        let mut ledger = Ledger;
        let mut cluster = Cluster::new(&mut ledger, Scenario::short(seed), seed);
        cluster.run().unwrap_or_else(|violation| panic!("seed {seed} violates {violation}"));
        total.add(cluster.coverage());
    }
    assert!(total.events["calls done"] > 3_000, "{total:?}");
    assert!(total.events["snapshots written"] > 100, "{total:?}");
    assert!(total.events["snapshots loaded"] > 20, "{total:?}");
}
