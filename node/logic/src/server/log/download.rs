//! A snapshot that this node fetches from the leader, chunk by chunk (§7).
//!
//! The leader's `InstallSnapshot` only names a file. We hold the message back, fetch the file, and
//! give the message to the core once all of the file is durable and verified. So the log never
//! begins with a snapshot that we do not have.
//!
//! The disk knows how much of the file we have, so a download resumes where an earlier one ended,
//! even after a restart. That makes failure simple: whatever goes wrong, we give up, and the
//! leader's next `InstallSnapshot` restarts the download.
//!
//! On a long link, waiting for each chunk before we ask for the next would leave the link idle most
//! of the time, so several requests are in flight. Too many are harmful as well, because everything
//! else that the leader sends queues up behind the chunks. We therefore widen the window while a
//! reply takes not much longer than the fastest one did, and narrow it otherwise (like TCP Vegas).

use crate::config::Timeouts;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, Malformed, write_value};
use crate::proto::log::{NodeRaft, RaftMessage, SnapshotFile};
use crate::proto::message::Fetch;
use crate::proto::status::in_bytes;
use crate::server::Server;
use crate::server::io::{Action, Outbox, Requester};
use crate::time::Warning;
use little_raft::Body;
use std::collections::{BTreeSet, VecDeque};
use std::mem::take;
use std::time::Duration;

/// The most chunks that a follower may ask for at once. With chunks of 1 MB, this fills a link of
/// 1 Gbit/s at a round trip of 100 ms.
pub(crate) const MAX_CHUNKS: usize = 16;
/// A reply suggests a queue if it takes twice as long as the fastest one, plus this margin. Without
/// the margin, a busy disk or an unsteady link would keep the window shut. The value is arbitrary.
const JITTER: Duration = Duration::from_millis(200);
const CANNOT_STORE: &str = "cannot store the leader's snapshot";

#[derive(Debug)]
pub(crate) struct Download {
    active: Option<Active>,
    /// The name of the file that we last started to fetch. Part of it may be on the disk.
    latest: Option<String>,
    /// If an `Action::StoreChunk` is in flight, when it began. It may be for a download that we
    /// have since abandoned.
    storing_since: Option<Duration>,
    /// The limit on the bytes that we have requested but not yet handed to the disk.
    max_bytes: u64,
    fetches: u64,
    /// Why the latest chunk could not be stored.
    error: Option<String>,
    failures: Warning,
}

#[derive(Debug)]
struct Active {
    /// The leader's `InstallSnapshot`.
    message: RaftMessage,
    file: SnapshotFile,
    connection: ConnectionID,
    stage: Stage,
    /// What has arrived while the disk was busy.
    unstored: Vec<u8>,
    /// The tag of each request in flight and when it was sent, the oldest first.
    requests: VecDeque<(u64, Duration)>,
    /// The size of the leader's chunks, which we learn from the first one.
    chunk_size: u64,
    /// When bytes of a reply last arrived. On a thin link, a whole chunk could take longer than the
    /// timeout.
    heard_at: Duration,
    /// How many requests may be in flight.
    window: usize,
    fastest_reply: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The disk may still be storing a chunk of a download that we have abandoned.
    WaitingForDisk,
    /// We have asked the disk how much of the file it already has.
    Resuming,
    /// The file has arrived up to this offset, which may be ahead of the disk.
    Fetching { arrived: u64 },
}

impl Download {
    /// `found` lists the files that were on the disk at startup. The newest may be a download that
    /// the restart interrupted, so we keep it for as long as it is ahead of the log.
    pub(crate) fn new(found: &BTreeSet<String>, max_bytes: usize) -> Download {
        Download {
            active: None,
            latest: found.iter().max_by_key(|name| SnapshotFile::index_in(name)).cloned(),
            storing_since: None,
            max_bytes: max_bytes as u64,
            fetches: 0,
            error: None,
            failures: Warning::default(),
        }
    }

    /// The file that we are fetching or might resume, unless the log has overtaken it.
    pub(crate) fn file(&self, raft: &NodeRaft) -> Option<&str> {
        let is_ahead = |name: &&str| SnapshotFile::index_in(name) > Some(raft.commit);
        self.latest.as_deref().filter(|name| self.active.is_some() || is_ahead(name))
    }

    /// The size of the file that we are fetching, or 0.
    pub(crate) fn size(&self) -> u64 {
        self.active.as_ref().map_or(0, |active| active.file.size)
    }

    /// Why we cannot store the file, unless the log has overtaken it. The text completes "node 1
    /// ...".
    pub(crate) fn error(&self, raft: &NodeRaft) -> Option<&String> {
        self.file(raft).and(self.error.as_ref())
    }

    /// Notes that part of a reply has arrived, so that a slow chunk does not time out.
    pub(crate) fn heard(&mut self, now: Duration, connection: ConnectionID) {
        if let Some(active) = self.active.as_mut().filter(|it| it.connection == connection) {
            active.heard_at = now;
        }
    }

    fn begin(&mut self, message: RaftMessage, file: SnapshotFile, connection: ConnectionID) {
        // The leader repeats its offer every few seconds, perhaps in a later term.
        if let Some(active) = &mut self.active
            && active.file == file
            && active.connection == connection
        {
            active.message = message;
            return;
        }
        if self.latest.as_ref() != Some(&file.name) {
            info!("fetching a snapshot of {} from the leader", in_bytes(file.size));
        }
        self.latest = Some(file.name.clone());
        self.active = Some(Active {
            message,
            file,
            connection,
            stage: Stage::WaitingForDisk,
            unstored: Vec::new(),
            requests: VecDeque::new(),
            chunk_size: 0,
            heard_at: Duration::ZERO,
            window: 1,
            fastest_reply: Duration::MAX,
        });
    }

    fn advance(&mut self, now: Duration, io: &mut Outbox) {
        if self.storing_since.is_none() {
            self.store(now, io);
        }
        self.request_chunks(now, io);
    }

    /// Hands the idle disk what has arrived.
    fn store(&mut self, now: Duration, io: &mut Outbox) {
        let Some(active) = &mut self.active else { return };
        let chunk = match active.stage {
            // An empty chunk asks the disk how much it has.
            Stage::WaitingForDisk => {
                active.stage = Stage::Resuming;
                Vec::new()
            }
            Stage::Fetching { .. } if !active.unstored.is_empty() => take(&mut active.unstored),
            Stage::Fetching { .. } | Stage::Resuming => return,
        };
        self.storing_since = Some(now);
        io.push(Action::StoreChunk { file: active.file.clone(), chunk, is_upload: false });
    }

    /// Asks for as many chunks as the window allows.
    fn request_chunks(&mut self, now: Duration, io: &mut Outbox) {
        let Some(active) = &mut self.active else { return };
        let Stage::Fetching { arrived } = active.stage else { return };
        while active.requests.len() < active.window {
            let in_flight = active.requests.len() as u64 * active.chunk_size;
            let offset = arrived + in_flight;
            let held = in_flight + active.unstored.len() as u64;
            if offset >= active.file.size || (held > 0 && held + active.chunk_size > self.max_bytes)
            {
                break;
            }
            self.fetches += 1;
            let tag = Requester::Download.tag(self.fetches);
            let fetch = Fetch { name: &active.file.name, offset };
            io.write(active.connection, |to| write_value(to, Kind::Fetch, tag, &fetch));
            active.requests.push_back((tag, now));
        }
        debug_assert!(active.requests.len() <= MAX_CHUNKS);
    }

    pub(crate) fn handle_reply(&mut self, now: Duration, reply: Frame<'_>, io: &mut Outbox) {
        let Some(active) = &mut self.active else { return };
        // Any other reply belongs to a download that we have given up.
        let Some(position) = active.requests.iter().position(|(tag, _)| *tag == reply.tag) else {
            return;
        };
        match reply.reply() {
            Some((_, Code::Done, chunk)) if position == 0 && !chunk.is_empty() => {
                active.receive(now, chunk);
                self.advance(now, io);
            }
            // We have asked for more at once than the leader's memory budget allows.
            Some((_, Code::Retry, _)) => {
                active.requests.clear();
                active.window = 1;
                self.advance(now, io);
            }
            // The leader no longer offers this file.
            _ => self.active = None,
        }
    }

    /// Handles the result of `StoreChunk`, which is the size of the file so far. Once the file is
    /// complete, returns the `InstallSnapshot` that we held back.
    fn stored(
        &mut self, now: Duration, result: Result<u64, String>, io: &mut Outbox,
    ) -> Option<RaftMessage> {
        debug_assert!(self.storing_since.is_some(), "nobody asked the disk to store a chunk");
        self.storing_since = None;
        if let Some(active) = &mut self.active
            && active.stage != Stage::WaitingForDisk
        {
            self.error = None;
            match result {
                Ok(size) if size >= active.file.size => {
                    info!("fetched the snapshot");
                    return Some(self.active.take()?.message);
                }
                Ok(size) if active.stage == Stage::Resuming => {
                    active.stage = Stage::Fetching { arrived: size };
                }
                Ok(_) => {}
                Err(error) => {
                    let error = format!("{CANNOT_STORE}: {error}");
                    self.failures.warn(now, &error);
                    self.error = Some(error);
                    self.active = None;
                }
            }
        }
        self.advance(now, io);
        None
    }

    /// Gives up if a request has had no reply for too long. Otherwise we would wait forever, and
    /// ignore each new offer of the file as a duplicate. If the connection was lost, we need not
    /// wait that long: the next offer comes with a new connection, and so begins a new download.
    ///
    /// Also reports an error if the disk has stalled on a chunk.
    pub(crate) fn tick(&mut self, now: Duration, timeouts: &Timeouts) {
        self.active.take_if(|active| {
            let asked_at = active.requests.front().map(|(_, asked_at)| *asked_at);
            asked_at.is_some_and(|at| now - at.max(active.heard_at) > timeouts.stalled_transfer)
        });
        if self.storing_since.is_some_and(|since| now - since > timeouts.stalled_disk) {
            self.error = Some(format!("{CANNOT_STORE}: the disk has stalled"));
        }
    }
}

impl Active {
    /// Buffers the chunk that answers the oldest request, and adjusts the window.
    fn receive(&mut self, now: Duration, chunk: &[u8]) {
        let Some((_, asked_at)) = self.requests.pop_front() else { return };
        self.heard_at = now;
        self.chunk_size = chunk.len() as u64;
        if let Stage::Fetching { arrived } = &mut self.stage {
            *arrived += self.chunk_size;
        }
        self.unstored.extend_from_slice(chunk);
        let delay = now - asked_at;
        self.fastest_reply = self.fastest_reply.min(delay);
        let is_queueing = delay > 2 * self.fastest_reply + JITTER;
        let window = if is_queueing { self.window - 1 } else { self.window + 1 };
        // Keep at least two requests in flight, so that the leader can read one chunk from its disk
        // while the previous one is on the wire.
        self.window = window.clamp(2, MAX_CHUNKS);
    }
}

impl Server {
    /// Fetches the file of an `InstallSnapshot` if we need it. Otherwise returns the message, which
    /// the core can take as it is.
    pub(crate) fn hold_back_snapshot(
        &mut self, message: RaftMessage,
    ) -> Result<Option<RaftMessage>, Malformed> {
        let Body::InstallSnapshot { snapshot, .. } = &message.body else {
            return Ok(Some(message));
        };
        if message.term < self.raft.term || self.raft.log.contains_or_compacted(snapshot.last()) {
            return Ok(Some(message));
        }
        // The name comes from the network and ends up in a path, so we have to validate it.
        let index = Some(snapshot.last_included_index);
        let file = match &snapshot.data.file {
            Some(file) if SnapshotFile::index_in(&file.name) == index => file.clone(),
            file => return Err(Malformed(format!("a snapshot with the file {file:?}"))),
        };
        // Ignore the offer while the applier is still importing the previous snapshot. We cannot
        // delete that file yet, and don't want to need room for two. The leader will repeat the
        // offer.
        if self.shared.progress.applied() < self.raft.log.snapshot_last().index {
            return Ok(None);
        }
        if let Some(connection) = self.peers.connection_to(message.from_id) {
            self.files.add(&file.name);
            self.download.begin(message, file, connection);
            self.download.advance(self.now.monotonic, &mut self.io);
        }
        Ok(None)
    }

    pub(crate) fn handle_download_stored(&mut self, result: Result<u64, String>) {
        if let Some(message) = self.download.stored(self.now.monotonic, result, &mut self.io) {
            self.space.measure_soon();
            self.step(message);
        }
    }
}
