//! The backup that a client sends to an empty node, before it asks for `bootstrap --from`.
//!
//! It is stored like a snapshot from a leader, so it is durable, and has been verified, before
//! a cluster is founded on it. An interrupted upload resumes where it stopped, if the client is
//! back before we have given up on it.

use crate::codec::encoding::encoded;
use crate::proto::frame::{Code, Origin};
use crate::proto::log::{FOUNDING, SnapshotFile};
use crate::proto::message::Chunk;
use crate::server::io::{Action, Outbox};
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Upload {
    transfer: Option<Transfer>,
}

#[derive(Debug)]
struct Transfer {
    file: SnapshotFile,
    /// The latest request.
    origin: Origin,
    /// When we last answered the client, or were asked to bootstrap from the file.
    used_at: Duration,
    state: State,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// The latest chunk is being written. We accept no other until then, which bounds the disk's
    /// queue.
    Storing,
    Incomplete,
    Complete,
}

impl Upload {
    pub(crate) fn handle_chunk(
        &mut self, now: Duration, origin: Origin, chunk: &Chunk<'_>, io: &mut Outbox,
    ) {
        // The name comes from the network and ends up in a path, so we have to validate it.
        if SnapshotFile::index_in(&chunk.file.name) != Some(FOUNDING.index) {
            return io.reply(origin, Code::Invalid, "the uploaded backup has an invalid file name");
        }
        if let Some(earlier) = &self.transfer {
            let sender = earlier.origin.connection;
            let is_taken = sender != origin.connection && io.is_open(sender);
            if is_taken || earlier.state == State::Storing {
                return io.reply(origin, Code::Refused, "it is already receiving a backup");
            }
        }
        let file = chunk.file.clone();
        self.transfer =
            Some(Transfer { file: file.clone(), origin, used_at: now, state: State::Storing });
        io.push(Action::StoreChunk { file, chunk: chunk.bytes.to_vec(), is_upload: true });
    }

    /// Tells the client how many bytes of the file are here now.
    pub(crate) fn stored(&mut self, now: Duration, result: Result<u64, String>, io: &mut Outbox) {
        let Some(transfer) = &mut self.transfer else { return };
        transfer.used_at = now;
        transfer.state = match result {
            Ok(size) if size >= transfer.file.size => State::Complete,
            _ => State::Incomplete,
        };
        match result {
            Ok(size) => io.reply(transfer.origin, Code::Done, encoded(&size)),
            Err(error) => io.reply(transfer.origin, Code::Refused, error),
        }
    }

    /// Whether we have all of `file`. This counts as using the upload, so it restarts the timeout.
    pub(crate) fn confirm(&mut self, now: Duration, file: &SnapshotFile) -> bool {
        let Some(transfer) = &mut self.transfer else { return false };
        transfer.used_at = now;
        transfer.file == *file && transfer.state == State::Complete
    }

    /// The file that must not be deleted.
    pub(crate) fn file(&self) -> Option<&SnapshotFile> {
        self.transfer.as_ref().map(|transfer| &transfer.file)
    }

    /// Abandons a backup that nobody has asked about for `timeout`.
    pub(crate) fn tick(&mut self, now: Duration, timeout: Duration) {
        self.transfer.take_if(|it| it.state != State::Storing && now - it.used_at > timeout);
    }
}
