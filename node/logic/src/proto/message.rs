//! The bodies of requests, and the messages other than Raft's that peers send each other.

use crate::config::NodeID;
use crate::proto::log::{ClusterID, Digest, SnapshotFile};
use little_raft::{Index, Term};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A call to a method that reads the state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Query<'a> {
    pub(crate) method: &'a str,
    #[serde(with = "serde_bytes")]
    pub(crate) arguments: &'a [u8],
    pub(crate) consistency: Consistency,
}

/// Where a read runs, and how fresh the state has to be.
///
/// This reads your own write from the nearest node:
///
/// ```no_run
/// use little_raft_node::{Connect, Consistency};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { value: u64 }
/// # #[little_raft_node::replicated]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) -> u64 { self.value += amount; self.value }
/// #     pub fn value(&self) -> u64 { self.value }
/// # }
/// # let counter = CounterClient::connect(["10.0.0.1:7000"]);
///
/// let write = counter.add(1);
/// write.wait()?;
/// let index = write.index().expect("the call succeeded");
/// let value = counter.with_consistency(Consistency::AtLeast(index)).value().wait()?;
/// # Ok::<(), little_raft_node::CallError>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Consistency {
    /// A linearizable read on the leader. It sees every write that was acknowledged before the read
    /// started, and needs a quorum to confirm that (ReadIndex, thesis §6.4).
    #[default]
    Leader,
    /// A linearizable read on whichever node you ask. That node gets the commit index from the
    /// leader, and waits until it has applied that far. This lets followers and learners share the
    /// load.
    Local,
    /// A read on whichever node you ask, without a quorum. The state may be out of date, but it
    /// is never older than in this client's previous stale read. It may lack what the client has
    /// written, or has read from the leader.
    Stale,
    /// Like `Stale`, but waits until this log index has been applied. Pass the index of an earlier
    /// call (`Call::index`) to read your own write.
    AtLeast(usize),
}

/// The leader's reply to a ReadIndex.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReadPoint {
    /// A state that has applied the log up to here has everything that was committed before the
    /// request.
    pub(crate) index: Index,
    /// The cluster time.
    pub(crate) time: u64,
}

/// A change to the cluster. Each variant describes the desired end state rather than a step, so a
/// request can safely be sent any number of times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum AdminRequest {
    /// The replica at `address` is the member with this node ID, and is a voter if `votes` is true.
    Add { node: NodeID, address: String, votes: bool },
    /// No member has this node ID.
    Remove { node: NodeID },
    /// This node is the leader.
    Transfer { to: NodeID },
    /// The cluster time is not far ahead of the clocks of a quorum.
    ResetTime,
    /// The cluster version is the newest that the members support, or this request's attempt to
    /// migrate has failed. `id` is a random number that identifies the request.
    Migrate { id: u64 },
    /// This cluster exists, and all its nodes have its data. Unlike the others, this request is
    /// handled by the node that receives it.
    Bootstrap(BootstrapRequest),
    /// Like `Add`, but only the leader of `term` takes any steps. A task that runs on that leader
    /// can then be paused without its request undoing a later change.
    AddInTerm { node: NodeID, address: String, votes: bool, term: Term },
}

/// Describes a cluster to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapRequest {
    /// The new cluster's ID, which is a random number.
    pub cluster: ClusterID,
    /// The new cluster's nodes, or `None` to use the list of the node that receives the request.
    pub nodes: Option<BTreeMap<NodeID, String>>,
    /// The backup to start from, which the client has already uploaded to that node.
    pub backup: Option<Backup>,
    /// The cluster starts from the data that its nodes already have, instead of a backup.
    pub in_place: bool,
}

impl BootstrapRequest {
    /// Requests an empty cluster of the nodes in the receiver's list.
    pub fn new(cluster: ClusterID) -> BootstrapRequest {
        BootstrapRequest { cluster, nodes: None, backup: None, in_place: false }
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
    /// The capabilities that its cluster had enabled, which name the migrations that it ran.
    pub(crate) enabled: BTreeSet<String>,
}

/// The next bytes of a backup that a client is uploading. The reply is the number of bytes that the
/// node has so far, so a client starts with an empty chunk to find out where to resume.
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

/// A message between peers that is not a Raft message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    /// The dialer has accepted this incarnation, and wants its messages from now on.
    Subscribe,
    /// Keeps an idle connection open.
    Keepalive,
    /// The sender's wall clock and the latest cluster time that it knows of, both in microseconds
    /// since 1970. `echo` is the latest `wall` that it has got from the receiver, or 0. `epoch` is
    /// how many resets the cluster time has been through. This precedes each Raft message.
    Clock { wall: u64, echo: u64, epoch: u32, cluster_time: u64 },
    /// The sender is alive, but its response to an Append or its vote will take a while, because it
    /// is receiving a long message or waiting for its disk.
    Busy,
    /// The sender's digest at a marker, for the leader's divergence check.
    Digest(Digest),
    /// The leader has proof that the receiver has lost entries that it had acknowledged.
    LostEntries { acknowledged: Index },
    /// The sender is stopping because of this error.
    Stopped(String),
}
