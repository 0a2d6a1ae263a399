//! The configuration of a node, with all timeouts and limits.

use crate::error::{Error, ErrorKind};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// The name of a node for operators, such as 1, 2 or 3. It may be used again for a replacement.
/// Raft does not see it: each data directory has a random [`ReplicaID`](little_raft::ReplicaID).
pub type NodeID = usize;

/// The name of a cluster that was given none.
const UNNAMED: &str = "little-raft";

/// The configuration of a node. `NodeBuilder` explains the public part.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory. The logic only names it in messages.
    pub data_dir: PathBuf,
    /// The name of the cluster.
    pub cluster: String,
    /// This node.
    pub node: NodeID,
    /// The addresses of the nodes, including this one. An empty node looks for its cluster there.
    /// Later they are a fallback for the addresses in the log.
    pub seeds: BTreeMap<NodeID, String>,
    /// While the node is empty, it keeps asking itself to bootstrap a cluster of `seeds`.
    pub bootstraps: bool,
    /// The node was given no list of nodes, so it bootstraps itself and must stay alone.
    pub is_standalone: bool,
    /// While the node is no member, it asks the leader to add it.
    pub auto_joins: bool,
    /// The bytes for requests, replies, and entries that are not applied.
    pub memory_budget: usize,
    /// A request with more bytes than this needs a part of the budget before it is read.
    pub large_request: usize,
    /// While idempotency keys take more bytes than this, the leader accepts no new ones.
    pub idempotency_cache: usize,
    /// The log grows by this many bytes before the next snapshot, or by the size of the latest
    /// snapshot if that is more. So snapshots cost no more than the log does.
    pub snapshot_growth: u64,
    /// If true, take a snapshot every `snapshot_growth` bytes even when the state is larger. This
    /// bounds the log's memory at the cost of write amplification.
    pub is_log_bounded: bool,
    /// The bytes of free disk space that exports, backups and the archive leave for the WAL and for
    /// checkpoints.
    pub disk_reserve: u64,
    /// All timeouts.
    pub timeouts: Timeouts,
}

/// The timeouts and periods of servers and sessions. Safety depends on none of them.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// The least time without a leader before a node campaigns.
    pub min_election: Duration,
    /// The greatest one.
    pub max_election: Duration,
    /// The period of all that is not urgent: timers, the status, compaction.
    pub tick: Duration,
    /// The pause after a failed attempt to dial a peer. It doubles with each further one.
    pub min_backoff: Duration,
    /// The longest such pause.
    pub max_backoff: Duration,
    /// How long an empty node runs before it can be bootstrapped. It is longer than `max_backoff`, so
    /// a cluster that lists the node has dialed it by then.
    pub first_contact: Duration,
    /// An address that does not answer for this long is given up.
    pub connect: Duration,
    /// Each connection between peers carries a message at least this often.
    pub keepalive: Duration,
    /// A connection between peers on which nothing arrives for this long is closed.
    pub peer_silence: Duration,
    /// A client must send its handshake within this time, and not pause longer while it sends or
    /// reads a frame.
    pub frame: Duration,
    /// Commands that arrive during an fsync wait for the next one. If it takes longer than this,
    /// they go to the followers at once, whose disks may be faster.
    pub slow_fsync: Duration,
    /// A node whose WAL trails the commit index for this long falls silent, so that another leads.
    pub max_disk_lag: Duration,
    /// Election timeouts grow with the duration of an fsync, up to this one.
    pub max_fsync: Duration,
    /// How often the commit position is recorded.
    pub record_commit: Duration,
    /// What a leader has proposed by itself is proposed again if it has no effect for this long.
    pub propose_again: Duration,
    /// A leader that still loads its state after this time transfers the leadership.
    pub max_loading: Duration,
    /// A call that runs for longer is stuck.
    pub stuck: Duration,
    /// How often a durable state that changes gets a checkpoint.
    pub checkpoint: Duration,
    /// How often the free disk space is measured.
    pub measure_disk: Duration,
    /// How often the checksum of the latest snapshot is verified.
    pub scrub: Duration,
    /// The transfer of a snapshot or a backup is given up when it has made no progress for this long.
    pub chunk: Duration,
    /// The period of the divergence check.
    pub compare: Duration,
    /// An export that nobody disputes waits for the divergence check for at most this long.
    pub digests: Duration,
    /// The leader warns if the clocks differ by more, or if the cluster time is further ahead of them.
    pub max_clock_skew: Duration,
    /// A blocking query is run again this often even without a change: it may wait for a time.
    pub query_again: Duration,
    /// Its client must ask again after this time. So queries of clients that are gone end.
    pub blocking_query: Duration,
    /// A query that has run on a view for this long is told to stop. It is well above the time for
    /// which clients wait by default, so that a report with a longer timeout can finish.
    pub view: Duration,
    /// How often a node tells clients which it throttles that it is still there.
    pub throttled: Duration,
    /// A client's pause before it sends a call again, or dials the next node.
    pub retry: Duration,
    /// A client polls its calls at least this often.
    pub client_tick: Duration,
    /// A client leaves a node that has sent no handshake, or could not help, for this long. It
    /// pings a node that is silent for this long, and leaves it after three times as long. Twice
    /// the time that it took to connect is added.
    pub unhelpful: Duration,
    /// A client asks for a session again after this time.
    pub open_session: Duration,
    /// A client replaces a session that was not used for this long. The cluster keeps it for a day.
    pub idle_session: Duration,
    /// A client gives up a membership change that is blocked for this long.
    pub blocked: Duration,
    /// The same if it needs nodes that are down.
    pub unavailable: Duration,
    /// How long a status request or a backup waits for a silent node, and a read at a node for its
    /// state to catch up.
    pub request: Duration,
    /// How long a node that starts waits for the DNS to know its own name.
    pub resolve: Duration,
}

impl Timeouts {
    /// The defaults.
    pub const DEFAULT: Timeouts = Timeouts {
        heartbeat: Duration::from_millis(50),
        min_election: Duration::from_millis(300),
        max_election: Duration::from_millis(600),
        tick: Duration::from_millis(20),
        min_backoff: Duration::from_millis(2),
        max_backoff: Duration::from_secs(1),
        first_contact: Duration::from_secs(2),
        connect: Duration::from_secs(2),
        keepalive: Duration::from_secs(1),
        peer_silence: Duration::from_secs(5),
        frame: Duration::from_secs(10),
        slow_fsync: Duration::from_millis(100),
        max_disk_lag: Duration::from_millis(1500),
        max_fsync: Duration::from_secs(3),
        record_commit: Duration::from_millis(100),
        propose_again: Duration::from_secs(1),
        max_loading: Duration::from_secs(1),
        stuck: Duration::from_secs(5),
        checkpoint: Duration::from_secs(1),
        measure_disk: Duration::from_secs(1),
        scrub: Duration::from_secs(600),
        chunk: Duration::from_secs(30),
        compare: Duration::from_secs(1),
        digests: Duration::from_secs(5),
        max_clock_skew: Duration::from_secs(5),
        query_again: Duration::from_secs(1),
        blocking_query: Duration::from_secs(10),
        view: Duration::from_secs(60),
        throttled: Duration::from_millis(200),
        retry: Duration::from_millis(10),
        client_tick: Duration::from_millis(100),
        unhelpful: Duration::from_millis(300),
        open_session: Duration::from_secs(1),
        idle_session: Duration::from_secs(12 * 3600),
        blocked: Duration::from_secs(60),
        unavailable: Duration::from_secs(1),
        request: Duration::from_secs(3),
        resolve: Duration::from_secs(120),
    };
}

impl Default for Config {
    /// A cluster of one node on this machine.
    fn default() -> Config {
        Config {
            data_dir: PathBuf::new(),
            cluster: UNNAMED.into(),
            node: 1,
            seeds: BTreeMap::from([(1, "127.0.0.1:7000".to_string())]),
            bootstraps: false,
            is_standalone: false,
            auto_joins: false,
            memory_budget: 128 << 20,
            large_request: 64 << 10,
            idempotency_cache: 64 << 20,
            snapshot_growth: 16 << 20,
            is_log_bounded: false,
            // Enough for a log of the usual size and three segments of the WAL.
            disk_reserve: 256 << 20,
            timeouts: Timeouts::DEFAULT,
        }
    }
}

impl Config {
    /// Checks that a node can run with this.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`], with what is wrong.
    pub fn validate(&self) -> Result<(), Error> {
        let invalid = |text: String| Err(Error::new(ErrorKind::InvalidConfig, text));
        if !self.seeds.contains_key(&self.node) {
            let node = self.node;
            return invalid(format!("the list of nodes must contain this one: {node}=ADDRESS"));
        }
        let mut addresses = BTreeSet::new();
        for address in self.seeds.values() {
            if !addresses.insert(address) {
                return invalid(format!("two nodes have the address {address}: give each its own"));
            }
        }
        if self.auto_joins && self.cluster == UNNAMED {
            // A test cluster with one wrong address would otherwise join production.
            return invalid("a node that joins by itself needs the name of its cluster".into());
        }
        if self.memory_budget == 0 {
            return invalid("the memory budget is 0: give it at least a megabyte".into());
        }
        let Timeouts { heartbeat, min_election, max_election, .. } = self.timeouts;
        let is_ordered = heartbeat < min_election && min_election <= max_election;
        if heartbeat.is_zero() || !is_ordered || max_election > Duration::from_secs(3600) {
            return invalid(format!(
                "the heartbeat is {heartbeat:?}, and the election timeout {min_election:?} to \
                 {max_election:?}: they must grow in this order, from above zero to at most an hour"
            ));
        }
        Ok(())
    }

    /// What the log lines of this node begin with.
    pub fn label(&self) -> String {
        format!("[{} {}] ", self.cluster, self.node)
    }

    /// The address of this node in its own list.
    pub fn address(&self) -> &str {
        self.seeds.get(&self.node).map_or("", String::as_str)
    }
}
