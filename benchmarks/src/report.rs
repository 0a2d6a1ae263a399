//! Writes the tables.

use std::fmt::Write;

use crate::client::Measurement;
use crate::machine::Machine;
use crate::options::Run;
use crate::scenario::{IN_FLIGHT, PAYLOADS, PLACEMENTS, Payload, Placement, Scenario};
use crate::studies::write_result;
use crate::systems::{self, System};

pub struct Report {
    machine: Machine,
    runs: usize,
    seconds: f64,
    results: Vec<Outcome>,
}

/// All runs of one system in one scenario.
struct Outcome {
    scenario: Scenario,
    system: &'static str,
    states_equal: bool,
    runs: Vec<Measurement>,
    failures: Vec<String>,
}

/// A figure that a table shows.
#[derive(Clone, Copy)]
struct Column {
    title: &'static str,
    value: fn(&Measurement) -> f64,
    text: fn(f64) -> String,
}

const THROUGHPUT: Column = Column {
    title: "throughput, commands/s",
    value: Measurement::throughput,
    text: |value| with_unit(value, &[(1e6, "M"), (1e3, "k")]),
};
const CPU_TIME: Column = Column {
    title: "CPU time per command, µs",
    value: Measurement::cpu_micros_per_command,
    text: |value| format!("{value:.3}"),
};
const P50: Column = Column {
    title: "p50 latency, µs",
    value: |run| run.latency_p50,
    text: |value| format!("{value:.1}"),
};
const P99: Column = Column {
    title: "p99 latency, µs",
    value: |run| run.latency_p99,
    text: |value| format!("{value:.1}"),
};
const MEMORY: Column = Column {
    title: "peak RSS, MiB",
    value: |run| run.peak_mebibytes,
    text: |value| format!("{value:.0}"),
};

impl Report {
    pub fn new(run: &Run) -> Self {
        let machine = Machine::examine();
        Self { machine, runs: run.runs, seconds: run.seconds, results: Vec::new() }
    }

    pub fn add(
        &mut self,
        scenario: Scenario,
        system: &System,
        outcome: Result<Measurement, String>,
    ) {
        let is_wanted =
            |result: &Outcome| result.scenario == scenario && result.system == system.name;
        let position = self.results.iter().position(is_wanted).unwrap_or_else(|| {
            self.results.push(Outcome::new(scenario, system));
            self.results.len() - 1
        });
        self.results[position].add(outcome);
    }

    pub fn all_equal(&self) -> bool {
        self.results.iter().all(|outcome| outcome.states_equal)
    }

    /// The systems with a figure for this placement and payload, in the order they are listed.
    fn systems(&self, placement: Placement, payload: Payload) -> Vec<System> {
        let measured = |system: &System| {
            self.results.iter().any(|result| {
                result.system == system.name
                    && result.scenario.placement == placement
                    && result.scenario.payload == payload
                    && !result.runs.is_empty()
            })
        };
        systems::all().into_iter().filter(measured).collect()
    }

    pub fn text(&self) -> String {
        let mut text = format!("# Measured\n\n{}\n\n", self.machine.describe());
        let _ = writeln!(
            text,
            "Each figure is the median of {} runs of {} s, with the minimum and maximum in \
             parentheses. `w` is the number of commands in flight.",
            self.runs, self.seconds
        );
        for placement in PLACEMENTS {
            for payload in PAYLOADS {
                self.write_section(&mut text, placement, payload);
            }
        }
        self.write_checks(&mut text);
        text
    }

    fn write_section(&self, text: &mut String, placement: Placement, payload: Payload) {
        if self.systems(placement, payload).is_empty() {
            return;
        }
        let _ = write!(text, "\n## {}: {}\n", payload.describe(), placement.describe());
        let columns: &[Column] = match placement {
            // With one thread, throughput and latency only repeat the CPU time.
            Placement::AllInOne => &[CPU_TIME, MEMORY],
            _ => &[THROUGHPUT, P50, P99, CPU_TIME, MEMORY],
        };
        for column in columns {
            self.write_table(text, placement, payload, *column);
        }
    }

    fn write_table(
        &self,
        text: &mut String,
        placement: Placement,
        payload: Payload,
        column: Column,
    ) {
        let _ = write!(text, "\n| {} |", column.title);
        for in_flight in IN_FLIGHT {
            let _ = write!(text, " w{in_flight} |");
        }
        let _ = writeln!(text, "\n|---|{}", "---:|".repeat(IN_FLIGHT.len()));
        for system in self.systems(placement, payload) {
            let _ = write!(text, "| {} |", system.name);
            for in_flight in IN_FLIGHT {
                let scenario = Scenario { placement, payload, in_flight };
                let _ = write!(text, " {} |", self.cell(scenario, system.name, column));
            }
            text.push('\n');
        }
    }

    fn cell(&self, scenario: Scenario, system: &str, column: Column) -> String {
        let is_wanted = |result: &&Outcome| result.scenario == scenario && result.system == system;
        let Some(outcome) = self.results.iter().find(is_wanted) else { return String::new() };
        let mut values: Vec<f64> = outcome.runs.iter().map(column.value).collect();
        values.sort_by(f64::total_cmp);
        let (Some(min), Some(max)) = (values.first(), values.last()) else { return String::new() };
        let median = values[(values.len() - 1) / 2];
        let text = column.text;
        format!("{} ({} to {})", text(median), text(*min), text(*max))
    }

    fn write_checks(&self, text: &mut String) {
        text.push_str("\n## State machines\n\n");
        let unequal: Vec<&Outcome> =
            self.results.iter().filter(|result| !result.states_equal).collect();
        if unequal.is_empty() {
            text.push_str("All replicas' state machines were equal at the end of every run.\n");
        }
        for outcome in unequal {
            let _ = writeln!(text, "- **not equal**: {}/{}", outcome.scenario, outcome.system);
        }
        for outcome in &self.results {
            for failure in &outcome.failures {
                let name = format!("{}/{}", outcome.scenario, outcome.system);
                let _ = writeln!(text, "- {name} gave no figure in one run: {failure}");
            }
        }
    }

    pub fn write(&self) -> Result<(), String> {
        write_result("latest.md", &self.text())
    }
}

impl Outcome {
    fn new(scenario: Scenario, system: &System) -> Self {
        Self {
            scenario,
            system: system.name,
            states_equal: true,
            runs: Vec::new(),
            failures: Vec::new(),
        }
    }

    fn add(&mut self, outcome: Result<Measurement, String>) {
        match outcome {
            Ok(measurement) => {
                self.states_equal &= measurement.states_equal();
                self.runs.push(measurement);
            }
            Err(message) => self.failures.push(message),
        }
    }
}

fn with_unit(value: f64, units: &[(f64, &str)]) -> String {
    let unit = units.iter().find(|(size, _)| value >= *size);
    let (size, name) = unit.copied().unwrap_or((1.0, ""));
    let value = value / size;
    let digits = if value >= 100.0 { 0 } else { 1 };
    format!("{value:.digits$} {name}").trim_end().to_string()
}
