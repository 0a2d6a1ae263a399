//! Where a replica publishes its status for other threads.
//!
//! A replica that publishes nothing for an election timeout is *stuck*, for example on its disk. If
//! it was the leader, it may have been replaced, so we show it as a follower without a leader.

use crate::error::Error;
use little_raft::{Role, Status};
use parking_lot::{Condvar, Mutex, MutexGuard};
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
    pub(super) fn new() -> StatusBoard {
        let board = Board {
            stage: Stage::Loading,
            updated_at: Instant::now(),
            election_timeout: Duration::from_millis(500),
        };
        StatusBoard { board: Mutex::new(board), changed: Condvar::new() }
    }

    pub(crate) fn set_election_timeout(&self, shortest: Duration) {
        self.board.lock().election_timeout = shortest;
    }

    pub(crate) fn publish(&self, status: Status, now: Instant) {
        self.update(Stage::Running(status), now);
    }

    pub(super) fn publish_stop(&self) {
        self.update(Stage::Stopped, Instant::now());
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
        let is_loading = |board: &mut Board| matches!(board.stage, Stage::Loading);
        self.changed.wait_while(&mut self.board.lock(), is_loading);
    }

    /// Waits for a status that satisfies `condition`. No lock is held while `condition` runs.
    pub(crate) fn wait_for(
        &self, deadline: Instant, condition: impl Fn(&Status) -> bool,
    ) -> Result<Status, Error> {
        let mut board = self.board.lock();
        while !matches!(board.stage, Stage::Stopped) {
            let checked_update = board.updated_at;
            if let Some(status) = board.status()
                && MutexGuard::unlocked(&mut board, || condition(&status))
            {
                return Ok(status);
            }
            let time_left =
                deadline.checked_duration_since(Instant::now()).ok_or(Error::Timeout)?;
            // The status also changes if the replica gets stuck, which nobody signals.
            let timeout = time_left.min(board.election_timeout);
            // If an update came while `condition` ran, we have missed its signal.
            if board.updated_at == checked_update {
                self.changed.wait_for(&mut board, timeout);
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
        if self.is_stuck(Instant::now()) {
            status.leader = None;
            status.role = Role::Follower;
        }
        Some(status)
    }
}
