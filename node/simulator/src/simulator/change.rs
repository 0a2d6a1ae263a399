//! What the operator can be in the middle of: a change to the cluster, or a mistake.

use super::host::Disk;
use little_raft_node::NodeID;
use little_raft_node_logic::simulation::{AdminRequest, Config};
use std::collections::BTreeMap;
use std::time::Duration;

/// The change that the operator works on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Run `bootstrap` until the cluster exists.
    Bootstrap,
    /// Wait until this machine has stopped serving, then wipe it and add it again.
    Replace(usize),
    /// Wait until the snapshot of this machine is sound again. If the clients are idle meanwhile, no
    /// snapshot is due anyway.
    Heal { host: usize, is_idle: bool },
    /// Wait until this machine says that it is stuck, and another one leads. Then restart it.
    Unstick(usize),
    /// Get the nodes that have new addresses back into the cluster.
    Move(Move),
    /// Run `wait` until it passes. If this machine asks to be added meanwhile, add it.
    Wait(Option<usize>),
    /// Ask for this until it is done, or until `status` shows that it will finish by itself.
    Request(AdminRequest),
}

impl Change {
    /// The node that is being added, demoted or removed.
    pub(super) fn node(&self) -> Option<NodeID> {
        match self {
            Change::Request(AdminRequest::Add { node, .. } | AdminRequest::Remove { node }) => {
                Some(*node)
            }
            _ => None,
        }
    }
}

/// A move that is not complete yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Move {
    /// Until then, the operator leaves it to auto-join.
    pub(super) adds_at: Duration,
    /// The change that the move has interrupted.
    pub(super) then: Box<Change>,
}

#[derive(Debug)]
pub(super) struct Mistake {
    pub(super) kind: MistakeKind,
    /// The affected machines, with their original configs and disks.
    pub(super) originals: BTreeMap<usize, (Config, Disk)>,
    pub(super) until: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MistakeKind {
    /// The list has wrong addresses for the other nodes. A member has no need for those.
    WrongList,
    /// The list has a wrong address for the node itself, which makes it another replica.
    WrongAddress,
    // With any of the rest, the node must not start.
    WrongID,
    MissingLog,
    MissingMetadata,
    MissingStore,
    ForeignLog,
    ForeignStore,
}
