//! The one thread per process that keeps time for all replicas.
//!
//! A replica's own thread can get stuck on its disk or in the user's code. Its calls must still
//! time out, and a future has no thread that could notice that, so this thread does it. It must
//! never block, so it leaves logging to a second thread: a replica may be stuck in the logger.

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How often each replica gets a tick, and so how late a timeout can be. The value is arbitrary.
const TICK: Duration = Duration::from_millis(25);
/// How many warnings may wait for the logger. Any others come again with the next tick.
const MAX_WARNINGS: usize = 64;

/// A replica, as the clock sees it. Only `warn_stuck` may block.
pub(crate) trait Timed: Send + Sync {
    fn tick(&self, now: Instant);

    fn is_stuck(&self, now: Instant) -> bool;

    fn warn_stuck(&self);
}

struct Clock {
    replicas: Vec<Weak<dyn Timed>>,
    alarms: Vec<Alarm>,
    is_running: bool,
}

struct Alarm {
    at: Instant,
    notify: Sender<()>,
}

static CLOCK: Mutex<Clock> =
    Mutex::new(Clock { replicas: Vec::new(), alarms: Vec::new(), is_running: false });
static NEW_ALARM: Condvar = Condvar::new();

/// Gives `replica` ticks for as long as it exists.
pub(crate) fn register(replica: Weak<dyn Timed>) -> io::Result<()> {
    let mut clock = CLOCK.lock();
    if !clock.is_running {
        let (stuck, to_warn) = bounded(MAX_WARNINGS);
        thread::Builder::new().name("raft warnings".into()).spawn(move || warn_all(&to_warn))?;
        thread::Builder::new().name("raft clock".into()).spawn(move || run(&stuck))?;
        clock.is_running = true;
    }
    clock.replicas.push(replica);
    Ok(())
}

/// Sends a notification to a registered replica at the given time.
pub(crate) fn set_alarm(at: Instant, notify: Sender<()>) {
    CLOCK.lock().alarms.push(Alarm { at, notify });
    NEW_ALARM.notify_one();
}

fn run(stuck: &Sender<Weak<dyn Timed>>) {
    let mut clock = CLOCK.lock();
    let mut tick_at = Instant::now();
    while !clock.replicas.is_empty() {
        let now = Instant::now();
        for alarm in clock.alarms.extract_if(.., |alarm| alarm.at <= now) {
            let _ = alarm.notify.try_send(());
        }
        if now >= tick_at {
            tick_at = now + TICK;
            clock.replicas.retain(|replica| replica.strong_count() > 0);
            let replicas = clock.replicas.clone();
            MutexGuard::unlocked(&mut clock, || tick_all(&replicas, now, stuck));
        }
        let wake_at = clock.alarms.iter().map(|alarm| alarm.at).fold(tick_at, Instant::min);
        NEW_ALARM.wait_until(&mut clock, wake_at);
    }
    clock.is_running = false;
}

fn tick_all(replicas: &[Weak<dyn Timed>], now: Instant, stuck: &Sender<Weak<dyn Timed>>) {
    for replica in replicas.iter().filter_map(Weak::upgrade) {
        replica.tick(now);
        if replica.is_stuck(now) {
            let _ = stuck.try_send(Arc::downgrade(&replica));
        }
    }
}

fn warn_all(stuck: &Receiver<Weak<dyn Timed>>) {
    for replica in stuck.iter().filter_map(|replica| replica.upgrade()) {
        replica.warn_stuck();
    }
}
