//! The trait that connects a replica to your network. Besides messages, it carries hints about the
//! other replicas and requests to change the cluster.

use crate::{Message, RejectionReason, ReplicaID, Request, Status};

/// Carries messages between replicas. The `little_raft_cluster` package has ready-made
/// implementations over channels and over TCP.
///
/// All methods are called on the thread that runs [`Replica::start`](crate::Replica::start), which
/// holds the cluster's mutex and no other. They must not block, because the replica cannot send
/// heartbeats while one of them is running.
///
/// If you write your own transport between processes, there are three things to know:
///
/// * The `serde` feature makes a [`Message`] serializable.
/// * A message does not say which cluster it belongs to. If a replica of another cluster could ever
///   reach yours, such as an old one after a restore, send a cluster ID along and check it.
/// * A snapshot always travels as one message, however large it is. A transport that limits the
///   size of messages, such as UDP, has to fragment it, or a replica that needs it never catches up.
pub trait Cluster<T, D = Vec<u8>> {
    /// Sends a message to another replica. It is fine if the message gets lost, or arrives late,
    /// twice, out of order or at the wrong replica of the cluster. The one exception: a
    /// `RequestVote` or a `Vote` must not be delayed for so long that both its sender and its
    /// receiver lose their data and recover in the meantime. The leader resends a lost snapshot
    /// after 100 heartbeat timeouts, or sooner if you report [`Hint::Reconnected`].
    ///
    /// A follower that has fallen behind gets about 4,096 transitions per message. If that could be
    /// too many bytes for your transport, use `little_raft_cluster::transport::split_message`.
    ///
    /// A replica also responds to senders that are not members, so you may not have an address for
    /// `to_id`. In that case, drop the message. Don't keep the addresses in the state machine,
    /// because a replica needs them before it has applied its log.
    fn send_message(&mut self, to_id: ReplicaID, message: Message<T, D>);

    /// Returns the messages that have arrived since the last call. Called after you notify the
    /// `recv_msg` channel of [`Replica::start`](crate::Replica::start).
    fn receive_messages(&mut self) -> Vec<Message<T, D>>;

    /// Whether the replica should stop. Called before each iteration of its loop, which means at
    /// least once every two heartbeat timeouts.
    fn halt(&self) -> bool;

    /// Called when the leader changes, with `None` if there is no leader at the moment. Only the
    /// leader accepts transitions.
    ///
    /// A new leader may have applied nothing yet, so this call does not mean that its state is up
    /// to date. To read the latest state, use
    /// [`get_pending_reads`](crate::StateMachine::get_pending_reads).
    fn register_leader(&mut self, leader_id: Option<ReplicaID>);

    /// Reports this replica's status at the end of each iteration of its loop, which means at least
    /// once every two heartbeat timeouts. A replica reports each term that it campaigns in before
    /// it accepts a transition in that term.
    fn register_status(&mut self, _status: Status) {}

    /// Returns what the transport has learned about other replicas since the last call. Called
    /// after [`receive_messages`](Self::receive_messages).
    fn get_pending_hints(&mut self) -> Vec<Hint> {
        Vec::new()
    }

    /// Returns any new requests to change the cluster. Called after
    /// [`receive_messages`](Self::receive_messages).
    fn get_pending_requests(&mut self) -> Vec<Request> {
        Vec::new()
    }

    /// Reports whether a request was accepted. Called once per request, in order, before the next
    /// call to [`get_pending_requests`](Self::get_pending_requests). `Ok` only means that the
    /// change has started, so watch the [`Status`] to see whether it completes.
    fn register_request_result(&mut self, _result: Result<(), RejectionReason>) {}

    /// Reports the initial state that [`get_snapshot`](crate::StateMachine::get_snapshot) has
    /// returned, if any, before the first message is sent. You can use it to refuse connections
    /// from replicas with a different initial state, as `little_raft_cluster`'s `Endpoint` does.
    /// Otherwise, the first leader's state wins.
    fn register_initial_state(&mut self, _state: &D) {}

    /// Removes from `pending` the transitions that you could not send, and returns them. They are
    /// abandoned with [`ConflictWithLeader`](crate::TransitionAbandonedReason::ConflictWithLeader).
    /// This is called before the transitions enter the log, because an entry that cannot be sent
    /// would block all later entries.
    fn refuse_transitions(&mut self, _pending: &mut Vec<T>) -> Vec<T> {
        Vec::new()
    }

    /// Returns the bytes of the entries that you have sent or received in this iteration, in any
    /// form that your storage can read. The replica passes the bytes to
    /// [`Storage::register_encodings`](crate::Storage::register_encodings), so that an entry need
    /// not be encoded twice.
    fn get_encodings(&mut self) -> Box<dyn std::any::Any> {
        Box::new(())
    }
}

/// Something that you know about the other replicas or the disks. Hints only affect timers, so a
/// wrong hint never compromises safety. They are optional: without them, a replica relies on its
/// timeouts alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hint {
    /// Another replica's process is gone: its connection was closed, and new connections are
    /// refused. Keep repeating the hint for as long as that is the case. If a quorum of the voters
    /// gets this hint about their leader, they elect a new one without waiting for the election
    /// timeout. A minority cannot start an election this way. A leader aborts any leadership
    /// transfer to the replica that is down.
    Down(ReplicaID),
    /// There is a new connection to the replica, so earlier messages may never have arrived. If one
    /// of them was a snapshot, the leader sends it again.
    Reconnected(ReplicaID),
    /// A long message to or from the replica has just made progress. Heartbeats may be queued
    /// behind that message, so the hint stands in for them: a follower postpones its election, and
    /// a leader postpones stepping down. Unlike a heartbeat, it never confirms a read.
    Streaming(ReplicaID),
    /// From now on, these are the shortest and the longest election timeout, and the election timer
    /// starts over. Use it to allow for disks that have become slow (§5.6). It is ignored if the
    /// first is greater than the second.
    ElectionTimeout(std::time::Duration, std::time::Duration),
}
