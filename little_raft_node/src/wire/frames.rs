//! What travels between nodes and clients: frames, each with its length in front.
//!
//! ```text
//! length: u32 | kind: u8 | tag: u64 | body
//! ```
//!
//! A reply has the tag of its request. The length counts what follows it.

use crate::wire::encoding::encode;
use bytes::Bytes;
use little_raft::{Index, ReplicaID};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// The protocol version. It is the first value of a handshake in every version, and peers whose
/// versions differ refuse each other.
pub(crate) const VERSION: u16 = 2;

/// No frame is longer. A greater length is damage, or an attack.
pub(crate) const MAX_FRAME: usize = 256 << 20;

/// The arguments of a call have at most so many bytes. While a larger call travels, heartbeats and the calls of others
/// would have to wait.
pub(crate) const MAX_ARGUMENTS: usize = 4 << 20;

/// The length, the kind and the tag.
pub(crate) const HEADER: usize = 4 + 1 + 8;

/// The kind of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The first frame in each direction: a [`Hello`].
    Hello = 1,
    /// A message from one replica to another. The tag is a random number that names this start of the sender.
    Raft = 2,
    /// A call that changes the state, or opens a session: an [`Item`](crate::state::transition::Item) for the
    /// log, and the number of the client's call that must be done first, if there is one.
    Command = 3,
    /// A request to change the cluster: an [`AdminRequest`].
    Admin = 5,
    /// A request for a part of a snapshot: a [`Fetch`](crate::state::snapshots::Fetch).
    Fetch = 6,
    /// The answer to a request: a byte that says how it ended, see [`Ending`], and what it says.
    Reply = 7,
    /// Asks how the node and its cluster are. The answer is a [`NodeStatus`](crate::NodeStatus).
    Status = 8,
    /// Asks for a backup. The answer is the name of a file to [`Fetch`](crate::state::snapshots::Fetch), and its
    /// size.
    Backup = 9,
    /// A request that reads the state: a [`Query`].
    Query = 10,
    /// What the latest calls have returned on a node: an [`Opinion`](crate::state::results::Opinion) for the leader.
    Opinion = 11,
    /// A node stops because of a problem, which follows as text.
    Farewell = 12,
    /// What time it is, before a message of the protocol: a [`Times`].
    Time = 13,
    /// A node has a copy of the data of another one, and must stop. The tag is the random part of its start,
    /// and the reason follows as text.
    Refusal = 14,
    /// A follower has written this snapshot. Only a leader with the same abilities gets this.
    Offer = 17,
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was done. The result follows.
    Done = 1,
    /// It is not known whether it was done. Ask again with the same number: it is done only once.
    Retry = 2,
    /// It was not done and will not be. The reason follows, as text.
    Refused = 3,
    /// It belongs to a session that the cluster has forgotten.
    Expired = 4,
    /// It has not ended yet. The text says what it waits for.
    Underway = 5,
    /// The method waits for a change of the state. Ask again if you still want to know.
    MethodWaits = 6,
    /// The method has panicked. It may have changed something before.
    Panicked = 7,
    /// It was not done, and the same request can never succeed. The reason follows, as text.
    Invalid = 8,
    /// The node has given up a change of the cluster that may still complete. The reason follows,
    /// as text.
    Unknown = 9,
}

/// A greeting: the first frame in each direction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) version: u16,
    /// A node sends the name of its cluster here, and a client its password, if it has one.
    pub(crate) cluster: String,
    /// If this is false, the receiver greets back.
    pub(crate) wants_no_answer: bool,
    /// The sender, if it is a node.
    pub(crate) node: Option<NodeHello>,
}

/// What a node says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeHello {
    pub(crate) id: ReplicaID,
    /// Where others reach it.
    pub(crate) address: String,
    /// How its cluster began, unless it waits to join one.
    pub(crate) beginning: Option<Beginning>,
    /// A random number that its disk was given at the first start.
    pub(crate) disk: u64,
    /// The disk that the receiver had earlier, if it is a node that this one remembers.
    pub(crate) your_disk: Option<u64>,
    /// What its program can do: its methods, and the versions of its rules.
    pub(crate) abilities: BTreeSet<String>,
    /// The addresses of the cluster's nodes.
    pub(crate) nodes: BTreeMap<ReplicaID, String>,
    /// The leader, as far as it knows.
    pub(crate) leader: Option<ReplicaID>,
    /// The place in the log up to which its state has everything.
    pub(crate) loaded: Index,
    /// Which of its starts this is.
    pub(crate) start: Start,
    /// The latest start of the receiver with which it has worked.
    pub(crate) your_start: Option<Start>,
    /// While it loads its state: how much of it it has, from 0 to 99.
    pub(crate) loading: Option<u8>,
    /// A random number that is never saved. Two copies of a folder may have the same start, but not this.
    pub(crate) process: u64,
}

/// How a cluster began. Nodes whose clusters began differently do not talk to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Beginning {
    /// The first nodes.
    pub(crate) nodes: BTreeSet<ReplicaID>,
    /// The number of the backup that they have restored.
    pub(crate) backup: Option<u64>,
}

impl fmt::Display for Beginning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.nodes.iter().map(ToString::to_string).collect();
        let plural = if nodes.len() == 1 { "" } else { "s" };
        write!(f, "node{plural} {}", nodes.join(", "))?;
        match self.backup {
            Some(backup) => write!(f, " from backup {backup:016x}"),
            None => Ok(()),
        }
    }
}

/// One start of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    /// Grows with each start.
    pub(crate) number: u64,
    /// Tells two nodes apart that were started with copies of the same data.
    pub(crate) random: u64,
}

/// What a node says about the time, in microseconds since 1970.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Times {
    /// The clock of its machine.
    pub(crate) clock: u64,
    /// The latest time of the cluster that it knows.
    pub(crate) latest: u64,
}

/// A change of the cluster that a client waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdminRequest {
    pub(crate) command: AdminCommand,
    /// After this time the client does not wait any more, so the change must not happen later.
    pub(crate) timeout: Duration,
}

/// What must be true at the end of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminCommand {
    /// This node is a member that is reached at this address, and votes or not.
    Add { id: ReplicaID, address: String, votes: bool },
    /// This node is no member.
    Remove { id: ReplicaID },
    /// This node leads.
    Transfer { to: ReplicaID },
}

/// A call of a method that reads the state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Query<'a> {
    pub(crate) method: &'a str,
    #[serde(with = "serde_bytes")]
    pub(crate) arguments: &'a [u8],
}

/// A frame, as it lies in a buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: Kind,
    pub(crate) tag: u64,
    pub(crate) body: &'a [u8],
}

/// Something that is no frame. The text says what was received.
#[derive(Debug)]
pub(crate) struct Malformed(pub(crate) String);

impl Kind {
    fn of(byte: u8) -> Option<Kind> {
        use Kind::*;
        let kinds = [
            Hello, Raft, Command, Admin, Fetch, Reply, Status, Backup, Query, Opinion, Farewell,
            Time, Refusal, Offer,
        ];
        kinds.into_iter().find(|kind| *kind as u8 == byte)
    }
}

impl Hello {
    /// Reads a handshake. The version comes first, because it decides what the rest means.
    pub(crate) fn read(body: &[u8]) -> Result<Hello, Malformed> {
        let frame = Frame { kind: Kind::Hello, tag: 0, body };
        let version: u16 = frame.decode()?;
        if version != VERSION {
            return Err(Malformed(format!(
                "a handshake of protocol version {version}, but this program speaks version \
                 {VERSION}: use the same version of little_raft_node everywhere"
            )));
        }
        frame.decode()
    }
}

impl Ending {
    /// How a request ended, and what the reply says.
    pub fn read(body: &[u8]) -> Option<(Ending, &[u8])> {
        use Ending::*;
        let (byte, rest) = body.split_first()?;
        let endings =
            [Done, Retry, Refused, Panicked, Expired, Underway, MethodWaits, Invalid, Unknown];
        let ending = endings.into_iter().find(|ending| *ending as u8 == *byte)?;
        Some((ending, rest))
    }
}

impl<'a> Frame<'a> {
    /// The first frame in a buffer, and how many bytes it takes. Nothing if it is not complete yet.
    pub(crate) fn read(buffer: &'a [u8]) -> Result<Option<(Frame<'a>, usize)>, Malformed> {
        let Some(length) = buffer.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if !(HEADER - 4..=MAX_FRAME).contains(&length) {
            let is_http = [&b"GET "[..], b"POST", b"HEAD", b"PUT "]
                .iter()
                .any(|method| buffer.starts_with(method));
            let what = if is_http {
                "an HTTP request".into()
            } else {
                format!("a frame of {length} bytes")
            };
            return Err(Malformed(what));
        }
        let Some(frame) = buffer.get(4..4 + length) else { return Ok(None) };
        let Some(kind) = Kind::of(frame[0]) else {
            return Err(Malformed(format!("a frame of the unknown kind {}", frame[0])));
        };
        let mut tag = [0; 8];
        tag.copy_from_slice(&frame[1..9]);
        let frame = Frame { kind, tag: u64::from_le_bytes(tag), body: &frame[9..] };
        Ok(Some((frame, 4 + length)))
    }

    /// The tag of the first frame in a buffer, and the length of its body, which need not have arrived.
    pub(crate) fn announced(buffer: &[u8]) -> Option<(u64, usize)> {
        let header = buffer.get(..HEADER)?;
        let length = u32::from_le_bytes(*header.first_chunk()?) as usize;
        Some((u64::from_le_bytes(*header.last_chunk()?), length.checked_sub(HEADER - 4)?))
    }

    /// What the frame holds.
    pub(crate) fn decode<V: Deserialize<'a>>(&self) -> Result<V, Malformed> {
        postcard::from_bytes(self.body)
            .map_err(|error| Malformed(format!("a {:?} that cannot be read: {error}", self.kind)))
    }
}

/// Whether arguments of this length may travel.
pub(crate) fn check_length(length: usize) -> Result<(), String> {
    if length <= MAX_ARGUMENTS {
        return Ok(());
    }
    let megabytes = length.div_ceil(1 << 20);
    let most = MAX_ARGUMENTS >> 20;
    Err(format!("the arguments have {megabytes} MB, and {most} MB are allowed: use several calls"))
}

/// Whether a connection begins with TLS instead of a greeting. No greeting is so long that its length looks
/// like this.
pub(crate) fn is_tls(input: &[u8]) -> bool {
    matches!(input, [21 | 22, 3, 1..=4, ..])
}

/// Appends a frame whose body is written by a function.
pub(crate) fn write_frame(to: &mut Vec<u8>, kind: Kind, tag: u64, body: impl FnOnce(&mut Vec<u8>)) {
    let start = to.len();
    to.extend([0; 4]);
    to.push(kind as u8);
    to.extend(tag.to_le_bytes());
    body(to);
    let length = (to.len() - start - 4) as u32;
    to[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Writes the greeting of a client. A node always answers it, so it also shows whether the node is still
/// there. The password is empty, unless the node accepts only its own clients.
pub(crate) fn write_client_hello(to: &mut Vec<u8>, password: &str) {
    let cluster = password.to_string();
    let hello = Hello { version: VERSION, cluster, wants_no_answer: false, node: None };
    write_value(to, Kind::Hello, 0, &hello);
}

/// Appends a frame that holds a value.
pub(crate) fn write_value(to: &mut Vec<u8>, kind: Kind, tag: u64, value: &impl Serialize) {
    write_frame(to, kind, tag, |to| encode(value, to));
}

/// Appends a reply.
pub(crate) fn write_reply(to: &mut Vec<u8>, tag: u64, ending: Ending, text: &[u8]) {
    write_frame(to, Kind::Reply, tag, |to| {
        to.push(ending as u8);
        to.extend(text);
    });
}

/// The reply, without its tag, to something that was not done.
pub(crate) fn refused(reason: &str) -> Bytes {
    [&[Ending::Refused as u8], reason.as_bytes()].concat().into()
}

/// The same for a request that can never succeed.
pub(crate) fn invalid_request(reason: &str) -> Bytes {
    [&[Ending::Invalid as u8], reason.as_bytes()].concat().into()
}
