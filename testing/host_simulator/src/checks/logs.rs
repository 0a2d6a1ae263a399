//! What the replicas' cores hold, as we see them at a start and after each iteration.
//!
//! From their entries we work out by ourselves which state each log gives, without the library's
//! code for applying, snapshots or restarts.

use crate::checks::history::{self, CommandID, DONE, DURABLE, FOLLOWS_LOG, MISTAKES, Summary};
use crate::os::scheduler::{self, MachineID, ThreadID, Time, check, count, machine, now};
use crate::scenario::{GroupID, scenario};
use crate::workload::ledger::NewCommand;
use little_raft::{Index, LogId, Membership, ReplicaID, Term};
use little_raft_cluster::Transition;
use little_raft_cluster::check::{CheckResult, Finding};
use little_raft_simulator::invariants::{ELECTION_SAFETY, LOG_MATCHING, STATE_MACHINE_SAFETY};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

pub(crate) use little_raft_testkit::engine::settings::Raft;

/// Every log begins with a snapshot of the initial state, which ends here.
pub(crate) const ORIGIN: LogId = LogId { term: 0, index: 1 };

#[derive(Default)]
pub(crate) struct Logs {
    group: GroupID,
    /// Every entry that any replica has ever had.
    entries: BTreeMap<LogId, Entry>,
    /// The memberships of entries whose write has begun. We only add an entry to `entries` at the end
    /// of the replica's iteration, but it may already survive a power cut in the middle.
    pub(crate) written_memberships: BTreeMap<LogId, Arc<Membership>>,
    /// By index.
    committed: Vec<LogId>,
    /// For each round on which a quorum has agreed, the index of its result, and the digest.
    agreed: BTreeMap<Index, (Index, u64)>,
    /// Each committed membership that differs from the one before it.
    pub(crate) memberships: Vec<CommittedMembership>,
    /// The membership of the first snapshot.
    initial_members: Option<Arc<Membership>>,
    pub(crate) leaders: BTreeMap<Term, Leader>,
    pub(crate) persisted: BTreeMap<MachineID, Persisted>,
    /// How many commands each machine's store had when it was opened, if it keeps its position.
    pub(crate) in_store: BTreeMap<MachineID, usize>,
    /// Whether each such store was in the middle of an entry then.
    pub(crate) begins_within_entry: BTreeMap<MachineID, bool>,
    /// Whether a store was deleted, spoilt by a trial, or left behind by its log.
    pub(crate) has_lost_a_store: bool,
    /// How many snapshots each machine has got from a leader.
    pub(crate) installs: BTreeMap<MachineID, usize>,
    /// A thread that wants to hear of the next election, installed snapshot or new membership.
    pub(crate) onlooker: Option<ThreadID>,
    /// Where the last of those happened.
    pub(crate) scene: Option<MachineID>,
}

#[derive(Default)]
struct Entry {
    previous: LogId,
    transitions: Arc<Vec<Transition>>,
    commands: Vec<CommandID>,
    membership: Option<Arc<Membership>>,
    /// The latest membership up to here, unless that is still the initial one.
    in_effect: Option<Arc<Membership>>,
    state: Summary,
    /// The size of the log up to here, by [`size_of`].
    bytes: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct Leader {
    pub(crate) id: ReplicaID,
    pub(crate) machine: MachineID,
}

pub(crate) struct CommittedMembership {
    index: Index,
    pub(crate) membership: Arc<Membership>,
    /// It was committed between these two times.
    pub(crate) earliest: Time,
    pub(crate) latest: Time,
}

/// What was on a replica's disk after its last complete iteration.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Persisted {
    pub(crate) term: Term,
    pub(crate) voted_for: Option<ReplicaID>,
    pub(crate) last: LogId,
    pub(crate) applied: Index,
    pub(crate) snapshot: Index,
}

thread_local! {
    static LOGS: RefCell<BTreeMap<GroupID, Logs>> = RefCell::default();
}

pub(crate) fn with<R>(group: GroupID, use_it: impl FnOnce(&mut Logs) -> R) -> R {
    let new = || Logs {
        group,
        entries: [(ORIGIN, Entry { state: Summary::initial(group), ..Entry::default() })].into(),
        committed: vec![LogId::default(), ORIGIN],
        ..Logs::default()
    };
    LOGS.with_borrow_mut(|all| use_it(all.entry(group).or_insert_with(new)))
}

impl Logs {
    /// `None` if no replica has finished an iteration with this entry yet.
    pub(crate) fn state_after(&self, id: LogId) -> Option<Summary> {
        self.entries.get(&id).map(|entry| entry.state)
    }

    /// How many commands there are up to this index, as far as we know that it is committed.
    pub(crate) fn commands_up_to(&self, index: Index) -> usize {
        let id = self.committed.get(index).copied().unwrap_or(self.last_committed());
        self.state_after(id).unwrap_or_default().count
    }

    /// The size of the committed log up to this index.
    pub(crate) fn bytes_up_to(&self, index: Index) -> usize {
        let id = self.committed.get(index).copied().unwrap_or(self.last_committed());
        self.entries.get(&id).map_or(0, |entry| entry.bytes)
    }

    /// The agreed digest of a round, if the log has it by the entry at `index`.
    pub(crate) fn agreed_digest(&self, round: Index, index: Index) -> Option<u64> {
        let (logged_at, digest) = *self.agreed.get(&round)?;
        (logged_at <= index).then_some(digest)
    }

    /// The round of the last dispute in the entries after `start` and up to `last`, if there is one.
    pub(crate) fn last_dispute(&self, start: Index, last: LogId) -> Option<Index> {
        let ids = self.ancestry(last).take_while(|id| id.index > start);
        let entries = ids.filter_map(|id| self.entries.get(&id));
        entries.flat_map(|entry| entry.transitions.iter().rev()).find_map(|transition| {
            let Transition::VerifyHash(result) = transition else { return None };
            (result.finding == Finding::Disputed).then_some(result.round)
        })
    }

    pub(crate) fn committed_at(&self, index: Index) -> Option<LogId> {
        self.committed.get(index).copied()
    }

    pub(crate) fn last_committed(&self) -> LogId {
        self.committed[self.committed.len() - 1]
    }

    pub(crate) fn membership(&self) -> Option<Arc<Membership>> {
        self.memberships.last().map(|committed| committed.membership.clone())
    }

    pub(crate) fn is_committed(&self, id: LogId) -> bool {
        self.committed.get(id.index) == Some(&id)
    }

    /// The ID of this entry, if some log has had it right after `previous`.
    pub(crate) fn follow(
        &self, previous: LogId, entry: &little_raft::Entry<Transition>,
    ) -> Option<LogId> {
        let id = LogId { term: entry.term, index: previous.index + 1 };
        let known = self.entries.get(&id)?;
        let is_same = known.previous == previous
            && known.membership == entry.membership
            && known.transitions == entry.transitions;
        is_same.then_some(id)
    }

    pub(crate) fn membership_at(&self, id: LogId) -> Option<&Membership> {
        self.entries.get(&id)?.in_effect.as_deref().or(self.initial_members.as_deref())
    }

    /// Whether some replicas are a quorum at any entry from `first` to `last`.
    pub(crate) fn is_quorum(
        &self, first: Index, last: LogId, is_in: impl Fn(ReplicaID) -> bool,
    ) -> bool {
        let entries = self.ancestry(last).take_while(|id| id.index >= first);
        entries.filter_map(|id| self.membership_at(id)).any(|it| it.reached_by_quorum(&is_in))
    }

    /// The memberships that a future leader could have to work with.
    pub(crate) fn possible_memberships(&self) -> Vec<Arc<Membership>> {
        let later = self.entries.range(self.last_committed()..);
        let later = later.filter_map(|(_, entry)| entry.membership.clone());
        let written = self.written_memberships.range(self.last_committed()..);
        let written = written.map(|(_, membership)| membership.clone());
        later.chain(written).chain(self.membership().or(self.initial_members.clone())).collect()
    }

    /// The members of each committed membership that has this replica.
    pub(crate) fn memberships_with(&self, id: ReplicaID) -> Vec<BTreeSet<ReplicaID>> {
        let all = self.memberships.iter().map(|it| it.membership.members());
        all.filter(|members| members.contains(&id)).collect()
    }

    pub(crate) fn was_removed(&self, id: ReplicaID) -> bool {
        let is_member = |it: &CommittedMembership| it.membership.members().contains(&id);
        self.memberships.iter().skip_while(|it| !is_member(it)).any(|it| !is_member(it))
    }

    pub(crate) fn latest_leader(&self) -> Option<MachineID> {
        self.leaders.values().next_back().map(|leader| leader.machine)
    }

    /// The entry and those before it, newest first.
    fn ancestry(&self, id: LogId) -> impl Iterator<Item = LogId> {
        std::iter::successors(Some(id), |id| Some(self.entries.get(id)?.previous))
    }

    /// Checks what a replica has loaded. It may have persisted one more update than we have seen,
    /// which can replace entries, but never just remove them.
    pub(crate) fn check_loaded(&mut self, raft: &Raft) {
        if raft.log.base == ORIGIN {
            self.check_initial_members(raft.log.membership_at(ORIGIN.index));
        }
        self.add_entries(raft, raft.log.base.index);
        let before = self.persisted.get(&machine()).copied().unwrap_or_default();
        let loaded = Persisted::of(raft);
        let has_vote = before.voted_for.is_none() || before.voted_for == loaded.voted_for;
        let has_term = loaded.term > before.term || (loaded.term == before.term && has_vote);
        let is_shorter = self.ancestry(before.last).skip(1).any(|id| id == loaded.last);
        let has_entries = !is_shorter && loaded.last.index >= before.applied;
        check!(has_term && has_entries, DURABLE, "{} had {before}, but now {loaded}", raft.name);

        let snapshot = raft.log.snapshot_last();
        let floor = history::floors(self.group).in_snapshot;
        let in_store = self.in_store.get(&machine()).copied().unwrap_or(0);
        let is_recent = self.state_after(snapshot).unwrap_or_default().count.max(in_store) >= floor;
        check!(
            is_recent || self.has_lost_a_store,
            DONE,
            "the snapshot at {snapshot:?} has fewer than {floor} commands"
        );
    }

    fn check_initial_members(&mut self, initial_members: &Arc<Membership>) {
        let scenario = scenario();
        let first = self.initial_members.get_or_insert(initial_members.clone());
        check!(first == initial_members, MISTAKES, "the group was bootstrapped a second time");
        let is_mended = scenario.odd_member.is_none() || now() >= scenario.mended_at;
        let is_complete = initial_members.voters.len() == scenario.initial_members;
        check!(
            is_mended && is_complete,
            MISTAKES,
            "initial members that differ have bootstrapped the group"
        );
    }

    /// Call this after each iteration, even if it has failed. It may have sent entries by then.
    pub(crate) fn observe(&mut self, raft: &Raft, earlier_commit: Index, began_at: Time) {
        if raft.leader == Some(raft.id) {
            match self.leaders.insert(raft.term, Leader { id: raft.id, machine: machine() }) {
                None => self.announce("elections"),
                Some(Leader { id: other, .. }) => {
                    check!(other == raft.id, ELECTION_SAFETY, "{other} led {} too", raft.term);
                }
            }
        }
        if raft.log.base.index > earlier_commit.max(ORIGIN.index) {
            self.announce("installed snapshots");
        }
        if raft.log.base.index > earlier_commit {
            *self.installs.entry(machine()).or_default() += 1;
        }
        self.add_entries(raft, earlier_commit.max(raft.log.base.index));
        let commit = raft.log.id(raft.commit).unwrap_or_default();
        let known = self.last_committed().index;
        let new = Vec::from_iter(self.ancestry(commit).take_while(|id| id.index > known));
        for id in new.into_iter().rev() {
            self.commit(id);
        }
        let agreed = self.committed.get(commit.index);
        check!(agreed == Some(&commit), STATE_MACHINE_SAFETY, "{commit:?} replaces {agreed:?}");
        for committed in self.memberships.iter_mut().filter(|it| it.index <= commit.index) {
            committed.earliest = committed.earliest.min(began_at);
        }
    }

    fn announce(&mut self, event: &'static str) {
        count(event);
        self.scene = Some(machine());
        if let Some(thread) = self.onlooker.take() {
            scheduler::unpark_at(thread, now());
        }
    }

    fn add_entries(&mut self, raft: &Raft, after: Index) {
        let mut previous = raft.log.id(after).unwrap_or_default();
        while let Some(entry) = raft.log.entry(previous.index + 1) {
            let id = LogId { term: entry.term, index: previous.index + 1 };
            if self.entries.contains_key(&id) {
                let is_same = self.follow(previous, entry).is_some();
                check!(is_same, LOG_MATCHING, "two logs differ at or before {id:?}");
            } else {
                let commands = Vec::from_iter(
                    entry
                        .transitions
                        .iter()
                        .flat_map(Transition::commands)
                        .filter_map(|it| id_of(&it)),
                );
                let before = self.state_after(previous).unwrap_or_default();
                let state = history::with(self.group, |history| {
                    commands.iter().fold(before, |state, id| history.after(state, *id))
                });
                let bytes = self.entries.get(&previous).map_or(0, |it| it.bytes) + size_of(entry);
                let little_raft::Entry { transitions, membership, .. } = entry.clone();
                let in_effect =
                    membership.clone().or_else(|| self.entries.get(&previous)?.in_effect.clone());
                self.entries.insert(
                    id,
                    Entry { previous, transitions, commands, membership, in_effect, state, bytes },
                );
            }
            previous = id;
        }
    }

    fn commit(&mut self, id: LogId) {
        let last = self.last_committed();
        let Some(entry) = self.entries.get(&id).filter(|entry| entry.previous == last) else {
            let text = format!("{id:?} is committed, but does not follow {last:?}");
            return scheduler::violate(STATE_MACHINE_SAFETY, text);
        };
        let mut state = self.entries[&last].state;
        for command in &entry.commands {
            state = history::with(self.group, |history| history.place(state, *command));
        }
        self.committed.push(id);
        for transition in entry.transitions.iter() {
            if let Transition::VerifyHash(CheckResult { round, finding, .. }) = *transition
                && let Finding::Agreed(digest) = finding
            {
                self.agreed.insert(round, (id.index, digest));
            }
        }
        if entry.membership != self.membership()
            && let Some(membership) = entry.membership.clone()
        {
            let LogId { index, .. } = id;
            let committed =
                CommittedMembership { index, membership, earliest: now(), latest: now() };
            self.memberships.push(committed);
            self.announce("committed memberships");
        }
    }
}

impl Persisted {
    pub(crate) fn of(raft: &Raft) -> Persisted {
        let Raft { term, voted_for, applied, .. } = *raft;
        let last = raft.log.id(raft.log.durable).unwrap_or_default();
        Persisted { term, voted_for, last, applied, snapshot: raft.log.snapshot_last().index }
    }
}

impl fmt::Display for Persisted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Persisted { term, voted_for, last, applied, snapshot } = self;
        write!(f, "term {term}, vote {voted_for:?}, log {}@{}, ", last.index, last.term)?;
        write!(f, "snapshot {snapshot}, applied {applied}")
    }
}

/// No less than what the library counts for an entry: a sector, and a little more than its commands.
pub(crate) fn size_of(entry: &little_raft::Entry<Transition>) -> usize {
    let commands = entry.transitions.iter().flat_map(Transition::commands);
    512 + commands.map(|command| command.len() + 40).sum::<usize>()
}

fn id_of(command: &[u8]) -> Option<CommandID> {
    let decoded = little_raft_codec::decode(command, &[]);
    check!(decoded.is_ok(), FOLLOWS_LOG, "the log has a command that nobody can read");
    let (NewCommand::Reward { item } | NewCommand::Add { item, .. }) = decoded.ok()?;
    Some(item.id)
}
