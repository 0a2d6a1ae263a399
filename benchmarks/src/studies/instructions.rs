//! Counts instructions per command, which hardly depend on what else the machine does.
//! `valgrind --tool=callgrind` counts those of a run with many commands and of one with few. The
//! difference is divided by the difference in commands, so the start and the election do not count.
//!
//! We count twice: with everything in one thread, which leaves only the protocol, and with a thread
//! for each replica, which for Little Raft means `Replica::start`, the loop that users run.
//! Little Raft's figures must not exceed the budget in `instructions-budget.json`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::process::Command;

use serde::{Deserialize, Serialize};

use super::{in_package_dir, publish};
use crate::child::own_program;
use crate::options::COUNT;
use crate::scenario::{Length, Payload, Placement, Scenario, Setup};
use crate::systems;

const BUDGET: &str = "instructions-budget.json";
const OURS: &str = "little-raft";
/// The systems whose instruction count is deterministic, which rules out openraft and its runtime.
const SYSTEMS: [&str; 4] = ["omnipaxos-batch", "omnipaxos-append", "tikv-raft", OURS];
const BATCHES: [u64; 3] = [1, 64, 1024];
const PLACEMENTS: [Placement; 2] = [Placement::AllInOne, Placement::WithLeader];

/// Instructions per command, of all three replicas together, in thousandths, for each scenario.
#[derive(Serialize, Deserialize)]
struct Budget {
    what: String,
    thousandths_of_instructions_per_command: BTreeMap<String, u64>,
}

/// How far a figure may be above the budget, in percent. Allocators and system libraries differ
/// between machines. With threads, the count also depends on the order in which they run.
fn tolerance(scenario: &Scenario) -> u64 {
    if scenario.placement == Placement::AllInOne { 3 } else { 10 }
}

/// In the process that valgrind watches: applies this many commands.
pub fn run_here(system: &str, scenario: &str, commands: u64) -> Result<(), String> {
    let system = systems::named(system).ok_or(format!("there is no system {system}"))?;
    let scenario = Scenario::named(scenario).ok_or(format!("there is no scenario {scenario}"))?;
    let setup = Setup { scenario, length: Length::Commands(commands) };
    let measurement = (system.measure)(&setup)?;
    let complete = measurement.states.iter().all(|state| state.count == commands);
    if complete && measurement.states_equal() {
        println!("{commands} commands applied by all, state machines equal");
        Ok(())
    } else {
        Err(format!("not all replicas applied {commands} commands: {:?}", measurement.states))
    }
}

/// Counts the instructions of all systems. Compares those of Little Raft with the budget, or makes
/// them the new budget.
pub fn report(is_update: bool) -> Result<(), String> {
    let mut text = String::from(
        "Instructions per command, of three replicas and the client together, 16 bytes by value.\n",
    );
    let mut ours = Vec::new();
    for placement in PLACEMENTS {
        let _ = writeln!(text, "\n| {} | w1 | w64 | w1024 |", placement.describe());
        text.push_str("|---|---:|---:|---:|\n");
        for system in SYSTEMS {
            let _ = write!(text, "| {system} |");
            for in_flight in BATCHES {
                let scenario = Scenario { placement, payload: Payload::Fixed16, in_flight };
                let cost = per_command(system, &scenario)?;
                eprintln!("{scenario}/{system}: {}", decimal(cost));
                let _ = write!(text, " {} |", decimal(cost));
                if system == OURS {
                    ours.push((scenario, cost));
                }
            }
            text.push('\n');
        }
    }
    let verdict = if is_update { write_budget(&ours) } else { compare(&ours, &mut text) };
    publish("instructions.md", "Instructions per command", &text)?;
    verdict
}

/// The instructions per command, in thousandths.
fn per_command(system: &str, scenario: &Scenario) -> Result<u64, String> {
    // The long run has at least 512 batches and 32 × 1024 commands more, so that several snapshots
    // are taken.
    let short = scenario.in_flight * 256;
    let long = short + (scenario.in_flight * 512).max(32 * 1024);
    let [short_total, long_total] = [short, long].map(|commands| count(system, scenario, commands));
    Ok((long_total? - short_total?) * 1000 / (long - short))
}

/// The instructions of a whole process, counted by valgrind.
fn count(system: &str, scenario: &Scenario, commands: u64) -> Result<u64, String> {
    let output = Command::new("valgrind")
        // Valgrind runs one thread at a time. By default, one that yields often gets the turn back,
        // and then we would count its waiting.
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null", "--fair-sched=yes"])
        .arg(own_program()?)
        .args([COUNT, system, &scenario.to_string(), &commands.to_string()])
        .output()
        .map_err(|error| format!("cannot start valgrind: {error}. Is it installed?"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(format!("valgrind or the run in it failed:\n{errors}"));
    }
    let line = errors.lines().rev().find(|line| line.contains("Collected :"));
    let total = line.and_then(|line| line.split_whitespace().last()?.parse().ok());
    total.ok_or(format!("valgrind did not say how many instructions it counted:\n{errors}"))
}

fn compare(ours: &[(Scenario, u64)], text: &mut String) -> Result<(), String> {
    let path = in_package_dir(BUDGET);
    let unreadable = |error: String| {
        format!("cannot read {}: {error}; make it with `instructions --update`", path.display())
    };
    let content = fs::read_to_string(&path).map_err(|error| unreadable(error.to_string()))?;
    let budget: Budget =
        serde_json::from_str(&content).map_err(|error| unreadable(error.to_string()))?;
    let budget = budget.thousandths_of_instructions_per_command;
    let mut exceeded = Vec::new();
    text.push_str(
        "\n| little-raft's budget | per command | measured | used |\n|---|---:|---:|---:|\n",
    );
    for (scenario, cost) in ours {
        let granted = budget.get(&scenario.to_string()).copied().unwrap_or(0);
        let used = *cost as f64 / granted as f64 * 100.0;
        let _ = writeln!(
            text,
            "| {scenario} | {} | {} | {used:.0} % |",
            decimal(granted),
            decimal(*cost)
        );
        if *cost > granted + granted * tolerance(scenario) / 100 {
            exceeded.push(format!("{scenario} by {:.1} %", used - 100.0));
        }
    }
    if exceeded.is_empty() {
        return Ok(());
    }
    let exceeded = exceeded.join(", ");
    Err(format!(
        "the budget for instructions is exceeded: {exceeded}; find out why or, if it is worth it, \
         raise it with `instructions --update`"
    ))
}

fn write_budget(ours: &[(Scenario, u64)]) -> Result<(), String> {
    let what = "Instructions of three replicas and the client per command, in thousandths, by \
                scenario"
        .to_string();
    let costs = ours.iter().map(|(scenario, cost)| (scenario.to_string(), *cost)).collect();
    let budget = Budget { what, thousandths_of_instructions_per_command: costs };
    let text = serde_json::to_string_pretty(&budget).map_err(|error| error.to_string())? + "\n";
    let path = in_package_dir(BUDGET);
    fs::write(&path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

fn decimal(thousandths: u64) -> String {
    format!("{:.1}", thousandths as f64 / 1000.0)
}
