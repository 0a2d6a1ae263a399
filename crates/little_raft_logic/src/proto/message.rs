//! The bodies of requests, and what peers send each other beside Raft messages.

use crate::config::NodeID;
use crate::proto::log::{ClusterID, Digest, SnapshotFile};
use little_raft::{Index, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A call of a method that reads the state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Query<'a> {
    pub(crate) method: &'a str,
    #[serde(with = "serde_bytes")]
    pub(crate) arguments: &'a [u8],
    pub(crate) consistency: Consistency,
}

/// Where a read is done, and how new its state is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// Linearizable, at the leader: the state has every write that was acknowledged before the
    /// read began. It needs a quorum (ReadIndex, thesis §6.4).
    #[default]
    Leader,
    /// Linearizable as well, but at the node that is asked. It asks the leader for the commit index
    /// and waits until it has applied that. So followers and learners share the work.
    Local,
    /// At the node that is asked, without a quorum. The state may be old, but never goes back.
    Stale,
    /// The same, but not before this log index is applied. With the index (`Call::index`) of
    /// a call, a program reads its own write.
    AtLeast(usize),
}

/// The leader's reply to a ReadIndex.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReadPoint {
    /// A state with the log up to here has all that was committed before the request.
    pub(crate) index: Index,
    /// The cluster time.
    pub(crate) time: u64,
}

/// A change of the cluster, as what must hold at its end. So it may be sent any number of times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum AdminRequest {
    /// The replica at this address is the member with this node ID, and votes or not.
    Add { node: NodeID, address: String, votes: bool },
    /// No member has this node ID.
    Remove { node: NodeID },
    /// This node leads.
    Transfer { to: NodeID },
    /// The cluster time is not far ahead of the clocks of a quorum.
    ResetTime,
    /// The cluster has the version of its members' program, or the migration has been tried for the
    /// request with this ID, a random number.
    Migrate { id: u64 },
    /// This cluster exists, and all its nodes have its data. The node that is asked answers itself.
    Bootstrap(BootstrapRequest),
}

/// Describes a cluster to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapRequest {
    /// Its ID, a random number.
    pub cluster: ClusterID,
    /// Its nodes, or `None` for the list of the node that is asked.
    pub nodes: Option<BTreeMap<NodeID, String>>,
    /// Its first state, which the client has sent to that node before.
    pub backup: Option<Backup>,
}

impl BootstrapRequest {
    /// An empty cluster of the nodes in the list.
    pub fn new(cluster: ClusterID) -> BootstrapRequest {
        BootstrapRequest { cluster, nodes: None, backup: None }
    }
}

/// What a founder needs to know about a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The file, named as the first snapshot of a cluster.
    pub file: SnapshotFile,
    /// The cluster that it was taken from, and the predecessors of that cluster.
    pub(crate) clusters: Vec<ClusterID>,
    /// The term of its last entry.
    pub(crate) term: Term,
    /// The cluster version of its state.
    pub(crate) version: u32,
}

/// The next bytes of a backup that a client uploads. The reply is the number of bytes that the node
/// has, so a client begins with an empty chunk to find out where to go on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk<'a> {
    pub(crate) file: SnapshotFile,
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: &'a [u8],
}

/// Asks for a chunk of a snapshot or a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fetch<'a> {
    pub(crate) name: &'a str,
    pub(crate) offset: u64,
}

/// What a node tells a peer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    /// The dialer has accepted this incarnation, and takes its messages from now on.
    Subscribe,
    /// Keeps an idle connection open.
    Keepalive,
    /// The sender's wall clock, and the latest cluster time that it knows, in microseconds since
    /// 1970, with the epoch of that time. This precedes each Raft message.
    Clock { wall: u64, epoch: u32, cluster_time: u64 },
    /// The sender is receiving a long Append.
    Receiving,
    /// The sender's digest at a marker, for the leader's divergence check.
    Digest(Digest),
    /// The leader has proof that the receiver has lost entries which it had acknowledged.
    LostEntries { acknowledged: Index },
    /// The sender stops because of this error.
    Stopped(String),
}
