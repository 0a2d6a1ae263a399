//! The client, which proposes commands and measures how the system applies them.

use std::ops::Range;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use serde::{Deserialize, Serialize};

use crate::command::State;
use crate::scenario::{Length, Setup};

/// The result of one measurement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurement {
    /// How many commands the leader applied in the measured time.
    pub applied: u64,
    pub seconds: f64,
    /// CPU time of the whole process in the measured time.
    pub cpu_seconds: f64,
    /// The time from proposing a sampled command to applying it, in microseconds.
    pub latency_p50: f64,
    pub latency_p99: f64,
    pub samples: usize,
    /// The peak RSS of the process.
    pub peak_mebibytes: f64,
    /// The state machines of all replicas after the last command.
    pub states: Vec<State>,
}

impl Measurement {
    pub fn throughput(&self) -> f64 {
        self.applied as f64 / self.seconds
    }

    pub fn cpu_micros_per_command(&self) -> f64 {
        self.cpu_seconds / self.applied as f64 * 1e6
    }

    pub fn states_equal(&self) -> bool {
        self.states.windows(2).all(|pair| pair[0] == pair[1])
    }
}

/// Keeps a number of commands in flight. After each step of a system, [`next`](Client::next) says
/// which commands to propose. The client first warms up, then measures, and then stops.
pub struct Client {
    in_flight: u64,
    is_timed: bool,
    limit: u64,
    warm_up: Duration,
    measured: Duration,
    proposed: u64,
    phase: Phase,
    sampled: Option<Sampled>,
    proposals_until_sample: u32,
    latencies: Vec<Duration>,
}

enum Phase {
    Idle,
    WarmingUp { since: Instant },
    Measuring { from: Reading },
    Finished { from: Reading, to: Reading },
}

#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    cpu: Duration,
    applied: u64,
}

/// The command that is being timed. It is applied when the leader has applied `count` commands.
struct Sampled {
    count: u64,
    proposed_at: Instant,
}

impl Client {
    pub fn new(setup: &Setup) -> Self {
        let (limit, measured) = match setup.length {
            Length::Time(measured) => (u64::MAX, measured),
            Length::Commands(limit) => (limit, Duration::ZERO),
        };
        Self {
            in_flight: setup.scenario.in_flight,
            is_timed: matches!(setup.length, Length::Time(_)),
            limit,
            warm_up: measured.mul_f64(0.3),
            measured,
            proposed: 0,
            phase: Phase::Idle,
            sampled: None,
            proposals_until_sample: 0,
            latencies: Vec::new(),
        }
    }

    /// The numbers of the commands to propose next. `applied` is how many the leader has applied.
    pub fn next(&mut self, applied: u64) -> Range<u64> {
        self.observe(applied);
        if self.is_finished() {
            return self.proposed..self.proposed;
        }
        if applied == self.limit {
            self.advance(Instant::now(), applied);
        }
        let from = self.proposed;
        self.proposed = applied.saturating_add(self.in_flight).min(self.limit).max(from);
        if self.proposed > from {
            self.begin_sample();
        }
        from..self.proposed
    }

    /// Ends the timing of a command, if the leader has applied it. Call this as early as possible:
    /// it only costs a comparison.
    #[inline]
    pub fn observe(&mut self, applied: u64) {
        if self.sampled.as_ref().is_some_and(|sampled| applied >= sampled.count) {
            self.end_sample(applied);
        }
    }

    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished { .. })
    }

    /// How many commands were proposed. In the end, each state machine must have applied as many.
    pub fn proposed(&self) -> u64 {
        self.proposed
    }

    /// Starts timing a command if a sample is due. We only read the clock, and change phases, for
    /// sampled commands. Reading it every time would cost as much as some systems do with small
    /// batches.
    fn begin_sample(&mut self) {
        if self.sampled.is_some() || !self.is_timed {
            return;
        }
        if self.proposals_until_sample > 0 {
            self.proposals_until_sample -= 1;
            return;
        }
        self.proposals_until_sample = if self.in_flight >= 1024 { 0 } else { 7 };
        let now = Instant::now();
        if let Phase::Idle = self.phase {
            self.phase = Phase::WarmingUp { since: now };
        }
        self.sampled = Some(Sampled { count: self.proposed, proposed_at: now });
    }

    fn end_sample(&mut self, applied: u64) {
        let Some(sampled) = self.sampled.take() else { return };
        let now = Instant::now();
        if let Phase::Measuring { .. } = self.phase {
            self.latencies.push(now - sampled.proposed_at);
        }
        self.advance(now, applied);
    }

    fn advance(&mut self, now: Instant, applied: u64) {
        match self.phase {
            // Nothing was timed. The figures only say that all commands were applied.
            Phase::Idle if !self.is_timed => {
                let to = Reading::take(now, applied);
                self.phase = Phase::Finished { from: Reading { applied: 0, ..to }, to };
            }
            Phase::WarmingUp { since } if now - since >= self.warm_up => {
                self.phase = Phase::Measuring { from: Reading::take(now, applied) };
            }
            Phase::Measuring { from }
                if now - from.at >= self.measured || applied >= self.limit =>
            {
                self.phase = Phase::Finished { from, to: Reading::take(now, applied) };
            }
            _ => {}
        }
    }

    /// The result of a run that has finished. `states` are the state machines at its end.
    pub fn measurement(mut self, states: Vec<State>) -> Result<Measurement, String> {
        let Phase::Finished { from, to } = self.phase else {
            return Err("the client stopped before the measured time was over; \
                        look for a panic above, or give it more time with --seconds"
                .into());
        };
        self.latencies.sort_unstable();
        Ok(Measurement {
            applied: to.applied - from.applied,
            seconds: (to.at - from.at).as_secs_f64(),
            cpu_seconds: (to.cpu - from.cpu).as_secs_f64(),
            latency_p50: microseconds_at(&self.latencies, 0.50),
            latency_p99: microseconds_at(&self.latencies, 0.99),
            samples: self.latencies.len(),
            peak_mebibytes: peak_mebibytes(),
            states,
        })
    }
}

impl Reading {
    fn take(at: Instant, applied: u64) -> Self {
        Self { at, cpu: cpu_time(), applied }
    }
}

fn microseconds_at(sorted: &[Duration], quantile: f64) -> f64 {
    let position = (sorted.len().saturating_sub(1) as f64 * quantile).round() as usize;
    sorted.get(position).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e6)
}

/// The CPU time that this process has used so far.
pub fn cpu_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("the usage of the own process is known");
    let mut total = Duration::ZERO;
    for time in [usage.user_time(), usage.system_time()] {
        total += Duration::from_secs(time.tv_sec() as u64);
        total += Duration::from_micros(time.tv_usec() as u64);
    }
    total
}

fn peak_mebibytes() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("the usage of the own process is known");
    usage.max_rss() as f64 / 1024.0
}
