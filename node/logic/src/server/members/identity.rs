//! Who this replica is, and whether its data directory is an old copy. The file `node` stores both.
//!
//! **A replica is a data directory at an address:** its ID follows from the directory's random ID
//! and the node's address in its own list. So a directory that starts at another address, whether
//! it was moved, cloned or given the wrong list, is another replica. It still has its log and its
//! state, but it is in no membership, and to Raft it is just one more server. Back at its old
//! address, it is the old replica again.
//!
//! That leaves an old copy at the *same* address. It has forgotten every vote and write since it
//! was made, so Raft cannot rely on it. Each start of a directory therefore gets an *incarnation*,
//! and peers remember the latest one that they have met:
//!
//! ```text
//!   1 ── 2 ── 3    the real history, which the witness has met
//!   └─── 2'        started from an old copy of the directory
//! ```
//!
//! Such a peer, the *witness*, only talks to a process that shows it that incarnation again. A copy
//! cannot, and stops when it reads the witness's handshake. A directory keeps its whole history, at
//! ten bytes a start, so no number of restarts makes it forget where the two parted. That history
//! would not fit into a handshake, which therefore only has the part that somebody may be looking
//! for.
//!
//! A copy that was made while its node was running has the latest incarnation, and gets past all
//! this. Only a leader that remembers what the node acknowledged can catch it
//! (`replication::lost_entries`).
//!
//! | Who compares incarnations | Whose | If they are from different copies |
//! |---|---|---|
//! | `peers`, on each connection | the peer's and our own | the witness refuses, and the copy stops |
//! | `check_original_has_resumed` | those of our original at its old address | we stop |
//! | `Admin::has_moved` | those of a node that asks to join | auto-join does not move it |
//! | `Admin::check_history` | those that a newcomer has met | `add` fails |
//! | `in_place::check_latest_copies` | those of the listed nodes | the bootstrap fails |
//!
//! Invariant: we only tell peers what is already durable. A replica therefore never forgets a
//! cluster that it has joined, or an incarnation that it has accepted messages from.

use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::fsm::machine::Position;
use crate::proto::handshake::{Identity, Join, Metadata, PeerInfo};
use crate::proto::log::{ClusterID, Incarnation, NodeUpdate, replica_id, rosters_in};
use crate::proto::status::CallSite;
use crate::server::io::{Action, Outbox};
use little_raft::LogId;
use rand::{Rng, RngExt};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

/// How many of our latest incarnations we show without being asked. That saves a round trip after a
/// restart, and lets a node check us against a witness that we are not connected to. The value is
/// arbitrary.
const RECENT: usize = 8;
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
    /// The names of the snapshots and archive segments on the disk, including partial downloads.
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
                directory: random.random(),
                ..Identity::default()
            };
            self.metadata = Some(Metadata { identity, history: Vec::new(), has_joined: false });
            first_update = Some(empty_update());
            self.log.clone_from(&first_update);
        }
        let dir = config.data_dir.display();
        let (Some(metadata), Some(log)) = (&mut self.metadata, &self.log) else {
            let missing = if self.log.is_none() { "log" } else { "file `node`" };
            let text = format!(
                "the {missing} is missing from {dir}: put it back. {}",
                config.replacement_advice()
            );
            return Err(Error::new(ErrorKind::Corrupt, text));
        };
        check_usable(metadata, config)?;
        let identity = &mut metadata.identity;
        finish_founding(identity, log);
        identity.address = config.address().into();
        identity.replica = replica_id(identity.directory, &identity.address);
        metadata.history.push(random.random());
        Ok(first_update)
    }
}

/// A founder writes its cluster's first entry before its metadata, and may have crashed in between.
fn finish_founding(identity: &mut Identity, log: &NodeUpdate) {
    let Some((index, roster)) = rosters_in(log).last() else { return };
    if identity.cluster == Some(roster.cluster) {
        return;
    }
    if identity.cluster.is_none() {
        identity.cluster = Some(roster.cluster);
        identity.predecessors.clone_from(&roster.predecessors);
        return;
    }
    // The roster is of another cluster, so either we have founded that one in place, or we have
    // joined ours and still have the old log. Only in the first case does it have the ID that we
    // would derive.
    let earlier = (log.first..index).zip(&log.entries).next_back();
    let last = earlier.map_or(log.base, |(index, entry)| LogId { term: entry.term, index });
    let founder = identity.taken_over(roster.cluster, &roster.predecessors, last);
    if roster.replicas.contains_key(&founder.replica) {
        *identity = founder;
    }
}

/// Checks that this node may start with a data directory.
pub fn check_usable(metadata: &Metadata, config: &Config) -> Result<(), Error> {
    let Identity { node, cluster_name, directory, stale, .. } = &metadata.identity;
    if *node != config.node || *cluster_name != config.cluster {
        let text = format!(
            "{} belongs to node {node} of cluster {cluster_name:?}, not to node {} of {:?}",
            config.data_dir.display(),
            config.node,
            config.cluster
        );
        return Err(Error::new(ErrorKind::InvalidConfig, text));
    }
    match stale.get(&replica_id(*directory, config.address())) {
        Some(proof) => Err(Error::new(ErrorKind::StaleData, proof)),
        None => Ok(()),
    }
}

/// Checks that nobody has put the log or the state of another cluster into the data directory.
pub(crate) fn check_same_cluster(
    config: &Config, identity: &Identity, log: &NodeUpdate, state: Position,
) -> Result<(), Error> {
    // If the cluster was bootstrapped in place, our log may not have got that far yet.
    let is_ours =
        |cluster| identity.cluster == Some(cluster) || identity.predecessors.contains(&cluster);
    let part = if rosters_in(log).last().is_some_and(|(_, roster)| !is_ours(roster.cluster)) {
        "the file `node`"
    } else if state.is_foreign_to(log) {
        "the directory `state`"
    } else {
        return Ok(());
    };
    let text = format!(
        "the log and {part} in {} belong to different clusters. {}",
        config.data_dir.display(),
        config.replacement_advice()
    );
    Err(Error::new(ErrorKind::Corrupt, text))
}

pub(crate) fn empty_update() -> NodeUpdate {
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
pub(crate) struct MetadataKeeper {
    durable: Metadata,
    next: Metadata,
    is_dirty: bool,
    in_flight: Option<Metadata>,
}

impl MetadataKeeper {
    pub(crate) fn new(metadata: Metadata) -> MetadataKeeper {
        MetadataKeeper {
            durable: metadata.clone(),
            next: metadata,
            is_dirty: false,
            in_flight: None,
        }
    }

    /// Our identity as it is on the disk. After a `join`, this lags until the write is durable.
    pub(crate) fn identity(&self) -> &Identity {
        &self.durable.identity
    }

    /// The cluster to which this replica belongs, even if that is not durable yet.
    pub(crate) fn cluster(&self) -> Option<ClusterID> {
        self.next.identity.cluster
    }

    /// Replaces our identity with the one that we have in a cluster which we are joining.
    pub(crate) fn join(&mut self, identity: Identity) {
        debug_assert!(self.cluster().is_none() || identity.supersedes(&self.next.identity));
        self.next.identity = identity;
        self.is_dirty = true;
    }

    /// The request that this replica makes if auto-join is enabled. It says whether we were a
    /// member before, so that the leader does not add back a node that an operator removed.
    pub(crate) fn join_request(&self) -> Join {
        if self.next.has_joined { Join::Returning } else { Join::New }
    }

    pub(crate) fn set_joined(&mut self) {
        self.is_dirty |= !self.next.has_joined;
        self.next.has_joined = true;
    }

    /// The incarnations for our handshake: our latest ones, and those that `peers` have met.
    pub(crate) fn incarnations<'p>(
        &self, peers: impl Iterator<Item = &'p PeerInfo>,
    ) -> BTreeSet<Incarnation> {
        let history = self.durable.history.iter().enumerate();
        let recent = history.rev().take(RECENT);
        let recent = recent.map(|(counter, &token)| Incarnation { counter, token });
        // A peer may have met this directory at another address, and so as another replica.
        let met = peers.flat_map(|peer| peer.identity.peers.values().copied());
        recent.chain(met.filter(|met| self.is_own_start(*met))).collect()
    }

    /// Whether `incarnation` was a start of our own copy of the data directory.
    pub(crate) fn is_own_start(&self, incarnation: Incarnation) -> bool {
        self.durable.is_own_start(incarnation)
    }

    /// Whether `witness` has met another copy of our data directory at our address.
    pub(crate) fn is_stale_to(&self, witness: &PeerInfo) -> bool {
        self.durable.is_stale_to(&witness.identity)
    }

    /// Whether `peer` has shown us the incarnation of it that we last met.
    pub(crate) fn is_latest_copy(&self, peer: &PeerInfo) -> bool {
        peer.is_latest_copy_of(peer.identity.replica, &self.next.identity)
    }

    /// Records a peer's current incarnation. `own` is our own handshake.
    pub(crate) fn remember(&mut self, peer: &PeerInfo, own: &PeerInfo) {
        let peers = &mut self.next.identity.peers;
        if peers.get(&peer.identity.replica) == Some(&peer.incarnation()) {
            return;
        }
        if peers.len() >= MAX_PEERS {
            // Either we or the peer may have an outdated roster, so keep anybody who is in either.
            peers.retain(|it, _| own.members.contains_key(it) || peer.members.contains_key(it));
        }
        peers.insert(peer.identity.replica, peer.incarnation());
        self.is_dirty = true;
    }

    /// Whether we would still know a peer's current incarnation after a crash.
    pub(crate) fn has_durably_met(&self, peer: &PeerInfo) -> bool {
        self.identity().met(peer.identity.replica) == Some(peer.incarnation())
    }

    /// Persists the proof that this directory is stale, because the peer that supplied it may be
    /// down the next time we start. Returns the error that the node must stop with.
    pub(crate) fn mark_stale(&mut self, proof: &str, config: &Config, io: &mut Outbox) -> Error {
        let text = format!(
            "{} is an older copy of the data directory of node {}: {proof}. It may have forgotten \
             votes and writes, so it must not be used. {}",
            config.data_dir.display(),
            config.node,
            config.replacement_advice()
        );
        self.next.identity.stale.insert(self.next.identity.replica, text.clone());
        io.push(Action::PersistMetadata(self.next.clone()));
        Error::new(ErrorKind::StaleData, text)
    }

    pub(crate) fn persist(&mut self, io: &mut Outbox) {
        if self.in_flight.is_none() && take(&mut self.is_dirty) {
            self.in_flight = Some(self.next.clone());
            io.push(Action::PersistMetadata(self.next.clone()));
        }
    }

    pub(crate) fn persisted(&mut self) {
        if let Some(metadata) = self.in_flight.take() {
            self.durable = metadata;
        }
    }
}
