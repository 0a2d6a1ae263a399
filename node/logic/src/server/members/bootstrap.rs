//! Creates a cluster when, and only when, somebody asks for it.
//!
//! An empty node cannot tell a cluster that does not exist from one that it cannot reach, and no
//! timeout changes that. So it never guesses. It waits until a `bootstrap` request arrives, or
//! until a member dials it with a roster that lists its replica ID.
//!
//! The node that gets the request becomes the *founder*. It checks that all listed nodes answer and
//! are empty, and then writes the first entry of the log, which names their replicas as the voters.
//! If the cluster begins with a backup, that file takes the place of the entry. The others join
//! with empty logs, elect the founder because nobody else can campaign, and get its log like any
//! follower. Nothing is committed before a quorum has the entry or the backup.
//!
//! A cluster can also begin with the data that its nodes already have, which `in_place` explains.
//!
//! Two nodes may be asked at the same time, and with `--bootstrap` all of them are. They exclude
//! each other with one flag each, `is_bootstrapping` in the handshake:
//!
//! 1. A node raises its flag, unless another one is up.
//! 2. It dials the others again, so that their handshakes are newer than its flag.
//! 3. It lowers its flag if a node with a lower ID has raised one meanwhile, or if the attempt
//!    fails. Otherwise it waits until no other flag is up, and founds the cluster.
//!
//! If two nodes raise their flags, whichever does so later is bound to see the other's flag.

use super::admin::check_address;
use super::identity::empty_update;
use super::in_place::{self, Listed, first_term};
use super::incomplete::{Incomplete, blocked, refused, unavailable};
use super::peers::{Peers, Probe};
use crate::config::{Config, NodeID};
use crate::fsm::service::differing_migration;
use crate::proto::frame::Code;
use crate::proto::handshake::{ListedBy, PeerInfo};
use crate::proto::log::{
    Batch, FOUNDING, NodeSnapshot, NodeUpdate, Roster, RosterEntry, SnapshotHeader,
};
use crate::proto::message::{Backup, BootstrapRequest};
use crate::server::io::Outbox;
use crate::time::Now;
use little_raft::Entry;
use little_raft_sans_io::founding_membership;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Who founds the cluster.
#[derive(Debug)]
pub(crate) enum Founder {
    /// This node does, and may do so now.
    Own(Listed),
    /// The node at this address does, so the request has to go there.
    Other(String),
}

#[derive(Debug, Default)]
pub(crate) struct Bootstrap {
    /// When we began to wait for the other nodes, and when we were last asked to bootstrap. `None`
    /// if nobody has asked for a while.
    attempt: Option<Attempt>,
    /// The flag that keeps other nodes from founding a cluster.
    is_bootstrapping: bool,
}

#[derive(Debug)]
struct Attempt {
    began_at: Duration,
    asked_at: Duration,
}

impl Bootstrap {
    pub(crate) fn is_bootstrapping(&self) -> bool {
        self.is_bootstrapping
    }

    /// Lowers the flag once the client has stopped asking, so that it blocks no other node.
    pub(crate) fn tick(&mut self, now: Duration, timeout: Duration) {
        if self.attempt.as_ref().is_some_and(|attempt| now - attempt.asked_at > timeout) {
            *self = Bootstrap::default();
        }
    }

    /// Takes the next step towards founding a cluster of `nodes`.
    pub(crate) fn step(
        &mut self, now: Duration, request: &BootstrapRequest, nodes: &BTreeMap<NodeID, String>,
        config: &Config, peers: &mut Peers, io: &mut Outbox,
    ) -> Result<Founder, Incomplete> {
        let began_at = self.attempt.as_ref().map_or(now, |attempt| attempt.began_at);
        self.attempt = Some(Attempt { began_at, asked_at: now });
        let is_early = now - began_at < config.timeouts.peer_silence;
        let initial_nodes = match survey(now, request, nodes, config, peers) {
            Ok(Founder::Own(initial_nodes)) => initial_nodes,
            // Scripts start the nodes and bootstrap them right away, so give them some time.
            // A dial that is still looking up a name does not show that a node is down either.
            Err(obstacle)
                if obstacle.code() == Code::Unavailable && (is_early || !peers.has_tried_all()) =>
            {
                return Err(blocked(obstacle.reason()));
            }
            other => {
                self.is_bootstrapping = false;
                return other;
            }
        };
        if let Some((node, _)) = initial_nodes.iter().find(|(_, it)| it.has_just_started) {
            return Err(blocked(format!(
                "waiting to see whether an existing cluster is looking for node {node}"
            )));
        }
        // Steps 1 and 3 at the top of this file. `initial_nodes` is sorted by node ID, so the first
        // rival has the lowest one. We keep our flag up only if our ID is lower still.
        let mut rivals =
            initial_nodes.iter().filter(|(node, it)| **node != config.node && it.is_bootstrapping);
        if let Some((&rival, _)) = rivals.next() {
            self.is_bootstrapping &= config.node < rival;
            return Err(blocked(format!("node {rival} was also asked to bootstrap")));
        }
        // No other flag is up, so raise ours and look again (step 2).
        if !self.is_bootstrapping && nodes.len() > 1 {
            self.is_bootstrapping = true;
            peers.redial(nodes.values(), io);
            // The nodes need time to answer again. If we had used up our patience by waiting for
            // them to start, we would lower the flag at once, and go round in circles.
            self.attempt = Some(Attempt { began_at: now, asked_at: now });
            return Err(blocked("checking the other nodes once more"));
        }
        // A node that is alone in its list has skipped that step.
        self.is_bootstrapping = true;
        Ok(Founder::Own(initial_nodes))
    }
}

/// Checks that the listed nodes can form a new cluster, and works out which of them founds it.
fn survey(
    now: Duration, request: &BootstrapRequest, nodes: &BTreeMap<NodeID, String>, config: &Config,
    peers: &mut Peers,
) -> Result<Founder, Incomplete> {
    if !nodes.contains_key(&config.node) {
        let node = config.node;
        return Err(refused(format!(
            "node {node} is not in the list of nodes: send the request to one that is"
        )));
    }
    if !nodes[&config.node].eq_ignore_ascii_case(config.address()) {
        return Err(refused(format!(
            "node {} can only be bootstrapped at the address in its own list, which is {}",
            config.node,
            config.address()
        )));
    }
    for (&node, address) in nodes {
        check_address(address)?;
        if node != config.node && !peers.begin_probe(now, node, address, config) {
            return Err(refused("too many nodes: bootstrap fewer, and `add` the rest"));
        }
    }
    // We may have passed an earlier attempt on to the founder, which has done its part since.
    let is_founded = |peer: &PeerInfo| peer.identity.cluster == Some(request.cluster);
    let founder = nodes.values().find(|address| peers.at(address).is_some_and(is_founded));
    if request.in_place
        && let Some(address) = founder
    {
        return Ok(Founder::Other(address.clone()));
    }
    let mut listed = Listed::new();
    let mut silent = None;
    for (&node, address) in nodes {
        let peer = match peers.probe(node, address) {
            _ if node == config.node => peers.own(),
            Probe::Found(peer) => peer,
            Probe::Mismatch(reason) => return Err(refused(reason)),
            Probe::Pending(reason) => {
                silent = Some(reason);
                continue;
            }
        };
        if !request.in_place {
            check_empty(peer, request.backup.as_ref())?;
            check_migrations(peers.own(), peer)?;
        }
        if listed.values().any(|it| it.identity.replica == peer.identity.replica) {
            return Err(refused(format!(
                "the data directory of node {node} has the same replica ID as another node's: \
                 start node {node} with a new, empty directory"
            )));
        }
        listed.insert(node, peer.clone());
    }
    if let Some(reason) = silent {
        return Err(unavailable(format!("all listed nodes must be running, but {reason}")));
    }
    if request.in_place {
        let founder = in_place::choose_founder(&listed, peers)?;
        if founder != config.node {
            return Ok(Founder::Other(nodes[&founder].clone()));
        }
    }
    Ok(Founder::Own(listed))
}

/// Each node runs the first migration by itself, so founders with different ones would start out
/// with different states.
fn check_migrations(own: &PeerInfo, peer: &PeerInfo) -> Result<(), Incomplete> {
    let differing =
        own.capabilities.iter().filter_map(|it| differing_migration(&peer.capabilities, it));
    let Some(version) = differing.min() else { return Ok(()) };
    Err(refused(format!(
        "nodes {} and {} run programs whose migration {version} differs: start them with the same \
         program, and with empty directories",
        own.identity.node, peer.identity.node
    )))
}

fn check_empty(peer: &PeerInfo, backup: Option<&Backup>) -> Result<(), Incomplete> {
    let node = peer.identity.node;
    if peer.identity.cluster.is_some() {
        return Err(refused(has_data(node)));
    }
    if peer.needs_backup && backup.is_none() {
        return Err(refused(format!(
            "node {node} has data from another program, so its cluster must not start empty: use \
             `bootstrap --from BACKUP`, or see that node's log"
        )));
    }
    let Some(ListedBy { cluster, node: member, has_leader }) = peer.listed_by else {
        return Ok(());
    };
    // If we are restoring a cluster that lost its quorum, its surviving nodes still list this one
    // as a member. That must not block the restore.
    let is_restored = backup.is_some_and(|backup| backup.clusters.contains(&cluster));
    if is_restored && !has_leader {
        return Ok(());
    }
    Err(refused(format!(
        "node {node} is empty, but it is a member of the cluster that node {member} belongs to. If \
         it lost its disk, `add` it to that cluster. To start over, stop node {member} first"
    )))
}

/// Why a node that belongs to a cluster cannot be bootstrapped.
pub(crate) fn has_data(node: NodeID) -> String {
    format!(
        "node {node} already belongs to a cluster, and `bootstrap` needs empty nodes. To bring an \
         empty node into that cluster, use `add`. If a quorum has new addresses, use `bootstrap \
         --in-place`. To erase the cluster and its data and start over, empty the directories of all nodes"
    )
}

/// The roster of a cluster whose nodes were all empty.
pub(crate) fn first_roster(request: &BootstrapRequest, initial_nodes: &Listed) -> Roster {
    let mut roster = Roster { cluster: request.cluster, ..Roster::default() };
    for (&node, peer) in initial_nodes {
        let entry = RosterEntry { node, address: peer.identity.address.clone(), should_vote: true };
        roster.replicas.insert(peer.identity.replica, entry);
        roster.capabilities.extend(peer.capabilities.iter().cloned());
    }
    roster
        .capabilities
        .retain(|it| initial_nodes.values().all(|peer| peer.capabilities.contains(it)));
    if let Some(backup) = &request.backup {
        roster.predecessors.clone_from(&backup.clusters);
    }
    roster
}

/// What the founder writes to its WAL: the first entry, or the backup in its place.
pub(crate) fn first_update(now: Now, roster: Roster, backup: Option<&Backup>) -> NodeUpdate {
    let membership = Arc::new(founding_membership(roster.replicas.keys().copied()));
    let roster = Arc::new(roster);
    let term = FOUNDING.term;
    let Some(backup) = backup else {
        let transitions = Arc::new(vec![Batch { roster: Some(roster), ..Batch::default() }]);
        let entries = vec![Entry { term, transitions, membership: Some(membership) }];
        return NodeUpdate { term, entries, ..empty_update() };
    };
    let snapshot = Some(NodeSnapshot {
        last_included_index: FOUNDING.index,
        last_included_term: term,
        data: SnapshotHeader::new(Some(backup.file.clone()), roster),
    });
    let term = first_term(now, backup.term);
    let first = FOUNDING.index + 1;
    NodeUpdate { term, base: FOUNDING, membership, first, snapshot, ..empty_update() }
}

/// On an empty node, whether it is too early to trust [`listed_by`]. Members back off from dialing
/// a node that is down, so a cluster that lists us may not have noticed yet that we are back.
///
/// A node that bootstraps itself skips this wait. That mode is meant for development, where a quick
/// start matters more.
pub(crate) fn has_just_started(now: Duration, config: &Config) -> bool {
    now < config.timeouts.first_contact && !config.bootstraps && !config.is_standalone
}

/// On an empty node, looks for a peer that has dialed us and whose roster has a member with our
/// node ID and address. If there is one, we most likely were that member and lost our disk.
pub(crate) fn listed_by(config: &Config, peers: &Peers) -> Option<ListedBy> {
    let own = &peers.own().identity;
    let is_this_node = |it: &RosterEntry| it.node == own.node && own.is_at(&it.address);
    let mut found = Vec::new();
    for peer in peers.inbound().filter(|peer| peer.identity.cluster_name == config.cluster) {
        if let Some(cluster) = peer.identity.cluster
            && peer.members.values().any(is_this_node)
        {
            let has_leader = peer.leader.is_some();
            found.push(ListedBy { cluster, node: peer.identity.node, has_leader });
        }
    }
    found.into_iter().max_by_key(|listed| listed.has_leader)
}

/// On an empty node, finds a peer that belongs to a cluster with our cluster name, preferring one
/// that has a leader.
pub(crate) fn find_cluster_member<'p>(config: &Config, peers: &'p Peers) -> Option<&'p PeerInfo> {
    let is_member = |peer: &&PeerInfo| {
        peer.identity.cluster_name == config.cluster && peer.identity.cluster.is_some()
    };
    let members = peers.dialed().chain(peers.inbound()).filter(is_member);
    members.max_by_key(|peer| peer.leader.is_some())
}

/// On an empty node, whether it or a node in its list refuses to start without a backup.
pub(crate) fn awaits_backup(config: &Config, peers: &Peers) -> bool {
    config.needs_backup || peers.dialed().any(|peer| peer.needs_backup)
}

/// What an empty node is waiting for, and which command ends the wait. Completes "node 1 ...".
pub(crate) fn waiting_for(config: &Config, peers: &Peers) -> String {
    let add = format!("`add {}={}`", config.node, config.address());
    let Some(member) = find_cluster_member(config, peers) else {
        let otherwise = match config.auto_joins {
            true => {
                "If the cluster already exists, this node will join it as soon as it can reach it"
                    .into()
            }
            false => format!("If the cluster already exists, run {add}"),
        };
        if awaits_backup(config, peers) {
            return format!("is empty, and is waiting for `bootstrap --from BACKUP`. {otherwise}");
        }
        return format!(
            "is empty, and is waiting for a cluster. To create one, run `bootstrap` once, or \
             `bootstrap --from BACKUP`. {otherwise}"
        );
    };
    let node = member.identity.node;
    if member.leader.is_none() {
        format!(
            "is empty, and cannot be added to the cluster of node {node} until that cluster has a \
             leader. If a quorum of its disks is lost for good, save what is left with `recover`, \
             start all nodes with empty directories, and run `bootstrap --from BACKUP`"
        )
    } else if config.auto_joins {
        format!(
            "is empty, and has asked to join the cluster of node {node}. If this takes a long \
             time, check the leader's log"
        )
    } else {
        format!("is empty, and is waiting to be added to the cluster of node {node}: run {add}")
    }
}
