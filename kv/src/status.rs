//! The status of a node.

use crate::api::NOT_CURRENT;
use crate::config::NodeConfig;
use crate::database::Database;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::time::{MissedTickBehavior, interval};

/// How many seconds of the past are kept for the page.
const SECONDS: usize = 310;

/// Collects the status of a node.
pub(crate) struct Status {
    database: Arc<Database>,
    started: Instant,
    /// Requests for keys that clients have sent.
    requests: AtomicU64,
    past: Mutex<VecDeque<Second>>,
}

/// The status of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The name of the cluster.
    pub cluster: String,
    /// The id of the node.
    pub id: usize,
    /// The name of the node.
    pub name: String,
    /// `leader`, `follower`, `candidate`, `learner`, `not a member` or `stopped`.
    pub role: String,
    /// Why the node serves nothing, and what to do.
    pub notice: Option<String>,
    /// The id of the leader, if there is one.
    pub leader: Option<usize>,
    /// The term.
    pub term: usize,
    /// The nodes of the cluster.
    pub members: Vec<MemberReport>,
    /// The last index of the log that the node knows to be committed.
    pub committed: usize,
    /// The last index of the log that the node has applied.
    pub applied: usize,
    /// The latest write that the node has applied. Like the next four, 0 while it is not current.
    pub revision: i64,
    /// The number of keys.
    pub keys: usize,
    /// The bytes of all keys and values.
    pub bytes: u64,
    /// About how many bytes of memory the keys, leases and history need.
    pub size_bytes: u64,
    /// The number of leases.
    pub leases: usize,
    /// How long the node has been running.
    pub uptime_seconds: u64,
    /// The memory of the process, if the system reports it.
    pub memory_bytes: Option<u64>,
    /// The latest seconds, if they were asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<Second>,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// Its id.
    pub id: usize,
    /// Its name.
    pub name: String,
    /// Where the other nodes reach it.
    pub raft: String,
    /// Where clients reach it.
    pub http: String,
    /// Whether it votes.
    pub is_voter: bool,
    /// The durable index of its log. Only the leader knows it.
    pub saved: Option<usize>,
}

/// The requests that a node had received at the end of a second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Second {
    /// The second, since 1970.
    pub second: u64,
    /// The requests for keys since the node was started.
    pub requests: u64,
}

impl Status {
    pub(crate) fn of(database: &Arc<Database>) -> Arc<Status> {
        let status = Arc::new(Status {
            database: database.clone(),
            started: Instant::now(),
            requests: AtomicU64::new(0),
            past: Mutex::default(),
        });
        let reporter = Arc::downgrade(&status);
        database.report_status(Arc::new(move |since| {
            let report = reporter.upgrade().map(|status| status.report(since));
            serde_json::to_string(&report).unwrap_or_default()
        }));
        status
    }

    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the number of requests every second. Never returns.
    pub(crate) async fn record_requests(&self) {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let requests = self.requests.load(Ordering::Relaxed);
            let mut past = self.past.lock().unwrap_or_else(PoisonError::into_inner);
            past.push_back(Second { second: now.as_secs(), requests });
            if past.len() > SECONDS {
                past.pop_front();
            }
        }
    }

    /// The report, with the seconds of the past from this one on.
    pub(crate) fn report(&self, since: Option<u64>) -> NodeReport {
        let database = &self.database;
        let own = database.own();
        let mut report = NodeReport {
            cluster: database.config().cluster.clone(),
            id: own.id,
            name: own.name.clone(),
            role: "stopped".into(),
            uptime_seconds: self.started.elapsed().as_secs(),
            memory_bytes: memory_bytes(),
            ..NodeReport::default()
        };
        match database.store() {
            Ok(store) => {
                report.revision = store.revision();
                report.keys = store.len();
                report.bytes = store.bytes();
                report.size_bytes = store.size_with_history();
                report.leases = store.lease_count();
            }
            Err(_) => report.notice = Some(NOT_CURRENT.into()),
        }
        if let Some(since) = since {
            let past = self.past.lock().unwrap_or_else(PoisonError::into_inner);
            report.past = past.iter().filter(|row| row.second >= since).cloned().collect();
        }
        let Some(node) = database.node_status() else { return report };
        for (id, member) in &node.members {
            let (name, http) = self.name_and_http(*id);
            let raft = member.address.clone();
            let is_voter = member.is_voter;
            let saved = member.durable_index;
            report.members.push(MemberReport { id: *id, name, raft, http, is_voter, saved });
        }
        let role = match (node.members.get(&own.id), node.leader) {
            (None, _) => "not a member",
            (Some(_), Some(leader)) if leader == own.id => "leader",
            (Some(member), _) if !member.is_voter => "learner",
            (Some(_), Some(_)) => "follower",
            (Some(_), None) => "candidate",
        };
        report.role = role.into();
        if let Some(notice) = node.notice {
            report.notice = Some(format!("this node {}", with_our_commands(&notice, own)));
        }
        if let Some(call) = node.stuck_in {
            report.notice = Some(format!("this node is stuck in {call}"));
        }
        report.leader = node.leader;
        report.term = node.term;
        report.committed = node.committed;
        report.applied = node.applied;
        report
    }

    /// The name of a node, and where it serves clients. The configuration comes first.
    pub(crate) fn name_and_http(&self, id: usize) -> (String, String) {
        let database = &self.database;
        if let Some(node) = database.config().nodes.iter().find(|node| node.id == id) {
            return (node.name.clone(), node.http.clone());
        }
        let store = database.store().ok();
        match store.as_ref().and_then(|store| store.nodes().get(&(id as u64))) {
            Some(node) if !node.name.is_empty() => (node.name.clone(), node.http.clone()),
            _ => (format!("node{id}"), String::new()),
        }
    }
}

/// The node's advice names the commands of `little_raft_cli`. This puts ours in their place.
fn with_our_commands(advice: &str, own: &NodeConfig) -> String {
    let NodeConfig { name, id, raft, .. } = own;
    advice
        .replace(
            &format!("`add {id}={raft}`"),
            &format!("`kv members add {name} --id {id} --raft {raft}`"),
        )
        .replace("`add`", "`kv members add`")
        .replace("`bootstrap", "`kv bootstrap")
        .replace("`recover`", "`kv recover`")
}

/// The memory of this process.
fn memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1024)
}
