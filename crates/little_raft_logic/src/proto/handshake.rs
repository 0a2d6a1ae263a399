//! The handshake, and the identity of a replica, which is also what its data directory stores.

use super::status::Lineage;
use crate::config::NodeID;
use crate::proto::frame::{Frame, Kind, Malformed, write_value};
use crate::proto::log::{ClusterID, RosterEntry};
use crate::proto::status::Progress;
use little_raft::ReplicaID;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The protocol version. It is the first value of a handshake in every version, and peers whose
/// versions differ refuse each other.
pub(crate) const VERSION: u16 = 6;

/// What the sender says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Handshake {
    /// From a client. A node always answers it, so it is also a ping.
    Client,
    /// From a node to a client.
    Server(ServerInfo),
    /// From a node to another one.
    Peer(Box<PeerInfo>),
}

/// What a client needs to find the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerInfo {
    pub(crate) cluster_name: String,
    pub(crate) lineage: Lineage,
    pub(crate) node: NodeID,
    pub(crate) leader: Option<NodeID>,
    pub(crate) addresses: BTreeMap<NodeID, String>,
}

/// What a node tells its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerInfo {
    pub(crate) identity: Identity,
    /// Its own address, as its own list has it.
    pub(crate) address: String,
    /// The members, and two more fields of the latest roster in its log.
    pub(crate) members: BTreeMap<ReplicaID, RosterEntry>,
    pub(crate) predecessors: Vec<ClusterID>,
    pub(crate) moves: u64,
    /// The members that it does not find where the roster says, and where it finds them instead.
    pub(crate) found_elsewhere: BTreeMap<ReplicaID, String>,
    /// The leader that it knows, which may be itself.
    pub(crate) leader: Option<ReplicaID>,
    /// It is about to found or join a cluster, so no other node may found one with it.
    pub(crate) is_bootstrapping: bool,
    /// It is empty, and has run so briefly that a cluster which lists it may not have dialed it yet.
    pub(crate) has_just_started: bool,
    /// While it is empty, an existing cluster that expects it to be a member.
    pub(crate) listed_by: Option<ListedBy>,
    /// The methods and the cluster versions that its program has.
    pub(crate) capabilities: BTreeSet<String>,
    /// See `Durable::engine`.
    pub(crate) engine: Option<String>,
    /// While it loads its state: how much it has, from 0 to 99.
    pub(crate) loading: Option<Progress>,
    /// Its state has caught up since its start.
    pub(crate) is_current: bool,
    /// A call of its state does not return.
    pub(crate) is_stuck: bool,
    /// With auto-join: how it wants to become a voter whenever it is no member.
    pub(crate) join: Option<Join>,
}

/// A cluster that has a member with the node ID and the address of an empty node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedBy {
    pub(crate) cluster: ClusterID,
    /// The node of that cluster which said so.
    pub(crate) node: NodeID,
    pub(crate) has_leader: bool,
}

/// What a node with auto-join asks of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Join {
    /// It has never been a member, and may become an additional one.
    New,
    /// It was a member before, so it only takes its place back from a replica that replaced it. If
    /// no member has its node ID, an operator has removed it, and it stays out.
    Returning,
}

/// Who a replica is, and whom it has met.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The name of its cluster.
    pub cluster_name: String,
    /// Nothing while the replica belongs to no cluster.
    pub(crate) cluster: Option<ClusterID>,
    /// The node that runs it.
    pub node: NodeID,
    pub(crate) replica: ReplicaID,
    /// Its latest incarnations. The last one is that of the running process.
    pub(crate) history: Vec<Incarnation>,
    /// The latest incarnation of each peer from which it has taken messages.
    pub(crate) peers: BTreeMap<ReplicaID, Incarnation>,
}

/// One start of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incarnation {
    /// Grows with each start.
    pub(crate) counter: u64,
    /// A random number. A directory that was rolled back repeats a counter, but not this.
    pub(crate) token: u64,
}

/// What a data directory stores beside the log and the snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Who this replica is.
    pub identity: Identity,
    /// The proof that the directory was rolled back. With it, the node does not start.
    pub stale: Option<String>,
    /// The replica is or was a member. See [`Join::Returning`].
    pub(crate) has_joined: bool,
}

impl Metadata {
    /// Whether the owner of `witness` can prove that this is of an older copy of a data directory.
    pub fn is_stale_to(&self, witness: &Metadata) -> bool {
        self.identity.is_stale_to(&witness.identity)
    }
}

impl Identity {
    /// The incarnation of the running process.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.history.last().copied().unwrap_or_default()
    }

    /// Whether both are the same replica, running in two processes.
    pub(crate) fn is_clone_of(&self, other: &Identity) -> bool {
        self.node == other.node
            && self.replica == other.replica
            && self.incarnation() != other.incarnation()
    }

    /// Whether `observer` has met an incarnation of this replica that its history lacks, which
    /// means that there are two copies of its data directory.
    pub(crate) fn is_stale_to(&self, observer: &Identity) -> bool {
        let Some(met) = observer.peers.get(&self.replica) else { return false };
        let is_too_old = self.history.first().is_some_and(|first| met.counter < first.counter);
        self.cluster == observer.cluster && !is_too_old && !self.history.contains(met)
    }
}

impl Handshake {
    /// Reads a handshake. The version comes first, because it decides what the rest means.
    pub(crate) fn read(frame: Frame<'_>) -> Result<Handshake, Malformed> {
        let version: u16 = frame.decode()?;
        if version != VERSION {
            return Err(Malformed(format!(
                "a handshake of protocol version {version}, but this program speaks version \
                 {VERSION}: use the same version of little_raft_node everywhere"
            )));
        }
        let (_, handshake): (u16, Handshake) = frame.decode()?;
        Ok(handshake)
    }

    /// Appends it as a frame.
    pub(crate) fn write(&self, to: &mut Vec<u8>) {
        write_value(to, Kind::Handshake, 0, &(VERSION, self));
    }
}
