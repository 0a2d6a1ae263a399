//! How a client tells the nodes of its cluster from other nodes that answer at the same addresses.
//!
//! Addresses outlive the nodes behind them. The machine of a member may be given to another
//! cluster, and old machines may boot after a restore. Neither can know that it is not the one that
//! the client wants, so the client has to remember what it has seen. It stays with the first
//! cluster that it reaches, and only follows that cluster through restores.
//!
//! A restored cluster cannot know whether it is meant to replace its predecessor, or is only a test
//! of a backup. So a client asks for two things that a test does not bring about. The restored
//! cluster must have taken over an address that led to one of our members, which this file checks.
//! And no node of our own cluster may have a leader, which a session checks by trying them for a
//! while.
//!
//! A client has several connections: one for the leader, one for local reads, and others for the
//! status and backups. They all share one [`KnownCluster`], so that none of them goes back to nodes
//! that another has left behind. It is also how a session hears what its scout has found out.

use crate::config::NodeID;
use crate::proto::status::Lineage;
use little_raft::Term;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What a client has learned about its cluster so far.
#[derive(Debug)]
pub struct KnownCluster {
    learned: Mutex<Learned>,
}

#[derive(Debug, Default)]
struct Learned {
    name: Option<String>,
    lineage: Lineage,
    /// The members and their addresses, as last reported.
    members: BTreeMap<NodeID, String>,
    /// The addresses that lead to our members, each with that member's own address. The two differ
    /// behind NAT or a load balancer.
    places: BTreeMap<String, String>,
    /// The latest leader that any node has named, and its term. The term is 0 if there was none.
    leader: NodeID,
    term: Term,
}

impl Learned {
    fn check_lineage(&self, found: &Lineage) -> Result<(), &'static str> {
        if self.lineage.supersedes(found) {
            Err(
                "its data is from before a restore or a `bootstrap --in-place`. If you have undone \
                 that, restart this client",
            )
        } else if self.lineage.is_unrelated_to(found) {
            Err("it belongs to another cluster with the same name. If that is intended, restart \
                 this client")
        } else {
            Ok(())
        }
    }
}

impl KnownCluster {
    pub(crate) fn new(name: Option<String>) -> KnownCluster {
        KnownCluster { learned: Mutex::new(Learned { name, ..Learned::default() }) }
    }

    fn lock(&self) -> MutexGuard<'_, Learned> {
        self.learned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The name of the cluster, once it is known.
    pub fn name(&self) -> Option<String> {
        self.lock().name.clone()
    }

    /// Checks the lineage of a node, without learning anything from it.
    ///
    /// # Errors
    /// If the client must not use that node. The error is the reason.
    pub fn check_lineage(&self, found: &Lineage) -> Result<(), &'static str> {
        self.lock().check_lineage(found)
    }

    /// Whether a node belongs to a restored cluster that has taken the place of ours. We have
    /// dialed it `at` this address, and it reports these `members`.
    ///
    /// # Errors
    /// If the client must not use that node. The error is the reason.
    pub fn is_successor(
        &self, found: &Lineage, at: &str, members: &BTreeMap<NodeID, String>,
    ) -> Result<bool, &'static str> {
        let learned = self.lock();
        learned.check_lineage(found)?;
        let is_other = found.cluster.zip(learned.lineage.cluster).is_some_and(|(a, b)| a != b);
        if !is_other || learned.places.is_empty() {
            return Ok(false);
        }
        let was_ours = |address: &str| learned.places.contains_key(address);
        if was_ours(at) || members.values().any(|address| was_ours(address)) {
            return Ok(true);
        }
        Err(
            "it was restored from a backup, but at none of this cluster's addresses, so it may be a \
             test. If it is meant to take over, restart this client",
        )
    }

    /// Records that the address `at` leads to `node`, which we have accepted.
    pub fn learn_place(&self, at: &str, node: NodeID, members: &BTreeMap<NodeID, String>) {
        let Some(own) = members.get(&node) else { return };
        let places = &mut self.lock().places;
        places.retain(|_, member| members.values().any(|address| address == member));
        places.extend(members.values().map(|address| (address.clone(), address.clone())));
        places.insert(at.into(), own.clone());
    }

    /// Lets the client follow a restore wherever that is, because it has asked for one itself.
    pub fn expect_restore(&self) {
        self.lock().places.clear();
    }

    /// Checks the cluster name and the lineage of a node, and remembers them.
    ///
    /// # Errors
    /// If the client must not use that node. The error is the reason.
    pub fn accept(&self, name: &str, found: &Lineage) -> Result<(), String> {
        let mut learned = self.lock();
        let expected = learned.name.get_or_insert_with(|| name.into());
        if expected != name {
            return Err(format!("it belongs to the cluster {name:?}, not {expected:?}"));
        }
        learned.check_lineage(found)?;
        // The terms of a restored cluster have nothing to do with those of its predecessor.
        if found.cluster.is_some() && found.cluster != learned.lineage.cluster {
            learned.term = 0;
        }
        if found.cluster.is_some() {
            learned.lineage.clone_from(found);
        }
        Ok(())
    }

    /// Records whom a node names as the leader of `term`, unless we know of a later one.
    pub(crate) fn learn_leader(&self, leader: NodeID, term: Term) {
        let mut learned = self.lock();
        if term > learned.term {
            learned.leader = leader;
            learned.term = term;
        }
    }

    /// The latest leader that any connection has heard of, if it was elected after `term`.
    pub(crate) fn leader_after(&self, term: Term) -> Option<NodeID> {
        let learned = self.lock();
        (learned.term > term).then_some(learned.leader)
    }

    /// The members that any connection has heard of, with their addresses.
    pub fn members(&self) -> BTreeMap<NodeID, String> {
        self.lock().members.clone()
    }

    /// Only a leader knows the full membership, so other nodes cannot make us forget a member.
    pub(crate) fn learn(&self, members: BTreeMap<NodeID, String>, is_from_leader: bool) {
        let known = &mut self.lock().members;
        if is_from_leader {
            known.clear();
        }
        known.extend(members);
    }
}
