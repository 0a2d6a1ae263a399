//! One replica's end of a network, which its own thread uses to send and receive.

use super::packet::{BATCH_BYTES, MAX_PACKET_BYTES, Packet};
use super::remote::{Received, Remote};
use crossbeam_channel::{Receiver, bounded};
use little_raft::{Body, Cluster, Entry, Hint, LogId, Message, ReplicaID, Status, Term};
use little_raft_codec::{decode, encode};
use little_raft_sans_io::split_message;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::fmt;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Queues a packet for a replica. Returns false if it had to be dropped because the queue is full.
pub(crate) type Transport = Box<dyn FnMut(ReplicaID, Packet) -> bool + Send>;

/// The first byte of a packet with the user's own types. A handle's packets never begin with it.
const TYPED: u8 = 0xff;

/// One replica's end of a network. Dropping it disconnects the replica.
///
/// Pass it to [`Handle::start`](crate::Handle::start). It also implements [`Cluster`] for your own
/// types, which it encodes by name. To use it with a [`Replica`](little_raft::Replica) of your own,
/// pass [`notifications`](Self::notifications) as `recv_msg`.
///
/// ```
/// use little_raft_cluster::Endpoint;
/// use std::{sync::mpsc, thread};
///
/// // These channels stand in for your transport.
/// let (outgoing, _to_peers) = mpsc::sync_channel::<(usize, Vec<u8>)>(1024);
/// let (_from_peers, incoming) = mpsc::channel::<(usize, Vec<u8>)>();
///
/// let endpoint = Endpoint::new(1, |remote| {
///     thread::spawn(move || {
///         for (from, packet) in incoming {
///             remote.deliver(from, packet);
///         }
///     });
///     move |to, packet| {
///         // Raft copes with lost packets.
///         let _ = outgoing.try_send((to, packet));
///     }
/// });
/// ```
pub struct Endpoint {
    id: ReplicaID,
    remote: Remote,
    transport: Transport,
    notifications: Receiver<()>,
    /// The hints that we took from the mailbox together with this iteration's packets.
    hints: Vec<Hint>,
    /// For each peer whose queue has overflowed, the last entry that it has missed.
    missed: BTreeMap<ReplicaID, LogId>,
    /// The user's unchecked fields, with their paths from the top of a message.
    unchecked_fields: Vec<String>,
    /// A leader that sent us something that our types cannot hold, and its term.
    unreadable_leader: Option<(ReplicaID, Term)>,
}

impl Endpoint {
    /// Creates an endpoint for a transport of your own. `connect` receives the [`Remote`] to which
    /// your transport should deliver incoming packets. It returns a function that sends a packet to
    /// a replica, which must not block.
    ///
    /// Your transport may lose, repeat and reorder packets. It must not change them, or deliver
    /// them to another cluster or group.
    pub fn new<F>(id: ReplicaID, connect: impl FnOnce(Remote) -> F) -> Endpoint
    where
        F: FnMut(ReplicaID, Vec<u8>) + Send + 'static,
    {
        Endpoint::with_transport(id, format!("replica {id}"), |remote| {
            let mut send = connect(remote.clone());
            Box::new(move |to, mut packet| {
                let mut bytes = Vec::new();
                match packet.read_piece(usize::MAX, &mut bytes) {
                    Ok(()) => send(to, bytes),
                    Err(error) => remote.warn(&format!("cannot read its snapshot: {error}")),
                }
                true
            })
        })
    }

    pub(crate) fn with_transport(
        id: ReplicaID, name: String, connect: impl FnOnce(Remote) -> Transport,
    ) -> Endpoint {
        let (notify, notifications) = bounded(1);
        let remote = Remote::new(name, notify);
        Endpoint {
            id,
            transport: connect(remote.clone()),
            remote,
            notifications,
            hints: Vec::new(),
            missed: BTreeMap::new(),
            unchecked_fields: Vec::new(),
            unreadable_leader: None,
        }
    }

    /// For a replica of your own, names the fields that you have removed or converted on purpose,
    /// as in [`State::UNCHECKED_FIELDS`](crate::State::UNCHECKED_FIELDS).
    pub fn with_unchecked_fields(mut self, names: &[&str]) -> Endpoint {
        for name in names {
            self.unchecked_fields.push(format!("body.entries.transitions.{name}"));
            self.unchecked_fields.push(format!("body.snapshot.data.{name}"));
        }
        self
    }

    /// For a replica of your own, sets its shortest election timeout, which [`Remote::status`]
    /// needs to tell whether it is stuck. The default is 500 ms.
    pub fn with_election_timeout(self, shortest: Duration) -> Endpoint {
        self.remote.set_stuck_after(shortest);
        self
    }

    /// The id of the replica that this endpoint belongs to.
    pub fn id(&self) -> ReplicaID {
        self.id
    }

    /// The channel to pass as `recv_msg` to [`Replica::start`](little_raft::Replica::start).
    pub fn notifications(&self) -> Receiver<()> {
        self.notifications.clone()
    }

    /// Returns a [`Remote`] through which other threads can reach this endpoint.
    pub fn remote(&self) -> Remote {
        self.remote.clone()
    }

    /// Returns false if the packet was dropped.
    pub(crate) fn send_packet(&mut self, to: ReplicaID, packet: Packet) -> bool {
        if packet.remaining() > MAX_PACKET_BYTES {
            self.remote.warn(&format!("cannot send replica {to} a snapshot or entry over 1 GiB"));
            return false;
        }
        (self.transport)(to, packet)
    }

    /// Sends one of Raft's messages, in parts if it is long.
    ///
    /// Once a peer has missed some entries, it has to reject all that follow. They would only fill
    /// its queue, and keep out the ones that it needs. So we leave them out until the leader has
    /// seen a rejection and gone back.
    pub(crate) fn send_in_parts<T, D>(
        &mut self, mut message: Message<T, D>, size_of: impl Fn(&Entry<T>) -> usize,
        to_packet: impl Fn(Message<T, D>) -> Option<Packet>,
    ) {
        let to = message.to_id;
        let mut last = None;
        let mut has_missed = false;
        if let Body::Append { prev, entries, .. } = &mut message.body {
            let term = entries.last().map_or(prev.term, |entry| entry.term);
            last = Some(LogId { term, index: prev.index + entries.len() });
            has_missed = self.missed.remove(&to) == Some(*prev);
            if has_missed {
                entries.clear();
            }
        }
        for part in split_message(message, BATCH_BYTES, size_of) {
            if !to_packet(part).is_some_and(|packet| self.send_packet(to, packet)) {
                has_missed = true;
                break;
            }
        }
        if has_missed && let Some(last) = last {
            self.missed.insert(to, last);
        }
    }

    pub(crate) fn receive_packets(&mut self) -> Vec<Received> {
        let mail = self.remote.take_mail();
        self.hints.extend(mail.hints);
        mail.packets
    }

    pub(crate) fn take_hints(&mut self) -> Vec<Hint> {
        take(&mut self.hints)
    }

    /// Decodes a message with the user's types.
    ///
    /// If we cannot read a leader's entries but went on answering its heartbeats, it would stay in
    /// office without ever committing anything. So we ignore it for the rest of its term. If a
    /// quorum does that, it elects another leader, which replaces those entries.
    fn decode<T, D>(&mut self, Received { from, bytes }: Received) -> Option<Message<T, D>>
    where
        Message<T, D>: Serialize + DeserializeOwned,
    {
        let Ok(((TYPED, term), message)) = postcard::take_from_bytes::<(u8, Term)>(&bytes) else {
            self.remote.warn(&format!("ignores replica {from}, which runs another program"));
            return None;
        };
        let unchecked = Vec::from_iter(self.unchecked_fields.iter().map(String::as_str));
        match decode::<Message<T, D>>(message, &unchecked) {
            Ok(message) => {
                let is_leading = matches!(message.body, Body::Append { .. });
                let is_ignored = is_leading && self.unreadable_leader == Some((from, term));
                (!is_ignored).then_some(message)
            }
            Err(error) => {
                let advice = "upgrade this replica's program";
                self.remote.warn(&format!("cannot read what {from} sends ({error}): {advice}"));
                self.unreadable_leader = Some((from, term));
                None
            }
        }
    }
}

impl<T, D> Cluster<T, D> for Endpoint
where
    T: Serialize + DeserializeOwned,
    D: Serialize + DeserializeOwned,
{
    fn send_message(&mut self, _to_id: ReplicaID, message: Message<T, D>) {
        let remote = self.remote();
        let size_of = |entry: &Entry<T>| encode(entry).map_or(0, |bytes| bytes.len());
        self.send_in_parts(message, size_of, |part| match encode(&part) {
            Ok(bytes) => {
                let header = postcard::to_stdvec(&(TYPED, part.term)).ok()?;
                Some(Packet::new([header, bytes].concat()))
            }
            Err(error) => {
                remote.warn(&format!("cannot send a transition or a snapshot: {error}"));
                None
            }
        });
    }

    fn receive_messages(&mut self) -> Vec<Message<T, D>> {
        let mut messages = Vec::new();
        for packet in self.receive_packets() {
            messages.extend(self.decode(packet));
        }
        messages
    }

    fn halt(&self) -> bool {
        self.remote.should_halt()
    }

    fn register_leader(&mut self, _leader_id: Option<ReplicaID>) {}

    fn register_status(&mut self, status: Status) {
        self.remote.publish(Arc::new(status), Instant::now());
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        self.take_hints()
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.remote.publish_stop();
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("name", &self.remote.name()).finish_non_exhaustive()
    }
}
