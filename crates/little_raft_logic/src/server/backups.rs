//! Backups that clients fetch.
//!
//! Invariant: only a few are being written or on the disk. A file lives as long as its client
//! fetches it.

use super::io::{Action, Outbox};
use crate::codec::encoding::encoded;
use crate::proto::frame::{Code, ConnectionID, Origin};
use std::time::Duration;

/// Each backup needs space on the disk, and delays snapshots while it is written.
const MAX_BACKUPS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Backups {
    backups: Vec<Backup>,
}

#[derive(Debug)]
struct Backup {
    origin: Origin,
    /// When it was last fetched. Nothing while it is being written.
    used_at: Option<Duration>,
}

fn name(origin: Origin) -> String {
    format!("{}-{}.backup", origin.connection, origin.tag)
}

impl Backups {
    /// Writes a backup of the state after the tasks so far, unless there are too many.
    pub(super) fn begin(&mut self, origin: Origin, io: &mut Outbox) {
        if self.backups.len() >= MAX_BACKUPS {
            let text = "other backups are in progress: try again later";
            return io.reply(origin, Code::Refused, text);
        }
        self.backups.push(Backup { origin, used_at: None });
        io.push(Action::WriteBackup { origin, name: name(origin) });
    }

    pub(super) fn end(
        &mut self, now: Duration, origin: Origin, result: Result<u64, String>, io: &mut Outbox,
    ) {
        let is_this = |backup: &Backup| backup.origin == origin && backup.used_at.is_none();
        let Some(position) = self.backups.iter().position(is_this) else { return };
        match result {
            Ok(size) => {
                self.backups[position].used_at = Some(now);
                io.reply(origin, Code::Done, encoded(&(name(origin), size)));
            }
            Err(error) => {
                self.backups.remove(position);
                io.reply(origin, Code::Refused, error);
            }
        }
    }

    pub(super) fn set_fetched(&mut self, now: Duration, connection: ConnectionID) {
        for backup in &mut self.backups {
            if backup.origin.connection == connection && backup.used_at.is_some() {
                backup.used_at = Some(now);
            }
        }
    }

    /// Deletes those whose client has gone, or has not fetched for `timeout`.
    pub(super) fn tick(&mut self, now: Duration, timeout: Duration, io: &mut Outbox) {
        self.backups.retain(|&Backup { origin, used_at }| {
            let is_open = io.is_open(origin.connection);
            let is_unused = used_at.is_some_and(|at| !is_open || now - at > timeout);
            if is_unused {
                io.push(Action::DeleteFile(name(origin)));
            }
            !is_unused
        });
    }
}
