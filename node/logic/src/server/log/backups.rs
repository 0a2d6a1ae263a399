//! Backups that clients fetch.
//!
//! A backup is a snapshot file like any other. We write one for each request, tell the client its
//! name and size, and keep it for as long as that connection keeps fetching chunks of it.

use crate::codec::encoding::encoded;
use crate::proto::frame::{Code, ConnectionID, Origin};
use crate::proto::log::SnapshotFile;
use crate::proto::status::in_bytes;
use crate::server::io::{Action, Outbox, Purpose};
use std::time::Duration;

/// Each backup needs as much disk space as the state, and delays snapshots while it is written. We
/// allow two, so that a slow scheduled backup does not lock the operator out.
const MAX_BACKUPS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Backups {
    /// How many backups are being written.
    writing: usize,
    written: Vec<Backup>,
}

#[derive(Debug)]
struct Backup {
    client: ConnectionID,
    file: SnapshotFile,
    /// When it was written or last fetched from.
    used_at: Duration,
}

impl Backups {
    pub(crate) fn files(&self) -> impl Iterator<Item = &SnapshotFile> {
        self.written.iter().map(|backup| &backup.file)
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.writing > 0
    }

    /// Discards the finished backups to free their disk space. Returns whether there were any.
    pub(crate) fn abandon(&mut self) -> bool {
        let had_any = !self.written.is_empty();
        for backup in self.written.drain(..) {
            warn!(
                "deleting the backup {}, because the disk is running low on space",
                backup.file.name
            );
        }
        had_any
    }

    /// Starts writing a backup, unless too many are in progress. It will contain every entry that
    /// the applier has been given so far.
    pub(crate) fn begin(&mut self, origin: Origin, io: &mut Outbox) {
        // A client may finish one backup and reconnect for the next before `tick` has cleaned up.
        // The finished one must not count against the limit.
        self.written.retain(|backup| io.is_open(backup.client));
        if self.writing + self.written.len() >= MAX_BACKUPS {
            let text = "other backups are in progress: try again later";
            return io.reply(origin, Code::Refused, text);
        }
        info!("writing a backup");
        self.writing += 1;
        io.push(Action::WriteSnapshot(Purpose::Backup(origin)));
    }

    pub(crate) fn written(
        &mut self, now: Duration, origin: Origin, result: Result<SnapshotFile, String>,
        io: &mut Outbox,
    ) {
        debug_assert!(self.writing > 0, "nobody asked for this backup");
        self.writing -= 1;
        match result {
            Ok(file) => {
                info!("wrote a backup of {}", in_bytes(file.size));
                io.reply(origin, Code::Done, encoded(&(&file.name, file.size)));
                self.written.push(Backup { client: origin.connection, file, used_at: now });
            }
            Err(error) => {
                warn!("cannot write a backup: {error}");
                io.reply(origin, Code::Refused, error);
            }
        }
    }

    /// Looks up the backup that `client` wants a chunk of, and restarts its timeout. Returns `None`
    /// if `name` is not one of this client's backups.
    pub(crate) fn fetch(
        &mut self, now: Duration, client: ConnectionID, name: &str,
    ) -> Option<SnapshotFile> {
        let mut backups = self.written.iter_mut();
        let backup = backups.find(|backup| backup.client == client && backup.file.name == name)?;
        backup.used_at = now;
        Some(backup.file.clone())
    }

    /// Abandons the backups whose client has disconnected, or has not fetched anything for
    /// `timeout`.
    pub(crate) fn tick(&mut self, now: Duration, timeout: Duration, io: &Outbox) {
        self.written.retain(|backup| io.is_open(backup.client) && now - backup.used_at <= timeout);
    }
}
