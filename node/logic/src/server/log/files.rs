//! The directory `snapshots/`: which of its files we keep, and who may read them.
//!
//! No component deletes a file. Each one only says which files it needs at the moment, and at every
//! tick we delete all others that we know of, including those that we found at startup. So nothing
//! is left behind by a crash, an abandoned transfer, or a code path that nobody thought of. We
//! delete by name instead of sweeping the directory, because a sweep could catch a new file whose
//! event is still on its way to us.

use super::compaction::latest_file;
use super::download::MAX_CHUNKS;
use crate::proto::frame::{Code, Kind, Origin, write_frame};
use crate::proto::log::SnapshotFile;
use crate::proto::message::Fetch;
use crate::server::Server;
use crate::server::io::{Action, Outbox, Purpose};
use little_raft::LogId;
use std::collections::BTreeSet;

#[derive(Debug)]
pub(crate) struct Files {
    /// The files that may be on the disk, in whole or in part.
    known: BTreeSet<String>,
}

impl Files {
    pub(crate) fn new(found: BTreeSet<String>) -> Files {
        Files { known: found }
    }

    /// Starts tracking a file, so that we delete it once nobody needs it.
    pub(crate) fn add(&mut self, name: &str) {
        if !self.known.contains(name) {
            self.known.insert(name.into());
        }
    }

    fn delete_unless(&mut self, is_needed: impl Fn(&str) -> bool, io: &mut Outbox) {
        for name in self.known.extract_if(.., |name| !is_needed(name)) {
            io.push(Action::DeleteFile(name));
        }
    }
}

impl Server {
    /// Deletes the files that nobody needs.
    pub(crate) fn tick_files(&mut self) {
        let in_use = self.wal.files().chain(latest_file(&self.raft)).chain(self.compaction.file());
        let in_use = in_use.chain(self.transfers.files()).chain(self.backups.files());
        let in_use = in_use.chain(self.upload.file());
        let partial = self.download.file(&self.raft);
        let in_use = in_use.map(|file| file.name.as_str()).chain(partial);
        let needed: BTreeSet<&str> = in_use.chain(self.archive.files()).collect();
        self.files.delete_unless(|name| needed.contains(name), &mut self.io);
    }

    pub(crate) fn handle_snapshot_written(
        &mut self, purpose: Purpose, result: Result<(LogId, SnapshotFile), String>,
    ) {
        let now = self.now.monotonic;
        if let Ok((_, file)) = &result {
            self.files.add(&file.name);
        }
        let snapshot = result.clone().map(|(last, file)| self.snapshot(last, Some(file)));
        match purpose {
            Purpose::Checkpoint => self.compaction.written(snapshot),
            Purpose::Export => self.transfers.exported(now, snapshot, &self.config.timeouts),
            Purpose::Backup(origin) => {
                self.backups.written(now, origin, result.map(|(_, file)| file), &mut self.io);
            }
        }
    }

    pub(crate) fn handle_snapshot_corrupt(&mut self, name: &str) {
        self.compaction.set_corrupt(name, &self.raft);
        self.transfers.withdraw(name);
    }

    /// Handles a request for a chunk. A follower may only read the file that we offered it, and a
    /// client only its own backup, so nobody can use this to read arbitrary files.
    pub(crate) fn handle_fetch(&mut self, origin: Origin, fetch: &Fetch<'_>) {
        let now = self.now.monotonic;
        let follower = self.peers.sender(origin.connection);
        let starts_over =
            follower.is_some_and(|id| self.transfers.has_fetched(id)) && fetch.offset == 0;
        let file = match follower {
            Some(follower) => self.transfers.fetch(follower, fetch),
            None => self.backups.fetch(now, origin.connection, fetch.name),
        };
        let Some(file) = file else { return self.send_chunk(origin, None) };
        // Without a limit, one connection could queue up any number of disk reads.
        let limit = if follower.is_some() { MAX_CHUNKS } else { 1 };
        if !self.io.begin_fetch(origin.connection, limit) {
            return self.io.reply(origin, Code::Refused, "fetch one chunk at a time");
        }
        // A follower starts over if the file arrived corrupt. Our copy may be the bad one, so
        // verify it, or the follower would keep fetching it.
        if starts_over {
            self.io.push(Action::VerifySnapshot(file.clone()));
        }
        self.io.push(Action::ReadChunk { origin, name: file.name, offset: fetch.offset });
    }

    pub(crate) fn reply_to_fetch(&mut self, origin: Origin, name: &str, chunk: Option<Vec<u8>>) {
        self.io.end_fetch(origin.connection);
        // A follower never reads past the size that we announced, so a missing or empty chunk means
        // that our file is damaged. If we kept offering a file that is cut short or has a bad
        // sector, it would keep resuming at the same offset.
        let is_follower = self.peers.sender(origin.connection).is_some();
        if is_follower && chunk.as_ref().is_none_or(Vec::is_empty) {
            self.handle_snapshot_corrupt(name);
        }
        self.send_chunk(origin, chunk);
    }

    fn send_chunk(&mut self, origin: Origin, chunk: Option<Vec<u8>>) {
        let Some(chunk) = chunk else {
            let text = "the node has deleted the file, because it was low on disk space or nobody \
                        was fetching the file: start over";
            return self.io.reply(origin, Code::Refused, text);
        };
        let mut frame = Vec::new();
        write_frame(&mut frame, Kind::Reply, origin.tag, |to| {
            to.push(Code::Done as u8);
            to.extend(chunk);
        });
        self.io.deliver(origin.connection, frame);
    }
}
