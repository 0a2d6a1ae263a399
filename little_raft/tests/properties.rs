//! Property tests, which run parts of the protocol on random inputs.

mod common;

use common::{NOOP, Write};
use little_raft::raft::{Log, Raft};
use little_raft::{Body, Entry, Hint, Index, LogId, LogUpdate, Membership, Message};
use little_raft::{Request, Snapshot};
use little_raft_cluster::storage::append;
use little_raft_simulator::ready;
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

type Replica = Raft<Write, ()>;

fn entry(term: usize, numbers: &[usize], learner: Option<usize>) -> Entry<Write> {
    let transitions = Arc::new(numbers.iter().copied().map(Write).collect());
    let membership =
        learner.map(|id| Arc::new(membership_of([1, 2, 3].into(), BTreeSet::new(), [id].into())));
    Entry { term, transitions, membership }
}

fn membership_of(
    voters: BTreeSet<usize>, outgoing: BTreeSet<usize>, learners: BTreeSet<usize>,
) -> Membership {
    let mut membership = Membership::default();
    membership.voters = voters;
    membership.outgoing = outgoing;
    membership.learners = learners;
    membership
}

fn snapshot(last: LogId) -> Snapshot<()> {
    Snapshot { last_included_index: last.index, last_included_term: last.term, data: () }
}

/// The id of the entry at `index`, in a log that has not been compacted.
fn id_of(entries: &[Entry<Write>], index: Index) -> LogId {
    if index == 0 { LogId::default() } else { LogId { term: entries[index - 1].term, index } }
}

proptest! {
    #[test]
    fn a_majority_of_each_group_must_have_reached_the_value(
        voters in btree_set(0_usize..12, 1..=7),
        outgoing in btree_set(0_usize..12, 0..=7),
        values in vec(0_usize..9, 12),
    ) {
        let is_reached = |value: usize| {
            [&voters, &outgoing].iter().filter(|group| !group.is_empty()).all(|group| {
                let count = group.iter().filter(|id| values[**id] >= value).count();
                2 * count > group.len()
            })
        };
        let expected = (0..9).rev().find(|value| is_reached(*value));
        let learners = (0..12).collect();
        let membership =
            membership_of(voters.clone(), outgoing.clone(), learners);
        prop_assert_eq!(Some(membership.reached_by_quorum(|id| values[id])), expected);
    }
}

#[test]
fn without_voters_there_is_no_quorum() {
    assert!(!Membership::default().reached_by_quorum(|_| true));
}

/// An operation on a log. Positions are taken modulo the number of valid ones.
#[derive(Clone, Debug)]
enum Step {
    Append(Entry<Write>),
    Truncate(usize),
    Compact(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let entry = (vec(1_usize..100, 0..4), prop::option::weighted(0.2, 4_usize..9))
        .prop_map(|(numbers, learner)| entry(1, &numbers, learner));
    prop_oneof![
        6 => entry.prop_map(Step::Append),
        1 => any::<usize>().prop_map(Step::Truncate),
        1 => any::<usize>().prop_map(Step::Compact),
    ]
}

proptest! {
    /// We compare the log with a vector that keeps all entries, even those that were compacted.
    #[test]
    fn a_log_is_a_vector_without_its_beginning(steps in vec(step(), 1..60), limit in 0_usize..9) {
        let first_membership = Arc::new(Membership::default());
        let mut log = Log::new(LogId::default(), first_membership.clone(), None);
        let mut all: Vec<Entry<Write>> = Vec::new();
        let mut base = 0;
        let mut snapshot_index = 0;
        for step in steps {
            match step {
                Step::Append(entry) => {
                    log.append(entry.clone());
                    all.push(entry);
                }
                Step::Truncate(position) => {
                    let first = snapshot_index + 1 + position % (all.len() - snapshot_index + 1);
                    log.truncate(first);
                    all.truncate(first - 1);
                }
                Step::Compact(position) if snapshot_index < all.len() => {
                    base = snapshot_index;
                    snapshot_index += 1 + position % (all.len() - snapshot_index);
                    log.compact(snapshot(id_of(&all, snapshot_index)));
                }
                Step::Compact(_) => {}
            }
            prop_assert_eq!(log.base, id_of(&all, base));
            prop_assert_eq!(log.last(), id_of(&all, all.len()));
            for index in base..=all.len() {
                prop_assert_eq!(log.id(index), Some(id_of(&all, index)));
                prop_assert!(log.contains(id_of(&all, index)));
                let latest = all[..index].iter().rev().find_map(|entry| entry.membership.as_ref());
                prop_assert_eq!(log.membership_at(index), latest.unwrap_or(&first_membership));
                let some = log.entries_from(index + 1, limit);
                let rest = &all[index..];
                prop_assert!(rest.starts_with(&some));
                let size = |entries: &[Entry<Write>]| -> usize {
                    entries.iter().map(|entry| entry.transitions.len()).sum()
                };
                // The batch ends with the entry that reaches the limit.
                let is_full = size(&some) >= limit;
                prop_assert!(is_full || some.len() == rest.len());
                prop_assert!(some.is_empty() || size(&some[..some.len() - 1]) < limit);
            }
            prop_assert_eq!(log.entry(base), None);
            // Of the memberships that were compacted, only the last one is kept.
            let later = all[base..].iter().filter(|entry| entry.membership.is_some()).count();
            prop_assert_eq!(format!("{log:?}").matches("Membership {").count(), 1 + 2 * later);
            prop_assert_eq!(log.id(all.len() + 1), None);
        }
    }
}

/// Replica 3 in a cluster of three, along with its storage.
struct Driver {
    raft: Replica,
    persisted: Option<LogUpdate<Write, ()>>,
    now: Duration,
    /// All entries that were ever committed here.
    committed: BTreeMap<Index, Entry<Write>>,
}

fn new_raft() -> Replica {
    let ms = Duration::from_millis;
    Raft::new(3, [1, 2, 3].into(), Write(NOOP), ms(50), ms(200)..=ms(400), 1)
}

impl Driver {
    fn new() -> Driver {
        Driver {
            raft: new_raft(),
            persisted: None,
            now: Duration::ZERO,
            committed: BTreeMap::new(),
        }
    }

    /// Handles a message and finishes the iteration, like the loop in `Replica`. Returns the
    /// messages that the replica sends.
    fn step(&mut self, from_id: usize, term: usize, body: Body<Write, ()>) -> Vec<Body<Write, ()>> {
        let commit = self.raft.commit;
        self.raft.now = self.now;
        self.raft.step(Message::new(from_id, 3, term, body));
        let ready = ready(&mut self.raft, self.now);
        if let Some(change) = ready.update {
            append(&mut self.persisted, change);
        }
        self.raft.persisted();
        self.raft.take_restore();
        while let Some((id, _)) = self.raft.next_to_apply() {
            self.raft.applied = id.index;
        }
        assert!(self.raft.commit >= commit, "the commit index went back");
        self.check_committed();
        ready.after_persist.into_iter().map(|message| message.body).collect()
    }

    /// A committed entry stays in the log until a snapshot replaces it.
    fn check_committed(&mut self) {
        for index in self.raft.log.base.index + 1..=self.raft.commit {
            let entry = self.raft.log.entry(index).expect("the log goes up to the commit index");
            let first = self.committed.entry(index).or_insert_with(|| entry.clone());
            assert_eq!(entry, first, "the committed entry at {index} has changed");
        }
    }
}

/// Selects a part of a leader's log to send. Positions are taken modulo the number of valid ones.
#[derive(Clone, Debug)]
struct Part {
    of_new_leader: bool,
    is_snapshot: bool,
    prev: usize,
    count: usize,
    commit: usize,
}

fn part() -> impl Strategy<Value = Part> {
    (any::<bool>(), prop::bool::weighted(0.1), 0_usize..20, 0_usize..9, 0_usize..20).prop_map(
        |(of_new_leader, is_snapshot, prev, count, commit)| Part {
            of_new_leader,
            is_snapshot,
            prev,
            count,
            commit,
        },
    )
}

/// The message begins at most one entry after the last one that the follower has.
fn part_of(
    log: &[Entry<Write>], committed: usize, follower_last: usize, part: &Part,
) -> Body<Write, ()> {
    let sent_at = Duration::ZERO;
    let commit = part.commit % (committed + 1);
    if part.is_snapshot && commit > 0 {
        let snapshot = snapshot(id_of(log, commit));
        return Body::InstallSnapshot { snapshot, membership: Arc::default(), sent_at };
    }
    let first = part.prev % (log.len().min(follower_last + 1) + 1);
    let last = log.len().min(first + part.count);
    let entries = log[first..last].to_vec();
    Body::Append { prev: id_of(log, first), entries, commit, sent_at }
}

proptest! {
    #[test]
    fn late_repeated_and_reordered_messages_do_no_harm(
        length in 1_usize..12,
        committed in 0_usize..12,
        kept in 0_usize..12,
        new_length in 1_usize..8,
        new_committed in 0_usize..20,
        old_parts in vec(part(), 0..15),
        parts in vec(part(), 0..40),
    ) {
        // The new leader has everything that the old one has committed, and perhaps more.
        let committed = committed % (length + 1);
        let kept = committed + kept % (length - committed + 1);
        let old_log: Vec<_> = (1..=length).map(|number| entry(1, &[number], None)).collect();
        let mut new_log = old_log[..kept].to_vec();
        new_log.extend((1..=new_length).map(|number| entry(2, &[100 + number], None)));
        let new_committed = committed + new_committed % (new_log.len() - committed + 1);

        let mut follower = Driver::new();
        let mut acknowledged = LogId::default();
        let mut all_parts = old_parts;
        for part in &mut all_parts {
            part.of_new_leader = false;
        }
        all_parts.extend(parts);
        for part in &all_parts {
            let term = follower.raft.term;
            let last = follower.raft.log.last().index;
            let responses = if part.of_new_leader {
                follower.step(2, 2, part_of(&new_log, new_committed, last, part))
            } else {
                follower.step(1, 1, part_of(&old_log, committed, last, part))
            };
            let log = &follower.raft.log;
            for index in log.base.index + 1..=follower.raft.commit {
                prop_assert_eq!(log.entry(index), Some(&new_log[index - 1]));
            }
            // A leader counts on what the follower has acknowledged in its term.
            if follower.raft.term > term {
                acknowledged = LogId::default();
            }
            for response in responses {
                if let Body::AppendResponse { success: true, last, .. } = response {
                    acknowledged = acknowledged.max(last);
                }
            }
            prop_assert!(acknowledged.index <= log.base.index || log.contains(acknowledged));
        }

        let all = Part { of_new_leader: true, is_snapshot: false, prev: 0, count: 99, commit: 0 };
        follower.step(2, 2, part_of(&new_log, new_committed, 0, &all));
        let log = &follower.raft.log;
        prop_assert_eq!(log.last(), id_of(&new_log, new_log.len()));
        prop_assert_eq!(&log.entries_from(log.base.index + 1, 99), &new_log[log.base.index..]);
    }
}

fn any_number() -> impl Strategy<Value = usize> {
    prop_oneof![
        20 => 0_usize..9,
        1 => prop::sample::select(vec![usize::MAX / 2 - 1, usize::MAX / 2, usize::MAX]),
    ]
}

fn any_id() -> impl Strategy<Value = LogId> {
    (any_number(), any_number()).prop_map(|(term, index)| LogId { term, index })
}

fn any_members() -> impl Strategy<Value = Arc<Membership>> {
    let ids = || btree_set(1_usize..5, 0..4);
    (ids(), ids(), ids()).prop_map(|(voters, outgoing, learners)| {
        Arc::new(membership_of(voters, outgoing, learners))
    })
}

fn any_entry() -> impl Strategy<Value = Entry<Write>> {
    let membership = prop::option::weighted(0.2, any_members());
    (any_number(), vec(0_usize..9, 0..3), membership)
        .prop_map(|(term, numbers, membership)| Entry { membership, ..entry(term, &numbers, None) })
}

fn any_time() -> impl Strategy<Value = Duration> {
    prop_oneof![4 => (0_u64..9000).prop_map(Duration::from_millis), 1 => Just(Duration::MAX)]
}

fn any_body() -> impl Strategy<Value = Body<Write, ()>> {
    let request = (any_id(), any::<bool>(), any::<bool>());
    let append = (any_id(), vec(any_entry(), 0..5), any_number(), any_time());
    let install = (any_id(), any_members(), any_time());
    let response = (any::<bool>(), any_id(), any_number(), any_time());
    prop_oneof![
        1 => request.prop_map(|(last, pre_vote, early)| Body::RequestVote {
            last,
            pre_vote,
            early
        }),
        6 => any::<bool>().prop_map(|pre_vote| Body::Vote { pre_vote }),
        6 => append.prop_map(|(prev, entries, commit, sent_at)| Body::Append {
            prev,
            entries,
            commit,
            sent_at
        }),
        1 => install.prop_map(|(last, membership, sent_at)| Body::InstallSnapshot {
            snapshot: snapshot(last),
            membership,
            sent_at
        }),
        4 => response.prop_map(|(success, last, commit, sent_at)| Body::AppendResponse {
            success, last,
            commit,
            sent_at
        }),
        1 => Just(Body::TimeoutNow),
        1 => Just(Body::NewerTerm),
    ]
}

/// What happens to a replica between two messages.
#[derive(Clone, Debug)]
enum Event {
    Proposal,
    Hint(Hint),
    Request(Request),
    /// The state machine delivers a snapshot, which is this many entries behind the latest.
    Snapshot(usize),
    Restart,
}

fn any_event() -> impl Strategy<Value = Event> {
    let id = || 1_usize..5;
    let change = |members: Arc<Membership>| Request::ChangeMembers {
        voters: members.voters.clone(),
        learners: members.learners.clone(),
    };
    prop_oneof![
        6 => Just(Event::Proposal),
        1 => id().prop_map(Hint::Down).prop_map(Event::Hint),
        1 => id().prop_map(Hint::Reconnected).prop_map(Event::Hint),
        1 => id().prop_map(Hint::Streaming).prop_map(Event::Hint),
        1 => (any_time(), any_time()).prop_map(|(min, max)| Event::Hint(Hint::ElectionTimeout(min, max))),
        1 => id().prop_map(Request::TransferLeadership).prop_map(Event::Request),
        1 => any_members().prop_map(change).prop_map(Event::Request),
        5 => (0_usize..3).prop_map(Event::Snapshot),
        1 => Just(Event::Restart),
    ]
}

impl Driver {
    fn handle(&mut self, event: Event) {
        match event {
            Event::Proposal => _ = self.raft.propose(Arc::new(vec![Write(1)])),
            Event::Hint(hint) => self.raft.hint(hint),
            Event::Request(request) => _ = self.raft.request(request),
            Event::Snapshot(behind) => {
                let last = self.raft.log.id(self.raft.applied.saturating_sub(behind));
                last.into_iter().for_each(|last| self.raft.compact(snapshot(last)));
            }
            Event::Restart => self.raft = self.restarted(),
        }
    }

    fn restarted(&self) -> Replica {
        let mut raft = new_raft();
        raft.now = self.now;
        raft.load(self.persisted.clone(), self.raft.applied).unwrap();
        raft
    }

    /// The entries from the base of the log on.
    fn ids(&self) -> Vec<LogId> {
        let log = &self.raft.log;
        (log.base.index..=log.last().index).filter_map(|index| log.id(index)).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// A replica may ignore such messages, or be useless afterwards. But it must not panic or
    /// change what is committed, the terms in its log must not go down, and it must be able to restart.
    #[test]
    fn no_message_breaks_a_replica(
        leads in any::<bool>(),
        messages in vec((1_usize..5, 0_usize..12, any_number(), any_body(), 0_u64..150, any_event()), 1..60),
    ) {
        let mut driver = Driver::new();
        if leads {
            driver.now = Duration::from_secs(1);
            let sent_at = driver.now;
            let last = LogId { term: 1, index: 1 };
            driver.step(1, 0, Body::NewerTerm);
            driver.step(1, 0, Body::Vote { pre_vote: true });
            driver.step(1, 1, Body::Vote { pre_vote: false });
            driver.step(1, 1, Body::AppendResponse { success: true, last, commit: 0, sent_at });
        } else {
            let entries = vec![entry(1, &[1], None), entry(1, &[2], None), entry(1, &[3], None)];
            let prev = LogId::default();
            let sent_at = Duration::ZERO;
            driver.step(1, 1, Body::Append { prev, entries, commit: 2, sent_at });
        }
        prop_assert!(driver.raft.commit > 0);
        prop_assert_eq!(driver.raft.leader == Some(3), leads);
        for (from_id, choice, any_term, body, milliseconds, event) in messages {
            driver.now += Duration::from_millis(milliseconds);
            driver.handle(event);
            let committed = driver.raft.log.id(driver.raft.commit);
            let term = match choice {
                0 => any_term,
                1 => driver.raft.term.saturating_add(1),
                _ => driver.raft.term,
            };
            driver.step(from_id, term, body);
            prop_assert!(driver.ids().is_sorted());
            prop_assert!(driver.raft.log.id(driver.raft.commit) >= committed);
            driver.restarted();
        }
    }
}
