//! The thread that each node has beside its replica. It exchanges notes with the other nodes, keeps
//! the clock, and submits what the cluster does by itself: ticks for timers, and the steps of an
//! upgrade. It never waits for the store, so it carries on during a long migration.

use crate::clock::TOLERANCE;
use crate::command::{Action, Command, Outcome, Stamp};
use crate::context::{microseconds, new_seed};
use crate::header::{Header, Program, RULES, encode};
use crate::health;
use crate::pace::{Pace, TICK};
use crate::service::Service;
use crate::service_store::ServiceStore;
use crate::shared::Shared;
use crate::state::Kind;
use crate::upgrade::{Member, Situation, awaited};
use little_raft_cluster::health::{Phase, Status};
use little_raft_cluster::{Error, Handle, Pending, ReplicaID};
use little_raft_system as system;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::mem::replace;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

/// How often we publish our note, and so how soon the others see a change of our clock.
const NOTE_INTERVAL: Duration = Duration::from_millis(250);
/// A member whose latest note is older than this counts as down. The limit is generous, so that a
/// member that is merely busy does not.
const MAX_NOTE_AGE: Duration = Duration::from_secs(5);
/// A lead of this much takes more than an hour and a half to go away by itself.
const LARGE_LEAD: Duration = Duration::from_secs(60);
/// A snapshot that fails may fill the disk each time, so we don't hurry. The value is arbitrary.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(60);
/// We take a snapshot after this many slow rollbacks of panics, because a restart would have to
/// repeat every rollback since the latest snapshot. A snapshot costs about as much as these
/// rollbacks do.
const UNDOS_PER_SNAPSHOT: u64 = 5;

/// A later release may only add fields, at the end.
#[derive(Serialize, Deserialize)]
struct Note {
    incarnation: u64,
    /// In microseconds since 1970. In a note that we have received, we add its age.
    wall_clock: u64,
    /// A digest of the node's [`Program`].
    program: u64,
    engine: Option<String>,
    /// A hash of the name of each method that writes, or `None` if they would not fit into a note.
    commands: Option<Vec<u32>>,
    /// Whether the node serves, or did so a moment ago. While there is no leader, only the node
    /// itself knows whether it serves, and a rollback restarts every leader.
    is_serving: bool,
    /// The newest version of the rules that the node supports.
    rules: u32,
    /// Whether we have heard from the note's sender since any other member last started. If not,
    /// the sender may have been stopped to go back to an older release. `Handle::notes` tells us
    /// this.
    #[serde(skip)]
    is_confirmed: bool,
}

/// A note may have 4 KiB, and a hash takes up to five bytes.
const MAX_COMMANDS_IN_NOTE: usize = 700;

fn hash_of(method: &str) -> u32 {
    crc32fast::hash(method.as_bytes())
}

/// A node counts as serving during an election or a short stall of its disk, but not if it stays
/// cut off from the leader, or stuck.
fn last_served(phase: Phase, before: Option<Instant>, now: Instant) -> Option<Instant> {
    match phase {
        Phase::Serving => Some(now),
        Phase::Leaderless | Phase::Loading | Phase::Stuck => {
            before.filter(|at| now - *at < MAX_NOTE_AGE)
        }
        _ => None,
    }
}

pub(crate) struct Maintenance<S: Service> {
    handle: Handle<ServiceStore<S>>,
    shared: Arc<Shared>,
    wall_clock: fn() -> SystemTime,
    program: Program,
    own: Note,
    published_at: Option<Instant>,
    /// When this node last served, for as long as it still counts as serving.
    served_at: Option<Instant>,
    /// When we first learned of each member. A member cannot have sent us a note much earlier.
    known_since: BTreeMap<ReplicaID, Instant>,
    /// The last tick that we submitted. A tick is an empty command that lets timers fire.
    tick: Option<Pending<Outcome>>,
    pace: Pace,
    step: Option<Pending<Outcome>>,
    snapshot: Option<SnapshotRequest>,
    /// The value that `reasons` in `snapshot_if_due` had when we requested the latest successful
    /// snapshot. `reasons` counts the events that call for a snapshot, so another is due once it is
    /// higher.
    saved_reasons: u64,
}

struct SnapshotRequest {
    reasons: u64,
    made_at: Instant,
    /// `None` once the snapshot has finished or failed.
    pending: Option<Pending<()>>,
}

impl<S: Service> Maintenance<S> {
    pub(crate) fn new(
        handle: Handle<ServiceStore<S>>, shared: Arc<Shared>, wall_clock: fn() -> SystemTime,
    ) -> Maintenance<S> {
        let program = Program::of::<S>();
        let own = Note {
            incarnation: shared.incarnation,
            wall_clock: 0,
            program: little_raft_codec::digest(&program).expect("a program is only names"),
            engine: S::Kind::engine().map(String::from),
            commands: (S::COMMANDS.len() <= MAX_COMMANDS_IN_NOTE)
                .then(|| S::COMMANDS.iter().map(|method| hash_of(method)).collect()),
            is_serving: false,
            rules: RULES,
            is_confirmed: true,
        };
        let for_stamps = shared.clone();
        handle.stamp_entries(move || {
            let stamp = for_stamps.clock.lock().stamp(system::now());
            // Only SQL draws random numbers, so only a durable (SQLite) state needs a new seed.
            if S::Kind::IS_DURABLE && for_stamps.summary.lock().header.seed.is_some() {
                return Command::new(&Action::SeededStamp(stamp, new_seed()));
            }
            Command::new(&Action::Stamp(stamp))
        });
        Maintenance {
            handle,
            shared,
            wall_clock,
            program,
            own,
            published_at: None,
            served_at: None,
            known_since: BTreeMap::new(),
            tick: None,
            pace: Pace::default(),
            step: None,
            snapshot: None,
            saved_reasons: 0,
        }
    }

    /// Runs until the replica has stopped.
    pub(crate) fn run(mut self) {
        let mut subscription = self.handle.subscribe_idly();
        let mut has_state = false;
        let reason = loop {
            match poll_once(&mut subscription.changed()) {
                Poll::Ready(Ok(update)) => has_state = update.applied > 0,
                Poll::Ready(Err(reason)) => break reason,
                Poll::Pending => {}
            }
            if let Some(failure) = self.shared.failure.get() {
                log::error!("{} stops: {failure}", self.handle.address());
                let _ = self.handle.stop();
                break Error::Stopped;
            }
            self.do_what_is_due(has_state, system::now());
            self.shared.announce_tick();
            self.pause();
        };
        let _ = self.shared.stop.set(reason);
        self.shared.announce_tick();
    }

    /// Sleeps for a `TICK`. While timers have a backlog, we wake up as soon as the commands that we
    /// submitted to fire them are applied.
    fn pause(&mut self) {
        let waker = Waker::from(self.shared.clone());
        if self.pace.is_in_a_hurry()
            && let Some(tick) = &mut self.tick
            && Pin::new(tick).poll(&mut Context::from_waker(&waker)).is_ready()
        {
            self.tick = None;
        } else {
            self.shared.sleep_until(system::now() + TICK);
        }
    }

    fn do_what_is_due(&mut self, has_state: bool, now: Instant) {
        let header = self.shared.header();
        let is_note_due = self.published_at.is_none_or(|at| now - at >= NOTE_INTERVAL);
        if is_note_due {
            self.published_at = Some(now);
            self.own.wall_clock = microseconds((self.wall_clock)());
            self.served_at = last_served(self.handle.health().phase, self.served_at, now);
            self.own.is_serving = self.served_at.is_some();
            let _ = self.handle.publish_note(encode(&self.own));
        }
        let Some(status) = self.handle.status() else { return };
        let notes = self.recent_notes();
        let clock_of = |id| notes.get(&id).map(|note| note.wall_clock);
        let quorum = status.membership.reached_by_quorum(clock_of);
        if let Some(quorum) = quorum {
            let state = Stamp { time: header.time, era: header.era };
            self.shared.clock.lock().observe(quorum, state, now);
        }
        let members = self.members(&status, &notes, now);
        let lacking = self.lacking_methods(&header, &status, &notes);
        *self.shared.lacking.lock() = lacking;
        if !has_state {
            return self.publish_warnings(Vec::new());
        }
        let is_leader = status.leader == Some(self.handle.id());
        if is_leader && self.is_tick_due(now) && is_done(&mut self.tick) {
            for _ in 0..self.pace.next_ticks(&header, now) {
                self.tick = Some(self.handle.submit_essential(Command::new(&Action::Tick)));
            }
        }
        if header.running() != Some(&self.program) || header.rules < RULES {
            self.advance_upgrade(&header, is_leader, members);
        }
        self.snapshot_if_due(now);
        if is_note_due {
            self.publish_warnings(self.warnings(&header, &notes, quorum));
        }
    }

    fn advance_upgrade(
        &mut self, header: &Header, is_leader: bool, members: BTreeMap<ReplicaID, Member>,
    ) {
        let awaited = awaited(header, &members);
        let do_all_have = |is_upgraded: &dyn Fn(Note) -> bool| {
            let decode = |bytes: &[u8]| postcard::from_bytes(bytes).is_ok_and(is_upgraded);
            self.handle.have_upgraded(&awaited, MAX_NOTE_AGE, decode)
        };
        let do_all_follow = |rules: &u32| do_all_have(&|note| note.rules >= *rules);
        let situation = Situation {
            header,
            program: &self.program,
            has_migration: S::MIGRATE.is_some(),
            incarnation: self.shared.incarnation,
            is_leader,
            trial_result: self.shared.trial_result_for(header),
            all_have_our_program: do_all_have(&|note| note.program == self.own.program),
            new_rules: (header.rules + 1..=RULES).rev().find(do_all_follow),
            members: members.into_values().collect(),
            seed: new_seed(),
        };
        if let Some(step) = situation.next_step()
            && is_done(&mut self.step)
        {
            let action = Action::Upgrade { after: header.steps, step };
            self.step = Some(self.handle.submit_essential(Command::new(&action)));
        }
    }

    /// Requests a snapshot in two cases. The first is after an `Enable`: replaying the entries
    /// before it needs old rules and timers, which the next release may have deleted. A clean stop
    /// would save the state too, but we may be killed. The second is when the log has calls whose
    /// panics are slow to undo, and would delay a restart.
    fn snapshot_if_due(&mut self, now: Instant) {
        if let Some(request) = &mut self.snapshot
            && let Some(Poll::Ready(result)) = request.pending.as_mut().map(poll_once)
        {
            request.pending = None;
            if result.is_ok() {
                self.saved_reasons = request.reasons;
            }
        }
        let enables = self.shared.summary.lock().enables;
        let reasons = enables + self.shared.throttle.lock().slow_undos() / UNDOS_PER_SNAPSHOT;
        let is_recent =
            |it: &SnapshotRequest| it.reasons == reasons && now - it.made_at < SNAPSHOT_RETRY_DELAY;
        if reasons > self.saved_reasons && !self.snapshot.as_ref().is_some_and(is_recent) {
            let pending = Some(self.handle.snapshot());
            self.snapshot = Some(SnapshotRequest { reasons, made_at: now, pending });
        }
    }

    fn recent_notes(&self) -> BTreeMap<ReplicaID, Note> {
        let recent = self.handle.notes().into_iter().filter(|(_, it)| it.age <= MAX_NOTE_AGE);
        let decoded = recent.filter_map(|(id, it)| {
            let mut note: Note = postcard::from_bytes(&it.bytes).ok()?;
            note.is_confirmed = it.is_confirmed;
            note.wall_clock = note.wall_clock.saturating_add(it.age.as_micros() as u64);
            Some((id, note))
        });
        decoded.collect()
    }

    fn members(
        &mut self, status: &Status, notes: &BTreeMap<ReplicaID, Note>, now: Instant,
    ) -> BTreeMap<ReplicaID, Member> {
        let ids = status.membership.members();
        // While we are cut off, the silence of the others means nothing.
        self.known_since.retain(|id, _| ids.contains(id) && status.leader.is_some());
        let mut members = BTreeMap::new();
        for id in ids {
            let known_since = *self.known_since.entry(id).or_insert(now);
            let member = match notes.get(&id) {
                Some(note) if note.is_confirmed => Member::Heard { incarnation: note.incarnation },
                Some(_) => Member::Awaited,
                None if now - known_since < MAX_NOTE_AGE => Member::Awaited,
                None => Member::Silent,
            };
            members.insert(id, member);
        }
        members
    }

    /// Finds the enabled methods that a serving voter lacks, as it does during a rollback.
    fn lacking_methods(
        &self, header: &Header, status: &Status, notes: &BTreeMap<ReplicaID, Note>,
    ) -> BTreeMap<String, String> {
        let mut lacking = BTreeMap::new();
        let Some(enabled) = &header.enabled else { return lacking };
        if notes.values().all(|note| note.program == self.own.program) {
            return lacking;
        }
        for (id, address) in self.handle.members() {
            if !status.membership.voters.contains(&id) {
                continue;
            }
            let Some(Note { commands: Some(hashes), is_serving: true, .. }) = notes.get(&id) else {
                continue;
            };
            for method in enabled.commands.iter().filter(|it| !hashes.contains(&hash_of(it))) {
                lacking.insert(method.clone(), address.clone());
            }
        }
        lacking
    }

    fn is_tick_due(&self, now: Instant) -> bool {
        let due = self.shared.summary.lock().next_tick;
        let stamp = self.shared.clock.lock().stamp(now);
        due.zip(stamp).is_some_and(|(due, stamp)| due <= stamp.time)
    }

    fn publish_warnings(&self, warnings: Vec<String>) {
        let previous = replace(&mut *self.shared.warnings.lock(), warnings.clone());
        for warning in warnings.iter().filter(|warning| !previous.contains(warning)) {
            // We remove control characters, because the error of a timer or a migration may quote a
            // client's text.
            log::warn!("{} {}", self.handle.address(), warning.replace(char::is_control, " "));
        }
    }

    /// We log each warning whose text is new, so warnings must not contain numbers that keep
    /// changing.
    fn warnings(
        &self, header: &Header, notes: &BTreeMap<ReplicaID, Note>, quorum: Option<u64>,
    ) -> Vec<String> {
        let version = header.version;
        let mut warnings = health::warnings(&self.shared.summary.lock(), &self.program);
        if self.shared.clock.lock().lead() > LARGE_LEAD {
            warnings.push(
                "has a cluster time that is more than a minute ahead of the clocks: if the clocks \
                 are right, run `reset-time`"
                    .into(),
            );
        }
        for (method, voter) in &*self.shared.lacking.lock() {
            warnings
                .push(format!("refuses calls of `{method}`, because {voter} lacks that method"));
        }
        let is_waiting = header.enabled.as_deref() != Some(&self.program);
        let has_old_rules = header.rules < RULES;
        for (id, address) in self.handle.members() {
            let Some(note) = notes.get(&id) else {
                let is_silent =
                    self.known_since.get(&id).is_some_and(|it| system::now() - *it > MAX_NOTE_AGE);
                if (is_waiting || has_old_rules) && is_silent {
                    warnings.push(format!(
                        "is at version {version}, and cannot use all of its release until \
                         {address} is back or has been removed"
                    ));
                }
                continue;
            };
            if is_waiting && note.program != self.own.program {
                warnings.push(format!(
                    "is at version {version}, and cannot use all of its release until {address} \
                     has the same methods and migrations"
                ));
            }
            if has_old_rules && note.rules < RULES {
                warnings.push(format!(
                    "follows the rules of an earlier Little Raft until {address} is upgraded"
                ));
            }
            if let Some((own, other)) = self.own.engine.as_ref().zip(note.engine.as_ref())
                && own != other
            {
                warnings.push(format!("runs {own}, but {address} runs {other}"));
            }
            if quorum.is_some_and(|quorum| quorum.abs_diff(note.wall_clock) > 5 * TOLERANCE) {
                warnings.push(format!("finds the clock of {address} more than 5 s off"));
            }
        }
        warnings
    }
}

/// We don't need the outcome. If the action is still due once the previous submission has finished,
/// we submit it again.
fn is_done(latest: &mut Option<Pending<Outcome>>) -> bool {
    latest.as_mut().is_none_or(|latest| poll_once(latest).is_ready())
}

fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_only_stops_counting_as_serving_if_it_stays_leaderless_or_stuck() {
        let now = Instant::now();
        let served = last_served(Phase::Serving, None, now);
        for phase in [Phase::Leaderless, Phase::Stuck] {
            assert!(last_served(phase, served, now + NOTE_INTERVAL).is_some());
            assert!(last_served(phase, served, now + MAX_NOTE_AGE).is_none());
        }
        assert!(last_served(Phase::Outdated, served, now).is_none());
    }
}
