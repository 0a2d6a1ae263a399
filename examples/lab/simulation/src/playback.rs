//! Plays back a trace, which can be a simulator run, a counterexample from the model checker, or a
//! test script.
//!
//! Traces use very different time scales, so we rescale each one to a speed that a person can
//! follow.

use crate::action::Time;
use little_raft_simulator::trace::{Numbered, Step, Trace};
use std::collections::BTreeMap;
use std::sync::Arc;

/// We scale a trace so that the median message is in flight for this long.
const USUAL_FLIGHT: Time = 30_000;
/// The longest time between two steps.
const MAX_PAUSE: Time = 60_000;
/// The shortest time between two steps.
const MIN_PAUSE: Time = 2_000;

/// The period during which a message is shown.
#[derive(Clone, Copy, Debug)]
pub struct Flight {
    /// When it is sent.
    pub sent: Time,
    /// When it arrives, or is lost.
    pub gone: Time,
}

/// A trace, and our position in it.
pub struct Playback {
    /// The trace.
    pub trace: Trace,
    /// When each step is shown, followed by the time at which the last one ends.
    times: Vec<Time>,
    flights: BTreeMap<u64, Flight>,
    /// The current playback time.
    pub now: Time,
}

/// For each message, finds the index of the first step that contains it, and of the first step
/// after it is gone.
fn find_flights(steps: &[Step]) -> BTreeMap<u64, (usize, usize)> {
    let mut flights = BTreeMap::new();
    for (index, step) in steps.iter().enumerate() {
        for packet in &step.packets {
            let (_, gone) = flights.entry(packet.number).or_insert((index, index));
            *gone = index + 1;
        }
    }
    flights
}

impl Playback {
    /// Starts at the first step of a trace.
    pub fn new(trace: Trace) -> Playback {
        let steps = &trace.steps;
        let flights = find_flights(steps);
        let micros = |index: usize| steps[index.min(steps.len() - 1)].at.as_micros() as Time;
        let mut durations: Vec<Time> =
            flights.values().map(|(sent, gone)| micros(*gone) - micros(*sent)).collect();
        durations.sort_unstable();
        let usual = durations.get(durations.len() / 2).copied().unwrap_or(0).max(1);
        let mut times = vec![0];
        for index in 1..=steps.len() {
            let passed = (micros(index) - micros(index - 1)).saturating_mul(USUAL_FLIGHT) / usual;
            times.push(times[index - 1] + passed.clamp(MIN_PAUSE, MAX_PAUSE));
        }
        let mut shown = BTreeMap::new();
        for (number, (sent, gone)) in flights {
            shown.insert(number, Flight { sent: times[sent], gone: times[gone] });
        }
        Playback { trace, times, flights: shown, now: 0 }
    }

    /// The index of the step that is shown.
    pub fn index(&self) -> usize {
        let last = self.trace.steps.len() - 1;
        self.times[..=last].partition_point(|time| *time <= self.now).max(1) - 1
    }

    /// The step that is shown.
    pub fn step(&self) -> &Step {
        &self.trace.steps[self.index()]
    }

    /// When a step is shown.
    pub fn time(&self, index: usize) -> Time {
        self.times[index]
    }

    /// When the next step is shown.
    pub fn next(&self) -> Time {
        self.times[(self.index() + 1).min(self.trace.steps.len() - 1)]
    }

    /// When the last step is shown.
    pub fn end(&self) -> Time {
        self.times[self.trace.steps.len() - 1]
    }

    /// Jumps to a time, or to the end if that comes first.
    pub fn go(&mut self, to: Time) {
        self.now = to.min(self.end());
    }

    /// Goes back one step.
    pub fn back(&mut self) {
        self.now = self.times[self.index().saturating_sub(1)];
    }

    /// When a message is shown.
    pub fn flight(&self, packet: &Arc<Numbered>) -> Flight {
        self.flights.get(&packet.number).copied().unwrap_or(Flight { sent: 0, gone: 0 })
    }
}
