//! Runs seeds of the simulator with the registers that come with it.

use clap::{Parser, Subcommand};
use little_raft_simulator::{Counters, Registers, Simulation, Violation, shrink};
use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Runs simulated clusters with faults, and checks the invariants of Raft after every event.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// The seeds to run, as FROM..TO.
    #[arg(long, value_parser = parse_range, default_value = "0..1000")]
    seeds: Range<u64>,
    /// Runs only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Prints everything that happens in that run.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// If that seed fails, searches for a simpler run that fails, and shows that one.
    #[arg(long, requires = "seed")]
    shrink: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs until it is stopped, from the first seed on.
    Soak,
}

fn parse_range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected a range, such as 0..1000")?;
    let from = from.parse().map_err(|error| format!("{from:?}: {error}"))?;
    let to = to.parse().map_err(|error| format!("{to:?}: {error}"))?;
    Ok(from..to)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Do not print panics: they are reported as violated invariants.
    std::panic::set_hook(Box::new(|_| {}));
    let all_hold = if let Some(seed) = arguments.seed {
        run_seed(seed, &arguments)
    } else if let Some(Command::Soak) = arguments.command {
        soak(arguments.seeds.start)
    } else {
        run_many(arguments.seeds)
    };
    if all_hold { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed. Returns whether all invariants hold.
fn run_seed(mut seed: u64, arguments: &Arguments) -> bool {
    let mut faults = Simulation::new(Registers::default(), seed).faults().clone();
    if arguments.shrink
        && let Some((simpler, other, _)) = shrink(Registers::default, faults.clone(), seed, 20)
    {
        faults = simpler;
        seed = other;
    }
    println!("{faults:#?}");
    println!("seed {seed}");
    let mut simulation = Simulation::with_faults(Registers::default(), faults, seed).traced();
    let result = simulation.run_caught();
    if arguments.trace {
        for line in simulation.trace() {
            println!("{line}");
        }
    }
    println!("{}", simulation.counters());
    match &result {
        Ok(()) => println!("all invariants hold"),
        Err(violation) => println!("this violates {violation}"),
    }
    result.is_ok()
}

/// The totals over many runs.
struct Summary {
    began: Instant,
    /// The time that has passed in the simulated clusters.
    simulated: Duration,
    counters: Counters,
    /// The seeds that violate an invariant.
    failures: BTreeMap<&'static str, Vec<u64>>,
}

impl Summary {
    fn new() -> Summary {
        Summary {
            began: Instant::now(),
            simulated: Duration::ZERO,
            counters: Counters::default(),
            failures: BTreeMap::new(),
        }
    }

    fn run(&mut self, seed: u64) {
        let mut simulation = Simulation::new(Registers::default(), seed);
        let result = simulation.run_caught();
        self.simulated += simulation.now();
        self.counters.add(simulation.counters());
        if let Err(violation) = result {
            self.report(seed, &violation);
        }
    }

    fn report(&mut self, seed: u64, violation: &Violation) {
        let seeds = self.failures.entry(violation.invariant).or_default();
        seeds.push(seed);
        if seeds.len() > 3 {
            return;
        }
        let text: String = violation.to_string().chars().take(400).collect();
        let command = "cargo run --release -p little_raft_simulator --";
        println!("seed {seed} violates {text}");
        println!("  to see what happens: {command} --seed {seed} --trace");
        println!("  for a simpler run:   {command} --seed {seed} --trace --shrink");
    }

    fn print(&self) {
        let seconds = self.began.elapsed().as_secs_f64();
        let events = self.counters.events;
        let rate = events as f64 / seconds;
        print!("{}", self.counters);
        println!("{events} events in {seconds:.1} s: {rate:.0} per second");
        println!("{:.1} hours of simulated time", self.simulated.as_secs_f64() / 3600.0);
        for (invariant, seeds) in &self.failures {
            let some = &seeds[..seeds.len().min(8)];
            println!("{} seeds violate \"{invariant}\": {some:?}", seeds.len());
        }
    }
}

fn run_many(seeds: Range<u64>) -> bool {
    let mut summary = Summary::new();
    for seed in seeds {
        summary.run(seed);
    }
    summary.print();
    summary.failures.is_empty()
}

fn soak(first: u64) -> bool {
    let mut summary = Summary::new();
    for seed in first..=u64::MAX {
        summary.run(seed);
        if (seed + 1 - first).is_multiple_of(10_000) {
            println!("seeds {first}..{}", seed + 1);
            summary.print();
        }
    }
    summary.failures.is_empty()
}
