//! Runs seeds of the simulator for whole hosts.

use clap::{Parser, ValueEnum};
use host_simulator::{Run, Service, Situation};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const COMMAND: &str = "cargo run --release -p host_simulator --";

/// Runs whole hosts of little_raft_cluster on simulated machines that fail.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The seed after the last one.
    #[arg(long, default_value_t = 1000)]
    to: u64,
    /// Runs only this seed, and prints everything that happens.
    #[arg(long, conflicts_with_all = ["from", "to"])]
    seed: Option<u64>,
    /// Stops after this many seeds have failed.
    #[arg(long, default_value_t = 10)]
    violations: usize,
    /// Plays this situation in every run, in the place of random faults.
    #[arg(long)]
    situation: Option<Situation>,
    /// Runs this service in every run, in the place of the ledger.
    #[arg(long, conflicts_with = "situation")]
    service: Option<Service>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse(), &mut io::stdout().lock()) {
        Ok(0) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Returns how many seeds have failed.
fn run(arguments: &Arguments, out: &mut impl Write) -> io::Result<usize> {
    let began = Instant::now();
    let option =
        as_option("situation", arguments.situation) + &as_option("service", arguments.service);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    let mut simulated = Duration::ZERO;
    let mut passed = 0;
    let mut failed = 0;
    let range = (arguments.from..arguments.to).take_while(|_| arguments.seed.is_none());
    for seed in range.chain(arguments.seed) {
        let mut run = Run::new(seed);
        run.is_traced = arguments.seed.is_some();
        run.situation = arguments.situation;
        run.service = arguments.service;
        let report = run.finish();
        for line in &report.trace {
            writeln!(out, "{line}")?;
        }
        for (event, count) in report.counts.into_iter().chain([("steps", report.steps)]) {
            *counts.entry(event).or_default() += count;
        }
        simulated += report.duration;
        let Some(violation) = report.violation else {
            passed += 1;
            continue;
        };
        writeln!(out, "seed {seed} violates {violation}")?;
        writeln!(out, "  to see what happens: {COMMAND} --seed {seed}{option}")?;
        failed += 1;
        if failed >= arguments.violations {
            break;
        }
    }
    for (event, count) in counts {
        writeln!(out, "{count:>12} {event}")?;
    }
    writeln!(out, "{simulated:.0?} of simulated time took {:.1?}", began.elapsed())?;
    writeln!(out, "{passed} passed, {failed} failed")?;
    Ok(failed)
}

fn as_option(name: &str, value: Option<impl ValueEnum>) -> String {
    let value = value.and_then(|value| value.to_possible_value());
    value.map(|value| format!(" --{name} {}", value.get_name())).unwrap_or_default()
}
