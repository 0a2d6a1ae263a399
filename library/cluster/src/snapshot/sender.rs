//! The leader's side. It takes over each follower that the core wants to send a snapshot, until the
//! core's own log reaches back far enough. Such a follower gets entries from the archive if that
//! has them, and otherwise the one snapshot that we have on *offer*.
//!
//! The core always picks its latest snapshot. But that may be a checkpoint without bytes, and a
//! long transfer would never end if each new snapshot restarted it. So we keep an offer for as long
//! as we have the entries that follow it, and only take a new snapshot when we have no offer.

use super::archive::{Archive, Entries};
use super::log_cache::LogCache;
use crate::api::config::Config;
use crate::api::progress::{Meter, Meters, SnapshotTask};
use crate::protocol::entry::snapshot_at;
use crate::protocol::message::{RaftBody, RaftMessage};
use crate::protocol::snapshot::{Chunk, Fetch, SnapshotData, SnapshotID};
use little_raft::{Body, Index, Membership, Progress, ReplicaID, Snapshot};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Keeps a faulty follower from asking for more than it can hold. It is far above what ours ask
/// for.
const MAX_CHUNK_BYTES: u64 = 16 << 20;
/// We do nothing more for a follower that has been silent for this long. By then, its connection
/// counts as dead. Its next rejection brings it back.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// An offer takes up disk space. This is long enough for a follower to restart in mid-transfer.
const OFFER_LIFETIME: Duration = Duration::from_secs(60);

/// A snapshot with all that a follower needs to install it.
#[derive(Clone)]
pub(crate) struct OfferedSnapshot {
    pub(crate) snapshot: Snapshot<SnapshotData>,
    pub(crate) membership: Arc<Membership>,
}

pub(crate) struct SnapshotSender {
    offer: Option<OfferedSnapshot>,
    /// The core's latest snapshot, if it has bytes, and a snapshot that has turned out to be
    /// corrupt.
    latest: Option<OfferedSnapshot>,
    corrupt: Option<SnapshotID>,
    pub(crate) archive: Archive,
    /// The last entry that the core has compacted.
    base: Index,
    followers: BTreeMap<ReplicaID, Follower>,
    /// The timestamp of the core's latest message, which ours have to carry too.
    sent_at: Duration,
    announce_interval: Duration,
    /// Up to the size of our largest snapshot, entries are cheaper than starting over.
    max_archive_bytes: u64,
    /// When we last had a follower to look after.
    needed_at: Option<Instant>,
}

/// A follower that has rejected a message, or has asked for a snapshot.
struct Follower {
    /// Whether the core has given up on it. Until then, we only keep track of its responses.
    is_ours: bool,
    /// Its log matches ours up to here. That is at least its commit index (§5.4).
    matched: Index,
    heard_at: Instant,
    /// Whether it has asked for a snapshot, however far its log goes.
    needs_repair: bool,
    /// The old entries that are on their way to it.
    batch: Option<Batch>,
    /// When we repeat the announcement of our snapshot.
    announce_at: Instant,
    meter: Option<Meter>,
}

struct Batch {
    last: Index,
    sent_at: Duration,
}

/// A chunk whose bytes are still in their file.
pub(crate) struct Reply {
    pub(crate) chunk: Chunk,
    pub(crate) bytes: Box<dyn Read + Send>,
    pub(crate) length: usize,
}

impl SnapshotSender {
    pub(crate) fn new(archive: Archive, config: &Config) -> SnapshotSender {
        SnapshotSender {
            offer: None,
            latest: None,
            corrupt: None,
            archive,
            base: 0,
            followers: BTreeMap::new(),
            sent_at: Duration::ZERO,
            announce_interval: config.heartbeat_interval,
            max_archive_bytes: config.catch_up_bytes as u64,
            needed_at: None,
        }
    }

    /// Intercepts an `InstallSnapshot` that the core sends, and passes any other message through.
    pub(crate) fn on_outgoing(&mut self, message: RaftMessage) -> Option<RaftMessage> {
        match message.body {
            Body::InstallSnapshot { snapshot, membership, sent_at } => {
                self.sent_at = sent_at;
                self.on_snapshot(OfferedSnapshot { snapshot, membership });
                return None;
            }
            Body::Append { sent_at, .. } => self.sent_at = sent_at,
            _ => {}
        }
        Some(message)
    }

    /// Tracks a follower's progress from a message of our term, before the core gets it.
    pub(crate) fn on_incoming(&mut self, message: &RaftMessage, now: Instant) {
        let Body::AppendResponse { success, last, commit, sent_at } = message.body else { return };
        if !success {
            self.followers.entry(message.from_id).or_insert_with(|| Follower::new(now));
        }
        let Some(follower) = self.followers.get_mut(&message.from_id) else { return };
        follower.matched = commit;
        follower.heard_at = now;
        // Messages arrive in order, so the rejection of a later one shows that the batch was lost.
        // A follower whose store is behind neither takes it nor rejects anything, and gets no more.
        let is_over = |batch: &mut Batch| {
            if success { last.index == batch.last } else { sent_at > batch.sent_at }
        };
        follower.batch.take_if(is_over);
    }

    /// Remembers the core's latest snapshot, if it is one that we can send.
    pub(crate) fn on_snapshot(&mut self, latest: OfferedSnapshot) {
        let is_intact = self.corrupt != Some(SnapshotID::of(&latest.snapshot));
        self.latest = (latest.snapshot.data.has_bytes() && is_intact).then_some(latest);
    }

    /// Offers the snapshot that a follower [needs](Self::needs_snapshot).
    pub(crate) fn on_snapshot_for_follower(&mut self, offer: OfferedSnapshot, now: Instant) {
        self.needed_at = Some(now);
        self.max_archive_bytes = self.max_archive_bytes.max(offer.snapshot.data.size);
        self.offer.get_or_insert(offer);
    }

    /// Withdraws a snapshot that cannot be read, or whose checksum a follower has found wrong.
    pub(crate) fn on_corrupt(&mut self, id: SnapshotID) {
        self.corrupt = Some(id);
        for offer in [&mut self.offer, &mut self.latest] {
            offer.take_if(|offer| SnapshotID::of(&offer.snapshot) == id);
        }
    }

    /// Takes the entries that the core has dropped. With `keeps_for_laggards`, we also keep them
    /// for a follower that has not asked for them yet, because it is slow or down.
    pub(crate) fn on_compacted(
        &mut self, compacted: &Entries, peers: &BTreeMap<ReplicaID, Progress>,
        keeps_for_laggards: bool,
    ) -> io::Result<()> {
        let base = compacted.prev.index + compacted.entries.len();
        let has_laggard = peers.values().any(|peer| peer.matched < base);
        if !(self.has_followers() || keeps_for_laggards && has_laggard) {
            self.archive.clear();
            return Ok(());
        }
        self.archive.append(compacted, self.max_archive_bytes)
    }

    /// Updates which followers we look after, and which snapshot we offer. The core's log begins
    /// after `base`. No snapshot before `floor` will do, and the followers in `to_repair` need one
    /// in any case.
    pub(crate) fn on_status(
        &mut self, peers: &BTreeMap<ReplicaID, Progress>, base: Index, floor: Index,
        to_repair: &[ReplicaID], now: Instant,
    ) {
        self.base = base;
        let is_paused = |id| peers.get(&id).is_some_and(|peer| peer.snapshot_sent_at.is_some());
        self.followers.retain(|id, it| {
            to_repair.contains(id) || (is_paused(*id) && now - it.heard_at < MAX_SILENCE)
        });
        for id in to_repair {
            self.followers.entry(*id).or_insert_with(|| Follower::new(now));
        }
        for (id, follower) in &mut self.followers {
            follower.is_ours = true;
            follower.needs_repair = to_repair.contains(id);
            follower.matched = follower.matched.max(peers[id].matched);
        }
        let start = self.start().max(floor);
        self.offer.take_if(|offer| offer.snapshot.last_included_index < start);
        if self.needs_snapshot()
            && let Some(latest) = &self.latest
            && latest.snapshot.last_included_index >= start
        {
            self.on_snapshot_for_follower(latest.clone(), now);
        }
        if self.has_followers() {
            self.needed_at = Some(now);
        } else if self.needed_at.take_if(|at| now - *at >= OFFER_LIFETIME).is_some() {
            self.offer = None;
        }
    }

    /// We have all entries after this index.
    fn start(&self) -> Index {
        self.archive.start().unwrap_or(self.base)
    }

    pub(crate) fn has_followers(&self) -> bool {
        self.followers.values().any(|follower| follower.is_ours)
    }

    /// Whether we no longer have the entries that this follower needs.
    pub(crate) fn is_out_of_reach(&self, id: ReplicaID) -> bool {
        self.followers.get(&id).is_some_and(|it| it.is_ours && it.matched < self.start())
    }

    fn needing_snapshot(&self) -> impl Iterator<Item = ReplicaID> {
        let followers = self.followers.iter();
        followers
            .filter(|(id, it)| it.needs_repair || self.is_out_of_reach(**id))
            .map(|(id, _)| *id)
    }

    /// A message that moves a follower to the start of our log, without any data.
    pub(crate) fn checkpoint(&self, log: &LogCache) -> RaftBody {
        Body::InstallSnapshot {
            snapshot: snapshot_at(log.base(), SnapshotData::checkpoint()),
            membership: log.membership_at(log.base().index),
            sent_at: self.sent_at,
        }
    }

    pub(crate) fn needs_snapshot(&self) -> bool {
        self.offer.is_none() && self.needing_snapshot().next().is_some()
    }

    /// The index of our offer, if some follower is waiting for it.
    pub(crate) fn awaited(&self) -> Option<Index> {
        self.needing_snapshot().next()?;
        Some(self.offer.as_ref()?.snapshot.last_included_index)
    }

    /// Returns the announcements of our offer that are due.
    pub(crate) fn announcements(&mut self, now: Instant) -> Vec<(ReplicaID, RaftBody)> {
        let mut messages = Vec::new();
        for id in Vec::from_iter(self.needing_snapshot()) {
            if let Some(follower) = self.followers.get_mut(&id).filter(|it| now >= it.announce_at)
                && let Some(OfferedSnapshot { snapshot, membership }) = self.offer.clone()
            {
                follower.announce_at = now + self.announce_interval;
                let sent_at = self.sent_at;
                messages.push((id, Body::InstallSnapshot { snapshot, membership, sent_at }));
            }
        }
        messages
    }

    /// Returns the next batch of old entries for each follower that is ready for one.
    pub(crate) fn old_entries(&mut self, commit: Index) -> io::Result<Vec<(ReplicaID, RaftBody)>> {
        let archived = self.start()..self.base;
        let sent_at = self.sent_at;
        let mut messages = Vec::new();
        for (id, follower) in &mut self.followers {
            if follower.is_ours && follower.batch.is_none() && archived.contains(&follower.matched)
            {
                let Entries { prev, entries } = self.archive.read_after(follower.matched)?;
                follower.batch = Some(Batch { last: prev.index + entries.len(), sent_at });
                follower.meter = None;
                messages.push((*id, Body::Append { prev, entries, commit, sent_at }));
            }
        }
        Ok(messages)
    }

    /// `None` if that snapshot is no longer on offer. Our next announcement then replaces it.
    pub(crate) fn on_fetch(
        &mut self, from: ReplicaID, fetch: Fetch, meters: &Meters, now: Instant,
    ) -> Option<Reply> {
        let OfferedSnapshot { snapshot, .. } = self.offer.as_ref()?;
        if SnapshotID::of(snapshot) != fetch.snapshot {
            return None;
        }
        if snapshot.data.is_unreadable() {
            self.on_corrupt(fetch.snapshot);
            return None;
        }
        let size = snapshot.data.size;
        let length = size.checked_sub(fetch.offset)?.min(fetch.length).min(MAX_CHUNK_BYTES);
        if let Some(Follower { meter, heard_at, .. }) = self.followers.get_mut(&from) {
            *heard_at = now;
            let meter =
                meter.get_or_insert_with(|| meters.start(SnapshotTask::Sending(from), Some(size)));
            meter.set(fetch.offset + length);
        }
        let chunk = Chunk { fetch, bytes: Default::default() };
        Some(Reply { chunk, bytes: snapshot.data.reader(fetch.offset), length: length as usize })
    }
}

impl Follower {
    fn new(now: Instant) -> Follower {
        Follower {
            is_ours: false,
            needs_repair: false,
            matched: 0,
            heard_at: now,
            batch: None,
            announce_at: now,
            meter: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::entry::snapshot_at;
    use crate::snapshot::archive::tests::archive;
    use little_raft::{LogId, Message};

    /// The last entry in the archive.
    const BASE: LogId = LogId { term: 1, index: 3 };

    /// Replica 2, whose log is empty, rejects the message that we sent at `sent_at`.
    fn reject(sender: &mut SnapshotSender, sent_at: Duration, now: Instant) {
        let last = LogId::default();
        let body = Body::AppendResponse { success: false, last, commit: 0, sent_at };
        sender.on_incoming(&Message::new(2, 1, 1, body), now);
        end_iteration(sender, now);
    }

    fn end_iteration(sender: &mut SnapshotSender, now: Instant) {
        let mut peer = Progress::default();
        peer.snapshot_sent_at = Some(Duration::ZERO);
        sender.on_status(&[(2, peer)].into(), BASE.index, 0, &[], now);
    }

    #[test]
    fn old_entries_are_sent_again_once_a_later_message_is_rejected() {
        let mut sender = SnapshotSender::new(archive(), &Config::for_tests(2));
        for (sent_at, batches) in [(0, 1), (0, 0), (1, 1)] {
            reject(&mut sender, Duration::from_secs(sent_at), Instant::now());
            assert_eq!(sender.old_entries(BASE.index).unwrap().len(), batches);
        }
    }

    #[test]
    fn a_follower_that_dies_is_forgotten_and_its_snapshot_is_dropped() {
        let now = Instant::now();
        let mut sender = SnapshotSender::new(Archive::new(None), &Config::for_tests(2));
        reject(&mut sender, Duration::ZERO, now);
        assert!(sender.needs_snapshot());
        let snapshot = snapshot_at(BASE, SnapshotData::in_memory(vec![1]));
        sender.on_snapshot_for_follower(
            OfferedSnapshot { snapshot, membership: Arc::default() },
            now,
        );
        end_iteration(&mut sender, now + MAX_SILENCE);
        assert!(!sender.has_followers() && sender.offer.is_some());
        end_iteration(&mut sender, now + OFFER_LIFETIME);
        assert!(sender.offer.is_none());
    }

    #[test]
    fn the_archive_is_dropped_once_no_member_needs_it() {
        let mut sender = SnapshotSender::new(archive(), &Config::for_tests(2));
        let compacted = Entries { prev: BASE, entries: Vec::new() };
        let mut peer = Progress::default();
        for (matched, start) in [(1, Some(0)), (BASE.index, None)] {
            peer.matched = matched;
            sender.on_compacted(&compacted, &[(2, peer.clone())].into(), true).unwrap();
            assert_eq!(sender.archive.start(), start);
        }
    }
}
