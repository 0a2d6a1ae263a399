//! The leader's side of sending a snapshot to a follower that needs entries we have compacted (§7).
//!
//! The core asks us to send its latest snapshot. We hold that `InstallSnapshot` back until we have
//! a file to offer in it, which the follower then fetches in chunks (`download.rs`):
//!
//! ```text
//!   waiting for a file ──► fetching it ──► catching up on the log ──► done
//!           ▲                   │                    │
//!           └─ file is corrupt ─┴─ entries are lost ─┘
//! ```
//!
//! If the log's own checkpoint is an intact file, we offer that. Otherwise, because the state keeps
//! its own store or the file is corrupt, we *export* the current state. The core repeats its
//! request every few seconds, and we keep offering the same file for as long as we have the entries
//! that follow it. A follower that had to switch to each newer file might never finish any.
//!
//! An export may hold results that no quorum has confirmed yet, so it waits for the divergence
//! check. It cannot wait forever, because its receiver may be the one that would complete the
//! quorum. But we never offer a state whose results another voter has contradicted.
//!
//! Meanwhile, `archive.rs` keeps the entries that come after the file. So we never throttle writes
//! for a transfer, and it will finish as long as the link can outpace them. The file goes once the
//! follower has it, but the transfer lasts until the follower needs no archive any more, or another
//! node leads.

use super::archive::Archive;
use super::compaction::latest_file;
use crate::config::Timeouts;
use crate::fsm::shared::ApplierProgress;
use crate::proto::log::{NodeRaft, NodeSnapshot, RaftMessage, SnapshotFile};
use crate::proto::message::Fetch;
use crate::proto::status::in_bytes;
use crate::server::Server;
use crate::server::io::{Action, Outbox, Purpose};
use little_raft::{Body, Index, ReplicaID, Role};
use std::collections::BTreeMap;
use std::time::Duration;

/// After an export has failed, we pause for this many times as long as it took. The usual cause is
/// a disk without room for it, which should not be kept busy with further attempts.
const PAUSE: u32 = 10;
/// We wait for a disconnected follower for at most this many times `stalled_transfer`. Otherwise
/// one whose disk had hung for a week would keep its files for another week. The value is
/// arbitrary.
const MAX_WAIT: u32 = 20;

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    followers: BTreeMap<ReplicaID, Transfer>,
    export: Export,
    /// Why the latest export failed, while a follower is waiting for one.
    error: Option<String>,
    /// After a failure, we don't start another export until this time.
    paused_until: Duration,
    /// The size of the largest file that we have offered or are writing. It serves as our estimate
    /// of the size of the state, which determines how large the archive may grow.
    state_size: u64,
}

#[derive(Debug, Default)]
enum Export {
    #[default]
    None,
    Writing {
        /// The applied index when we asked for the export, which will contain at least that much.
        from: Index,
        began_at: Duration,
    },
    Written {
        snapshot: NodeSnapshot,
        at: Duration,
    },
}

/// How far one follower has come.
#[derive(Debug, Default)]
struct Transfer {
    /// The core's `InstallSnapshot`, while we hold it back.
    request: Option<RaftMessage>,
    stage: Stage,
    /// The follower's match index when we last heard from it.
    matched: Index,
    began_at: Duration,
    /// When we were last connected to it.
    connected_at: Duration,
}

/// See the diagram at the top of this file.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    WaitingForFile,
    /// This lasts until the follower has installed the snapshot.
    Fetching {
        offer: NodeSnapshot,
        /// The offset of the latest chunk that it has asked for.
        offset: Option<u64>,
    },
    /// The follower only lacks entries that we can send.
    CatchingUp,
}

impl Transfer {
    fn offer(&self) -> Option<&NodeSnapshot> {
        let Stage::Fetching { offer, .. } = &self.stage else { return None };
        Some(offer)
    }

    fn file(&self) -> Option<&SnapshotFile> {
        self.offer()?.data.file.as_ref()
    }

    fn needs_snapshot(&self) -> bool {
        !matches!(self.stage, Stage::CatchingUp)
    }

    /// Whether we would send an offer now if we had a file.
    fn is_waiting(&self) -> bool {
        self.request.is_some() && matches!(self.stage, Stage::WaitingForFile)
    }

    /// Notes that the follower's log ends at `matched`, and drops what is of no use to it any more.
    fn advance(&mut self, matched: Index, raft: &NodeRaft, archive: &Archive) {
        self.matched = matched;
        // A snapshot is useless once we have dropped the entries that follow it.
        let has_useful_offer = self.offer().is_some_and(|it| archive.contains(it.last(), raft));
        if matched >= archive.base(raft) {
            self.stage = Stage::CatchingUp;
            // The core does not know about the archive, so it keeps asking for a snapshot while we
            // are sending the follower archived entries.
            self.request = None;
        } else if !has_useful_offer {
            self.stage = Stage::WaitingForFile;
        }
    }

    /// Whether the follower has been disconnected for too long. The longer a transfer has run, the
    /// more it would cost to start over, so the longer we wait.
    fn is_abandoned(&self, now: Duration, timeouts: &Timeouts) -> bool {
        let shortest = timeouts.stalled_transfer;
        let limit = (self.connected_at - self.began_at).clamp(shortest, MAX_WAIT * shortest);
        now.saturating_sub(self.connected_at) >= limit
    }
}

impl Transfers {
    pub(crate) fn is_active(&self) -> bool {
        !self.followers.is_empty()
    }

    pub(crate) fn needs_snapshot(&self, follower: ReplicaID) -> bool {
        self.followers.get(&follower).is_some_and(Transfer::needs_snapshot)
    }

    /// Whether a follower has asked for a chunk of the file that we offer it.
    pub(crate) fn has_fetched(&self, follower: ReplicaID) -> bool {
        let stage = self.followers.get(&follower).map(|transfer| &transfer.stage);
        matches!(stage, Some(Stage::Fetching { offset: Some(_), .. }))
    }

    /// The snapshot that we offer a follower, and how many bytes of it the follower has.
    pub(crate) fn download(&self, follower: ReplicaID) -> Option<(&NodeSnapshot, u64)> {
        let transfer = self.followers.get(&follower)?;
        let Stage::Fetching { offer, offset } = &transfer.stage else { return None };
        Some((offer, offset.unwrap_or(0)))
    }

    pub(crate) fn is_exporting(&self) -> bool {
        matches!(self.export, Export::Writing { .. })
    }

    /// Why the latest export failed. The text completes "node 1 ...".
    pub(crate) fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    pub(crate) fn state_size(&self) -> u64 {
        self.state_size
    }

    /// The indices after which somebody will need all entries: the end of each follower's log, and
    /// the end of each snapshot that we are writing or offering.
    pub(crate) fn positions(&self) -> impl Iterator<Item = Index> {
        let export = match &self.export {
            Export::None => None,
            Export::Writing { from, .. } => Some(*from),
            Export::Written { snapshot, .. } => Some(snapshot.last_included_index),
        };
        let offers = self.followers.values().filter_map(Transfer::offer);
        let logs = self.followers.values().map(|transfer| transfer.matched);
        offers.map(|offer| offer.last_included_index).chain(logs).chain(export)
    }

    /// The files that followers are fetching, or are about to be offered.
    pub(crate) fn files(&self) -> impl Iterator<Item = &SnapshotFile> {
        self.followers.values().filter_map(Transfer::file).chain(self.exported_file())
    }

    fn exported_file(&self) -> Option<&SnapshotFile> {
        let Export::Written { snapshot, .. } = &self.export else { return None };
        snapshot.data.file.as_ref()
    }

    /// Holds back an `InstallSnapshot` from the core. A later tick sends it, once there is a file
    /// to offer.
    pub(crate) fn request(&mut self, now: Duration, message: RaftMessage) {
        let new = Transfer { began_at: now, ..Transfer::default() };
        let transfer = self.followers.entry(message.to_id).or_insert(new);
        transfer.request = Some(message);
        transfer.connected_at = now;
    }

    /// Records a follower's request for a chunk, and returns the file to read it from. Returns
    /// `None` if the request is not for the file that we offered this follower.
    pub(crate) fn fetch(&mut self, follower: ReplicaID, fetch: &Fetch<'_>) -> Option<SnapshotFile> {
        let transfer = self.followers.get_mut(&follower)?;
        let Stage::Fetching { offer, offset } = &mut transfer.stage else { return None };
        let file = offer.data.file.clone().filter(|file| file.name == fetch.name)?;
        *offset = Some(fetch.offset);
        Some(file)
    }

    pub(crate) fn exported(
        &mut self, now: Duration, result: Result<NodeSnapshot, String>, timeouts: &Timeouts,
    ) {
        debug_assert!(self.is_exporting(), "nobody asked for this export");
        let Export::Writing { began_at, .. } = self.export else { return };
        let duration = now - began_at;
        match result {
            Ok(snapshot) => {
                info!("exported {} in {duration:.1?}", in_bytes(snapshot.data.size()));
                self.state_size = self.state_size.max(snapshot.data.size());
                self.error = None;
                self.export = Export::Written { snapshot, at: now };
            }
            Err(error) => {
                self.export = Export::None;
                // Wait at least as long as for any other retry, but no longer than a stalled
                // transfer would.
                let pause =
                    (PAUSE * duration).clamp(timeouts.propose_again, timeouts.stalled_transfer);
                self.fail(&error, now + pause);
            }
        }
    }

    fn fail(&mut self, reason: &str, paused_until: Duration) {
        let error = format!("cannot export its state for a follower: {reason}");
        if self.error.is_none() {
            error!("this node {error}");
        }
        self.error = Some(error);
        self.paused_until = paused_until;
    }

    /// Gives up the export, to free its space.
    pub(crate) fn abandon_export(&mut self, now: Duration, timeouts: &Timeouts) {
        if let Some(file) = self.exported_file().cloned() {
            self.withdraw(&file.name);
            self.fail("the disk is running low on space", now + timeouts.stalled_transfer);
        }
    }

    /// Stops offering a file.
    pub(crate) fn withdraw(&mut self, name: &str) {
        for transfer in self.followers.values_mut() {
            if transfer.file().is_some_and(|file| file.name == name) {
                transfer.stage = Stage::WaitingForFile;
            }
        }
        if self.exported_file().is_some_and(|file| file.name == name) {
            self.export = Export::None;
        }
    }

    /// Forgets the export, or the error of the last attempt, once no follower can use it.
    fn drop_unused_export(&mut self, raft: &NodeRaft, archive: &Archive) {
        if !self.followers.values().any(Transfer::needs_snapshot) {
            self.error = None;
        }
        if let Export::Written { snapshot, .. } = &self.export {
            let wants_it = |it: &Transfer| it.is_waiting() || it.offer() == Some(snapshot);
            if !self.followers.values().any(wants_it) || !archive.contains(snapshot.last(), raft) {
                self.export = Export::None;
            }
        }
    }

    /// Returns the export if it is ready to be offered. If there is none and a follower is waiting,
    /// starts writing one.
    fn export(
        &mut self, now: Duration, state: &ApplierProgress, is_disputed: bool, timeouts: &Timeouts,
        io: &mut Outbox,
    ) -> Option<NodeSnapshot> {
        let is_needed = self.followers.values().any(Transfer::is_waiting);
        match &self.export {
            Export::None if is_needed && now >= self.paused_until => {
                info!("exporting the state for a follower");
                self.export = Export::Writing { from: state.applied(), began_at: now };
                io.push(Action::WriteSnapshot(Purpose::Export));
                None
            }
            Export::None | Export::Writing { .. } => None,
            Export::Written { snapshot, at } => {
                let has_waited = now - *at > timeouts.export_confirmation && !is_disputed;
                let is_confirmed = snapshot.last_included_index <= state.confirmed();
                (is_confirmed || has_waited).then(|| snapshot.clone())
            }
        }
    }

    /// Returns the messages that we have held back and can now put an offer into. Followers that
    /// have no offer yet get `available`.
    fn offer(
        &mut self, available: Option<NodeSnapshot>, raft: &NodeRaft, archive: &Archive,
    ) -> Vec<RaftMessage> {
        let mut messages = Vec::new();
        for transfer in self.followers.values_mut() {
            if transfer.is_waiting()
                && let Some(offer) = available.clone()
            {
                transfer.stage = Stage::Fetching { offer, offset: None };
            }
            let Stage::Fetching { offer, .. } = &transfer.stage else { continue };
            debug_assert!(archive.contains(offer.last(), raft), "we have what follows an offer");
            self.state_size = self.state_size.max(offer.data.size());
            let Some(mut message) = transfer.request.take() else { continue };
            if let Body::InstallSnapshot { snapshot, membership, .. } = &mut message.body {
                *snapshot = offer.clone();
                *membership = archive.membership_at(offer.last_included_index, raft);
            }
            messages.push(message);
        }
        messages
    }
}

/// Whether we no longer have to keep anything for a follower.
fn is_done(follower: ReplicaID, raft: &NodeRaft) -> bool {
    // If we have stepped down, we only give up once another node leads. If we need this follower
    // for a quorum, any hiccup makes us step down, and we may well be the only node that can be
    // elected.
    let Role::Leader { peers, .. } = &raft.role else { return raft.leader.is_some() };
    // Installing the file is not enough. The next compaction drops the entries up to our latest
    // checkpoint, and we must archive those that the follower lacks even if it is briefly
    // disconnected.
    peers.get(&follower).is_none_or(|peer| peer.matched >= raft.log.snapshot_last().index)
}

impl Server {
    pub(crate) fn tick_transfers(&mut self) {
        let now = self.now.monotonic;
        let Server { raft, transfers, archive, config, shared, io, .. } = self;
        for (&follower, transfer) in &mut transfers.followers {
            // A follower counts as alive while it is connected, even if it is not responding. On a
            // thin link, heartbeats queue up behind chunks, so a response can take a long time.
            if self.peers.connection_to(follower).is_some() {
                transfer.connected_at = now;
            }
            let matched = self.windows.matched(follower).unwrap_or(transfer.matched);
            transfer.advance(matched, raft, archive);
        }
        transfers.followers.retain(|follower, transfer| {
            !is_done(*follower, raft) && !transfer.is_abandoned(now, &config.timeouts)
        });
        transfers.drop_unused_export(raft, archive);
        transfers.state_size = transfers.state_size.max(shared.disk.written());
        let available = if latest_file(raft).is_some() && !self.compaction.is_corrupt(raft) {
            raft.log.snapshot.clone()
        } else {
            let is_disputed = self.divergence.is_disputed();
            transfers.export(now, &shared.progress, is_disputed, &config.timeouts, io)
        };
        for message in transfers.offer(available, raft, archive) {
            self.send_to_peer(message);
        }
    }
}
