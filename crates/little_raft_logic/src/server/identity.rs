//! The identity of this replica and its incarnations, which the file `node` stores.
//!
//! Invariant: we only tell peers what is already durable. A replica therefore never forgets a
//! cluster that it has joined, or an incarnation that it has accepted messages from.

use super::io::{Action, Outbox};
use super::moves::Listing;
use super::rosters::Rosters;
use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::fsm::machine::Position;
use crate::proto::handshake::{AgreedAddress, Identity, Join, Metadata, PeerInfo, Sighting};
use crate::proto::log::{ClusterID, Incarnation, NodeRaft, NodeUpdate};
use crate::proto::status::CallSite;
use little_raft::{Index, LogId, ReplicaID};
use rand::{Rng, RngExt};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

/// How many incarnations we remember. The history is in every handshake, so it needs a bound, but
/// the value is arbitrary. A peer that last met an older incarnation cannot prove a rollback.
const MAX_HISTORY: usize = 64;
/// Once we remember more peers than this, we forget those that are no longer members. Every
/// replacement adds one, and all of them are in the handshake, which would outgrow its limit at
/// about a thousand. We keep some former members, because one may be added again.
const MAX_PEERS: usize = 128;

/// What a node finds in its data directory at startup.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    /// `None` if the directory is new.
    pub metadata: Option<Metadata>,
    /// The content of the WAL.
    pub log: Option<NodeUpdate>,
    /// The latest [`Action::RecordCommit`] that has survived.
    pub commit: LogId,
    /// Where the latest checkpoint of a durable state ends.
    pub checkpoint: Position,
    /// The names of the snapshots on the disk, including partially stored ones.
    pub files: BTreeSet<String>,
    /// The call that was running when the previous process died, if any.
    pub crashed_in: Option<CallSite>,
}

impl Stored {
    /// Whether no node has ever started in this directory.
    pub fn is_new(&self) -> bool {
        self.metadata.is_none() && self.log.as_ref().is_none_or(|log| log.term == 0)
    }

    /// Begins the next incarnation. If the directory is new, this creates a replica, and returns
    /// the first update of its WAL. Persist that, and then the metadata, before the server starts.
    /// In that order, metadata without a WAL always means that the WAL was lost.
    ///
    /// # Errors
    /// If the directory belongs to another node, or a part of it is missing.
    pub fn next_incarnation(
        &mut self, config: &Config, random: &mut impl Rng,
    ) -> Result<Option<NodeUpdate>, Error> {
        let mut first_update = None;
        if self.is_new() {
            let identity = Identity {
                cluster_name: config.cluster.clone(),
                node: config.node,
                // A `ReplicaID` is a `usize`, which may only have 32 bits. Bootstrapping and `add`
                // refuse a replica whose ID collides with a member's.
                replica: random.random::<u32>() as ReplicaID,
                ..Identity::default()
            };
            self.metadata = Some(Metadata {
                identity,
                stale: None,
                has_joined: false,
                agreed: BTreeMap::new(),
                commit: LogId::default(),
            });
            first_update = Some(empty_update());
            self.log.clone_from(&first_update);
        }
        let dir = config.data_dir.display();
        let (Some(metadata), Some(_)) = (&mut self.metadata, &self.log) else {
            let missing = if self.log.is_none() { "log" } else { "file `node`" };
            let text = format!(
                "the {missing} is missing from {dir}: put it back. {}",
                replacement_advice(config)
            );
            return Err(Error::new(ErrorKind::Corrupt, text));
        };
        check_usable(metadata, config)?;
        let history = &mut metadata.identity.history;
        let counter = history.last().map_or(1, |latest| latest.counter.saturating_add(1));
        history.push(Incarnation { counter, token: random.random() });
        history.drain(..history.len().saturating_sub(MAX_HISTORY));
        Ok(first_update)
    }
}

/// Checks that this node may start with a data directory.
pub fn check_usable(metadata: &Metadata, config: &Config) -> Result<(), Error> {
    let Identity { node, cluster_name, .. } = &metadata.identity;
    if *node != config.node || *cluster_name != config.cluster {
        let text = format!(
            "{} belongs to node {node} of cluster {cluster_name:?}, not to node {} of {:?}",
            config.data_dir.display(),
            config.node,
            config.cluster
        );
        return Err(Error::new(ErrorKind::InvalidConfig, text));
    }
    match &metadata.stale {
        Some(proof) => Err(Error::new(ErrorKind::StaleData, proof)),
        None => Ok(()),
    }
}

/// Tells the operator how to replace a data directory that is unusable.
pub(super) fn replacement_advice(config: &Config) -> String {
    let node = config.node;
    format!(
        "To replace it, start node {node} with an empty data directory, and `add` it again. That needs \
         a quorum of other voters, so keep this directory until it has worked"
    )
}

pub(super) fn empty_update() -> NodeUpdate {
    NodeUpdate {
        term: 0,
        voted_for: None,
        base: LogId::default(),
        membership: Arc::default(),
        first: 1,
        entries: Vec::new(),
        snapshot: None,
    }
}

/// Keeps this replica's metadata, and writes it out when it changes. Changes go into `next`, a copy
/// of which is `in_flight` while it is being written, and then becomes `durable`.
#[derive(Debug)]
pub(super) struct MetadataKeeper {
    durable: Metadata,
    next: Metadata,
    is_dirty: bool,
    in_flight: Option<Metadata>,
}

impl MetadataKeeper {
    pub(super) fn new(metadata: Metadata) -> MetadataKeeper {
        MetadataKeeper {
            durable: metadata.clone(),
            next: metadata,
            is_dirty: false,
            in_flight: None,
        }
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.durable.identity
    }

    /// The cluster to which this replica belongs, even if that is not durable yet.
    pub(super) fn cluster(&self) -> Option<ClusterID> {
        self.next.identity.cluster
    }

    /// Records that this replica belongs to `cluster`, which is permanent.
    pub(super) fn join(&mut self, cluster: ClusterID) {
        let previous = self.next.identity.cluster.replace(cluster);
        debug_assert!(previous.is_none_or(|it| it == cluster), "a replica never changes clusters");
        self.is_dirty |= previous.is_none();
    }

    /// The request that this replica makes if auto-join is enabled. It says whether we were a
    /// member before, so that the leader does not add back a node that an operator removed.
    pub(super) fn join_request(&self) -> Join {
        if self.next.has_joined { Join::Returning } else { Join::New }
    }

    pub(super) fn set_joined(&mut self) {
        self.is_dirty |= !self.next.has_joined;
        self.next.has_joined = true;
    }

    /// Remembers a peer's current incarnation. Returns true once that is durable. `address_index`
    /// is the index of the log entry that gave the peer its address, and `own` is our own
    /// handshake.
    pub(super) fn remember(
        &mut self, peer: &PeerInfo, address_index: Index, own: &PeerInfo,
    ) -> bool {
        let replica = peer.identity.replica;
        let incarnation = peer.identity.incarnation();
        let peers = &mut self.next.identity.peers;
        // Never lower the index. After a restart, we may not know yet that the peer's move is
        // committed, and so be given the index of its previous address. A sighting with that index
        // would no longer count as proof of a rollback.
        let address_index = peers
            .get(&replica)
            .map_or(address_index, |earlier| earlier.address_index.max(address_index));
        let sighting = Sighting { incarnation, address_index };
        if peers.get(&replica) != Some(&sighting) {
            if peers.len() >= MAX_PEERS {
                // Either we or the peer may have an outdated roster, so keep anybody who is in
                // either.
                peers.retain(|it, _| own.members.contains_key(it) || peer.members.contains_key(it));
            }
            peers.insert(replica, sighting);
            self.is_dirty = true;
        }
        self.identity().met(replica) == Some(incarnation)
    }

    /// Whether we have met another copy of this peer. See [`Identity::is_stale_to`].
    pub(super) fn finds_stale(&self, peer: &Identity, address_index: Index) -> bool {
        peer.is_stale_to(&self.next.identity, address_index)
    }

    /// The address at which a roll call has found a peer, until the log has a newer one.
    pub(super) fn agreed_address(
        &self, peer: ReplicaID, listing: &Listing,
    ) -> Option<&AgreedAddress> {
        let agreed = self.next.agreed.get(&peer)?;
        (!listing.has_replaced(peer, agreed.address_index)).then_some(agreed)
    }

    /// Whether we have completed a roll call whose result is not in the log yet.
    pub(super) fn has_agreed_addresses(&self) -> bool {
        !self.next.agreed.is_empty()
    }

    pub(super) fn agree(&mut self, peer: ReplicaID, agreed: AgreedAddress) {
        self.next.agreed.insert(peer, agreed);
        self.is_dirty = true;
    }

    /// Whether we would still know after a crash that the committed membership is committed.
    pub(super) fn has_recorded_membership(&self, raft: &NodeRaft) -> bool {
        !has_membership_change(raft, self.durable.commit.index, raft.commit)
    }

    /// Stores the applied position if it has passed a move or a membership change (see
    /// [`Metadata::commit`]), and forgets the agreed addresses that the log has replaced up to there.
    /// Both go into the same write, so after a crash we find each new address either here or in the
    /// committed part of our log.
    pub(super) fn record_committed_changes(&mut self, raft: &NodeRaft, rosters: &Rosters) {
        let Some(position) = raft.log.id(raft.applied) else { return };
        let Metadata { agreed, commit, .. } = &mut self.next;
        if position.index < commit.index {
            return;
        }
        let agreed_before = agreed.len();
        // The listing goes by the commit index, which may be ahead of what is on our disk.
        if !agreed.is_empty() && raft.applied == raft.commit {
            let listing = rosters.listing(raft);
            agreed.retain(|peer, address| !listing.has_replaced(*peer, address.address_index));
        }
        let has_passed_a_move = position.index > commit.index
            && rosters.at(position.index).is_some_and(|roster| {
                roster.moves > 0 && roster.replicas.values().any(|entry| entry.since > commit.index)
            });
        let has_other_members = has_membership_change(raft, commit.index, position.index);
        if has_passed_a_move || has_other_members || agreed.len() < agreed_before {
            *commit = position;
            self.is_dirty = true;
        }
    }

    /// Persists the proof that this directory is stale, because the peer that supplied it may be
    /// down the next time we start. Returns the error that the node must stop with.
    pub(super) fn mark_stale(&mut self, proof: &str, config: &Config, io: &mut Outbox) -> Error {
        let text = format!(
            "{} is an older copy of the data directory of node {}: {proof}. It may have forgotten \
             votes and writes, so it must not be used. {}",
            config.data_dir.display(),
            config.node,
            replacement_advice(config)
        );
        self.next.stale = Some(text.clone());
        io.push(Action::PersistMetadata(self.next.clone()));
        Error::new(ErrorKind::StaleData, text)
    }

    pub(super) fn persist(&mut self, io: &mut Outbox) {
        if self.in_flight.is_none() && take(&mut self.is_dirty) {
            self.in_flight = Some(self.next.clone());
            io.push(Action::PersistMetadata(self.next.clone()));
        }
    }

    pub(super) fn persisted(&mut self) {
        if let Some(metadata) = self.in_flight.take() {
            self.durable = metadata;
        }
    }
}

/// Whether the membership changes between two indices. We leave out a change that the snapshot covers,
/// because a snapshot is known to be committed.
fn has_membership_change(raft: &NodeRaft, after: Index, up_to: Index) -> bool {
    raft.log.membership_index(up_to) > after.max(raft.log.snapshot_last().index)
}
