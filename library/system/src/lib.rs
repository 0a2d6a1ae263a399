#![doc = include_str!("../README.md")]

pub mod descriptors;
pub mod files;
mod real_files;
pub mod scratch;
pub mod simulator;
pub mod streams;
pub mod sync;
pub mod thread;
#[cfg(feature = "testing")]
pub mod unsynced;

use files::FileSystem;
use real_files::RealFiles;
use simulator::simulator;
use std::time::{Duration, Instant, SystemTime};
use streams::{Network, Tcp};

/// The time on the monotonic clock.
#[inline]
pub fn now() -> Instant {
    simulator().map_or_else(Instant::now, |simulator| simulator.now())
}

/// The time since 1970 on the wall clock, which may be wrong, and may jump.
pub fn unix_time() -> Duration {
    let real = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    simulator().map_or_else(real, |simulator| simulator.unix_time())
}

/// A number that nobody can predict, so it can serve as a unique ID.
pub fn random() -> u64 {
    simulator().map_or_else(rand::random, |simulator| simulator.random())
}

/// Fills `key` with random bytes. Outside the simulator, they come from the cryptographic generator
/// of `rand`.
pub fn fill_randomly(key: &mut [u8]) {
    for part in key.chunks_mut(size_of::<u64>()) {
        part.copy_from_slice(&random().to_le_bytes()[..part.len()]);
    }
}

/// This machine's files.
pub fn files() -> &'static dyn FileSystem {
    simulator().map_or(&RealFiles, |simulator| simulator.files())
}

/// The file descriptors of a process.
#[derive(Clone, Copy, Debug)]
pub struct Descriptors {
    /// How many descriptors the process has open, or 0 if they cannot be listed.
    pub open: u64,
    /// How many descriptors the process may have open.
    pub limit: u64,
}

/// Counts this process's file descriptors. `None` if it has no limit.
pub fn descriptors() -> Option<Descriptors> {
    simulator().map_or_else(real_descriptors, |simulator| simulator.descriptors())
}

#[cfg(unix)]
fn real_descriptors() -> Option<Descriptors> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current?;
    let open = std::fs::read_dir("/dev/fd").map_or(0, Iterator::count) as u64;
    Some(Descriptors { open, limit })
}

#[cfg(not(unix))]
fn real_descriptors() -> Option<Descriptors> {
    None
}

/// This machine's network.
pub fn network() -> &'static dyn Network {
    simulator().map_or(&Tcp, |simulator| simulator.network())
}

/// A constant that the simulator may lower. Otherwise, its short runs would never fill a queue or
/// split a batch, and the code for that would go untested.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    name: &'static str,
    usual: usize,
    smallest: usize,
}

impl Limit {
    /// `name` must be unique. The library has to work with any value from `smallest` to `usual`.
    pub const fn new(name: &'static str, usual: usize, smallest: usize) -> Limit {
        Limit { name, usual, smallest }
    }

    /// The value, which never changes while a process runs.
    #[inline]
    pub fn get(self) -> usize {
        let Some(simulator) = simulator() else { return self.usual };
        simulator.limit(self.name, self.smallest..=self.usual)
    }

    /// Checks that a queue has room for another item, if the simulator has lowered this limit.
    /// `measure` should go through the items rather than trust a counter, so that a mistake in the
    /// accounting shows too. It never runs in a real process.
    #[inline]
    pub fn assert_room(self, measure: impl FnOnce() -> usize) {
        if let Some(simulator) = simulator()
            && self.get() < self.usual
        {
            simulator.check_queue(self.name, measure(), self.get());
        }
    }
}
