//! The one thread per process that keeps time for all replicas.
//!
//! A replica's own thread can get stuck on its disk or in the user's code. Its calls must still
//! time out, and a future has no thread that could notice a timeout, so the ticker times the calls
//! out. The ticker must never block, so it leaves logging to a second thread: a replica may be
//! stuck in the logger.

use crossbeam_channel::Sender;
use little_raft_system as system;
use little_raft_system::sync::{Condvar, Mutex, PerProcess};
use little_raft_system::thread;
use std::io;
use std::mem::take;
use std::sync::Weak;
use std::time::{Duration, Instant};

/// How often a replica usually gets a tick, and so how late a timeout can be. The value is arbitrary.
pub(crate) const TICK: Duration = Duration::from_millis(25);

/// A replica, as the ticker sees it. Only `warn_stuck` may block.
pub(crate) trait Timed: Send + Sync {
    /// Returns how soon the replica needs its next tick.
    fn tick(&self, now: Instant) -> Duration;

    fn is_stuck(&self, now: Instant) -> bool;

    fn warn_stuck(&self);
}

#[derive(Default)]
struct Ticker {
    schedule: Mutex<Schedule>,
    new_alarm: Condvar,
    /// Signals that a replica is stuck, or that none is left.
    warner_needed: Condvar,
}

#[derive(Default)]
struct Schedule {
    replicas: Vec<Weak<dyn Timed>>,
    alarms: Vec<Alarm>,
    /// When the ticker's latest sleep ends.
    wake_at: Option<Instant>,
    /// The replicas that were stuck at the last tick, until the second thread takes them.
    stuck: Vec<Weak<dyn Timed>>,
    /// Whether the two threads are running. They end when no replica is left.
    has_ticker: bool,
    has_warner: bool,
}

struct Alarm {
    at: Instant,
    notify: Sender<()>,
}

static TICKER: PerProcess<Ticker> = PerProcess::new();

/// Gives `replica` ticks for as long as it exists.
pub(crate) fn register(replica: Weak<dyn Timed>) -> io::Result<()> {
    let ticker = TICKER.get();
    let mut schedule = ticker.schedule.lock();
    if !schedule.has_ticker {
        thread::spawn("raft ticker", || TICKER.get().run_ticker())?;
        schedule.has_ticker = true;
    }
    if !schedule.has_warner {
        thread::spawn("raft warnings", || TICKER.get().run_warner())?;
        schedule.has_warner = true;
    }
    schedule.replicas.push(replica);
    Ok(())
}

/// Sends a notification to a registered replica at the given time.
pub(crate) fn set_alarm(at: Instant, notify: Sender<()>) {
    let ticker = TICKER.get();
    let mut schedule = ticker.schedule.lock();
    schedule.alarms.push(Alarm { at, notify });
    let is_sooner = schedule.wake_at.is_none_or(|wake_at| at < wake_at);
    drop(schedule);
    if is_sooner {
        ticker.new_alarm.notify_one();
    }
}

impl Ticker {
    fn run_ticker(&self) {
        let mut schedule = self.schedule.lock();
        let mut tick_at = system::now();
        while !schedule.replicas.is_empty() {
            let now = system::now();
            for alarm in schedule.alarms.extract_if(.., |alarm| alarm.at <= now) {
                let _ = alarm.notify.try_send(());
            }
            if now >= tick_at {
                schedule.replicas.retain(|replica| replica.strong_count() > 0);
                let replicas = schedule.replicas.clone();
                drop(schedule);
                let (stuck, interval) = tick_all(replicas, now);
                tick_at = now + interval;
                schedule = self.schedule.lock();
                schedule.stuck = stuck;
                if !schedule.stuck.is_empty() {
                    self.warner_needed.notify_one();
                }
            }
            let wake_at = schedule.alarms.iter().map(|alarm| alarm.at).fold(tick_at, Instant::min);
            schedule.wake_at = Some(wake_at);
            self.new_alarm.wait(&mut schedule, Some(wake_at));
        }
        schedule.has_ticker = false;
        self.warner_needed.notify_one();
    }

    fn run_warner(&self) {
        loop {
            let mut schedule = self.schedule.lock();
            let is_idle = |schedule: &Schedule| schedule.has_ticker && schedule.stuck.is_empty();
            self.warner_needed.wait_while(&mut schedule, None, is_idle);
            if !schedule.has_ticker {
                schedule.has_warner = false;
                return;
            }
            let stuck = take(&mut schedule.stuck);
            drop(schedule);
            for replica in stuck.iter().filter_map(Weak::upgrade) {
                replica.warn_stuck();
            }
        }
    }
}

/// Returns the replicas that are stuck, and the time until the next tick.
fn tick_all(replicas: Vec<Weak<dyn Timed>>, now: Instant) -> (Vec<Weak<dyn Timed>>, Duration) {
    let mut stuck = Vec::new();
    let mut intervals = Vec::new();
    for weak in replicas {
        let Some(replica) = weak.upgrade() else { continue };
        intervals.push(replica.tick(now));
        if replica.is_stuck(now) {
            stuck.push(weak);
        }
    }
    (stuck, intervals.into_iter().min().unwrap_or(TICK))
}
