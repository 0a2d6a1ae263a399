//! The settings of a node.

use crate::state::service::NoResult;
use crate::state::snapshots::TryLoad;
use crate::wire::tls::Tls;
use little_raft::ReplicaID;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The settings of a node.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) folder: PathBuf,
    pub(crate) cluster: String,
    pub(crate) id: ReplicaID,
    /// Where the nodes are reached, this one included.
    pub(crate) nodes: BTreeMap<ReplicaID, String>,
    /// Where this node listens, if that is not where others reach it.
    pub(crate) listen: Option<String>,
    /// The node is new in a cluster that exists already.
    pub(crate) joins: bool,
    pub(crate) tls: Option<Tls>,
    /// Clients must greet with this password, which only this process has. See
    /// [`only_own_clients`](crate::NodeBuilder::only_own_clients).
    pub(crate) client_password: Option<String>,
    /// The clock of this machine.
    pub(crate) clock: fn() -> SystemTime,
    /// Tests make the disk slow with this.
    pub(crate) before_save: fn(),
    pub(crate) heartbeat_timeout: Duration,
    pub(crate) election_timeout: (Duration, Duration),
    /// While the requests that are not done yet take more bytes than this, no more are taken in.
    pub(crate) max_backlog: usize,
    /// While the keys of calls take more bytes than this, no new ones are accepted. That of the leader counts.
    pub(crate) max_keys: usize,
    /// What the program can do.
    pub(crate) abilities: BTreeSet<String>,
    /// A second copy of the state looks for mistakes in its methods.
    pub(crate) has_second_copy: bool,
    /// Looks whether a state can be loaded.
    pub(crate) try_load: TryLoad,
    /// Looks whether the arguments of a command can be read.
    pub(crate) check: fn(method: &str, arguments: &[u8]) -> Result<(), NoResult>,
}

impl Settings {
    /// Where others reach this node.
    pub(crate) fn address(&self) -> String {
        self.nodes.get(&self.id).cloned().unwrap_or_default()
    }
}
