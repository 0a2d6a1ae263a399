//! `bootstrap --in-place`, which brings a cluster back after a quorum has got new addresses.
//!
//! At their new addresses, the directories are new replicas (see `identity`). Too few members are
//! left to elect a leader that could add them, so the operator has them form a new cluster instead.
//! That is a restore whose backup is the log that is already there, and it works like an election
//! among the directories:
//!
//! 1. The *founder* is a node that would win an election (§5.4.1) if each directory could vote for
//!    the member that it used to be. So it has every committed entry.
//! 2. It appends an entry with a new cluster ID and its latest membership, in which each member has
//!    a new replica ID. That ID is derived from the member's directory and the end of its log.
//! 3. A node that finds such an ID for itself in a peer's roster leaves the old cluster for good,
//!    which is its vote. If its log has grown meanwhile, the ID does not match, and it stays out.
//! 4. The founder is elected as usual. The others cannot campaign before they have its entry,
//!    because their new IDs are in no earlier membership.
//!
//! A member whose directory is missing keeps its seat and its old ID, which nobody in the new
//! cluster has, until the operator replaces or removes it. So the new cluster only gets a quorum
//! once the old one has lost its own.
//!
//! That is only true if the directories were moved. If they were copied, the originals could still
//! form a quorum of the old cluster, or have done so since. We refuse if we see any sign of that,
//! but in the end the operator has to vouch for it, which is why none of this ever happens by
//! itself.

use super::incomplete::{Incomplete, blocked, refused, unavailable};
use super::peers::Peers;
use crate::config::{Config, NodeID};
use crate::proto::handshake::{Identity, LogEnd, PeerInfo};
use crate::proto::log::{
    Batch, ClusterID, NodeEntry, NodeRaft, NodeUpdate, Roster, RosterEntry, predecessors_after,
};
use crate::time::Now;
use little_raft::{Index, LogId, Membership, ReplicaID, Term};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The handshakes of the nodes that a `bootstrap` request lists.
pub(crate) type Listed = BTreeMap<NodeID, PeerInfo>;

/// Checks that a bootstrap in place is both needed and possible, and returns the founder.
pub(crate) fn choose_founder(listed: &Listed, peers: &Peers) -> Result<NodeID, Incomplete> {
    check_needed(listed, peers)?;
    let mut winners = Vec::new();
    for candidate in listed.values() {
        let Some(LogEnd { last, membership, .. }) = &candidate.log_end else {
            let node = candidate.identity.node;
            return Err(blocked(format!("node {node} is still writing its log")));
        };
        let directory = |replica| directory_of(replica, candidate, listed);
        let is_own = |replica| {
            directory(replica).is_some_and(|it| it.identity.node == candidate.identity.node)
        };
        let is_voter = membership.all_voters().into_iter().any(is_own);
        // If a removal or a demotion was interrupted, the only log that can win may be that of a
        // former voter (thesis §4.2.2). `founding_entry` makes such a founder the only outgoing
        // voter, so that it can campaign. That only works if the membership is not already joint.
        let may_campaign = is_voter
            || (membership.outgoing.is_empty() && candidate.members.keys().copied().any(is_own));
        if may_campaign && would_win(candidate, directory) {
            winners.push((is_voter, *last, Reverse(candidate.identity.node)));
        }
    }
    let Some((_, _, Reverse(founder))) = winners.into_iter().max() else {
        return Err(refused(
            "the listed nodes do not have the data directories of a quorum of the voters. If those \
             are lost, see \"A new cluster from one directory\" in the runbook",
        ));
    };
    check_all_listed(&listed[&founder], listed, peers)?;
    check_latest_copies(&listed[&founder], listed, peers)?;
    Ok(founder)
}

/// Refuses while the old cluster is able to go on, whether or not the nodes that it needs are
/// listed.
fn check_needed(listed: &Listed, peers: &Peers) -> Result<(), Incomplete> {
    if !peers.has_tried_all() {
        return Err(blocked("checking who answers at the old addresses"));
    }
    let cluster = listed.values().find_map(|peer| peer.identity.cluster);
    let running = || {
        let all = listed.values().chain(peers.dialed());
        all.filter(|peer| peer.identity.cluster == cluster)
    };
    let replica = |replica| running().find(|peer| peer.identity.replica == replica);
    let is_voter = |peer: &PeerInfo| {
        let voters = peer.log_end.as_ref().map(|end| end.membership.all_voters());
        voters.is_some_and(|voters| voters.contains(&peer.identity.replica))
    };
    let has_quorum =
        |peer: &&PeerInfo| peer.leader.is_some() || (is_voter(peer) && would_win(peer, replica));
    let Some(peer) = running().find(has_quorum) else { return Ok(()) };
    let has_moved = |it: &PeerInfo| !peer.members.contains_key(&it.identity.replica);
    let text = if listed.values().any(has_moved) {
        format!(
            "node {} at {} still has a quorum at the addresses that the cluster knows. Use `add` \
             for the nodes that have moved or, if it is an old machine, switch it off",
            peer.identity.node, peer.identity.address
        )
    } else {
        "there is nothing to do: the listed nodes are already members at these addresses, and \
         their cluster has a quorum"
            .into()
    };
    Err(refused(text))
}

/// Refuses to leave out a member that is running, because it could never follow later.
fn check_all_listed(founder: &PeerInfo, listed: &Listed, peers: &Peers) -> Result<(), Incomplete> {
    // `founder.members` may also have nodes that were removed long ago, if the founder has lost its
    // commit position.
    let seats = founder.log_end.as_ref().map(|end| end.membership.members()).unwrap_or_default();
    let is_left_out = |peer: &&PeerInfo| {
        let Identity { cluster, replica, node, .. } = &peer.identity;
        *cluster == founder.identity.cluster
            && seats.contains(replica)
            && !listed.contains_key(node)
    };
    let Some(peer) = peers.dialed().find(is_left_out) else { return Ok(()) };
    Err(refused(format!(
        "node {} is a member and is running at {}, but it is not in the list. Add it to the list, or \
         stop it",
        peer.identity.node, peer.identity.address
    )))
}

/// Refuses a directory that any node knows to be an older copy, because it cannot vouch for what
/// its member has acknowledged.
fn check_latest_copies(
    founder: &PeerInfo, listed: &Listed, peers: &Peers,
) -> Result<(), Incomplete> {
    for (&replica, RosterEntry { node, .. }) in &founder.members {
        let Some(copy) = directory_of(replica, founder, listed) else { continue };
        let mut witnesses = listed.values().chain(peers.dialed());
        if witnesses.any(|witness| !copy.is_latest_copy_of(replica, &witness.identity)) {
            // It may just not have read the handshake of that witness yet.
            return Err(unavailable(format!(
                "node {node} seems to run from an older copy of its data directory. Give it the \
                 latest one or an empty one, and give all nodes the full list"
            )));
        }
    }
    Ok(())
}

/// The listed node that has the data directory of one of the founder's members.
fn directory_of<'l>(
    replica: ReplicaID, founder: &PeerInfo, listed: &'l Listed,
) -> Option<&'l PeerInfo> {
    let entry = founder.members.get(&replica)?;
    listed.get(&entry.node).filter(|peer| peer.identity.has_directory_of(replica, entry))
}

/// Whether `candidate` would win an election in which `voter` says who votes for each member.
fn would_win<'p>(candidate: &PeerInfo, voter: impl Fn(ReplicaID) -> Option<&'p PeerInfo>) -> bool {
    let Some(LogEnd { last, membership, .. }) = &candidate.log_end else { return false };
    let grants = |id| voter(id).and_then(last_entry).is_some_and(|theirs| theirs <= *last);
    membership.reached_by_quorum(grants)
}

fn last_entry(peer: &PeerInfo) -> Option<LogId> {
    peer.log_end.as_ref().map(|end| end.last)
}

/// On the founder, returns who it is in the new cluster, and the entry that begins that cluster.
/// `roster` is its latest one.
pub(crate) fn founding_entry(
    now: Now, cluster: ClusterID, raft: &NodeRaft, roster: &Roster, own: &PeerInfo, listed: &Listed,
) -> (Identity, NodeEntry) {
    let last = raft.log.last();
    let predecessors = predecessors_after(roster.cluster, &roster.predecessors);
    let founder = own.identity.taken_over(cluster, &predecessors, last);
    let mut membership = Membership::clone(raft.log.membership());
    let mut replicas = BTreeMap::new();
    let mut new_ids = BTreeMap::new();
    for (&replica, entry) in &own.members {
        let address = listed.get(&entry.node).map_or(&entry.address, |it| &it.identity.address);
        // A node whose log is ahead of ours must neither elect us, nor bring entries that we lack.
        let successor = directory_of(replica, own, listed).and_then(|peer| {
            let theirs = last_entry(peer).filter(|it| *it <= last)?;
            Some(peer.identity.taken_over(cluster, &predecessors, theirs).replica)
        });
        // Otherwise the seat stays empty, because whoever has its old ID is in the old cluster.
        let new_id = successor.unwrap_or(replica);
        new_ids.insert(replica, new_id);
        replicas.insert(new_id, RosterEntry { address: address.clone(), ..entry.clone() });
    }
    let rename = |ids: &BTreeSet<ReplicaID>| -> BTreeSet<ReplicaID> {
        ids.iter().map(|id| new_ids.get(id).copied().unwrap_or(*id)).collect()
    };
    membership.voters = rename(&membership.voters);
    membership.outgoing = rename(&membership.outgoing);
    membership.learners = rename(&membership.learners);
    // A founder that is no voter leads until the entry is committed, and then steps down.
    if !membership.all_voters().contains(&founder.replica) {
        membership.outgoing.insert(founder.replica);
    }
    let terms = listed.values().filter_map(|peer| Some(peer.log_end.as_ref()?.term));
    let known = terms.fold(raft.term, Ord::max);
    let roster = Some(Arc::new(Roster { cluster, predecessors, replicas, ..roster.clone() }));
    let entry = NodeEntry {
        term: first_term(now, known),
        transitions: Arc::new(vec![Batch { roster, ..Batch::default() }]),
        membership: Some(Arc::new(membership)),
    };
    (founder, entry)
}

/// The first term of a cluster that takes over from one whose latest known term is `known`.
///
/// Terms are fencing tokens, and the old cluster may have reached higher terms than we know of. Its
/// own terms began at 1, or at the Unix time if it had a predecessor too. So the Unix time is above
/// all of them, unless it has averaged more than one election per second since then.
pub(crate) fn first_term(now: Now, known: Term) -> Term {
    let seconds = Term::try_from(now.wall / 1_000_000).unwrap_or_default();
    known.saturating_add(1).max(seconds)
}

/// If a peer's cluster was bootstrapped in place with our directory, returns who we are in it.
pub(crate) fn invitation(raft: &NodeRaft, peers: &Peers) -> Option<Identity> {
    let own = &peers.own().identity;
    peers.inbound().find_map(|peer| {
        let Identity { cluster_name, cluster, predecessors, .. } = &peer.identity;
        let predecessor = *predecessors.last()?;
        if *cluster_name != own.cluster_name || own.cluster.is_some_and(|it| it != predecessor) {
            return None;
        }
        let identity = own.taken_over((*cluster)?, predecessors, raft.log.last());
        peer.members.contains_key(&identity.replica).then_some(identity)
    })
}

/// The core's term, vote and log from the index `first` on, followed by the founding entry if we
/// are the founder.
pub(crate) fn log_from(raft: &NodeRaft, first: Index, founding: Option<&NodeEntry>) -> NodeUpdate {
    let base = raft.log.base;
    let first = first.max(base.index + 1);
    let mut entries = raft.log.entries_from(first, usize::MAX);
    entries.extend(founding.cloned());
    NodeUpdate {
        term: founding.map_or(raft.term, |entry| entry.term),
        voted_for: if founding.is_some() { None } else { raft.voted_for },
        base,
        membership: raft.log.membership_at(base.index).clone(),
        first,
        entries,
        snapshot: raft.log.snapshot.clone(),
    }
}

/// If this node has no leader because it or another one has a new address, says what to do about
/// it. Completes "node 1 ...".
pub(crate) fn waiting_for(config: &Config, raft: &NodeRaft, peers: &Peers) -> Option<String> {
    let own = peers.own();
    let Some((_, former)) = own.former_replica() else { return waiting_for_others(raft, peers) };
    let Identity { node, address, .. } = &own.identity;
    let add = if former.should_vote { "add" } else { "add-learner" };
    let situation = format!(
        "is at {address}, but the cluster knows its data directory at {}, so it is not a member. \
         If that is a mistake, restart it with the old address in its list. To move it, run \
         `{add} {node}={address}`",
        former.address
    );
    let is_ours = |peer: &&PeerInfo| peer.identity.cluster == own.identity.cluster;
    if peers.dialed().filter(is_ours).any(|peer| peer.leader.is_some()) {
        return Some(situation);
    }
    let answers = config.nodes.values().filter_map(|address| peers.at(address)).filter(is_ours);
    let listed = answers.chain([own]).map(|peer| (peer.identity.node, peer.clone())).collect();
    let prospect = match choose_founder(&listed, peers) {
        Ok(founder) => format!(
            "The directories of a quorum have answered, and node {founder} has the most up-to-date log"
        ),
        Err(_) => "So far, that would be refused".into(),
    };
    Some(format!(
        "{situation} once the others have a leader. If too few voters have kept their addresses for \
         that, start all nodes with the new list, and run `bootstrap --in-place`. {prospect}"
    ))
}

/// The same for a member that has kept its address.
fn waiting_for_others(raft: &NodeRaft, peers: &Peers) -> Option<String> {
    let is_reached = |replica| replica == raft.id || peers.info(replica).is_some();
    if raft.log.membership().reached_by_quorum(is_reached) {
        return None;
    }
    let voters = raft.log.membership().all_voters();
    let has_moved = |peer: &&PeerInfo| {
        let former = peer.former_replica();
        former.is_some_and(|(replica, _)| voters.contains(&replica) && !is_reached(replica))
    };
    let Identity { node, address, .. } = &peers.inbound().find(has_moved)?.identity;
    Some(format!(
        "has no quorum, and node {node} has no vote at its new address, {address}. Start the missing \
         voters at their old addresses, or run `bootstrap --in-place`"
    ))
}
