//! Where a replica publishes its status for other threads.
//!
//! A replica that publishes nothing for an election timeout is *stuck*, for example on its disk. If
//! it was the leader, it may have been replaced, so we show it as a follower without a leader.

use crate::api::error::Error;
use little_raft::{Role, Status};
use little_raft_system as system;
use little_raft_system::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

pub(crate) struct StatusBoard {
    board: Mutex<Board>,
    changed: Condvar,
}

struct Board {
    stage: Stage,
    updated_at: Instant,
    election_timeout: Duration,
}

enum Stage {
    Loading,
    Running(Status),
    Stopped,
}

impl StatusBoard {
    pub(crate) fn new() -> StatusBoard {
        let board = Board {
            stage: Stage::Loading,
            updated_at: system::now(),
            election_timeout: Duration::from_millis(500),
        };
        StatusBoard { board: Mutex::new(board), changed: Condvar::default() }
    }

    pub(crate) fn set_election_timeout(&self, shortest: Duration) {
        self.board.lock().election_timeout = shortest;
    }

    pub(crate) fn publish(&self, status: Status, now: Instant) {
        self.update(Stage::Running(status), now);
    }

    pub(crate) fn publish_stop(&self) {
        self.update(Stage::Stopped, system::now());
    }

    fn update(&self, stage: Stage, now: Instant) {
        let mut board = self.board.lock();
        board.stage = stage;
        board.updated_at = now;
        self.changed.notify_all();
    }

    /// `None` unless the replica is running.
    pub(crate) fn get(&self) -> Option<Status> {
        self.board.lock().status()
    }

    pub(crate) fn is_stuck(&self, now: Instant) -> bool {
        self.board.lock().is_stuck(now)
    }

    pub(crate) fn wait_while_loading(&self) {
        let is_loading = |board: &Board| matches!(board.stage, Stage::Loading);
        self.changed.wait_while(&mut self.board.lock(), None, is_loading);
    }

    /// Waits for a status that satisfies `condition`. No lock is held while `condition` runs.
    pub(crate) fn wait_for(
        &self, deadline: Instant, condition: impl Fn(&Status) -> bool,
    ) -> Result<Status, Error> {
        let mut board = self.board.lock();
        while !matches!(board.stage, Stage::Stopped) {
            let checked_update = board.updated_at;
            let status = board.status();
            drop(board);
            if let Some(status) = status.filter(&condition) {
                return Ok(status);
            }
            board = self.board.lock();
            let now = system::now();
            if now >= deadline {
                return Err(Error::Timeout);
            }
            // The status also changes if the replica gets stuck, which nobody signals.
            let timeout = (deadline - now).min(board.election_timeout);
            // If an update came while `condition` ran, we have missed its signal.
            if board.updated_at == checked_update {
                self.changed.wait(&mut board, Some(now + timeout));
            }
        }
        Err(Error::Stopped)
    }
}

impl Board {
    fn is_stuck(&self, now: Instant) -> bool {
        matches!(self.stage, Stage::Running(_)) && now - self.updated_at > self.election_timeout
    }

    fn status(&self) -> Option<Status> {
        let Stage::Running(status) = &self.stage else { return None };
        let mut status = status.clone();
        if self.is_stuck(system::now()) {
            status.leader = None;
            status.role = Role::Follower;
        }
        Some(status)
    }
}
