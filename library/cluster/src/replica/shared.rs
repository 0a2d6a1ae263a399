//! What a replica's thread shares with its callers and with the clock.

use crate::calls::Calls;
use crate::clock::Timed;
use crate::config::Config;
use crate::error::Error;
use crate::net::remote::Remote;
use crate::pending::Wakers;
use crate::state::State;
use crate::subscription::Publisher;
use crossbeam_channel::Sender;
use parking_lot::{Mutex, RwLock};
use std::time::Instant;

pub(crate) struct Shared<S: State> {
    pub(crate) config: Config,
    pub(crate) remote: Remote,
    pub(crate) local: RwLock<Local<S>>,
    /// Only ever locked for a moment, so that a call returns at once whatever the replica is doing.
    pub(crate) calls: Mutex<Calls<S::Outcome>>,
    pub(crate) publisher: Publisher,
    /// The sending end of the replica's `recv_transition`.
    pub(crate) notify: Sender<()>,
}

/// This replica's copy of the state.
pub(crate) struct Local<S> {
    pub(crate) state: S,
    /// Why nobody may look at it at the moment.
    pub(crate) hidden: Option<Error>,
}

impl<S: State> Shared<S> {
    pub(crate) fn notify(&self) {
        // If the channel is full, the replica has been notified already.
        let _ = self.notify.try_send(());
    }

    /// Runs `read` on the local state, once the replica is not changing it.
    pub(crate) fn read<R>(
        &self, deadline: Instant, read: impl FnOnce(&S) -> R,
    ) -> Result<R, Error> {
        let local = self.local.try_read_until(deadline).ok_or(Error::Timeout)?;
        match &local.hidden {
            Some(error) => Err(error.clone()),
            None => Ok(read(&local.state)),
        }
    }
}

impl<S: State> Timed for Shared<S> {
    fn tick(&self, now: Instant) -> bool {
        let mut wakers = Wakers::default();
        let mut calls = self.calls.lock();
        calls.expire(now, &mut wakers);
        if calls.changes.has_waiting() {
            // A change takes several steps, and should not wait for a heartbeat before each.
            self.notify();
        }
        drop(calls);
        let is_stuck = self.remote.is_stuck(now);
        if is_stuck {
            self.publisher.publish(|update| update.leader = None);
        }
        is_stuck
    }

    fn warn(&self) {
        self.remote.warn("is stuck on its disk, in `apply` or behind a slow read");
    }
}
