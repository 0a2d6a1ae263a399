//! The leader's side of a transfer. The sender takes over each follower that the core wants to send
//! a snapshot, until the core's own log reaches back far enough. Such a follower gets entries from
//! the write-ahead log if they are still there, and otherwise the one snapshot that we have on
//! *offer*. We also take over a follower that the log could serve, if a snapshot would be smaller.
//!
//! The core always picks its latest snapshot. But that may be a checkpoint without bytes, and a
//! long transfer would never end if each new snapshot restarted it. So we keep an offer for as long
//! as we have the entries that follow it, and only take a new snapshot when we have no offer.

use crate::api::config::Config;
use crate::api::health::SnapshotTask;
use crate::api::progress::{Meter, Meters};
use crate::protocol::message::{RaftBody, RaftMessage};
use crate::protocol::meta::HighWaterMarks;
use crate::protocol::snapshot::{Chunk, Fetch, SnapshotData, SnapshotID};
use crate::storage::log::WalHandle;
use little_raft::{Body, Index, Membership, Progress, ReplicaID, Snapshot};
use little_raft_system::Limit;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Keeps a faulty follower from asking for more than it can hold. The limit is far above what our
/// own followers ask for.
const MAX_CHUNK_BYTES: u64 = 16 << 20;
/// We do nothing more for a follower that has been silent for this long. By then, its connection
/// counts as dead. Its next rejection brings it back.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// An offer takes up disk space. This is long enough for a follower to restart in mid-transfer.
const OFFER_LIFETIME: Duration = Duration::from_secs(60);

/// How many batches of old entries may be on their way to a follower. One write to its disk stores
/// all that have arrived, so with a single batch, a slow disk might never catch up under load. This
/// many fit into the follower's inbox.
const MAX_BATCHES: usize = 14;

/// Up to this size, we send the log even if a snapshot is smaller, because a snapshot leaves the
/// outcomes of the follower's calls unknown.
const SHORT_LOG_BYTES: Limit = Limit::new("bytes of a short log", 4 << 20, 256);
/// We only take a new snapshot if that may save more than this fraction of the bytes.
const SAVING_FRACTION: u64 = 8;
/// How long a follower waits for a snapshot that it could do without.
const MAX_OPTIONAL_WAIT: Duration = Duration::from_secs(20);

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
    /// Whether we or a follower have found one of our files damaged, and the driver has yet to hear.
    has_found_damage: bool,
    wal: WalHandle,
    /// We have all entries after this index.
    start: Index,
    /// The followers that have begun to fetch our offer, and have not installed it yet.
    fetchers: BTreeSet<ReplicaID>,
    /// The last entry that the core has compacted.
    base: Index,
    followers: BTreeMap<ReplicaID, Follower>,
    /// The timestamp of the core's latest message, which ours have to carry too.
    sent_at: Duration,
    announce_interval: Duration,
    /// When we last had a follower to look after.
    needed_at: Option<Instant>,
}

/// A follower that has rejected a message, or has asked for a snapshot.
struct Follower {
    /// Whether it is up to us to catch this follower up. Until then, we only keep track of its
    /// responses.
    is_ours: bool,
    /// The follower's log matches ours up to this index, which is at least its commit index (§5.4).
    matched: Index,
    heard_at: Instant,
    /// Whether it has asked for a snapshot, however far its log goes.
    needs_repair: bool,
    route: Route,
    /// The batches of old entries that are on their way to it, oldest first.
    batches: VecDeque<Batch>,
    /// When we repeat the announcement of our snapshot.
    announce_at: Instant,
    meter: Option<Meter>,
}

/// What a follower gets, provided that we have the entries that it lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// It is not far behind, so it gets the log for now.
    Undecided,
    /// The follower gets a snapshot, so we hold its entries back. If the transfer has not begun by
    /// `until`, it gets the log after all.
    Snapshot {
        until: Instant,
    },
    Log,
}

/// Which snapshots we may offer.
pub(crate) struct Supply {
    /// A snapshot must reach at least this index.
    pub(crate) floor: Index,
    /// Whether we can expect to get a new snapshot.
    pub(crate) can_take_one: bool,
    /// Roughly how large a new snapshot would be, or 0 if we can only find out by taking one.
    pub(crate) expected_bytes: u64,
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
    pub(crate) fn new(wal: WalHandle, config: &Config) -> SnapshotSender {
        SnapshotSender {
            offer: None,
            latest: None,
            corrupt: None,
            has_found_damage: false,
            wal,
            start: 0,
            fetchers: BTreeSet::new(),
            base: 0,
            followers: BTreeMap::new(),
            sent_at: Duration::ZERO,
            announce_interval: config.retry_interval(),
            needed_at: None,
        }
    }

    /// Intercepts an `InstallSnapshot` that the core sends, and the entries that we hold back.
    pub(crate) fn on_outgoing(&mut self, mut message: RaftMessage) -> Option<RaftMessage> {
        match message.body {
            Body::InstallSnapshot { snapshot, membership, sent_at } => {
                self.sent_at = sent_at;
                self.on_snapshot(OfferedSnapshot { snapshot, membership });
                return None;
            }
            Body::Append { sent_at, ref mut entries, .. } => {
                self.sent_at = sent_at;
                if self.holds_entries_for(message.to_id) {
                    entries.clear();
                }
            }
            _ => {}
        }
        Some(message)
    }

    /// Tracks a follower's progress from a message of our term, before the core gets it. A follower
    /// that `has_new_snapshot` gets no further snapshot if we can help it, or it might never catch
    /// up.
    pub(crate) fn on_incoming(
        &mut self, message: &RaftMessage, has_new_snapshot: bool, now: Instant,
    ) {
        let Body::AppendResponse { success, last, commit, sent_at } = message.body else { return };
        if !success {
            self.followers.entry(message.from_id).or_insert_with(|| Follower::new(now));
        }
        let Some(follower) = self.followers.get_mut(&message.from_id) else { return };
        follower.matched = follower.matched.max(commit);
        follower.heard_at = now;
        if has_new_snapshot {
            follower.route = Route::Log;
        } else if !success
            && follower.route == Route::Undecided
            && is_far_behind(&self.wal, last.index)
        {
            follower.route = Route::Snapshot { until: now + MAX_OPTIONAL_WAIT };
        }
        // Messages arrive in order, so the rejection of a later message shows that a batch was
        // lost. A follower whose store is behind neither accepts a batch nor rejects anything, so
        // it gets no more batches.
        if success {
            follower.batches.retain(|batch| batch.last > last.index);
        } else if follower.batches.back().is_some_and(|batch| sent_at > batch.sent_at) {
            follower.batches.clear();
        }
    }

    /// Raises each follower's `matched` to its high-water mark. A follower may have more entries
    /// than it knows to be committed, and we only keep the entries that it lacks.
    pub(crate) fn on_marks(&mut self, marks: &HighWaterMarks) {
        for (id, follower) in &mut self.followers {
            follower.matched = follower.matched.max(marks.get(id).map_or(0, |mark| mark.index));
        }
    }

    /// Remembers the core's latest snapshot, if it is one that we can send.
    pub(crate) fn on_snapshot(&mut self, latest: OfferedSnapshot) {
        let is_intact = self.corrupt != Some(SnapshotID::of(&latest.snapshot));
        self.latest = (latest.snapshot.data.has_bytes() && is_intact).then_some(latest);
    }

    /// Offers the snapshot that a follower [needs](Self::needs_snapshot).
    pub(crate) fn on_snapshot_for_follower(&mut self, offer: OfferedSnapshot, now: Instant) {
        self.needed_at = Some(now);
        self.offer.get_or_insert(offer);
    }

    /// Withdraws a snapshot that cannot be read, or whose checksum a follower has found wrong.
    pub(crate) fn on_corrupt(&mut self, id: SnapshotID) {
        self.has_found_damage |= self.corrupt.replace(id) != Some(id);
        for offer in [&mut self.offer, &mut self.latest] {
            offer.take_if(|offer| SnapshotID::of(&offer.snapshot) == id);
        }
    }

    pub(crate) fn take_has_found_damage(&mut self) -> bool {
        take(&mut self.has_found_damage)
    }

    /// The size beyond which a new snapshot is of no use, because the log is smaller.
    pub(crate) fn useful_size(&self) -> u64 {
        let limit = |id| match &self.followers[&id] {
            it if it.needs_repair || self.is_out_of_reach(id) => u64::MAX,
            it => self.wal.bytes_after(it.matched),
        };
        self.needing_snapshot().map(limit).max().unwrap_or(0)
    }

    /// A new snapshot has exceeded its [useful size](Self::useful_size).
    pub(crate) fn on_too_large(&mut self) {
        for follower in self.followers.values_mut().filter(|it| it.prefers_snapshot()) {
            follower.route = Route::Log;
        }
    }

    pub(crate) fn holds_entries_for(&self, id: ReplicaID) -> bool {
        self.followers.get(&id).is_some_and(Follower::prefers_snapshot)
    }

    pub(crate) fn offered_bytes(&self) -> u64 {
        self.offer.as_ref().map_or(0, OfferedSnapshot::size)
    }

    /// Updates which followers we look after, and which snapshot we offer. The core's log begins
    /// after `base`. The followers in `to_repair` need a snapshot in any case.
    pub(crate) fn on_status(
        &mut self, peers: &BTreeMap<ReplicaID, Progress>, base: Index, supply: &Supply,
        to_repair: &[ReplicaID], now: Instant,
    ) {
        self.base = base;
        self.start = self.wal.with(|wal| wal.start()).unwrap_or(base).min(base);
        self.update_followers(peers, to_repair, now);
        self.update_offer(peers, supply, now);
        self.choose_routes(supply, now);
    }

    fn update_followers(
        &mut self, peers: &BTreeMap<ReplicaID, Progress>, to_repair: &[ReplicaID], now: Instant,
    ) {
        self.followers.retain(|id, it| peers.contains_key(id) && now - it.heard_at < MAX_SILENCE);
        for id in to_repair {
            self.followers.entry(*id).or_insert_with(|| Follower::new(now));
        }
        for (id, follower) in &mut self.followers {
            follower.needs_repair = to_repair.contains(id);
            follower.is_ours = follower.needs_repair || peers[id].snapshot_sent_at.is_some();
            follower.matched = follower.matched.max(peers[id].matched);
            if !follower.is_ours {
                follower.meter = None;
                follower.batches.clear();
            }
        }
        self.followers.retain(|_, it| it.is_ours || is_far_behind(&self.wal, it.matched));
    }

    fn update_offer(
        &mut self, peers: &BTreeMap<ReplicaID, Progress>, supply: &Supply, now: Instant,
    ) {
        let start = self.start.max(supply.floor);
        let offered = self.offer.as_ref().map_or(0, OfferedSnapshot::index);
        self.fetchers.retain(|id| peers.get(id).is_some_and(|peer| peer.matched < offered));
        let is_stale = |it: &OfferedSnapshot| supply.can_take_one && it.is_stale(&self.wal);
        let is_in_use = self.has_followers() || !self.fetchers.is_empty();
        self.offer.take_if(|offer| offer.index() < start || (!is_in_use && is_stale(offer)));
        if self.needs_snapshot() {
            self.offer = self.latest.clone().filter(|it| it.index() >= start && !is_stale(it));
        }
        if self.has_followers() {
            self.needed_at = Some(now);
        } else if self.needed_at.take_if(|at| now - *at >= OFFER_LIFETIME).is_some() {
            self.offer = None;
        }
    }

    /// Lets the followers have the log after all, if a snapshot is larger or does not come.
    fn choose_routes(&mut self, supply: &Supply, now: Instant) {
        for (id, follower) in &mut self.followers {
            let Route::Snapshot { until } = follower.route else { continue };
            let log_bytes = self.wal.bytes_after(follower.matched);
            let is_smaller = match &self.offer {
                Some(offer) => offer.size() + self.wal.bytes_after(offer.index()) < log_bytes,
                None => supply.can_take_one && supply.expected_bytes < log_bytes,
            };
            if !is_smaller || (now >= until && !self.fetchers.contains(id)) {
                follower.route = Route::Log;
            }
        }
    }

    pub(crate) fn has_followers(&self) -> bool {
        self.followers.values().any(|follower| follower.is_ours)
    }

    /// Whether we no longer have the entries that this follower needs.
    fn is_out_of_reach(&self, id: ReplicaID) -> bool {
        self.followers.get(&id).is_some_and(|it| it.is_ours && it.matched < self.start)
    }

    fn needing_snapshot(&self) -> impl Iterator<Item = ReplicaID> {
        let followers = self.followers.iter();
        followers
            .filter(|(id, it)| {
                it.needs_repair || it.prefers_snapshot() || self.is_out_of_reach(**id)
            })
            .map(|(id, _)| *id)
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

    /// Returns the next batch of old entries for each follower that is ready for one. `has_room`
    /// says whether the network would take a batch for that follower.
    pub(crate) fn old_entries(
        &mut self, commit: Index, has_room: impl Fn(ReplicaID) -> bool,
    ) -> io::Result<Vec<(ReplicaID, RaftBody)>> {
        let compacted = self.start..self.base;
        let sent_at = self.sent_at;
        let mut messages = Vec::new();
        for (id, follower) in &mut self.followers {
            let after = follower.sent_up_to();
            if follower.is_ours
                && follower.batches.len() < MAX_BATCHES
                && !follower.prefers_snapshot()
                && compacted.contains(&after)
                && has_room(*id)
                && let Some(read) = self.wal.with(|wal| wal.read_after(after))
            {
                let (prev, entries) = read.inspect_err(|_| self.has_found_damage = true)?;
                follower.batches.push_back(Batch { last: prev.index + entries.len(), sent_at });
                follower.meter = None;
                messages.push((*id, Body::Append { prev, entries, commit, sent_at }));
            }
        }
        Ok(messages)
    }

    /// Returns the chunk that a follower asks for, or `None` if its snapshot is no longer on offer.
    /// Our next announcement then gives the follower the new offer.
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
        self.fetchers.insert(from);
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

fn is_far_behind(wal: &WalHandle, index: Index) -> bool {
    wal.bytes_after(index) > SHORT_LOG_BYTES.get() as u64
}

impl OfferedSnapshot {
    fn index(&self) -> Index {
        self.snapshot.last_included_index
    }

    fn size(&self) -> u64 {
        self.snapshot.data.size
    }

    /// Whether the log has grown so much since this snapshot that a new snapshot is worth its cost.
    fn is_stale(&self, wal: &WalHandle) -> bool {
        let since = wal.bytes_after(self.index());
        since > self.size() / SAVING_FRACTION && self.size() + since > SHORT_LOG_BYTES.get() as u64
    }
}

impl Follower {
    fn prefers_snapshot(&self) -> bool {
        matches!(self.route, Route::Snapshot { .. })
    }

    /// The last entry that the follower has, or that is on its way in a batch.
    fn sent_up_to(&self) -> Index {
        self.batches.back().map_or(0, |batch| batch.last).max(self.matched)
    }

    fn new(now: Instant) -> Follower {
        Follower {
            is_ours: false,
            needs_repair: false,
            route: Route::Undecided,
            matched: 0,
            heard_at: now,
            batches: VecDeque::new(),
            announce_at: now,
            meter: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::entry::snapshot_at;
    use crate::storage::group_dir::LogDir;
    use crate::storage::log::GroupStorage;
    use crate::storage::{DiskStorage, Identity};
    use little_raft::{Entry, LogId, LogUpdate, Message, Storage};
    use std::path::Path;

    /// The last entry that is compacted.
    const BASE: LogId = LogId { term: 1, index: 3 };

    /// Replica 2, whose log is empty, rejects the message that we sent at `sent_at`.
    fn reject(sender: &mut SnapshotSender, sent_at: Duration, now: Instant) {
        let last = LogId::default();
        let body = Body::AppendResponse { success: false, last, commit: 0, sent_at };
        sender.on_incoming(&Message::new(2, 1, 1, body), false, now);
        end_iteration(sender, now);
    }

    fn end_iteration(sender: &mut SnapshotSender, now: Instant) {
        let mut peer = Progress::default();
        peer.snapshot_sent_at = Some(Duration::ZERO);
        sender.on_status(
            &[(2, peer)].into(),
            BASE.index,
            &Supply { floor: 0, can_take_one: true, expected_bytes: 0 },
            &[],
            now,
        );
    }

    fn empty_log(dir: &Path) -> GroupStorage {
        let identity = Identity { cluster: 1.into(), replica: 1 };
        DiskStorage::create(dir, identity).unwrap();
        let mut storage = GroupStorage::open(LogDir { path: dir.into(), identity }, 0).unwrap();
        storage.load().unwrap();
        storage
    }

    fn compacted_log(dir: &Path) -> GroupStorage {
        let mut storage = empty_log(dir);
        for (base, first) in [(LogId::default(), 1), (BASE, 5)] {
            let entries = vec![Entry { term: 1, transitions: Arc::default(), membership: None }; 4];
            let membership = Arc::default();
            storage
                .persist(LogUpdate {
                    term: 1,
                    voted_for: None,
                    base,
                    membership,
                    first,
                    entries,
                    snapshot: None,
                })
                .unwrap();
        }
        storage
    }

    #[test]
    fn a_damaged_segment_gives_no_entries_and_a_snapshot_takes_their_place() {
        let dir = tempfile::tempdir().unwrap();
        let storage = compacted_log(dir.path());
        let segment = dir.path().join("000000000001.segment");
        let mut bytes = std::fs::read(&segment).unwrap();
        bytes[40] ^= 2;
        std::fs::write(segment, bytes).unwrap();
        let mut sender = SnapshotSender::new(storage.wal(), &Config::for_tests(2));
        reject(&mut sender, Duration::ZERO, Instant::now());
        sender.old_entries(BASE.index, |_| true).unwrap_err();
        end_iteration(&mut sender, Instant::now());
        assert!(sender.needs_snapshot());
    }

    #[test]
    fn old_entries_are_sent_again_once_a_later_message_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let storage = compacted_log(dir.path());
        let mut sender = SnapshotSender::new(storage.wal(), &Config::for_tests(2));
        for (sent_at, batches) in [(0, 1), (0, 0), (1, 1)] {
            reject(&mut sender, Duration::from_secs(sent_at), Instant::now());
            assert_eq!(sender.old_entries(BASE.index, |_| true).unwrap().len(), batches);
        }
    }

    #[test]
    fn a_follower_that_dies_is_forgotten_and_its_snapshot_is_dropped() {
        let now = Instant::now();
        let dir = tempfile::tempdir().unwrap();
        let mut sender = SnapshotSender::new(empty_log(dir.path()).wal(), &Config::for_tests(2));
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
}
