//! A simulated machine, and the state of the replica that runs on it.

use crate::clock::{Clock, Time};
use crate::durable::{Digest, Map};
use crate::hosted::Hosted;
use crate::invariants::Observed;
use crate::subject::Subject;
use little_raft::raft::{Raft, ReadIndex};
use little_raft::{Hint, Index, LogId, LogUpdate, Message, Request, Snapshot, Status};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Where in an iteration a replica crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashPoint {
    BeforeReady,
    AfterAppends,
    InFsync,
    AfterFsync,
    AmongMessages,
    Applying,
    AfterIteration,
}

pub(crate) type UpdateOf<S> = LogUpdate<<S as Subject>::Transition, <S as Subject>::Data>;
pub(crate) type MessageOf<S> = Message<<S as Subject>::Transition, <S as Subject>::Data>;

/// A proposal that waits at a replica.
#[derive(Clone, Debug)]
pub(crate) struct Proposal<T> {
    pub(crate) number: u64,
    pub(crate) transition: T,
}

/// Reads that were asked for together.
#[derive(Clone, Debug)]
pub(crate) struct OpenReads {
    pub(crate) read: ReadIndex,
    pub(crate) numbers: Vec<u64>,
    /// The commit index from when the reads started.
    pub(crate) committed: Index,
}

/// An fsync in progress, and what must be done after it.
pub(crate) struct Persisting<S: Subject> {
    pub(crate) number: u64,
    pub(crate) update: Option<UpdateOf<S>>,
    pub(crate) messages: Vec<MessageOf<S>>,
    pub(crate) crash: Option<CrashPoint>,
}

/// What runs the protocol; see [`Faults::runs_replica`](crate::Faults::runs_replica).
pub(crate) enum Driver<S: Subject> {
    /// The loop in `iteration.rs`.
    Raft(Box<Raft<S::Transition, S::Data>>),
    Replica(Box<Hosted<S>>),
}

/// A replica between its start and its next crash.
pub(crate) struct Running<S: Subject> {
    pub(crate) driver: Driver<S>,
    pub(crate) storage: S::Storage,
    pub(crate) machine: S::Machine,
    /// The replica's state when we last observed it.
    pub(crate) observed: Observed,
    pub(crate) messages: Vec<MessageOf<S>>,
    pub(crate) hints: Vec<Hint>,
    pub(crate) requests: Vec<Request>,
    pub(crate) new_proposals: Vec<Proposal<S::Transition>>,
    pub(crate) new_reads: Vec<u64>,
    /// The transitions that were proposed here and have no outcome yet, by entry.
    pub(crate) proposals: BTreeMap<LogId, Arc<Vec<S::Transition>>>,
    /// The numbers of the pending proposals.
    pub(crate) open: Map<Digest, u64>,
    pub(crate) reads: Vec<OpenReads>,
    pub(crate) persisting: Option<Persisting<S>>,
    /// How many transitions of the next entry have been applied.
    pub(crate) applied_in_entry: usize,
    pub(crate) applied_since_snapshot: usize,
    /// A background snapshot, and when it completes.
    pub(crate) unfinished_snapshot: Option<(Time, Snapshot<S::Data>)>,
}

impl<S: Subject> Running<S> {
    pub(crate) fn new(driver: Driver<S>, storage: S::Storage, machine: S::Machine) -> Running<S> {
        let observed = match &driver {
            Driver::Raft(raft) => Observed::of(raft),
            Driver::Replica(hosted) => Observed::of(hosted.raft()),
        };
        Running {
            observed,
            driver,
            storage,
            machine,
            messages: Vec::new(),
            hints: Vec::new(),
            requests: Vec::new(),
            new_proposals: Vec::new(),
            new_reads: Vec::new(),
            proposals: BTreeMap::new(),
            open: Map::default(),
            reads: Vec::new(),
            persisting: None,
            applied_in_entry: 0,
            applied_since_snapshot: 0,
            unfinished_snapshot: None,
        }
    }

    pub(crate) fn raft(&mut self) -> &mut Raft<S::Transition, S::Data> {
        let Driver::Raft(raft) = &mut self.driver else { panic!("this run uses `Replica`") };
        raft
    }

    pub(crate) fn hosted(&mut self) -> &mut Hosted<S> {
        let Driver::Replica(hosted) = &mut self.driver else { panic!("this run uses `Raft`") };
        hosted
    }

    pub(crate) fn status(&self) -> Status {
        match &self.driver {
            Driver::Raft(raft) => raft.status(),
            Driver::Replica(hosted) => hosted.raft().status(),
        }
    }

    pub(crate) fn has_open_reads(&self) -> bool {
        match &self.driver {
            Driver::Raft(_) => !self.reads.is_empty(),
            Driver::Replica(hosted) => hosted.has_open_reads(),
        }
    }
}

/// A machine on which a replica runs, or is down.
pub(crate) struct Node<S: Subject> {
    pub(crate) replica: Option<Running<S>>,
    pub(crate) clock: Clock,
    /// When the next iteration is.
    pub(crate) iteration_at: Time,
    pub(crate) paused_until: Time,
    /// Where in the next iteration the replica crashes.
    pub(crate) crash: Option<CrashPoint>,
    pub(crate) starts: u64,
    /// How long the next fsync takes, if it takes unusually long.
    pub(crate) stall: Option<Time>,
}

impl<S: Subject> Node<S> {
    pub(crate) fn new() -> Node<S> {
        Node {
            replica: None,
            clock: Clock::new(0, 1_000_000, Duration::ZERO),
            iteration_at: Time::MAX,
            paused_until: 0,
            crash: None,
            starts: 0,
            stall: None,
        }
    }
}
