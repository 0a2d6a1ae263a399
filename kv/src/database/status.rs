//! What kv adds to the node's [`NodeStatus`]: the names of the members, and advice in terms of our
//! own commands.

use crate::config::{NodeConfig, Url};
use crate::database::Database;
use little_raft_node::NodeID;
use little_raft_node::status::{MemberState, NodeStatus};
use metrics::{counter, histogram};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) const NOT_CURRENT: &str =
    "this node is not current yet; try another node, or wait for this one to catch up";

/// How long we wait for another member's status. It has to be less than the five seconds after
/// which the status page gives up on us.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often we measure the round trip to each member. etcd's alert looks at a five-minute window,
/// which gives it 60 samples.
const PROBE_PERIOD: Duration = Duration::from_secs(5);

/// Whether a node is a member that does not vote.
pub(crate) fn is_learner(status: &NodeStatus) -> bool {
    status.members.get(&status.id).is_some_and(|member| !member.is_voter)
}

impl Database {
    /// Explains why this node cannot serve and what to do about it, or returns `None` if it can.
    pub(crate) fn notice(&self) -> Option<String> {
        let status = self.node_status().unwrap_or_default();
        if let Some(call) = status.stuck_in {
            return Some(format!("this node is stuck in {call}"));
        }
        if self.etcd_advice.is_some() && status.members.is_empty() {
            return self.etcd_advice.clone();
        }
        if let Some(notice) = status.notice {
            return Some(format!("this node {}", with_our_commands(&notice, self.own())));
        }
        self.store().is_err().then(|| NOT_CURRENT.into())
    }

    /// A node's name and client addresses. If the configuration has those, it takes precedence over
    /// what the node has announced.
    pub(crate) fn describe(&self, id: NodeID) -> NodeConfig {
        let configured = self.config().nodes.iter().find(|node| NodeID(node.id) == id);
        let unknown = || NodeConfig { name: format!("node{id}"), ..NodeConfig::default() };
        let mut node = configured.cloned().unwrap_or_else(unknown);
        let record = self.store().ok().and_then(|it| it.nodes().get(&u64::from(id)).cloned());
        if let Some(record) = record.filter(|it| node.http.is_empty() && !it.name.is_empty()) {
            node.name = record.name;
            node.http = record.http;
            node.client_urls = record.client_urls.into_iter().flat_map(Url::try_from).collect();
        }
        node
    }

    /// The status that a member reports, or `None` if it does not answer.
    pub(crate) async fn status_of(&self, id: NodeID) -> Option<NodeStatus> {
        let own = self.node_status()?;
        if id == own.id {
            return Some(own);
        }
        if let MemberState::Unreachable { .. } = own.members.get(&id)?.state {
            return None;
        }
        self.cluster().with_timeout(STATUS_TIMEOUT).status_of(id).await.ok()
    }
}

/// The node's advice refers to the commands of its `cli` module, so we substitute kv's own.
fn with_our_commands(advice: &str, own: &NodeConfig) -> String {
    let NodeConfig { name, id, raft, .. } = own;
    let add = format!("kv members add {name} --id {id} --raft {raft}");
    advice
        .replace(&format!("`add {id}={raft}`"), &format!("`{add}`"))
        .replace(&format!("`add-learner {id}={raft}`"), &format!("`{add} --learner`"))
        .replace("`add`", "`kv members add`")
        .replace("`bootstrap", "`kv bootstrap")
        .replace("`recover`", "`kv recover`")
}

/// While the node runs, measures how long the other members take to answer, for etcd's alerts.
pub(crate) async fn probe_members(database: Arc<Database>) {
    while let Some(status) = database.node_status() {
        for id in status.members.into_keys().filter(|id| *id != status.id) {
            let began = Instant::now();
            let has_answered = database.status_of(id).await.is_some();
            // etcd writes the IDs of members in hexadecimal.
            let to = [("To", format!("{:x}", u64::from(id)))];
            database.metrics().scope(|| {
                let failures = counter!("etcd_network_peer_sent_failures_total", &to);
                failures.increment(u64::from(!has_answered));
                if has_answered {
                    histogram!("etcd_network_peer_round_trip_time_seconds", &to)
                        .record(began.elapsed());
                }
            });
        }
        tokio::time::sleep(PROBE_PERIOD).await;
    }
}
