//! Implements the core's two traits, and so connects the core to all features.
//!
//! In each iteration of its loop, the core asks us for messages and proposals, writes its log, and
//! gives us the committed entries. Then it reports its status, and we run
//! [`Driver::end_iteration`]. That is the main loop of this library, so begin there.

use super::apply::applier::{Applier, Event};
use super::apply::batch::QueuedEntry;
use super::apply::snapshot_policy::{SnapshotPolicy, Taken};
use super::apply::worker::{ApplyWorker, Work};
use super::lifecycle::{Lifecycle, ReplicaStage};
use super::log_writer::{CoreStorage, LogWriter};
use super::router::{ForDriver, Router};
use super::scrubber::Scrubber;
use super::shared::Shared;
use crate::api::error::Error;
use crate::api::health::{SnapshotProgress, SnapshotTask};
use crate::api::store::{Owner, Position};
use crate::calls::decisions::Decision;
use crate::consistency::replica::{DigestVerifier, Purpose, Standing};
use crate::protocol::check::{CheckResult, DigestOutcome, Finding, Urgency};
use crate::protocol::entry::{ENTRY_BYTES, Transition, contains, entry_size};
use crate::protocol::message::{PeerMessage, RaftMessage};
use crate::protocol::meta::ORIGIN;
use crate::protocol::nomination::Nominations;
use crate::protocol::snapshot::SnapshotData;
use crate::snapshot::sender::OfferedSnapshot;
use crate::storage::applied::AppliedFile;
use crate::storage::crash_marker::CrashMarker;
use crate::storage::files::is_missing;
use crate::storage::log::WalHandle;
use crate::storage::snapshot_files::SnapshotFiles;
use crossbeam_channel::{Receiver, unbounded};
use little_raft::{Cluster, Hint, Index, LogId, LogUpdate, ReadState, RejectionReason, ReplicaID};
use little_raft::{Request, Snapshot, StateMachine, Status, TransitionState};
use little_raft_system as system;
use little_raft_system::simulator::{Action, Observation, SnapshotPurpose, observe, simulator};
use little_raft_system::sync::Mutex;
use little_raft_system::thread;
use std::io;
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// We warn of a task that has been idle for this many of the longest election timeouts.
const STALL_IN_ELECTIONS: u32 = 15;

pub(super) struct Driver {
    shared: Arc<Shared>,
    /// The router holds our directory, so this has to be dropped first.
    log: Arc<Mutex<LogWriter>>,
    wal: WalHandle,
    worker: ApplyWorker,
    events: Receiver<Event>,
    /// The last entry that we have given to the worker. For the core, that is the last applied one.
    queued: LogId,
    /// Whether the core has paused in the middle of the entry after it.
    is_in_entry: bool,
    snapshot_policy: SnapshotPolicy,
    /// A snapshot that the core has yet to take from us.
    finished: Option<Snapshot<SnapshotData>>,
    /// Set if the current entry has a `ComputeHash`.
    round: Option<Purpose>,
    /// The index of the snapshot from the leader that the store is restoring.
    installing: Option<Index>,
    applied_file: Option<AppliedFile>,
    router: Router,
    verifier: DigestVerifier,
    /// What we have last told the lifecycle about the verifier's conclusion.
    published: Standing,
    /// Unlike `published`, this stays set while a restart gives our data another chance.
    has_diverged: bool,
    /// A snapshot that has arrived to repair our store, until the worker has got far enough.
    repair: Option<Snapshot<SnapshotData>>,
    scrubber: Scrubber,
    /// The ID with which the current core was started.
    core_id: ReplicaID,
}

/// The files that the driver's parts work on. A replica in memory only has its log.
pub(super) struct Files {
    pub(super) log: LogWriter,
    pub(super) snapshots: Option<SnapshotFiles>,
    pub(super) wal: WalHandle,
    pub(super) applied_file: Option<AppliedFile>,
    pub(super) crash_marker: Option<CrashMarker>,
}

impl Driver {
    /// `last` is the last entry that readers may have seen before our start.
    pub(super) fn new(
        shared: Arc<Shared>, router: Router, verifier: DigestVerifier, owner: Owner, last: LogId,
        files: Files,
    ) -> io::Result<Driver> {
        let Files { log, snapshots, wal, applied_file, crash_marker } = files;
        // A new applier has to know whether it may trust the digest that the store has kept.
        shared.is_suspect.store(verifier.is_suspect(), SeqCst);
        let (send_event, events) = unbounded();
        shared.status.edit(|status| status.group_id = Some(owner.group));
        let applier =
            Applier::new(shared.clone(), snapshots.clone(), owner, last, crash_marker, send_event);

        let mut driver = Driver {
            log: Arc::new(Mutex::new(log)),
            wal: wal.clone(),
            worker: ApplyWorker::start(&shared, applier)?,
            events,
            queued: LogId::default(),
            is_in_entry: false,
            snapshot_policy: SnapshotPolicy::new(shared.clone()),
            finished: None,
            round: None,
            installing: None,
            applied_file,
            scrubber: Scrubber::new(shared.clone(), snapshots, wal),
            verifier,
            published: Standing::default(),
            has_diverged: false,
            repair: None,
            core_id: shared.mailbox.id(),
            router,
            shared,
        };
        driver.follow_verifier();
        Ok(driver)
    }

    pub(super) fn storage(&self) -> CoreStorage {
        CoreStorage { writer: self.log.clone() }
    }

    /// Before the core starts, applies the log up to `committed`. It begins after `resumed` if the
    /// store has got that far by itself, and otherwise with the stored snapshot.
    ///
    /// The core would apply these entries too, but only once a leader has told it that they are
    /// committed, because Raft does not persist the commit index. Without a quorum, our state would
    /// stay older than what we showed before the restart. So we make the same calls as the core's
    /// own loop, and it goes on from `get_applied_index`.
    pub(super) fn replay(
        &mut self, stored: &LogUpdate<Transition, SnapshotData>, resumed: Option<Position>,
        committed: LogId,
    ) {
        let Some(snapshot) = &stored.snapshot else { return };
        self.snapshot_policy.on_restored(snapshot);
        self.queued = resumed.map_or(snapshot.last(), |position| position.last);
        let stage = self.shared.status.stage();
        let is_in_entry = resumed.is_some_and(|position| position.commands > 0);
        let can_compare = stage.is_applying() && !is_in_entry;
        let agreed =
            if can_compare { self.shared.log.lock().agreed_for(self.queued.index) } else { None };
        let needs_digest = self.verifier.on_start(self.queued.index, agreed);
        if stage == ReplicaStage::Missing {
            self.verifier.on_missing(self.queued.index);
        }
        self.look_ahead();
        match resumed {
            Some(position) => self.worker.push(Work::Resume(position)),
            None if stage.is_applying() => self.worker.push(Work::Restore(snapshot.clone())),
            None => {}
        }
        if needs_digest {
            self.queue_digest(Purpose::Start);
        }
        // `committed` comes from the `applied` file, which may be lost, or older than the start of
        // the log.
        let committed = if contains(stored, committed) { committed.index } else { 0 };
        // An entry that the store has begun is committed too, and nothing else may happen until it is finished.
        let committed = committed.max(self.queued.index + usize::from(is_in_entry));
        // So is one that a quorum has agreed on, and with that we can verify our state on our own.
        let committed =
            committed.max(self.shared.log.lock().rounds().agreed.map_or(0, |it| it.round));
        let earlier = stored
            .entries
            .iter()
            .take((snapshot.last_included_index + 1).saturating_sub(stored.first));
        self.snapshot_policy
            .count_earlier_bytes(earlier.map(|it| ENTRY_BYTES + entry_size(it)).sum());
        for (index, entry) in (stored.first..).zip(&stored.entries) {
            if index <= snapshot.last_included_index {
                continue;
            }
            if index <= self.queued.index {
                self.snapshot_policy.count_bytes(entry_size(entry));
                self.snapshot_policy.count_entry();
            } else if index <= committed {
                for transition in entry.transitions.iter() {
                    self.apply_borrowed(transition);
                }
                self.register_applied_index(index, entry.term);
            }
        }
    }

    /// Gives each feature its turn. The core's log is durable up to its commit index.
    fn end_iteration(&mut self, mut status: Status, now: Instant) {
        // First we find out who we are. We may have been removed, and a fenced replica follows no
        // leader. All later steps depend on who leads.
        self.router.on_status(&mut status, self.queued.term, now);

        // These are every replica's duties. The applier may report a digest that shows us to have
        // diverged, and we have to know that before we send anybody our snapshot.
        self.router.adapt_timeouts(&status, now);
        let known_up_to = self.wanted_snapshot().map_or(status.commit, |index| index - 1);
        self.router.fetch_snapshot(status.term, known_up_to, now);
        self.router.send_note(&status, now);
        self.handle_events(now);
        self.carry_out_decisions();
        self.request_consistency_check(&status, now);

        // These are mostly the leader's. Its decisions come last, because a membership change
        // depends on the members' health, and a snapshot that waits to be sent makes a consistency
        // check urgent.
        self.check_health(&status, now);
        self.router.announce_commit(&status);
        self.catch_up_followers(&status, now);
        self.advance_log(&status, now);
        let answers = self.router.advance_changes_and_checks(&status, now);

        // Now our callers get their results. We publish the status before we answer a change, so
        // that its caller sees the new members there.
        self.worker.settle_calls();
        self.publish(status, now);
        self.router.flush(answers);
        self.handle_arrivals();

        // Any step above may have left work for the core, so only now do we ask it to come back.
        self.router.schedule_hints_and_request();
        self.begin_work(now);
        self.update_applied_file(now, self.shared.config.heartbeat_interval);
    }

    /// Begins the next write. If we lead, our next entry waits until the log is durable.
    fn advance_log(&mut self, status: &Status, now: Instant) {
        let mut log = self.log.lock();
        log.end_iteration(status);
        if log.is_durable() {
            self.router.on_persisted(now);
        }
    }

    /// Updates our statistics, and looks after our files. If we lead, also tells the
    /// members how the group is doing, and hands over if another voter would do better.
    fn check_health(&mut self, status: &Status, now: Instant) {
        if !self.router.update_stats(status, now) {
            return;
        }
        self.warn_of_stalls();
        if self.snapshot_policy.needs_entry(self.queued, now) {
            self.router.send_to_leader(PeerMessage::EntryRequest);
        }
        self.check_files(status, now).unwrap_or_else(|error| self.shared.fail(error));
        let snapshots_fail =
            self.snapshot_policy.cannot_serve_followers() || !self.verifier.trusts_state();
        self.router.report_health(status, snapshots_fail, now);
    }

    /// If we lead, sends old entries or a snapshot to the followers that are far behind.
    fn catch_up_followers(&mut self, status: &Status, now: Instant) {
        if self.published != self.verifier.standing() {
            self.follow_verifier();
        }
        let supply = |is_in_use| self.snapshot_policy.supply(&self.verifier, is_in_use);
        self.router.catch_up_followers(status, supply, now);
        let has_diverged = matches!(self.verifier.standing(), Standing::Diverged { .. });
        if has_diverged && self.router.needed_snapshot_bytes().is_some() {
            self.shared.mailbox.logger.warn(
                "leads although it has diverged, so a member that needs a snapshot has to wait: \
                 start a healthy voter, or see `status` here",
            );
        }
    }

    /// Frees the compacted entries that no member needs, and lets the scrubber do its work.
    fn check_files(&mut self, status: &Status, now: Instant) -> io::Result<()> {
        self.router.trim_log(status, self.snapshot_policy.bytes_for_absent_members());

        // The core may have yet to store the snapshot that replaces a lost one.
        if self.snapshot_policy.latest() <= self.shared.log.lock().snapshot {
            let excess = self.wal.with(|wal| wal.segment_excess());
            self.snapshot_policy.count_segment_excess(excess.unwrap_or(0));
            let repair_small_files = || self.router.repair_small_files();
            self.scrubber.poll(&mut self.log.lock(), repair_small_files, status.commit, now)?;
        }
        self.router.on_files_checked(self.scrubber.files_checked());
        Ok(())
    }

    /// Warns of the snapshots and backups that are getting nowhere, and of a log that keeps growing.
    fn warn_of_stalls(&mut self) {
        let Shared { config, mailbox, .. } = &*self.shared;
        let patience = config.longest_election_timeout() * STALL_IN_ELECTIONS;
        let mut stalled = mailbox.meters.read();
        stalled.retain(|progress| progress.idle > patience);
        for SnapshotProgress { task, .. } in &stalled {
            mailbox.logger.warn(&format!(
                "has made no progress with {task} for over {patience:?}: check the disk, the network and the store's code"
            ));
        }
        self.snapshot_policy.set_stalled(stalled.iter().any(|it| it.task == SnapshotTask::Writing));
        if let Some(bytes) = self.snapshot_policy.excess_bytes() {
            mailbox.logger.warn(&format!(
                "has over {} MiB of log in memory and on disk, because it has finished no snapshot: see its other warnings",
                bytes >> 20
            ));
        }
    }

    /// Acts on the messages that the router has put aside for our own parts.
    fn handle_arrivals(&mut self) {
        for arrival in self.router.take_arrivals() {
            match arrival {
                ForDriver::DigestRequest { from, round } => {
                    if let Some(report) = self.verifier.report(round) {
                        self.router.send(from, PeerMessage::DigestReport(report));
                    }
                }
                ForDriver::Damage => self.scrubber.on_damage(),
                ForDriver::SnapshotAnnounced(index) => self.verifier.on_receiving_snapshot(index),
                // The core ignores a snapshot that its log has no need for.
                ForDriver::SnapshotComplete(snapshot) => {
                    if self
                        .wanted_snapshot()
                        .is_some_and(|index| snapshot.last_included_index >= index)
                    {
                        self.repair = Some(snapshot);
                    }
                }
            }
        }
    }

    /// Stores what the verifier has concluded, and tells our peers and our callers. Returns false if
    /// the disk has failed.
    fn follow_verifier(&mut self) -> bool {
        let is_stored = self.router.store_check(&self.verifier, self.wanted_snapshot());
        self.shared.is_suspect.store(self.verifier.is_suspect(), SeqCst);
        let standing = self.verifier.standing();
        if replace(&mut self.published, standing) != standing {
            self.shared.set_standing(standing);
        }
        let had_diverged = self.has_diverged;
        self.has_diverged = self.verifier.meta().diverged_at.is_some();
        if had_diverged && !self.has_diverged {
            // This is a warning, so that whoever has seen the error in the log sees this too.
            log::warn!("{} no longer counts as diverged", self.shared.mailbox.logger.name());
        }
        is_stored
    }

    /// If our store needs a snapshot although our log does not, the least index that will do.
    fn wanted_snapshot(&self) -> Option<Index> {
        if self.repair.is_some() { None } else { self.verifier.wanted_snapshot() }
    }

    /// Acts on what the applier has finished. Like `begin_work`, this also runs after each entry.
    fn handle_events(&mut self, now: Instant) {
        while let Ok(event) = self.events.try_recv() {
            match event {
                Event::Durable(files) => {
                    self.snapshot_policy.set_durable(!files.iter().any(|file| is_missing(file)));
                    self.scrubber.watch_store(Some(files));
                }
                Event::Snapshot(taken) => {
                    if matches!(taken, Taken::Done(_)) {
                        self.scrubber.on_snapshot();
                    }
                    if let Some(snapshot) = self.snapshot_policy.on_taken(taken) {
                        self.on_snapshot(snapshot);
                    }
                }
                Event::SnapshotForFollower(taken, membership) => {
                    if matches!(taken, Taken::TooLarge) {
                        self.router.on_snapshot_too_large();
                    }
                    if let Some(snapshot) = self.snapshot_policy.on_taken_for_follower(taken, now) {
                        self.router.on_snapshot_for_follower(
                            OfferedSnapshot { snapshot, membership },
                            now,
                        );
                    }
                }
                Event::Digest { index, outcome, cost } => self.on_digest(index, outcome, cost, now),
                Event::Scanned { index, outcome, cost, matches } => {
                    if let Some(matches) = matches {
                        self.on_digest_checked(matches, now);
                    }
                    if let Some(outcome) = outcome {
                        // If the stored digest is right, the next round needs no scan.
                        let cost = if matches == Some(true) { Duration::ZERO } else { cost };
                        self.on_digest(index, outcome, cost, now);
                    }
                }
                Event::Measured(bytes) => self.snapshot_policy.on_measured(bytes),
                Event::Restored(index) if self.installing == Some(index) => {
                    self.verifier.on_installed();
                    // Until that has been compared, the group is less able to outvote anybody.
                    if self.shared.config.consistency_check_interval.is_some() {
                        self.router.send_to_leader(PeerMessage::CheckRequest(Urgency::Now));
                    }
                    self.follow_verifier();
                }
                Event::Restored(_) => {}
            }
        }
    }

    fn on_snapshot(&mut self, snapshot: Snapshot<SnapshotData>) {
        self.router.on_snapshot(&snapshot);
        self.finished = Some(snapshot);
        // The core needs another iteration to persist it, and somebody may be waiting for that.
        self.shared.mailbox.wake();
    }

    fn on_digest(&mut self, index: Index, outcome: DigestOutcome, cost: Duration, now: Instant) {
        self.snapshot_policy.set_digesting(false);
        // A stop cancels a scan, which must not pass for a comparison.
        if self.shared.mailbox.should_halt() && outcome == DigestOutcome::Skipped {
            return;
        }
        if let Some(digest) = outcome.digest() {
            Action::Digests { round: index, state: digest }.observe();
            self.router.on_digest_cost(cost);
        }
        self.verifier.on_own_digest(index, outcome, now);
        self.follow_verifier();
        if let Some(report) = self.verifier.report(index) {
            self.router.send_to_leader(PeerMessage::DigestReport(report));
        }
    }

    fn on_digest_checked(&mut self, matches: bool, now: Instant) {
        self.verifier.on_stored_digest_checked(matches, now);
        if !matches {
            self.shared.mailbox.logger.warn(
                "has data that does not match its digest: run `replace-data` here. If all members \
                 report this, check that `scan` and `digest` compute the same hash",
            );
        }
    }

    fn on_check_result(&mut self, result: CheckResult, now: Instant) {
        self.verifier.on_result(result, now);
        self.follow_verifier();
        self.router.on_check_result(result.round, now);
        // What we find in the log that we replay may be long over.
        if self.router.has_known_a_leader() && result.finding == Finding::Disputed {
            self.shared.mailbox.logger.warn(
                "sees that the replicas' states differ, and no quorum agrees. All replicas keep \
                 running: if you are upgrading, roll back. Check that all writes are \
                 deterministic, and run `replace-data` at the replicas that are wrong",
            );
        }
    }

    /// While we are starting, holds our calls back if the log has a digest that we have yet to match.
    fn look_ahead(&mut self) {
        if self.verifier.is_starting() {
            self.verifier.look_ahead(self.shared.log.lock().rounds());
            self.follow_verifier();
        }
    }

    fn queue_digest(&mut self, purpose: Purpose) {
        self.snapshot_policy.set_digesting(true);
        self.worker.push(Work::Digest(purpose));
    }

    fn carry_out_decisions(&mut self) {
        let calls = self.shared.calls.lock().decisions.take();
        for call in calls {
            match (call.decision, self.shared.status.stage()) {
                (Decision::ReplaceData, _) => self.verifier.replace_data(),
                // We cannot apply the log to this state, so it is of no use to anybody.
                (Decision::KeepState, ReplicaStage::Outdated(reason)) => {
                    let result = Err(Error::Outdated(reason));
                    self.shared.update_calls(|_, wakers| call.promise.resolve(result, wakers));
                    continue;
                }
                (Decision::KeepState, _) => {
                    if self.verifier.keep_state() {
                        self.snapshot_policy.hurry();
                    }
                }
            }
            let is_stored = self.follow_verifier();
            let result = if is_stored { Ok(()) } else { Err(Error::OutcomeUnknown) };
            self.shared.update_calls(|_, wakers| call.promise.resolve(result, wakers));
        }
    }

    fn queue_restore(&mut self, snapshot: Snapshot<SnapshotData>) {
        self.verifier.on_restoring(snapshot.last_included_index);
        // A restore may move the store to other files.
        self.scrubber.watch_store(None);
        self.snapshot_policy.on_restored(&snapshot);
        self.worker.push(Work::Restore(snapshot));
    }

    /// Replaces the store's data with a snapshot from within our log, and applies the rest again.
    fn repair(&mut self, snapshot: Snapshot<SnapshotData>) {
        let entries =
            self.shared.log.lock().entries(snapshot.last_included_index + 1..=self.queued.index);
        self.installing = Some(snapshot.last_included_index);
        self.queue_restore(snapshot.clone());
        let rounds = self.shared.log.lock().rounds();
        for (index, entry) in entries {
            self.worker.push(Work::Entry(QueuedEntry::new(
                LogId { term: entry.term, index },
                &entry.transitions,
            )));
            if self.verifier.on_replaying(index, rounds) {
                self.queue_digest(Purpose::Start);
            }
        }
        self.on_snapshot(snapshot);
    }

    /// Saves the state at a clean stop, and says whether that has worked.
    fn save_state(&mut self) {
        if let Err(error) = self.log.lock().flush() {
            return self.shared.fail(error);
        }
        let verifier = &self.verifier;
        let snapshot = self.shared.log.lock().snapshot_file();
        let has_snapshot = !self.scrubber.needs_snapshot()
            && snapshot.is_some_and(|last| verifier.is_covered_by(last.index));
        let result = match verifier.standing() {
            _ if self.queued.index == 0 => return,
            Standing::Good => self.worker.finish().save(has_snapshot),
            Standing::Verifying => Err(io::Error::other("it is still verifying that state")),
            Standing::Diverged { .. } => Err(io::Error::other("it has diverged")),
        };
        let name = self.shared.mailbox.logger.name();
        match &result {
            Ok(()) => log::info!("{name} has saved its state, and stops"),
            Err(error) => log::warn!("{name} stops without saving its state: {error}"),
        }
        self.shared.has_saved.store(result.is_ok(), SeqCst);
    }

    /// Sends the calls that are due, and begins a snapshot if one is needed.
    fn begin_work(&mut self, now: Instant) {
        if self.published != self.verifier.standing() {
            self.follow_verifier();
        }
        self.router.send_calls(self.verifier.trusts_state(), now);
        self.router.schedule_work(now, self.worker.is_full());
        if self.is_in_entry || self.finished.is_some() {
            return;
        }
        if let Some(snapshot) = self.repair.take_if(|it| it.last() <= self.queued) {
            return self.repair(snapshot);
        }
        if !self.verifier.trusts_state() {
            return;
        }
        if let Some(max_bytes) = self.router.needed_snapshot_bytes()
            && self.snapshot_policy.begin_for_follower(now)
        {
            let membership = self.shared.log.lock().membership_at(self.queued.index);
            let purpose = SnapshotPurpose::Follower;
            Action::BeginsSnapshot { index: self.queued.index, purpose }.observe();
            self.worker.push(Work::SnapshotForFollower(membership, max_bytes));
        }
        if self.scrubber.needs_snapshot() {
            self.snapshot_policy.on_lost(now);
        }
        let is_catching_up = self.router.is_catching_up_followers();
        if let Some(encoder) =
            self.snapshot_policy.begin_snapshot(self.queued, &self.verifier, is_catching_up, now)
        {
            let purpose = SnapshotPurpose::Compaction;
            Action::BeginsSnapshot { index: self.queued.index, purpose }.observe();
            self.worker.push(Work::Snapshot(encoder));
        }
    }

    /// Asks for a round if one is due. Even a sole member needs those, for its next build.
    fn request_consistency_check(&mut self, status: &Status, now: Instant) {
        let Driver { verifier, router, .. } = self;
        // A new leader only knows all that is committed once it has committed an entry of its own.
        if verifier.is_starting()
            && self.queued.term == status.term
            && router.required_index(status, now).is_some_and(|index| self.queued.index >= index)
        {
            verifier.on_caught_up(now);
        }
        if let Some(urgency) = verifier.take_request(now, router.timeout_factor()) {
            router.send_to_leader(PeerMessage::CheckRequest(urgency));
        }
    }

    /// Updates the `applied` file, unless we have done that within the last `interval`.
    fn update_applied_file(&mut self, now: Instant, interval: Duration) {
        if let Some(applied_file) = &mut self.applied_file {
            let survived = self.shared.status.read(|status| status.survived);
            applied_file.update(self.queued, survived, self.router.marks(), now, interval);
        }
    }

    fn publish(&mut self, core: Status, now: Instant) {
        let timeout = self.router.shortest_election_timeout();
        let required = self.router.required_index(&core, now);
        self.shared.status.edit(|status| {
            status.required = required;
            status.set_core(core, now, timeout);
        });
    }
}

impl Cluster<Transition, SnapshotData> for Driver {
    fn send_message(&mut self, _to_id: ReplicaID, mut message: RaftMessage) {
        self.log.lock().on_outgoing(&mut message);
        self.router.send_message(message);
    }

    fn receive_messages(&mut self) -> Vec<RaftMessage> {
        let is_full = self.worker.is_full();
        let mut messages = self.router.receive(is_full.then_some(self.queued));
        self.handle_arrivals();
        self.log.lock().on_incoming(&mut messages).unwrap_or_else(|error| self.shared.fail(error));
        // The core must not install a snapshot before the disk says that our state is a copy, and
        // gets nothing at all once the disk has failed or we are fenced.
        if !self.follow_verifier() || self.router.is_fenced() {
            messages.clear();
        }
        self.router.schedule_work(system::now(), is_full);
        messages.iter().for_each(|message| observe(Observation::Delivering(message)));
        messages
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        self.router.take_hints()
    }

    fn halt(&self) -> bool {
        // A simulator runs the iterations itself, so there `Replica::start` only has to load.
        let mailbox = &self.shared.mailbox;
        mailbox.should_halt() || mailbox.id() != self.core_id || simulator().is_some()
    }

    fn register_leader(&mut self, _leader_id: Option<ReplicaID>) {}

    // The core calls this at the end of each iteration.
    fn register_status(&mut self, status: Status) {
        // This comes first, so that the core's timeouts are adapted to that write before it goes on.
        let result = self.log.lock().wait_if_overdue(system::now());
        result.unwrap_or_else(|error| self.shared.fail(error));
        self.end_iteration(status, system::now());
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        self.router.request()
    }

    fn register_request_result(&mut self, result: Result<(), RejectionReason>) {
        self.router.on_request_result(result);
    }
}

impl StateMachine<Transition, SnapshotData> for Driver {
    fn get_pending_transitions(&mut self) -> Vec<Transition> {
        let now = system::now();
        // If we lead, this turns our own writes into proposals.
        self.router.send_calls(self.verifier.trusts_state(), now);
        if self.worker.is_full() { Vec::new() } else { self.router.offer_proposals(now) }
    }

    fn register_transition_state(&mut self, _id: (), state: TransitionState) {
        self.router.on_transition_state(state);
    }

    fn apply_transition(&mut self, transition: Transition) {
        self.apply_borrowed(&transition);
    }

    fn apply_borrowed(&mut self, transition: &Transition) {
        self.is_in_entry = true;
        self.snapshot_policy.count_bytes(transition.size());
        match transition {
            Transition::Commands { .. } => {
                self.look_ahead();
                self.verifier.on_command();
            }
            Transition::Noop => {
                self.verifier.on_noop();
                self.scrubber.on_probe();
            }
            Transition::ComputeHash { is_requested: false } => self.round = Some(Purpose::Round),
            Transition::ComputeHash { is_requested: true } => self.round = Some(Purpose::Requested),
            Transition::VerifyHash(result) => self.on_check_result(*result, system::now()),
            Transition::Nominate(nominees) => {
                let nominations =
                    Nominations { index: self.queued.index + 1, nominees: nominees.clone() };
                self.router.store_nominations(&nominations);
            }
        }
        self.worker.add_transition(transition);
    }

    fn register_applied_index(&mut self, index: usize, term: usize) {
        self.queued = LogId { term, index };
        self.is_in_entry = false;
        self.snapshot_policy.count_entry();
        self.verifier.on_entry(index);
        let now = system::now();
        let mut purpose = None;
        if let Some(round) = self.round.take() {
            self.router.on_round(self.queued, now);
            purpose = self.verifier.on_round(round, self.shared.log.lock().rounds());
            self.follow_verifier();
        }
        self.worker.finish_entry(self.queued);
        if let Some(purpose) = purpose {
            self.queue_digest(purpose);
        }
        self.handle_events(now);
        self.begin_work(now);
    }

    // Each core calls this once, at its start.
    fn get_applied_index(&mut self) -> usize {
        self.core_id = self.shared.mailbox.id();
        self.queued.index
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<SnapshotData>> {
        self.handle_events(system::now());
        self.finished.take()
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<SnapshotData>) {
        self.queued = snapshot.last();
        self.is_in_entry = false;
        // If the snapshot overtakes half an entry, we never reach the state that its round is about.
        self.round = None;
        self.finished = None;
        self.repair = None;
        self.scrubber.on_snapshot();
        // The snapshot may have taken the place of a probe.
        self.scrubber.on_probe();
        self.router.on_snapshot_installed();
        // All initial members have had the same initial state anyway.
        if self.queued > ORIGIN {
            self.installing = Some(self.queued.index);
            let name = self.shared.mailbox.logger.name();
            log::info!("{name} installed a snapshot up to index {}", self.queued.index);
        }
        self.look_ahead();
        self.queue_restore(snapshot);
    }

    // The core answers reads in order, so they need no IDs.
    fn get_pending_reads(&mut self) -> Vec<()> {
        vec![(); self.router.begin_confirmations()]
    }

    // The index has to be the core's. Our store may be behind what another replica has shown.
    fn register_read_state(&mut self, _id: (), answer: ReadState) {
        self.router.end_confirmation(answer, self.queued.index);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.update_applied_file(system::now(), Duration::ZERO);
        self.worker.settle_calls();
        // Our callers should not have to wait for the store, nor for a snapshot to be written.
        self.shared.mailbox.halt();
        self.shared.update_lifecycle(Lifecycle::stop);
        // A replica without a directory is part of a test, whose stops stand for crashes.
        if self.shared.dir.is_some() && !self.shared.has_failed() && !thread::panicking() {
            self.save_state();
        }
    }
}
