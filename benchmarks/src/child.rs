//! Runs each measurement in its own process, so that no system inherits another's memory or
//! threads, and we can kill one that hangs without stopping the run.

use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::Measurement;
use crate::scenario::{Scenario, Setup};
use crate::systems::{self, System};
use crate::threads::POLL_INTERVAL;

/// The first argument of a child.
pub const MEASURE: &str = "measure-in-this-process";
/// The extra time that a child gets for the election and the last commands. It allows for a busy
/// machine.
const GRACE: Duration = Duration::from_secs(25);
/// Makes glibc's allocator keep its memory. Otherwise it returns large blocks to the kernel as soon
/// as they are freed, and with large batches, faulting them back in would make all systems up to
/// six times as expensive. The first value is the maximum that glibc accepts.
const ALLOCATOR: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "33554432"), ("MALLOC_TRIM_THRESHOLD_", "1073741824")];

/// In the child: measures, and writes the figures to the standard output.
pub fn measure_here(system: &str, scenario: &str, seconds: &str) -> Result<(), String> {
    let system = systems::named(system).ok_or(format!("there is no system {system}"))?;
    let scenario = Scenario::named(scenario).ok_or(format!("there is no scenario {scenario}"))?;
    let seconds = seconds.parse().map_err(|_| format!("{seconds} is not a number"))?;
    let setup = Setup { scenario, duration: Duration::from_secs_f64(seconds) };
    let measurement = (system.measure)(&setup)?;
    let text = serde_json::to_string(&measurement).map_err(|error| error.to_string())?;
    println!("{text}");
    // Some libraries have threads that cannot be stopped. They end with the process.
    std::process::exit(0);
}

/// In the parent: starts the child and waits for its figures.
pub fn measure(system: &System, scenario: &Scenario, seconds: f64) -> Result<Measurement, String> {
    let program = std::env::current_exe()
        .map_err(|error| format!("cannot find the path of this program: {error}"))?;
    let child = Command::new(program)
        .args([MEASURE, system.name, &scenario.to_string(), &seconds.to_string()])
        .envs(ALLOCATOR)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot start a child process: {error}"))?;
    await_figures(child, Duration::from_secs_f64(seconds * 3.0) + GRACE)
}

fn await_figures(mut child: Child, time_limit: Duration) -> Result<Measurement, String> {
    let deadline = Instant::now() + time_limit;
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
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
    if !status.success() {
        return Err(format!("ended with {status}"));
    }
    // The figures are one short line, so the child never blocks on a full pipe.
    let output = child.stdout.take().expect("the output is piped");
    serde_json::from_reader(output).map_err(|error| format!("gave no figures: {error}"))
}
