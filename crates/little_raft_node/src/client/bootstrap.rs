//! The client's side of creating a cluster: uploads the backup, if there is one, and then asks one
//! node to be the founder.

use super::direct::ask;
use super::driver::{Cluster, Handle};
use crate::storage::snapshots::{CHUNK, describe, open};
use little_raft_logic::config::NodeID;
use little_raft_logic::error::CallError;
use little_raft_logic::proto::message::{AdminRequest, Backup, BootstrapRequest};
use little_raft_logic::session::Request;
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
}

impl Bootstrap {
    /// Describes a cluster that starts with a fresh state. Its members are the nodes in the
    /// [list](crate::NodeBuilder::member) of the node that you ask.
    pub fn new() -> Bootstrap {
        Bootstrap::default()
    }

    /// Makes these nodes the members instead. They must include the node that you ask, and the
    /// addresses must be the ones at which the nodes reach each other.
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

    /// Sends the request to the node at the first address, and blocks until it is done.
    pub(super) fn run(self, cluster: &Cluster, timeout: Duration) -> Result<(), CallError> {
        let address = cluster.addresses.first().map_or("", String::as_str);
        cluster.wait_until_up(address)?;
        let node = cluster.connect(address);
        let mut request =
            BootstrapRequest { nodes: self.nodes, ..BootstrapRequest::new(rand::random()) };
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
