//! The client's side of creating a cluster: uploads the backup, if there is one, and then asks one
//! node to be the founder.

use super::direct::ask;
use super::driver::{Cluster, Handle};
use crate::storage::snapshots::{CHUNK, describe, open};
use little_raft_node_logic::config::NodeID;
use little_raft_node_logic::error::CallError;
use little_raft_node_logic::proto::message::{AdminRequest, Backup, BootstrapRequest};
use little_raft_node_logic::session::Request;
use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Describes a new cluster, for [`Client::bootstrap`](super::Client::bootstrap) and
/// [`Node::bootstrap`](crate::Node::bootstrap).
///
/// ```no_run
/// use little_raft_node::{Bootstrap, Client};
///
/// let client = Client::connect(["10.0.0.1:7000"]);
/// client.bootstrap(Bootstrap::new().from_backup("monday.backup")).wait()?;
/// # Ok::<(), little_raft_node::CallError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Bootstrap {
    nodes: Option<BTreeMap<NodeID, String>>,
    backup: Option<PathBuf>,
    in_place: bool,
}

impl Bootstrap {
    /// Describes a cluster that starts with a fresh state. Its members are the nodes in the
    /// [list](crate::NodeBuilder::member) of the node that you ask.
    pub fn new() -> Bootstrap {
        Bootstrap::default()
    }

    /// Makes these nodes the members instead. They must include the node that you ask, and each
    /// address must be the one that its node has for itself.
    pub fn nodes(
        mut self, nodes: impl IntoIterator<Item = (impl Into<NodeID>, impl Into<String>)>,
    ) -> Self {
        self.nodes =
            Some(nodes.into_iter().map(|(id, address)| (id.into(), address.into())).collect());
        self
    }

    /// Starts the cluster from the state in a backup. The file only has to exist on this machine.
    /// The new cluster can have different nodes and addresses than the old one.
    #[allow(clippy::wrong_self_convention)] // It is named after `bootstrap --from`.
    pub fn from_backup(mut self, path: impl Into<PathBuf>) -> Self {
        self.backup = Some(path.into());
        self
    }

    /// Starts the cluster from the data that the nodes already have. Use this after a change of
    /// addresses, if the voters that kept theirs are too few for a quorum. The members keep their
    /// roles. One that is not listed or has lost its data stays unreachable until you replace or
    /// remove it.
    ///
    /// Like a restore, this creates a new cluster, and cannot be undone. If you have copied the
    /// data directories, the originals must not have run since, and must never run again.
    ///
    /// The call fails with `NotDone`, having changed nothing, if a listed node is down, if the
    /// nodes don't have the directories of a quorum, or if a quorum is still running at the old
    /// addresses.
    pub fn in_place(mut self) -> Self {
        self.in_place = true;
        self
    }

    /// Sends the request to the node at the first address, and blocks until it is done.
    pub(super) fn run(self, cluster: &Cluster, timeout: Duration) -> Result<(), CallError> {
        let address = cluster.addresses.first().map_or("", String::as_str);
        cluster.wait_until_up(address)?;
        let node = cluster.connect(address);
        let mut request =
            BootstrapRequest { nodes: self.nodes, ..BootstrapRequest::new(rand::random()) };
        request.in_place = self.in_place;
        if let Some(path) = &self.backup {
            let uploaded =
                upload(&node, path).map_err(|error| CallError::NotDone(error.to_string()));
            request.backup = Some(uploaded?);
        }
        ask(&node, Request::Admin(AdminRequest::Bootstrap(request)), timeout).map(drop)
    }
}

/// Uploads a backup to the node, skipping any part that it already has from an earlier attempt.
fn upload(node: &Arc<Handle>, path: &Path) -> io::Result<Backup> {
    let backup = describe(path)?.backup();
    let mut file = open(path)?;
    let mut bytes = Vec::new();
    loop {
        let request = Request::Upload { file: backup.file.clone(), bytes };
        let response = ask(node, request, Duration::MAX).map_err(super::direct::into_io)?;
        let uploaded = response.uploaded().ok_or(io::ErrorKind::InvalidData)?;
        if uploaded >= backup.file.size {
            return Ok(backup);
        }
        bytes = Vec::new();
        file.seek(SeekFrom::Start(uploaded))?;
        if (&mut file).take(CHUNK).read_to_end(&mut bytes)? == 0 {
            return Err(io::Error::other(format!("{} changed during the upload", path.display())));
        }
    }
}
