//! The load on a system, and the result.

use std::time::{Duration, Instant};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The value of each write.
pub const VALUE: [u8; 256] = [b'7'; 256];

/// How long a system may take to start, or to elect a leader.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Clients that each keep a number of calls in flight for some time.
pub struct Load {
    pub clients: usize,
    pub in_flight: usize,
    pub duration: Duration,
}

/// The result of a system under a load.
pub struct Run {
    pub calls: usize,
    pub elapsed: Duration,
    pub median: Duration,
    pub p99: Duration,
    pub longest: Duration,
}

impl Run {
    pub fn new(elapsed: Duration, mut latencies: Vec<Duration>) -> Result<Run> {
        if latencies.is_empty() {
            return Err("no call has completed".into());
        }
        let calls = latencies.len();
        latencies.sort_unstable();
        let p99 = latencies[calls * 99 / 100];
        Ok(Run { calls, elapsed, median: latencies[calls / 2], p99, longest: latencies[calls - 1] })
    }
}

/// Retries `attempt` until it succeeds, for at most [`TIMEOUT`].
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > TIMEOUT => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}
