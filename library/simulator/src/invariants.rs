//! The invariants of Raft. The simulator, the model checker, the lab and the test scripts all check
//! this one set.
//!
//! Whoever drives a cluster of [`Raft`]s reports to [`Invariants`] what each replica persists,
//! sends and applies. The checks keep their own history, and share no logic with the code under
//! test. The constants of this module name the invariants. The first five are those of Figure 3 of
//! the Raft paper.

use crate::driving::Ready;
use crate::durable::{Digest, Durable, Map, Summary, digest_of};
use crate::violation::violation;
use little_raft::raft::{Log, Raft};
use little_raft::{
    Body, Entry, Index, LogId, LogUpdate, Membership, Message, ReplicaID, Request, Role, Term,
};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::sync::Arc;

pub use crate::violation::{
    COMMIT_RULE, DURABILITY, ELECTION_SAFETY, INDEX_ORDER, JOINT_CONSENSUS, LATEST_CONFIGURATION,
    LEADER_APPEND_ONLY, LEADER_COMPLETENESS, LOG_MATCHING, MATCH_INDEX, NO_STALE_READS,
    ONE_VOTE_PER_TERM, PROPOSAL_OUTCOMES, STATE_MACHINE_SAFETY, Violation, WRITE_AHEAD,
};

/// An entry that was sent or persisted, committed or not.
#[derive(Clone, Debug)]
struct Known {
    summary: Summary,
    previous_term: Term,
    transitions: Arc<[Digest]>,
    /// The configuration in force after this entry, and the entry that introduced it.
    membership: Arc<Membership>,
    configured_by: LogId,
}

/// A committed entry.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Its term and index.
    pub id: LogId,
    /// A hash of its content, or 0 if only a snapshot of it was seen.
    pub digest: u64,
    /// The term in which it was committed.
    pub leader_term: Term,
    /// The configuration in force after it.
    pub membership: Arc<Membership>,
    configured_by: LogId,
    /// A digest of the state after this entry, once a replica has applied it.
    state: Option<u64>,
}

/// A membership change that a leader has accepted.
#[derive(Clone, Debug, PartialEq)]
struct RequestedChange {
    term: Term,
    voters: BTreeSet<ReplicaID>,
    learners: BTreeSet<ReplicaID>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ballot {
    term: Term,
    voter: ReplicaID,
    candidate: ReplicaID,
}

/// The outcome of a proposed transition.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    Pending,
    Committed(Index),
    Rejected,
}

/// The volatile state of a replica at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    pub(crate) term: Term,
    pub(crate) leader: Option<ReplicaID>,
    pub(crate) leads: bool,
    pub(crate) last: LogId,
    pub(crate) commit: Index,
    pub(crate) applied: Index,
    pub(crate) membership: Arc<Membership>,
    /// At a leader, the match index of each peer.
    matched: Vec<(ReplicaID, Index)>,
}

impl Observed {
    pub(crate) fn of<T: Clone, D>(raft: &Raft<T, D>) -> Observed {
        let mut matched = Vec::new();
        if let Role::Leader { peers, .. } = &raft.role {
            for (id, peer) in peers {
                matched.push((*id, peer.matched));
            }
        }
        Observed {
            term: raft.term,
            leader: raft.leader,
            leads: matches!(raft.role, Role::Leader { .. }),
            last: raft.log.last(),
            commit: raft.commit,
            applied: raft.applied,
            membership: raft.log.membership().clone(),
            matched,
        }
    }
}

/// What is known about one replica.
#[derive(Clone, Debug, Default)]
struct Replica {
    disk: Durable,
    observed: Observed,
    /// The last index that its state machine contains.
    applied: Index,
    /// The replica's role when it last sent vote requests: `Some(true)` for a pre-candidate,
    /// `Some(false)` for a candidate, and `None` if it had already given up.
    pre_vote: Option<bool>,
    has_lost_data: bool,
    /// The disks that this replica has lost. A leader may still count the entries on them as
    /// acknowledged.
    lost_disks: Vec<Durable>,
    /// Whether the replica was recovering at its latest start. It persists the term 0 until it has
    /// recovered.
    has_started_empty: bool,
}

/// The history of one cluster, against which each event is checked.
///
/// Report the events of a replica in the order in which they happen:
///
/// | event | method |
/// | --- | --- |
/// | [`Raft::load`] has returned | [`starts`](Self::starts) |
/// | [`Raft::step`], [`Raft::hint`], [`Raft::request`] or [`Raft::persisted`] has returned | [`observe`](Self::observe) |
/// | a request was accepted | [`requested`](Self::requested) |
/// | [`ready`](crate::ready) has returned | [`ready`](Self::ready) |
/// | a message leaves | [`sends`](Self::sends) |
/// | an update is durable | [`persists`](Self::persists) |
/// | a snapshot was loaded into the state machine | [`restores`](Self::restores) |
/// | an entry is about to be applied, and has been applied | [`applies`](Self::applies), [`applied`](Self::applied) |
/// | a read is answered | [`reads`](Self::reads) |
/// | an iteration of the loop ends | [`ends_iteration`](Self::ends_iteration) |
///
/// A method that returns a `Result` fails with the first violation that it finds. After that, the
/// history is unreliable.
#[derive(Clone, Debug)]
pub struct Invariants {
    replicas: Vec<Replica>,
    /// The log begins after this entry.
    base: LogId,
    leaders: BTreeMap<Term, ReplicaID>,
    /// Every vote that has been durable, by term and voter.
    votes: BTreeMap<(Term, ReplicaID), ReplicaID>,
    /// The votes that are on no disk, because the voter lost its disk or was still recovering.
    forgotten_votes: BTreeSet<Ballot>,
    known: BTreeMap<LogId, Known>,
    /// The committed entries, and the base. Only a forged snapshot leaves a gap.
    committed: BTreeMap<Index, Committed>,
    /// The last entry that was committed in each term.
    last_committed_in: BTreeMap<Term, LogId>,
    outcomes: Map<Digest, Outcome>,
    requested_changes: Vec<RequestedChange>,
    /// See [`tamper`](Self::tamper).
    is_tampered: bool,
}

/// The history.
impl Invariants {
    /// The history of a new cluster, whose log begins after `base` with this membership. All ids
    /// are less than `replicas`.
    pub fn new(replicas: usize, membership: Membership, base: LogId) -> Invariants {
        let beginning = Committed {
            id: base,
            digest: 0,
            leader_term: 0,
            membership: Arc::new(membership),
            configured_by: base,
            state: None,
        };
        Invariants {
            replicas: vec![Replica::default(); replicas],
            base,
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            forgotten_votes: BTreeSet::new(),
            known: BTreeMap::new(),
            committed: BTreeMap::from([(base.index, beginning)]),
            last_committed_in: BTreeMap::from([(0, base)]),
            outcomes: Map::default(),
            requested_changes: Vec::new(),
            is_tampered: false,
        }
    }

    /// The leader of each term that has had one.
    pub fn leaders(&self) -> &BTreeMap<Term, ReplicaID> {
        &self.leaders
    }

    /// The committed entries, in order.
    pub fn committed(&self) -> impl Iterator<Item = &Committed> {
        self.committed.values().skip(1)
    }

    /// The highest commit index that any replica has reached.
    pub fn commit(&self) -> Index {
        self.last_committed().id.index
    }

    /// The last committed entry, or the base of the log if there is none.
    pub fn last_committed(&self) -> &Committed {
        self.committed.values().next_back().expect("the base is never removed")
    }

    fn commit_id(&self, index: Index) -> Option<LogId> {
        self.committed.get(&index).map(|committed| committed.id)
    }

    /// The configuration in force after a committed index.
    pub(crate) fn membership_at(&self, index: Index) -> Option<&Arc<Membership>> {
        self.committed.get(&index).map(|committed| &committed.membership)
    }

    /// Whether a committed entry changes the configuration.
    pub(crate) fn is_configuration(&self, index: Index) -> bool {
        self.committed.get(&index).is_some_and(|committed| committed.configured_by == committed.id)
    }

    /// What a replica has persisted.
    pub(crate) fn disk(&self, id: ReplicaID) -> &Durable {
        &self.replicas[id].disk
    }

    /// The last entry that a replica's state machine contains.
    pub(crate) fn applied_index(&self, id: ReplicaID) -> Index {
        self.replicas[id].applied
    }

    /// Whether a replica has ever lost its disk.
    pub(crate) fn has_lost_data(&self, id: ReplicaID) -> bool {
        self.replicas[id].has_lost_data
    }

    /// Whether an entry is on a replica's disk, or was on one that it has lost.
    fn is_durable_on(&self, id: ReplicaID, entry: LogId) -> bool {
        let Some(Replica { disk, lost_disks, .. }) = self.replicas.get(id) else { return false };
        disk.has(entry) || lost_disks.iter().any(|disk| disk.has(entry))
    }
}

/// The volatile state of replicas.
impl Invariants {
    /// Records that a replica started from its persisted state.
    pub fn starts<T: Clone, D: Clone>(&mut self, raft: &Raft<T, D>) {
        let replica = &mut self.replicas[raft.id];
        replica.observed = Observed::of(raft);
        replica.applied = raft.applied;
        replica.has_started_empty = raft.is_recovering();
    }

    /// Records that a replica has lost its disk, and will recover. Unlike [`wipes`](Self::wipes),
    /// this turns off no checks.
    pub fn loses_disk(&mut self, id: ReplicaID) {
        let Replica { disk, mut lost_disks, .. } = std::mem::take(&mut self.replicas[id]);
        lost_disks.push(disk);
        self.replicas[id] = Replica { has_lost_data: true, lost_disks, ..Replica::default() };
        for ((term, voter), candidate) in self.votes.extract_if(.., |(_, voter), _| *voter == id) {
            self.forgotten_votes.insert(Ballot { term, voter, candidate });
        }
    }

    /// Records that a leader accepted `request` in `term`.
    pub fn requested(&mut self, term: Term, request: &Request) {
        if let Request::ChangeMembers { voters, learners } = request.clone() {
            self.requested_changes.push(RequestedChange { term, voters, learners });
        }
    }

    /// Checks what a replica wants to send and persist.
    pub fn ready<T: Clone + Hash, D>(
        &mut self, raft: &Raft<T, D>, ready: &Ready<T, D>,
    ) -> Result<(), Violation> {
        let mut messages = ready.before_persist.iter().chain(&ready.after_persist);
        if messages.any(|message| matches!(message.body, Body::RequestVote { .. })) {
            self.replicas[raft.id].pre_vote = match raft.role {
                Role::Candidate { pre_vote, .. } => Some(pre_vote),
                _ => None,
            };
        }
        self.observe(raft)
    }

    /// Checks a replica whose volatile state may have changed.
    pub fn observe<T: Clone + Hash, D>(&mut self, raft: &Raft<T, D>) -> Result<(), Violation> {
        let id = raft.id;
        let before = std::mem::replace(&mut self.replicas[id].observed, Observed::of(raft));
        let now = &self.replicas[id].observed;
        if now.term < before.term || now.commit < before.commit || now.applied < before.applied {
            return violation(INDEX_ORDER, format!("{id}: {before:?} is followed by {now:?}"));
        }
        let is_same_term = now.term == before.term;
        let knows_both = before.leader.is_some() && now.leader.is_some();
        if is_same_term && knows_both && before.leader != now.leader {
            return violation(ELECTION_SAFETY, format!("{id}: {before:?}, then {now:?}"));
        }
        let has_led = before.leads && is_same_term;
        let leads = now.leads;
        if leads && !has_led {
            self.check_election(raft)?;
        }
        if has_led && !raft.log.contains_or_compacted(before.last) {
            let detail = format!("{id} leads term {}, and removes {:?}", raft.term, before.last);
            return violation(LEADER_APPEND_ONLY, detail);
        }
        if leads {
            self.check_peers(raft, &before)?;
        }
        let advances = raft.commit > self.commit();
        if advances && (leads || has_led) {
            self.check_commit_rule(raft, &before.membership)?;
        } else if advances && !self.is_tampered {
            let detail = format!("{id} commits {} before any leader", raft.commit);
            return violation(COMMIT_RULE, detail);
        }
        self.record_commits(raft, before.commit)?;
        if advances {
            self.check_durability()?;
        }
        if leads || advances {
            self.check_leader_completeness()?;
        }
        Ok(())
    }

    /// Checks a replica at the end of an iteration, when its update is durable.
    pub fn ends_iteration<T: Clone + Hash, D>(
        &mut self, raft: &Raft<T, D>,
    ) -> Result<(), Violation> {
        self.observe(raft)?;
        let id = raft.id;
        let Replica { disk, observed, applied, .. } = &self.replicas[id];
        if ![observed.applied, observed.commit, observed.last.index].is_sorted() {
            return violation(INDEX_ORDER, format!("{id}: {observed:?}"));
        }
        if raft.applied != *applied {
            let detail = format!("{id} has applied {applied}, but counts {}", raft.applied);
            return violation(STATE_MACHINE_SAFETY, detail);
        }
        let last_applied = self.commit_id(raft.applied);
        if last_applied.is_some_and(|last| !disk.has(last)) {
            let detail = format!("{id} has applied {last_applied:?}, but not persisted it");
            return violation(WRITE_AHEAD, detail);
        }
        let is_durable = observed.last == disk.last() || raft.log.durable == observed.last.index;
        let used = &observed.membership;
        let persisted = disk.memberships().next_back();
        if is_durable && persisted.is_some_and(|persisted| persisted != used) {
            let detail = format!("{id} uses {used:?}, but has persisted {persisted:?}");
            return violation(LATEST_CONFIGURATION, detail);
        }
        Ok(())
    }

    fn record_leader(&mut self, id: ReplicaID, term: Term) -> Result<(), Violation> {
        let leader = *self.leaders.entry(term).or_insert(id);
        if leader != id {
            return violation(ELECTION_SAFETY, format!("{leader} and {id} both lead term {term}"));
        }
        Ok(())
    }

    /// Checks a replica that has just become the leader.
    fn check_election<T: Clone, D>(&mut self, raft: &Raft<T, D>) -> Result<(), Violation> {
        let id = raft.id;
        let term = raft.term;
        self.record_leader(id, term)?;
        // After a crash, a term that is not durable could be led again.
        if self.disk(id).term != term {
            return violation(ELECTION_SAFETY, format!("{id} leads term {term} before its fsync"));
        }
        let has_voted = |voter| {
            self.votes.get(&(term, voter)) == Some(&id)
                || self.forgotten_votes.contains(&Ballot { term, voter, candidate: id })
        };
        if !has_quorum(raft.log.membership(), has_voted) {
            let detail = format!("{id} leads term {term} without a quorum of votes");
            return violation(ELECTION_SAFETY, detail);
        }
        Ok(())
    }

    /// Checks all leaders: a deposed one may still commit entries after its successor was elected.
    fn check_leader_completeness(&self) -> Result<(), Violation> {
        for (id, Replica { disk, observed, .. }) in self.replicas.iter().enumerate() {
            let term = observed.term;
            if observed.leads
                && let Some((_, last)) = self.last_committed_in.range(..term).next_back()
                // `base` need not be on the disk yet, because the first leader only persists the
                // initial state together with its first entry.
                && (!(disk.has(*last) || *last == self.base) || observed.last < *last)
            {
                let detail =
                    format!("{id} leads term {term}, but lacks the committed entry {last:?}");
                return violation(LEADER_COMPLETENESS, detail);
            }
        }
        Ok(())
    }

    /// Checks a leader's match indices against the disks of its peers.
    fn check_peers<T: Clone, D>(
        &self, raft: &Raft<T, D>, before: &Observed,
    ) -> Result<(), Violation> {
        let id = raft.id;
        let now = &self.replicas[id].observed;
        // After a membership change, the leader may start over with a replica that had left.
        let is_same_view = before.leads
            && before.term == now.term
            && Arc::ptr_eq(&before.membership, &now.membership);
        for (peer, matched) in &now.matched {
            let Some(Replica { disk, has_lost_data: false, .. }) = self.replicas.get(*peer) else {
                continue;
            };
            // The leader of a later term may have replaced the peer's entries.
            let last = raft.log.id(*matched);
            if disk.term.max(disk.last().term) <= now.term
                && last.is_some_and(|last| !disk.has(last))
            {
                let end = disk.last();
                let detail = format!("{id} counts {last:?} for {peer}, whose log ends at {end:?}");
                return violation(MATCH_INDEX, detail);
            }
            let earlier = before.matched.iter().find(|(other, _)| other == peer);
            if is_same_view && earlier.is_some_and(|(_, earlier)| earlier > matched) {
                let detail = format!("{id} counts fewer entries for {peer} than before");
                return violation(MATCH_INDEX, detail);
            }
        }
        Ok(())
    }
}

/// Commits.
impl Invariants {
    /// Checks a leader's new commit index. The leader may have changed its configuration since
    /// then, so a quorum of the `earlier` configuration counts too.
    fn check_commit_rule<T: Clone, D>(
        &self, raft: &Raft<T, D>, earlier: &Membership,
    ) -> Result<(), Violation> {
        let term = raft.term;
        let commit = raft.commit;
        let Some(last) = raft.log.id(commit) else {
            let detail = format!("the leader of term {term} commits {commit}, which it lacks");
            return violation(COMMIT_RULE, detail);
        };
        if last.term != term {
            return violation(COMMIT_RULE, format!("the leader of term {term} commits {last:?}"));
        }
        let memberships = [earlier, raft.log.membership()];
        let is_durable = |voter| self.is_durable_on(voter, last);
        if !memberships.iter().any(|membership| has_quorum(membership, is_durable)) {
            let detail = format!("{last:?} is not durable on a quorum of {memberships:?}");
            return violation(COMMIT_RULE, detail);
        }
        Ok(())
    }

    /// For a leader that we cannot observe in the middle of an iteration: records what the commit
    /// rule allows it to have committed by now, up to `commit`. If it has committed more, a later
    /// check fails.
    pub fn infer_commits(&mut self, id: ReplicaID, commit: Index) -> Result<(), Violation> {
        let Replica { disk, observed, .. } = &self.replicas[id];
        let Some(membership) = disk.memberships().next_back() else { return Ok(()) };
        let term = observed.term;
        let may_commit = |index: &Index| {
            let is_durable = |voter| self.is_durable_on(voter, LogId { term, index: *index });
            disk.term_at(*index) == Some(term) && has_quorum(membership, is_durable)
        };
        let first = self.commit() + 1;
        let last = (first..=commit).rfind(may_commit);
        let Some(last) = last.filter(|_| observed.leads) else { return Ok(()) };
        for index in first..=last {
            let entry_term = self.disk(id).term_at(index).unwrap_or_default();
            self.commit_entry(LogId { term: entry_term, index }, term)?;
        }
        self.check_durability()?;
        self.check_leader_completeness()
    }

    /// Compares a replica's committed entries from `first` on with the history, and adds new ones.
    fn record_commits<T: Clone + Hash, D>(
        &mut self, raft: &Raft<T, D>, first: Index,
    ) -> Result<(), Violation> {
        let first = first.max(raft.log.base.index).max(self.base.index);
        for index in first..=raft.commit {
            let Some(id) = raft.log.id(index) else {
                let detail = format!("{} commits {index}, which it lacks", raft.id);
                return violation(INDEX_ORDER, detail);
            };
            match self.commit_id(index) {
                None => self.commit_from_log(&raft.log, id, raft.term)?,
                Some(committed) if committed == id => {}
                Some(committed) => {
                    let detail = format!("{} commits {id:?} instead of {committed:?}", raft.id);
                    return violation(STATE_MACHINE_SAFETY, detail);
                }
            }
        }
        Ok(())
    }

    fn commit_from_log<T: Clone + Hash, D>(
        &mut self, log: &Log<T, D>, id: LogId, leader_term: Term,
    ) -> Result<(), Violation> {
        if !self.is_tampered {
            return self.commit_entry(id, leader_term);
        }
        // The entry may come from a forged message, and not be durable yet.
        if let Some(entry) = log.entry(id.index)
            && let Some(prev) = log.id(id.index - 1)
        {
            self.record_entry(prev, entry)?;
            return self.commit_entry(id, leader_term);
        }
        // A forged snapshot ends here.
        let membership = log.membership_at(id.index).clone();
        let configured_by = id;
        self.insert(Committed {
            id,
            digest: 0,
            leader_term,
            membership,
            configured_by,
            state: None,
        });
        Ok(())
    }

    fn commit_entry(&mut self, id: LogId, leader_term: Term) -> Result<(), Violation> {
        let Some(known) = self.known.get(&id).cloned() else {
            return violation(COMMIT_RULE, format!("{id:?} was never sent or persisted"));
        };
        for transition in known.transitions.iter() {
            let Some(outcome) = self.outcomes.get_mut(transition) else { continue };
            if !matches!(outcome, Outcome::Pending) {
                let detail = format!("{id:?} commits a transition that is already {outcome:?}");
                return violation(PROPOSAL_OUTCOMES, detail);
            }
            *outcome = Outcome::Committed(id.index);
        }
        let Known { summary: Summary { digest, .. }, membership, configured_by, .. } = known;
        self.insert(Committed { id, digest, leader_term, membership, configured_by, state: None });
        Ok(())
    }

    fn insert(&mut self, committed: Committed) {
        if committed.id.index > self.commit() {
            // This entry implies all before it, whenever those were committed.
            self.last_committed_in.split_off(&committed.leader_term);
            self.last_committed_in.insert(committed.leader_term, committed.id);
        }
        self.committed.insert(committed.id.index, committed);
    }

    /// Checks that the committed entries are durable on a quorum. The outgoing voters of a joint
    /// configuration only need the entries up to the joint configuration itself, because the next
    /// configuration drops those voters, and a leader uses a configuration before it is committed.
    fn check_durability(&self) -> Result<(), Violation> {
        let Committed { id, membership, configured_by, .. } = self.last_committed();
        if self.is_tampered || *id == self.base {
            return Ok(());
        }
        for (voters, last) in [(&membership.voters, id), (&membership.outgoing, configured_by)] {
            if !voters.is_empty() && !is_majority(voters, |voter| self.is_durable_on(voter, *last))
            {
                let detail =
                    format!("the committed entry {last:?} is not on a majority of {voters:?}");
                return violation(DURABILITY, detail);
            }
        }
        Ok(())
    }
}

/// Disks and messages.
impl Invariants {
    /// Checks an update that just became durable.
    pub fn persists<T: Hash, D>(
        &mut self, id: ReplicaID, update: &LogUpdate<T, D>,
    ) -> Result<(), Violation> {
        let held = self.last_committed_on(id);
        self.replicas[id].disk.persist(update)?;
        if let Some(candidate) = update.voted_for {
            let first = *self.votes.entry((update.term, id)).or_insert(candidate);
            if first != candidate {
                let term = update.term;
                let detail = format!("{id} votes for {first} and for {candidate} in term {term}");
                return violation(ONE_VOTE_PER_TERM, detail);
            }
        }
        self.check_base(id, update)?;
        // A leader of an earlier term than the one that committed the entry may still remove it
        // from a replica that was not part of the quorum.
        let remover_term = update.entries.first().map(|entry| entry.term);
        if let Some(held) = held
            && !self.disk(id).has(held)
            && remover_term >= Some(self.committed[&held.index].leader_term)
        {
            return violation(DURABILITY, format!("{id} removes the committed entry {held:?}"));
        }
        let index = update.first - 1;
        let term = self.disk(id).term_at(index).unwrap_or_default();
        self.record_entries(LogId { term, index }, &update.entries)?;
        self.check_leader_completeness()?;
        self.check_durability()
    }

    /// Checks that the compacted part of a log agrees with the committed entries.
    fn check_base<T, D>(&self, id: ReplicaID, update: &LogUpdate<T, D>) -> Result<(), Violation> {
        let LogUpdate { base, membership, .. } = update;
        let Some(committed) = self.committed.get(&base.index) else { return Ok(()) };
        if committed.id != *base {
            let detail = format!("{id} has compacted {base:?} instead of {:?}", committed.id);
            return violation(STATE_MACHINE_SAFETY, detail);
        }
        // A replica that has not heard of any configuration yet has an empty one.
        if **membership != Membership::default() && *membership != committed.membership {
            let detail = format!("{id} persists {membership:?} at {base:?}");
            return violation(LATEST_CONFIGURATION, detail);
        }
        Ok(())
    }

    /// The last committed entry that a replica has persisted, unless its snapshot contains it.
    fn last_committed_on(&self, id: ReplicaID) -> Option<LogId> {
        let disk = self.disk(id);
        let last = disk.last().index.min(self.commit());
        let indices = (disk.snapshot.index + 1..=last).rev();
        indices.filter_map(|index| self.commit_id(index)).find(|id| disk.has(*id))
    }

    /// A message leaves a replica. What it says must be true of that replica's disk.
    pub fn sends<T: Hash, D>(
        &mut self, from: ReplicaID, message: &Message<T, D>,
    ) -> Result<(), Violation> {
        let to = message.to_id;
        let term = message.term;
        let is_from_leader = matches!(
            &message.body,
            Body::Append { .. } | Body::InstallSnapshot { .. } | Body::TimeoutNow
        );
        if is_from_leader {
            self.record_leader(from, term)?;
        }
        if let Body::Append { prev, entries, .. } = &message.body {
            self.record_entries(*prev, entries)?;
        }
        let sender = &self.replicas[from];
        let disk = &sender.disk;
        let is_recovering = sender.has_started_empty && disk.term == 0 && !is_from_leader;
        if is_recovering && matches!(message.body, Body::Vote { pre_vote: false }) {
            self.forgotten_votes.insert(Ballot { term, voter: from, candidate: to });
        }
        // Promises from before the durable term are no longer binding.
        let is_current = term == disk.term;
        let is_true = match &message.body {
            Body::RequestVote { pre_vote, last, .. } => {
                // The replica may have given up this election in the same iteration.
                sender.pre_vote != Some(*pre_vote) || !is_current || *last == disk.last()
            }
            Body::Vote { pre_vote } => *pre_vote || !is_current || disk.voted_for == Some(to),
            Body::Append { commit, .. } => *commit <= self.commit(),
            Body::InstallSnapshot { snapshot, membership, .. } => {
                let id = snapshot.last();
                let is_committed = self.commit_id(id.index) == Some(id);
                is_committed && self.membership_at(id.index) == Some(membership)
            }
            Body::AppendResponse { success, last, commit, .. } => {
                let is_committed = *commit <= self.commit() && *commit <= disk.last().index;
                !is_current || ((!success || disk.has(*last)) && is_committed)
            }
            Body::TimeoutNow | Body::NewerTerm | Body::Recover { .. } => true,
            Body::Recovered { floor, .. } => !is_current || disk.has(*floor),
            // A new kind of message is a violation until it has a rule here.
            _ => false,
        };
        let asks_for_votes = matches!(&message.body, Body::RequestVote { pre_vote: false, .. });
        let needs_own_vote = (is_from_leader || asks_for_votes) && is_current;
        let has_own_vote = !needs_own_vote || disk.voted_for == Some(from);
        if is_true
            && has_own_vote
            && (term <= disk.term || is_recovering)
            && message.from_id == from
        {
            return Ok(());
        }
        let text = crate::text::message(message);
        let Durable { term, voted_for, .. } = disk;
        let last = disk.last();
        let durable = format!("term {term}, vote {voted_for:?}, last entry {last:?}");
        violation(WRITE_AHEAD, format!("{from} sends to {to}: {text}; it has persisted {durable}"))
    }

    fn record_entries<T: Hash>(
        &mut self, mut prev: LogId, entries: &[Entry<T>],
    ) -> Result<(), Violation> {
        for entry in entries {
            prev = self.record_entry(prev, entry)?;
        }
        Ok(())
    }

    /// Checks that the index and the term of the entry after `prev` stand for only one content and
    /// one predecessor. By induction, that is Log Matching. Returns the entry's id.
    fn record_entry<T: Hash>(&mut self, prev: LogId, entry: &Entry<T>) -> Result<LogId, Violation> {
        let id = LogId { term: entry.term, index: prev.index + 1 };
        let summary = Summary::of(entry);
        if let Some(known) = self.known.get(&id) {
            if known.summary == summary && known.previous_term == prev.term {
                return Ok(id);
            }
            return violation(LOG_MATCHING, format!("two entries {id:?}: {summary:?}, {known:?}"));
        }
        let compacted = self.committed.get(&prev.index).filter(|committed| committed.id == prev);
        let (mut membership, mut configured_by) = match (self.known.get(&prev), compacted) {
            (Some(known), _) => (known.membership.clone(), known.configured_by),
            (None, Some(committed)) => (committed.membership.clone(), committed.configured_by),
            (None, None) => {
                return violation(
                    LOG_MATCHING,
                    format!("{id:?} follows the unknown entry {prev:?}"),
                );
            }
        };
        // The first entry of a leader repeats the configuration, which changes nothing.
        if let Some(next) = &entry.membership
            && *next != membership
        {
            if !self.is_tampered {
                self.check_membership_change(id, configured_by, &membership, next)?;
            }
            configured_by = id;
            membership = next.clone();
        }
        let transitions = entry.transitions.iter().map(digest_of).collect();
        let previous_term = prev.term;
        let known = Known { summary, previous_term, transitions, membership, configured_by };
        self.known.insert(id, known);
        Ok(id)
    }

    fn check_membership_change(
        &self, id: LogId, configured_by: LogId, from: &Membership, to: &Membership,
    ) -> Result<(), Violation> {
        if self.commit_id(configured_by.index) != Some(configured_by) {
            let detail = format!("{id:?}: the last change, {configured_by:?}, is not committed");
            return violation(JOINT_CONSENSUS, detail);
        }
        if !from.outgoing.is_empty() {
            let mut completed = from.clone();
            completed.outgoing.clear();
            if *to == completed {
                return Ok(());
            }
            return violation(JOINT_CONSENSUS, format!("{id:?} changes {from:?} to {to:?}"));
        }
        let request = RequestedChange {
            term: id.term,
            voters: to.voters.clone(),
            learners: to.learners.clone(),
        };
        if to.outgoing != from.voters || !self.requested_changes.contains(&request) {
            let detail = format!("{id:?} changes {from:?} to {to:?} without a request");
            return violation(JOINT_CONSENSUS, detail);
        }
        // A replica that has an entry of this term has the log of its leader.
        let leader = self.leaders.get(&id.term);
        let has_caught_up = |voter: ReplicaID| {
            let Some(replica) = self.replicas.get(voter) else { return false };
            let mut disks = replica.lost_disks.iter().chain([&replica.disk]);
            leader == Some(&voter) || disks.any(|disk| disk.last().term >= id.term)
        };
        if !is_majority(&to.voters, has_caught_up) {
            let detail = format!("{id:?}: no majority of {:?} has caught up", to.voters);
            return violation(JOINT_CONSENSUS, detail);
        }
        Ok(())
    }
}

/// State machines and their clients.
impl Invariants {
    /// Checks a replica that loaded the snapshot ending at `last`. `state` is a digest of its new
    /// state.
    pub fn restores(
        &mut self, id: ReplicaID, last: LogId, state: &impl Hash,
    ) -> Result<(), Violation> {
        if self.disk(id).snapshot != last {
            return violation(WRITE_AHEAD, format!("{id} restores {last:?} before its fsync"));
        }
        self.applied(id, last.index, state)
    }

    /// A replica is about to apply an entry, or the rest of it.
    pub fn applies<T: Hash>(&self, id: ReplicaID, entry: &Entry<T>) -> Result<(), Violation> {
        let index = self.replicas[id].applied + 1;
        if !self.disk(id).has(LogId { term: entry.term, index }) {
            return violation(WRITE_AHEAD, format!("{id} applies {index} before its fsync"));
        }
        let summary = Summary::of(entry);
        let committed = self.committed.get(&index);
        if committed.is_some_and(|committed| committed.digest == summary.digest) {
            return Ok(());
        }
        let detail = format!("{id} applies {summary:?} at {index} instead of {committed:?}");
        violation(STATE_MACHINE_SAFETY, detail)
    }

    /// Like [`applies`](Self::applies), for a replica that shows us one transition at a time. `next`
    /// is what it applies at this position of its next entry, or `None` if it says that the entry
    /// ends there. Returns the id of the entry.
    pub(crate) fn applies_part(
        &self, id: ReplicaID, position: usize, next: Option<Digest>,
    ) -> Result<LogId, Violation> {
        let index = self.replicas[id].applied + 1;
        let Some(entry) = self.commit_id(index) else {
            let detail = format!("{id} applies {index}, which is not committed");
            return violation(STATE_MACHINE_SAFETY, detail);
        };
        if !self.disk(id).has(entry) {
            return violation(WRITE_AHEAD, format!("{id} applies {index} before its fsync"));
        }
        if self.known[&entry].transitions.get(position).copied() != next {
            let detail = format!("{id} deviates from {entry:?} at transition {position}");
            return violation(STATE_MACHINE_SAFETY, detail);
        }
        Ok(entry)
    }

    /// The state machine of a replica contains the log up to `index`. `state` is its state, or a
    /// digest of it.
    pub fn applied(
        &mut self, id: ReplicaID, index: Index, state: &impl Hash,
    ) -> Result<(), Violation> {
        self.replicas[id].applied = index;
        let Some(committed) = self.committed.get_mut(&index) else {
            let detail = format!("{id} has applied {index}, which is not committed");
            return violation(STATE_MACHINE_SAFETY, detail);
        };
        let state = digest_of(state);
        if *committed.state.get_or_insert(state) == state {
            return Ok(());
        }
        let detail = format!("after entry {index}, the state of {id} diverges from the others");
        violation(STATE_MACHINE_SAFETY, detail)
    }

    /// A replica answers a read. `committed` is what [`commit`](Self::commit) returned when the
    /// read began.
    pub fn reads(&self, id: ReplicaID, committed: Index) -> Result<(), Violation> {
        let applied = self.replicas[id].applied;
        if applied >= committed {
            return Ok(());
        }
        let detail = format!(
            "{id} answers a read after entry {applied}, but entry {committed} was committed \
             before the read began"
        );
        violation(NO_STALE_READS, detail)
    }

    /// A client proposes a transition that differs from all others. Only such transitions have
    /// their outcomes checked.
    pub fn proposes(&mut self, transition: &impl Hash) {
        self.outcomes.entry(digest_of(transition)).or_insert(Outcome::Pending);
    }

    /// A client was told that a transition will never be applied.
    pub fn rejects(&mut self, transition: &impl Hash) -> Result<(), Violation> {
        let earlier = self.outcomes.insert(digest_of(transition), Outcome::Rejected);
        if let Some(Outcome::Committed(index)) = earlier {
            let detail = format!("a transition that is committed at {index} is rejected");
            return violation(PROPOSAL_OUTCOMES, detail);
        }
        Ok(())
    }
}

/// For tests that step outside Raft's fault model, to set a scene or to see how a replica copes.
impl Invariants {
    /// Call this when a test forges a message or a disk, which leaves gaps in the history. It turns
    /// off the three checks that need every event: that a leader is the first to commit an entry,
    /// that committed entries stay on a quorum, and [`JOINT_CONSENSUS`].
    pub fn tamper(&mut self) {
        self.is_tampered = true;
    }

    /// Like [`loses_disk`](Self::loses_disk), for a replica that may come back without a recovery.
    pub fn wipes(&mut self, id: ReplicaID) {
        self.tamper();
        self.replicas[id] = Replica { has_lost_data: true, ..Replica::default() };
    }

    /// A test gives a replica this disk. `committed` are the entries in its snapshot, from the
    /// beginning of the log on.
    pub fn replaces_disk<T: Hash, D>(
        &mut self, id: ReplicaID, committed: &[Entry<T>], disk: &LogUpdate<T, D>,
    ) -> Result<(), Violation> {
        self.tamper();
        let mut last = self.base;
        for entry in committed {
            last = self.record_entry(last, entry)?;
            match self.commit_id(last.index) {
                None => self.commit_entry(last, last.term)?,
                Some(other) if other == last => {}
                Some(other) => {
                    let detail = format!("the snapshot of {id} has {last:?} instead of {other:?}");
                    return violation(STATE_MACHINE_SAFETY, detail);
                }
            }
        }
        let has_lost_data = self.replicas[id].has_lost_data;
        self.replicas[id] = Replica { has_lost_data, ..Replica::default() };
        self.persists(id, disk)
    }
}

/// [`Invariants`] for a cluster that keeps running after a violation, to show it.
#[derive(Clone, Debug)]
pub struct Monitor {
    /// The history up to the first violation.
    pub invariants: Invariants,
    /// The first violation.
    pub violation: Option<Violation>,
}

impl Monitor {
    /// A monitor that has seen no violation.
    pub fn new(invariants: Invariants) -> Monitor {
        Monitor { invariants, violation: None }
    }

    /// Reports an event, unless there has been a violation.
    pub fn check(&mut self, event: impl FnOnce(&mut Invariants) -> Result<(), Violation>) {
        if self.violation.is_none() {
            self.violation = event(&mut self.invariants).err();
        }
    }
}

/// Whether a condition holds for a majority of the voters, and of the outgoing voters if there are
/// any. This does not use [`Membership::reached_by_quorum`], which is under test.
pub(crate) fn has_quorum(membership: &Membership, condition: impl Fn(ReplicaID) -> bool) -> bool {
    let Membership { voters, outgoing, .. } = membership;
    is_majority(voters, &condition) && (outgoing.is_empty() || is_majority(outgoing, &condition))
}

fn is_majority(voters: &BTreeSet<ReplicaID>, condition: impl Fn(ReplicaID) -> bool) -> bool {
    let count = voters.iter().filter(|id| condition(**id)).count();
    count * 2 > voters.len()
}
