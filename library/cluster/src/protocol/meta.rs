//! A *seat* is what a folder knows about who it is. Each change is durable before we act on it.

use crate::api::address::Address;
use crate::api::error::End;
use crate::api::store::Owner;
use little_raft::{Index, LogId, ReplicaID};
use little_raft_system as system;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Replica IDs have 48 random bits. That makes a collision unlikely enough, and they still fit into
/// a JSON number.
const ID_MASK: u64 = (1 << 48) - 1;

/// Every log begins with a snapshot of the initial state. It has term 0, because no leader created
/// it, and index 1, because a replica with an empty log would otherwise seem to have it already.
pub(crate) const ORIGIN: LogId = LogId { term: 0, index: 1 };

/// Drawn when a group is founded, and never 0. It begins with the time in milliseconds, so of two
/// foundings, the later one has the greater ID if the clocks were about right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct GroupID(pub(crate) u64);

/// Where replicas are. A replica never changes its address, so an entry is never out of date.
pub(crate) type Addresses = BTreeMap<ReplicaID, Address>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Seat {
    /// A founder has to keep its ID across a restart, and `salt` determines that.
    Blank {
        salt: u64,
    },
    Bound(Binding),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Binding {
    pub(crate) group: GroupID,
    pub(crate) id: ReplicaID,
    pub(crate) address: Address,
    /// The IDs that this folder has had at other addresses, oldest first.
    pub(crate) former_ids: Vec<ReplicaID>,
    /// The view in which we found our ID.
    pub(crate) admission: View,
    /// Covers every membership in our log. Otherwise we might not reach a quorum after a restart.
    pub(crate) addresses: Addresses,
    pub(crate) lineage: Lineage,
    /// Whether we founded the group without anybody's consent, and not as a restore.
    pub(crate) is_lone_founder: bool,
    pub(crate) end: Option<End>,
}

/// A membership that is committed and not joint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct View {
    /// An index at which it was in effect.
    pub(crate) index: Index,
    /// The term of that entry, or of an earlier one.
    pub(crate) term: little_raft::Term,
    /// The voters and the learners.
    pub(crate) members: Addresses,
}

impl GroupID {
    pub(crate) fn draw() -> GroupID {
        /// The time needs the other 42 until the year 2109.
        const RANDOM_BITS: u32 = 22;
        let time = (system::unix_time().as_millis() as u64) << RANDOM_BITS;
        GroupID((time | system::random() >> (u64::BITS - RANDOM_BITS)).max(1))
    }
}

/// What the packets of a replica with this group carry as their founding.
pub(crate) fn founding_of(group: Option<GroupID>) -> u64 {
    group.map_or(0, |GroupID(number)| number)
}

impl Seat {
    pub(crate) fn blank() -> Seat {
        Seat::Blank { salt: system::random() }
    }

    pub(crate) fn binding(&self) -> Option<&Binding> {
        match self {
            Seat::Blank { .. } => None,
            Seat::Bound(binding) => Some(binding),
        }
    }

    /// The ID with which this folder starts at an address. We store nothing for a new address, so a
    /// start at the wrong one leaves no trace.
    pub(crate) fn id_at(&self, address: &Address) -> ReplicaID {
        let bits = match self {
            Seat::Bound(binding) if binding.address == *address => return binding.id,
            // If somebody copies the folder here a second time, that must be yet another replica.
            Seat::Bound(_) => system::random(),
            // Several machines may have been cloned from one image with a blank folder.
            Seat::Blank { salt } => {
                salt ^ u64::from(crc32fast::hash(address.canonical().as_bytes()))
            }
        };
        (bits & ID_MASK) as ReplicaID
    }
}

impl Binding {
    pub(crate) fn new(group: GroupID, id: ReplicaID, address: Address, admission: View) -> Binding {
        Binding {
            group,
            id,
            address,
            former_ids: Vec::new(),
            addresses: admission.members.clone(),
            admission,
            lineage: Lineage::default(),
            is_lone_founder: false,
            end: None,
        }
    }

    /// The ID with which the files of our log were created.
    pub(crate) fn first_id(&self) -> ReplicaID {
        self.former_ids.first().copied().unwrap_or(self.id)
    }

    pub(crate) fn owner(&self) -> Owner {
        Owner { group: founding_of(Some(self.group)), replica: self.first_id() }
    }
}

impl View {
    pub(crate) fn of_founders(members: Addresses) -> View {
        View { index: ORIGIN.index, term: ORIGIN.term, members }
    }
}

/// How many earlier incarnations a seat keeps, so that a crash loop cannot make it grow without end.
/// We have to believe a mark that is older than these. The value is arbitrary.
const MAX_EARLIER: usize = 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incarnation {
    /// Counts the starts. A copy counts on from where it was made, so that alone is not enough.
    pub(crate) number: usize,
    pub(crate) nonce: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) incarnation: Incarnation,
    pub(crate) index: Index,
}

pub(crate) type Marks = BTreeMap<ReplicaID, Mark>;

/// The incarnations of one replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Lineage {
    current: Incarnation,
    /// Oldest first, each with the end of the log that it left behind.
    earlier: VecDeque<Mark>,
}

impl Lineage {
    /// Begins the next incarnation, whose log ends at `last`.
    pub(crate) fn restart(&mut self, last: Index) {
        if self.earlier.len() >= MAX_EARLIER {
            self.earlier.pop_front();
        }
        self.earlier.push_back(Mark { incarnation: self.current, index: last });
        let number = self.current.number + 1;
        self.current = Incarnation { number, nonce: system::random() as u32 };
    }

    pub(crate) fn current(&self) -> Incarnation {
        self.current
    }

    /// Whether this replica, whose log now ends at `last`, is the one that a mark is about.
    pub(crate) fn covers(&self, mark: Mark, last: Index) -> bool {
        if mark.incarnation == self.current {
            return mark.index <= last;
        }
        let is_forgotten = |oldest: &Mark| mark.incarnation.number < oldest.incarnation.number;
        let has_held = |own: &Mark| own.incarnation == mark.incarnation && mark.index <= own.index;
        self.earlier.front().is_some_and(is_forgotten) || self.earlier.iter().rev().any(has_held)
    }
}
