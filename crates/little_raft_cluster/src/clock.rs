//! The one thread per process that keeps time for all replicas.
//!
//! A replica's own thread can hang on its disk or in the user's code. Its calls must still time
//! out, and a future has no thread that could notice that, so this thread does it.

use crossbeam_channel::Sender;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Weak;
use std::time::{Duration, Instant};
use std::{io, thread};

/// How often each replica gets a tick, and so how late a timeout can be. The value is arbitrary.
const TICK: Duration = Duration::from_millis(25);

/// Something that needs to look at the time regularly. It must not block.
pub(crate) trait Timed: Send + Sync {
    fn tick(&self, now: Instant);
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
        thread::Builder::new().name("raft clock".into()).spawn(run)?;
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

fn run() {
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
                for replica in replicas.iter().filter_map(Weak::upgrade) {
                    replica.tick(now);
                }
            });
        }
        let wake_at = clock.alarms.iter().map(|alarm| alarm.at).fold(tick_at, Instant::min);
        NEW_ALARM.wait_until(&mut clock, wake_at);
    }
    clock.is_running = false;
}
