//! The one thread per process that keeps time for all replicas.
//!
//! A replica's own thread can hang on its disk or in the user's code. Its calls must still time
//! out, and a future has no thread that could notice that, so this thread does it. It must never
//! block, so it leaves logging to a second thread: the logger may be what a replica is stuck in.

use crossbeam_channel::{Sender, bounded};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Weak;
use std::time::{Duration, Instant};
use std::{io, thread};

/// How often each replica gets a tick, and so how late a timeout can be. The value is arbitrary.
const TICK: Duration = Duration::from_millis(25);
/// How many warnings may wait for the logger. Any others come again with the next tick.
const MAX_WARNINGS: usize = 64;

/// Something that needs to look at the time regularly. It must not block.
pub(crate) trait Timed: Send + Sync {
    /// Returns whether it is stuck.
    fn tick(&self, now: Instant) -> bool;

    /// Logs that it is stuck. This runs on another thread, and may block.
    fn warn(&self);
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
        let (stuck, to_warn) = bounded::<Weak<dyn Timed>>(MAX_WARNINGS);
        let warn = move || to_warn.iter().filter_map(|it| it.upgrade()).for_each(|it| it.warn());
        thread::Builder::new().name("raft warnings".into()).spawn(warn)?;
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
            MutexGuard::unlocked(&mut clock, || {
                for replica in replicas {
                    let is_stuck = replica.upgrade().is_some_and(|replica| replica.tick(now));
                    if is_stuck {
                        let _ = stuck.try_send(replica);
                    }
                }
            });
        }
        let wake_at = clock.alarms.iter().map(|alarm| alarm.at).fold(tick_at, Instant::min);
        NEW_ALARM.wait_until(&mut clock, wake_at);
    }
    clock.is_running = false;
}
