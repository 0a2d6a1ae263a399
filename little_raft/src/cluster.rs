//! The user's side of communication: messages to other replicas, what the transport knows about
//! them, and requests to change the cluster.

use crate::{Message, RejectionReason, ReplicaID, Request, Status};

/// Carries messages between replicas. The package `little_raft_cluster` has one over channels and
/// one over TCP.
///
/// All methods are called by the thread that runs [`Replica::start`](crate::Replica::start), with
/// the cluster's mutex locked and no other. They must not block: while a method runs, no heartbeat
/// can leave.
pub trait Cluster<T, D = Vec<u8>> {
    /// Sends a message to another replica. It may get lost, and it may arrive late, twice, out of
    /// order, or at another replica of the cluster. A lost snapshot is sent again after 100
    /// heartbeat timeouts, or right away if you report a [`Hint`].
    ///
    /// A follower that has fallen behind gets about 4,096 transitions in one message. If that may
    /// be too many bytes for your transport, `little_raft_protocol::split_message` cuts it up.
    ///
    /// A replica also responds to senders that are not members, so `to_id` may be unknown. Then
    /// drop the message. Keep the addresses outside the state machine: a replica needs them before
    /// it has applied its log.
    fn send_message(&mut self, to_id: ReplicaID, message: Message<T, D>);

    /// The messages that have arrived; each is returned once. Called after a notification on
    /// the channel `recv_msg` of [`Replica::start`](crate::Replica::start).
    fn receive_messages(&mut self) -> Vec<Message<T, D>>;

    /// Whether the replica should stop. Called at least once per heartbeat timeout.
    fn halt(&self) -> bool;

    /// Reports the leader when it has changed, or `None` while there is none. Only the leader
    /// accepts transitions.
    fn register_leader(&mut self, leader_id: Option<ReplicaID>);

    /// Reports the state of this replica after each iteration of its loop, which is several times
    /// per heartbeat timeout or more.
    fn register_status(&mut self, _status: Status) {}

    /// What the transport has learned about other replicas; each hint is returned once. Called
    /// after [`receive_messages`](Self::receive_messages).
    fn get_pending_hints(&mut self) -> Vec<Hint> {
        Vec::new()
    }

    /// The requests to change the cluster; each is returned once. Called after
    /// [`receive_messages`](Self::receive_messages).
    fn get_pending_requests(&mut self) -> Vec<Request> {
        Vec::new()
    }

    /// Reports whether a request was accepted: once for each, in their order, before
    /// [`get_pending_requests`](Self::get_pending_requests) is called again. `Ok` means that the
    /// change has begun. The [`Status`] shows whether it completes.
    fn register_request_result(&mut self, _result: Result<(), RejectionReason>) {}
}

/// What a transport knows about another replica. Hints only move timers, so a wrong one never
/// costs safety. Without hints, the timeouts decide alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hint {
    /// Its process is gone: the connection was closed, and a new one is refused. Repeat the hint
    /// while that is so. If a quorum of the voters gets it about their leader, they elect another
    /// one without waiting for the election timeout. At fewer voters it starts no election.
    Down(ReplicaID),
    /// There is a new connection to it, so what was sent earlier may never have arrived. If that
    /// included a snapshot, the leader sends it again.
    Reconnected(ReplicaID),
    /// More bytes of a long message have just arrived: here from that replica, or there from this
    /// one. Heartbeats may be queued behind the message, so the hint stands in for them. A follower
    /// postpones its election, and a leader postpones stepping down. It never confirms a read.
    Streaming(ReplicaID),
}
