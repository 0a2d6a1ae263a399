//! Reads, from their arrival until the applier gets them (ReadIndex, thesis §6.4).
//!
//! A linearizable read starts in `new`. On the leader it then waits in `unconfirmed` for a round of
//! heartbeats, and on a follower it waits in `asked` for the leader to do that round. Either way it
//! learns a log index, and waits in `behind` until the applier has been given the entries up to
//! there. Other reads go straight to `behind`.
//!
//! Invariant: a linearizable read reaches the applier only after a quorum has confirmed the leader,
//! and behind all entries that were committed when the read arrived. No read reaches the applier
//! before the state is current.

use crate::budget::Reservation;
use crate::codec::encoding::encoded;
use crate::codec::values::packed_unit;
use crate::error::{Error, ErrorKind};
use crate::fsm::tasks::{InProcessRead, PendingQuery, Task};
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, Origin, write_value};
use crate::proto::log::NodeRaft;
use crate::proto::message::ReadPoint;
use crate::server::io::{Action, Outbox, Requester};
use crate::server::log::backups::Backups;
use crate::server::log::replication::last_queued;
use little_raft::{Index, ReadState, Role};
use little_raft_sans_io::ReadIndex;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

/// A request that has to wait until the state is fresh enough.
#[derive(Debug)]
pub(crate) enum Read {
    Query(PendingQuery, Reservation),
    InProcess(InProcessRead),
    Backup(Origin),
    /// A follower asks for a [`ReadPoint`].
    Follower(Origin),
    /// An operator's request that is complete, provided that we are still the leader.
    Admin(Origin),
}

/// Which reads this node's state can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// None, because it may be older than a state that we showed before a restart.
    NotCurrent,
    /// A new or restored cluster has yet to migrate its data and enable its methods. We can take a
    /// backup, and the applier tells clients to retry, but in-process reads have to wait here.
    NotServingYet,
    Ready,
}

#[derive(Debug)]
struct Pending {
    read: Read,
    arrived_at: Duration,
}

/// The reads that one round of heartbeats confirms.
#[derive(Debug, Default)]
struct Round {
    /// The cluster time at which they will run.
    time: u64,
    reads: Vec<Pending>,
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Linearizable reads for which no ReadIndex has begun.
    new: Vec<Pending>,
    /// On the leader, the reads that are waiting for a quorum.
    unconfirmed: BTreeMap<ReadIndex, Round>,
    /// On a follower, the reads that are waiting for the leader's reply. Only one request is in
    /// flight at a time.
    asked: Vec<Pending>,
    /// How many requests we have sent to a leader. Only the reply to the latest one counts.
    requests: u64,
    /// The reads that are waiting for the log to be applied, keyed by the index that they need.
    behind: BTreeMap<Index, Vec<Pending>>,
}

impl Pending {
    /// If this runs the user's code, sets the cluster time that it will see.
    fn set_time(&mut self, now: Duration, time: u64) {
        if let Read::Query(query, _) = &mut self.read {
            query.time = time;
            query.since = now;
        } else if let Read::InProcess(read) = &mut self.read {
            read.time = time;
        }
    }

    fn give_up(self, io: &mut Outbox) {
        match self.read {
            Read::Query(PendingQuery { origin, .. }, _)
            | Read::Backup(origin)
            | Read::Follower(origin)
            | Read::Admin(origin) => io.retry([origin]),
            Read::InProcess(read) => {
                let text = "this node's state is not fresh enough for this read: try again once it \
                            is loaded and migrated, and the cluster has a leader";
                (read.callback)(Err(Error::new(ErrorKind::NotCurrent, text)));
            }
        }
    }
}

impl Reads {
    /// Delays a read until the state contains everything that is committed now.
    pub(crate) fn add_linearizable(&mut self, now: Duration, read: Read) {
        self.new.push(Pending { read, arrived_at: now });
    }

    /// Delays a read until the log has been applied up to `point.index`.
    pub(crate) fn add_at(&mut self, now: Duration, point: ReadPoint, read: Read) {
        let mut pending = Pending { read, arrived_at: now };
        pending.set_time(now, point.time);
        self.behind.entry(point.index).or_default().push(pending);
    }

    pub(crate) fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// On the leader, starts one ReadIndex for all new reads. Its heartbeats also tell a quorum the
    /// cluster time, so no later leader can go back to a time before these reads.
    pub(crate) fn begin(&mut self, time: u64, raft: &mut NodeRaft) {
        // The core may give us a ReadIndex that earlier reads are still waiting for. The new reads
        // then join them, and all of them run at the later time.
        let round = self.unconfirmed.entry(raft.read_index()).or_default();
        round.time = time;
        round.reads.append(&mut self.new);
    }

    /// On a follower, asks the leader for one [`ReadPoint`] that serves all new reads.
    pub(crate) fn ask(&mut self, leader: ConnectionID, io: &mut Outbox) {
        if self.asked.is_empty() && self.has_new() {
            self.asked = take(&mut self.new);
            self.requests += 1;
            let tag = Requester::Reads.tag(self.requests);
            io.write(leader, |to| write_value(to, Kind::ReadIndex, tag, &()));
        }
    }

    pub(crate) fn handle_reply(&mut self, now: Duration, reply: Frame<'_>, io: &mut Outbox) {
        if reply.tag != Requester::Reads.tag(self.requests) {
            return;
        }
        let point = match reply.reply() {
            Some((_, Code::Done, point)) => postcard::from_bytes(point).ok(),
            _ => None,
        };
        let asked = take(&mut self.asked);
        match point {
            Some(point) => self.confirm(now, point, asked),
            None => self.begin_again(asked, io),
        }
    }

    fn confirm(&mut self, now: Duration, point: ReadPoint, mut reads: Vec<Pending>) {
        for pending in &mut reads {
            pending.set_time(now, point.time);
        }
        self.behind.entry(point.index).or_default().append(&mut reads);
    }

    /// On the leader, ends the rounds that a quorum has confirmed. Their reads go on to `behind`,
    /// or get their reply if they don't need the state.
    pub(crate) fn poll_confirmed(&mut self, now: Duration, raft: &NodeRaft, io: &mut Outbox) {
        while let Role::Leader { since, .. } = raft.role
            && let Some(first) = self.unconfirmed.first_entry()
            && raft.read_state(*first.key()) == Some(ReadState::Ready)
        {
            // A new leader's commit index may lag behind its predecessor's. The first entry of its
            // own term, at `since`, comes after everything that was committed before (thesis §6.4).
            let index = first.key().commit.max(since);
            let Round { time, reads } = first.remove();
            let point = ReadPoint { index, time };
            let mut own = Vec::with_capacity(reads.len());
            for pending in reads {
                match pending.read {
                    Read::Follower(origin) => io.reply(origin, Code::Done, encoded(&point)),
                    Read::Admin(origin) => io.reply(origin, Code::Done, packed_unit()),
                    _ => own.push(pending),
                }
            }
            self.confirm(now, point, own);
        }
    }

    /// Hands the applier the reads for which it has been given all the entries that they must see.
    pub(crate) fn release(
        &mut self, raft: &NodeRaft, readiness: Readiness, backups: &mut Backups, io: &mut Outbox,
    ) {
        let mut held = Vec::new();
        while let Some(first) = self.behind.first_entry()
            && *first.key() <= last_queued(raft)
            && readiness != Readiness::NotCurrent
        {
            for pending in first.remove() {
                let action = match pending.read {
                    Read::Query(query, reservation) => {
                        Action::Apply(Task::Query { query, reservation })
                    }
                    Read::InProcess(_) if readiness == Readiness::NotServingYet => {
                        held.push(pending);
                        continue;
                    }
                    Read::InProcess(read) => Action::Apply(Task::Read(read)),
                    Read::Backup(origin) => {
                        backups.begin(origin, io);
                        continue;
                    }
                    // `poll_confirmed` has answered these.
                    Read::Follower(_) | Read::Admin(_) => continue,
                };
                io.push(action);
            }
        }
        if !held.is_empty() {
            self.behind.entry(last_queued(raft)).or_default().append(&mut held);
        }
    }

    /// Called when the leader or our connection to it changes. The reads that it has not confirmed
    /// have to start over.
    pub(crate) fn abandon(&mut self, io: &mut Outbox) {
        let mut reads = take(&mut self.new);
        reads.append(&mut self.asked);
        reads.extend(take(&mut self.unconfirmed).into_values().flat_map(|round| round.reads));
        self.begin_again(reads, io);
    }

    /// Tells clients to retry. An in-process read has no client to do that, so we requeue it
    /// ourselves.
    fn begin_again(&mut self, reads: Vec<Pending>, io: &mut Outbox) {
        for pending in reads {
            match pending.read {
                Read::InProcess(_) => self.new.push(pending),
                _ => pending.give_up(io),
            }
        }
    }

    /// Times out the reads that have waited too long for this node's state, because another node
    /// may do better. A read that is waiting for the leader only times out if it is in-process. A
    /// client has its own timeout, and would just come back to the same leader.
    pub(crate) fn tick(&mut self, now: Duration, timeout: Duration, io: &mut Outbox) {
        let is_late = |pending: &mut Pending| now - pending.arrived_at > timeout;
        let is_own = |pending: &mut Pending| matches!(pending.read, Read::InProcess(_));
        let unconfirmed = self.unconfirmed.values_mut().map(|round| &mut round.reads);
        let mut late = Vec::new();
        for reads in [&mut self.new, &mut self.asked].into_iter().chain(unconfirmed) {
            late.extend(reads.extract_if(.., |pending| is_late(pending) && is_own(pending)));
        }
        for reads in self.behind.values_mut() {
            late.extend(reads.extract_if(.., is_late));
        }
        for pending in late {
            pending.give_up(io);
        }
        self.behind.retain(|_, reads| !reads.is_empty());
    }
}

/// The time for a read that begins at the cluster time `time`. It does not wait for uncommitted
/// writes, so it must not see a later time than those. Otherwise it could find a lease expired, and
/// a renewal ordered after it would succeed.
pub(crate) fn read_time(time: u64, raft: &NodeRaft) -> u64 {
    first_uncommitted_time(raft).map_or(time, |first| first.min(time))
}

/// On the leader, the time of the first entry that a read may miss if it begins now.
fn first_uncommitted_time(raft: &NodeRaft) -> Option<u64> {
    let Role::Leader { since, .. } = raft.role else { return None };
    let indexes = raft.commit.max(since) + 1..=raft.log.last().index;
    let batches = indexes.filter_map(|index| raft.log.entry(index)?.transitions.first());
    // An entry that only changes the roster has no time.
    batches.map(|batch| batch.time).find(|time| *time > 0)
}
