//! What a replica's thread shares with its callers and with the clock.

use super::state_lock::StateLock;
use crate::calls::Calls;
use crate::clock::{Timed, set_alarm};
use crate::config::Config;
use crate::net::local::LocalReplica;
use crate::pending::Wakers;
use crate::state::State;
use crate::subscription::Publisher;
use crossbeam_channel::{Receiver, Sender, bounded};
use little_raft_system::sync::{Latch, Mutex};
use std::io;
use std::sync::Arc;
use std::time::Instant;

pub(crate) struct Shared<S: State> {
    pub(crate) config: Config,
    pub(crate) replica: Arc<LocalReplica>,
    pub(crate) state: StateLock<S>,
    /// Only ever locked for a moment, so that a call returns at once whatever the replica is doing.
    pub(crate) calls: Mutex<Calls<S::Outcome>>,
    pub(crate) publisher: Publisher,
    /// Why the replica stopped. It is set once it has let go of its network and its storage.
    /// It has an `Arc` of its own, so that the replica's thread can let go of `Shared` first.
    pub(crate) ending: Arc<Latch<io::Result<()>>>,
    /// The two ends of the channel that the core calls `recv_transition`.
    notify_transition: Sender<()>,
    pub(super) recv_transition: Receiver<()>,
}

impl<S: State> Shared<S> {
    pub(super) fn new(config: Config, replica: Arc<LocalReplica>, state: S) -> Shared<S> {
        let (notify_transition, recv_transition) = bounded(1);
        Shared {
            replica,
            state: StateLock::new(state),
            calls: Mutex::new(Calls::new(&config)),
            publisher: Publisher::default(),
            ending: Arc::default(),
            notify_transition,
            recv_transition,
            config,
        }
    }

    /// Makes the core ask for transitions and reads, which is also when we send our calls.
    pub(crate) fn wake_for_calls(&self) {
        // If the channel is full, the core has been notified already.
        let _ = self.notify_transition.try_send(());
    }

    pub(super) fn wake_for_calls_at(&self, time: Instant) {
        set_alarm(time, self.notify_transition.clone());
    }

    /// Runs `update` with the calls locked, and afterwards wakes the callers that got a result.
    pub(super) fn update_calls<R>(
        &self, update: impl FnOnce(&mut Calls<S::Outcome>, &mut Wakers) -> R,
    ) -> R {
        let mut wakers = Wakers::default();
        let result = update(&mut self.calls.lock(), &mut wakers);
        drop(wakers);
        result
    }
}

impl<S: State> Timed for Shared<S> {
    fn tick(&self, now: Instant) {
        self.update_calls(|calls, wakers| calls.expire(now, wakers));
        self.state.wake_tasks();
        if self.calls.lock().changes.has_waiting() {
            // A change takes several steps, and should not wait for a heartbeat before each.
            self.wake_for_calls();
        }
        if self.is_stuck(now) {
            self.publisher.publish(|update| update.leader = None);
        }
    }

    fn is_stuck(&self, now: Instant) -> bool {
        self.replica.status.is_stuck(now)
    }

    fn warn_stuck(&self) {
        self.replica.logger.warn("is stuck on its disk, in `apply` or behind a slow read");
    }
}
