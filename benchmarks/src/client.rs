//! The client, which proposes commands and measures how the system applies them.

use std::ops::Range;
use std::time::{Duration, Instant};

use common::cpu_time;
use serde::{Deserialize, Serialize};

use crate::command::State;
use crate::scenario::Setup;

/// The client only reads the clock once per this many batches, because a reading is a noticeable
/// share of what a small batch costs.
const BATCHES_PER_CLOCK_READING: u64 = 8;

/// The result of one measurement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurement {
    pub commands_per_second: f64,
    /// The CPU time of the whole process per command.
    pub cpu_nanos: f64,
}

/// Keeps a number of commands in flight. After each step of a system, [`next`](Client::next) says
/// which commands to propose. The client first warms up, then measures, and then stops.
pub struct Client {
    in_flight: u64,
    warm_up: Duration,
    measured: Duration,
    proposed: u64,
    phase: Phase,
    batches: u64,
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

impl Client {
    pub fn new(setup: &Setup) -> Self {
        Self {
            in_flight: setup.scenario.in_flight,
            warm_up: setup.duration.mul_f64(0.3),
            measured: setup.duration,
            proposed: 0,
            phase: Phase::Idle,
            batches: 0,
        }
    }

    /// The numbers of the commands to propose next. `applied` is how many the leader has applied.
    pub fn next(&mut self, applied: u64) -> Range<u64> {
        let numbers = self.proposed..applied + self.in_flight;
        if !numbers.is_empty() {
            if self.batches.is_multiple_of(BATCHES_PER_CLOCK_READING) {
                self.advance(Instant::now(), applied);
            }
            self.batches += 1;
        }
        if self.is_finished() {
            return self.proposed..self.proposed;
        }
        self.proposed = numbers.end;
        numbers
    }

    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished { .. })
    }

    /// How many commands were proposed. In the end, each state machine must have applied as many.
    pub fn proposed(&self) -> u64 {
        self.proposed
    }

    fn advance(&mut self, now: Instant, applied: u64) {
        match self.phase {
            Phase::Idle => self.phase = Phase::WarmingUp { since: now },
            Phase::WarmingUp { since } if now - since >= self.warm_up => {
                self.phase = Phase::Measuring { from: Reading::take(now, applied) };
            }
            Phase::Measuring { from } if now - from.at >= self.measured => {
                self.phase = Phase::Finished { from, to: Reading::take(now, applied) };
            }
            _ => {}
        }
    }

    /// The result of a run that has finished. `states` are the state machines at its end.
    pub fn measurement(self, states: Vec<State>) -> Result<Measurement, String> {
        let Phase::Finished { from, to } = self.phase else {
            return Err("the client stopped before the measured time was over; \
                        look for a panic above, or give it more time with --seconds"
                .into());
        };
        if states.iter().any(|state| *state != states[0]) {
            return Err(format!("the replicas have diverged: {states:?}"));
        }
        let applied = (to.applied - from.applied) as f64;
        Ok(Measurement {
            commands_per_second: applied / (to.at - from.at).as_secs_f64(),
            cpu_nanos: (to.cpu - from.cpu).as_nanos() as f64 / applied,
        })
    }
}

impl Reading {
    fn take(at: Instant, applied: u64) -> Self {
        Self { at, cpu: cpu_time(), applied }
    }
}
