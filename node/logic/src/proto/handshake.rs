//! The handshake, and the identity of a replica, which it both announces to peers and stores in its
//! data directory.
//!
//! A node sends its handshake before it knows which release is listening, so every release has to
//! be able to read it. That is why the names of the fields are sent too, and are part of the
//! protocol. A new field must be an `Option`, or have `#[serde(default)]`.

use super::status::Lineage;
use crate::codec::encoding::{decode_with_names, encode, encoded, encoded_with_names};
use crate::config::NodeID;
use crate::proto::frame::{Frame, Kind, Malformed, write_frame};
use crate::proto::log::{
    ClusterID, DirectoryID, Incarnation, RosterEntry, directory_id, replica_id,
};
use crate::proto::status::Progress;
use little_raft::{LogId, Membership, ReplicaID, Term};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The protocol versions that this release speaks. A release that changes anything that nodes send
/// or replicate adds a version, and keeps speaking the previous one.
pub(crate) const VERSIONS: Versions = Versions { oldest: 1, newest: 1 };

/// A range of protocol versions. Every handshake begins with one, and a connection uses the newest
/// version that both of its ends speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Versions {
    pub(crate) oldest: u16,
    pub(crate) newest: u16,
}

impl Versions {
    /// The version of a connection between us and `other`, or `None` if we have none in common.
    fn negotiate(self, other: Versions) -> Option<u16> {
        let version = self.newest.min(other.newest);
        (version >= self.oldest.max(other.oldest)).then_some(version)
    }
}

/// What the sender says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Handshake {
    /// From a client. A node always responds to it, so it doubles as a ping.
    Client,
    /// From a node to a client.
    Server(ServerInfo),
    /// From one node to another.
    Peer(Box<PeerInfo>),
}

/// What a client needs to find the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerInfo {
    pub(crate) cluster_name: String,
    pub(crate) lineage: Lineage,
    pub(crate) node: NodeID,
    pub(crate) leader: Option<NodeID>,
    pub(crate) term: Term,
    pub(crate) addresses: BTreeMap<NodeID, String>,
}

/// What a node tells its peers about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerInfo {
    pub(crate) identity: Identity,
    /// The last of these is the running process. The others are the earlier starts of its data
    /// directory that its peers may be looking for. See `server/members/identity.rs`.
    pub(crate) incarnations: BTreeSet<Incarnation>,
    /// The members of every membership from the node's commit index on, as its latest roster
    /// describes them. A removed member stays here until the node knows that the removal is
    /// committed.
    pub(crate) members: BTreeMap<ReplicaID, RosterEntry>,
    /// Where the node's log ends. This is `None` until that is durable, and also while the node has
    /// a leader, so that writes don't change the handshake.
    pub(crate) log_end: Option<LogEnd>,
    /// The leader as far as the node knows, which may be the node itself.
    pub(crate) leader: Option<ReplicaID>,
    /// The node is about to found a cluster, so no other node may found one with it.
    pub(crate) is_bootstrapping: bool,
    /// The node is empty, and started so recently that a cluster which lists it may not have dialed
    /// it yet.
    pub(crate) has_just_started: bool,
    /// If the node is empty, an existing cluster that expects it to be a member.
    pub(crate) listed_by: Option<ListedBy>,
    /// The methods, cluster versions and protocol versions that the node's program supports.
    pub(crate) capabilities: BTreeSet<String>,
    /// See `Durable::engine`.
    pub(crate) engine: Option<String>,
    /// If the node is still loading its state, how far it has got.
    pub(crate) loading: Option<Progress>,
    /// The node's state has caught up since the node started.
    pub(crate) is_current: bool,
    /// One of the node's calls is stuck.
    pub(crate) is_stuck: bool,
    /// If the node has auto-join enabled, how it wants to become a voter whenever it is not a
    /// member.
    pub(crate) join: Option<Join>,
    /// The members of the latest membership that the node knows to be committed. Unlike `members`,
    /// these cannot be lost with a leader.
    pub(crate) committed_members: BTreeSet<ReplicaID>,
    /// The node's latest checkpoint has failed, or its disk has no room for the next one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cannot_checkpoint: bool,
    /// The latest term in which this process has begun an attempt to migrate. See
    /// `server/members/upgrade.rs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prepared_in: Option<Term>,
    /// A new cluster may only include the node if it starts from a backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_backup: bool,
}

impl PeerInfo {
    pub(crate) fn leads(&self) -> bool {
        self.leader == Some(self.identity.replica)
    }

    /// Whether the node's cluster has taken the place of that of `other`. A bootstrap in place that
    /// was interrupted may never get a quorum, and its predecessor may go on instead. So a
    /// successor only counts once it has committed a membership of its own.
    pub(crate) fn has_replaced(&self, other: &PeerInfo) -> bool {
        self.identity.supersedes(&other.identity)
            && self.committed_members.contains(&self.identity.replica)
    }

    /// The incarnation of the running process.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.incarnations.last().copied().unwrap_or_default()
    }

    /// Whether the node runs from the latest copy of the directory that was `replica`: it has the
    /// incarnation that `witness` last met, and has not been found stale before.
    pub(crate) fn is_latest_copy_of(&self, replica: ReplicaID, witness: &Identity) -> bool {
        let has_start = witness.met(replica).is_none_or(|met| self.incarnations.contains(&met));
        has_start && !self.identity.stale.contains_key(&replica)
    }

    /// The node's entry in its own roster, if it is a member there.
    pub(crate) fn entry(&self) -> Option<&RosterEntry> {
        self.members.get(&self.identity.replica)
    }

    /// If the node is no member only because its address has changed, the member that its data
    /// directory is at the other address.
    pub(crate) fn former_replica(&self) -> Option<(ReplicaID, &RosterEntry)> {
        if self.entry().is_some() {
            return None;
        }
        let mut members = self.members.iter().map(|(replica, entry)| (*replica, entry));
        members.find(|(id, entry)| self.identity.has_directory_of(*id, entry))
    }
}

/// What decides who would win an election (§5.4.1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogEnd {
    /// The node's current term.
    pub(crate) term: Term,
    pub(crate) last: LogId,
    /// The latest membership.
    pub(crate) membership: Membership,
}

/// A cluster that has a member with the same node ID and address as an empty node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedBy {
    pub(crate) cluster: ClusterID,
    /// The node in that cluster that told us.
    pub(crate) node: NodeID,
    pub(crate) has_leader: bool,
}

/// What a node with auto-join asks of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Join {
    /// The node has never been a member, and may be added as a new one.
    New,
    /// The node used to be a member, so it only takes its place back from a replica that replaced
    /// it. If no member has its node ID, an operator has removed it, and it stays out.
    Returning,
}

/// Who a replica is, and which incarnations of its peers it has met.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The name of its cluster.
    pub cluster_name: String,
    /// `None` until the replica has joined a cluster.
    pub(crate) cluster: Option<ClusterID>,
    /// The clusters whose data that one has taken over, oldest first.
    pub(crate) predecessors: Vec<ClusterID>,
    /// The node that runs it.
    pub node: NodeID,
    pub(crate) directory: DirectoryID,
    /// The node's address in its own list.
    pub(crate) address: String,
    /// Follows from `directory` and `address`.
    pub(crate) replica: ReplicaID,
    /// One entry for each address at which this directory was found to be an older copy: its
    /// replica ID there, and the error that keeps it from starting there again.
    pub(crate) stale: BTreeMap<ReplicaID, String>,
    /// For each peer, the latest incarnation that we have subscribed to.
    pub(crate) peers: BTreeMap<ReplicaID, Incarnation>,
}

/// What a data directory stores apart from the log and the snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Who this replica is.
    pub identity: Identity,
    /// The token of every start of this directory, indexed by [`Incarnation::counter`].
    pub(crate) history: Vec<u64>,
    /// True if the directory is or was a member. See [`Join::Returning`].
    pub(crate) has_joined: bool,
}

impl Metadata {
    /// Whether `incarnation` was a start of this copy of the directory.
    pub(crate) fn is_own_start(&self, incarnation: Incarnation) -> bool {
        self.history.get(incarnation.counter) == Some(&incarnation.token)
    }

    /// Whether `witness` has met another copy of this replica.
    pub fn is_stale_to(&self, witness: &Identity) -> bool {
        witness.met(self.identity.replica).is_some_and(|met| !self.is_own_start(met))
    }
}

impl Identity {
    /// If the directory cannot start at its latest address because it is an older copy, the reason.
    pub fn stale(&self) -> Option<&String> {
        self.stale.get(&self.replica)
    }

    /// The latest incarnation of a peer that this replica has met.
    pub(crate) fn met(&self, peer: ReplicaID) -> Option<Incarnation> {
        self.peers.get(&peer).copied()
    }

    pub(crate) fn is_at(&self, address: &str) -> bool {
        self.address.eq_ignore_ascii_case(address)
    }

    /// Whether this is the directory of a member, or a copy of it, at whatever address.
    pub(crate) fn has_directory_of(&self, member: ReplicaID, entry: &RosterEntry) -> bool {
        self.node == entry.node && self.directory == directory_id(member, &entry.address)
    }

    /// Whether this replica's cluster has taken the place of that of `other`. One that was restored
    /// under another name is only a copy, for example for staging.
    pub(crate) fn supersedes(&self, other: &Identity) -> bool {
        self.cluster_name == other.cluster_name && self.lineage().supersedes(&other.lineage())
    }

    pub(crate) fn lineage(&self) -> Lineage {
        Lineage { cluster: self.cluster, predecessors: self.predecessors.clone() }
    }

    /// Who this directory becomes if `cluster` takes it over while its log ends with `last`. See
    /// `server/members/in_place.rs`.
    pub(crate) fn taken_over(
        &self, cluster: ClusterID, predecessors: &[ClusterID], last: LogId,
    ) -> Identity {
        let directory = crc32fast::hash(&encoded(&(self.directory, cluster, last)));
        Identity {
            cluster_name: self.cluster_name.clone(),
            cluster: Some(cluster),
            predecessors: predecessors.to_vec(),
            node: self.node,
            directory,
            address: self.address.clone(),
            replica: replica_id(directory, &self.address),
            ..Identity::default()
        }
    }
}

impl Handshake {
    /// Decodes a handshake, provided that we have a protocol version in common with its sender.
    pub(crate) fn read(frame: Frame<'_>) -> Result<Handshake, Malformed> {
        let unreadable = |error| Malformed(format!("a handshake that cannot be read: {error}"));
        let (theirs, rest): (Versions, _) =
            postcard::take_from_bytes(frame.body).map_err(|error| unreadable(error.to_string()))?;
        if VERSIONS.negotiate(theirs).is_none() {
            return Err(Malformed(format!(
                "a handshake for protocol versions {} to {}, but this release of little_raft_node \
                 speaks {} to {}: upgrade the older side, one release at a time",
                theirs.oldest, theirs.newest, VERSIONS.oldest, VERSIONS.newest
            )));
        }
        decode_with_names(rest).map_err(unreadable)
    }

    /// Appends the handshake to a buffer, as a frame.
    pub(crate) fn write(&self, to: &mut Vec<u8>) {
        write_frame(to, Kind::Handshake, 0, |to| {
            encode(&VERSIONS, to);
            to.extend(encoded_with_names(self));
        });
    }
}
