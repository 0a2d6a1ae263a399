//! Backups that clients fetch. Each file lives as long as the connection of its client.

use super::io::{Action, Outbox};
use crate::codec::encoding::encoded;
use crate::proto::frame::{Code, Origin};

/// Each backup that is being fetched needs space on the disk.
const MAX_BACKUPS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Backups {
    writing: Vec<Origin>,
    written: Vec<Origin>,
}

fn name(origin: Origin) -> String {
    format!("{}-{}.backup", origin.connection, origin.tag)
}

impl Backups {
    /// Returns the action that writes a backup, unless the request is refused.
    pub(super) fn begin(&mut self, origin: Origin, io: &mut Outbox) -> Option<Action> {
        self.tick(io);
        if self.writing.len() + self.written.len() >= MAX_BACKUPS {
            io.reply(origin, Code::Refused, "other backups are in progress: try again later");
            return None;
        }
        self.writing.push(origin);
        Some(Action::WriteBackup { origin, name: name(origin) })
    }

    /// The backup for this client will not be written, if it has asked for one.
    pub(super) fn cancel(&mut self, origin: Origin) {
        self.writing.retain(|other| *other != origin);
    }

    pub(super) fn end(&mut self, origin: Origin, result: Result<u64, String>, io: &mut Outbox) {
        self.cancel(origin);
        match result {
            Ok(size) => {
                self.written.push(origin);
                io.reply(origin, Code::Done, encoded(&(name(origin), size)));
            }
            Err(error) => io.reply(origin, Code::Refused, error),
        }
    }

    pub(super) fn tick(&mut self, io: &mut Outbox) {
        while let Some(gone) = self.written.iter().position(|it| !io.is_open(it.connection)) {
            io.push(Action::DeleteFile(name(self.written.remove(gone))));
        }
    }
}
