//! Carries messages as values, so that a test's transitions and snapshots need no serde.

use crate::endpoint::{Control, Endpoint, Report};
use crate::transport::memory::ChannelNetwork;
use little_raft::{Cluster, Hint, Message, RejectionReason, ReplicaID, Request, Status};
use little_raft_system::sync::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::mem::take;
use std::sync::Arc;

/// The [`Cluster`] of each replica in a [`ReplicaCluster`](super::ReplicaCluster). You only meet it in
/// the type of a `Replica`.
pub struct Link<T, D> {
    /// The endpoint does everything but carry the messages.
    endpoint: Endpoint,
    network: ChannelNetwork,
    inboxes: Inboxes<T, D>,
    /// For each receiver, the message that an unreliable network is holding back.
    delayed: BTreeMap<ReplicaID, Option<Parcel<T, D>>>,
}

/// A message, and the report that an endpoint would send along.
type Parcel<T, D> = (Message<T, D>, Report);

/// The inboxes of the running replicas.
pub(super) type Inboxes<T, D> = Arc<Mutex<BTreeMap<ReplicaID, Inbox<T, D>>>>;

pub(super) struct Inbox<T, D> {
    messages: Vec<Parcel<T, D>>,
    owner: Control,
}

impl<T, D> Link<T, D> {
    pub(super) fn new(endpoint: Endpoint, network: ChannelNetwork, inboxes: Inboxes<T, D>) -> Self {
        let inbox = Inbox { messages: Vec::new(), owner: endpoint.control() };
        inboxes.lock().insert(endpoint.id(), inbox);
        Link { endpoint, network, inboxes, delayed: BTreeMap::new() }
    }

    fn endpoint(&mut self) -> &mut dyn Cluster<(), ()> {
        &mut self.endpoint
    }
}

impl<T: Clone, D: Clone> Cluster<T, D> for Link<T, D> {
    fn send_message(&mut self, to_id: ReplicaID, message: Message<T, D>) {
        let delayed = self.delayed.entry(to_id).or_default();
        let parcel = (message, self.endpoint.report);
        let messages = self.network.pass((self.endpoint.id(), to_id), parcel, delayed);
        if let Some(inbox) = self.inboxes.lock().get_mut(&to_id) {
            inbox.messages.extend(messages);
            inbox.owner.wake();
        }
    }

    fn receive_messages(&mut self) -> Vec<Message<T, D>> {
        // The endpoint has no messages for the core, but this is when it collects its own news.
        self.endpoint().receive_messages();
        let id = self.endpoint.id();
        let parcels = self.inboxes.lock().get_mut(&id).map(|it| take(&mut it.messages));
        let mut messages = Vec::new();
        for (message, report) in parcels.unwrap_or_default() {
            self.endpoint.on_message(&message, true, Some(report));
            messages.push(message);
        }
        messages
    }

    fn halt(&self) -> bool {
        Cluster::<(), ()>::halt(&self.endpoint)
    }

    fn register_leader(&mut self, leader_id: Option<ReplicaID>) {
        self.endpoint().register_leader(leader_id);
    }

    fn register_status(&mut self, status: Status) {
        self.endpoint().register_status(status);
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        self.endpoint().get_pending_hints()
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        self.endpoint().get_pending_requests()
    }

    fn register_request_result(&mut self, result: Result<(), RejectionReason>) {
        self.endpoint().register_request_result(result);
    }
}

impl<T, D> Drop for Link<T, D> {
    fn drop(&mut self) {
        self.inboxes.lock().remove(&self.endpoint.id());
    }
}

impl<T, D> fmt::Debug for Link<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("id", &self.endpoint.id()).finish_non_exhaustive()
    }
}
