//! The clients. Each is a thread in the server's process, and keeps a number of calls in flight.

use crate::Result;
use std::collections::VecDeque;
use std::fmt::Write;
use std::thread;
use std::time::{Duration, Instant};

pub struct Load {
    clients: usize,
    in_flight: usize,
    duration: Duration,
    /// A client pauses for a random time up to this before each call.
    max_pause: Option<Duration>,
}

impl Load {
    /// Parses `CLIENTS IN_FLIGHT MILLISECONDS [MAX_PAUSE_MILLISECONDS]`.
    pub fn parse(words: &[&str]) -> Result<Load> {
        let [clients, in_flight, duration, max_pause @ ..] = words else {
            return Err("a load has 3 or 4 numbers".into());
        };
        let milliseconds = |word: &&str| word.parse().map(Duration::from_millis);
        Ok(Load {
            clients: clients.parse()?,
            in_flight: in_flight.parse()?,
            duration: milliseconds(duration)?,
            max_pause: max_pause.first().map(milliseconds).transpose()?,
        })
    }

    /// Returns a line with the elapsed time and then the latency of each call, in microseconds.
    pub fn run<Call>(
        &self, begin: impl Fn() -> Call + Sync, finish: impl Fn(Call) -> Result<()> + Sync,
    ) -> Result<String> {
        let started = Instant::now();
        let client = || self.keep_busy(started + self.duration, &begin, &finish);
        let results = thread::scope(|scope| {
            let threads = Vec::from_iter((0..self.clients).map(|_| scope.spawn(client)));
            Vec::from_iter(threads.into_iter().map(|it| it.join().expect("no client panics")))
        });
        let mut line = started.elapsed().as_micros().to_string();
        for latencies in results {
            for latency in latencies? {
                write!(line, " {}", latency.as_micros())?;
            }
        }
        Ok(line)
    }

    /// Runs one client, and returns the latencies of its calls.
    fn keep_busy<Call>(
        &self, end: Instant, begin: impl Fn() -> Call, finish: impl Fn(Call) -> Result<()>,
    ) -> Result<Vec<Duration>> {
        let next_call = || {
            if let Some(max_pause) = self.max_pause {
                thread::sleep(max_pause.mul_f64(fastrand::f64()));
            }
            (Instant::now(), begin())
        };
        let mut calls = VecDeque::from_iter((0..self.in_flight).map(|_| next_call()));
        let mut latencies = Vec::new();
        while let Some((began, call)) = calls.pop_front() {
            finish(call)?;
            let now = Instant::now();
            latencies.push(now - began);
            if now < end {
                calls.push_back(next_call());
            }
        }
        Ok(latencies)
    }
}
