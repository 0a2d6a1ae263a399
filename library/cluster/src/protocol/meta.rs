//! A replica's metadata says who it is, and which group it belongs to. It is kept in the file
//! `meta`, and each change is durable before we act on it.

use super::check::CheckMeta;
use super::nomination::Nominations;
use super::trailing::or_default;
use crate::api::address::Address;
use crate::api::error::FenceReason;
use crate::api::store::Owner;
use little_raft::{Index, LogId, ReplicaID, Term};
use little_raft_system as system;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Replica IDs have 48 random bits. That makes a collision unlikely enough, and they still fit into
/// a JSON number.
const ID_MASK: u64 = (1 << 48) - 1;

/// Every log begins with a snapshot of the initial state. The snapshot has term 0, because no
/// leader created it. It has index 1, because a replica with an empty log would otherwise seem to
/// have the snapshot already.
pub(crate) const ORIGIN: LogId = LogId { term: 0, index: 1 };

/// The ID of a group, which is generated at its bootstrap, and is never 0. It begins with the time
/// in milliseconds, so of two groups, the later one has the greater ID if the clocks were about
/// right. The lowest bit says whether the group was restored from a backup. If so, the next bit says
/// whether 16 bits with that backup's [`Lineage`] follow. All other bits are random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct GroupID(pub(crate) u64);

/// Identifies a family of groups: an original group, the groups that were restored from its
/// backups, those restored from their backups, and so on.
pub(crate) type Lineage = u16;

/// The addresses of replicas. A replica never changes its address, so an entry is never out of
/// date.
pub(crate) type Addresses = BTreeMap<ReplicaID, Address>;

/// A replica that replaces the member at its address without an operator takes over that member's
/// *seat*, which goes by the ID of its first holder. Any other replica has a seat of its own, and no
/// entry here. Seats never change, and travel along with the addresses.
pub(crate) type Seats = BTreeMap<ReplicaID, ReplicaID>;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a replica only has one")]
pub(crate) enum ReplicaMeta {
    /// The replica is not a member yet. An initial member has to keep its ID if it restarts during
    /// the bootstrap, so the ID is derived from `salt`.
    Uninitialized {
        salt: u64,
    },
    Initialized(MemberMeta),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemberMeta {
    pub(crate) group: GroupID,
    pub(crate) id: ReplicaID,
    pub(crate) address: Address,
    /// The IDs that this directory has had before, oldest first.
    pub(crate) former_ids: Vec<ReplicaID>,
    /// The committed membership in which we first saw our ID.
    pub(crate) joined_in: CommittedMembership,
    /// The addresses for every membership in our log. Without them, we might not reach a quorum
    /// after a restart.
    pub(crate) addresses: Addresses,
    pub(crate) incarnations: IncarnationHistory,
    /// Whether we bootstrapped the group as its sole initial member, and not as a restore.
    pub(crate) bootstrapped_alone: bool,
    pub(crate) fenced: Option<FenceReason>,
    pub(crate) check: CheckMeta,
    pub(crate) succession: Succession,
    pub(crate) seats: Seats,
    pub(crate) nominations: Nominations,
    /// Whether all members have run release 0.5 at the same time. If release 0.4 rewrites the file,
    /// it drops this field, which then reads as false.
    #[serde(deserialize_with = "or_default")]
    pub(crate) is_upgraded: bool,
}

/// What we know about restored groups at our members' addresses; see `membership::succession`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Succession {
    /// The latest restored group that any of our members has found.
    pub(crate) successor: Option<Successor>,
    /// The latest restored group beside which the operator has decided to keep ours.
    pub(crate) kept_beside: Option<GroupID>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Successor {
    pub(crate) group: GroupID,
    /// The member of our group at whose address the restored group was found.
    pub(crate) found_at: ReplicaID,
}

/// A membership that is committed and not joint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CommittedMembership {
    /// An index at which the membership was in effect.
    pub(crate) index: Index,
    /// The term of the entry at `index`, or of an earlier entry.
    pub(crate) term: Term,
    /// The voters and the learners.
    pub(crate) members: Addresses,
    pub(crate) seats: Seats,
}

pub(crate) fn generate_replica_id() -> ReplicaID {
    (system::random() & ID_MASK) as ReplicaID
}

pub(crate) fn unix_millis() -> u64 {
    system::unix_time().as_millis() as u64
}

impl GroupID {
    /// The time is shifted left by this many bits. The remaining 42 bits are enough until the
    /// year 2109.
    const TIME_SHIFT: u32 = 22;
    const HAS_LINEAGE: u64 = 0b10;
    const LINEAGE_SHIFT: u32 = 2;

    pub(crate) fn generate(is_restored: bool) -> GroupID {
        let random = system::random() >> (u64::BITS - Self::TIME_SHIFT);
        let bits = (unix_millis() << Self::TIME_SHIFT | random).max(2);
        GroupID(if is_restored { bits & !Self::HAS_LINEAGE | 1 } else { bits & !1 })
    }

    /// The ID for a group that is being restored from a backup of this lineage.
    pub(crate) fn with_lineage(self, lineage: Lineage) -> GroupID {
        let GroupID(bits) = self;
        let mask = u64::from(Lineage::MAX) << Self::LINEAGE_SHIFT;
        GroupID(bits & !mask | u64::from(lineage) << Self::LINEAGE_SHIFT | Self::HAS_LINEAGE)
    }

    /// The lineage of the backup that this group was restored from, if we know that.
    pub(crate) fn inherited_lineage(self) -> Option<Lineage> {
        let GroupID(bits) = self;
        let is_known = self.is_restored() && bits & Self::HAS_LINEAGE != 0;
        is_known.then_some((bits >> Self::LINEAGE_SHIFT) as Lineage)
    }

    /// Whether an operator may have meant this group to replace `other`. A group that was not
    /// restored may be an empty group that wiped disks have created by accident.
    pub(crate) fn may_succeed(self, other: GroupID) -> bool {
        self.is_restored() && self > other
    }

    pub(crate) fn is_restored(self) -> bool {
        let GroupID(bits) = self;
        bits & 1 == 1
    }

    /// When the group was bootstrapped, in milliseconds since 1970.
    pub(crate) fn created_at(self) -> u64 {
        let GroupID(bits) = self;
        bits >> Self::TIME_SHIFT
    }

    /// The term before the group's first election. Terms serve as fencing tokens, so they must
    /// exceed every term that an earlier group has used, even after its last backup. The time in
    /// milliseconds is high enough, because no group holds an election every millisecond. That
    /// number is too large for a `Term` on a 32-bit machine, so there we count the seconds since
    /// 2026.
    pub(crate) fn initial_term(self) -> Term {
        const START_OF_2026: u64 = 1_767_225_600;
        let seconds = (self.created_at() / 1000).saturating_sub(START_OF_2026);
        Term::try_from(self.created_at()).unwrap_or(seconds as Term)
    }
}

impl ReplicaMeta {
    pub(crate) fn uninitialized() -> ReplicaMeta {
        ReplicaMeta::Uninitialized { salt: system::random() }
    }

    pub(crate) fn member_meta(&self) -> Option<&MemberMeta> {
        match self {
            ReplicaMeta::Uninitialized { .. } => None,
            ReplicaMeta::Initialized(member_meta) => Some(member_meta),
        }
    }

    /// The ID with which this directory starts at an address. We store nothing for a new address,
    /// so a start at the wrong address leaves no trace.
    pub(crate) fn id_at(&self, address: &Address) -> ReplicaID {
        let bits = match self {
            ReplicaMeta::Initialized(member_meta) if member_meta.address == *address => {
                return member_meta.id;
            }
            // If somebody copies the directory here a second time, the copy must become yet another
            // replica.
            ReplicaMeta::Initialized(_) => return generate_replica_id(),
            // Several machines may have been cloned from one image with an uninitialized replica.
            ReplicaMeta::Uninitialized { salt } => {
                salt ^ u64::from(crc32fast::hash(address.canonical().as_bytes()))
            }
        };
        (bits & ID_MASK) as ReplicaID
    }
}

impl MemberMeta {
    pub(crate) fn new(
        group: GroupID, id: ReplicaID, address: Address, joined_in: CommittedMembership,
    ) -> MemberMeta {
        MemberMeta {
            group,
            id,
            address,
            former_ids: Vec::new(),
            addresses: joined_in.members.clone(),
            seats: joined_in.seats.clone(),
            joined_in,
            incarnations: IncarnationHistory::default(),
            bootstrapped_alone: false,
            fenced: None,
            check: CheckMeta::default(),
            succession: Succession::default(),
            nominations: Nominations::default(),
            is_upgraded: false,
        }
    }

    /// The ID with which the files of our log were created.
    pub(crate) fn first_id(&self) -> ReplicaID {
        self.former_ids.first().copied().unwrap_or(self.id)
    }

    pub(crate) fn owner(&self) -> Owner {
        let GroupID(group) = self.group;
        Owner { group, replica: self.first_id() }
    }
}

impl CommittedMembership {
    pub(crate) fn initial(members: Addresses) -> CommittedMembership {
        CommittedMembership { index: ORIGIN.index, term: ORIGIN.term, members, seats: Seats::new() }
    }
}

/// How many earlier incarnations the metadata keeps, so that a crash loop cannot make it grow
/// without end. We cannot check a high-water mark that is older than these incarnations, so we
/// accept it. The value is arbitrary.
pub(crate) const MAX_EARLIER: usize = 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incarnation {
    /// How often the replica has started. An old copy of the directory reuses numbers, so we also
    /// need `nonce`.
    pub(crate) number: usize,
    pub(crate) nonce: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HighWaterMark {
    pub(crate) incarnation: Incarnation,
    pub(crate) index: Index,
}

pub(crate) type HighWaterMarks = BTreeMap<ReplicaID, HighWaterMark>;

/// The incarnations of one replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IncarnationHistory {
    current: Incarnation,
    /// The earlier incarnations, oldest first, each with the end of the log that it left behind.
    earlier: VecDeque<HighWaterMark>,
}

impl IncarnationHistory {
    /// Begins the next incarnation, whose log ends at `last`.
    pub(crate) fn restart(&mut self, last: Index) {
        if self.earlier.len() >= MAX_EARLIER {
            self.earlier.pop_front();
        }
        self.earlier.push_back(HighWaterMark { incarnation: self.current, index: last });
        let number = self.current.number.saturating_add(1);
        self.current = Incarnation { number, nonce: system::random() as u32 };
    }

    pub(crate) fn current(&self) -> Incarnation {
        self.current
    }

    /// Whether this replica, whose log now ends at `last`, has ever reached a high-water mark. If
    /// not, its directory was rolled back.
    pub(crate) fn covers(&self, mark: HighWaterMark, last: Index) -> bool {
        if mark.incarnation == self.current {
            return mark.index <= last;
        }
        let is_forgotten =
            |oldest: &HighWaterMark| mark.incarnation.number < oldest.incarnation.number;
        let has_held =
            |own: &HighWaterMark| own.incarnation == mark.incarnation && mark.index <= own.index;
        self.earlier.front().is_some_and(is_forgotten) || self.earlier.iter().rev().any(has_held)
    }
}
