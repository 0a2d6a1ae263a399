//! How a client tells the nodes of its cluster from other nodes that answer at the same addresses.
//!
//! Addresses outlive the nodes behind them. The machine of a member may be given to another cluster,
//! and old machines may boot after a move or a restore. Neither can know that it is not the one that
//! the client wants, so the client has to remember what it has seen. It has several connections (one
//! for the leader, one for local reads, and others for the status and backups), and they all share
//! one [`KnownCluster`], so that none of them goes back to nodes that another has left behind.

use crate::config::NodeID;
use crate::proto::status::Lineage;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What a client has learned about its cluster so far.
#[derive(Debug)]
pub struct KnownCluster {
    /// The addresses that the user gave us.
    pub(crate) given: Vec<String>,
    learned: Mutex<Learned>,
}

#[derive(Debug, Default)]
struct Learned {
    name: Option<String>,
    /// The newest lineage of each cluster that we have accepted. There is only one, unless the
    /// cluster has been restored or founded again.
    lineages: Vec<Lineage>,
    /// The members and their addresses, as last reported by a leader.
    members: BTreeMap<NodeID, String>,
}

impl KnownCluster {
    pub(crate) fn new(given: Vec<String>, name: Option<String>) -> KnownCluster {
        KnownCluster { given, learned: Mutex::new(Learned { name, ..Learned::default() }) }
    }

    fn lock(&self) -> MutexGuard<'_, Learned> {
        self.learned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The name of the cluster, once it is known.
    pub fn name(&self) -> Option<String> {
        self.lock().name.clone()
    }

    /// Fails if the cluster has another name. If the user did not give one, the first node decides.
    pub(crate) fn check_name(&self, found: &str) -> Result<(), String> {
        match self.lock().name.get_or_insert_with(|| found.into()) {
            name if name == found => Ok(()),
            name => Err(format!("it belongs to the cluster {found:?}, not {name:?}")),
        }
    }

    /// Checks the lineage of the node at `address`.
    ///
    /// # Errors
    /// If the client must not use that node. The error is the reason.
    pub fn check_lineage(&self, address: &str, found: &Lineage) -> Result<(), &'static str> {
        let known = &self.lock().lineages;
        if known.iter().any(|lineage| lineage.supersedes(found)) {
            return Err("its data is from before a restore or a move");
        }
        // We only accept a new cluster at an address that the user gave us, where an operator has
        // probably recreated ours. In case that guess is wrong, we keep accepting the earlier ones.
        let is_new = !known.is_empty() && known.iter().all(|it| it.is_unrelated_to(found));
        if is_new && !self.given.iter().any(|given| given == address) {
            return Err("it belongs to another cluster with the same name");
        }
        Ok(())
    }

    /// Records the name and the lineage of a node that we have accepted.
    pub(crate) fn record(&self, name: &str, found: &Lineage) {
        let mut learned = self.lock();
        learned.name.get_or_insert_with(|| name.into());
        if let Some(known) = learned.lineages.iter_mut().find(|it| it.cluster == found.cluster) {
            // A new member learns its cluster's ID before it gets the roster, so it may know less
            // than we do. We must not forget a restore or a move because of that.
            known.moves = known.moves.max(found.moves);
            if found.predecessors.len() > known.predecessors.len() {
                known.predecessors.clone_from(&found.predecessors);
            }
        } else if found.cluster.is_some() {
            learned.lineages.push(found.clone());
        }
    }

    pub(crate) fn members(&self) -> BTreeMap<NodeID, String> {
        self.lock().members.clone()
    }

    pub(crate) fn set_members(&self, members: BTreeMap<NodeID, String>) {
        self.lock().members = members;
    }
}
