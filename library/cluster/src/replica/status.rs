//! The one place where other threads see a replica's status, and wait for it to change.
//!
//! Its lock is never held during I/O or the user's code, so it can be read while the replica hangs.
//! A replica that publishes nothing for an election timeout is *stuck*, for example on its disk. If
//! it was the leader, it may have been replaced, so we show it as a follower without a leader.

use super::lifecycle::{Lifecycle, ReplicaStage};
use crate::api::config::CENTURY;
use crate::api::health::{LastCheck, Update};
use crate::api::pending::Wakers;
use crate::protocol::meta::Addresses;
use crate::protocol::stats::GroupHealth;
use crate::storage::crash_marker::CommandPlace;
use crate::storage::space::SpaceEstimate;
use crate::util::rollout::Rollout;
use little_raft::{Index, ReplicaID, Role, Status};
use little_raft_system as system;
use little_raft_system::files::Space;
use little_raft_system::sync::Mutex;
use little_raft_system::thread::block_on;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::mem::{replace, take};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// A replica counts as cut off after this many of its shortest election timeouts without a leader. That
/// leaves room for an election with two split votes.
const CUT_OFF_TIMEOUTS: u32 = 8;

/// All that a replica has published about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaStatus {
    pub(crate) lifecycle: Lifecycle,
    /// The ID of our group, or `None` until we are a member.
    pub(crate) group_id: Option<u64>,
    /// Whether all members run this release of the library.
    pub(crate) rollout: Rollout,
    /// The addresses of the latest membership.
    pub(crate) members: Addresses,
    /// The voters among `members`. Unlike `core`, this field outlasts a stop.
    pub(super) voters: BTreeSet<ReplicaID>,
    /// The last entry that the store has applied or skipped.
    pub(crate) applied: Index,
    /// The last entry that the store has applied rather than skipped.
    pub(super) survived: Index,
    /// The index that the store must have applied to be ready, or `None` without recent news from a
    /// leader.
    pub(super) required: Option<Index>,
    /// When the oldest entry that is waiting for the store was committed. `None` if there is no
    /// such entry, or if the store is not making progress.
    pub(super) backlog_since: Option<Instant>,
    /// The latest report of the current leader.
    pub(super) group_health: Option<GroupHealth>,
    /// The result of our own latest consistency check. `group_health` has it too, but a moment
    /// later.
    pub(super) last_check: Option<LastCheck>,
    /// Why the latest snapshot has failed, if it has.
    pub(super) snapshot_error: Option<String>,
    /// Whether a start would fail, because the snapshot is missing or corrupt.
    pub(super) has_lost_snapshot: bool,
    pub(super) space_estimate: SpaceEstimate,
    /// The space on our disk, and when to measure it again.
    pub(super) space: Option<Space>,
    pub(super) measure_space_at: Option<Instant>,
    /// The last entry in the latest snapshot or checkpoint.
    pub(super) snapshot_index: Index,
    /// The size of the log's files, once we have looked.
    pub(super) log_bytes: Option<u64>,
    /// The command in which the previous run died.
    pub(super) fatal_command: Option<CommandPlace>,
    /// The core's status at the end of its latest iteration. `None` before the first one, and once
    /// the replica's thread is done.
    core: Option<Status>,
    /// When we count as stuck, unless another iteration ends first.
    stuck_at: Option<Instant>,
    /// Whether we are a member, and have had no leader for a while.
    pub(crate) is_cut_off: bool,
    /// When `is_cut_off` becomes true, unless we hear from a leader first.
    cut_off_at: Option<Instant>,
    /// What subscribers are told, apart from `applied`.
    update: Update,
}

/// A replica's status, which other threads can read and wait for. Clones refer to the same status.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusWatch {
    watched: Arc<Mutex<Watched>>,
}

#[derive(Debug, Default)]
struct Watched {
    status: ReplicaStatus,
    /// The watchers that are waiting, by their deadlines and their IDs.
    waiting: BTreeMap<(Instant, u64), Waker>,
    next_id: u64,
    /// How many watchers want to hear of each entry at once. `has_been_used` says whether a call or
    /// a watcher has needed the latest entries since the previous `take_is_in_use`.
    eager_watchers: usize,
    has_been_used: bool,
}

/// Lets one thread or task wait until the replica starts, has a new [`Update`], or stops.
#[derive(Debug)]
pub(crate) struct Watcher {
    id: u64,
    /// The deadline of its latest wait.
    deadline: Instant,
    is_eager: bool,
    watch: StatusWatch,
}

impl ReplicaStatus {
    /// Takes the core's status, which stays true for at most `election_timeout`.
    pub(super) fn set_core(&mut self, core: Status, now: Instant, election_timeout: Duration) {
        self.update = Update { leader: core.leader, term: core.term, applied: 0 };
        if core.leader.is_some() || self.group_id.is_none() || self.cut_off_at.is_none() {
            self.cut_off_at = now.checked_add(election_timeout.saturating_mul(CUT_OFF_TIMEOUTS));
            self.is_cut_off = false;
        }
        self.core = Some(core);
        self.stuck_at = now.checked_add(election_timeout);
    }

    pub(super) fn clear_core(&mut self) {
        self.core = None;
        self.stuck_at = None;
        self.space = None;
    }

    /// The core's status, or `None` unless the replica is running.
    pub(crate) fn core(&self, now: Instant) -> Option<Status> {
        let mut core = self.core.clone()?;
        core.applied = self.applied;
        if self.is_stuck(now) {
            core.leader = None;
            core.role = Role::Follower;
        }
        Some(core)
    }

    /// The address of the leader, if we are hearing from one.
    pub(crate) fn leader(&self, now: Instant) -> Option<String> {
        Some(self.members.get(&self.core(now)?.leader?)?.to_string())
    }

    /// Whether the store lags too far behind the others' for this replica to be ready.
    pub(super) fn is_behind(&self, own_id: ReplicaID) -> bool {
        self.required.is_none_or(|required| self.applied < required)
            || self.group_health.as_ref().is_some_and(|report| report.is_behind(own_id))
    }

    pub(super) fn is_stuck(&self, now: Instant) -> bool {
        self.stuck_at.is_some_and(|at| now > at)
    }

    /// A stuck replica cannot tell its subscribers that it has lost its leader, so the ticker does.
    pub(super) fn on_tick(&mut self, now: Instant) {
        if self.is_stuck(now) {
            self.update.leader = None;
        }
        self.is_cut_off = self.cut_off_at.is_some_and(|at| now > at);
    }

    pub(super) fn update(&self) -> Update {
        let is_shown = self.lifecycle.is_readable() && !self.is_loading();
        Update { applied: if is_shown { self.applied } else { 0 }, ..self.update }
    }

    fn is_loading(&self) -> bool {
        self.core.is_none() && !self.lifecycle.is_stopped()
    }

    /// The part of the status that watchers care about. Watchers are only woken if this summary
    /// changes, and not after every heartbeat.
    fn summary(&self) -> impl PartialEq + use<> {
        (self.is_loading(), self.is_cut_off, self.update(), self.lifecycle.check_running())
    }
}

impl StatusWatch {
    pub(crate) fn read<R>(&self, read: impl FnOnce(&ReplicaStatus) -> R) -> R {
        read(&self.watched.lock().status)
    }

    pub(super) fn stage(&self) -> ReplicaStage {
        self.read(|status| status.lifecycle.stage().clone())
    }

    pub(super) fn edit(&self, edit: impl FnOnce(&mut ReplicaStatus)) {
        self.edit_and_wake_later(&mut Wakers::default(), edit);
    }

    /// Edits the status, and leaves it to the caller to wake the watchers, because the caller holds
    /// a lock that they may need.
    pub(super) fn edit_and_wake_later(
        &self, wakers: &mut Wakers, edit: impl FnOnce(&mut ReplicaStatus),
    ) {
        let mut watched = self.watched.lock();
        if watched.waiting.is_empty() {
            return edit(&mut watched.status);
        }
        let before = watched.status.summary();
        edit(&mut watched.status);
        if watched.status.summary() != before {
            for waker in take(&mut watched.waiting).into_values() {
                wakers.push(waker);
            }
        }
    }

    /// Creates a watcher. While one that `is_eager` exists, the replica does not count as idle, so
    /// the leader sends it each entry at once.
    pub(crate) fn watcher(&self, is_eager: bool) -> Watcher {
        let mut watched = self.watched.lock();
        watched.next_id += 1;
        watched.eager_watchers += usize::from(is_eager);
        watched.has_been_used |= is_eager;
        Watcher { id: watched.next_id, deadline: system::now(), is_eager, watch: self.clone() }
    }

    /// Keeps the replica from counting as idle. This is for calls that need the latest entries, but
    /// may finish too quickly to show up as open calls.
    pub(crate) fn on_use(&self) {
        self.watched.lock().has_been_used = true;
    }

    /// Whether anybody cares how soon we apply the log, apart from the open calls. That includes a
    /// clean stop that is in progress. Resets `has_been_used`.
    pub(super) fn take_is_in_use(&self) -> bool {
        let mut watched = self.watched.lock();
        take(&mut watched.has_been_used)
            || watched.eager_watchers > 0
            || watched.status.lifecycle.is_draining()
    }

    /// Wakes the watchers whose deadline has passed.
    pub(super) fn expire(&self, now: Instant) {
        let mut wakers = Wakers::default();
        let mut watched = self.watched.lock();
        for (_, waker) in watched.waiting.extract_if(..=(now, u64::MAX), |_, _| true) {
            wakers.push(waker);
        }
    }

    /// Blocks until the replica has published its first status, or has stopped.
    pub(super) fn wait_while_loading(&self) {
        let mut watcher = self.watcher(false);
        let never = system::now() + CENTURY;
        let is_loaded = |status: &ReplicaStatus| (!status.is_loading()).then_some(());
        block_on(poll_fn(|context| watcher.poll(context, never, is_loaded)));
    }
}

impl Watcher {
    /// Polls the status, and is ready once `check` returns `Some`. Until then, we wake the caller
    /// when the status's `summary` changes, and after `deadline`.
    pub(super) fn poll<R>(
        &mut self, context: &Context<'_>, deadline: Instant,
        check: impl FnOnce(&ReplicaStatus) -> Option<R>,
    ) -> Poll<R> {
        let mut watched = self.watch.watched.lock();
        watched.waiting.remove(&(replace(&mut self.deadline, deadline), self.id));
        if let Some(result) = check(&watched.status) {
            return Poll::Ready(result);
        }
        watched.waiting.insert((deadline, self.id), context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut watched = self.watch.watched.lock();
        watched.waiting.remove(&(self.deadline, self.id));
        watched.eager_watchers -= usize::from(self.is_eager);
    }
}
