//! Runs seeds of the simulator with the registers that come with it.

use clap::{Parser, Subcommand};
use little_raft_simulator::{Counters, Registers, Simulation, Violation, Write, shrink};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Runs simulated clusters with faults, and checks the invariants of Raft after every event.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// The seeds to run, as FROM..TO.
    #[arg(long, value_parser = parse_range, default_value = "0..1000")]
    seeds: Range<u64>,
    /// Runs the real `Replica` through its traits, instead of `Raft` in the simulator's loop.
    #[arg(long)]
    replica: bool,
    /// Runs only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Prints everything that happens in that run. With a FILE, writes it there, for the lab in the
    /// browser: `cargo run --release -p lab`.
    #[arg(long, value_name = "FILE", num_args = 0..=1, requires = "seed")]
    trace: Option<Option<PathBuf>>,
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
        soak(arguments.seeds.start, arguments.replica)
    } else {
        run_many(arguments.seeds, arguments.replica)
    };
    if all_hold { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn simulation(seed: u64, runs_replica: bool) -> Simulation<Registers> {
    if runs_replica {
        Simulation::of_replicas(Registers::default(), seed)
    } else {
        Simulation::new(Registers::default(), seed)
    }
}

/// Runs one seed. Returns whether all invariants hold.
fn run_seed(mut seed: u64, arguments: &Arguments) -> bool {
    let mut faults = simulation(seed, arguments.replica).faults().clone();
    if arguments.shrink
        && let Some((simpler, other, _)) = shrink(Registers::default, faults.clone(), seed, 20)
    {
        faults = simpler;
        seed = other;
    }
    println!("{faults:#?}");
    println!("seed {seed}");
    let name = format!("Seed {seed} of the simulator");
    run_one(&name, Simulation::with_faults(Registers::default(), faults, seed), arguments)
}

/// Shows a write by its number. The first transition of a leader has the number 0, and is not
/// shown.
fn text_of(write: &Write) -> String {
    if write.number == 0 { String::new() } else { write.number.to_string() }
}

/// Shows what happens in one run. Returns whether all invariants hold.
fn run_one(name: &str, simulation: Simulation<Registers>, arguments: &Arguments) -> bool {
    let mut simulation = simulation.traced();
    if let Some(Some(_)) = arguments.trace {
        simulation = simulation.recorded(name, text_of);
    }
    let result = simulation.run_caught();
    let verdict = match &result {
        Ok(()) => "all invariants hold".to_string(),
        Err(violation) => format!("this violates {violation}"),
    };
    if let Some(Some(path)) = &arguments.trace
        && let Some(recorder) = simulation.recording()
    {
        recorder.note(&verdict);
        if let Err(error) = recorder.save(path) {
            println!("cannot write {}: {error}", path.display());
            return false;
        }
        println!("wrote the run to {}", path.display());
    }
    let lines = simulation.trace();
    if let Some(None) = arguments.trace {
        for line in lines {
            println!("{line}");
        }
    }
    println!("{}", simulation.counters());
    println!("{verdict}");
    result.is_ok()
}

/// The totals over many runs.
struct Summary {
    runs_replica: bool,
    began: Instant,
    /// The time that has passed in the simulated clusters.
    simulated: Duration,
    counters: Counters,
    /// The seeds that violate an invariant.
    failures: BTreeMap<&'static str, Vec<u64>>,
}

impl Summary {
    fn new(runs_replica: bool) -> Summary {
        Summary {
            runs_replica,
            began: Instant::now(),
            simulated: Duration::ZERO,
            counters: Counters::default(),
            failures: BTreeMap::new(),
        }
    }

    fn run(&mut self, seed: u64) {
        let mut simulation = simulation(seed, self.runs_replica);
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
        let mode = if self.runs_replica { " --replica" } else { "" };
        let command = format!("cargo run --release -p little_raft_simulator --{mode}");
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

fn run_many(seeds: Range<u64>, runs_replica: bool) -> bool {
    let mut summary = Summary::new(runs_replica);
    for seed in seeds {
        summary.run(seed);
    }
    summary.print();
    summary.failures.is_empty()
}

fn soak(first: u64, runs_replica: bool) -> bool {
    let mut summary = Summary::new(runs_replica);
    for seed in first.. {
        summary.run(seed);
        if (seed + 1 - first).is_multiple_of(10_000) {
            println!("seeds {first}..{}", seed + 1);
            summary.print();
        }
    }
    summary.failures.is_empty()
}
