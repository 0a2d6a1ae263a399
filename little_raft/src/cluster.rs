//! The user's side of communication: messages to other replicas, and requests to change the
//! cluster.

use crate::{message::*, raft::Status};

/// Carries messages between replicas.
///
/// All methods are called by the thread that runs [`Replica::start`](crate::Replica::start), with
/// the cluster's mutex locked and no other. They must not block: while a method runs, no heartbeat
/// can leave.
pub trait Cluster<T, D = Vec<u8>> {
    /// Sends a message to another replica. It may get lost, and it may arrive late, twice or out of
    /// order. A lost snapshot is sent again after 100 heartbeat timeouts.
    ///
    /// A replica also answers senders that are not members, so `to_id` may be unknown. Then drop the message.
    ///
    /// A message must not reach another replica than `to_id`, not even if that one has taken over the address.
    /// Keep the addresses outside the state machine: a replica needs them before it has applied its log.
    fn send_message(&mut self, to_id: ReplicaID, message: Message<T, D>);

    /// The messages that have arrived; each is returned once. Called after a notification on
    /// the channel `recv_msg` of [`Replica::start`](crate::Replica::start).
    fn receive_messages(&mut self) -> Vec<Message<T, D>>;

    /// Whether the replica should stop. Called at least once per heartbeat timeout.
    fn halt(&self) -> bool;

    /// Reports the leader when it has changed, or `None` while there is none. Only the leader
    /// accepts transitions.
    fn register_leader(&mut self, leader_id: Option<ReplicaID>);

    /// Reports the state of this replica, several times per heartbeat timeout.
    fn register_status(&mut self, _status: Status) {}

    /// The requests to change the cluster; each is returned once. Called together with
    /// [`receive_messages`](Self::receive_messages).
    fn get_pending_requests(&mut self) -> Vec<Request> {
        Vec::new()
    }
}
