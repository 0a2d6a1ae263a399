//! How an empty replica comes to belong to a cluster.
//!
//! A cluster is founded once: by the node with the lowest ID, when *all* nodes of its list are
//! empty and have the same list. Any other replica waits until a roster lists its replica ID.

use super::io::Action;
use super::peers::{Peers, Probe};
use super::{Phase, Server};
use crate::config::Config;
use crate::proto::handshake::{BootstrapConfig, Identity, PeerInfo};
use crate::proto::log::{ClusterID, Endpoint, Roster};
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

/// What an empty replica does next.
#[derive(Debug)]
pub(super) enum Bootstrap {
    /// It is one of the first replicas of this cluster.
    Create(Roster),
    /// It was added to this cluster.
    Join(ClusterID),
    /// It waits. The text completes "node 1 ...".
    Wait(String),
}

/// `new_cluster` is the ID for a cluster that this node founds.
pub(super) fn next_step(
    now: Duration, config: &Config, own: &Identity, bootstrap: Option<&BootstrapConfig>,
    peers: &Peers, new_cluster: ClusterID,
) -> Bootstrap {
    for peer in peers.inbound() {
        if let Some(cluster) = peer.identity.cluster
            && peer.identity.cluster_name == own.cluster_name
            && peer.members.contains_key(&own.replica)
        {
            // Each of the first replicas writes the same first entry. A later one gets the log.
            return peer.founders.clone().map_or(Bootstrap::Join(cluster), Bootstrap::Create);
        }
    }
    let add = match config.auto_joins {
        true => "it has asked the leader, whose log says why that takes long".into(),
        false => format!("`add {}={}`", config.node, config.address()),
    };
    let Some(bootstrap) = bootstrap else {
        return Bootstrap::Wait(format!("is empty, and waits to be added: {add}"));
    };
    // A cluster that has grown can outlive all its founders. Its members dial their addresses.
    if config.auto_joins && bootstrap.nodes.len() > 1 {
        let endpoint = Endpoint { node: config.node, address: config.address().into() };
        if let Some(peer) = claimants(peers, &endpoint).next() {
            let node = peer.identity.node;
            return Bootstrap::Wait(format!(
                "is empty, but a member of node {node}'s cluster: {add}"
            ));
        }
        if now < 2 * config.timeouts.max_backoff {
            return Bootstrap::Wait("is empty, and listens for a cluster that exists".into());
        }
    }
    let mut replicas = BTreeMap::new();
    let mut capabilities = peers.own().capabilities.clone();
    let mut obstacle = None;
    for (&node, address) in &config.seeds {
        let replica = match peers.probe(node, address) {
            _ if node == config.node => Ok(own.replica),
            Probe::Found(peer) if peer.identity.cluster.is_some() => {
                return Bootstrap::Wait(format!(
                    "is empty, and node {node} belongs to a cluster that does not list this data \
                     directory. To make it a member, in the place of a lost one too: {add}"
                ));
            }
            Probe::Found(peer) if peer.bootstrap.as_ref() == Some(bootstrap) => {
                capabilities.retain(|capability| peer.capabilities.contains(capability));
                Ok(peer.identity.replica)
            }
            Probe::Found(_) => Err(format!("node {node} has other --nodes, --restore or --join")),
            Probe::Pending(reason) | Probe::Mismatch(reason) => Err(reason),
        };
        match replica {
            Ok(replica) => {
                drop(replicas.insert(replica, Endpoint { node, address: address.clone() }))
            }
            Err(reason) => obstacle = Some(reason),
        }
    }
    let reason = match obstacle {
        Some(reason) => reason,
        None if replicas.len() < bootstrap.nodes.len() => "two have the same replica ID".into(),
        None if bootstrap.nodes.first() != Some(&config.node) => {
            "the first one has not done so".into()
        }
        None => return Bootstrap::Create(Roster { cluster: new_cluster, replicas, capabilities }),
    };
    Bootstrap::Wait(format!(
        "is empty. A cluster is founded when all nodes of the list answer and agree, but {reason}"
    ))
}

/// The peers whose cluster has this node's name, but another ID, and has this endpoint as a member.
fn claimants<'p>(peers: &'p Peers, endpoint: &Endpoint) -> impl Iterator<Item = &'p PeerInfo> {
    let own = &peers.own().identity;
    peers.inbound().filter(move |peer| {
        peer.identity.cluster_name == own.cluster_name
            && peer.identity.cluster.is_some_and(|other| Some(other) != own.cluster)
            && peer.members.values().any(|member| member == endpoint)
    })
}

/// If all nodes of a list lose their disks, they found a second cluster, although the first may
/// have grown beyond them. Returns why this node must not serve, if a peer shows that. The text
/// completes "node 1 ...".
///
/// A cluster of several nodes yields only to a leader. Otherwise any survivor of a lost cluster
/// would stop the one that was restored in its place.
pub(super) fn conflict(config: &Config, peers: &Peers) -> Option<String> {
    let own = peers.own();
    // Until its cluster ID is persisted, every cluster would be another one.
    own.identity.cluster?;
    let endpoint = own.members.get(&own.identity.replica)?;
    let is_alone = own.members.len() == 1;
    let prevails = |peer: &&PeerInfo| is_alone || peer.is_leader;
    let peer = claimants(peers, endpoint).find(prevails)?;
    Some(format!(
        "has stopped serving: it has founded a cluster of its own, but node {} belongs to another \
         one that has node {} at this address. If this node has lost its data, stop it, move {} \
         away, start it with --join, and `add` it. Otherwise stop the other cluster, and restart \
         this node",
        peer.identity.node,
        config.node,
        config.data_dir.display()
    ))
}

impl Server {
    pub(super) fn bootstrap(&mut self) {
        if self.is_member()
            && let Some(conflict) = conflict(&self.config, &self.peers)
        {
            error!("this node {conflict}");
            self.phase = Phase::Fenced(conflict);
            self.handle_leader_change();
        }
        let Phase::Empty(_) = self.phase else { return };
        // The list of nodes, and the backup, on which all founders must agree.
        let bootstrap = self.metadata.bootstrap_config(&self.config);
        let own = self.metadata.identity();
        match next_step(
            self.now.monotonic,
            &self.config,
            own,
            bootstrap.as_ref(),
            &self.peers,
            self.random.random(),
        ) {
            Bootstrap::Create(roster) => {
                let update = self.metadata.founding_update(self.now, roster);
                self.io.push(Action::PersistLog(update.clone()));
                self.phase = Phase::Founding(update);
            }
            Bootstrap::Join(cluster) => {
                self.metadata.join(cluster);
                self.phase = Phase::Member;
            }
            Bootstrap::Wait(reason) => self.phase = Phase::Empty(reason),
        }
    }
}
