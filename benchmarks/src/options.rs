//! The command line.

use crate::scenario::Scenario;
use crate::systems::System;

pub const USAGE: &str = "\
Usage: cargo run --release -- [FILTER...] [--runs N] [--seconds S] [--quick] [--list]
       cargo run --release -- instructions [--update] | memory

Measures Little Raft and its peers side by side, prints tables, and writes them to
results/latest.md.

FILTER       A part of a measurement's name (leader-thread, own-thread, one-thread, fixed-16,
             fixed-256, bytes-16, bytes-256, w1, w64, w1024, w16384) or of a system's name. A
             measurement must match all filters. A comma separates alternatives: w1,w64 omni,tikv
--runs N     How often everything is measured; the tables show medians. Default: 3
--seconds S  How long each measurement lasts, after warming up. Default: 1
--quick      The same as --runs 1 --seconds 0.2
--list       Lists what would be measured

instructions Counts instructions per command with valgrind. Fails if those of Little Raft exceed
             instructions-budget.json. With --update, they become the new budget
memory       Shows how much memory the replicas need while they apply 100 million commands, or the
             number of commands that follows
";

pub enum Action {
    Help,
    List(Run),
    Run(Run),
    Instructions {
        is_update: bool,
    },
    Memory {
        commands: u64,
    },
    /// Not in the help: the process that `memory` watches.
    Saturate {
        in_flight: u64,
        commands: u64,
    },
    /// Not in the help: the process whose instructions valgrind counts.
    Count {
        system: String,
        scenario: String,
        commands: u64,
    },
    /// Not in the help: the process of one measurement.
    Measure {
        system: String,
        scenario: String,
        seconds: f64,
    },
}

pub struct Run {
    pub filters: Vec<String>,
    pub runs: usize,
    pub seconds: f64,
}

pub const MEASURE: &str = "measure-in-this-process";

pub const SATURATE: &str = "saturate-in-this-process";

pub const COUNT: &str = "count-in-this-process";

pub fn parse(arguments: &[String]) -> Result<Action, String> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words[..] {
        ["instructions"] => Ok(Action::Instructions { is_update: false }),
        ["instructions", "--update"] => Ok(Action::Instructions { is_update: true }),
        ["memory"] => Ok(Action::Memory { commands: 100_000_000 }),
        ["memory", _] => {
            Ok(Action::Memory { commands: number("the number of commands", arguments.last())? })
        }
        [SATURATE, _, _] => {
            let in_flight = number("the number in flight", arguments.get(1))?;
            let commands = number("the number of commands", arguments.get(2))?;
            Ok(Action::Saturate { in_flight, commands })
        }
        [MEASURE, system, scenario, _] => {
            let seconds = number("the number of seconds", arguments.last())?;
            Ok(Action::Measure {
                system: system.to_string(),
                scenario: scenario.to_string(),
                seconds,
            })
        }
        [COUNT, system, scenario, _] => {
            let commands = number("the number of commands", arguments.get(3))?;
            Ok(Action::Count {
                system: system.to_string(),
                scenario: scenario.to_string(),
                commands,
            })
        }
        _ => parse_run(arguments),
    }
}

fn parse_run(arguments: &[String]) -> Result<Action, String> {
    let mut run = Run { filters: Vec::new(), runs: 3, seconds: 1.0 };
    let mut is_list = false;
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--help" | "-h" => return Ok(Action::Help),
            "--list" => is_list = true,
            "--quick" => {
                run.runs = 1;
                run.seconds = 0.2;
            }
            "--runs" => run.runs = number("--runs", arguments.next())?,
            "--seconds" => run.seconds = number("--seconds", arguments.next())?,
            option if option.starts_with('-') => {
                return Err(format!("there is no option {option}"));
            }
            filter => run.filters.push(filter.to_string()),
        }
    }
    if run.runs == 0 || !(0.01..=600.0).contains(&run.seconds) {
        return Err("--runs must be at least 1, and --seconds from 0.01 to 600".into());
    }
    Ok(if is_list { Action::List(run) } else { Action::Run(run) })
}

fn number<T: std::str::FromStr>(what: &str, argument: Option<&String>) -> Result<T, String> {
    let text = argument.ok_or(format!("{what} needs a number after it"))?;
    text.parse().map_err(|_| format!("{what} needs a number, not {text}"))
}

impl Run {
    pub fn selects(&self, scenario: &Scenario, system: &System) -> bool {
        let name = scenario.to_string();
        let matches =
            |word: &str| name.split('/').any(|part| part == word) || system.name.contains(word);
        self.filters.iter().all(|filter| filter.split(',').any(matches))
    }
}
