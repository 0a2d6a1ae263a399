//! The variables of `Identity.tla`.

use std::collections::BTreeSet;
use std::fmt::{self, Debug, Formatter};
use std::iter::successors;
use std::ops::{BitAnd, BitOr, Sub};
use std::sync::Arc;

/// A node ID, from 1 to 3. The replicas of more nodes would not fit into a `Replicas`.
pub type Node = u8;
/// Clusters are numbered from 1 to at most 4, in the order in which they are founded.
pub(super) type ClusterID = u8;
/// The cluster of an empty disk, and the predecessor of a cluster that began empty.
pub(super) const NO_CLUSTER: ClusterID = 0;

/// Each node has two addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Place {
    /// Where the node starts out.
    Here,
    /// The node's other address.
    There,
}

/// Where a disk can run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The node whose address this is.
    pub node: Node,
    /// Which of its addresses.
    pub place: Place,
}

impl Address {
    pub(super) fn other(self) -> Address {
        let place = if self.place == Place::Here { Place::There } else { Place::Here };
        Address { place, ..self }
    }

    fn slot(self) -> usize {
        2 * usize::from(self.node - 1) + self.place as usize
    }
}

impl Debug for Address {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}@{:?}", self.node, self.place)
    }
}

/// A directory ID, among those of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Directory {
    /// Whether this disk has replaced one that was lost.
    pub(super) is_second: bool,
    pub(super) taken_over_by: ClusterID,
}

/// A replica ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Replica {
    pub(super) address: Address,
    pub(super) directory: Directory,
}

impl Replica {
    /// Three nodes have six addresses, and each of those can have either of two disks.
    const PER_CLUSTER: u8 = 12;

    fn bit(self) -> u8 {
        let Directory { is_second, taken_over_by } = self.directory;
        Replica::PER_CLUSTER * taken_over_by + 2 * self.address.slot() as u8 + u8::from(is_second)
    }

    fn from_bit(bit: u8) -> Replica {
        let slot = bit % Replica::PER_CLUSTER / 2;
        let place = [Place::Here, Place::There][usize::from(slot % 2)];
        let taken_over_by = bit / Replica::PER_CLUSTER;
        Replica {
            address: Address { node: slot / 2 + 1, place },
            directory: Directory { is_second: bit % 2 == 1, taken_over_by },
        }
    }
}

/// A set of replica IDs, as bits, because the search spends its time copying and hashing states.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Replicas(u64);

impl Replicas {
    pub(super) const NONE: Replicas = Replicas(0);

    pub(super) fn only(replica: Replica) -> Replicas {
        Replicas(1 << replica.bit())
    }

    pub(super) fn contains(self, replica: Replica) -> bool {
        !(self & Replicas::only(replica)).is_empty()
    }

    pub(super) fn is_empty(self) -> bool {
        self == Replicas::NONE
    }

    pub(super) fn iter(self) -> impl Iterator<Item = Replica> {
        let without_lowest = |bits: &u64| Some(bits & bits.wrapping_sub(1));
        let remainders = successors(Some(self.0), without_lowest).take_while(|bits| *bits != 0);
        remainders.map(|bits| Replica::from_bit(bits.trailing_zeros() as u8))
    }

    pub(super) fn without_node(self, node: Node) -> Replicas {
        self.iter().filter(|replica| replica.address.node != node).collect()
    }

    fn is_majority_of(self, group: Replicas) -> bool {
        2 * (self & group).0.count_ones() > group.0.count_ones()
    }
}

impl FromIterator<Replica> for Replicas {
    fn from_iter<I: IntoIterator<Item = Replica>>(replicas: I) -> Replicas {
        replicas.into_iter().map(Replicas::only).fold(Replicas::NONE, BitOr::bitor)
    }
}

impl BitOr for Replicas {
    type Output = Replicas;

    fn bitor(self, other: Replicas) -> Replicas {
        Replicas(self.0 | other.0)
    }
}

impl BitAnd for Replicas {
    type Output = Replicas;

    fn bitand(self, other: Replicas) -> Replicas {
        Replicas(self.0 & other.0)
    }
}

impl Sub for Replicas {
    type Output = Replicas;

    fn sub(self, other: Replicas) -> Replicas {
        Replicas(self.0 & !other.0)
    }
}

impl Debug for Replicas {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.iter()).finish()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Membership {
    pub(super) voters: Replicas,
    /// The previous voters during a joint change (§6), and otherwise empty.
    pub(super) outgoing: Replicas,
    pub(super) learners: Replicas,
}

impl Membership {
    pub(super) fn is_joint(self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(super) fn all_voters(self) -> Replicas {
        self.voters | self.outgoing
    }

    pub(super) fn members(self) -> Replicas {
        self.all_voters() | self.learners
    }

    pub(super) fn is_quorum(self, replicas: Replicas) -> bool {
        replicas.is_majority_of(self.voters)
            && (!self.is_joint() || replicas.is_majority_of(self.outgoing))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Entry {
    pub(super) term: u8,
    /// Stands for the content, so that the entries of two leaders always differ.
    pub(super) author: Address,
    pub(super) membership: Membership,
}

pub(super) type Log = Arc<[Entry]>;

/// The last entry of a log. The greater of two is more up to date (§5.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct End {
    term: u8,
    index: usize,
}

pub(super) fn end(log: &[Entry]) -> End {
    End { term: log.last().map_or(0, |entry| entry.term), index: log.len() }
}

/// Whether `log` has an entry with the term and the index at which `other` ends.
pub(super) fn has_last_of(log: &[Entry], other: &[Entry]) -> bool {
    log.get(..other.len()).is_some_and(|prefix| end(prefix) == end(other))
}

/// A data directory, and the node that runs on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    pub(super) directory: Directory,
    pub(super) cluster: ClusterID,
    pub(super) term: u8,
    pub(super) leads: bool,
    pub(super) log: Log,
}

impl Disk {
    /// The latest membership, which is in force whether or not it is committed (§6).
    pub(super) fn membership(&self) -> Membership {
        self.log.last().map(|entry| entry.membership).unwrap_or_default()
    }

    /// Everybody who has a role in any membership of the log.
    pub(super) fn ever(&self, role: fn(Membership) -> Replicas) -> Replicas {
        self.log.iter().map(|entry| role(entry.membership)).fold(Replicas::NONE, BitOr::bitor)
    }

    pub(super) fn append(&mut self, author: Address, membership: Membership) {
        let entry = Entry { term: self.term, author, membership };
        self.log = self.log.iter().copied().chain([entry]).collect();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Invitation {
    pub(super) replica: Replica,
    pub(super) end: End,
}

/// How a cluster came about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) predecessor: ClusterID,
    pub(super) invited: BTreeSet<Invitation>,
    /// The voters that got a new address when this cluster or one of its ancestors was founded.
    pub(super) vacated: Replicas,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Commit {
    pub(super) cluster: ClusterID,
    pub(super) log: Log,
}

impl Commit {
    pub(super) fn covers(&self, cluster: ClusterID, log: &[Entry]) -> bool {
        self.cluster == cluster && self.log.starts_with(log)
    }
}

/// How often each kind of step may still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) bootstraps: u8,
    pub(super) foundings: u8,
    pub(super) elections: u8,
    pub(super) writes: u8,
    pub(super) changes: u8,
}

/// A value for each variable of the specification.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// Indexed by [`Address::slot`].
    disks: Vec<Option<Disk>>,
    origins: Vec<Arc<Origin>>,
    /// Sorted, and without logs that another one covers, so that equal sets are equal vectors.
    committed: Vec<Commit>,
    pub(super) ran_on: Replicas,
    pub(super) left: Budget,
}

impl State {
    pub(super) fn new(nodes: Node, left: Budget) -> State {
        let disks = (0..nodes).flat_map(|_| [Some(Disk::default()), None]).collect();
        State { disks, origins: Vec::new(), committed: Vec::new(), ran_on: Replicas::NONE, left }
    }

    /// The addresses at which there is a disk.
    pub(super) fn running(&self) -> impl Iterator<Item = Address> + Clone {
        let nodes = 1..=(self.disks.len() / 2) as Node;
        let of_node = |node| [Place::Here, Place::There].map(|place| Address { node, place });
        nodes.flat_map(of_node).filter(|address| self.is_running(*address))
    }

    pub(super) fn is_running(&self, address: Address) -> bool {
        self.disks[address.slot()].is_some()
    }

    pub(super) fn disk(&self, address: Address) -> &Disk {
        self.disks[address.slot()].as_ref().expect("steps only name addresses with a disk")
    }

    pub(super) fn disk_mut(&mut self, address: Address) -> &mut Disk {
        self.disks[address.slot()].as_mut().expect("steps only name addresses with a disk")
    }

    pub(super) fn set_disk(&mut self, address: Address, disk: Option<Disk>) {
        self.disks[address.slot()] = disk;
    }

    /// The ID of the cluster that was founded last.
    pub(super) fn newest_cluster(&self) -> ClusterID {
        self.origins.len() as ClusterID
    }

    pub(super) fn origin(&self, cluster: ClusterID) -> &Origin {
        &self.origins[usize::from(cluster - 1)]
    }

    pub(super) fn origin_mut(&mut self, cluster: ClusterID) -> &mut Origin {
        Arc::make_mut(&mut self.origins[usize::from(cluster - 1)])
    }

    pub(super) fn add_cluster(&mut self, origin: Origin) -> ClusterID {
        self.origins.push(Arc::new(origin));
        self.newest_cluster()
    }

    pub(super) fn committed(&self) -> &[Commit] {
        &self.committed
    }

    pub(super) fn is_committed(&self, cluster: ClusterID, log: &[Entry]) -> bool {
        self.committed.iter().any(|commit| commit.covers(cluster, log))
    }

    pub(super) fn commit(&mut self, cluster: ClusterID, log: &[Entry]) {
        if self.is_committed(cluster, log) {
            return;
        }
        let commit = Commit { cluster, log: log.into() };
        self.committed.retain(|earlier| !commit.covers(earlier.cluster, &earlier.log));
        self.committed.push(commit);
        self.committed.sort();
    }
}
