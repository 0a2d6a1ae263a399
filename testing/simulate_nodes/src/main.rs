//! Runs seeds of the simulator of nodes.
//!
//! ```text
//! cargo run --release -p simulate_nodes -- --from 0 --to 1000
//! cargo run --release -p simulate_nodes -- --seed 17
//! ```

use clap::Parser;
use little_raft_node_simulator::simulator::{Cluster, Coverage, Scenario};
use simulate_nodes::{Ledger, Rules};
use std::panic::catch_unwind;
use std::process::ExitCode;
use std::time::Instant;

/// A run with at least this many seeds must reach every rule. The number is a guess.
const LONG_RUN: u64 = 10_000;

/// Runs real servers and clients in simulated clusters with faults, and checks the invariants.
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The seed after the last one.
    #[arg(long, default_value_t = 1000)]
    to: u64,
    /// Ends after this many seconds, or after this many violations.
    #[arg(long, default_value_t = u64::MAX)]
    seconds: u64,
    #[arg(long, default_value_t = 10)]
    violations: u64,
    /// Runs only this seed, and shows what happens.
    #[arg(long)]
    seed: Option<u64>,
    /// Skips the seeds whose scenario does not have this text in its description, such as `Rollout`.
    #[arg(long)]
    only: Vec<String>,
    /// Shows how many seeds have reached each rule of the node, and fails if one was never reached.
    /// Runs of 10,000 seeds or more check that anyway.
    #[arg(long)]
    rules: bool,
}

fn run(seed: u64, arguments: &Arguments) -> (Coverage, Result<(), String>) {
    let scenario = Scenario::draw(seed);
    let mut ledger = Ledger;
    let mut cluster = Cluster::new(&mut ledger, scenario.clone(), seed);
    let result = cluster.run().map_err(|violation| format!("violates {violation}"));
    if arguments.seed.is_some() {
        println!("{scenario:?}\n{}\n{cluster:#?}", cluster.trace().join("\n"));
    }
    (cluster.coverage().clone(), result)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seeds = arguments.seed.map_or(arguments.from..arguments.to, |seed| seed..seed + 1);
    let began = Instant::now();
    let mut total = Coverage::default();
    let mut rules = Rules::listen();
    let mut runs = 0;
    let mut violations = 0;
    let is_chosen = |seed: &u64| {
        let description = format!("{:?}", Scenario::draw(*seed));
        arguments.only.iter().all(|text| description.contains(text))
    };
    for seed in seeds.filter(is_chosen) {
        let outcome = catch_unwind(|| run(seed, &arguments));
        let (coverage, result) = outcome.unwrap_or((Coverage::default(), Err("panics".into())));
        total.add(&coverage);
        rules.end_run();
        runs += 1;
        if let Err(error) = result {
            println!("seed {seed} {error}");
            violations += 1;
        }
        if violations >= arguments.violations || began.elapsed().as_secs() >= arguments.seconds {
            break;
        }
    }
    for (rule, seeds) in rules.counts() {
        if seeds == 0 && (arguments.rules || runs >= LONG_RUN) {
            println!("no seed reaches {rule}");
            violations += 1;
        } else if arguments.rules {
            println!("{seeds} seeds reach {rule}");
        }
    }
    let speed = total.simulated.div_duration_f64(began.elapsed());
    println!(
        "{total:?}\n{runs} seeds, {violations} violations, {speed:.0} simulated seconds a second"
    );
    if violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
