//! The networks that hand out endpoints.

use super::Endpoint;
use super::addresses::{AddressBook, Contact, Contacts};
use crate::api::address::Address;
use crate::protocol::identity::Identity;
use crate::protocol::meta::GroupID;
use crate::transport::memory::ChannelNetwork;
use crate::transport::tcp::Multiplexer;
use crate::transport::tcp::transport::Transport;
use little_raft::ReplicaID;
use little_raft_system::streams::Stream;
use std::collections::BTreeSet;
use std::{fmt, io};

/// A network between processes, over TCP unless you choose another [`Transport`]. You choose the
/// IDs here, whereas a [`Host`](crate::Host) does that for you.
///
/// ```
/// use little_raft_cluster::endpoint::TcpNetwork;
/// use little_raft_cluster::storage::{ClusterID, Identity};
///
/// let identity = Identity { cluster: ClusterID::random(), replica: 1 };
/// let network = TcpNetwork::bind(identity, "127.0.0.1:0")?;
/// network.set_peer(2, "127.0.0.1:7002")?;
/// // This is the `Cluster` for your `Replica`.
/// let endpoint = network.endpoint("orders", [1, 2])?;
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// The network connects and reconnects in the background, resolves host names again on every
/// attempt, and gives its replicas [`Hint`](little_raft::Hint)s about their peers. It learns the
/// address of any replica that sends it a packet. So you only have to tell a new member where all
/// the others are. The existing members can keep their old arguments, even if the new member has
/// the address of an old member.
///
/// We close a connection with a warning if it delivers a corrupt frame, or comes from another
/// cluster.
///
/// Clones refer to the same network. The port is closed once all clones and all endpoints are
/// dropped.
#[derive(Clone)]
pub struct TcpNetwork {
    id: ReplicaID,
    multiplexer: Multiplexer,
    contacts: Contacts,
}

impl TcpNetwork {
    /// Starts listening as the given replica. `address` is the `host:port` that the others pass to
    /// [`set_peer`](Self::set_peer), and port 0 stands for a free port.
    ///
    /// # Errors
    /// If the address is malformed, is one like `0.0.0.0:7000`, or cannot be bound. Beyond loopback,
    /// this also fails without a [shared secret](Transport::with_secret) in `RAFT_SECRET`.
    pub fn bind(identity: Identity, address: &str) -> io::Result<TcpNetwork> {
        TcpNetwork::bind_with(identity, address, Transport::tcp())
    }

    /// Like [`bind`](Self::bind), but with TLS, with streams of your own, or listening at another
    /// address.
    ///
    /// # Errors
    /// The same as for [`bind`](Self::bind).
    pub fn bind_with(identity: Identity, address: &str, transport: Transport) -> io::Result<Self> {
        let address = Address::parse_own(address)?;
        let multiplexer = Multiplexer::open(&identity.cluster.to_string(), address, transport)?;
        Ok(TcpNetwork { id: identity.replica, multiplexer, contacts: Contacts::default() })
    }

    /// The address by which the others know us. If you asked for port 0, the address has the actual
    /// port.
    pub fn address(&self) -> &str {
        self.multiplexer.own_address().as_str()
    }

    /// Sets the address of a replica. We then ignore any other process that claims its ID, so call
    /// this again if the replica moves. Our own ID is skipped, so that every process can loop over
    /// the same list.
    ///
    /// # Errors
    /// If the address is malformed.
    pub fn set_peer(&self, id: ReplicaID, address: &str) -> io::Result<()> {
        let contact = Contact { address: Address::parse(address)?, is_configured: true };
        if id != self.id {
            self.contacts.lock().insert(id, contact);
        }
        Ok(())
    }

    /// Takes over a connection that a peer has dialed with a [custom](Transport::custom) transport,
    /// and returns at once.
    ///
    /// # Errors
    /// If no thread can be started for the stream. The stream is then dropped, and the peer dials
    /// again.
    pub fn accept(&self, stream: impl Stream + 'static) -> io::Result<()> {
        self.multiplexer.accept(stream)
    }

    /// Returns the endpoint for this process's replica of a group. It ignores, with a warning, any
    /// peer that was given other initial members for that group.
    ///
    /// # Errors
    /// If the group already has an endpoint, or if its name is not 1 to 64 lowercase letters,
    /// digits, hyphens and underscores.
    pub fn endpoint(
        &self, group: &str, initial_members: impl IntoIterator<Item = ReplicaID>,
    ) -> io::Result<Endpoint> {
        let initial_members = postcard::to_vec(&BTreeSet::from_iter(initial_members));
        let checksum = crc32fast::hash(&initial_members.map_err(io::Error::other)?);
        let sender = self.multiplexer.attach(group, self.id)?;
        Ok(Endpoint::new(sender, GroupID(checksum.into()), AddressBook::Tcp(self.contacts.clone())))
    }
}

impl ChannelNetwork {
    /// Connects a replica to the network, and returns its endpoint.
    ///
    /// # Panics
    /// If another endpoint with this id still exists.
    pub fn endpoint(&self, id: ReplicaID) -> Endpoint {
        Endpoint::new(self.attach(id), GroupID(1), AddressBook::Channels)
    }
}

impl fmt::Debug for TcpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TcpNetwork");
        fields.field("id", &self.id).field("address", &self.address()).finish_non_exhaustive()
    }
}
