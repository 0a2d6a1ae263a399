//! A clean stop: the replica [drains](crate::calls::drain), halts, and saves its state.

use super::lifecycle::Lifecycle;
use super::shared::Shared;
use crate::api::error::Error;
use crate::calls::drain::{Draining, drain, share_of_stop};
use crate::util::subjects::REPLICA;
use little_raft::{Index, ReplicaID, Status};
use little_raft_system as system;
use std::io;
use std::sync::atomic::Ordering::SeqCst;

impl Shared {
    /// Stops the replica, and returns whether it has saved its state. If its thread is not done in
    /// time, we tell everybody who is waiting that it has failed.
    pub(crate) fn stop(&self) -> io::Result<bool> {
        let timeout = self.config.stop_timeout();
        let deadline = self.stopping_since() + timeout;
        if self.may_save() {
            self.update_lifecycle(Lifecycle::begin_draining);
            self.mailbox.wake();
            let remaining = deadline.saturating_duration_since(system::now());
            drain(self, share_of_stop(remaining), self.config.longest_election_timeout());
        }
        self.mailbox.halt();
        if self.exit.wait_until(deadline).is_none() {
            let outcome = if self.has_saved.load(SeqCst) {
                "has saved its state, but has not closed all of its files"
            } else {
                "has not saved its state, so start it with the same build"
            };
            let text = format!(
                "{} has not stopped within {timeout:?}, because its disk or its store's code does \
                 not return. The replica {outcome}",
                self.mailbox.logger.name()
            );
            self.has_given_up.store(true, SeqCst);
            self.update_lifecycle(Lifecycle::stop);
            self.exit.set(Err(io::Error::new(io::ErrorKind::TimedOut, text.clone())));
            log::error!(target: REPLICA, "{text}");
        }
        self.wait_until_stopped().map(|()| self.has_saved.load(SeqCst))
    }
}

impl Draining for Shared {
    fn status(&self) -> Option<Status> {
        if self.mailbox.should_halt() { None } else { self.core_status() }
    }

    fn has_open_calls(&self) -> bool {
        let calls = self.calls.lock();
        !calls.writes.is_empty() || calls.reads.has_linearizable()
    }

    fn refuse_waiting_calls(&self) {
        self.update_calls(|calls, wakers| {
            calls.writes.fail_waiting(&Error::Stopped, wakers);
            calls.reads.fail_all(&Error::Stopped, wakers);
        });
    }

    // We can ignore `_index`. A `Handle` confirms reads without waiting for its store, so it does
    // no harm if the successor's store lags a little.
    fn keeps_up(&self, voter: ReplicaID, _index: Index) -> bool {
        self.status.read(|status| status.group_health.as_ref().is_some_and(|it| it.is_ready(voter)))
    }

    fn hand_over(&self, successor: ReplicaID) {
        *self.successor.lock() = Some(successor);
        self.mailbox.wake();
    }
}
