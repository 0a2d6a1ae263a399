//! Runs a process's replicas on one port and in one data directory.

use crate::config::Config;
use crate::disk::directory::Directory;
use crate::disk::snapshots::SnapshotFiles;
use crate::disk::storage::GroupStorage;
use crate::handle::Handle;
use crate::net::tcp::TcpNetwork;
use crate::net::tcp::peers::Addresses;
use crate::net::tcp::transport::Transport;
use crate::replica::start::Resources;
use crate::state::State;
use little_raft::ReplicaID;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

/// A process's data directory and port, on which it can start any number of groups.
///
/// A program that has outgrown one leader splits its data among several groups. The process has the
/// same replica ID in all of them. Each group takes one thread, and one that is slow or has stopped
/// does not hold up the others.
///
/// ```
/// use little_raft_cluster::{ClusterID, Config, Host, create};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value += amount; self.value }
/// # }
/// # let parent = tempfile::tempdir()?;
/// # let dir = parent.path().join("data");
/// # create(&dir, ClusterID::random(), 1)?;
///
/// let host = Host::open(&dir, [(1, "127.0.0.1:0")])?;
/// let apples = host.start("apples", Config::new([1]), Sum::default())?;
/// let pears = host.start("pears", Config::new([1]), Sum::default())?;
/// assert_eq!(apples.submit(3).wait()?, 3);
/// assert_eq!(pears.submit(4).wait()?, 4);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// The port and the directory are released once the host is dropped and all its groups have
/// stopped.
#[derive(Debug)]
pub struct Host {
    network: TcpNetwork,
    directory: Arc<Directory>,
}

impl Host {
    /// Opens a data directory and starts listening. You must have [created](crate::create) `dir`
    /// beforehand, and it determines which replica this is.
    ///
    /// `addresses` maps IDs to `host:port`. It must include this replica, which listens at its own
    /// address, and at the first start it should include the other members. The process learns the
    /// addresses of later members by itself, and stores them.
    ///
    /// # Errors
    /// If the directory was never created or is in use, if this replica is missing from
    /// `addresses`, or if its address cannot be bound.
    pub fn open(
        dir: impl AsRef<Path>, addresses: impl IntoIterator<Item = (ReplicaID, impl Into<String>)>,
    ) -> io::Result<Host> {
        Host::open_with(dir, addresses, Transport::tcp())
    }

    /// Like [`open`](Self::open), but with TLS or with streams of your own.
    ///
    /// # Errors
    /// The same as for [`open`](Self::open).
    pub fn open_with(
        dir: impl AsRef<Path>, addresses: impl IntoIterator<Item = (ReplicaID, impl Into<String>)>,
        transport: Transport,
    ) -> io::Result<Host> {
        let dir = dir.as_ref();
        let addresses = collect(addresses);
        let directory = Arc::new(Directory::open(dir)?);
        let identity = directory.identity();
        let Some(own_address) = addresses.get(&identity.replica) else {
            let dir = dir.display();
            let text =
                format!("{dir} belongs to {identity}, which is not in the list of addresses");
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        };
        // The network's threads may linger for a moment, and must not keep the directory locked.
        let weak = Arc::downgrade(&directory);
        let store = Box::new(move |learned| {
            let Some(directory) = weak.upgrade() else { return };
            if let Err(error) = directory.store_addresses(learned) {
                log::warn!(
                    "replica {} cannot store its peers' addresses: {error}",
                    identity.replica
                );
            }
        });
        let learned = directory.addresses();
        let network = TcpNetwork::start(identity, own_address, transport, learned, store)?;
        for (id, address) in addresses {
            network.set_peer(id, address);
        }
        Ok(Host { network, directory })
    }

    /// Starts this process's replica of a group, and returns once it has loaded its log. A name has
    /// 1 to 64 lowercase letters, digits, hyphens and underscores.
    ///
    /// `initial_state` is what a new group starts with, for example the content of a backup. It
    /// only matters at a founder's very first start. Give every founder the same one, of the same
    /// type. The group elects no leader until a majority of them agree, and any others then take
    /// that majority's state, with a warning.
    ///
    /// # Errors
    /// If the group is running already, if its founders differ from those of its first start, if
    /// its files are lost or corrupt, if `initial_state` cannot be serialized and read back, or if
    /// the timeouts do not satisfy 0 < heartbeat < shortest ≤ longest election timeout.
    pub fn start<S: State>(
        &self, group: &str, config: Config, initial_state: S,
    ) -> io::Result<Handle<S>> {
        // This also checks the name, before we use it in a path.
        let messenger = self.network.attach(group, &config.founders)?;
        let files = SnapshotFiles { dir: self.directory.open_group(group, &config.founders)? };
        let storage =
            GroupStorage::open(self.directory.clone(), files.clone(), config.snapshot_bytes)?;
        let resources = Resources { messenger, storage: Box::new(storage), files: Some(files) };
        Handle::new(config, resources, initial_state)
    }

    /// The network, for example to tell it where a peer has moved, or to give it a stream.
    pub fn network(&self) -> &TcpNetwork {
        &self.network
    }
}

impl<S: State> Handle<S> {
    /// Starts the replica of a program that has only one group, with its log on disk and TCP to its
    /// peers. This is short for [`Host::open`], followed by [`Host::start`] with the name `main`.
    ///
    /// # Errors
    /// If one of those two fails.
    pub fn open(
        config: Config, dir: impl AsRef<Path>,
        addresses: impl IntoIterator<Item = (ReplicaID, impl Into<String>)>, initial_state: S,
    ) -> io::Result<Handle<S>> {
        Host::open(dir, addresses)?.start("main", config, initial_state)
    }
}

fn collect(addresses: impl IntoIterator<Item = (ReplicaID, impl Into<String>)>) -> Addresses {
    addresses.into_iter().map(|(id, address)| (id, address.into())).collect()
}
