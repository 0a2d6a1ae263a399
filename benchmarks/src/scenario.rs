//! A scenario says how replicas wait, what a command is, and how many commands are in flight. Its
//! name, such as `blocking/by-value/w1024`, is passed to the child process that measures it.

use std::fmt;
use std::time::Duration;

/// How replicas wait for messages. With few commands in flight this matters more than the protocol,
/// so figures are only comparable within a mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Each replica has a thread, which sleeps as soon as its inbox is empty.
    Blocking,
    /// Each replica has a thread, which yields and spins briefly before it sleeps.
    Spinning,
    /// The replicas take turns in one thread, and never wait.
    OneThread,
}

pub const MODES: [Mode; 3] = [Mode::Blocking, Mode::Spinning, Mode::OneThread];

/// How a command carries its content.
#[derive(Clone, Copy, Debug)]
pub enum Payload {
    ByValue,
    Bytes,
}

#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub mode: Mode,
    pub payload: Payload,
    pub in_flight: u64,
}

/// A scenario, and how long to measure it after the warm-up.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub scenario: Scenario,
    pub duration: Duration,
}

pub fn all() -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for mode in MODES {
        for payload in [Payload::ByValue, Payload::Bytes] {
            for in_flight in [1, 64, 1024] {
                scenarios.push(Scenario { mode, payload, in_flight });
            }
        }
    }
    scenarios
}

impl Scenario {
    pub fn named(name: &str) -> Option<Scenario> {
        all().into_iter().find(|scenario| scenario.to_string() == name)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Mode::Blocking => "blocking",
            Mode::Spinning => "spinning",
            Mode::OneThread => "one-thread",
        })
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Payload::ByValue => "by-value",
            Payload::Bytes => "bytes",
        })
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/w{}", self.mode, self.payload, self.in_flight)
    }
}
