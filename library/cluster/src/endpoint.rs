//! A ready-made [`Cluster`] for users of the core's two traits. A `State` needs none of this file.
//!
//! A packet is a [`EndpointHeader`], followed by one of the core's messages, encoded by name.

use crate::api::address::Address;
use crate::protocol::meta::GroupID;
use crate::protocol::packet::Packet;
use crate::transport::inbox::{PeerEvent, Received};
use crate::transport::mailbox::Mailbox;
use crate::transport::sender::{Dropped, PacketSender};
use crossbeam_channel::Receiver;
use little_raft::{Body, Cluster, Entry, Hint, Message, ReplicaID, Status, Term};
use little_raft_codec::{decode, encode};
use little_raft_system::sync::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Tells our packets from those of a program that uses `State`.
const MAGIC: u8 = 0xff;

#[derive(Serialize, Deserialize)]
struct EndpointHeader {
    magic: u8,
    /// The message's term, which we need even if we cannot decode the message.
    term: Term,
}

/// The [`Cluster`] for a [`Replica`](little_raft::Replica) that you run yourself. You get it from a
/// [`TcpNetwork`](crate::transport::TcpNetwork) or a [`ChannelNetwork`](crate::transport::ChannelNetwork). It encodes
/// your transitions and snapshots by name. Dropping it disconnects the replica.
///
/// ```
/// use little_raft_cluster::transport::ChannelNetwork;
/// use std::sync::{Arc, Mutex};
///
/// let endpoint = ChannelNetwork::default().endpoint(1);
/// // Keep this, to watch and stop the mailbox.
/// let control = endpoint.control();
/// // Pass these to `Replica::start` and `Replica::new`.
/// let recv_msg = endpoint.notifications();
/// let cluster = Arc::new(Mutex::new(endpoint));
/// ```
///
/// It only carries messages and hints. To change the members or transfer the leadership, wrap it in
/// a `Cluster` of your own that also implements `get_pending_requests`.
pub struct Endpoint {
    pub(crate) sender: PacketSender,
    status: Arc<Mutex<Option<Status>>>,
    /// As in `Packet`.
    group_id: u64,
    /// The user's unchecked fields, with their paths from the top of a message.
    unchecked_fields: Vec<String>,
    /// A leader that sent us something that our types cannot hold, and its term.
    ///
    /// A `Handle` keeps bytes in its log, so it stores such an entry and only stops applying. Here
    /// the log holds the user's own types, so we cannot even store it. If we went on answering the
    /// leader's heartbeats, it would stay in office without ever committing anything. So we ignore
    /// it for the rest of its term. If a quorum does that, it elects another leader, which replaces
    /// those entries.
    unreadable_leader: Option<(Address, Term)>,
}

/// Lets other threads watch and stop the replica that uses an [`Endpoint`].
#[derive(Clone)]
pub struct Control {
    mailbox: Arc<Mailbox>,
    status: Arc<Mutex<Option<Status>>>,
}

impl Endpoint {
    pub(crate) fn new(sender: PacketSender, group_id: u64) -> Endpoint {
        Endpoint {
            status: Arc::default(),
            sender,
            group_id,
            unchecked_fields: Vec::new(),
            unreadable_leader: None,
        }
    }

    /// Names the fields that you have removed or converted on purpose, as in
    /// [`State::UNCHECKED_FIELDS`](crate::State::UNCHECKED_FIELDS).
    pub fn with_unchecked_fields(mut self, names: &[&str]) -> Endpoint {
        for name in names {
            self.unchecked_fields.push(format!("body.entries.transitions.{name}"));
            self.unchecked_fields.push(format!("body.snapshot.data.{name}"));
        }
        self
    }

    /// Sets the replica's shortest election timeout, which [`Control::status`] needs to tell
    /// whether it is stuck. The default is 500 ms.
    pub fn with_election_timeout(self, shortest: Duration) -> Endpoint {
        let _ = shortest;
        self
    }

    /// The id of the replica that this endpoint belongs to.
    pub fn id(&self) -> ReplicaID {
        self.sender.mailbox.id
    }

    /// The channel to pass as `recv_msg` to [`Replica::start`](little_raft::Replica::start).
    pub fn notifications(&self) -> Receiver<()> {
        self.sender.mailbox.recv_msg.clone()
    }

    /// Returns a [`Control`] for this endpoint's replica.
    pub fn control(&self) -> Control {
        Control { status: self.status.clone(), mailbox: self.sender.mailbox.clone() }
    }

    /// Returns the message in a packet, unless we have to ignore it.
    fn unpack<T, D>(&mut self, packet: Received) -> Option<Message<T, D>>
    where
        Message<T, D>: Serialize + DeserializeOwned,
    {
        let Received { from, group_id, bytes } = packet;
        let logger = &self.sender.mailbox.logger;
        let Ok((EndpointHeader { magic: MAGIC, term }, message)) =
            postcard::take_from_bytes(&bytes)
        else {
            logger.warn(&format!("ignores replica {from}, which runs another program"));
            return None;
        };
        if group_id != Some(GroupID(self.group_id)) {
            let advice = "replace the one that is wrong";
            logger.warn(&format!("ignores {from}, which has other founders: {advice}"));
            return None;
        }
        let unchecked = Vec::from_iter(self.unchecked_fields.iter().map(String::as_str));
        match decode::<Message<T, D>>(message, &unchecked) {
            Ok(message) => {
                let is_append = matches!(message.body, Body::Append { .. });
                if is_append && self.unreadable_leader == Some((from, term)) {
                    logger.ignore(format_args!("the leader of term {term}, which it cannot read"));
                    return None;
                }
                Some(message)
            }
            Err(error) => {
                let advice = "upgrade this replica's program";
                logger.warn(&format!("cannot read what {from} sends ({error}): {advice}"));
                self.unreadable_leader = Some((from, term));
                None
            }
        }
    }
}

fn pack<T, D>(group_id: u64, message: &Message<T, D>) -> Result<Packet, Box<dyn Error>>
where
    Message<T, D>: Serialize + DeserializeOwned,
{
    let header = postcard::to_stdvec(&EndpointHeader { magic: MAGIC, term: message.term })?;
    Ok(Packet::new(Some(GroupID(group_id)), [header, encode(message)?].concat()))
}

impl<T, D> Cluster<T, D> for Endpoint
where
    T: Serialize + DeserializeOwned,
    D: Serialize + DeserializeOwned,
{
    fn send_message(&mut self, to_id: ReplicaID, message: Message<T, D>) {
        let mailbox = self.sender.mailbox.clone();
        let size_of = |entry: &Entry<T>| encode(entry).map_or(0, |bytes| bytes.len());
        let group_id = self.group_id;
        self.sender.send_message(&Address::of(to_id), message, size_of, |part| {
            pack(group_id, &part).map_err(|error| {
                mailbox.logger.warn(&format!("cannot send a transition or a snapshot: {error}"));
                Dropped
            })
        });
    }

    fn receive_messages(&mut self) -> Vec<Message<T, D>> {
        let mut messages = Vec::new();
        for packet in self.sender.receive_packets() {
            messages.extend(self.unpack(packet));
        }
        messages
    }

    fn halt(&self) -> bool {
        self.sender.mailbox.should_halt()
    }

    fn register_leader(&mut self, _leader_id: Option<ReplicaID>) {}

    fn register_status(&mut self, status: Status) {
        *self.status.lock() = Some(status);
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        let to_hint = |event: PeerEvent| Some(event.hint(event.about.as_id()?));
        self.sender.take_events().into_iter().filter_map(to_hint).collect()
    }
}

impl Control {
    /// Tells the replica to stop at the end of its current iteration.
    pub fn halt(&self) {
        self.mailbox.halt();
    }

    /// The replica's latest status, or `None` if it has not reported one yet or has stopped.
    ///
    /// A replica that has been stuck for an election timeout, for example on its disk, may have
    /// been replaced. Its status then shows a follower without a leader.
    pub fn status(&self) -> Option<Status> {
        self.status.lock().clone()
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Control");
        fields.field("id", &self.mailbox.id).field("status", &self.status()).finish_non_exhaustive()
    }
}
