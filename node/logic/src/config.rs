//! A node's configuration, including all its timeouts and limits.

use crate::error::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::ParseIntError;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// The ID by which operators know a node, such as 1, 2 or 3. A replacement can reuse it, because
/// Raft never sees it. Raft uses the [`ReplicaID`](little_raft::ReplicaID) that a data directory
/// has at its address, and having a type of its own keeps this ID from being mistaken for that one.
///
/// Methods that take a node ID also accept a plain `u64`. An ID is printed, parsed and serialized
/// as that number.
///
/// ```
/// use little_raft_node::NodeID;
/// use std::collections::BTreeMap;
///
/// let id: NodeID = "2".parse()?;
/// assert_eq!(id, NodeID(2));
/// assert_eq!(u64::from(id), 2);
///
/// let addresses = BTreeMap::from([(id, "10.0.0.2:7000")]);
/// assert_eq!(format!("node {id:<3}|{addresses:?}"), r#"node 2  |{2: "10.0.0.2:7000"}"#);
/// # Ok::<(), std::num::ParseIntError>(())
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeID(pub u64);

// Keep this the only conversion from an integer. It lets the compiler infer the type of a literal,
// and it rejects a `ReplicaID`, a term or an index, which are all `usize`.
impl From<u64> for NodeID {
    fn from(number: u64) -> NodeID {
        NodeID(number)
    }
}

impl From<NodeID> for u64 {
    fn from(NodeID(number): NodeID) -> u64 {
        number
    }
}

impl FromStr for NodeID {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<NodeID, ParseIntError> {
        text.parse().map(NodeID)
    }
}

impl fmt::Display for NodeID {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&u64::from(*self), f)
    }
}

/// Prints only the number, so that a set of nodes reads as `{1, 2}` in a message.
impl fmt::Debug for NodeID {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The default name of a cluster.
const UNNAMED: &str = "little-raft";

/// A node's configuration. `NodeBuilder` documents the settings that users can change.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory. The logic only uses it in messages.
    pub data_dir: PathBuf,
    /// The name of the cluster.
    pub cluster: String,
    /// This node's ID.
    pub node: NodeID,
    /// The addresses of all nodes, including this one, as the operator gave them in `--nodes`.
    /// Comments and messages call this the node's *list*. The node's own address is part of its
    /// replica ID. The others are where it looks for its cluster, or for that cluster's successor.
    /// Raft's messages go to the addresses in the roster.
    pub nodes: BTreeMap<NodeID, String>,
    /// If true, an empty node keeps trying to bootstrap a cluster from `nodes`.
    pub bootstraps: bool,
    /// If true, a new cluster may only include this node if it starts from a backup.
    pub needs_backup: bool,
    /// True if the node was given no list of nodes. It then refuses to add others.
    pub is_standalone: bool,
    /// If true, a node that is not a member asks the leader to add it.
    pub auto_joins: bool,
    /// How many bytes the node may use for requests, replies and unapplied entries.
    pub memory_budget: usize,
    /// A request larger than this many bytes has to be charged to the budget before we read it.
    /// This must not exceed `FREE_INPUT`, the 64 KB that a connection may buffer without a charge.
    /// Otherwise, a request with a size between the two would be too small to get charged and too
    /// large for the buffer, so it would never arrive in full.
    pub large_request: usize,
    /// The leader accepts no new idempotency keys while the existing ones take up this many bytes.
    pub idempotency_cache: usize,
    /// We take a snapshot when the log has grown by this many bytes, or by the size of the latest
    /// snapshot if that is more. That keeps snapshots from costing more than the log does.
    pub snapshot_growth: u64,
    /// If true, take a snapshot every `snapshot_growth` bytes even when the state is larger. This
    /// bounds the log's memory at the cost of write amplification.
    pub is_log_bounded: bool,
    /// How many bytes of free disk space exports, backups and the archive must leave for the WAL
    /// and for checkpoints.
    pub disk_reserve: u64,
    /// All timeouts.
    pub timeouts: Timeouts,
}

/// The timeouts and intervals of servers and client sessions. Raft's safety does not depend on any
/// of them.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout: how long a node goes without a leader before it may campaign.
    pub min_election: Duration,
    /// The maximum election timeout.
    pub max_election: Duration,
    /// How often we do the work that is not urgent: timers, the status and compaction.
    pub tick: Duration,
    /// How long we wait after a failed attempt to dial a peer. This doubles with each further
    /// failure.
    pub min_backoff: Duration,
    /// The upper limit for that backoff.
    pub max_backoff: Duration,
    /// How long an empty node must have been running before it can be bootstrapped. This is longer
    /// than `max_backoff`, so any cluster that lists the node will have dialed it by then.
    pub first_contact: Duration,
    /// We give up on connecting to an address after this long.
    pub connect: Duration,
    /// Every connection between peers carries a message at least this often. A client also waits
    /// this long for a status that another node relays.
    pub keepalive: Duration,
    /// We close a connection between peers if nothing arrives on it for this long. This is also how
    /// long we give a node that may just be starting, before we warn about it, give up on a
    /// bootstrap, or let auto-join move it.
    pub peer_silence: Duration,
    /// A client must send its handshake within this time, and must not stall for longer than this
    /// while it is sending or reading a frame.
    pub frame: Duration,
    /// Commands that arrive during an fsync normally wait for the next one. If the fsync takes
    /// longer than this, we send them to the followers right away, since their disks may be faster.
    pub slow_fsync: Duration,
    /// An election has to wait for fsyncs, so a node with a slow disk extends its election timeout.
    /// For that purpose, we cap the measured duration of an fsync at this value.
    pub max_fsync: Duration,
    /// A disk that has held up a node for this long counts as stalled rather than slow. It has to
    /// be well above `max_fsync`, because one write can take several fsyncs. This is also how long
    /// a leader abstains after it has resigned, and how long members have to show that they work.
    pub stalled_disk: Duration,
    /// How often we record the commit position.
    pub record_commit: Duration,
    /// The leader repeats one of its own proposals if it has had no effect after this long.
    pub propose_again: Duration,
    /// A call that runs for longer than this counts as stuck, and a leader that finishes nothing
    /// for this long resigns.
    pub stuck: Duration,
    /// How often we checkpoint a durable state while it is changing.
    pub checkpoint: Duration,
    /// How often we measure the free disk space.
    pub measure_disk: Duration,
    /// How often we verify the checksum of the latest snapshot.
    pub scrub: Duration,
    /// We abandon the transfer of a snapshot or a backup if it makes no progress for this long. It
    /// is also the longest that we wait before retrying a failed export.
    pub stalled_transfer: Duration,
    /// How often the leader appends a marker for the divergence check.
    pub compare: Duration,
    /// How long the leader waits for a quorum to confirm the results in an export before it offers
    /// the file to a follower anyway. If voters have reported conflicting results, it keeps
    /// waiting.
    pub export_confirmation: Duration,
    /// The leader warns if the nodes' clocks differ by more than this, or if the cluster time is
    /// further than this ahead of them.
    pub max_clock_skew: Duration,
    /// The client of a blocking query has to ask again this often, because the query may be waiting
    /// for a point in time.
    pub query_again: Duration,
    /// After this long, we tell the client of any parked query to ask again. That gets rid of
    /// queries whose clients have disappeared.
    pub parked_query: Duration,
    /// A slow query that has run on a view (a frozen copy of the state) for this long is told to
    /// stop. This is well above a client's default timeout, so that raising that timeout really
    /// does give a query more time.
    pub view: Duration,
    /// While a node has stopped reading a client's requests, it pings the client this often to show
    /// that it is still alive.
    pub throttled: Duration,
    /// How long a client waits before it resends a call or dials the next node.
    pub retry: Duration,
    /// A client polls its calls at least this often.
    pub client_tick: Duration,
    /// How patient a client is with one node. To allow for slow links, the client adds twice the
    /// time that it took to connect.
    ///
    /// - After that long, it leaves a node that keeps turning its calls away, or has not sent its
    ///   handshake.
    /// - It pings a node that has been silent for half as long, and leaves if the silence lasts
    ///   three times as long, or as soon as another member reports a new leader.
    pub unhelpful: Duration,
    /// A client repeats its request for a session after this long.
    pub open_session: Duration,
    /// A client replaces a session that it has not used for this long. The cluster keeps a session
    /// for a day, so this leaves a wide margin.
    pub idle_session: Duration,
    /// A client gives up on a membership change that has been blocked for this long.
    pub blocked: Duration,
    /// A client gives up on a membership change after this long if it needs nodes that are down.
    pub unavailable: Duration,
    /// How long a status request or a backup waits for a silent node, and how long a read waits for
    /// the state to catch up. This is also how far a node may lag and still count as caught up,
    /// how long a bootstrap attempt outlives its latest request, and how long a membership change
    /// may be held up before we log the reason.
    pub request: Duration,
    /// How long a starting node waits for its own name to appear in the DNS.
    pub resolve: Duration,
}

impl Timeouts {
    /// The defaults.
    ///
    /// A comment below gives the reason for each value that is tied to another one or has a
    /// trade-off. The exact numbers, and all values without a comment, are arbitrary.
    pub const DEFAULT: Timeouts = Timeouts {
        heartbeat: Duration::from_millis(50),
        // Six heartbeats, so that a few late ones don't cause an election.
        min_election: Duration::from_millis(300),
        // Twice the minimum, which spreads the candidates out and makes split votes rare (§5.2).
        max_election: Duration::from_millis(600),
        // A shorter tick makes timers more punctual, but wakes an idle node more often.
        tick: Duration::from_millis(20),
        // Tiny, so that we quickly find a peer that restarts right away. It takes nine doublings to
        // reach `max_backoff`.
        min_backoff: Duration::from_millis(2),
        max_backoff: Duration::from_secs(1),
        // Twice `max_backoff`.
        first_contact: Duration::from_secs(2),
        connect: Duration::from_secs(2),
        keepalive: Duration::from_secs(1),
        // Five keepalives, so that a few late ones don't close the connection.
        peer_silence: Duration::from_secs(5),
        frame: Duration::from_secs(10),
        // Below `min_election`, because this is also when a node starts telling its peers that it
        // is waiting for its disk, and they have to hear that before they give up on it.
        slow_fsync: Duration::from_millis(100),
        max_fsync: Duration::from_secs(3),
        // Enough for a write with three fsyncs that each take `max_fsync`.
        stalled_disk: Duration::from_secs(10),
        record_commit: Duration::from_millis(100),
        propose_again: Duration::from_secs(1),
        stuck: Duration::from_secs(5),
        // Calls wait during each checkpoint, but with fewer of them, a restart has more to replay.
        checkpoint: Duration::from_secs(1),
        measure_disk: Duration::from_secs(1),
        // Long, because each check reads the whole file.
        scrub: Duration::from_secs(600),
        stalled_transfer: Duration::from_secs(30),
        compare: Duration::from_secs(1),
        // Five times `compare`, so that several markers get a chance to confirm the results.
        export_confirmation: Duration::from_secs(5),
        max_clock_skew: Duration::from_secs(5),
        query_again: Duration::from_secs(1),
        parked_query: Duration::from_secs(10),
        // Six times a client's default timeout.
        view: Duration::from_secs(60),
        // Short enough that a throttled client hears from its node before it looks for another one,
        // which it does after half of `unhelpful` plus a `client_tick`.
        throttled: Duration::from_millis(200),
        retry: Duration::from_millis(10),
        // A third of `unhelpful`. A client only checks its timeouts when it polls, so they can fire
        // this much too late.
        client_tick: Duration::from_millis(100),
        unhelpful: Duration::from_millis(300),
        open_session: Duration::from_secs(1),
        // Half of the day for which the cluster keeps an idle session.
        idle_session: Duration::from_secs(12 * 3600),
        blocked: Duration::from_secs(60),
        unavailable: Duration::from_secs(1),
        request: Duration::from_secs(3),
        resolve: Duration::from_secs(120),
    };
}

impl Default for Config {
    /// A single-node cluster on this machine.
    fn default() -> Config {
        Config {
            data_dir: PathBuf::new(),
            cluster: UNNAMED.into(),
            node: NodeID(1),
            nodes: BTreeMap::from([(NodeID(1), "127.0.0.1:7000".to_string())]),
            bootstraps: false,
            needs_backup: false,
            is_standalone: false,
            auto_joins: false,
            // These sizes are arbitrary, except that `large_request` equals `FREE_INPUT`.
            memory_budget: 128 << 20,
            large_request: 64 << 10,
            idempotency_cache: 64 << 20,
            snapshot_growth: 16 << 20,
            is_log_bounded: false,
            // The log usually holds up to three times `snapshot_growth`. The rest is a margin of
            // three WAL segments of 64 MB, because the WAL only frees space a whole segment at a
            // time.
            disk_reserve: 256 << 20,
            timeouts: Timeouts::DEFAULT,
        }
    }
}

impl Config {
    /// Checks that a node can run with this configuration.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`], with a description of the problem.
    pub fn validate(&self) -> Result<(), Error> {
        let invalid = |text: String| Err(Error::new(ErrorKind::InvalidConfig, text));
        if !self.nodes.contains_key(&self.node) {
            let node = self.node;
            return invalid(format!("the list of nodes must include this node: {node}=ADDRESS"));
        }
        let mut addresses = BTreeSet::new();
        for address in self.nodes.values() {
            if !addresses.insert(address) {
                return invalid(format!(
                    "two nodes have the address {address}: give each node its own address"
                ));
            }
        }
        if self.auto_joins && self.cluster == UNNAMED {
            // A test cluster with one wrong address would otherwise join production.
            return invalid("auto-join needs the name of the cluster to join".into());
        }
        if self.memory_budget == 0 {
            return invalid("the memory budget is 0: give it at least a megabyte".into());
        }
        let Timeouts { heartbeat, min_election, max_election, .. } = self.timeouts;
        let is_ordered = heartbeat < min_election && min_election <= max_election;
        if heartbeat.is_zero() || !is_ordered || max_election > Duration::from_secs(3600) {
            return invalid(format!(
                "invalid timeouts (heartbeat {heartbeat:?}, election timeout {min_election:?} to \
                 {max_election:?}): they must satisfy 0 < heartbeat < minimum <= maximum <= 1 hour"
            ));
        }
        Ok(())
    }

    /// The prefix for this node's log lines.
    pub fn label(&self) -> String {
        format!("[{} {}] ", self.cluster, self.node)
    }

    /// This node's address, according to its own list.
    pub fn address(&self) -> &str {
        self.nodes.get(&self.node).map_or("", String::as_str)
    }

    /// Whether an empty node bootstraps without being asked. A standalone node has nobody to wait
    /// for, unless auto-join says that there is a cluster.
    pub(crate) fn founds_by_itself(&self) -> bool {
        self.bootstraps || (self.is_standalone && !self.auto_joins)
    }

    /// Tells the operator how to replace a data directory that is unusable.
    pub(crate) fn replacement_advice(&self) -> String {
        let node = self.node;
        format!(
            "To replace it, start node {node} with an empty data directory, and `add` it again. That \
             needs a quorum of other voters, so keep this directory until it has worked"
        )
    }
}
