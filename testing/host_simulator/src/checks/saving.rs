//! Checks when a replica saves its state, and what its snapshots, its log and its backlog cost.
//!
//! `rules` only sees the snapshots that reach a core. We see each one from the moment at which it
//! is begun, including that of a stop. A snapshot too many or a snapshot that gets lost harms no
//! client, so nothing else would notice.
//!
//! `logs` only learns of new entries at the end of an iteration, so some checks wait until then.

use crate::checks::logs::{self, Logs, Raft};
use crate::checks::replicas;
use crate::checks::rules::{
    AFTER_START, BACKLOG, FINISHED, LOG_COST, SAVED, SNAPSHOT_COST, TRUSTED, demand,
};
use crate::faults::moments::{self, Moment};
use crate::os::disk;
use crate::os::scheduler::{self, MachineID, Time, check, count, machine, now};
use crate::scenario::{DATA, GroupID, Kind, scenario};
use crate::workload::database::store_dir;
use crate::workload::ledger;
use little_raft::{Body, Index, LogId};
use little_raft_cluster::{SnapshotData, Transition};
use little_raft_system::simulator::{Action, Observation, SnapshotPurpose};
use little_raft_testkit::engine::limit;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::take;
use std::path::Path;

type Message = little_raft::Message<Transition, SnapshotData>;
type Update = little_raft::LogUpdate<Transition, SnapshotData>;

/// The snapshots that a run may take beyond what its load calls for. The first one comes early, and
/// a log that was long at the start takes two to shrink.
const SPARE_SNAPSHOTS: usize = 3;
/// A byte of the log is written once. But its segment is filled with zeros first, and doubles in
/// size whenever it grows.
const WRITES_PER_BYTE: usize = 3;
/// A record has a header and the members, and is padded to whole sectors.
const RECORD_BYTES: usize = 512;

/// One run of a replica, from a start to the next.
#[derive(Default)]
pub(crate) struct Saving {
    /// Whether it refuses or holds back calls because of the consistency check.
    hides_state: bool,
    /// Whether it may become outdated.
    has_old_release: bool,
    /// How many errors we had injected into its process at the start. Another may break its store.
    errors_at_start: usize,
    /// The entry after which its store began this run.
    started_at: Option<Index>,
    applied: Index,
    /// What its core knew to be committed at the end of the previous iteration.
    commit: Index,
    /// How many bytes of entries its core has before its snapshot.
    pub(crate) earlier_bytes: usize,
    /// Where its log began at the start.
    base: Option<Index>,
    /// The digests that it has computed of its present data, by round.
    digests: BTreeMap<Index, u64>,
    /// The latest snapshot that it has got from a leader.
    received: Index,
    /// The snapshots for its log that it has begun in this iteration, and the one before those.
    begun: Vec<Index>,
    previous: Index,
    /// How many it has begun, and for how many of them we know another reason than the load.
    snapshots: usize,
    excuses: usize,
    /// Those that it has neither given to its core nor reported as failed, and when they began.
    unfinished: Vec<(Index, Time)>,
    /// The latest snapshot that its core has handed to the storage since the previous write.
    unwritten: Option<LogId>,
    /// The last entry and the ledger's hash of each snapshot file that we have yet to check.
    files: Vec<(LogId, u64)>,
}

thread_local! {
    static RUNS: RefCell<BTreeMap<(GroupID, MachineID), Saving>> = RefCell::default();
    /// How many bytes each machine may have written to its segments by now.
    static LOG_BUDGETS: RefCell<BTreeMap<MachineID, usize>> = RefCell::default();
}

pub(crate) fn with<R>(
    group: GroupID, machine: MachineID, use_it: impl FnOnce(&mut Saving) -> R,
) -> R {
    RUNS.with_borrow_mut(|runs| use_it(runs.entry((group, machine)).or_default()))
}

/// The caller's machine is about to open its store, and to start a replica.
pub(crate) fn on_start(group: GroupID, has_old_release: bool) {
    let errors_at_start = scheduler::errors();
    with(group, machine(), |saving| {
        *saving = Saving { has_old_release, errors_at_start, ..Saving::default() }
    });
    ledger::with_command_time(group, take);
    allow_rewrite(machine());
}

/// We have damaged a file of this machine, so it may write its snapshot and its log again.
pub(crate) fn on_damage(group: GroupID, machine: MachineID) {
    with(group, machine, Saving::excuse_snapshot);
    allow_rewrite(machine);
}

/// A start cuts the last segment to size, writes its last record again, and lets it grow back.
fn allow_rewrite(machine: MachineID) {
    let stored = disk::with(machine, |disk| {
        let files = disk.volume.files(Path::new("/"));
        let segments =
            files.iter().filter(|(path, _)| path.extension() == Some("segment".as_ref()));
        segments.map(|(_, file)| disk.volume.bytes(*file).len()).sum::<usize>()
    });
    // A new segment begins with a 64th of its size.
    let scenario = scenario();
    let first_growth = (scenario.config.snapshot_bytes + scenario.state_bytes) / 64;
    allow_log_bytes(machine, stored + first_growth + 4 * RECORD_BYTES);
}

/// Returns the machine's new budget.
fn allow_log_bytes(machine: MachineID, bytes: usize) -> usize {
    LOG_BUDGETS.with_borrow_mut(|budgets| {
        let budget = budgets.entry(machine).or_default();
        *budget += WRITES_PER_BYTE * bytes;
        *budget
    })
}

/// Takes note of something that this group's replica on the caller's machine has done.
pub(crate) fn observe(group: GroupID, observation: Observation<'_>) {
    const TYPES: &str = "only a Handle starts replicas here";
    with(group, machine(), |saving| match observation {
        Observation::Acting(action) => saving.on_action(group, action),
        Observation::Applied { index, .. } => saving.on_applied(group, index),
        Observation::Delivering(it) => saving.on_delivery(it.downcast_ref().expect(TYPES)),
        Observation::Sending(it) => saving.on_sending(it.downcast_ref().expect(TYPES)),
        Observation::Persisting(it) => {
            let update = it.downcast_ref().expect(TYPES);
            saving.on_persisting(update);
            saving.check_backlog(group, update);
        }
        Observation::Writing(it) => saving.on_writing(it.downcast_ref().expect(TYPES)),
        _ => {}
    });
}

impl Saving {
    /// The replica has a reason for one more snapshot, such as a call.
    pub(crate) fn excuse_snapshot(&mut self) {
        self.excuses += 1;
    }

    pub(crate) fn on_loaded(&mut self, raft: &Raft) {
        self.base.get_or_insert(raft.log.base.index);
    }

    fn on_applied(&mut self, group: GroupID, index: Index) {
        if self.started_at.is_none() {
            // A store that begins in the middle of an entry only shows up once it has finished that.
            let is_within =
                |logs: &mut Logs| logs.begins_within_entry.get(&machine()) == Some(&true);
            self.started_at = Some(index - usize::from(logs::with(group, is_within)));
        }
        self.applied = index;
    }

    /// The calling thread has made a snapshot file durable, which ends at `last`.
    fn on_file(&mut self, last: LogId) {
        // An initial member may have any state, and the bootstrap compares those.
        if last != logs::ORIGIN
            && let Some(content) = ledger::last_serialized()
        {
            self.files.push((last, content.hash));
        }
    }

    fn on_action(&mut self, group: GroupID, action: Action<'_>) {
        match action {
            Action::Shows { is_trusted } => {
                self.hides_state = !is_trusted;
                if self.hides_state {
                    moments::report(Moment::StateIsHidden, group);
                }
            }
            Action::Digests { round, state } if round > self.received => {
                self.digests.insert(round, state);
            }
            Action::BeginsSnapshot { index, purpose } => {
                self.check_trust(group, index, purpose);
                if purpose == SnapshotPurpose::Compaction {
                    self.begun.push(index);
                    self.unfinished.push((index, now()));
                }
            }
            Action::StoresSnapshot { term, index } => self.on_file(LogId { term, index }),
            Action::ReportsFailedSnapshot => {
                self.unfinished.pop();
                self.excuse_snapshot();
            }
            _ => {}
        }
    }

    /// A state that is not good enough for a caller is not good enough to be saved. Whatever the
    /// replica has concluded, nor is one whose digest differs from a result that it has been given.
    fn check_trust(&self, group: GroupID, index: Index, purpose: SnapshotPurpose) {
        demand!(!self.hides_state, TRUSTED, "it hides its state, but saves it for {purpose:?}");
        for (&round, &own) in &self.digests {
            let agreed = logs::with(group, |logs| logs.agreed_digest(round, index));
            let differs = agreed.is_some_and(|agreed| agreed != own);
            check!(!differs, TRUSTED, "it has differed at {round}, but saves for {purpose:?}");
        }
    }

    fn on_delivery(&mut self, message: &Message) {
        if let Body::InstallSnapshot { snapshot, .. } = &message.body {
            self.received = self.received.max(snapshot.last_included_index);
            self.digests.clear();
            self.excuse_snapshot();
        }
    }

    fn on_sending(&self, message: &Message) {
        let Body::InstallSnapshot { snapshot, .. } = &message.body else { return };
        demand!(!self.hides_state, TRUSTED, "it hides its state, but announces {snapshot:?}");
        let start = self.started_at.unwrap_or(0);
        let is_recent = snapshot.last_included_index >= start;
        demand!(is_recent, AFTER_START, "it has started at {start}, but announces {snapshot:?}");
    }

    fn on_persisting(&mut self, update: &Update) {
        if let Some(snapshot) = &update.snapshot {
            self.unwritten = Some(snapshot.last());
        }
        let bytes = update.entries.iter().map(logs::size_of).sum::<usize>();
        let budget = allow_log_bytes(machine(), bytes + RECORD_BYTES);
        let written = disk::with(machine(), |disk| disk.bytes_to_segments);
        demand!(written <= budget, LOG_COST, "it has written {written} bytes, where {budget} do");
    }

    /// A replica may only add commands to its log while few committed ones wait for its store.
    fn check_backlog(&self, group: GroupID, update: &Update) {
        let mut transitions = update.entries.iter().flat_map(|entry| entry.transitions.iter());
        let has_commands = transitions.any(|it| matches!(it, Transition::Commands { .. }));
        // We don't see how far a store has got that skips the log.
        let may_skip = self.has_old_release
            || scheduler::errors() > self.errors_at_start
            || replicas::dir(group, machine()).is_rotten
            || logs::with(group, |logs| logs.has_lost_a_store);
        let Some(max_bytes) = limit("bytes to apply") else { return };
        if !has_commands || may_skip || self.started_at.is_none() {
            return;
        }
        let applied = self.applied.max(self.received);
        let size_at =
            |index| logs::with(group, |it| it.bytes_up_to(index) - it.bytes_up_to(index - 1));
        let sizes = Vec::from_iter((applied + 1..=self.commit).map(size_at));
        // The store may be in the middle of a batch, whose last entry can have any size.
        let batch_bytes = limit("bytes in a commit").unwrap_or(0);
        let waiting = sizes.iter().sum::<usize>() - sizes.iter().max().unwrap_or(&0);
        // We count a little more for each command than the library does.
        let allowed = (max_bytes + batch_bytes) * 9 / 8;
        demand!(waiting <= allowed, BACKLOG, "{waiting} bytes are waiting, and {allowed} may");
    }

    fn on_writing(&mut self, update: &Update) {
        let Some(unwritten) = self.unwritten.take() else { return };
        let has_it = update.snapshot.as_ref().is_some_and(|it| it.last() == unwritten);
        demand!(has_it, FINISHED, "the snapshot at {unwritten:?} does not reach the storage");
    }

    /// Call this after each iteration, once `logs` has seen it.
    pub(crate) fn check_iteration(&mut self, group: GroupID, raft: &Raft, is_stopping: bool) {
        logs::with(group, |logs| {
            for index in take(&mut self.begun) {
                self.check_cost(group, logs, index);
            }
            let base = logs.bytes_up_to(raft.log.base.index);
            self.earlier_bytes = logs.bytes_up_to(raft.log.snapshot_last().index) - base;
            let commit = logs.last_committed().index;
            for (last, hash) in self.files.extract_if(.., |(last, _)| last.index <= commit) {
                let state = logs.state_after(last).filter(|_| logs.is_committed(last));
                let is_right = state.is_some_and(|state| state.hash == hash);
                demand!(is_right, SAVED, "the file for {last:?} does not hold {state:?}");
            }
        });
        self.commit = raft.commit;
        self.unfinished.retain(|(index, _)| *index > raft.log.snapshot_last().index);
        // A stop cancels a snapshot, and a replica that no longer applies the log skips it. That
        // may happen to an old release, and to a state that has diverged.
        if is_stopping || self.has_old_release || replicas::dir(group, machine()).is_rotten {
            self.unfinished.clear();
        }
        check!(self.unfinished.len() <= 1, FINISHED, "these have begun: {:?}", self.unfinished);
    }

    /// Checks that the load calls for a snapshot at `index`, unless something else does.
    fn check_cost(&mut self, group: GroupID, logs: &Logs, index: Index) {
        let previous = std::mem::replace(&mut self.previous, index);
        let commands = logs.commands_up_to(index);
        let is_compared = |round: &Index| logs.commands_up_to(*round) == commands;
        let is_quiet = self.digests.keys().any(is_compared);
        let scenario = scenario();
        // A store that has lost its file keeps its data in snapshots, like one in memory.
        let file = store_dir(Path::new(DATA), group).join("data");
        let has_file = disk::with(machine(), |disk| disk.volume.find(&file).is_ok());
        let is_durable = scenario.kind == Kind::DurableStore;
        if is_quiet && !(is_durable && has_file) && logs.commands_up_to(previous) < commands {
            return count("snapshots of a quiet state");
        }
        self.snapshots += 1;
        let state_bytes = if is_durable { 0 } else { scenario.state_bytes };
        // Each replica draws an interval that is a little shorter or longer.
        let interval = scenario.config.snapshot_bytes.max(state_bytes) * 7 / 8;
        let load = logs.bytes_up_to(index).saturating_sub(logs.bytes_up_to(self.base.unwrap_or(0)));
        // Each second of commands may call for one too, because a start would repeat them.
        let command_time = ledger::with_command_time(group, |time| *time);
        let seconds = if is_durable && has_file { 0 } else { command_time.as_secs() as usize };
        let allowed = load / interval.max(1) + seconds + self.excuses + SPARE_SNAPSHOTS;
        let taken = self.snapshots;
        demand!(taken <= allowed, SNAPSHOT_COST, "it has taken {taken} for {load} bytes");
    }

    /// Whether each snapshot that began before this time has been stored or reported as failed.
    pub(crate) fn has_finished_snapshots(&self, time: Time) -> bool {
        self.unfinished.iter().all(|(_, began_at)| *began_at >= time)
    }
}
