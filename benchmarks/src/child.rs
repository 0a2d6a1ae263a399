//! Runs each measurement in its own process, so that no system inherits another's memory or
//! threads, and we can kill one that hangs without stopping the run.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::Measurement;
use crate::options::MEASURE;
use crate::scenario::{Length, Scenario, Setup};
use crate::systems::{self, System};

/// The extra time that a child gets for the election and the last commands. It allows for a busy
/// machine.
const GRACE: Duration = Duration::from_secs(25);
/// Makes glibc's allocator keep its memory. Otherwise it returns large blocks to the kernel as soon
/// as they are freed, and with large batches, faulting them back in would make all systems up to
/// six times as expensive. The first value is the maximum that glibc accepts.
const ALLOCATOR: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "33554432"), ("MALLOC_TRIM_THRESHOLD_", "1073741824")];
/// How many lines of a failed child's stderr we show.
const LAST_LINES: usize = 6;

/// In the child: measures, and writes the figures to the standard output.
pub fn measure_here(system: &str, scenario: &str, seconds: f64) -> Result<(), String> {
    let system = systems::named(system).ok_or(format!("there is no system {system}"))?;
    let scenario = Scenario::named(scenario).ok_or(format!("there is no scenario {scenario}"))?;
    let length = Length::Time(Duration::from_secs_f64(seconds));
    let setup = Setup { scenario, length };
    let measurement = (system.measure)(&setup)?;
    let text = serde_json::to_string(&measurement).map_err(|error| error.to_string())?;
    println!("{text}");
    // Some libraries have threads that cannot be stopped. They end with the process.
    std::process::exit(0);
}

/// The path of this program, which child processes run again.
pub fn own_program() -> Result<PathBuf, String> {
    std::env::current_exe()
        .map_err(|error| format!("cannot find the path of this program: {error}"))
}

/// In the parent: starts the child and waits for its figures.
pub fn measure(system: &System, scenario: &Scenario, seconds: f64) -> Result<Measurement, String> {
    let child = Command::new(own_program()?)
        .args([MEASURE, system.name, &scenario.to_string(), &seconds.to_string()])
        .envs(ALLOCATOR)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot start a child process: {error}"))?;
    await_figures(child, Duration::from_secs_f64(seconds * 3.0) + GRACE)
}

fn await_figures(mut child: Child, time_limit: Duration) -> Result<Measurement, String> {
    // Start reading right away, so that the child never blocks on a full pipe.
    let output = child.stdout.take().map(read_in_background);
    let errors = child.stderr.take().map(read_in_background);
    let deadline = Instant::now() + time_limit;
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if Instant::now() < deadline => thread::sleep(Duration::from_millis(2)),
            Ok(None) => {
                let _ = child.kill();
                let _ = child.wait();
                return Err(format!(
                    "was stopped after {time_limit:?}, because it had not finished"
                ));
            }
            Err(error) => return Err(format!("cannot wait for the child process: {error}")),
        }
    };
    let output = output.and_then(|thread| thread.join().ok()).unwrap_or_default();
    let errors = errors.and_then(|thread| thread.join().ok()).unwrap_or_default();
    if !status.success() {
        return Err(format!("ended with {status}: {}", last_lines(&errors)));
    }
    let figures = output.lines().last().unwrap_or_default();
    serde_json::from_str(figures).map_err(|error| format!("gave no figures ({error}): {output}"))
}

fn read_in_background(mut source: impl Read + Send + 'static) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = source.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LAST_LINES)..].join(" / ")
}

/// One line for the terminal.
pub fn brief(outcome: &Result<Measurement, String>) -> String {
    match outcome {
        Ok(figures) => format!(
            "{:.0}/s, p50 {:.1} us, {:.4} us of CPU time per command{}",
            figures.throughput(),
            figures.latency_p50,
            figures.cpu_micros_per_command(),
            if figures.states_equal() { "" } else { ", STATE MACHINES DIFFER" }
        ),
        Err(message) => message.clone(),
    }
}
