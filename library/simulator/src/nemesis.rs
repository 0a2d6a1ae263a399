//! The nemesis: it injects faults, and makes the requests of clients and operators.

use crate::clock::{Time, nanos};
use crate::node::CrashPoint::{self, AfterFsync, BeforeWrite, InFsync};
use crate::node::Proposal;
use crate::simulation::{Event, Simulation, note};
use crate::subject::Subject;
use crate::violation::Violation;
use little_raft::{Hint, ReplicaID, Request, Role};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use std::collections::BTreeSet;
use std::time::Duration;

/// The recurring events.
const RECURRING: [Event; 10] = [
    Event::Client,
    Event::Crash,
    Event::Wipe,
    Event::Stall,
    Event::Cut,
    Event::Pause,
    Event::ClockJump,
    Event::MemberChange,
    Event::Transfer,
    Event::WrongHint,
];

/// A replica makes most of its calls after the fsync, so that is where most crashes are.
const CRASH_POINTS: [CrashPoint; 7] =
    [BeforeWrite, BeforeWrite, InFsync, AfterFsync, AfterFsync, AfterFsync, AfterFsync];

impl<S: Subject> Simulation<S> {
    pub(crate) fn schedule_faults(&mut self) {
        for event in RECURRING {
            self.schedule_next(event);
        }
    }

    fn schedule_next(&mut self, event: Event) {
        let mean = match event {
            Event::Client => Some(self.faults.clients),
            Event::Crash => self.faults.crashes,
            Event::Wipe => self.faults.wipes,
            Event::Stall => self.faults.stalls,
            Event::Cut => self.faults.cuts,
            Event::Pause => self.faults.pauses,
            Event::ClockJump => self.faults.clock_jumps,
            Event::MemberChange => self.faults.member_changes,
            Event::Transfer => self.faults.transfers,
            Event::WrongHint => self.faults.wrong_hints,
            _ => None,
        };
        if let Some(mean) = mean {
            let wait = self.random.random_range(0..=2 * nanos(mean));
            self.schedule(self.now + wait, event);
        }
    }

    pub(crate) fn inject(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Client => self.act_as_client(),
            Event::Crash => self.crash_some()?,
            Event::Wipe => self.wipe_one(),
            Event::Stall => self.stall_disk(),
            Event::Cut => self.cut_links(),
            Event::Pause => self.pause(),
            Event::ClockJump => self.let_clock_jump(),
            Event::MemberChange => self.change_members(),
            Event::Transfer => self.transfer_leadership(),
            Event::WrongHint => self.give_wrong_hint(),
            _ => {}
        }
        self.schedule_next(event);
        Ok(())
    }

    fn any_replica(&mut self) -> ReplicaID {
        self.random.random_range(0..self.nodes.len())
    }

    /// Usually a leader, which may have been replaced already, and sometimes any replica.
    pub(crate) fn likely_leader(&mut self) -> ReplicaID {
        let is_leader = |id: &ReplicaID| {
            self.nodes[*id].replica.as_ref().is_some_and(|replica| replica.observed.leads)
        };
        let leaders: Vec<ReplicaID> = (0..self.nodes.len()).filter(is_leader).collect();
        match leaders.choose(&mut self.random) {
            Some(id) if self.random.random_ratio(3, 4) => *id,
            _ => self.any_replica(),
        }
    }

    fn act_as_client(&mut self) {
        let id = self.likely_leader();
        if self.random.random_range(0..1_000_000) < self.faults.reads {
            self.read_at(id);
            return;
        }
        for _ in 0..self.random.random_range(1..=self.faults.batch) {
            self.propose_at(id);
        }
    }

    /// Proposes a transition at a replica. Returns its number.
    pub(crate) fn propose_at(&mut self, id: ReplicaID) -> u64 {
        let number = self.next_proposal;
        self.next_proposal += 1;
        let transition = self.subject.transition(number, &mut self.random);
        note!(self, "user -> {id}: {transition:?}");
        if let Some(replica) = &mut self.nodes[id].replica {
            self.subject.proposed(Duration::from_nanos(self.now), number, &transition);
            replica.new_proposals.push(Proposal { number, transition });
            self.wake_soon(id);
        }
        number
    }

    /// Asks for a read at a replica. Returns its number.
    pub(crate) fn read_at(&mut self, id: ReplicaID) -> u64 {
        let number = self.next_read;
        self.next_read += 1;
        note!(self, "user -> {id}: read {number}");
        if let Some(replica) = &mut self.nodes[id].replica {
            self.subject.read(Duration::from_nanos(self.now), number);
            replica.new_reads.push(number);
            self.wake_soon(id);
        }
        number
    }

    fn crash_some(&mut self) -> Result<(), Violation> {
        if self.random.random_ratio(1, 12) {
            for id in 0..self.nodes.len() {
                self.crash_one(id)?;
            }
            return Ok(());
        }
        let id = self.likely_leader();
        self.crash_one(id)
    }

    /// Crashes a replica, in the fsync that is in progress or else somewhere in its next iteration.
    pub(crate) fn crash_one(&mut self, id: ReplicaID) -> Result<(), Violation> {
        let node = &mut self.nodes[id];
        let Some(mut replica) = node.replica.take_if(|replica| replica.persisting.is_some()) else {
            node.crash = CRASH_POINTS.choose(&mut self.random).copied();
            return Ok(());
        };
        if let Some(persisting) = replica.persisting.take()
            && let Some(update) = persisting.update
        {
            self.persist(id, &mut replica, update, Some(InFsync))?;
        }
        self.crash(id, replica, "while it persists");
        Ok(())
    }

    fn stall_disk(&mut self) {
        let id = self.likely_leader();
        let is_endless = self.random.random_ratio(1, 4);
        let max_time = 4 * self.election_timeout();
        let time = if is_endless { Time::MAX } else { self.random.random_range(0..max_time) };
        self.nodes[id].stall = Some(time);
    }

    /// Restores all links, cuts one, or divides the replicas into two groups.
    fn cut_links(&mut self) {
        self.counters.cuts += 1;
        if self.random.random_ratio(1, 3) {
            note!(self, "all links work again");
            self.network.heal();
            return;
        }
        let is_one_way = self.faults.one_way_cuts && self.random.random_ratio(1, 3);
        if self.random.random_ratio(1, 3) {
            let from = self.likely_leader();
            let to = self.any_replica();
            self.cut_link(from, to, is_one_way);
            return;
        }
        let mut group: BTreeSet<ReplicaID> = BTreeSet::new();
        if self.random.random() {
            group.insert(self.likely_leader());
        } else {
            for id in 0..self.nodes.len() {
                if self.random.random() {
                    group.insert(id);
                }
            }
        }
        for from in &group {
            for to in 0..self.nodes.len() {
                if !group.contains(&to) {
                    self.cut_link(*from, to, is_one_way);
                }
            }
        }
    }

    pub(crate) fn cut_link(&mut self, from: ReplicaID, to: ReplicaID, is_one_way: bool) {
        note!(self, "the link {from} -> {to} is cut");
        self.network.cut(from, to);
        if !is_one_way {
            note!(self, "the link {to} -> {from} is cut");
            self.network.cut(to, from);
        }
    }

    fn pause(&mut self) {
        let id = self.likely_leader();
        let time = self.random.random_range(0..4 * self.election_timeout());
        note!(self, "{id} pauses for {:?}", Duration::from_nanos(time));
        self.counters.pauses += 1;
        self.nodes[id].paused_until = self.now + time;
    }

    fn let_clock_jump(&mut self) {
        let id = self.any_replica();
        let ahead = Duration::from_nanos(self.random.random_range(0..4 * self.election_timeout()));
        note!(self, "the clock of {id} jumps ahead by {ahead:?}");
        self.counters.clock_jumps += 1;
        let rate = self.draw_clock_rate();
        self.nodes[id].clock.change(self.now, ahead, rate);
        self.wake_at(id, self.now);
    }

    pub(crate) fn draw_clock_rate(&mut self) -> u64 {
        let skew = u64::from(self.faults.clock_skew);
        1_000_000 + self.random.random_range(0..=2 * skew) - skew
    }

    /// Tells some of the misled replicas the same thing, whether it is true or not.
    fn give_wrong_hint(&mut self) {
        let about = self.likely_leader();
        let kinds = [Hint::Down, Hint::Streaming, Hint::Down, Hint::Streaming, Hint::Reconnected];
        let hint = kinds[self.random.random_range(0..kinds.len())](about);
        for id in 0..self.faults.misled.min(self.nodes.len()) {
            if self.random.random_ratio(2, 3) {
                self.counters.wrong_hints += 1;
                self.hint(id, hint);
            }
        }
    }

    pub(crate) fn hint(&mut self, id: ReplicaID, hint: Hint) {
        if let Some(replica) = &mut self.nodes[id].replica {
            replica.hints.push(hint);
            self.wake_soon(id);
        }
    }

    fn transfer_leadership(&mut self) {
        let to = self.any_replica();
        self.request(Request::TransferLeadership(to));
    }

    fn change_members(&mut self) {
        let request = if self.random.random_ratio(1, 5) {
            Some(self.careless_change())
        } else {
            self.careful_change()
        };
        if let Some(request) = request.filter(|request| !self.needs_lost_disks(request)) {
            self.request(request);
        }
    }

    /// Any voters and learners. The leader must refuse a change that would stop the cluster.
    fn careless_change(&mut self) -> Request {
        let mut ids: Vec<ReplicaID> = (0..self.nodes.len()).collect();
        ids.shuffle(&mut self.random);
        let most = ids.len().min(self.faults.voters + 1);
        let voters = self.random.random_range(1..=most);
        let learners = self.random.random_range(0..=ids.len() - voters);
        Request::ChangeMembers {
            voters: ids[..voters].iter().copied().collect(),
            learners: ids[voters..voters + learners].iter().copied().collect(),
        }
    }

    /// One step of the documented procedure: a new replica starts as a learner, and becomes a voter
    /// once it catches up.
    fn careful_change(&mut self) -> Option<Request> {
        let id = self.any_replica();
        let leader = self.nodes[self.leader()?].replica.as_ref()?.hosted.raft().status();
        let Role::Leader { peers, .. } = &leader.role else { return None };
        let membership = &leader.membership;
        let mut voters = membership.voters.clone();
        let mut learners = membership.learners.clone();
        if learners.remove(&id) {
            let has_caught_up = peers.get(&id).is_some_and(|peer| peer.matched >= leader.commit);
            if has_caught_up {
                voters.insert(id);
            }
        } else if voters.contains(&id) {
            voters.remove(&id);
            if self.random.random() {
                learners.insert(id);
            }
        } else {
            learners.insert(id);
        }
        if voters.is_empty() { None } else { Some(Request::ChangeMembers { voters, learners }) }
    }

    fn request(&mut self, request: Request) {
        let id = self.likely_leader();
        if let Some(replica) = &mut self.nodes[id].replica {
            replica.requests.push(request);
            self.wake_soon(id);
        }
    }

    pub(crate) fn election_timeout(&self) -> Time {
        nanos(self.faults.election_timeout_range.1)
    }
}
