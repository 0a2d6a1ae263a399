//! How a node stops: because it was told to, or because its disk or its applier has failed.

use super::io::Action;
use super::log::replication::last_queued;
use super::members::admin::transfer_leadership;
use super::{Phase, Server};
use crate::error::Error;
use crate::proto::message::PeerMessage;
use std::time::Duration;

impl Server {
    pub(super) fn handle_failure(&mut self, error: Error) {
        // The first error is the cause, and later ones are its consequences.
        if !matches!(self.phase, Phase::Failed(_) | Phase::Stopped) {
            self.phase = Phase::Failed(error);
            self.schedule.tick_at = Duration::ZERO;
            self.handle_leader_change();
        }
    }

    /// Stops a node that has failed, once it can tell its peers why. A replay of the log can fail
    /// before the first connections are up, and if we stopped right away, `status` on the other
    /// nodes would not show the reason.
    pub(super) fn tick_failure(&mut self, error: Error) {
        let is_starting = self.now.monotonic <= self.config.timeouts.connect;
        if self.peers.reaches_all() || !is_starting {
            self.stop(Err(error));
        }
    }

    /// Continues a shutdown. A leader first hands over the leadership, so that its clients don't
    /// have to wait for an election. The core abandons a transfer after an election timeout, so we
    /// allow time for two attempts.
    pub(super) fn tick_shutdown(&mut self) {
        let Some(since) = self.schedule.shutdown_at else { return };
        let has_time = self.now.monotonic - since < 2 * self.config.timeouts.max_election;
        if !has_time || !transfer_leadership(&mut self.raft, &self.peers) {
            self.stop(Ok(()));
        }
    }

    pub(super) fn stop(&mut self, result: Result<(), Error>) {
        if matches!(self.phase, Phase::Stopped) {
            return;
        }
        self.phase = Phase::Stopped;
        if let Err(error) = &result {
            self.peers.broadcast(&PeerMessage::Stopped(error.to_string()), &mut self.io);
        }
        if let Some(position) = self.raft.log.id(last_queued(&self.raft)) {
            self.io.push(Action::RecordCommit(position));
        }
        self.io.stop(result);
    }
}
