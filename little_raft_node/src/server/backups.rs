//! Backups that clients fetch. Each file lives as long as the connection of its client.

use super::io::{Action, Outbox};
use super::reads::Read;
use crate::codec::encoding::encoded;
use crate::proto::frame::{Code, Origin};

/// Each backup that is being fetched needs space on the disk.
const MAX_BACKUPS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Backups {
    /// Those that are asked for, being written, or being fetched.
    origins: Vec<Origin>,
}

fn name(origin: Origin) -> String {
    format!("{}-{}.backup", origin.connection, origin.tag)
}

impl Backups {
    /// Returns the read that writes a backup, unless the request is refused.
    pub(super) fn begin(&mut self, origin: Origin, io: &mut Outbox) -> Option<Read> {
        self.tick(io);
        if self.origins.len() >= MAX_BACKUPS {
            io.reply(origin, Code::Refused, "other backups are in progress: try again later");
            return None;
        }
        self.origins.push(origin);
        Some(Read::Backup { origin, name: name(origin) })
    }

    pub(super) fn end(&mut self, origin: Origin, result: Result<u64, String>, io: &mut Outbox) {
        match result {
            Ok(size) if io.is_open(origin.connection) => {
                io.reply(origin, Code::Done, encoded(&(name(origin), size)));
            }
            Ok(_) => io.push(Action::DeleteFile(name(origin))),
            Err(error) => {
                self.origins.retain(|other| *other != origin);
                io.reply(origin, Code::Refused, error);
            }
        }
    }

    pub(super) fn tick(&mut self, io: &mut Outbox) {
        while let Some(gone) = self.origins.iter().position(|it| !io.is_open(it.connection)) {
            io.push(Action::DeleteFile(name(self.origins.remove(gone))));
        }
    }
}
