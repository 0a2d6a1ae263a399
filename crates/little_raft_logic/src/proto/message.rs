//! The bodies of requests, and what peers send each other beside Raft messages.

use crate::config::NodeID;
use crate::proto::log::Digest;
use little_raft::Index;
use serde::{Deserialize, Serialize};

/// A call of a method that reads the state.
#[derive(Clone, Debug, Serialize, Deserialize)]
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
    /// 1970. This precedes each Raft message.
    Clock { wall: u64, cluster_time: u64 },
    /// The sender is receiving a long Append.
    Receiving,
    /// The sender's digest at a marker, for the leader's divergence check.
    Digest(Digest),
    /// The leader has proof that the receiver has lost entries which it had acknowledged.
    LostEntries { acknowledged: Index },
    /// The sender stops because of this error.
    Stopped(String),
}
