//! The status of a node, of its cluster and of the members.

use little_raft::ReplicaID;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime};

/// The status of a node and of its cluster, as the node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node.
    pub id: ReplicaID,
    /// The node that leads, if there is one.
    pub leader: Option<ReplicaID>,
    /// The number of the leadership.
    pub term: usize,
    /// The nodes of the cluster.
    pub members: BTreeMap<ReplicaID, Member>,
    /// The place in the log up to which everything is decided.
    pub committed: usize,
    /// The log index up to which this node has applied all entries to its state.
    pub applied: usize,
    /// Why this node could write no snapshot that can be loaded again. Meanwhile its log grows.
    pub snapshot_problem: Option<String>,
    /// Other nodes that have stopped because of a problem, and what it was.
    pub stopped: BTreeMap<ReplicaID, String>,
    /// At the leader: nodes whose program lacks a method or a version of the rules, and which. That
    /// is enabled when all nodes have it.
    pub old_programs: BTreeMap<ReplicaID, String>,
}

/// A node of the cluster, as another one sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Where it is reached.
    pub address: String,
    /// Whether its vote counts. A new node does not vote before it has the data, and a learner never.
    pub is_voter: bool,
    /// What it does at the moment.
    pub state: MemberState,
    /// At the leader: the place in the log up to which the node has saved it.
    pub saved: Option<usize>,
}

/// What a member of the cluster does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// It leads.
    Leader,
    /// It follows the leader. Only the leader knows how closely.
    Follower,
    /// It gets data from the leader that it does not have yet. It has this much of it.
    GettingData {
        /// From 0 to 99.
        percent: u8,
    },
    /// It does not answer, or cannot be reached.
    Unreachable {
        /// When it last answered, or when it was first tried.
        since: SystemTime,
    },
    /// It loads its state after a start, and has this much of it. Until it has all, it answers no calls, even if it
    /// [leads](NodeStatus::leader).
    LoadingState {
        /// From 0 to 99.
        percent: u8,
    },
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberState::Leader => f.write_str("leader"),
            MemberState::Follower => f.write_str("follower"),
            MemberState::GettingData { percent } => write!(f, "gets data: {percent} %"),
            MemberState::LoadingState { percent } => write!(f, "loads its state: {percent} %"),
            MemberState::Unreachable { since } => {
                write!(f, "not reachable for {}", in_words(since.elapsed().unwrap_or_default()))
            }
        }
    }
}

/// A duration in a unit that suits it.
fn in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

impl NodeStatus {
    /// The nodes that vote.
    pub fn voters(&self) -> Vec<ReplicaID> {
        let voters = self.members.iter().filter(|(_, member)| member.is_voter);
        voters.map(|(id, _)| *id).collect()
    }
}

/// The status of a cluster, as each node that has answered sees it. As text, it is a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The nodes that have answered.
    pub nodes: BTreeMap<ReplicaID, NodeStatus>,
    /// The addresses at which no node has answered, and why.
    pub failed: BTreeMap<String, String>,
}

impl ClusterStatus {
    /// The node whose view of the cluster counts: the latest leader, or the node with the latest term if
    /// none leads. Nothing if no node has answered.
    pub fn best(&self) -> Option<&NodeStatus> {
        let leads = |status: &NodeStatus| status.leader == Some(status.id);
        self.nodes.values().max_by_key(|status| (leads(status), status.term, status.committed))
    }

    /// The node that leads, if there is one.
    pub fn leader(&self) -> Option<ReplicaID> {
        self.best().filter(|status| status.leader == Some(status.id)).map(|status| status.id)
    }

    /// Whether a node leads, and all members answer and have their data. Then one of them may be restarted.
    pub fn is_ready(&self) -> bool {
        let Some(leader) = self.leader().and_then(|id| self.nodes.get(&id)) else { return false };
        leader.members.iter().all(|(id, member)| {
            let follows = self.nodes.get(id).is_some_and(|node| node.leader == leader.leader);
            follows && matches!(member.state, MemberState::Leader | MemberState::Follower)
        })
    }
}

impl fmt::Display for ClusterStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(best) = self.best() else {
            writeln!(f, "no node has answered")?;
            for (address, problem) in &self.failed {
                writeln!(f, "{address}: {problem}")?;
            }
            return Ok(());
        };
        let length = best.members.values().map(|member| member.address.len()).max();
        let width = length.unwrap_or_default().max("address".len());
        writeln!(f, "node  {:width$}  votes  applied  state", "address")?;
        for (id, member) in &best.members {
            let votes = if member.is_voter { "yes" } else { "no" };
            let applied = match self.nodes.get(id) {
                Some(status) => status.applied.to_string(),
                None => "?".into(),
            };
            let Member { address, state, .. } = member;
            writeln!(f, "{id:<4}  {address:width$}  {votes:5}  {applied:>7}  {state}")?;
        }
        for (id, status) in &self.nodes {
            if !best.members.contains_key(id) {
                writeln!(f, "node {id} answers, but is not a member: {}", advice(status))?;
            }
        }
        for (id, status) in &self.nodes {
            if let Some(problem) = &status.snapshot_problem {
                writeln!(
                    f,
                    "the log of node {id} grows, because its state cannot be saved: {problem}"
                )?;
            }
        }
        for (id, problem) in &best.stopped {
            writeln!(f, "node {id} has stopped: {problem}")?;
        }
        for (id, problem) in &best.old_programs {
            writeln!(f, "node {id} {problem}")?;
        }
        if self.leader().is_none() {
            let is_new = self.nodes.values().all(|status| status.term == 0);
            let reason = if is_new {
                "the cluster is new, and each node waits until more than half of the others answer"
            } else {
                "a majority of those that vote must be reachable"
            };
            writeln!(f, "no node leads: {reason}")?;
        }
        Ok(())
    }
}

/// What to do with a node that is not a member.
fn advice(status: &NodeStatus) -> &'static str {
    if status.members.is_empty() { "it waits to be added" } else { "it was removed, so stop it" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_says_why_a_new_cluster_does_not_begin() {
        let mut node = NodeStatus { id: 1, ..NodeStatus::default() };
        let text = |node: &NodeStatus| {
            let nodes = BTreeMap::from([(1, node.clone())]);
            ClusterStatus { nodes, ..ClusterStatus::default() }.to_string()
        };
        assert!(text(&node).contains("the cluster is new"));
        node.term = 3;
        assert!(text(&node).contains("a majority of those that vote must be reachable"));
    }
}
