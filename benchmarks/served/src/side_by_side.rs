//! Compares the systems that have the same client: one thread in the leader's process.
//!
//! For each kind of call, the systems take turns. Each gets a new cluster, warms up, and then runs
//! with each number of calls in flight. So the figures in one row of a table are taken within
//! seconds of each other.

use crate::load::{Load, Result, Run, VALUE};
use crate::program::{self, wait_until_applied};
use crate::report::Report;
use crate::{Options, cpu_time};
use std::fmt;
use std::time::Duration;

pub const NAME: &str = "side-by-side";

#[derive(Clone, Copy)]
pub enum Call {
    /// A write of a text with this many bytes.
    Text(usize),
    /// A write of an order with ten line items.
    Nested,
    /// A linearizable read of 256 bytes.
    Read,
}

impl Call {
    pub fn parse(word: &str) -> Option<Call> {
        match word {
            "nested" => Some(Call::Nested),
            "read" => Some(Call::Read),
            bytes => bytes.parse().ok().filter(|bytes| *bytes > 0).map(Call::Text),
        }
    }

    /// How a request for the servers begins.
    fn operation(self) -> String {
        match self {
            Call::Text(bytes) => format!("text {bytes}"),
            Call::Nested => "nested".into(),
            Call::Read => "read".into(),
        }
    }

    /// Roughly how many bytes the call carries.
    fn bytes(self) -> usize {
        match self {
            Call::Text(bytes) => bytes,
            Call::Nested | Call::Read => VALUE.len(),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Call::Text(bytes) if bytes.is_multiple_of(1024) => {
                write!(output, "{} KB", bytes / 1024)
            }
            Call::Text(bytes) => write!(output, "{bytes} bytes"),
            Call::Nested => write!(output, "a nested struct"),
            Call::Read => write!(output, "a read"),
        }
    }
}

/// Measures each row once for each system.
pub fn measure(options: &Options, report: &mut Report) -> Result<()> {
    let most_in_flight = options.in_flight.iter().copied().max().unwrap_or(1);
    for &call in &options.calls {
        for system in &options.systems {
            let Some(start) = system.start_for_writes_of else { continue };
            let dir = tempfile::tempdir_in(".")?;
            let servers = start(dir.path(), call.bytes())?;
            let mut client = Client { call, writes: 0 };
            client.run(most_in_flight, options.duration / 2)?;
            for &in_flight in &options.in_flight {
                let cpu_before = cpu_time(&servers)?;
                let run = client.run(in_flight, options.duration)?;
                let cpu = cpu_time(&servers)? - cpu_before;
                let row = format!("{call}, {in_flight} in flight");
                let mut add = |table, value| report.add(table, &row, system.name, value);
                add("calls/s", run.calls as f64 / run.elapsed.as_secs_f64());
                add("CPU time per call, µs", microseconds(cpu) / run.calls as f64);
                add("median latency, µs", microseconds(run.median));
                add("p99 latency, µs", microseconds(run.p99));
            }
        }
    }
    Ok(())
}

struct Client {
    call: Call,
    /// How many writes have succeeded in this cluster.
    writes: usize,
}

impl Client {
    /// Also waits for the slower follower, whose work would otherwise count for the next row.
    fn run(&mut self, in_flight: usize, duration: Duration) -> Result<Run> {
        let load = Load { clients: 1, in_flight, duration };
        let run = program::run(&self.call.operation(), &load)?;
        if !matches!(self.call, Call::Read) {
            self.writes += run.calls;
        }
        wait_until_applied(self.writes)?;
        Ok(run)
    }
}

fn microseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}
