//! A simulated machine, and the state of the replica that runs on it.

use crate::clock::{Clock, Time};
use crate::durable::{Digest, Map};
use crate::hosted::Hosted;
use crate::invariants::Observed;
use crate::subject::Subject;
use little_raft::{Hint, Index, LogUpdate, Message, Request, Snapshot};
use std::time::Duration;

/// Where in an iteration a replica crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashPoint {
    BeforeWrite,
    InFsync,
    AfterFsync,
}

/// Whether a replica survived a part of its iteration, or crashed in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Survives,
    Crashes,
}

pub(crate) type UpdateOf<S> = LogUpdate<<S as Subject>::Transition, <S as Subject>::Data>;
pub(crate) type MessageOf<S> = Message<<S as Subject>::Transition, <S as Subject>::Data>;

/// A proposal that waits at a replica.
#[derive(Clone, Debug)]
pub(crate) struct Proposal<T> {
    pub(crate) number: u64,
    pub(crate) transition: T,
}

/// An fsync in progress, and what must be done after it.
pub(crate) struct Persisting<S: Subject> {
    pub(crate) number: u64,
    pub(crate) update: Option<UpdateOf<S>>,
    pub(crate) crash: Option<CrashPoint>,
}

/// A replica between its start and its next crash.
pub(crate) struct Running<S: Subject> {
    pub(crate) hosted: Hosted<S>,
    pub(crate) storage: S::Storage,
    pub(crate) machine: S::Machine,
    /// The replica's state when we last observed it.
    pub(crate) observed: Observed,
    pub(crate) messages: Vec<MessageOf<S>>,
    pub(crate) hints: Vec<Hint>,
    pub(crate) requests: Vec<Request>,
    pub(crate) new_proposals: Vec<Proposal<S::Transition>>,
    pub(crate) new_reads: Vec<u64>,
    /// The numbers of the pending proposals.
    pub(crate) open: Map<Digest, u64>,
    pub(crate) persisting: Option<Persisting<S>>,
    /// How many transitions of the next entry have been applied.
    pub(crate) applied_in_entry: usize,
    pub(crate) applied_since_snapshot: usize,
    /// The last index of the latest snapshot that the replica has taken or restored, or 0.
    pub(crate) snapshot_index: Index,
    /// A background snapshot, and when it completes.
    pub(crate) unfinished_snapshot: Option<(Time, Snapshot<S::Data>)>,
}

impl<S: Subject> Running<S> {
    pub(crate) fn new(hosted: Hosted<S>, storage: S::Storage, machine: S::Machine) -> Running<S> {
        // The entries that the state machine kept on its own disk count towards the next snapshot.
        let raft = hosted.raft();
        let kept = raft.log.snapshot_last().index + 1..=raft.applied;
        let entries = kept.filter_map(|index| raft.log.entry(index));
        let applied_since_snapshot = entries.map(|entry| entry.transitions.len()).sum();
        Running {
            observed: Observed::of(hosted.raft()),
            snapshot_index: hosted.raft().log.snapshot_last().index,
            hosted,
            storage,
            machine,
            messages: Vec::new(),
            hints: Vec::new(),
            requests: Vec::new(),
            new_proposals: Vec::new(),
            new_reads: Vec::new(),
            open: Map::default(),
            persisting: None,
            applied_in_entry: 0,
            applied_since_snapshot,
            unfinished_snapshot: None,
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
