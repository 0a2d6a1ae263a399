//! A scenario says where the client runs, what a command contains, and how many commands are
//! in flight. Its name, such as `own-thread/fixed-16/w1024`, is passed to the child process that
//! measures it.

use std::fmt;
use std::time::Duration;

/// Where the client runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// In the leader's thread: it offers the next commands as the leader applies.
    WithLeader,
    /// In a thread of its own, beside one thread for each replica.
    OnItsOwn,
    /// Together with all three replicas in one single thread.
    AllInOne,
}

/// The content of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    Fixed16,
    Fixed256,
    Bytes16,
    Bytes256,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scenario {
    pub placement: Placement,
    pub payload: Payload,
    pub in_flight: u64,
}

/// A scenario and how long to measure it.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub scenario: Scenario,
    pub length: Length,
}

#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// This long, after the warm-up.
    Time(Duration),
    /// Exactly this many commands, so that the work is the same every time.
    Commands(u64),
}

pub const PLACEMENTS: [Placement; 3] =
    [Placement::WithLeader, Placement::OnItsOwn, Placement::AllInOne];
pub const PAYLOADS: [Payload; 4] =
    [Payload::Fixed16, Payload::Fixed256, Payload::Bytes16, Payload::Bytes256];
pub const IN_FLIGHT: [u64; 4] = [1, 64, 1024, 16384];

/// All scenarios. Small reference-counted buffers are measured in one thread only. They show what
/// the counting costs, and channels between threads would hide that.
pub fn all() -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for placement in PLACEMENTS {
        for payload in PAYLOADS {
            if payload == Payload::Bytes16 && placement != Placement::AllInOne {
                continue;
            }
            for in_flight in IN_FLIGHT {
                scenarios.push(Scenario { placement, payload, in_flight });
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

impl Payload {
    pub fn describe(self) -> &'static str {
        match self {
            Payload::Fixed16 => "16 bytes by value",
            Payload::Fixed256 => "256 bytes by value",
            Payload::Bytes16 => "16 bytes in `Bytes`",
            Payload::Bytes256 => "256 bytes in `Bytes`",
        }
    }
}

impl Placement {
    pub fn describe(self) -> &'static str {
        match self {
            Placement::WithLeader => "three threads, client in the leader's",
            Placement::OnItsOwn => "three threads, client in a fourth",
            Placement::AllInOne => "everything in one thread",
        }
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Placement::WithLeader => "leader-thread",
            Placement::OnItsOwn => "own-thread",
            Placement::AllInOne => "one-thread",
        })
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Payload::Fixed16 => "fixed-16",
            Payload::Fixed256 => "fixed-256",
            Payload::Bytes16 => "bytes-16",
            Payload::Bytes256 => "bytes-256",
        })
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/w{}", self.placement, self.payload, self.in_flight)
    }
}
