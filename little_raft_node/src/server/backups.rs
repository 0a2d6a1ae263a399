//! Backups that clients fetch.

use super::Server;
use crate::server::inputs::Input;
use crate::state::snapshots::Fetch;
use crate::state::tasks::{Origin, Task};
use crate::wire::encoding::encoded;
use crate::wire::frames::Ending;
use crate::wire::network::MAX_UNREAD;
use std::io;
use std::mem::take;
use std::time::Instant;

/// Each backup that is being fetched needs space on the disk.
const MAX_BACKUPS: usize = 2;

/// A backup that a client fetches.
pub(super) struct BackupFile {
    pub(super) name: String,
    connection: u64,
    /// The thread that writes it has ended.
    is_written: bool,
}

impl Server {
    pub(super) fn begin_backup(&mut self, origin: Origin) {
        self.delete_backups();
        if self.memory.backups.len() >= MAX_BACKUPS {
            let problem = b"other backups are underway: try again later";
            return self.reply(origin, Ending::Refused, problem);
        }
        let connection = origin.connection;
        let name = format!("{connection}-{}.backup", origin.tag);
        let backup = BackupFile { name: name.clone(), connection, is_written: false };
        self.memory.backups.push(backup);
        let inputs = self.input_sender.clone();
        let written = name.clone();
        let done = Box::new(move |result| {
            inputs.send(Input::BackupWritten { name: written, origin, result });
        });
        let task = Task::Backup { name, done };
        if self.leads() {
            // Like an answer, the backup must contain everything that was complete before.
            self.take_read(task);
        } else {
            let _ = self.applier.send(task);
        }
    }

    /// The thread that writes a backup has ended. Answers the client.
    pub(super) fn end_backup(&mut self, name: &str, origin: Origin, result: io::Result<u64>) {
        for backup in &mut self.memory.backups {
            backup.is_written |= backup.name == name;
        }
        match result {
            Ok(size) => self.reply(origin, Ending::Done, &encoded(&(name, size))),
            Err(error) => self.reply(origin, Ending::Refused, error.to_string().as_bytes()),
        }
    }

    /// Sends a part of a snapshot or a backup.
    pub(super) fn send_part(&mut self, origin: Origin, fetch: &Fetch<'_>) {
        let node = self.memory.node_of.get(&origin.connection).copied();
        if node.is_none() && self.network.unsent(origin.connection) > MAX_UNREAD {
            return self.reply(origin, Ending::Refused, b"read the earlier parts first");
        }
        let Some(part) = self.snapshots.part(fetch) else {
            return self.reply(origin, Ending::Refused, b"the file is gone: begin again");
        };
        if let Some(node) = node {
            let node = self.memory.known.get_mut(node);
            node.fetched = fetch.offset;
            node.fetched_at = Some(Instant::now());
        }
        self.reply(origin, Ending::Done, &part);
    }

    /// Deletes backups whose clients have closed their connections.
    pub(super) fn delete_backups(&mut self) {
        for backup in take(&mut self.memory.backups) {
            if self.network.is_open(backup.connection) || !backup.is_written {
                self.memory.backups.push(backup);
            } else {
                self.snapshots.delete(&backup.name);
            }
        }
    }
}
