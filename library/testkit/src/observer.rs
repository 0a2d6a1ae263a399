//! Checks each state as a replica reaches it, and passes elections, calls and commits to the story.

use crate::engine::os::dice;
use crate::engine::os::panics::caught;
use crate::engine::os::scheduler::violate;
use crate::engine::os::scheduler::{self, MachineID, Time, check, count, is_alive, machine};
use crate::engine::replica_loop::raft_of;
use crate::engine::settings::{Observer, Raft};
use crate::plan::{Closure, ReleaseID, Replica, downcast, plan};
use crate::program::{REPLICAS_AGREE, name_of_release, own_release, pause_task_now_and_then};
use crate::story;
use little_raft::{Entry, LogUpdate};
use little_raft_cluster::store::Bytes;
use little_raft_cluster::{Index, SnapshotData, Term, Transition};
use little_raft_codec::{Outline, StateDigest};
use little_raft_system::simulator::{LoadedReplica, Observation};
use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::mem::replace;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// We compare the states once per this many entries. Comparing at every entry would take most of a
/// run's time.
const COMPARISON_PERIOD: Index = 16;

pub(crate) struct Checks;

#[derive(Default)]
struct Seen {
    term: Term,
    leader: Option<MachineID>,
    logs: BTreeMap<MachineID, BTreeMap<Index, Entry<Transition>>>,
    /// The last entry that the story has, and the last whose state we have checked.
    committed: Index,
    applied: Index,
    /// The first state that we have seen at each index.
    states: BTreeMap<Index, Rc<State>>,
    /// The first outcome that we have seen for each command, by release, index and number within
    /// the entry.
    outcomes: BTreeMap<(ReleaseID, Index, usize), String>,
    /// At the end of a run, we compare all entries after this one.
    compares_after: Option<Index>,
    last_compared: BTreeMap<MachineID, Index>,
}

struct State {
    digest: StateDigest,
    outline: Option<Outline>,
    machine: MachineID,
    release: ReleaseID,
}

thread_local! {
    static SEEN: RefCell<Seen> = RefCell::default();
}

/// The machine that has won the latest election.
pub(crate) fn leader() -> Option<MachineID> {
    SEEN.with_borrow(|seen| seen.leader)
}

/// The last entry that any replica has applied.
pub(crate) fn last_committed() -> Index {
    SEEN.with_borrow(|seen| seen.committed)
}

/// Forgets what we have observed, because a group that is restored from a backup starts a new log.
pub(crate) fn forget_group() {
    SEEN.take();
}

impl Observer for Checks {
    fn iterate(&self, replica: &mut dyn LoadedReplica, alarm: &AtomicBool) -> io::Result<Time> {
        let earlier_commit = raft_of(replica).commit;
        let result = replica.iterate(alarm);
        let raft = raft_of(replica);
        if is_alive() {
            if raft.log.base.index > earlier_commit.max(1) {
                count("installed snapshots");
                story::add_event(machine(), "gets a snapshot from the leader".into());
            }
            SEEN.with_borrow_mut(|seen| seen.follow(raft));
        }
        result
    }

    fn observe(&self, observation: Observation<'_>) {
        match observation {
            _ if !is_alive() => {}
            Observation::Persisting(update) => {
                SEEN.with_borrow_mut(|seen| seen.on_persisting(downcast(update)))
            }
            Observation::Applied { index, store } => {
                SEEN.with_borrow_mut(|seen| seen.on_applied(index));
                show(store, &mut |state| check_state(index, state));
            }
            Observation::Submitted { call, command } if scheduler::is_interruptible() => {
                story::begin_call(call, command, own_release());
                if leader() == Some(machine()) {
                    pause_task_now_and_then();
                }
            }
            Observation::Outcome { index, number, command, outcome } => {
                compare_outcome(index, number, command, outcome)
            }
            // If the view is not really frozen, it now gets the time to change.
            Observation::Frozen => scheduler::sleep(dice::up_to(Duration::from_millis(800))),
            Observation::Returning { call, result } => story::end_call(call, result),
            _ => {}
        }
    }
}

impl Seen {
    fn follow(&mut self, raft: &Raft) {
        if raft.leader == Some(raft.id) && raft.term > self.term {
            count("elections");
            self.term = raft.term;
            self.leader = Some(machine());
            story::add_event(machine(), "becomes the leader".into());
        }
    }

    fn on_persisting(&mut self, update: &LogUpdate<Transition, SnapshotData>) {
        let entries = (update.first..).zip(update.entries.iter().cloned());
        self.logs.entry(machine()).or_default().extend(entries);
    }

    fn is_consistency_check(&self, index: Index) -> bool {
        let entry = self.logs.get(&machine()).and_then(|log| log.get(&index));
        let is_check = |it: &Transition| matches!(it, Transition::ComputeHash { .. });
        entry.is_some_and(|entry| entry.transitions.iter().any(is_check))
    }

    fn on_applied(&mut self, index: Index) {
        let log = self.logs.entry(machine()).or_default();
        for index in self.committed + 1..=index {
            self.committed = index;
            for transition in log.get(&index).iter().flat_map(|it| it.transitions.iter()) {
                for command in transition.commands() {
                    story::add_commit(index, &command);
                }
            }
        }
    }
}

fn show(store: &dyn Any, look: &mut dyn FnMut(&dyn Any)) {
    plan().releases[own_release()].service.show(store, look);
}

fn assert_all(assertions: &[Closure], state: &dyn Any) -> Result<(), String> {
    caught(|| assertions.iter().for_each(|assert| assert(state)))
}

fn check_state(index: Index, state: &dyn Any) {
    if !is_alive() {
        return;
    }
    let release = &plan().releases[own_release()];
    let furthest = SEEN.with_borrow(|seen| seen.applied);
    SEEN.with_borrow_mut(|seen| seen.applied = furthest.max(index));
    let is_last = SEEN.with_borrow(|seen| seen.compares_after.is_some_and(|after| index > after));
    if (index > furthest || (index == furthest && is_last))
        && let Err(message) = assert_all(&release.invariants, state)
    {
        violate("your invariant", message);
    }
    // The replicas' own check cannot say where their states differ, so we have to come first.
    let is_due = index.is_multiple_of(COMPARISON_PERIOD)
        || SEEN.with_borrow(|seen| seen.is_consistency_check(index));
    if is_last || (is_due && plan().bad_release.is_none()) {
        match (release.digest)(state) {
            Ok(digest) => compare(index, digest, (release.outline)(state)),
            Err(error) => violate("the state can be stored", error),
        }
    }
}

fn compare(index: Index, digest: StateDigest, outline: Option<Outline>) {
    count("compared states");
    story::add_digest(index, digest.in_any_order);
    let own = Rc::new(State { digest, outline, machine: machine(), release: own_release() });
    let (first, agreed_at) = SEEN.with_borrow_mut(|seen| {
        let previous = replace(seen.last_compared.entry(own.machine).or_default(), index);
        (seen.states.entry(index).or_insert(own.clone()).clone(), previous)
    });
    if first.digest.matches_in_order(own.digest) {
        return;
    }
    let outlines = own.outline.as_ref().zip(first.outline.as_ref());
    let difference = outlines.and_then(|(own, first)| own.difference(first));
    let difference = difference.map(|text| format!(": {text}")).unwrap_or_default();
    let since = match agreed_at {
        1.. if agreed_at < index => format!(" It still agreed after entry {agreed_at}."),
        _ => String::new(),
    };
    let cause = if first.release == own.release {
        "Look for an `apply` that is not deterministic, as with the real clock or the order of a \
         `HashMap`, for a snapshot that leaves data out or is taken late, and for a `restore` \
         that leaves old data behind."
            .into()
    } else {
        format!(
            "That was the {} release, and this is the {} one. A release must not change what an \
             existing command does.",
            name_of_release(first.release),
            name_of_release(own.release)
        )
    };
    let message = format!(
        "after entry {index}, its state differs from the one that m{} had there{difference}.\
         {since}\n{cause}",
        first.machine
    );
    violate(REPLICAS_AGREE, message);
}

/// A new release may reword an error, so we only compare outcomes within one release.
fn compare_outcome(index: Index, number: usize, command: &[u8], outcome: &dyn Any) {
    let command = Bytes::copy_from_slice(command);
    let Some(name) = story::name_of(&command) else { return };
    let release = own_release();
    let own = plan().releases[release].service.describe_outcome(&command, outcome);
    let first = SEEN.with_borrow_mut(|seen| {
        seen.outcomes.entry((release, index, number)).or_insert_with(|| own.clone()).clone()
    });
    check!(
        story::is_same_text(&own, &first) || plan().bad_release.is_some(),
        REPLICAS_AGREE,
        "{name} in entry {index} returns {own}, but has returned {first} before. An outcome must only \
         depend on what a snapshot has, and no release may change what a command does."
    );
}

/// Fails unless a linearizable read succeeds, and its state passes these assertions.
pub(crate) fn read(replica: &dyn Replica, assertions: &[Closure]) -> Result<(), String> {
    let mut result = Err("the replica has no state".into());
    let mut assert = |state: &dyn Any| result = assert_all(assertions, state);
    replica.read(&mut |store| show(store, &mut assert)).map_err(|error| error.to_string())?;
    result
}

pub(crate) fn compare_from_now_on() {
    SEEN.with_borrow_mut(|seen| seen.compares_after = Some(seen.applied));
}

/// Fails until the machine has been compared since [`compare_from_now_on`].
pub(crate) fn check_compared(machine: MachineID) -> Result<(), String> {
    let is_compared =
        SEEN.with_borrow(|seen| seen.last_compared.get(&machine) > seen.compares_after.as_ref());
    if is_compared { Ok(()) } else { Err("the replica does not apply the last entry".into()) }
}
