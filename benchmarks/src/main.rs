//! Compares consensus libraries, in one process and in memory.

mod child;
mod client;
mod command;
mod node;
mod one_thread;
mod options;
mod replica;
#[path = "../served/src/report.rs"]
#[allow(dead_code, reason = "only `served` draws charts")]
mod report;
mod scenario;
mod systems;
mod threads;

use std::process::ExitCode;

use crate::options::Options;
use crate::report::Report;
use crate::scenario::Scenario;
use crate::systems::System;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match &arguments[..] {
        [command, system, scenario, seconds] if command == child::MEASURE => {
            child::measure_here(system, scenario, seconds)
        }
        _ => match Options::parse(&arguments) {
            Some(options) => measure_all(&options),
            None => Err(options::USAGE.into()),
        },
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

/// The measurements that the filters select: for each scenario, the systems that support it.
fn plan(options: &Options) -> Result<Vec<(Scenario, System)>, String> {
    let mut plan = Vec::new();
    for scenario in scenario::all() {
        for system in systems::all() {
            if system.modes.contains(&scenario.mode) && options.selects(&scenario, &system) {
                plan.push((scenario, system));
            }
        }
    }
    if plan.is_empty() {
        return Err("no measurement matches all of the filters; see --help".into());
    }
    Ok(plan)
}

/// Repeats the whole plan rather than each measurement, so that noise on the machine affects all
/// systems equally.
fn measure_all(options: &Options) -> Result<(), String> {
    let plan = plan(options)?;
    let mut report = Report::default();
    for _ in 0..options.runs {
        for (scenario, system) in &plan {
            let measurement = child::measure(system, scenario, options.seconds)
                .map_err(|error| format!("{scenario}/{}: {error}", system.name))?;
            let row = format!("{}: {}", scenario.mode, system.name);
            let column = format!("{}, {}", scenario.payload, scenario.in_flight);
            report.add("commands/ms", &row, &column, measurement.commands_per_second / 1e3);
            report.add("CPU time per command, ns", &row, &column, measurement.cpu_nanos);
        }
    }
    print!("{report}");
    Ok(())
}
