//! What callers notice when all three servers are restarted in turn, as in a rollout.
//!
//! The callers are threads in this process, so they outlive the server that they call. Each has a
//! connection and one write in flight, and moves on to the next server when a write fails.

use crate::load::{Result, retry};
use crate::process::Process;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

pub const NAME: &str = "rolling-restart";
pub const STATE_BYTES: usize = 100_000_000;

const CALLERS: usize = 32;
const SERVERS: usize = 3;
/// How long the callers write before a server is stopped, and after it serves again. The value is
/// arbitrary.
const MARGIN: Duration = Duration::from_millis(500);

pub enum Outcome {
    Done,
    /// The write failed, and the caller can tell that it had no effect.
    Refused,
    /// The write may or may not have taken effect. This is the error that the caller got.
    Unknown(String),
}

/// A connection to one server. Each call makes a write, and waits for its outcome.
pub type Writer = Box<dyn FnMut() -> Outcome>;

/// What a system needs for this measurement.
#[derive(Clone, Copy)]
pub struct Rollout {
    /// Starts three servers in the directory, with a state of [`STATE_BYTES`].
    pub start: fn(&Path) -> Result<Vec<Process>>,
    pub find_leader: fn() -> Result<usize>,
    pub connect: fn(usize) -> Result<Writer>,
}

#[derive(Default)]
pub struct Disruption {
    /// At all servers, including the one that stops.
    pub unknown_outcomes: usize,
    /// At the servers that keep running, whether the write succeeded or not.
    pub longest_write: Duration,
}

struct Write {
    server: usize,
    began: Instant,
    latency: Duration,
    outcome: Outcome,
}

impl Rollout {
    /// Starts a cluster, and restarts each server once, by sending it the signal with this name.
    pub fn measure(&self, dir: &Path, signal: &str) -> Result<Disruption> {
        let mut servers = (self.start)(dir)?;
        let mut remaining = Vec::from_iter(0..SERVERS);
        let mut total = Disruption::default();
        while !remaining.is_empty() {
            // Stopping the leader is the hard case, so we choose it whenever it is still to come.
            let leader = retry(self.find_leader)?;
            let server = remaining.remove(remaining.binary_search(&leader).unwrap_or(0));
            let role = if server == leader { "the leader" } else { "a follower" };
            eprintln!("  SIG{signal} to {role}");
            let disruption = self.restart(server, &mut servers[server], signal)?;
            total.unknown_outcomes += disruption.unknown_outcomes;
            total.longest_write = total.longest_write.max(disruption.longest_write);
        }
        Ok(total)
    }

    /// Restarts one server under load, and waits until it accepts a write.
    fn restart(&self, server: usize, process: &mut Process, signal: &str) -> Result<Disruption> {
        let (stop, writes) = self.with_callers(|| {
            thread::sleep(MARGIN);
            let signaled = Instant::now();
            let status = process.stop(signal)?;
            let stop = signaled..Instant::now();
            eprintln!("    it ended after {:.1?} with {status}", signaled.elapsed());
            process.restart()?;
            retry(|| match (self.connect)(server)?() {
                Outcome::Done => Ok(()),
                _ => Err("the restarted server accepts no writes".into()),
            })?;
            eprintln!("    it served again after {:.1?}", signaled.elapsed());
            thread::sleep(MARGIN);
            Ok(stop)
        })?;
        Ok(Disruption {
            unknown_outcomes: count_unknown(&writes, server),
            longest_write: longest_elsewhere(&writes, server, stop),
        })
    }

    /// Runs `work` while the callers write. Returns its result, and their writes.
    fn with_callers<R>(&self, work: impl FnOnce() -> Result<R>) -> Result<(R, Vec<Write>)> {
        let is_done = &AtomicBool::new(false);
        thread::scope(|scope| {
            let spawn = |number| scope.spawn(move || self.keep_writing(number % SERVERS, is_done));
            let callers = Vec::from_iter((0..CALLERS).map(spawn));
            let result = work();
            is_done.store(true, Relaxed);
            let writes = callers.into_iter().flat_map(|it| it.join().expect("no caller panics"));
            Ok((result?, writes.collect()))
        })
    }

    fn keep_writing(&self, mut server: usize, is_done: &AtomicBool) -> Vec<Write> {
        let mut writes = Vec::new();
        let mut writer = (self.connect)(server).ok();
        while !is_done.load(Relaxed) {
            let began = Instant::now();
            let outcome = writer.as_mut().map_or(Outcome::Refused, |write| write());
            let has_failed = !matches!(outcome, Outcome::Done);
            writes.push(Write { server, began, latency: began.elapsed(), outcome });
            if has_failed {
                server = (server + 1) % SERVERS;
                writer = (self.connect)(server).ok();
            }
        }
        writes
    }
}

/// Also logs which errors there were, and where.
fn count_unknown(writes: &[Write], stopped: usize) -> usize {
    let mut errors = Vec::new();
    for write in writes {
        if let Outcome::Unknown(error) = &write.outcome {
            let place = if write.server == stopped { "that server" } else { "another server" };
            errors.push(format!("at {place}: {error}"));
        }
    }
    errors.sort();
    for same in errors.chunk_by(PartialEq::eq) {
        eprintln!("    {} unknown {}", same.len(), same[0]);
    }
    errors.len()
}

/// The longest write at the other servers since the `stop` began. Also logs the longest of each
/// phase. The one before the stop shows how noisy the machine is.
fn longest_elsewhere(writes: &[Write], stopped: usize, stop: Range<Instant>) -> Duration {
    let [mut before, mut during, mut after] = [Duration::ZERO; 3];
    for write in writes.iter().filter(|write| write.server != stopped) {
        let longest = if write.began + write.latency < stop.start {
            &mut before
        } else if write.began < stop.end {
            &mut during
        } else {
            &mut after
        };
        *longest = write.latency.max(*longest);
    }
    eprintln!("    longest write: {before:.1?} before, {during:.1?} during, {after:.1?} after");
    during.max(after)
}
