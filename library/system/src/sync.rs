//! Locks, like those of `parking_lot`.
//!
//! A simulated thread can be suspended while it holds a lock, for example during an fsync. If
//! another thread then blocked on that lock, it would block the whole simulator. So a thread first
//! waits in the simulator until the lock is free. Locks are also where simulated threads get
//! preempted.

use crate::simulator::simulator;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use parking_lot::{MappedRwLockReadGuard, MutexGuard, RwLockReadGuard, RwLockWriteGuard};

/// Returns false if the deadline passes first. A real thread gets true at once, and then blocks in
/// the usual way.
#[inline]
fn wait_in_simulator(deadline: Option<Instant>, mut is_ready: impl FnMut() -> bool) -> bool {
    let Some(simulator) = simulator() else { return true };
    simulator.preempt();
    is_ready() || simulator.block_until(deadline, &mut is_ready)
}

/// A mutex that is never poisoned.
#[derive(Debug, Default)]
pub struct Mutex<T> {
    inner: parking_lot::Mutex<T>,
}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub fn new(value: T) -> Mutex<T> {
        Mutex { inner: parking_lot::Mutex::new(value) }
    }

    /// The value, which needs no lock, because `&mut self` rules out any other access.
    pub fn get_mut(&mut self) -> &mut T {
        self.inner.get_mut()
    }

    /// Blocks until the calling thread has the lock.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        wait_in_simulator(None, || !self.inner.is_locked());
        self.inner.lock()
    }
}

/// A lock for many readers or one writer, which is never poisoned.
#[derive(Debug, Default)]
pub struct RwLock<T> {
    inner: parking_lot::RwLock<T>,
}

impl<T> RwLock<T> {
    /// Creates an unlocked lock.
    pub fn new(value: T) -> RwLock<T> {
        RwLock { inner: parking_lot::RwLock::new(value) }
    }

    /// Blocks until there is no writer.
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        wait_in_simulator(None, || !self.inner.is_locked_exclusive());
        self.inner.read()
    }

    /// Blocks until nobody else has the lock.
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        wait_in_simulator(None, || !self.inner.is_locked());
        self.inner.write()
    }

    /// `None` if somebody else still has the lock after `timeout`.
    pub fn try_write_for(&self, timeout: Duration) -> Option<RwLockWriteGuard<'_, T>> {
        let deadline = simulator().map(|simulator| simulator.now() + timeout);
        let may_try = wait_in_simulator(deadline, || !self.inner.is_locked());
        if may_try { self.inner.try_write_for(timeout) } else { None }
    }
}

/// A condition variable.
#[derive(Debug, Default)]
pub struct Condvar {
    inner: parking_lot::Condvar,
    /// Simulated threads wait for this counter to change.
    notifications: AtomicUsize,
}

impl Condvar {
    /// Wakes one of the waiting threads, or more.
    #[inline]
    pub fn notify_one(&self) {
        self.notify_simulated();
        self.inner.notify_one();
    }

    /// Wakes all waiting threads.
    #[inline]
    pub fn notify_all(&self) {
        self.notify_simulated();
        self.inner.notify_all();
    }

    #[inline]
    fn notify_simulated(&self) {
        if simulator().is_some() {
            self.notifications.fetch_add(1, Relaxed);
        }
    }

    /// Gives up the lock until there is a notification, or the deadline passes. Returns whether
    /// there was a notification.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Option<Instant>) -> bool {
        if let Some(simulator) = simulator() {
            let seen = self.notifications.load(Relaxed);
            let mutex = MutexGuard::mutex(guard);
            return MutexGuard::unlocked(guard, || {
                let is_notified = &mut || self.notifications.load(Relaxed) != seen;
                let is_notified = simulator.block_until(deadline, is_notified);
                wait_in_simulator(None, || !mutex.is_locked());
                is_notified
            });
        }
        let Some(deadline) = deadline else {
            self.inner.wait(guard);
            return true;
        };
        !self.inner.wait_until(guard, deadline).timed_out()
    }

    /// Waits for as long as `should_wait`, but not beyond the deadline.
    pub fn wait_while<T>(
        &self, guard: &mut MutexGuard<'_, T>, deadline: Option<Instant>,
        should_wait: impl Fn(&T) -> bool,
    ) {
        while should_wait(guard) {
            if !self.wait(guard, deadline) {
                return;
            }
        }
    }
}

/// A value that one thread sets once, and that others can wait for.
#[derive(Debug)]
pub struct Latch<T> {
    value: OnceLock<T>,
}

impl<T> Default for Latch<T> {
    fn default() -> Latch<T> {
        Latch { value: OnceLock::new() }
    }
}

impl<T> Latch<T> {
    /// Sets the value, unless it has been set before.
    pub fn set(&self, value: T) {
        let _ = self.value.set(value);
    }

    /// The value, if it has been set.
    pub fn get(&self) -> Option<&T> {
        self.value.get()
    }

    /// Like [`wait`](Self::wait), but gives up at the deadline.
    pub fn wait_until(&self, deadline: Instant) -> Option<&T> {
        wait_in_simulator(Some(deadline), || self.value.get().is_some());
        // A `OnceLock` cannot wait with a timeout.
        while self.value.get().is_none() && crate::now() < deadline {
            crate::thread::sleep(Duration::from_millis(1));
        }
        self.value.get()
    }

    /// Blocks until the value is set.
    pub fn wait(&self) -> &T {
        wait_in_simulator(None, || self.value.get().is_some());
        self.value.wait()
    }
}

/// A value for a `static`, of which each simulated process gets its own.
#[derive(Debug, Default)]
pub struct PerProcess<T> {
    real: OnceLock<Arc<T>>,
}

impl<T: Default + Send + Sync + 'static> PerProcess<T> {
    /// The value starts as the default of its type.
    pub const fn new() -> PerProcess<T> {
        PerProcess { real: OnceLock::new() }
    }

    /// The value of the calling process.
    pub fn get(&'static self) -> Arc<T> {
        let Some(simulator) = simulator() else {
            return self.real.get_or_init(Arc::default).clone();
        };
        let slot = simulator.static_at(std::ptr::from_ref(self).addr());
        let value = slot.get_or_init(|| Arc::new(T::default())).clone();
        value.downcast().expect("a static has only one type")
    }
}
