//! Saves work by sending entries immediately only to as many followers as a quorum needs.
//!
//! With three replicas, the second follower's answer adds nothing to a commit. But it costs as many
//! packets, fsyncs and wake-ups as the first one's. So we make that follower a *spare*. We hold its
//! appends back, and merge them into one every [`INTERVAL`]. That is safe, because Raft allows any
//! delay, and the leader could have sent the merged append itself.
//!
//! Holding appends back must not delay any caller, though:
//!
//! * A follower is only a spare while it says that it is [idle](Idleness), because its own callers
//!   would wait for the entries.
//! * With slow or uneven disks and links, waiting for whichever follower answers first is much
//!   faster than always waiting for the same one. So we time each *round*, from an append to a
//!   quorum's answers, and only hold appends back after a long streak of quick rounds.
//! * A *prompt* follower, which is one that is not a spare, may die. The round is then overdue,
//!   which ends the streak, and sends all that we have held back. After the next streak, we choose
//!   the spares again, based on who answers.

use crate::protocol::packet::BATCH_BYTES;
use little_raft::{Body, Index, LogId, Message, Progress, ReplicaID, Role, Status};
use little_raft_system::Limit;
use little_raft_system::simulator::Action;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::{Duration, Instant};

/// A busy leader sends to a spare this often.
const INTERVAL: Duration = Duration::from_millis(8);
/// If no further append comes along, an alarm sends the held append this long after our previous
/// send. We promise a delay of at most 10 ms, so the timer may be 1 ms late.
const MAX_DELAY: Duration = Duration::from_millis(9);
/// An append is quick if a quorum answers it within this time. A quorum on local disks easily does,
/// and one on network disks does not.
const QUICK: Duration = Duration::from_millis(2);
/// How many appends in a row a quorum must answer quickly before we use spares. With spares, a
/// commit is delayed if the follower that we rely on stalls. But each stall restarts the count, so
/// at worst this hits one append in 2.7 × 64, too few to move the 99th percentile.
const STREAK: Limit = Limit::new("quick rounds in a row", 64, 1);
/// A follower is not idle for this long after it was last used. The value is arbitrary.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// The follower's side. Tracks whether the follower is idle, which means that no caller or
/// subscriber there cares how soon the entries arrive.
#[derive(Default)]
pub(crate) struct Idleness {
    used_at: Option<Instant>,
}

impl Idleness {
    pub(crate) fn update(&mut self, is_in_use: bool, now: Instant) -> bool {
        if is_in_use {
            self.used_at = Some(now);
        }
        self.used_at.is_none_or(|used_at| now - used_at >= IDLE_AFTER)
    }
}

/// Chooses a leader's spares, and holds their appends back. It lasts for one term.
pub(crate) struct Spares<T, D> {
    /// The followers that have said that they are idle, or for which we still hold an append.
    followers: BTreeMap<ReplicaID, Follower<T, D>>,
    round: Option<Round>,
    /// How many timed appends in a row a quorum has answered within `QUICK`, and how many of those
    /// had entries. We count the latter separately, because heartbeats say nothing about the disks.
    quick_rounds: usize,
    quick_writes: usize,
    alarm: Option<Instant>,
}

struct Follower<T, D> {
    is_idle: bool,
    is_spare: bool,
    /// When we last sent this follower an append while it was a spare.
    sent_at: Option<Instant>,
    held: Option<Message<T, D>>,
    held_bytes: usize,
}

/// An append that we are timing, until a quorum has answered it.
#[derive(Clone, Copy)]
struct Round {
    began_at: Instant,
    sent_at: Duration,
    /// The index of the append's last entry, or 0 for a heartbeat.
    index: Index,
}

impl<T, D> Default for Spares<T, D> {
    fn default() -> Self {
        let followers = BTreeMap::new();
        Spares { followers, round: None, quick_rounds: 0, quick_writes: 0, alarm: None }
    }
}

impl<T, D> Spares<T, D> {
    /// Records whether a follower is idle. A follower that forwards a call to us is not.
    pub(crate) fn on_follower(&mut self, id: ReplicaID, is_idle: bool) {
        if let Some(follower) = self.followers.get_mut(&id) {
            follower.is_idle = is_idle;
            follower.is_spare &= is_idle;
        } else if is_idle {
            let new =
                Follower { is_idle, is_spare: false, sent_at: None, held: None, held_bytes: 0 };
            self.followers.insert(id, new);
        }
    }

    /// Call this for each message that the core sends, so that we can time the appends. Returns
    /// whether the message has to go through [`hold`](Self::hold).
    pub(crate) fn on_outgoing<CoreT, CoreD>(
        &mut self, message: &Message<CoreT, CoreD>, now: Instant,
    ) -> bool {
        let Body::Append { prev, ref entries, sent_at, .. } = message.body else { return false };
        let index = if entries.is_empty() { 0 } else { prev.index + entries.len() };
        self.round.get_or_insert(Round { began_at: now, sent_at, index });
        self.followers.get(&message.to_id).is_some_and(|it| it.is_spare || it.held.is_some())
    }

    /// Merges `append`, whose entries take `bytes`, with what we hold for its follower. Returns the
    /// messages to send now, which are none if we can keep holding.
    pub(crate) fn hold(
        &mut self, mut append: Message<T, D>, bytes: usize, now: Instant,
    ) -> impl Iterator<Item = Message<T, D>> + use<T, D> {
        let follower = self.followers.get_mut(&append.to_id).expect("`on_outgoing` has found it");
        let has_entries =
            matches!(&append.body, Body::Append { entries, .. } if !entries.is_empty());
        let may_hold = follower.is_spare && (!has_entries || self.quick_writes >= STREAK.get());
        let unmerged = follower.held.take().and_then(|earlier| merge(earlier, &mut append));
        follower.held = Some(append);
        follower.held_bytes += bytes;
        let is_due = follower.is_due(INTERVAL, now) || follower.held_bytes >= BATCH_BYTES.get();
        let must_send = !may_hold || is_due || unmerged.is_some();
        if !must_send {
            Action::HoldsBack.observe();
        }
        unmerged.into_iter().chain(if must_send { follower.release(now) } else { None })
    }

    /// Returns the append that we hold for this follower. Send it before any message that bypasses
    /// [`hold`](Self::hold), to keep the two in order.
    pub(crate) fn release(&mut self, id: ReplicaID, now: Instant) -> Option<Message<T, D>> {
        self.followers.get_mut(&id)?.release(now)
    }

    /// Chooses the spares, and returns the held appends that are due. There are no spares if
    /// `may_hold` is false, or during a membership change or a leadership transfer.
    pub(crate) fn on_status(
        &mut self, status: &Status, may_hold: bool, now: Instant,
    ) -> Vec<Message<T, D>> {
        let Role::Leader { peers, transferee, .. } = &status.role else {
            take(self);
            return Vec::new();
        };
        let is_overdue = self.round.is_some_and(|round| now - round.began_at > QUICK);
        if is_overdue || !may_hold || status.is_changing || transferee.is_some() {
            self.quick_rounds = 0;
            self.quick_writes = 0;
            self.followers.values_mut().for_each(|follower| follower.is_spare = false);
            self.followers.retain(|id, _| peers.contains_key(id));
            self.round.take_if(|round| round.has_quorum(status, peers));
        } else if let Some(round) = self.round.take_if(|round| round.has_quorum(status, peers)) {
            self.quick_rounds = self.quick_rounds.saturating_add(1);
            self.quick_writes = self.quick_writes.saturating_add(usize::from(round.index > 0));
            if self.quick_rounds >= STREAK.get() {
                self.choose(round, status, peers);
            }
        }
        let due =
            self.followers.values_mut().filter(|it| !it.is_spare || it.is_due(MAX_DELAY, now));
        due.filter_map(|follower| follower.release(now)).collect()
    }

    /// Chooses the spares. Of the voters that have answered the append in `round`, as many as a
    /// quorum needs keep getting their appends at once. All other idle followers become spares. We
    /// count the voters that are not idle first, because they are never spares anyway.
    fn choose(&mut self, round: Round, status: &Status, peers: &BTreeMap<ReplicaID, Progress>) {
        let voters = &status.membership.voters;
        let counts = |id: &ReplicaID| {
            voters.contains(id) && peers.get(id).is_some_and(|peer| round.is_answered_by(peer))
        };
        let is_idle = |id: &ReplicaID| self.followers.get(id).is_some_and(|it| it.is_idle);
        let busy = peers.keys().filter(|id| !is_idle(id) && counts(id)).count();
        let mut needed = (voters.len() / 2).saturating_sub(busy);
        for (id, follower) in self.followers.iter_mut().filter(|(_, it)| it.is_idle) {
            let is_needed = needed > 0 && counts(id);
            needed -= usize::from(is_needed);
            follower.is_spare = !is_needed;
        }
    }

    /// Returns when [`on_status`](Self::on_status) has to run again to send a held append, or
    /// `None` if an earlier alarm is still pending.
    pub(crate) fn take_alarm(&mut self, now: Instant) -> Option<Instant> {
        if self.alarm.is_some_and(|alarm| now < alarm) {
            return None;
        }
        let holding = self.followers.values().filter(|follower| follower.held.is_some());
        self.alarm = holding.filter_map(|follower| Some(follower.sent_at? + MAX_DELAY)).min();
        self.alarm
    }
}

impl<T, D> Follower<T, D> {
    fn is_due(&self, interval: Duration, now: Instant) -> bool {
        self.sent_at.is_none_or(|sent_at| now - sent_at >= interval)
    }

    fn release(&mut self, now: Instant) -> Option<Message<T, D>> {
        let held = self.held.take()?;
        self.sent_at = Some(now);
        self.held_bytes = 0;
        Some(held)
    }
}

impl Round {
    fn is_answered_by(self, peer: &Progress) -> bool {
        peer.acked_at >= self.sent_at && peer.matched >= self.index
    }

    fn has_quorum(self, status: &Status, peers: &BTreeMap<ReplicaID, Progress>) -> bool {
        let voters = &status.membership.voters;
        // The only member that is missing from `peers` is the leader itself.
        let answered =
            voters.iter().filter(|id| peers.get(id).is_none_or(|it| self.is_answered_by(it)));
        answered.count() > voters.len() / 2
    }
}

/// Puts the entries of an `earlier` append in front of those of a `later` one. Returns `earlier` if
/// `later` does not continue it, because the leader has gone back to fill a gap.
fn merge<T, D>(mut earlier: Message<T, D>, later: &mut Message<T, D>) -> Option<Message<T, D>> {
    let Body::Append { prev: first, entries: held, .. } = &mut earlier.body else {
        return Some(earlier);
    };
    let Body::Append { prev, entries, .. } = &mut later.body else { return Some(earlier) };
    let term = held.last().map_or(first.term, |entry| entry.term);
    if *prev != (LogId { term, index: first.index + held.len() }) || earlier.term != later.term {
        return Some(earlier);
    }
    held.append(entries);
    *entries = take(held);
    *prev = *first;
    None
}

#[cfg(test)]
mod tests;
