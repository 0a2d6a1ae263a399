//! Shows whether memory stays bounded under load. A child process runs replicas in threads, with
//! snapshots, and the client in the leader's thread. This process samples the RSS of the child,
//! until all replicas have applied all commands.

use std::fmt::Write;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::{publish, quantile};
use crate::child::own_program;
use crate::options::SATURATE;
use crate::scenario::{Length, Payload, Placement, Scenario, Setup};
use crate::systems;

const SYSTEM: &str = "little-raft";
const IN_FLIGHT: [u64; 2] = [1024, 16384];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The time for the election and the last commands. There is also a second for each 100,000
/// commands.
const GRACE: Duration = Duration::from_secs(60);
const PARTS: usize = 5;

/// In the child: applies this many commands at all replicas.
pub fn run_here(in_flight: u64, commands: u64) -> Result<(), String> {
    let system = systems::named(SYSTEM).ok_or(format!("there is no system {SYSTEM}"))?;
    let scenario =
        Scenario { placement: Placement::WithLeader, payload: Payload::Fixed16, in_flight };
    let measurement = (system.measure)(&Setup { scenario, length: Length::Commands(commands) })?;
    if !measurement.states_equal() {
        return Err("the state machines are not equal".into());
    }
    std::process::exit(0);
}

/// Watches a child for each number of commands in flight.
pub fn report(commands: u64) -> Result<(), String> {
    let mut text = format!(
        "Resident memory of a process in which {SYSTEM}'s three replicas apply {commands} commands \
         of 16 bytes each, in MiB: the median of each fifth of the time, and the maximum.\n\n\
         | in flight | 1st | 2nd | 3rd | 4th | 5th | maximum | seconds |\n\
         |---:|---:|---:|---:|---:|---:|---:|---:|\n"
    );
    for in_flight in IN_FLIGHT {
        let curve = watch(in_flight, commands)?;
        let _ = write!(text, "| {in_flight} |");
        for part in 0..PARTS {
            let range = curve.len() * part / PARTS..curve.len() * (part + 1) / PARTS;
            let mut values: Vec<f64> = curve[range].iter().map(|(_, rss)| *rss).collect();
            values.sort_by(f64::total_cmp);
            let _ = write!(text, " {:.0} |", quantile(&values, 0.5));
        }
        let peak = curve.iter().map(|(_, rss)| *rss).fold(0.0, f64::max);
        let seconds = curve.last().map_or(0.0, |(at, _)| *at);
        let _ = writeln!(text, " {peak:.0} | {seconds:.1} |");
    }
    publish("memory.md", "Memory under load", &text)
}

/// Returns the memory of a child over time, as pairs of seconds and MiB.
fn watch(in_flight: u64, commands: u64) -> Result<Vec<(f64, f64)>, String> {
    let mut child = Command::new(own_program()?)
        .args([SATURATE, &in_flight.to_string(), &commands.to_string()])
        .stdin(Stdio::null())
        .spawn()
        .map_err(|error| format!("cannot start a child process: {error}"))?;
    let began = Instant::now();
    let mut curve = Vec::new();
    let time_limit = GRACE + Duration::from_secs(commands / 100_000);
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(curve),
            Ok(Some(status)) => return Err(format!("the child failed: {status}")),
            Ok(None) if began.elapsed() < time_limit => {
                curve.extend(rss(&child).map(|mib| (began.elapsed().as_secs_f64(), mib)));
                thread::sleep(SAMPLE_INTERVAL);
            }
            Ok(None) | Err(_) => {
                let _ = child.kill();
                return Err(format!("{commands} commands were not applied within {time_limit:?}"));
            }
        }
    }
}

/// The resident memory of a process in MiB, or `None` if it just exited.
fn rss(child: &Child) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse::<f64>().ok().map(|kib| kib / 1024.0)
}
