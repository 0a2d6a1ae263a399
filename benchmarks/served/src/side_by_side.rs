//! Compares the systems that have the same client: one thread in the leader's process, or in each.
//!
//! For each kind of call, the systems take turns. Each gets a new cluster, warms up, and then runs
//! with each number of calls in flight. So the figures in one row of a table are taken within
//! seconds of each other.

use crate::load::{Load, Result, Run, VALUE};
use crate::program::{self, wait_until_applied};
use crate::report::Report;
use crate::{Options, cpu_time};
use std::time::Duration;
use std::{fmt, thread};

pub const NAME: &str = "side-by-side";
/// The other programs only take calls at their leader.
const TAKES_CALLS_ANYWHERE: [&str; 2] = ["traits", "library"];

#[derive(Clone, Copy)]
pub enum Call {
    /// A write of a text with this many bytes.
    Text(usize),
    /// A write of an order with ten line items.
    Nested,
    /// A write of a `Vec<u8>` of 64 KB, without any attribute.
    Bytes,
    /// A write of 256 bytes, with a client at each replica.
    Everywhere,
    /// A linearizable read of 256 bytes.
    Read,
}

impl Call {
    pub fn parse(word: &str) -> Option<Call> {
        match word {
            "nested" => Some(Call::Nested),
            "vec" => Some(Call::Bytes),
            "everywhere" => Some(Call::Everywhere),
            "read" => Some(Call::Read),
            bytes => bytes.parse().ok().filter(|bytes| *bytes > 0).map(Call::Text),
        }
    }

    /// How a request for the servers begins.
    fn operation(self) -> String {
        match self {
            Call::Text(bytes) => format!("text {bytes}"),
            Call::Nested => "nested".into(),
            Call::Bytes => format!("vec {}", self.bytes()),
            Call::Everywhere => "write".into(),
            Call::Read => "read".into(),
        }
    }

    /// Roughly how many bytes the call carries.
    fn bytes(self) -> usize {
        match self {
            Call::Text(bytes) => bytes,
            Call::Bytes => 64 << 10,
            Call::Nested | Call::Everywhere | Call::Read => VALUE.len(),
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
            Call::Bytes => write!(output, "a `Vec<u8>` of 64 KB"),
            Call::Everywhere => write!(output, "256 bytes at each replica"),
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
            if matches!(call, Call::Everywhere) && !TAKES_CALLS_ANYWHERE.contains(&system.name) {
                continue;
            }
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
        let run = match self.call {
            Call::Everywhere => run_everywhere(&self.call.operation(), &load)?,
            _ => program::run(&self.call.operation(), &load)?,
        };
        if !matches!(self.call, Call::Read) {
            self.writes += run.calls;
        }
        wait_until_applied(self.writes)?;
        Ok(run)
    }
}

/// Adds up the calls of all three clients. The times are those of the slowest.
fn run_everywhere(operation: &str, load: &Load) -> Result<Run> {
    thread::scope(|scope| {
        let clients = [0, 1, 2].map(|at| scope.spawn(move || program::run_at(at, operation, load)));
        let runs = clients.map(|client| client.join().expect("a client does not panic"));
        let runs = runs.into_iter().collect::<Result<Vec<Run>>>()?;
        let calls = runs.iter().map(|run| run.calls).sum();
        let slowest = runs.into_iter().max_by_key(|run| run.median).expect("there are three");
        Ok(Run { calls, ..slowest })
    })
}

fn microseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}
