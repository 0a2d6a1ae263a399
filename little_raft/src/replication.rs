//! How a leader replicates its log (§5.3), what it may commit (§5.4), and how it knows that it still
//! leads.

use crate::{log::Log, message::*, raft::PeerState::*, raft::*, state_machine::ReadState};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Begins to lead, with an entry that says so.
    pub(crate) fn become_leader(&mut self) {
        log::info!("replica {} leads term {}", self.id, self.term);
        self.leader = Some(self.id);
        self.role = Role::Leader { peers: BTreeMap::new(), next_leader: None };
        self.term_start = self.log.last().index + 1;
        self.update_peers();
        // Only an entry of its own term lets a leader commit what earlier leaders left (§5.4.2). It repeats
        // the configuration, because replicas that join later do not know the first one.
        let membership = Some(self.log.membership().clone());
        self.log.append(Entry { term: self.term, transitions: self.noop.clone(), membership });
    }

    /// Proposes transitions, which become one entry. They are applied if, and only if, exactly this
    /// entry is committed. Returns nothing if this replica does not lead, or will soon stop leading.
    pub fn propose(&mut self, transitions: Arc<Vec<T>>) -> Option<LogId> {
        let Role::Leader { next_leader: None, .. } = self.role else { return None };
        let members = self.log.membership();
        if !members.voters.contains(&self.id) && !members.outgoing.contains(&self.id) {
            return None;
        }
        self.log.append(Entry { term: self.term, transitions, membership: None });
        Some(self.log.last())
    }

    /// Begins a linearizable read, which writes nothing to the log (thesis §6.4). Only messages with a later time can
    /// confirm it, so read the clock again before you call [`outputs`](Self::outputs).
    pub fn read(&mut self) -> Read {
        // The read waits for answers to messages that are sent from now on. So send some in this turn.
        self.heartbeat_at = self.now;
        Read { commit: self.commit, asked_at: self.now }
    }

    /// Whether a read can be answered from the state machine now. Nothing if it has to wait.
    pub fn read_state(&self, read: Read) -> Option<ReadState> {
        if self.leader != Some(self.id) {
            return Some(ReadState::Abandoned);
        }
        // Until the first entry of its term is committed, a leader does not know what else is committed.
        let is_current = self.applied >= read.commit.max(self.term_start);
        // Not `<=`: a message of the same time may have left before the read was asked for.
        let is_ready = is_current && read.asked_at < self.confirmed_at();
        is_ready.then_some(ReadState::Ready)
    }

    /// The latest time at which a majority certainly followed this leader.
    fn confirmed_at(&self) -> Duration {
        let Role::Leader { peers, .. } = &self.role else { return Duration::ZERO };
        // Only this replica is not among its peers.
        let followed_at = |id| peers.get(&id).map_or(self.now, |peer| peer.followed_at);
        self.log.membership().reached_by_majority(followed_at)
    }

    /// What a leader does at the end of each turn.
    pub(crate) fn lead(&mut self) {
        let Role::Leader { next_leader, .. } = &mut self.role else { return };
        // For a leader, the election timer is the deadline of a handover.
        if self.now - self.timer_started_at >= self.timer_length {
            *next_leader = None;
            self.reset_election_timer();
        }
        let is_heartbeat = self.now >= self.heartbeat_at;
        // A majority that does not answer may have elected another leader (thesis §6.2). Busy disks make
        // answers late, so this waits for three election timeouts.
        if is_heartbeat && (self.now - self.confirmed_at()) / 3 > *self.election_timeout.end() {
            log::warn!("replica {} stops leading: a majority does not answer", self.id);
            return self.become_follower(None);
        }
        self.send_entries(is_heartbeat);
        if is_heartbeat {
            self.heartbeat_at = self.now.saturating_add(self.heartbeat_timeout);
            self.complete_membership_change();
        }
    }

    /// Call this when [`Outputs::change`] is durable.
    pub fn saved(&mut self) {
        // What has arrived meanwhile may have replaced what was saved.
        if let Some(last) = self.saving.take().filter(|last| self.log.holds(*last)) {
            self.log.saved = last.index;
        }
        self.advance_commit();
    }

    /// Commits what a majority has saved (§5.3).
    fn advance_commit(&mut self) {
        let Role::Leader { peers, .. } = &self.role else { return };
        // Only this replica is not among its peers.
        let saved = |id| peers.get(&id).map_or(self.log.saved, |peer| peer.matched);
        let index = self.log.membership().reached_by_majority(saved);
        // Entries of earlier terms are committed together with one of this term (§5.4.2).
        if index >= self.term_start {
            self.commit = self.commit.max(index);
        }
    }

    /// Sends all peers the entries that they lack, or a heartbeat.
    fn send_entries(&mut self, is_heartbeat: bool) {
        let Role::Leader { peers, .. } = &mut self.role else { return };
        for (id, peer) in peers {
            // If `prev` has been removed from the log, use the base. A peer that lacks it refuses, and gets a snapshot.
            let prev = self.log.id(peer.next - 1).unwrap_or(self.log.base);
            let mut entries = Vec::new();
            // The entries between `matched` and `prev` have not been answered. If there are too many, wait for
            // an answer. `matched` begins at 0, so a new leader may wait for the answer to its first heartbeat.
            if peer.state == GetsEntries && prev.index - peer.matched < self.limit {
                entries = self.log.entries_from(prev.index + 1, self.limit);
            }
            if is_heartbeat || !entries.is_empty() {
                peer.next = prev.index + entries.len() + 1;
                let body = Body::Append { prev, entries, commit: self.commit, sent_at: self.now };
                // Entries may leave while this replica saves them (thesis §10.2.1).
                self.before_save.push((*id, Message { from_id: self.id, term: self.term, body }));
            }
        }
    }

    /// Takes over the leader's entries if this log has the one before them.
    pub(crate) fn on_append(
        &mut self, from: ReplicaID, prev: LogId, entries: Vec<Entry<T>>, commit: Index,
        sent_at: Duration,
    ) {
        // Removed entries are committed, so the leader has the same ones.
        let accepts = self.log.agrees(prev);
        let is_heartbeat = entries.is_empty();
        // The entry that the answer names, see `Body::Answer`.
        let mut last = if accepts { prev } else { self.log.last() };
        if accepts {
            for (index, entry) in (prev.index + 1..).zip(entries) {
                last = LogId { term: entry.term, index };
                // This may be an old message. So an entry that is here already stays, and so do those
                // after it. The first one that differs replaces everything from there on.
                if !self.log.agrees(last) {
                    if index <= self.commit || entry.term > self.term {
                        return log::warn!("ignored leader {from}: its log contradicts this one");
                    }
                    // This removes nothing if the entry is simply the next one.
                    self.log.truncate(index);
                    self.log.append(entry);
                }
            }
            // What comes after `last` may differ from the leader's log.
            self.commit = self.commit.max(commit.min(last.index));
        }
        // During a save, the leader must still hear this follower. So an accepted heartbeat is answered
        // at once, if the last saved entry is of this term. The term was saved with that entry. And only this leader can
        // have created it, so the answer may name it even if it comes after `prev`.
        let saved = self.log.entry(self.log.saved);
        if accepts && is_heartbeat && saved.is_some_and(|entry| entry.term == self.term) {
            // This answer names nothing that is not durable yet.
            last = LogId { term: self.term, index: self.log.saved };
            let body = Body::Answer { accepts, last, commit: self.commit.min(last.index), sent_at };
            let message = Message { from_id: self.id, term: self.term, body };
            return self.before_save.push((from, message));
        }
        // All other answers leave after the save.
        self.send(from, Body::Answer { accepts, last, commit: self.commit, sent_at });
    }

    /// Replaces log and state by the leader's snapshot, unless this log contains all of it (§7).
    pub(crate) fn on_install_snapshot(
        &mut self, from: ReplicaID, snapshot: Snapshot<D>, membership: Arc<Membership>,
        sent_at: Duration,
    ) {
        let last = snapshot.last();
        // No log is so long that its index comes near the greatest number. Adding to that would overflow.
        let is_possible = last.term <= self.term && last.index < Index::MAX / 2;
        if is_possible && last.index > self.commit && !self.log.holds(last) {
            self.install(snapshot, membership);
        }
        // Now this log has the last entry of the snapshot. The rest is the same as for a heartbeat.
        self.on_append(from, last, Vec::new(), last.index, sent_at);
    }

    /// Takes note of how far a peer is. If the peer lacks entries that have been removed here, sends it a
    /// snapshot (§7).
    pub(crate) fn on_answer(
        &mut self, from: ReplicaID, accepts: bool, last: LogId, commit: Index, sent_at: Duration,
    ) {
        let Role::Leader { peers, next_leader } = &mut self.role else { return };
        let Some(peer) = peers.get_mut(&from) else { return };
        peer.followed_at = peer.followed_at.max(sent_at);
        if !accepts {
            // A peer refuses heartbeats until its snapshot has arrived, which was sent at `answer_handled_at`. A second
            // copy would slow the first one down, so the leader waits long. Other refusals may be out of date.
            let is_early = (self.now - peer.answer_handled_at) / 100 < self.heartbeat_timeout;
            if (peer.state == GetsSnapshot && is_early) || sent_at <= peer.answer_handled_at {
                return;
            }
            if last.index < peer.matched {
                log::warn!("replica {from} has lost its data: add it again with a new id");
                peer.matched = 0;
            }
            // Instead of going back one by one (§5.3), go back to what both logs certainly share: `matched`, or the
            // peer's `commit`. If this log holds `last`, the next `if` skips forward to that. `min` is for damaged answers.
            peer.next = peer.matched.max(commit.min(self.log.last().index)) + 1;
        }
        peer.answer_handled_at = self.now;
        if self.log.holds(last) {
            // Accepted or refused: both logs are the same up to an entry that both have (§5.3).
            peer.state = GetsEntries;
            peer.matched = peer.matched.max(last.index);
            peer.next = peer.next.max(peer.matched + 1);
        }
        let needs_snapshot = !accepts && peer.next <= self.log.base.index;
        if needs_snapshot && let Some(snapshot) = self.log.snapshot.clone() {
            peer.state = GetsSnapshot;
            let membership = self.log.membership_at(snapshot.last_included_index).clone();
            self.send(from, Body::InstallSnapshot { snapshot, membership, sent_at: self.now });
        } else if *next_leader == Some(from) && last == self.log.last() {
            // It has the whole log, so it can take over (thesis §3.10).
            self.send(from, Body::TimeoutNow);
        }
        self.advance_commit();
    }

    /// Replaces the log by a snapshot.
    pub(crate) fn install(&mut self, snapshot: Snapshot<D>, membership: Arc<Membership>) {
        self.commit = snapshot.last_included_index;
        self.log = Log::new(snapshot.last(), membership, Some(snapshot.clone()));
        self.unsaved_snapshot = Some(snapshot);
    }

    /// Takes over a snapshot of the state machine, and removes what is no longer needed from the log.
    pub fn compact(&mut self, snapshot: Snapshot<D>) {
        let last = snapshot.last();
        if last <= self.log.snapshot_last() || last.index > self.applied || !self.log.holds(last) {
            return log::warn!("ignored a snapshot at {last:?}: it is too old, or does not fit");
        }
        self.unsaved_snapshot = Some(snapshot.clone());
        self.log.compact(snapshot);
    }
}
