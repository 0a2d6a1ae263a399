//! Compares what a replica sends, stores and decides with what has really happened.
//!
//! A leader that answers a read too early only harms a client if it has also just been deposed, and
//! few runs have both. So we don't wait for harm. We go by the committed log, by the messages that
//! have really arrived, and by the states that we have made diverge, and never by what the library
//! has concluded from those.
//!
//! `logs` only learns of new entries at the end of an iteration, so most checks wait until then.

use crate::checks::history::MISTAKES;
use crate::checks::logs::{self, Logs, Persisted, Raft};
use crate::checks::replicas::{self, machine_of};
use crate::faults::moments::{self, Moment};
use crate::os::scheduler;
use crate::os::scheduler::{MachineID, ProcessID, Time, check, count, is_alive, machine, now};
use crate::scenario::{GroupID, is_stormy, scenario};
use crate::workload::database::Database;
use crate::workload::ledger;
use little_raft::{Body, Index, LogId, Membership, ReplicaID, Snapshot, Term};
use little_raft_cluster::check::{CheckResult, Finding};
use little_raft_cluster::{SnapshotData, Transition};
use little_raft_codec::structure::mix_bytes;
use little_raft_system::simulator::{Action, Observation, RequestID};
use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

type Message = little_raft::Message<Transition, SnapshotData>;
type Update = little_raft::LogUpdate<Transition, SnapshotData>;

macro_rules! rules {
    ($($name:ident: $text:literal,)+) => {
        $(pub(crate) const $name: &str = concat!("rule: ", $text);)+

        /// What we check at the source. A [`Report`](crate::Report) counts how often each applied.
        pub const RULES: &[&str] = &[$($name),+];
    };
}

rules! {
    PACKET: "a replica only gets packets that its group has sent",
    APPEND: "a leader sends what its log has",
    ACKNOWLEDGED: "a replica only acknowledges entries that it has written",
    WRITTEN: "a replica has written its term, its vote and all that it commits",
    OLD_ENTRIES: "compacted entries are sent as they were committed",
    ANNOUNCED: "an announced snapshot is that of a committed entry",
    STORED: "a stored snapshot is that of a committed entry",
    INSTALLED: "an installed snapshot is that of a committed entry",
    CONTAINED: "a leader that can be outvoted sends its state to nobody",
    SAVED: "a snapshot file holds the state of its entry",
    TRUSTED: "a replica only saves or sends a state that it trusts",
    AFTER_START: "a replica sends no state from before its start",
    FINISHED: "a snapshot that was begun is stored or reported as failed",
    SNAPSHOT_COST: "a replica takes no more snapshots than its load calls for",
    LOG_COST: "a replica writes no more bytes than its log calls for",
    BACKLOG: "a replica takes no commands while too many wait to be applied",
    SNAPSHOT_CALL: "a snapshot call waits for a snapshot of all that was shown",
    READ_REQUEST: "a read has a new request",
    READ_INDEX: "a read index covers all that was committed",
    CONFIRMED: "a leader hears from a quorum before it acts on a request",
    PROMOTION: "a new voter has caught up",
    DIGEST: "a digest is that of the state at its entry",
    AGREEMENT: "an agreed digest was reported by a quorum",
    DISPUTE: "a dispute takes two digests that differ",
    FENCE: "a replica is only fenced for what has happened to it",
    DIVERGENCE: "a replica only counts as diverged if we have made it differ",
    RECOVERY: "recover ends at an entry that was stored",
    QUORUM_RECOVERY: "recover picks a log with all committed entries",
}

pub(crate) const COMPLETED_HANDOVERS: &str = "completed handovers";

/// Like `check!`, but also counts that the rule was reached.
macro_rules! demand {
    ($condition:expr, $rule:expr, $($detail:tt)+) => {{
        count($rule);
        check!($condition, $rule, $($detail)+);
    }};
}

pub(crate) use demand;

/// What the replicas of one group have done.
#[derive(Default)]
pub(crate) struct Evidence {
    group: GroupID,
    replicas: BTreeMap<ProcessID, Replica>,
    /// The hashes of all packets.
    packets: HashSet<u64>,
    /// Whether a snapshot has diverged, by its checksum and the hash of its ledger.
    snapshots: BTreeMap<(u32, u64), bool>,
    /// Where any log on a disk has ever ended.
    log_ends: BTreeSet<LogId>,
    /// The last entry that each store has applied, rather than skipped.
    applied: BTreeMap<MachineID, Index>,
    reads: BTreeSet<RequestID>,
    /// For each replica, when the newest of its read requests that were granted reached the leader.
    granted: BTreeMap<ReplicaID, Time>,
    /// The digests that were computed after each index.
    reports: BTreeMap<Index, Vec<(MachineID, u64)>>,
    /// The digests of healthy replicas, by the hash of their ledger.
    digests: BTreeMap<u64, u64>,
    /// The latest round in which a leader has found an agreement.
    agreed_round: Index,
    /// The end of the latest snapshot of any replica. Every log still has the entries after it.
    newest_snapshot: Index,
    /// Whether too few healthy voters are running to outvote the one that we have made diverge.
    pub(crate) may_spread: bool,
}

#[derive(Default)]
struct Replica {
    /// What it has done in its current iteration.
    unchecked: Vec<Deed>,
    snapshot: LogId,
    /// The snapshots that its core has got from a leader, with their checksums. The core may ignore
    /// one, and later store its own at the same entry.
    delivered: BTreeSet<(LogId, u32)>,
    /// Where its core's log ended at the latest update.
    last: LogId,
    /// What its disk has, and what it will have after the current write.
    written: Persisted,
    writing: Persisted,
    latest_append: Stamp,
    peers: BTreeMap<ReplicaID, Peer>,
    arrivals: BTreeMap<RequestID, Arrival>,
    /// That of the request for which it has last decided to change the members.
    change: Arrival,
}

enum Deed {
    Sent(Message),
    Wrote(Update),
    Confirmed(Arrival),
    Digested { round: Index, state: u64 },
}

/// The term and the timestamp of a leader's message, which the response repeats.
type Stamp = (Term, Duration);

/// What a peer's responses have shown.
#[derive(Default)]
struct Peer {
    answered: Stamp,
    stored: Index,
}

/// How things stood when a request first reached a replica.
#[derive(Clone, Copy, Default)]
struct Arrival {
    at: Time,
    committed: Index,
    latest_append: Stamp,
}

thread_local! {
    static EVIDENCE: RefCell<BTreeMap<GroupID, Evidence>> = RefCell::default();
}

pub(crate) fn with<R>(group: GroupID, use_it: impl FnOnce(&mut Evidence) -> R) -> R {
    let new = || Evidence { group, log_ends: [logs::ORIGIN].into(), ..Evidence::default() };
    EVIDENCE.with_borrow_mut(|all| use_it(all.entry(group).or_insert_with(new)))
}

pub(crate) fn observe(observation: Observation<'_>) {
    const TYPES: &str = "only a Handle starts replicas here";
    if let Observation::Acting(Action::WritesSnapshot { checksum }) = observation
        && let Some(ledger::Content { group, hash, is_rotten }) = ledger::last_serialized()
    {
        with(group, |evidence| evidence.snapshots.insert((checksum, hash), is_rotten));
    }
    if let Observation::Applied { index, store } | Observation::AppliedPartly { index, store } =
        observation
        && let Some(group) = group_of_store(store)
    {
        with(group, |evidence| {
            let highest = evidence.applied.entry(machine()).or_default();
            *highest = index.max(*highest);
        });
    }
    // All else happens on a replica's own thread.
    let Some(group) = group_of_thread() else { return };
    with(group, |evidence| match observation {
        Observation::Acting(Action::Packs(bytes)) => _ = evidence.packets.insert(mix_bytes(bytes)),
        _ if !is_part_of_history() => {}
        Observation::Acting(action) => evidence.on_action(action),
        Observation::Delivering(it) => evidence.own().on_delivery(it.downcast_ref().expect(TYPES)),
        Observation::Sending(it) => evidence.own().on_sending(it.downcast_ref().expect(TYPES)),
        Observation::Persisting(it) => evidence.on_persisting(it.downcast_ref().expect(TYPES)),
        Observation::Writing(it) => evidence.on_writing(it.downcast_ref().expect(TYPES)),
        Observation::Written => evidence.own().written = evidence.own().writing,
        _ => {}
    });
}

/// Whether the calling thread belongs to a live process on one of the run's own machines.
pub(crate) fn is_part_of_history() -> bool {
    is_alive() && scenario().machines().contains(&machine())
}

pub(crate) fn group_of_store(store: &dyn Any) -> Option<GroupID> {
    store.downcast_ref().map(|it: &Database| it.group).or(ledger::group_of(store))
}

/// The group of the replica whose own thread is calling. That thread's name ends with the group's.
pub(crate) fn group_of_thread() -> Option<GroupID> {
    let name = scheduler::thread_name();
    let (_, number) = name.rsplit_once('g')?;
    number.parse().ok()
}

fn ids_in(update: &Update) -> impl Iterator<Item = LogId> {
    (update.first..).zip(&update.entries).map(|(index, entry)| LogId { term: entry.term, index })
}

/// Where a log that ends at `last` is going to end after this update.
fn end_after(update: &Update, last: LogId) -> LogId {
    let kept = if update.first == update.base.index + 1 { update.base } else { last };
    ids_in(update).last().unwrap_or(kept)
}

impl Replica {
    fn on_delivery(&mut self, message: &Message) {
        if let Body::InstallSnapshot { snapshot, .. } = &message.body {
            self.delivered.insert((snapshot.last(), snapshot.data.checksum));
        }
        if let Body::AppendResponse { last, commit, sent_at, .. } = message.body {
            let peer = self.peers.entry(message.from_id).or_default();
            peer.answered = peer.answered.max((message.term, sent_at));
            peer.stored = peer.stored.max(last.index).max(commit);
        }
    }

    fn on_sending(&mut self, message: &Message) {
        if matches!(message.body, Body::TimeoutNow) {
            count(COMPLETED_HANDOVERS);
        }
        if let Body::AppendResponse { last, .. } = message.body {
            // A later message of the same iteration may have replaced an entry of an earlier term.
            let is_replaced = last > self.last && last.term < self.written.term;
            let is_true = last <= self.written.last || is_replaced;
            demand!(is_true, ACKNOWLEDGED, "it sends {message:?} with {}", self.written);
        }
        if let Body::Append { sent_at, .. } | Body::InstallSnapshot { sent_at, .. } = message.body {
            self.latest_append = self.latest_append.max((message.term, sent_at));
            self.unchecked.push(Deed::Sent(message.clone()));
        }
    }
}

impl Evidence {
    fn own(&mut self) -> &mut Replica {
        self.replicas.entry(scheduler::process()).or_default()
    }

    pub(crate) fn on_loaded(&mut self, raft: &Raft) {
        // A caller may yet collect an answer from the previous start in this process.
        let snapshot = self.own().snapshot.max(raft.log.snapshot_last());
        let written = Persisted::of(raft);
        *self.own() = Replica { snapshot, last: written.last, written, ..Replica::default() };
    }

    /// Returns what the disk has to show after a power cut from now on. The core cannot tell us,
    /// because the library writes its entries in the background.
    pub(crate) fn check_written(&mut self, raft: &Raft) -> Persisted {
        let written = self.own().written;
        let has_vote = (written.term, written.voted_for) == (raft.term, raft.voted_for);
        let has_commit = raft.log.contains(written.last) && raft.commit <= written.last.index;
        demand!(has_vote && has_commit, WRITTEN, "it commits {} with {written}", raft.commit);
        if written.last != raft.log.last() {
            count("iterations during a write");
            if is_stormy() && !scenario().faults.is_empty() {
                count("iterations during a write beside faults");
            }
        }
        Persisted { last: written.last, ..Persisted::of(raft) }
    }

    fn on_persisting(&mut self, update: &Update) {
        self.own().last = end_after(update, self.own().last);
        self.own().unchecked.push(Deed::Wrote(update.clone()));
    }

    fn on_writing(&mut self, update: &Update) {
        let Update { term, voted_for, .. } = *update;
        let last = end_after(update, self.own().written.last);
        self.log_ends.insert(update.base);
        self.log_ends.extend(ids_in(update));
        for (id, entry) in ids_in(update).zip(&update.entries) {
            if let Some(membership) = entry.membership.clone() {
                logs::with(self.group, |logs| logs.written_memberships.insert(id, membership));
            }
        }
        self.own().writing = Persisted { term, voted_for, last, ..Persisted::default() };
        if let Some(snapshot) = &update.snapshot {
            let previous = self.own().snapshot;
            self.own().snapshot = previous.max(snapshot.last());
            if snapshot.last() == update.base && previous.index > 0 {
                moments::report(Moment::SnapshotReplacesLog, self.group);
            }
        }
    }

    fn on_action(&mut self, action: Action<'_>) {
        match action {
            Action::Unpacks(bytes) => {
                let was_sent = self.packets.contains(&mix_bytes(bytes));
                demand!(was_sent, PACKET, "g{} gets {} strange bytes", self.group, bytes.len());
            }
            Action::ReceivesRequest(request) => _ = self.arrival(request),
            Action::GrantsRead { request, index } => {
                let arrival @ Arrival { at, committed, .. } = self.arrival(request);
                check!(self.reads.insert(request), READ_REQUEST, "{request:?} is used twice");
                demand!(index >= committed, READ_INDEX, "it is {index} rather than {committed}");
                let newest = self.granted.entry(request.from).or_default();
                *newest = at.max(*newest);
                self.own().unchecked.push(Deed::Confirmed(arrival));
            }
            Action::AcceptsChange(request) => {
                let arrival = self.arrival(request);
                self.own().unchecked.push(Deed::Confirmed(arrival));
            }
            Action::ChangesMembers(request) => self.own().change = self.arrival(request),
            Action::Digests { round, state } => {
                self.reports.entry(round).or_default().push((machine(), state));
                if !replicas::dir(self.group, machine()).is_rotten {
                    self.own().unchecked.push(Deed::Digested { round, state });
                }
            }
            _ => {}
        }
    }

    /// If the request is new, it arrives now.
    fn arrival(&mut self, request: RequestID) -> Arrival {
        let committed = logs::with(self.group, |logs| logs.last_committed().index);
        let new = Arrival { at: now(), committed, latest_append: self.own().latest_append };
        *self.own().arrivals.entry(request).or_insert(new)
    }

    /// Call this after each iteration, once `logs` has seen it.
    pub(crate) fn check_iteration(&mut self, raft: &Raft, earlier_commit: Index) {
        for deed in std::mem::take(&mut self.own().unchecked) {
            logs::with(self.group, |logs| match deed {
                Deed::Sent(message) => self.check_message(logs, raft, &message),
                Deed::Wrote(update) => self.check_update(logs, raft, &update),
                Deed::Confirmed(Arrival { at, latest_append, .. }) => {
                    let peers = &self.own().peers;
                    let has_answered = |id| {
                        id == raft.id
                            || peers.get(&id).is_some_and(|it| it.answered > latest_append)
                    };
                    let is_confirmed =
                        logs.is_quorum(earlier_commit, raft.log.last(), has_answered);
                    demand!(is_confirmed, CONFIRMED, "none has answered a message since {at:?}");
                }
                Deed::Digested { round, state } => {
                    let entry = logs.committed_at(round).unwrap_or_default();
                    let hash = logs.state_after(entry).unwrap_or_default().hash;
                    let expected = *self.digests.entry(hash).or_insert(state);
                    let is_right = logs.is_committed(entry) && state == expected;
                    demand!(is_right, DIGEST, "it is {state} at {entry:?}, and was {expected}");
                }
            });
        }
    }

    fn check_message(&self, logs: &Logs, raft: &Raft, message: &Message) {
        let leads = logs.leaders.get(&message.term).is_some_and(|it| it.id == message.from_id);
        check!(leads, APPEND, "it does not lead, but sends {message:?}");
        match &message.body {
            Body::Append { prev, entries, commit, .. } => {
                let is_old = prev.index + entries.len() <= raft.log.base.index;
                let rule = if is_old && !entries.is_empty() { OLD_ENTRIES } else { APPEND };
                let last = entries.iter().try_fold(*prev, |id, entry| logs.follow(id, entry));
                let has_it = last.is_some_and(|id| raft.log.contains(id) || logs.is_committed(id));
                demand!(has_it && *commit <= raft.commit, rule, "it sends {message:?}");
            }
            Body::InstallSnapshot { snapshot, membership, .. } => {
                check_base(logs, snapshot.last(), membership, ANNOUNCED);
                let is_rotten = self.check_content(logs, snapshot, ANNOUNCED);
                demand!(!is_rotten || self.may_spread, CONTAINED, "it announces {snapshot:?}");
            }
            _ => {}
        }
    }

    /// Returns whether it is a state that we have made diverge.
    fn check_content(
        &self, logs: &Logs, snapshot: &Snapshot<SnapshotData>, rule: &'static str,
    ) -> bool {
        let state = logs.state_after(snapshot.last()).unwrap_or_default();
        let found = self.snapshots.get(&(snapshot.data.checksum, state.hash));
        let is_checkpoint = rule == STORED && snapshot.data.is_checkpoint();
        let is_right = logs.is_committed(snapshot.last()) && (found.is_some() || is_checkpoint);
        demand!(is_right, rule, "{snapshot:?} is not a committed {state:?}");
        found == Some(&true)
    }

    fn check_update(&mut self, logs: &Logs, raft: &Raft, update: &Update) {
        if let Some(snapshot) = &update.snapshot {
            self.newest_snapshot = self.newest_snapshot.max(snapshot.last().index);
            let is_installed = snapshot.last() == update.base
                && self.own().delivered.contains(&(update.base, snapshot.data.checksum));
            let rule = if is_installed { INSTALLED } else { STORED };
            check_base(logs, update.base, &update.membership, rule);
            if self.check_content(logs, snapshot, rule) {
                replicas::with(self.group, |replicas| replicas.dir(machine()).is_rotten = true);
            }
        }
        // Followers only copy what their leader has decided.
        if raft.leader != Some(raft.id) {
            return;
        }
        for (index, entry) in (update.first..).zip(&update.entries) {
            if let Some(joint) = entry.membership.as_ref().filter(|it| !it.outgoing.is_empty()) {
                self.check_promotions(joint);
            }
            for transition in entry.transitions.iter() {
                if let Transition::VerifyHash(result) = transition {
                    self.check_result(logs, LogId { term: entry.term, index }, result);
                }
            }
        }
    }

    fn check_promotions(&mut self, joint: &Membership) {
        // A new leader repeats the membership that it finds, without anybody asking for that.
        let wanted = std::mem::take(&mut self.own().change).committed;
        for id in joint.voters.difference(&joint.outgoing) {
            let stored = self.own().peers.get(id).map_or(0, |peer| peer.stored);
            demand!(stored >= wanted, PROMOTION, "{id} has {stored} of {wanted} entries");
            let applied =
                machine_of(self.group, *id).map(|it| self.applied.get(&it).copied().unwrap_or(0));
            let is_ready = applied.is_none_or(|applied| applied >= wanted);
            check!(is_ready, PROMOTION, "{id} has applied {applied:?} of {wanted} entries");
        }
    }

    fn check_result(&mut self, logs: &Logs, id: LogId, result: &CheckResult) {
        let reports = &*self.reports.entry(result.round).or_default();
        let differ = reports.iter().any(|(_, one)| reports.iter().any(|(_, other)| one != other));
        if result.finding == Finding::Disputed {
            demand!(differ, DISPUTE, "nobody has differed in {result:?}");
        }
        if let Finding::Agreed(digest) = result.finding {
            self.agreed_round = self.agreed_round.max(result.round);
            let agrees =
                |id| machine_of(self.group, id).is_some_and(|it| reports.contains(&(it, digest)));
            demand!(
                logs.is_quorum(result.round, id, agrees),
                AGREEMENT,
                "{digest:?} of {reports:?}"
            );
        }
    }

    /// A read that began at this time has succeeded at a replica.
    pub(crate) fn check_read(&self, id: ReplicaID, began_at: Time) {
        // A replica that returns may still have reads that were granted under its previous ID.
        let dir = replicas::dir(self.group, machine());
        let is_local = |it: &&ReplicaID| machine_of(self.group, **it) == Some(machine());
        let ids = dir.former_ids.iter().filter(is_local).chain(&dir.id).chain([&id]);
        let newest = ids.filter_map(|id| self.granted.get(id)).max();
        demand!(newest >= Some(&began_at), READ_REQUEST, "{newest:?} is before {began_at:?}");
    }

    /// A call for a snapshot has succeeded, before which the replica had shown this many commands.
    pub(crate) fn check_snapshot_call(&mut self, shown: usize) {
        if let Some(state) = logs::with(self.group, |logs| logs.state_after(self.own().snapshot)) {
            demand!(state.count >= shown, SNAPSHOT_CALL, "{state:?} lacks some of {shown}");
        }
    }

    pub(crate) fn have_digests_differed(&self) -> bool {
        let mut pairs = self.reports.values().flat_map(|reports| reports.array_windows());
        pairs.any(|[(_, one), (_, other)]| one != other)
    }

    /// Whether digests have differed with no quorum to settle it, or a quorum may have been wrong.
    pub(crate) fn may_be_in_doubt(&self) -> bool {
        let is_settled =
            |round| logs::with(self.group, |logs| logs.agreed_digest(round, Index::MAX).is_some());
        let has_open_difference = self.reports.iter().any(|(round, reports)| {
            let digests = BTreeSet::from_iter(reports.iter().map(|(_, digest)| digest));
            digests.len() > 1 && !is_settled(*round)
        });
        self.may_spread || has_open_difference
    }

    /// `recover` has picked a state by itself, with a log that ends at `last`.
    pub(crate) fn check_undisputed(&self, last: LogId) {
        let dispute = logs::with(self.group, |logs| logs.last_dispute(self.newest_snapshot, last));
        let is_settled = dispute.is_none_or(|round| round < self.agreed_round);
        check!(is_settled, MISTAKES, "we recover a state after the dispute of round {dispute:?}");
    }

    pub(crate) fn check_recovered(&self, last: LogId) {
        demand!(self.log_ends.contains(&last), RECOVERY, "no log has had {last:?}");
    }
}

/// Checks the entry and the membership with which a log begins.
fn check_base(logs: &Logs, base: LogId, membership: &Membership, rule: &'static str) {
    let expected = logs.membership_at(base);
    let is_right = logs.is_committed(base) && expected == Some(membership);
    check!(is_right, rule, "{base:?} comes with {membership:?}, and had {expected:?}");
}
