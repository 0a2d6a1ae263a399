//! The variables of `Raft.tla`, and what they are made of.

#![allow(missing_docs)] // The specification explains the fields, under the same names.

use std::collections::BTreeSet;
use std::fmt::{self, Debug, Formatter};
use std::sync::Arc;

/// A number from 1 to 7.
pub type Replica = usize;

/// The value of an entry that nobody proposed.
pub const NOOP: usize = 0;

/// A set of replicas. It has a bit for each, because a search copies millions of these.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Replicas {
    bits: u8,
}

impl Replicas {
    pub fn contains(self, replica: Replica) -> bool {
        self.bits & (1 << replica) != 0
    }

    pub fn insert(&mut self, replica: Replica) {
        self.bits |= 1 << replica;
    }

    pub fn remove(&mut self, replica: Replica) {
        self.bits &= !(1 << replica);
    }

    pub fn intersection(self, other: Replicas) -> Replicas {
        Replicas { bits: self.bits & other.bits }
    }

    pub fn len(self) -> u32 {
        self.bits.count_ones()
    }

    pub fn is_empty(self) -> bool {
        self.bits == 0
    }
}

impl FromIterator<Replica> for Replicas {
    fn from_iter<I: IntoIterator<Item = Replica>>(replicas: I) -> Replicas {
        let mut set = Replicas::default();
        for replica in replicas {
            set.insert(replica);
        }
        set
    }
}

impl Debug for Replicas {
    fn fmt(&self, formatter: &mut Formatter) -> fmt::Result {
        formatter.debug_set().entries((1..8).filter(|replica| self.contains(*replica))).finish()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Membership {
    pub voters: Replicas,
    pub outgoing: Replicas,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    pub term: usize,
    pub value: usize,
    pub membership: Option<Membership>,
}

/// The derived order is the specification's `IsBefore`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub term: usize,
    pub index: usize,
}

/// A sequence of entries, the first of which has index 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Log {
    pub entries: Arc<[Entry]>,
}

impl Log {
    pub fn id(&self, index: usize) -> LogId {
        LogId { term: if index == 0 { 0 } else { self.entries[index - 1].term }, index }
    }

    pub fn last(&self) -> LogId {
        self.id(self.entries.len())
    }

    pub fn contains(&self, id: LogId) -> bool {
        id.index <= self.entries.len() && self.id(id.index) == id
    }

    pub fn prefix(&self, length: usize) -> Log {
        Log { entries: self.entries[..length].into() }
    }

    pub fn followed_by(&self, entries: &[Entry]) -> Log {
        Log { entries: [&self.entries, entries].concat().into() }
    }

    pub fn is_prefix_of(&self, other: &Log) -> bool {
        other.entries.starts_with(&self.entries)
    }

    /// The length of the longest prefix that both logs share.
    pub fn common(&self, other: &Log) -> usize {
        self.entries.iter().zip(other.entries.iter()).take_while(|(a, b)| a == b).count()
    }

    pub fn membership_index(&self) -> usize {
        let position = self.entries.iter().rposition(|entry| entry.membership.is_some());
        position.map_or(0, |position| position + 1)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Message {
    pub from: Replica,
    pub term: usize,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Body {
    RequestVote { last: LogId },
    Vote { to: Replica },
    Append { prev: LogId, entries: Arc<[Entry]>, commit: usize, stamp: usize },
    AppendResponse { last: LogId, stamp: usize },
}

pub type Messages = BTreeSet<Message>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Recovery {
    #[default]
    Done,
    Asking {
        awaited: Replicas,
        barrier: Option<LogId>,
    },
    CatchingUp {
        floor: LogId,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Stored {
    pub term: usize,
    pub vote: Option<Replica>,
    pub log: Log,
    pub lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Read {
    pub commit: usize,
    pub must_see: usize,
}

/// `node[i]`, `disk[i]` and `writing[i]` for one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    pub term: usize,
    pub vote: Option<Replica>,
    pub log: Log,
    pub role: Role,
    pub commit: usize,
    pub reads: Vec<Read>,
    pub queued: Messages,
    pub recovery: Recovery,
    pub losses: usize,
    pub disk: Stored,
    pub writing: Stored,
    pub after_write: Messages,
}

impl Node {
    pub fn leads(&self) -> bool {
        self.role == Role::Leader
    }

    pub fn is_asking(&self) -> bool {
        matches!(self.recovery, Recovery::Asking { .. })
    }

    pub fn floor(&self) -> LogId {
        match self.recovery {
            Recovery::CatchingUp { floor } => floor,
            Recovery::Done | Recovery::Asking { .. } => LogId::default(),
        }
    }

    pub fn stored(&self) -> Stored {
        let log = self.log.clone();
        match self.recovery {
            Recovery::Done => Stored { term: self.term, vote: self.vote, log, lost: false },
            _ => Stored { term: 0, vote: None, log, lost: true },
        }
    }

    pub fn durable(&self) -> usize {
        self.log.common(&self.disk.log).min(self.log.common(&self.writing.log))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) nodes: Vec<Node>,
    pub net: Messages,
    pub forgotten: Messages,
    pub won: Vec<usize>,
    pub committed: Log,
}

impl State {
    /// `Init`, for the replicas from 1 to `replicas`.
    pub fn new(replicas: usize) -> State {
        State { nodes: vec![Node::default(); replicas], ..State::default() }
    }

    pub fn replicas(&self) -> impl Iterator<Item = Replica> + use<> {
        1..=self.nodes.len()
    }

    pub fn node(&self, replica: Replica) -> &Node {
        &self.nodes[replica - 1]
    }

    pub(super) fn node_mut(&mut self, replica: Replica) -> &mut Node {
        &mut self.nodes[replica - 1]
    }

    /// `AppendEntries`
    pub(super) fn append_entries(
        &self, from: Replica, prev: usize, last: usize, commit: usize, stamp: usize,
    ) -> Message {
        let Node { term, log, .. } = self.node(from);
        let entries = log.entries[prev..last].into();
        Message {
            from,
            term: *term,
            body: Body::Append { prev: log.id(prev), entries, commit, stamp },
        }
    }

    /// `IsLost`
    pub fn is_lost(&self, id: LogId) -> bool {
        id < self.committed.last() && !self.committed.contains(id)
    }
}
