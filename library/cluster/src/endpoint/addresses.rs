//! The core sends messages to IDs, and the transport sends bytes to addresses.

use crate::api::address::Address;
use little_raft::ReplicaID;
use little_raft_system::sync::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Which replica is at which address.
#[derive(Clone)]
pub(super) enum AddressBook {
    /// A replica's ID is its address.
    Channels,
    Tcp(Contacts),
}

/// The peers' addresses, which all endpoints of a [`TcpNetwork`] share.
pub(super) type Contacts = Arc<Mutex<BTreeMap<ReplicaID, Contact>>>;

pub(super) struct Contact {
    pub(super) address: Address,
    /// Whether the user has set the address. Otherwise we have learned it from a packet.
    pub(super) is_configured: bool,
}

impl AddressBook {
    pub(super) fn address_of(&self, id: ReplicaID) -> Option<Address> {
        let AddressBook::Tcp(contacts) = self else { return Some(Address::of(id)) };
        Some(contacts.lock().get(&id)?.address.clone())
    }

    /// An address can have several IDs, because a new replica may take over the machine of an old
    /// one.
    pub(super) fn ids_at(&self, address: &Address) -> Vec<ReplicaID> {
        let AddressBook::Tcp(contacts) = self else { return Vec::from_iter(address.as_id()) };
        contacts.lock().iter().filter(|(_, it)| it.address == *address).map(|(id, _)| *id).collect()
    }

    pub(super) fn configured(&self) -> Vec<ReplicaID> {
        let AddressBook::Tcp(contacts) = self else { return Vec::new() };
        let contacts = contacts.lock();
        let configured = contacts.iter().filter(|(_, contact)| contact.is_configured);
        configured.map(|(id, _)| *id).collect()
    }

    /// Notes where a packet from replica `id` came from. Without this, a process that is restarted
    /// with its old arguments could not answer a leader that was added since.
    ///
    /// If the user has configured a different address for `id`, fails with the configured address.
    /// If two processes passed for one replica, one of them could acknowledge an entry, and the
    /// other vote for a candidate that lacks it.
    pub(super) fn learn(&self, id: ReplicaID, address: &Address) -> Result<(), Address> {
        let AddressBook::Tcp(contacts) = self else { return Ok(()) };
        let mut contacts = contacts.lock();
        match contacts.get(&id) {
            Some(known) if known.address == *address => return Ok(()),
            Some(known) if known.is_configured => return Err(known.address.clone()),
            _ => {}
        }
        // We learn one ID per address, so that a faulty peer cannot fill our memory with IDs.
        contacts.retain(|_, contact| contact.is_configured || contact.address != *address);
        contacts.insert(id, Contact { address: address.clone(), is_configured: false });
        Ok(())
    }
}
