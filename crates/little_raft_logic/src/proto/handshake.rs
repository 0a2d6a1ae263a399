//! The handshake, and the identity of a replica, which it both announces to peers and stores in its
//! data directory.
//!
//! A node sends its handshake before it knows which release is listening, so every release has to
//! be able to read it. That is why the names of the fields are sent too, and are part of the
//! protocol. A new field must be an `Option`, or have `#[serde(default)]`.

use super::status::Lineage;
use crate::codec::encoding::{decode_with_names, encode, encoded_with_names};
use crate::config::NodeID;
use crate::proto::frame::{Frame, Kind, Malformed, write_frame};
use crate::proto::log::{ClusterID, Incarnation, RosterEntry};
use crate::proto::status::Progress;
use little_raft::{Index, LogId, ReplicaID, Term};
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
    /// The node's address, according to its own list.
    pub(crate) address: String,
    /// The members, according to the latest roster in the node's log.
    pub(crate) members: BTreeMap<ReplicaID, RosterEntry>,
    /// The term and the index of the node's last log entry, from which its peers can tell whose
    /// `members` are the newest. The node only updates this when the term or the members change, so
    /// that it does not have to send a handshake after every write.
    pub(crate) members_as_of: (Term, Index),
    /// The clusters from whose backups the node's cluster was restored, according to its roster.
    pub(crate) predecessors: Vec<ClusterID>,
    /// How many *moves* that roster records, meaning that a member changed its address.
    pub(crate) moves: u64,
    /// The incarnation that the node has reached for each peer, even if it does not accept its
    /// messages yet. Members compare these in a *roll call*, which lets them accept new addresses
    /// without a leader once they have all met the same processes. See `server/moves.rs`.
    pub(crate) found: BTreeMap<ReplicaID, Incarnation>,
    /// Old copies of members, which answer at the member's address but which the node refuses to talk
    /// to. Such a copy should stop, but behind NAT it may believe that it is merely being moved, and
    /// keep waiting. Seeing itself in this list tells it that it is still at its old address.
    pub(crate) refused: Vec<Incarnation>,
    /// The members that the node reaches at a different address than the roster's, with that
    /// address.
    pub(crate) found_elsewhere: BTreeMap<ReplicaID, String>,
    /// The leader as far as the node knows, which may be the node itself.
    pub(crate) leader: Option<ReplicaID>,
    /// The node is about to found or join a cluster, so no other node may found one with it.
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
    /// The members of the latest membership that the node knows to be committed, or `None` if its
    /// release does not report them. Unlike `members`, these cannot be lost with a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) committed_members: Option<BTreeSet<ReplicaID>>,
    /// The node's own snapshots fail or stall, or it cannot store the one from the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cannot_compact: bool,
    /// How long the node's recent checkpoints took, rounded down, if that was a second or more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) checkpoint_seconds: Option<u64>,
    /// While the node is waiting for its promotion, the last index that it has both stored and applied.
    /// Other nodes leave this out, so that writes don't change their handshake.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) applied_as_learner: Option<Index>,
}

impl PeerInfo {
    /// Whether the node can apply entries and compact its log. If not, it still acknowledges writes for a
    /// while, but stops once its log is full.
    pub(crate) fn is_sound(&self) -> bool {
        !self.is_stuck && !self.cannot_compact
    }

    pub(crate) fn leads(&self) -> bool {
        self.leader == Some(self.identity.replica)
    }

    /// The address at which the node has found that very `process`, if it is one of its peers.
    pub(crate) fn address_of(&self, process: &Identity) -> Option<&String> {
        let replica = &process.replica;
        let listed = &self.members.get(replica)?.address;
        let has_found = self.found.get(replica) == Some(&process.incarnation());
        has_found.then(|| self.found_elsewhere.get(replica).unwrap_or(listed))
    }

    /// Whether the node has dialed `address`, which its roster has for `process`, and got an answer from
    /// that very process. That includes a process which turned out to be an old copy.
    pub(crate) fn reaches(&self, process: &Identity, address: &str) -> bool {
        if self.members.get(&process.replica).is_none_or(|entry| entry.address != address) {
            return false;
        }
        let has_found_there = self.address_of(process).is_some_and(|found| found == address);
        has_found_there || self.refused.contains(&process.incarnation())
    }

    /// The node's entry in its own roster, if it is a member there.
    pub(crate) fn entry(&self) -> Option<&RosterEntry> {
        self.members.get(&self.identity.replica)
    }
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
    /// The node that runs it.
    pub node: NodeID,
    pub(crate) replica: ReplicaID,
    /// The replica's most recent incarnations. The last one is the running process.
    pub(crate) history: Vec<Incarnation>,
    /// For each peer, the latest incarnation that we have subscribed to, or met in a roll call.
    pub(crate) peers: BTreeMap<ReplicaID, Sighting>,
}

/// An incarnation of a peer that we have met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) incarnation: Incarnation,
    /// The log index that gave the peer its address, as far as we knew when we met it (see
    /// [`RosterEntry::since`]). If a later entry moves the peer, we may have met the machine that
    /// it left behind, so this sighting stops counting as proof of a rollback.
    #[serde(rename = "since")]
    pub(crate) address_index: Index,
}

/// An address at which we accept a peer because of a roll call, rather than a roster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgreedAddress {
    pub(crate) address: String,
    /// The log index that gave the peer its address in the roster, as far as we knew during the
    /// roll call. Once a later entry moves or removes the peer, we forget this address.
    pub(crate) address_index: Index,
    /// See [`RosterEntry::own_address`].
    pub(crate) own_address: String,
}

/// What a data directory stores apart from the log and the snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Who this replica is.
    pub identity: Identity,
    /// If we have seen proof that the directory was rolled back, a description of it. The node
    /// refuses to start while this is set.
    pub stale: Option<String>,
    /// True if the replica is or was a member. See [`Join::Returning`].
    pub(crate) has_joined: bool,
    /// The addresses that were agreed in a roll call but are not in the log yet. If we forgot them
    /// in a restart, we would need another roll call, for which every member has to be up.
    pub(crate) agreed: BTreeMap<ReplicaID, AgreedAddress>,
    /// A commit position that covers all the moves and membership changes that we have applied. The
    /// file `commit` is not fsynced. Without this, a power loss could put old addresses back in force, or
    /// make a roll call wait for a node that has been removed.
    pub commit: LogId,
}

impl Metadata {
    /// Whether both were written by the same run of the same replica.
    pub fn has_incarnation_of(&self, other: &Metadata) -> bool {
        self.identity.incarnation() == other.identity.incarnation()
    }

    /// Whether the owner of `witness` can prove that this metadata belongs to an older copy of a
    /// data directory.
    pub fn is_stale_to(&self, witness: &Metadata) -> bool {
        self.identity.is_stale_at_any_address_to(&witness.identity)
    }
}

impl Identity {
    /// The incarnation of the running process.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.history.last().copied().unwrap_or_default()
    }

    /// Whether `other` is the same replica, running in a different process.
    pub(crate) fn is_clone_of(&self, other: &Identity) -> bool {
        self.node == other.node
            && self.replica == other.replica
            && self.incarnation() != other.incarnation()
    }

    /// The latest incarnation of a peer that this replica has met.
    pub(crate) fn met(&self, peer: ReplicaID) -> Option<Incarnation> {
        self.peers.get(&peer).map(|sighting| sighting.incarnation)
    }

    /// Whether an incarnation of this replica is missing from its history. If so, there must be two
    /// copies of its data directory. The history is bounded, so an incarnation from before its
    /// start proves nothing.
    pub(crate) fn lacks(&self, incarnation: Incarnation) -> bool {
        let is_too_old = self.history.first().is_some_and(|it| incarnation.counter < it.counter);
        !is_too_old && !self.history.contains(&incarnation)
    }

    /// Whether `witness` has met another copy of this replica. `address_index` is the index of the
    /// log entry that gave the replica its current address. We ignore a sighting that was made
    /// without knowing of that entry, because it may be a sighting of the old machine.
    pub(crate) fn is_stale_to(&self, witness: &Identity, address_index: Index) -> bool {
        let Some(sighting) = witness.peers.get(&self.replica) else { return false };
        self.cluster == witness.cluster
            && sighting.address_index >= address_index
            && self.lacks(sighting.incarnation)
    }

    /// Like [`Self::is_stale_to`], but a sighting from before the replica moved counts too.
    pub(crate) fn is_stale_at_any_address_to(&self, witness: &Identity) -> bool {
        self.is_stale_to(witness, 0)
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
