//! The leader's side of bringing a follower back that needs entries which we have compacted (§7).
//!
//! The core asks us to send its latest snapshot. We hold that `InstallSnapshot` back until we have
//! a file to offer in it, which the follower then fetches in chunks (`download.rs`):
//!
//! ```text
//!   waiting for a file ──► fetching it ──► catching up on the log ──► done
//!           ▲                   │                    │
//!           └─ file is corrupt ─┴─ log is compacted ─┘
//! ```
//!
//! If the log's own checkpoint is a sound file, we offer that. Otherwise, because the state keeps
//! its own store or the file has rotted, we *export* the present state. The core repeats its
//! request every few seconds, and we keep offering the same file for as long as the log goes on
//! from it. A follower that had to switch to each newer file might never finish any.
//!
//! An export may hold results that no quorum has confirmed yet, so it waits for the divergence
//! check. It cannot wait forever, because its receiver may be the one that would complete the
//! quorum. But we never offer a state whose results another voter has contradicted.
//!
//! Until a transfer is done, it keeps its file on disk and defers compaction. We do not throttle
//! writes for it: if they outpace it, it starts over, and the status tells the operator.

use super::Server;
use super::compaction::latest_file;
use super::io::{Action, Outbox, Purpose};
use crate::config::Timeouts;
use crate::proto::log::{NodeRaft, NodeSnapshot, RaftMessage, SnapshotFile};
use crate::proto::message::Fetch;
use crate::time::{Interval, Warning};
use little_raft::{Body, Index, ReplicaID, Role};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Transfers {
    followers: BTreeMap<ReplicaID, Transfer>,
    export: Export,
    /// Spaces the attempts to export, in case they fail.
    attempts: Interval,
    overruns: Warning,
}

#[derive(Debug, Default)]
enum Export {
    #[default]
    None,
    Writing,
    Written {
        snapshot: NodeSnapshot,
        at: Duration,
    },
}

/// How far one follower has come.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// The core's `InstallSnapshot`, while we hold it back.
    request: Option<RaftMessage>,
    /// What we have offered, until the follower has installed it.
    offer: Option<NodeSnapshot>,
    /// The offset of the latest chunk that it has asked for.
    pub(super) offset: u64,
    /// Its log matches ours up to here.
    matched: Index,
    /// When it last asked for something or made progress.
    active_at: Duration,
    /// We have compacted entries that it needed, so it had to start over.
    pub(super) is_outpaced: bool,
}

impl Transfer {
    pub(super) fn file(&self) -> Option<&SnapshotFile> {
        self.offer.as_ref()?.data.file.as_ref()
    }

    /// The follower needs all entries after this index.
    fn position(&self) -> Index {
        self.offer.as_ref().map_or(self.matched, |offer| offer.last_included_index)
    }

    fn is_waiting(&self) -> bool {
        self.request.is_some() && self.offer.is_none()
    }
}

impl Transfers {
    pub(super) fn get(&self, follower: ReplicaID) -> Option<&Transfer> {
        self.followers.get(&follower)
    }

    /// The files that followers are fetching, or are about to be offered.
    pub(super) fn files(&self) -> impl Iterator<Item = &SnapshotFile> {
        self.followers.values().filter_map(Transfer::file).chain(self.exported_file())
    }

    fn exported_file(&self) -> Option<&SnapshotFile> {
        let Export::Written { snapshot, .. } = &self.export else { return None };
        snapshot.data.file.as_ref()
    }

    /// Takes an `InstallSnapshot` of the core. A later tick sends it.
    pub(super) fn request(&mut self, now: Duration, message: RaftMessage) {
        let transfer = self.followers.entry(message.to_id).or_default();
        transfer.request = Some(message);
        transfer.active_at = now;
    }

    /// A follower asks for a chunk. Returns the file, unless it is not the one that we offer.
    pub(super) fn fetch(
        &mut self, now: Duration, follower: ReplicaID, fetch: &Fetch<'_>,
    ) -> Option<SnapshotFile> {
        let transfer = self.followers.get_mut(&follower)?;
        let file = transfer.file().filter(|file| file.name == fetch.name)?.clone();
        transfer.offset = fetch.offset;
        transfer.active_at = now;
        Some(file)
    }

    pub(super) fn exported(&mut self, now: Duration, result: Result<NodeSnapshot, String>) {
        debug_assert!(matches!(self.export, Export::Writing), "nobody asked for this export");
        self.export = match result {
            Ok(snapshot) => Export::Written { snapshot, at: now },
            Err(error) => {
                error!("the state cannot be exported for a follower: {error}");
                Export::None
            }
        };
    }

    /// Stops offering a file that is corrupt.
    pub(super) fn withdraw(&mut self, name: &str) {
        for transfer in self.followers.values_mut() {
            if transfer.file().is_some_and(|file| file.name == name) {
                transfer.offer = None;
            }
        }
        if self.exported_file().is_some_and(|file| file.name == name) {
            self.export = Export::None;
        }
    }

    /// Whether a follower would have to start over if the log were compacted up to `index`.
    pub(super) fn need_entries_up_to(&self, index: Index) -> bool {
        self.followers.values().any(|transfer| transfer.position() < index)
    }

    /// The log is compacted up to `index`, whoever needs it.
    pub(super) fn lose_entries_up_to(&mut self, now: Duration, index: Index) {
        for transfer in self.followers.values_mut().filter(|it| it.position() < index) {
            transfer.offer = None;
            transfer.is_outpaced = true;
            let text = "the log was compacted while a follower was catching up, so it has to start \
                        over. If it never catches up, raise --max-log";
            self.overruns.warn(now, text);
        }
    }

    /// Notes the followers' progress, and forgets those that are done or have gone silent.
    fn update(&mut self, now: Duration, raft: &NodeRaft, timeouts: &Timeouts) {
        self.followers.retain(|follower, transfer| {
            let Role::Leader { peers, .. } = &raft.role else { return false };
            let Some(peer) = peers.get(follower) else { return false };
            if peer.matched > transfer.matched {
                transfer.matched = peer.matched;
                transfer.active_at = now;
            }
            transfer.offer.take_if(|offer| offer.last_included_index <= peer.matched);
            // From here on, the next compaction leaves it the entries that it needs.
            let is_done = peer.matched >= raft.log.snapshot_last().index;
            !is_done && now - transfer.active_at < timeouts.chunk
        });
        if let Export::Written { snapshot, .. } = &self.export {
            let wants_it = |it: &Transfer| it.is_waiting() || it.offer.as_ref() == Some(snapshot);
            if !self.followers.values().any(wants_it) || !raft.log.contains(snapshot.last()) {
                self.export = Export::None;
            }
        }
    }

    /// The export, once it may be offered. Begins one if a follower is waiting for it.
    fn export(
        &mut self, now: Duration, agreed: Index, is_disputed: bool, timeouts: &Timeouts,
        io: &mut Outbox,
    ) -> Option<NodeSnapshot> {
        let is_needed = self.followers.values().any(Transfer::is_waiting);
        match &self.export {
            Export::None if is_needed => {
                if self.attempts.is_due(now, timeouts.propose_again) {
                    self.export = Export::Writing;
                    io.push(Action::WriteSnapshot(Purpose::Export));
                }
                None
            }
            Export::None | Export::Writing => None,
            Export::Written { snapshot, at } => {
                let has_waited = now - *at > timeouts.digests && !is_disputed;
                (snapshot.last_included_index <= agreed || has_waited).then(|| snapshot.clone())
            }
        }
    }

    /// Returns the messages that we have held back and can now put an offer into. Followers that
    /// have no offer yet get `available`.
    fn offer(&mut self, available: Option<NodeSnapshot>, raft: &NodeRaft) -> Vec<RaftMessage> {
        let mut messages = Vec::new();
        for transfer in self.followers.values_mut() {
            if transfer.is_waiting() {
                transfer.offer.clone_from(&available);
                transfer.offset = 0;
            }
            let Some(offer) = &transfer.offer else { continue };
            debug_assert!(raft.log.contains(offer.last()), "the log must go on from an offer");
            let Some(mut message) = transfer.request.take() else { continue };
            if let Body::InstallSnapshot { snapshot, membership, .. } = &mut message.body {
                *snapshot = offer.clone();
                *membership = raft.log.membership_at(offer.last_included_index).clone();
            }
            messages.push(message);
        }
        messages
    }
}

impl Server {
    pub(super) fn tick_transfers(&mut self) {
        let now = self.now.monotonic;
        let Server { raft, transfers, config, io, .. } = self;
        transfers.update(now, raft, &config.timeouts);
        let available = if latest_file(raft).is_some() && !self.compaction.is_corrupt(raft) {
            raft.log.snapshot.clone()
        } else {
            let agreed = self.shared.progress.agreed();
            transfers.export(now, agreed, self.divergence.is_disputed(), &config.timeouts, io)
        };
        for message in transfers.offer(available, raft) {
            self.send_to_peer(message);
        }
    }
}
