//! How a leader replicates its log (§5.3), what it may commit (§5.4), and how it knows that it
//! still leads.

use crate::{Body, Entry, Index, LogId, Membership, Message, Progress, ReadState, ReplicaID};
use crate::{Role, Snapshot, log::Log, raft::Raft, raft::ReadIndex};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// How long a new commit index waits for new entries to carry it, before a heartbeat does. So a
/// busy leader sends no more messages for it, and the followers of a quiet one apply at once.
const COMMIT_DELAY: Duration = Duration::from_millis(1);

/// A leader steps down after this many election timeouts without hearing from a quorum. One would do
/// for a partition, but followers whose disks are busy can take longer than that to respond.
const CHECK_QUORUM_TIMEOUTS: u32 = 3;

/// A snapshot counts as lost after this many heartbeat timeouts. It may be large, so we would rather
/// wait too long than send it twice. A [`Hint`](crate::Hint) ends the wait sooner.
const SNAPSHOT_HEARTBEATS: u32 = 100;

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Begins to lead, with an entry that says so.
    pub(crate) fn become_leader(&mut self) {
        log::info!("replica {} leads term {}", self.id, self.term);
        self.leader = Some(self.id);
        let since = self.log.last().index + 1;
        self.role = Role::Leader { since, peers: BTreeMap::new(), transferee: None };
        // Only an entry of its own term lets a leader commit what earlier leaders left (§5.4.2). It
        // repeats the membership, because replicas that join later do not know the first one.
        self.append_membership(Membership::clone(self.log.membership()), self.noop.clone());
    }

    /// Proposes transitions, which become one entry. They are applied if, and only if, exactly this
    /// entry is committed. Returns `None` if this replica does not lead, or will soon step down.
    pub fn propose(&mut self, transitions: Arc<Vec<T>>) -> Option<LogId> {
        let Role::Leader { transferee: None, .. } = self.role else { return None };
        let members = self.log.membership();
        if !members.voters.contains(&self.id) && !members.outgoing.contains(&self.id) {
            return None;
        }
        self.log.append(Entry { term: self.term, transitions, membership: None });
        // This entry carries the commit index, so no early heartbeat is needed.
        self.announce_commit_at = Duration::MAX;
        Some(self.log.last())
    }

    /// Begins a linearizable read, which writes nothing to the log (ReadIndex, thesis §6.4). Only
    /// messages with a later time can confirm it, so read the clock again before you call
    /// [`tick`](Self::tick).
    pub fn read_index(&mut self) -> ReadIndex {
        // The read waits for responses to messages that are sent from now on. So send some.
        self.heartbeat_at = self.now;
        ReadIndex { commit: self.commit, asked_at: self.now }
    }

    /// Whether a read can be answered from the state machine now. `None` if it has to wait.
    pub fn read_state(&self, read: ReadIndex) -> Option<ReadState> {
        let Role::Leader { since, .. } = self.role else { return Some(ReadState::Abandoned) };
        // Until its first entry is committed, a leader does not know what else is committed.
        let is_current = self.applied >= read.commit.max(since);
        // Not `<=`: a message of the same time may have left before the read was asked for.
        let is_confirmed = read.asked_at < self.quorum(self.now, |peer| peer.acked_at);
        (is_current && is_confirmed).then_some(ReadState::Ready)
    }

    /// At the leader: the greatest value that a quorum has reached, where `own` is the leader's.
    fn quorum<V: Ord + Copy + Default>(&self, own: V, value: impl Fn(&Progress) -> V) -> V {
        let Role::Leader { peers, .. } = &self.role else { return V::default() };
        // Only this replica is not among its peers.
        self.log.membership().reached_by_quorum(|id| peers.get(&id).map_or(own, &value))
    }

    /// What a leader does at the end of each iteration.
    pub fn lead(&mut self) {
        let Role::Leader { transferee, .. } = &mut self.role else { return };
        transferee.take_if(|_| self.now >= self.transfer_until);
        if self.now < self.deadline() {
            return self.send_appends(false);
        }
        // A quorum that is silent may have elected another leader (check-quorum, thesis §6.2).
        let silence = self.now - self.quorum(self.now, |peer| peer.active_at);
        if silence / CHECK_QUORUM_TIMEOUTS > *self.election_timeout.end() {
            log::warn!("replica {} steps down: no quorum responds", self.id);
            return self.follow(None);
        }
        self.send_appends(true);
        self.heartbeat_at = self.now.saturating_add(self.heartbeat_timeout);
        self.announce_commit_at = Duration::MAX;
        // If a newer term deposes this leader, it does not campaign at once.
        self.election_at = self.now.saturating_add(*self.election_timeout.end());
        self.complete_membership_change();
    }

    /// Commits what is durable on a quorum (§5.3), if this replica leads.
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader { since, .. } = self.role else { return };
        let index = self.quorum(self.log.durable, |peer| peer.matched);
        // Entries of earlier terms are committed together with one of this term (§5.4.2).
        if index > self.commit && index >= since {
            self.commit = index;
            self.announce_commit_at = self.now + COMMIT_DELAY;
        }
    }

    /// Sends all peers the entries that they lack, or a heartbeat.
    fn send_appends(&mut self, is_heartbeat: bool) {
        let Role::Leader { peers, .. } = &mut self.role else { return };
        for (&to_id, peer) in peers {
            // If `prev` is compacted, use the base. A peer that lacks it rejects the message, and
            // gets a snapshot.
            let prev = self.log.id(peer.next - 1).unwrap_or(self.log.base);
            // Until a peer first responds, `matched` is 0, and its whole log seems to be in flight.
            // So if the log is long, we only probe with heartbeats until we know where the peer is.
            let in_flight = prev.index - peer.matched;
            let is_paused = in_flight >= self.max_inflight || peer.snapshot_sent_at.is_some();
            let max_batch = if is_paused { 0 } else { self.max_batch };
            let entries = self.log.entries_from(prev.index + 1, max_batch);
            if is_heartbeat || !entries.is_empty() {
                peer.next = prev.index + entries.len() + 1;
                let body = Body::Append { prev, entries, commit: self.commit, sent_at: self.now };
                // Entries may leave while this replica persists them (thesis §10.2.1).
                self.before_persist.push(Message::new(self.id, to_id, self.term, body));
            }
        }
    }

    /// Takes over the leader's entries if this log has the one before them.
    pub(crate) fn on_append(&mut self, from: ReplicaID, body: Body<T, D>) {
        let Body::Append { prev, entries, commit, sent_at } = body else { return };
        // Compacted entries are committed, so the leader has the same ones.
        if !self.log.contains_or_compacted(prev) {
            let last = self.log.last();
            let body = Body::AppendResponse { success: false, last, commit: self.commit, sent_at };
            return self.send(from, body);
        }
        let mut last = prev;
        for entry in entries {
            last = LogId { term: entry.term, index: last.index + 1 };
            // This may be an old message. So an entry that is here already stays, and so do those
            // after it. The first one that differs replaces everything from there on.
            if !self.log.contains_or_compacted(last) {
                if last.index <= self.commit || entry.term > self.term {
                    return log::warn!("ignored leader {from}: its log contradicts this one");
                }
                // This removes nothing if the entry is simply the next one.
                self.log.truncate(last.index);
                self.log.append(entry);
            }
        }
        // What comes after `last` may differ from the leader's log.
        self.commit = self.commit.max(commit.min(last.index));
        self.send(from, Body::AppendResponse { success: true, last, commit: self.commit, sent_at });
    }

    /// Takes note of how far a peer is. If it lacks compacted entries, sends it a snapshot (§7).
    pub(crate) fn on_append_response(&mut self, from: ReplicaID, body: Body<T, D>) {
        let Body::AppendResponse { success, last, commit, sent_at } = body else { return };
        let Role::Leader { peers, transferee, .. } = &mut self.role else { return };
        let Some(peer) = peers.get_mut(&from) else { return };
        peer.acked_at = peer.acked_at.max(sent_at);
        peer.active_at = self.now;
        if !success {
            // A peer rejects heartbeats until its snapshot arrives, which a copy would only delay.
            let timeout = self.heartbeat_timeout.saturating_mul(SNAPSHOT_HEARTBEATS);
            let is_in_flight = peer.snapshot_sent_at.is_some_and(|at| self.now - at < timeout);
            if is_in_flight || sent_at <= peer.updated_at {
                return;
            }
            if last.index < peer.matched {
                log::warn!("replica {from} has lost its data: add it again with a new id");
                peer.matched = 0;
            }
            // Instead of going back one by one (§5.3), go back to what both logs certainly share.
            peer.next = peer.matched.max(commit.min(self.log.last().index)) + 1;
        }
        peer.updated_at = self.now;
        // Also after a rejection, which names the last entry of the peer (§5.3, Log Matching).
        if self.log.contains(last) {
            peer.snapshot_sent_at = None;
            peer.matched = peer.matched.max(last.index);
            peer.next = peer.next.max(peer.matched + 1);
        }
        let needs_snapshot = !success && peer.next <= self.log.base.index;
        if needs_snapshot && let Some(snapshot) = self.log.snapshot.clone() {
            peer.snapshot_sent_at = Some(self.now);
            let membership = self.log.membership_at(snapshot.last_included_index).clone();
            self.send(from, Body::InstallSnapshot { snapshot, membership, sent_at: self.now });
        } else if *transferee == Some(from) && last == self.log.last() {
            // It has the whole log, so it can take over (thesis §3.10).
            self.send(from, Body::TimeoutNow);
        }
        self.advance_commit();
    }

    /// Replaces the log by a snapshot, unless the log has all that is in it (§7).
    pub(crate) fn install(&mut self, snapshot: Snapshot<D>, membership: Arc<Membership>) {
        let last = snapshot.last();
        // Reject absurd indices, so that later arithmetic cannot overflow.
        let is_possible = last.term <= self.term && last.index < Index::MAX / 2;
        if is_possible && last.index > self.commit && !self.log.contains(last) {
            self.commit = last.index;
            self.log = Log::new(last, membership, Some(snapshot.clone()));
            self.new_snapshot = Some(snapshot);
        }
    }

    /// Takes over a snapshot of the state machine, and compacts the log.
    pub fn compact(&mut self, snapshot: Snapshot<D>) {
        let last = snapshot.last();
        let is_applied = last.index <= self.applied && self.log.contains(last);
        if !is_applied || last <= self.log.snapshot_last() {
            return log::warn!("ignored a snapshot at {last:?}: it is too old, or does not fit");
        }
        self.new_snapshot = Some(snapshot.clone());
        self.log.compact(snapshot);
    }
}
