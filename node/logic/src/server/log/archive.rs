//! Entries that the leader has compacted, but keeps on its disk for a follower that is behind.
//!
//! A follower that fetches a large snapshot needs every entry that is written meanwhile, which may
//! be gigabytes. If we dropped them, it would have to start over, and under a steady load it would
//! never finish. If we kept them in the log, they would have to fit into memory. So when compaction
//! is about to drop entries that a follower still needs, we write them to files, and `window.rs`
//! sends them from there:
//!
//! ```text
//!           base of the archive        base of the log
//!                    │                        │
//!   only in a        │ segment │ segment │ .. │ in memory
//!   snapshot         │   the archive          │ the core's log
//! ```
//!
//! The core knows nothing of this. As far as it can tell, the follower still needs a snapshot until
//! it acknowledges an entry that is in memory.
//!
//! The archive is only a cache. We may drop it at any time, at the price of another snapshot, and
//! we do so after a restart, when another node becomes the leader, and when disk space runs low.
//!
//! Invariant: the segments have no gaps, and the last one ends at the base of the log.

use super::replication::{memory_size, wire_size};
use crate::proto::log::{NodeEntry, NodeRaft};
use crate::server::Server;
use crate::server::io::{Action, Outbox};
use crate::time::Warning;
use little_raft::{Index, LogId, Membership, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The suffix of a segment's file name.
pub const SEGMENT_SUFFIX: &str = ".entries";
/// A segment ends once its entries take this much memory. We hold one in memory for each follower
/// that is reading the archive, so it is about as large as the largest entry.
const SEGMENT_BYTES: u64 = 4 << 20;
/// The archive may be this many times as large as a snapshot. A transfer has three phases: export,
/// download and import. If each of them moves bytes faster than clients write them, the log grows
/// by less than one snapshot during each.
const SNAPSHOTS: u64 = 3;
/// On top of that, it may be this many times as large as the log. That is arbitrary, and covers the
/// pauses that do not depend on the size of the state, such as a follower's restart.
const LOGS: u64 = 8;

#[derive(Debug, Default)]
pub(crate) struct Archive {
    /// The segments, keyed by the index of their first entry.
    segments: BTreeMap<Index, Segment>,
    /// The size of all segments.
    bytes: u64,
    /// The term and the membership at the base of the archive, and wherever either changes. An
    /// Append needs the term of the preceding entry, and the offer of a snapshot needs the
    /// membership at its end. Keeping both in memory saves us from reading a segment for them.
    contexts: BTreeMap<Index, Context>,
    /// How many [`Action::WriteEntries`] are in flight.
    writes: usize,
    losses: Warning,
}

#[derive(Debug)]
struct Segment {
    name: String,
    last: Index,
    /// The size of its entries, both in the file and in messages.
    bytes: u64,
    content: Content,
}

#[derive(Debug)]
enum Content {
    OnDisk,
    Reading,
    Loaded(Vec<NodeEntry>),
}

#[derive(Debug, PartialEq, Eq)]
struct Context {
    term: Term,
    membership: Arc<Membership>,
}

/// The log and the archive, as one sequence of entries.
impl Archive {
    /// We can send all entries after this index.
    pub(crate) fn base(&self, raft: &NodeRaft) -> Index {
        self.segments.keys().next().map_or(raft.log.base.index, |first| first - 1)
    }

    fn context(&self, index: Index, raft: &NodeRaft) -> Option<&Context> {
        if !(self.base(raft)..raft.log.base.index).contains(&index) {
            return None;
        }
        self.contexts.range(..=index).next_back().map(|(_, context)| context)
    }

    /// The term and index of the entry at `index`. This also works for the base, although we no
    /// longer have that entry itself.
    pub(crate) fn id(&self, index: Index, raft: &NodeRaft) -> Option<LogId> {
        match self.context(index, raft) {
            Some(context) => Some(LogId { term: context.term, index }),
            None => raft.log.id(index),
        }
    }

    pub(crate) fn contains(&self, id: LogId, raft: &NodeRaft) -> bool {
        self.id(id.index, raft) == Some(id)
    }

    /// The membership that was in force at an index, which must not be before the base.
    pub(crate) fn membership_at(&self, index: Index, raft: &NodeRaft) -> Arc<Membership> {
        match self.context(index, raft) {
            Some(context) => context.membership.clone(),
            None => raft.log.membership_at(index).clone(),
        }
    }

    /// The entry at an index, if it is in memory. [`load`](Self::load) gets it there.
    pub(crate) fn entry<'a>(&'a self, index: Index, raft: &'a NodeRaft) -> Option<&'a NodeEntry> {
        if index > raft.log.base.index {
            return raft.log.entry(index);
        }
        match self.segments.range(..=index).next_back()? {
            (first, Segment { content: Content::Loaded(entries), .. }) => {
                entries.get(index - first)
            }
            _ => None,
        }
    }

    /// Roughly how many bytes of committed entries come after an index. This walks the log.
    pub(crate) fn bytes_after(&self, index: Index, raft: &NodeRaft) -> u64 {
        let archived = self.segments.values().filter(|segment| segment.last > index);
        let in_memory = index.max(raft.log.base.index) + 1..=raft.commit;
        let in_memory = in_memory.filter_map(|index| raft.log.entry(index)).map(wire_size);
        archived.map(|segment| segment.bytes).chain(in_memory).sum()
    }
}

impl Archive {
    pub(crate) fn files(&self) -> impl Iterator<Item = &str> {
        self.segments.values().map(|segment| segment.name.as_str())
    }

    /// Whether any segments are still being written. Their entries take up memory until then.
    pub(crate) fn is_writing(&self) -> bool {
        self.writes > 0
    }

    /// Archives the entries after `position`, up to and including `last`. `position` is the [oldest
    /// position](Server::oldest_position) of any follower, so there may be nothing to write. The
    /// caller must then compact the log up to `last`, which deletes a checkpoint of `freed` bytes.
    pub(crate) fn add(
        &mut self, position: Index, last: Index, freed: u64, raft: &NodeRaft, io: &mut Outbox,
    ) {
        // Nobody needs the existing segments any more, and keeping them could leave a gap before
        // the new ones.
        if position >= raft.log.base.index {
            self.segments.clear();
            self.contexts.clear();
            self.bytes = 0;
        }
        let mut index = position.max(raft.log.base.index);
        while index < last {
            self.note_context(index, raft);
            let first = index + 1;
            let mut entries = Vec::new();
            let mut memory = 0;
            while index < last
                && memory < SEGMENT_BYTES
                && let Some(entry) = raft.log.entry(index + 1)
            {
                index += 1;
                self.note_context(index, raft);
                memory += memory_size(entry);
                entries.push(entry.clone());
            }
            let name = format!("{first}{SEGMENT_SUFFIX}");
            let bytes = entries.iter().map(wire_size).sum();
            let segment =
                Segment { name: name.clone(), last: index, bytes, content: Content::OnDisk };
            self.segments.insert(first, segment);
            self.bytes += bytes;
            self.writes += 1;
            io.push(Action::WriteEntries { name, entries, freed });
        }
    }

    fn note_context(&mut self, index: Index, raft: &NodeRaft) {
        let term = raft.log.id(index).unwrap_or_default().term;
        let context = Context { term, membership: raft.log.membership_at(index).clone() };
        if self.contexts.values().next_back() != Some(&context) {
            self.contexts.insert(index, context);
        }
    }

    pub(crate) fn written(&mut self, now: Duration, result: Result<(), String>) {
        debug_assert!(self.writes > 0, "nobody asked to write these entries");
        self.writes -= 1;
        if let Err(error) = result {
            self.abandon(now, &error);
        }
    }

    /// Reads the segments that hold these indices, and frees the memory of all others.
    pub(crate) fn load(&mut self, indices: &BTreeSet<Index>, io: &mut Outbox) {
        for (&first, segment) in &mut self.segments {
            let is_wanted = indices.range(first..=segment.last).next().is_some();
            match segment.content {
                Content::OnDisk if is_wanted => {
                    segment.content = Content::Reading;
                    io.push(Action::ReadEntries(segment.name.clone()));
                }
                Content::Loaded(_) if !is_wanted => segment.content = Content::OnDisk,
                _ => {}
            }
        }
    }

    pub(crate) fn read(
        &mut self, now: Duration, name: &str, result: Result<Vec<NodeEntry>, String>,
    ) {
        let Some(segment) = self.segments.values_mut().find(|it| it.name == name) else { return };
        match result {
            Ok(entries) => segment.content = Content::Loaded(entries),
            Err(error) => self.abandon(now, &error),
        }
    }

    /// Drops the whole archive, and warns that a follower will have to start over.
    pub(crate) fn abandon(&mut self, now: Duration, reason: &str) {
        if !self.segments.is_empty() {
            self.warn(now, reason);
            self.drop_up_to(Index::MAX);
        }
    }

    fn warn(&mut self, now: Duration, reason: &str) {
        let text = format!(
            "dropped entries that a follower still needs, so it has to start over with a \
             snapshot: {reason}"
        );
        self.losses.warn(now, &text);
    }

    /// Drops the segments that have no entry after `index`.
    fn drop_up_to(&mut self, index: Index) {
        while let Some(first) = self.segments.first_entry()
            && first.get().last <= index
        {
            self.bytes -= first.remove().bytes;
        }
    }

    /// Drops the oldest segments until the rest takes no more than `limit` bytes.
    fn shrink_to(&mut self, now: Duration, limit: u64) {
        while self.bytes > limit
            && let Some((_, oldest)) = self.segments.pop_first()
        {
            self.bytes -= oldest.bytes;
            self.warn(now, "its link or its disk is slower than the writes");
        }
    }
}

impl Server {
    /// The position of the follower that is furthest behind, which needs all entries after this
    /// index. We ignore followers that are too far behind for the archive. Returns `Index::MAX` if
    /// nobody needs anything.
    ///
    /// A follower that is down counts only in the middle of a transfer. Otherwise we would write
    /// every entry twice for a node that may never come back.
    pub(crate) fn oldest_position(&self) -> Index {
        if self.raft.leader.is_some_and(|leader| leader != self.raft.id) {
            return Index::MAX;
        }
        let members = self.raft.log.membership().members().into_iter();
        let connected = members.filter(|id| self.peers.connection_to(*id).is_some());
        let positions = connected.filter_map(|id| self.windows.matched(id));
        let positions = positions.chain(self.transfers.positions());
        let base = self.archive.base(&self.raft);
        positions.filter(|position| *position >= base).min().unwrap_or(Index::MAX)
    }

    pub(crate) fn tick_archive(&mut self) {
        self.archive.drop_up_to(self.oldest_position());
        let for_snapshot = self.transfers.state_size().saturating_mul(SNAPSHOTS);
        let limit = for_snapshot.saturating_add(self.compaction.limit().saturating_mul(LOGS));
        self.archive.shrink_to(self.now.monotonic, limit);
        self.shared.metrics.archive_bytes.set(self.archive.bytes as f64);
        let last = self.archive.segments.values().next_back().map(|segment| segment.last);
        debug_assert!(last.is_none_or(|last| last == self.raft.log.base.index));
    }
}
