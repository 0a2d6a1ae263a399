//! Wrong clocks, and the invariants that tie the cluster time to the true time.
//!
//! The cluster time can never be taken back, so it may be as far ahead as the clocks of a quorum have
//! ever been. It may lag for many reasons, so we only expect it to be on time while the cluster is
//! *steady*: it keeps one leader, whom all members follow, and nobody touches a clock.

use super::errands::Errand;
use super::host::Host;
use super::scenario::pick;
use super::violation::{Violation, violation};
use super::{Cluster, Fault, Scenario};
use little_raft::{Index, ReplicaID, Term};
use little_raft_node::status::{Member, MemberState};
use little_raft_node_logic::simulation::AdminRequest;
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

const INVARIANT: &str = "cluster time";
/// How far a wrong clock is off at most, in microseconds.
const MAX_OFFSET: i64 = 100_000_000;
/// A leader goes by a reading of a clock for 5 s. Its own clock may run slowly.
const READING: Duration = Duration::from_secs(6);
/// How far the time of a steady cluster may lag. Readings queue up behind entries on a thin link.
const MAX_LAG: Duration = Duration::from_secs(2);
/// How long a cluster must have been steady before its readings are all fresh.
const SETTLING: Duration = Duration::from_secs(1);
/// How long a timer may be due while the leader has nothing to do.
const MAX_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Times {
    /// The wrong clocks that replicas have recently run with, and when they last did.
    offsets: BTreeMap<(ReplicaID, i64), Duration>,
    /// The most that the clocks of a quorum have been ahead, in microseconds.
    max_ahead: i64,
    steady: Option<Steady>,
    /// The commands and linearizable reads that have no result yet, by ID.
    pub(super) calls: BTreeMap<usize, Began>,
}

#[derive(Clone, Copy, Debug)]
struct Steady {
    since: Duration,
    term: Term,
    /// How far the clocks of a quorum are ahead, in microseconds.
    offset: i64,
    /// The leader's last index, and since when it has had nothing else to apply.
    last: Index,
    idle_since: Duration,
}

/// When a call began, and a lower bound on the time that it may see.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Began {
    at: Duration,
    /// The era of the history.
    era: u64,
    /// This only holds for as long as the cluster stays steady.
    floor: u64,
}

impl Cluster<'_> {
    /// Sets the clock of one machine wrong, or corrects it. Returns whether that is possible now.
    pub(super) fn set_clock(&mut self, host: usize) -> bool {
        let is_wrong = |host: &Host| host.clock_offset != 0 && host.process.is_some();
        let wrong = self.hosts.iter().position(is_wrong);
        let is_only_one = !self.scenario.faults.contains(&Fault::WrongClocks);
        match wrong {
            Some(wrong) if is_only_one || wrong == host => self.hosts[wrong].clock_offset = 0,
            // The nodes may still be using readings from the previous wrong clock.
            None if is_only_one && !self.times.offsets.is_empty() => return false,
            // A clock that is ahead can do more harm.
            _ => {
                self.hosts[host].clock_offset =
                    self.random.random_range(-MAX_OFFSET / 3..MAX_OFFSET)
            }
        }
        self.times.steady = None;
        true
    }

    /// Sets all clocks, like a time server that breaks or is repaired.
    pub(super) fn set_all_clocks(&mut self) {
        let offset =
            pick(&[0, self.random.random_range(-MAX_OFFSET..MAX_OFFSET)], &mut self.random);
        for host in &mut self.hosts {
            host.clock_offset = offset;
        }
        self.times.steady = None;
    }

    /// Lets time pass, on all wall clocks.
    pub(super) fn jump(&mut self) {
        let to_timer = self.timer.saturating_sub(self.wall());
        let mut jumps = vec![to_timer, self.random.random_range(0..600_000_000)];
        // That is long enough for a client to replace its session, and for the cluster to keep it.
        jumps.extend(self.scenario.faults.contains(&Fault::Cancel).then_some(13 * 3_600_000_000));
        self.jumped += pick(&jumps, &mut self.random);
        self.times.steady = None;
    }

    /// Notes the clock of a process that has just run, and what it may have heard if it leads.
    pub(super) fn observe_clock(&mut self, host: usize) {
        let Some(process) = &self.hosts[host].process else { return };
        let raft = process.server.raft();
        let Times { offsets, max_ahead, .. } = &mut self.times;
        if self.hosts[host].clock_offset != 0 {
            offsets.insert((raft.id, self.hosts[host].clock_offset), self.now);
        }
        // A reading may arrive a whole outage late.
        let Scenario { faults, bandwidth, recklessness, max_outage, .. } = &self.scenario;
        let delays = |fault: &Fault| matches!(fault, Fault::Partition | Fault::Pause);
        let may_be_late =
            faults.iter().any(delays) || bandwidth.is_some() || recklessness.is_some();
        let memory = if may_be_late { READING + *max_outage } else { READING };
        offsets.retain(|_, at| self.now - *at < memory);
        if raft.leader == Some(raft.id) && !offsets.is_empty() {
            let latest = |id| offsets.range((id, 0)..=(id, i64::MAX)).map(|((_, it), _)| *it).max();
            let ahead = raft.log.membership().reached_by_quorum(latest);
            *max_ahead = ahead.unwrap_or(0).max(*max_ahead);
        }
    }

    /// Checks the time of a command that a node has just executed.
    pub(super) fn check_not_ahead(&self, time: u64) -> Result<(), Violation> {
        // Without a quorum of readings, the time follows a monotonic clock, which may be 5% fast.
        let drift = Duration::from_secs(1) + self.now / 20;
        let ahead = Duration::from_micros(time.saturating_sub(self.wall()));
        if ahead > drift + Duration::from_micros(self.times.max_ahead as u64) {
            return violation(INVARIANT, format!("it is {ahead:?} ahead, but no quorum has been"));
        }
        Ok(())
    }

    /// Call this when a command or a linearizable read begins.
    pub(super) fn began(&self, is_command: bool) -> Began {
        let mut began = Began { at: self.now, era: self.history.era, floor: 0 };
        // The time of a read stands still while a write waits.
        let is_idle = || self.leader().is_some_and(|leader| self.idle_at(leader).is_some());
        if let Some(steady) = self.times.steady
            && self.now - steady.since > SETTLING
            && (is_command || is_idle())
        {
            let clocks = self.wall().saturating_add_signed(steady.offset);
            began.floor = clocks - MAX_LAG.as_micros() as u64;
        }
        began
    }

    /// Checks the time that a linearizable read saw, in the state after `position` commands.
    pub(super) fn check_time_of_read(
        &mut self, began: Began, position: u64, time: u64,
    ) -> Result<(), Violation> {
        if began.era == self.history.era {
            self.history.reads_at(position, time)?;
        }
        self.check_not_behind(began, time)
    }

    /// Checks that the time which a command or a linearizable read saw is not too early.
    pub(super) fn check_not_behind(&mut self, began: Began, time: u64) -> Result<(), Violation> {
        let term = self.leader().and_then(|leader| self.status(leader)).map(|status| status.term);
        let has_lasted = |steady: Steady| steady.since < began.at && Some(steady.term) == term;
        if began.floor == 0 || !self.times.steady.is_some_and(has_lasted) {
            return Ok(());
        }
        self.coverage.count("times compared with the clocks");
        if time < began.floor {
            let lag = Duration::from_micros(began.floor - time) + MAX_LAG;
            return violation(INVARIANT, format!("a call sees a time that is {lag:?} behind"));
        }
        Ok(())
    }

    /// The last index of a node, if it has applied its whole log.
    fn idle_at(&self, host: usize) -> Option<Index> {
        let process = self.hosts[host].process.as_ref()?;
        let last = process.server.raft().log.last().index;
        (process.fsm.last().index == last).then_some(last)
    }

    /// Finds out whether the cluster is steady, checks its timers, and runs `reset-time` if the
    /// status says so.
    pub(super) fn tend_time(&mut self) -> Result<(), Violation> {
        let earlier = self.times.steady.take();
        let Some(leader) = self.leader() else { return Ok(()) };
        if self.status(leader).is_some_and(|it| it.time_ahead.is_some()) {
            if self.random.random_ratio(1, 10) {
                self.ask_cluster(Errand::ResetTime, AdminRequest::ResetTime);
            }
            return Ok(());
        }
        let Some(mut steady) = self.steady_under(leader) else { return Ok(()) };
        if let Some(earlier) =
            earlier.filter(|it| (it.term, it.offset) == (steady.term, steady.offset))
        {
            steady.since = earlier.since;
            if self.idle_at(leader) == Some(earlier.last) {
                steady.idle_since = earlier.idle_since;
            }
        }
        self.times.steady = Some(steady);
        let host = &self.hosts[leader];
        let timer = host.process.as_ref().and_then(|it| (host.binary.timer)(it.fsm.state()));
        let overdue =
            self.wall().saturating_add_signed(steady.offset) - MAX_DELAY.as_micros() as u64;
        if self.now - steady.idle_since > MAX_DELAY && timer.is_some_and(|timer| timer < overdue) {
            return violation("timers", format!("host{leader} lets a timer wait"));
        }
        Ok(())
    }

    /// A period that begins now, if the cluster is steady.
    fn steady_under(&self, leader: usize) -> Option<Steady> {
        let server = &self.hosts[leader].process.as_ref()?.server;
        let raft = server.raft();
        let status = server.status();
        let follows = |it: &Member| matches!(it.state, MemberState::Leader | MemberState::Follower);
        let is_steady = self.hosts[leader].paused_until <= self.now
            && status.health().is_ok()
            && !status.is_migrating
            && status.members.values().all(follows);
        let offset_of = |replica| {
            let running = self.hosts.iter().filter_map(|it| Some((it, it.process.as_ref()?)));
            let copies = running.filter(|(_, process)| process.server.raft().id == replica);
            copies.map(|(host, _)| host.clock_offset).min()
        };
        let offset = raft.log.membership().reached_by_quorum(offset_of).filter(|_| is_steady)?;
        let last = raft.log.last().index;
        Some(Steady { since: self.now, term: raft.term, offset, last, idle_since: self.now })
    }
}
