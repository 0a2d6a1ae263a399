//! What the library reports about this node, in terms of kv's member IDs and commands.
//!
//! The library knows a member by its address and by a random ID. That ID changes when a node loses
//! its disk or moves, but etcd's API needs one that survives both. So each node announces its own ID
//! and its address in the store, and we look up the ID by the address.

use crate::config::{NodeConfig, Url, id_at, is_same_address};
use crate::database::Database;
use crate::etcd::EtcdData;
use little_raft_cluster::error::{FenceReason, NotMemberReason};
use little_raft_cluster::health::{Health, Phase, SnapshotProgress};
use little_raft_cluster::transport::Traffic;
use little_raft_cluster::{Error, Handle, ReplicaID};
use std::time::SystemTime;

pub(crate) const NOT_CURRENT: &str =
    "this node is not current yet; try another node, or wait for this one to catch up";
pub(crate) const OUT_OF_SPACE: &str = "refuses puts and new leases, because the store has reached \
     its quota or a member has a NOSPACE alarm; see `kv status`, and delete keys or make room";

/// How a node and its cluster are doing.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// The node's member ID.
    pub id: u64,
    /// The member ID of the leader, if the node hears from one.
    pub leader: Option<u64>,
    /// Whether the node itself is the leader.
    pub is_leader: bool,
    /// All voters and learners, in the order of their IDs. While a member is being replaced or
    /// moved, it has two replicas here, and a voter comes first.
    pub replicas: Vec<Member>,
    /// The library's own report.
    pub health: Health,
}

/// One replica of a member.
#[derive(Clone, Debug)]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    /// The library's ID for this replica.
    pub replica: ReplicaID,
    /// Whether this is the replica of the node that reports.
    pub is_own: bool,
    /// Its Raft address.
    pub address: String,
    /// Whether it has a vote.
    pub is_voter: bool,
    /// What it is doing, as far as the leader knows.
    pub phase: Phase,
    /// The snapshot that it is working on.
    pub progress: Option<SnapshotProgress>,
}

impl NodeStatus {
    /// One replica of each member.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.replicas.chunk_by(|one, next| one.id == next.id).flat_map(<[_]>::first)
    }

    /// The replicas of one member.
    pub fn replicas_of(&self, id: u64) -> impl Iterator<Item = &Member> {
        self.replicas.iter().filter(move |member| member.id == id)
    }

    /// The node's own replica, if that is a member.
    pub fn own(&self) -> Option<&Member> {
        self.replicas.iter().find(|member| member.is_own)
    }

    /// Whether the node is a member that does not vote.
    pub fn is_learner(&self) -> bool {
        self.own().is_some_and(|own| !own.is_voter)
    }
}

impl Database {
    /// The node's status, or `None` if it has stopped.
    pub fn node_status(&self) -> Option<NodeStatus> {
        if !self.is_running() {
            return None;
        }
        let (own, health, status, addresses) =
            self.replica.with(|it| (it.id(), it.health(), it.status(), it.members()))?;
        let mut node = NodeStatus { id: self.own.id, health, ..NodeStatus::default() };
        let Some(status) = status else { return Some(node) };
        let voters = status.membership.all_voters();
        // We go by our own log, which also has the voters that are on their way out.
        for (replica, address) in addresses {
            let seen = node.health.members.iter().find(|member| member.id == replica);
            node.replicas.push(Member {
                id: self.id_of(&address),
                replica,
                is_own: replica == own,
                address,
                is_voter: voters.contains(&replica),
                phase: seen.map(|member| member.phase).unwrap_or_default(),
                progress: seen.and_then(|member| member.progress),
            });
        }
        node.replicas.sort_by_key(|member| (member.id, !member.is_voter));
        let leader = node.replicas.iter().find(|member| Some(member.replica) == status.leader);
        node.leader = leader.map(|leader| leader.id);
        node.is_leader = status.leader == Some(own);
        Some(node)
    }

    /// Whether the store refuses puts, because of its quota or an alarm.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.store().is_ok_and(|store| store.check_space(self.config.limits.quota_bytes).is_err())
    }

    /// The ID of the member at a Raft address.
    pub(crate) fn id_of(&self, address: &str) -> u64 {
        let is_there = |other: &str| is_same_address(other, address);
        if is_there(&self.own.raft) {
            return self.own.id;
        }
        // A store that was just restored still describes the old cluster.
        let store = self.any_store().filter(|store| !store.is_restored());
        let records = || store.iter().flat_map(|store| store.nodes().values());
        let planned = records().find(|it| it.unstarted.iter().any(|plan| is_there(&plan.raft)));
        let recorded = planned.or_else(|| records().find(|record| is_there(&record.raft)));
        let configured = || self.config.nodes.iter().find(|node| is_there(&node.raft));
        let id = recorded.map(|record| record.id).or_else(|| Some(configured()?.id));
        id.unwrap_or_else(|| id_at(address))
    }

    /// A node's name and client addresses. If the configuration has those, it takes precedence over
    /// what the node has announced.
    pub(crate) fn describe(&self, id: u64) -> NodeConfig {
        let configured = self.config().nodes.iter().find(|node| node.id == id);
        let unknown = || NodeConfig { name: format!("node{id}"), ..NodeConfig::default() };
        let mut node = configured.cloned().unwrap_or_else(unknown);
        let record = self.store().ok().and_then(|it| it.nodes().get(&id).cloned());
        if let Some(record) = record.filter(|it| node.http.is_empty() && !it.name.is_empty()) {
            node.name = record.name;
            node.http = record.http;
            node.client_urls = record.client_urls.into_iter().flat_map(Url::try_from).collect();
        }
        node
    }

    /// The traffic with each peer, along with its member ID.
    pub(crate) fn traffic(&self) -> impl Iterator<Item = (u64, Traffic)> {
        self.replica.traffic().into_iter().map(|(address, bytes)| (self.id_of(&address), bytes))
    }

    /// When the certificate for the Raft port expires.
    pub(crate) fn certificate_expiry(&self) -> Option<SystemTime> {
        self.replica.tls.as_ref()?.expires_at()
    }

    /// Why the node is not a member yet, or `None` if it is or was one.
    fn waiting(&self) -> Option<NotMemberReason> {
        // A member's read could have to wait for the apply thread.
        let ask =
            |handle: &Handle<_>| handle.group_id().is_none().then(|| handle.read_stale(|_| ()));
        match self.replica.with(ask)?? {
            Err(Error::NotMember(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Whether a restart might help. Being stuck for a moment is normal on a slow disk.
    pub(crate) fn is_stuck(&self, status: &NodeStatus) -> bool {
        status.health.phase == Phase::Stuck && self.has_stalled()
    }

    /// Explains why this node cannot serve and what to do about it, or returns `None` if it can.
    pub(crate) fn notice(&self) -> Option<String> {
        let health = self.node_status().unwrap_or_default().health;
        let notice = match (health.phase, self.waiting()) {
            (Phase::Stuck, _) => format!("is stuck: {}", health.reason),
            (Phase::Waiting, _) if health.is_obsolete => {
                "belongs to a cluster that a restored one has replaced; switch it off, or if that \
                 restore was a mistake, stop it, and run `kv keep-cluster` with this node"
                    .into()
            }
            (Phase::Waiting, _) if health.is_disputed => {
                "has other data than another node, and no quorum says which is right; start any \
                 node that is down, or run `kv replace-data` with the node that is wrong"
                    .into()
            }
            (Phase::Diverged, _) => {
                "has diverged, which means that its data differs from that of a quorum; run `kv \
                 replace-data` with this node. If no node is healthy, restore a backup, or as a last \
                 resort, make one with `kv recover --use-state-of`"
                    .into()
            }
            _ if health.fenced == Some(FenceReason::Removed) => format!(
                "was removed from the cluster; to bring it back, start it with an empty data \
                 directory, and run `{}`",
                self.add_command()
            ),
            (_, Some(_)) if self.etcd_advice().is_some() => {
                return self.etcd_advice().map(String::from);
            }
            (_, Some(reason)) if matches!(self.etcd_data, EtcdData::Restored { .. }) => {
                format!("is restoring what etcdutl has written: {}", self.explain_obstacle(&reason))
            }
            (_, Some(reason)) => self.explain_wait(&reason),
            _ => return self.store().is_err().then(|| NOT_CURRENT.into()),
        };
        Some(format!("this node {notice}"))
    }

    fn add_command(&self) -> String {
        let NodeConfig { name, id, raft, .. } = &self.own;
        format!("kv members add {name} --id {id} --raft {raft}")
    }

    fn explain_wait(&self, reason: &NotMemberReason) -> String {
        let add = self.add_command();
        match reason {
            NotMemberReason::Joining => "is empty, and has asked the cluster to add it".into(),
            NotMemberReason::NotAdded { .. } | NotMemberReason::EarlierGroup { .. } => {
                format!("is empty, and its cluster exists; run `{add}`")
            }
            NotMemberReason::Wiped | NotMemberReason::Lost => format!(
                "is empty, but has had data before; start it with the right volume, or if that is \
                 lost, run `{add}`"
            ),
            NotMemberReason::Moved { from } => format!(
                "is not a member at this address, because its data belongs to the one at {from}; to \
                 move that member here, run `{add}`. If a quorum has new addresses, stop all nodes, \
                 and restore what `kv recover` makes of their data directories"
            ),
            NotMemberReason::Unwilling { .. } | NotMemberReason::OtherInitialMembers { .. } | NotMemberReason::OtherState { .. } | NotMemberReason::OtherToken { .. } => {
                format!("is empty, and cannot create the cluster: {}", self.explain_obstacle(reason))
            }
            _ => "is empty, and is waiting for a cluster; if this is a new one, start all nodes, and \
                  run `kv bootstrap` once"
                .into(),
        }
    }

    /// Explains why a plan to create the cluster has not been accepted.
    pub(super) fn explain_obstacle(&self, reason: &NotMemberReason) -> String {
        // Under etcd's flags, an ID is a hash that the operator has never seen.
        let name = |address: &String| match self.config.replaces_etcd {
            true => format!("the node at {address}"),
            false => format!("node {}", self.id_of(address)),
        };
        let names = |addresses: &[String]| Vec::from_iter(addresses.iter().map(name)).join(", ");
        match reason {
            NotMemberReason::NoAnswer { addresses } => format!(
                "{} cannot be reached; start all initial members, and check their Raft addresses",
                names(addresses)
            ),
            NotMemberReason::Unwilling { addresses } => format!(
                "{} does not agree, and its log says why. Beside etcd's data, a node only accepts \
                 `kv bootstrap --from FILE`, and with data of its own, nothing",
                names(addresses)
            ),
            NotMemberReason::OtherInitialMembers { address, initial_members } => {
                format!(
                    "{} has other initial members: {}",
                    name(address),
                    initial_members.join(", ")
                )
            }
            NotMemberReason::OtherState { address } => {
                format!("{} has other data; use the same snapshot everywhere", name(address))
            }
            NotMemberReason::OtherToken { address } => format!(
                "{} has another --initial-cluster-token, so it waits for another cluster; check \
                 --initial-cluster, or use the same token everywhere",
                name(address)
            ),
            NotMemberReason::Bootstrapping => "the initial members have not all agreed yet".into(),
            NotMemberReason::Lost => {
                "this node has had data, or has crashed during a restore; repeat that restore, or \
                 empty its data directory"
                    .into()
            }
            NotMemberReason::Wiped => format!("this node {}", self.explain_wait(reason)),
            _ => "the cluster exists already; use `kv members add`, or empty all nodes".into(),
        }
    }
}
