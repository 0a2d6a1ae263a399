//! The status of a node, of its cluster and of each member, and how we print them.
//!
//! A status is sent with the names of its fields, so those are part of the protocol. A new field
//! must be an `Option`, or have `#[serde(default)]`.

use super::log::ClusterID;
use crate::config::NodeID;
use little_raft::ReplicaID;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The widest that we pad a column of the status table. Addresses come from the network, so they
/// could be of any length. The value is arbitrary.
const MAX_COLUMN: usize = 100;

/// A node's view of itself and its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's ID.
    pub id: NodeID,
    /// Which restores the node's data has been through.
    #[doc(hidden)]
    pub lineage: Lineage,
    /// The current leader, if the node knows of one.
    pub leader: Option<NodeID>,
    /// The current term.
    pub term: usize,
    /// The nodes of the cluster.
    pub members: BTreeMap<NodeID, Member>,
    /// The commit index.
    pub committed: usize,
    /// The log index up to which this node has applied all entries to its state.
    pub applied: usize,
    /// Whether the state is at least as new as any that this node showed before it restarted.
    /// `Node::read_stale` and `Node::watch` wait until it is.
    pub is_current: bool,
    /// Whether this node's log is within a few seconds of its leader's.
    pub is_caught_up: bool,
    /// If this node cannot serve until an operator steps in, the reason and what to do about it. It
    /// may be empty, removed or at a new address, or its cluster may have been restored elsewhere
    /// or have failed to migrate the data that it was created with. The text completes the sentence
    /// "node 1 ...".
    pub notice: Option<String>,
    /// The software that executes the calls, such as a version of SQLite. See `Durable::engine`.
    pub engine: Option<String>,
    /// If this node cannot compact its log, the reason. Writes stall once the log reaches its
    /// limit.
    pub snapshot_error: Option<String>,
    /// If this node cannot export its state for a follower or store a snapshot from the leader, the
    /// reason. The node keeps trying. The text completes the sentence "node 1 ...".
    pub transfer_error: Option<String>,
    /// Set while the disk has too little free space for another copy of the state. The text says
    /// how much is free and how much is needed.
    pub disk_alert: Option<String>,
    /// The progress of an export or a backup that this node is writing.
    pub writing: Option<Progress>,
    /// A call that has been running for longer than `NodeBuilder::stuck_after`, or a thread of the
    /// node that has stopped responding.
    pub stuck_in: Option<CallSite>,
    /// The call that was running when this node's previous process ended. This is cleared once the
    /// state has got past that call.
    pub crashed_in: Option<CallSite>,
    /// Other nodes that have stopped because of an error, with that error.
    pub stopped: BTreeMap<NodeID, String>,
    /// On the leader, how far the cluster time is ahead of the clocks of a quorum, if that is more
    /// than five seconds. `Client::reset_time` sets it back.
    pub time_ahead: Option<Duration>,
    /// The cluster version of this node's state, or 0 until the state has been opened.
    pub version: u32,
    /// Whether this node is running a migration, or waiting for the leader to try one. Writes have
    /// to wait in the meantime.
    pub is_migrating: bool,
    /// If the latest attempt to migrate failed, the reason. The cluster stays at its current
    /// version until `Client::migrate` succeeds.
    pub migration_error: Option<String>,
    /// On the leader, the nodes whose program lacks a method or a cluster version, with a
    /// description of what is missing. Those are only enabled once all nodes have them.
    pub old_programs: BTreeMap<NodeID, String>,
}

/// A node's cluster, and those that it has replaced. Their machines may boot again, and even elect
/// a leader, so clients need this to tell them from the cluster that took their place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// `None` on an empty node, and on one that is in the middle of a bootstrap in place.
    pub cluster: Option<ClusterID>,
    /// The clusters whose data this one has taken over, from a backup or in place.
    pub(crate) predecessors: Vec<ClusterID>,
}

impl Lineage {
    /// Whether this cluster has taken the place of `other`.
    pub(crate) fn supersedes(&self, other: &Lineage) -> bool {
        other.cluster.is_some_and(|it| self.predecessors.contains(&it))
    }

    /// Whether these are two clusters that were founded independently, with no backup in common.
    pub fn is_unrelated_to(&self, other: &Lineage) -> bool {
        let Some((ours, theirs)) = self.cluster.zip(other.cluster) else { return false };
        let is_theirs = |id: &ClusterID| *id == theirs || other.predecessors.contains(id);
        !is_theirs(&ours) && !self.predecessors.iter().any(is_theirs)
    }
}

/// Identifies a call of a method on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CallSite {
    /// The name of the method. If the node was running some other part of your code, this is
    /// `Node::read_with`, `Node::watch`, `InMemory::capture`, `InMemory::view`,
    /// `Durable::checkpoint` or `Service::MIGRATE`. Otherwise, it names a thread: `event loop`,
    /// `apply thread` or `WAL`.
    pub method: String,
    /// The log index of the call or, for a read, of the state that it ran on.
    pub index: usize,
    /// True if the call is in the log, which means that every node runs it, and runs it again after
    /// a restart.
    pub is_write: bool,
}

impl CallSite {
    /// Stands for a thread that is not in any particular call.
    pub(crate) fn thread(name: &str, index: usize) -> CallSite {
        CallSite { method: name.into(), index, is_write: false }
    }
}

impl fmt::Display for CallSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_write { "" } else { " (not a write)" };
        write!(f, "`{}` at log index {}{kind}", self.method, self.index)
    }
}

/// One node of the cluster, as seen by another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// Its ID in Raft, which depends on its data directory and its address.
    pub replica: ReplicaID,
    /// The address at which the other nodes reach it.
    pub address: String,
    /// Whether its vote counts. A new node only votes once it has caught up, and a learner never
    /// does.
    pub is_voter: bool,
    /// Whether it is meant to vote, but its promotion is not committed yet. The leader completes
    /// the promotion by itself.
    pub awaits_vote: bool,
    /// What it is doing at the moment.
    pub state: MemberState,
    /// On the leader, the index up to which this member's log is durable.
    pub durable_index: Option<usize>,
}

/// What a member of the cluster is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberState {
    /// It is the leader.
    Leader,
    /// It is following the leader. Only the leader knows how far behind it is.
    Follower,
    /// It is catching up with the leader.
    #[non_exhaustive]
    CatchingUp {
        /// The step that it is at.
        step: CatchUpStep,
        /// How far it has got with that step.
        progress: Progress,
    },
    /// It is not responding, or cannot be reached.
    #[non_exhaustive]
    Unreachable {
        /// The time since it last responded or, if it never has, since it was first dialed.
        duration: Duration,
    },
    /// It is loading its state, either after a restart or from a snapshot that it has downloaded.
    /// It answers no calls until that is done, even if it is the [leader](NodeStatus::leader).
    #[non_exhaustive]
    LoadingState {
        /// How much of the snapshot and the log it has loaded.
        progress: Progress,
    },
}

/// The steps that a member goes through to catch up, in order. A member that is not far behind
/// skips the first two. Between the last two, it [loads its state](MemberState::LoadingState).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CatchUpStep {
    /// It is waiting for the leader to offer it a file, which may have to be exported first.
    Export,
    /// It is downloading that file. The bytes left include the entries that follow it.
    Download,
    /// It is receiving the log entries that it is missing.
    Log,
}

/// The progress of a long-running job, measured once a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// The bytes done so far.
    pub done: u64,
    /// The bytes left to do, or `None` for an export, whose size is not known in advance.
    pub left: Option<u64>,
    /// Bytes per second, averaged over the last five seconds.
    pub rate: u64,
    /// The estimated time to completion. `None` if we cannot tell, or if the job would never finish
    /// at this rate.
    pub time_left: Option<Duration>,
    /// Whether new work is arriving faster than it gets done.
    pub is_falling_behind: bool,
}

impl Progress {
    /// The percentage done, from 0 to 99. This is 0 if we don't know how much is left.
    pub fn percent(&self) -> u8 {
        let Some(left) = self.left else { return 0 };
        let total = self.done.saturating_add(left).max(1);
        (self.done.saturating_mul(100) / total).min(99) as u8
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} done at {}/s", in_bytes(self.done), in_bytes(self.rate))?;
        if let Some(left) = self.left {
            write!(f, ", {} to go", in_bytes(left))?;
        }
        match self.time_left {
            Some(time) => write!(f, ", about {}", in_words(time)),
            None if self.is_falling_behind => f.write_str(", and falling further behind"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberState::Leader => f.write_str("leader"),
            MemberState::Follower => f.write_str("follower"),
            MemberState::CatchingUp { step, progress } => match step {
                CatchUpStep::Export if progress.done == 0 => f.write_str("waiting for a snapshot"),
                CatchUpStep::Export => write!(f, "waiting for the leader's export: {progress}"),
                CatchUpStep::Download => write!(f, "fetching a snapshot: {progress}"),
                CatchUpStep::Log => write!(f, "catching up on the log: {progress}"),
            },
            MemberState::LoadingState { progress } => write!(f, "loading its state: {progress}"),
            MemberState::Unreachable { duration } => {
                write!(f, "unreachable for {}", in_words(*duration))
            }
        }
    }
}

/// Formats a number of bytes in a suitable unit. As everywhere in the node, 1 KB is 1,024 bytes.
pub fn in_bytes(bytes: u64) -> String {
    let kilobytes = bytes as f64 / 1024.0;
    match bytes.checked_ilog2() {
        None | Some(..20) => format!("{kilobytes:.0} KB"),
        Some(20..30) => format!("{:.1} MB", kilobytes / 1024.0),
        Some(30..) => format!("{:.2} GB", kilobytes / 1024.0 / 1024.0),
    }
}

/// Formats a duration in a suitable unit.
fn in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Explains [`NodeStatus::time_ahead`], for the log and for the status table. While the cluster
/// time is ahead, it runs 1% slow, so the clocks need 100 times `ahead` to catch up with it.
pub(crate) fn describe_time_ahead(ahead: Duration) -> String {
    format!(
        "the cluster time is {} ahead of the clocks of a quorum, and will take about {} to fall \
         back by itself. If the clocks are right, see \"Cluster time is ahead\" in the runbook",
        in_words(ahead),
        in_words(ahead.saturating_mul(100))
    )
}

/// If two nodes have different [engines](NodeStatus::engine), returns a warning for the log and the
/// status table.
pub(crate) fn describe_other_engine(
    node: NodeID, engine: Option<&str>, reference: &NodeStatus,
) -> Option<String> {
    let (engine, expected) = engine.zip(reference.engine.as_deref())?;
    (engine != expected).then(|| {
        format!(
            "node {node} runs {engine}, but node {} runs {expected}. They may compute different \
             results, so give all nodes the same one",
            reference.id
        )
    })
}

impl NodeStatus {
    /// Checks whether this node is ready, meaning that it serves calls, has caught up, and votes if
    /// it is meant to. When all nodes are ready and at least three of them vote, it is safe to take
    /// one down, provided that the others reach each other. [`ClusterStatus::is_ready`] checks that
    /// too.
    ///
    /// Use this for a readiness probe. A liveness probe should only look at
    /// [`stuck_in`](Self::stuck_in), because that is the only problem that a restart fixes. It
    /// should also pass while the node [`is_migrating`](Self::is_migrating), or a long migration
    /// could never finish.
    ///
    /// # Errors
    /// The reason why the node is not ready. The text completes the sentence "node 1 ...".
    pub fn health(&self) -> Result<(), String> {
        if let Some(call) = &self.stuck_in {
            return Err(format!("is stuck in {call}"));
        }
        if let Some(notice) = &self.notice {
            return Err(notice.clone());
        }
        if !self.is_current {
            return Err("has not caught up since it started".into());
        }
        if self.leader.is_none() {
            return Err("does not know of a leader".into());
        }
        if !self.is_caught_up || !self.members.contains_key(&self.id) {
            return Err("is still catching up with the leader".into());
        }
        if let MemberState::LoadingState { .. } = self.members[&self.id].state {
            return Err("is loading its state".into());
        }
        if self.members[&self.id].awaits_vote {
            return Err(
                "is not a voter yet: the leader will promote it once it has caught up".into()
            );
        }
        Ok(())
    }

    /// What is left of this status once the event loop has stopped confirming it.
    #[doc(hidden)]
    pub fn with_stuck_event_loop(&self) -> NodeStatus {
        let stuck_in = Some(CallSite::thread("event loop", self.applied));
        NodeStatus { stuck_in, leader: None, ..self.clone() }
    }

    /// The nodes that vote.
    pub fn voters(&self) -> Vec<NodeID> {
        let voters = self.members.iter().filter(|(_, member)| member.is_voter);
        voters.map(|(id, _)| *id).collect()
    }
}

/// The status of a cluster, as seen by each node that responded. Its `Display` output is a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The nodes that responded.
    pub nodes: BTreeMap<NodeID, NodeStatus>,
    /// The addresses at which no node responded, with the reason.
    pub failed: BTreeMap<String, String>,
}

impl ClusterStatus {
    /// Adds a node's status. Returns false if we already have one from a newer copy of that node.
    #[doc(hidden)]
    pub fn insert(&mut self, status: NodeStatus) -> bool {
        // A machine that was replaced has the same lineage as its replacement, but it either knows
        // that it is no member, or has an older log. If it has been wiped since, it has no lineage
        // at all.
        let rank = |status: &NodeStatus| (status.notice.is_none(), status.committed);
        let is_newer = |known: &NodeStatus| {
            known.lineage.supersedes(&status.lineage)
                || (known.lineage == status.lineage && rank(known) > rank(&status))
                || (known.lineage.cluster.is_some()
                    && known.notice.is_none()
                    && status.lineage.cluster.is_none())
        };
        if self.nodes.get(&status.id).is_some_and(is_newer) {
            return false;
        }
        self.nodes.insert(status.id, status);
        true
    }

    /// The node with the most authoritative view of the cluster. That is the most recent leader or,
    /// if there is none, the node with the highest term. We ignore nodes that have missed a
    /// restore. Returns `None` if no node responded.
    pub fn best(&self) -> Option<&NodeStatus> {
        let leads = |status: &NodeStatus| status.leader == Some(status.id);
        let is_superseded = |status: &NodeStatus| {
            self.nodes.values().any(|other| other.lineage.supersedes(&status.lineage))
        };
        let candidates = self.nodes.values().filter(|status| !is_superseded(status));
        candidates.max_by_key(|status| (leads(status), status.term, status.committed))
    }

    /// The current leader, if there is one.
    pub fn leader(&self) -> Option<NodeID> {
        self.best().filter(|status| status.leader == Some(status.id)).map(|status| status.id)
    }

    /// Returns `(from, to)` for each voter that cannot reach another, even though both responded to
    /// us. The cluster may work without that link for now, but could need it to elect its next
    /// leader.
    fn broken_links(&self) -> Vec<(NodeID, NodeID)> {
        let mut voters = self.best().map(NodeStatus::voters).unwrap_or_default();
        // A notice explains better why a node is cut off, for example at a new address.
        voters.retain(|id| self.nodes.get(id).is_some_and(|node| node.notice.is_none()));
        let mut links = Vec::new();
        for from in voters.iter().filter_map(|id| self.nodes.get(id)) {
            for (to, member) in &from.members {
                let is_unreachable = matches!(member.state, MemberState::Unreachable { .. });
                if is_unreachable && voters.contains(to) {
                    links.push((from.id, *to));
                }
            }
        }
        links
    }

    /// Whether there is a leader, all members are [ready](NodeStatus::health) and not migrating,
    /// and all voters reach each other. If so, it is safe to take one of them down, provided that
    /// at least three vote.
    pub fn is_ready(&self) -> bool {
        let Some(leader) = self.leader().and_then(|id| self.nodes.get(&id)) else { return false };
        if !self.broken_links().is_empty() {
            return false;
        }
        leader.members.iter().all(|(id, member)| {
            let follows = self.nodes.get(id).is_some_and(|node| node.leader == leader.leader);
            let is_healthy =
                self.nodes.get(id).is_some_and(|node| node.health().is_ok() && !node.is_migrating);
            follows
                && is_healthy
                && !member.awaits_vote
                && matches!(member.state, MemberState::Leader | MemberState::Follower)
        })
    }
}

impl fmt::Display for ClusterStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(best) = self.best() else {
            writeln!(f, "no node responded")?;
            for (address, error) in &self.failed {
                writeln!(f, "{address}: {error}")?;
            }
            return Ok(());
        };
        let length = best.members.values().map(|member| member.address.len()).max();
        let width = length.unwrap_or_default().clamp("address".len(), MAX_COLUMN);
        writeln!(f, "node  {:width$}  votes  applied  state", "address")?;
        for (id, member) in &best.members {
            let votes = if member.is_voter { "yes" } else { "no" };
            let applied = match self.nodes.get(id) {
                Some(status) => status.applied.to_string(),
                None => "?".into(),
            };
            let Member { address, state, .. } = member;
            let next = if member.awaits_vote { " (votes once it has caught up)" } else { "" };
            writeln!(f, "{id:<4}  {address:width$}  {votes:5}  {applied:>7}  {state}{next}")?;
        }
        if best.lineage.cluster.is_some() {
            writeln!(f, "the cluster version is {}", best.version)?;
        }
        if let Some(error) = &best.migration_error {
            writeln!(f, "it could not be raised, because {error}. Run `migrate` to try again")?;
        }
        for (id, status) in &self.nodes {
            if let Some(notice) = &status.notice {
                writeln!(f, "node {id} {notice}")?;
            } else if best.lineage.cluster.is_some()
                && status.lineage.cluster != best.lineage.cluster
            {
                writeln!(f, "node {id} belongs to a different cluster than node {}", best.id)?;
            } else if !best.members.contains_key(id) && self.leader().is_some() {
                writeln!(
                    f,
                    "node {id} is running, but is not a member: it was removed, so stop it"
                )?;
            }
        }
        for (id, status) in &self.nodes {
            if status.is_migrating {
                writeln!(f, "node {id} is migrating to the next version")?;
            }
            if let Some(call) = &status.stuck_in {
                writeln!(f, "node {id} is stuck in {call}")?;
            }
            if let Some(call) = &status.crashed_in {
                writeln!(f, "node {id} was running {call} when its previous process died")?;
            }
            if let Some(error) = &status.snapshot_error {
                writeln!(f, "log compaction is suspended on node {id}: {error}")?;
            }
            if let Some(error) = &status.transfer_error {
                writeln!(f, "node {id} {error}")?;
            }
            if let Some(alert) = &status.disk_alert {
                writeln!(f, "node {id} is running low on disk space: {alert}")?;
            }
            if let Some(progress) = &status.writing {
                writeln!(f, "node {id} is writing an export or a backup: {progress}")?;
            }
            if let Some(text) = describe_other_engine(*id, status.engine.as_deref(), best) {
                writeln!(f, "{text}")?;
            }
        }
        for (from, to) in self.broken_links() {
            writeln!(f, "node {from} cannot reach node {to}")?;
        }
        if let Some(ahead) = best.time_ahead {
            writeln!(f, "{}", describe_time_ahead(ahead))?;
        }
        for (id, error) in &best.stopped {
            writeln!(f, "node {id} has stopped: {error}")?;
        }
        for (id, error) in &best.old_programs {
            writeln!(f, "node {id} {error}")?;
        }
        if self.leader().is_none() && !best.members.is_empty() {
            writeln!(f, "no node leads the cluster: a quorum of the voters must be reachable")?;
        }
        Ok(())
    }
}
