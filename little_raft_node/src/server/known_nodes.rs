//! What a node knows about the others.

use super::greetings::Problem;
use super::links::Link;
use super::starts::RivalCheck;
use super::time::Reading;
use crate::state::results::Opinion;
use crate::wire::frames::NodeHello;
use little_raft::{Index, ReplicaID};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// All nodes about which something is known.
#[derive(Default)]
pub(crate) struct KnownNodes {
    nodes: BTreeMap<ReplicaID, KnownNode>,
    /// Stands for all others.
    unknown: KnownNode,
}

/// What is known about a node. All this is forgotten at a restart.
#[derive(Default)]
pub(super) struct KnownNode {
    /// What it says about itself. Nothing until it has greeted, and belongs to the same cluster.
    pub(super) hello: Option<NodeHello>,
    pub(super) link: Option<Link>,
    /// Where it is reached, as another node says.
    pub(super) reported_address: Option<String>,
    /// When it last sent a message.
    pub(super) heard_at: Option<Instant>,
    pub(super) clock: Option<Reading>,
    /// What it says about the results of the latest calls.
    pub(super) opinion: Option<Opinion>,
    /// How much of the latest snapshot it has fetched, in bytes.
    pub(super) fetched: u64,
    /// When it last got a part of it.
    pub(super) fetched_at: Option<Instant>,
    /// The latest [`NodeHello::loaded`] that was sent to it.
    pub(super) told_loaded: Option<Index>,
    /// It has the data of another cluster, or remembers that this node had.
    pub(super) is_stranger: bool,
    /// Why this node cannot work with it.
    pub(super) problem: Option<Problem>,
    /// Why it has stopped.
    pub(super) stopped: Option<String>,
    /// Its id is used twice, perhaps.
    pub(super) rival_check: Option<RivalCheck>,
}

impl KnownNodes {
    pub(super) fn get(&self, id: ReplicaID) -> &KnownNode {
        self.nodes.get(&id).unwrap_or(&self.unknown)
    }

    pub(super) fn get_mut(&mut self, id: ReplicaID) -> &mut KnownNode {
        self.nodes.entry(id).or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ReplicaID, &KnownNode)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (ReplicaID, &mut KnownNode)> {
        self.nodes.iter_mut().map(|(id, node)| (*id, node))
    }

    /// How many nodes there are for which this holds.
    pub(super) fn count(&self, holds: impl Fn(&KnownNode) -> bool) -> usize {
        self.nodes.values().filter(|node| holds(node)).count()
    }
}

impl KnownNode {
    /// Whether its program has this method, or this version of the rules.
    pub(super) fn can(&self, ability: &str) -> bool {
        self.hello.as_ref().is_some_and(|hello| hello.abilities.contains(ability))
    }

    /// Whether it has greeted, and its program lacks this.
    pub(super) fn lacks(&self, ability: &str) -> bool {
        self.hello.is_some() && !self.can(ability)
    }

    /// Whether it has greeted, and its program has exactly these methods and versions of the rules.
    pub(super) fn has_abilities(&self, abilities: &BTreeSet<String>) -> bool {
        self.hello.as_ref().is_some_and(|hello| hello.abilities == *abilities)
    }

    /// While it loads its state: how much of it it has, from 0 to 99.
    pub(super) fn loading(&self) -> Option<u8> {
        self.hello.as_ref()?.loading
    }

    /// Where it is reached, as it says itself.
    pub(super) fn address(&self) -> Option<&String> {
        self.hello.as_ref().map(|hello| &hello.address)
    }
}
