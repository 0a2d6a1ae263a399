//! The packets that endpoints send to each other.

use super::reports::Report;
use crate::api::config::DEFAULT_MAX_COMMAND_BYTES;
use crate::protocol::convert::convert_message;
use crate::protocol::encodings::Encodings;
use crate::protocol::message::{PeerMessage, TOO_OLD};
use crate::protocol::meta::GroupID;
use crate::protocol::packet::{MAX_PACKET_BYTES, Packet, encode_sized};
use bytes::Bytes;
use little_raft::{Body, Entry, Index, Message, ReplicaID};
use little_raft_codec::{Blocks, CodecError, decode, decode_and_compare, digest_of_state};
use little_raft_codec::{encode_command, encode_compact, encode_large};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::time::Duration;

/// Tells our packets from those of a program that uses `State`.
const MAGIC: u8 = 0xff;
/// This byte follows the envelope of an `Append` if the leader accepts [`Content::Call`]s.
pub(super) const TAKES_CALLS: u8 = 1;

pub(super) type EncodedMessage = Message<Encoded<Bytes>, ()>;

/// A packet, in postcard. `B` holds the bytes of transitions. The data of a snapshot follows the
/// envelope, so that we never have to copy it.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope<B> {
    magic: u8,
    pub(super) from_id: ReplicaID,
    pub(super) to_id: ReplicaID,
    /// How long the sender's writes take.
    pub(super) write_time: Duration,
    pub(super) content: Content<B>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Content<B> {
    /// Tells the receiver which replica is at the sender's address. An [`Introduction`] follows the
    /// envelope.
    Introduction,
    /// The three steps by which a replica learns of its [removal](super::removal). `commit` is the
    /// sender's commit index.
    RemovalNotice,
    RemovalQuestion,
    RemovalConfirmation {
        commit: Index,
    },
    Raft(Message<Encoded<B>, ()>),
    /// A message between two [`Callers`](super::Callers).
    Call(PeerMessage),
}

/// What follows the envelope of a `Content::Introduction`. We put this data after the envelope
/// because release 0.4 ignores such bytes, whereas it would warn of a new variant of [`Content`].
#[derive(Serialize, Deserialize)]
pub(super) struct Introduction {
    pub(super) report: Report,
    pub(super) change: Option<DelegatedChange>,
}

/// A change of the members that takes the sender's vote away. The sender was the leader, and has
/// handed over so that the receiver can make the change.
#[derive(Serialize, Deserialize)]
pub(super) struct DelegatedChange {
    /// The sender's commit index. The sender derived the change from the members at that index.
    pub(super) commit: Index,
    pub(super) voters: BTreeSet<ReplicaID>,
    pub(super) learners: BTreeSet<ReplicaID>,
}

/// Decodes what follows an envelope. Returns `None` if the sender has left it out.
pub(super) fn read_trailer<V: DeserializeOwned>(rest: &[u8]) -> Option<V> {
    postcard::take_from_bytes(rest).ok().map(|(trailer, _)| trailer)
}

/// The encoded form of an entry's transitions, which is a `One` per transition.
#[derive(Serialize, Deserialize)]
pub(super) enum Encoded<B> {
    /// The whole list. Only release 0.3 sends this, and we refuse it.
    All(B),
    One(B),
}

/// An envelope with any content, which the fuzzer makes up through serde.
#[cfg(feature = "testing")]
#[derive(Deserialize)]
#[serde(transparent)]
#[allow(missing_debug_implementations)]
pub struct AnyEnvelope(Envelope<Bytes>);

#[cfg(feature = "testing")]
impl AnyEnvelope {
    /// Returns the packet, which ends with `rest`.
    pub(super) fn into_packet(self, group_id: GroupID, rest: &[u8]) -> io::Result<Packet> {
        let AnyEnvelope(envelope) = self;
        let envelope = Envelope { magic: MAGIC, ..envelope };
        Ok(Packet::new(Some(group_id), [&encode_sized(&envelope)?, rest].concat()))
    }
}

impl Envelope<Bytes> {
    pub(super) fn new(
        from_id: ReplicaID, to_id: ReplicaID, write_time: Duration, content: Content<Bytes>,
    ) -> Self {
        Envelope { magic: MAGIC, from_id, to_id, write_time, content }
    }

    pub(super) fn to_packet(
        &self, group_id: GroupID, trailer: impl Serialize,
    ) -> io::Result<Packet> {
        Ok(Packet::new(Some(group_id), encode_sized(&(self, trailer))?))
    }
}

impl<'a> Envelope<&'a [u8]> {
    /// Returns the envelope and what follows it, or `None` if no endpoint has sent these bytes.
    pub(super) fn read(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (envelope, rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
        let has_other_sender =
            matches!(&envelope.content, Content::Raft(it) if it.from_id != envelope.from_id);
        (envelope.magic == MAGIC && !has_other_sender).then_some((envelope, rest))
    }
}

/// Encodes the user's types in a message. The data of its snapshot comes separately.
pub(super) fn encode<T, D>(
    message: Message<T, D>, unchecked: &[String], encodings: &mut Encodings,
) -> Result<(EncodedMessage, Option<Blocks>), Box<dyn Error>>
where
    T: Serialize + DeserializeOwned + 'static,
    D: Serialize + DeserializeOwned,
{
    let encode_transitions = |index, entry: &Entry<T>| {
        let bytes = encodings.take(index, entry)?;
        let parts = bytes.iter().cloned().map(Encoded::One).collect();
        encodings.insert(index, entry, bytes);
        Ok(parts)
    };
    let mut snapshot = None;
    let message = convert_message(message, encode_transitions, |data| {
        snapshot =
            Some(encode_large(&data, &Vec::from_iter(unchecked.iter().map(String::as_str)))?);
        Ok(())
    })?;
    Ok((message, snapshot))
}

pub(super) fn encoded_size(entry: &Entry<Encoded<Bytes>>) -> usize {
    entry.transitions.iter().map(|(Encoded::All(bytes) | Encoded::One(bytes))| bytes.len()).sum()
}

pub(super) fn pack(
    group_id: GroupID, write_time: Duration, message: EncodedMessage, snapshot: Option<Blocks>,
    takes_calls: bool, report: Report,
) -> Result<Packet, Box<dyn Error>> {
    let Message { from_id, to_id, .. } = message;
    let is_offer = takes_calls && matches!(message.body, Body::Append { .. });
    let is_response = matches!(message.body, Body::AppendResponse { .. });
    let envelope = Envelope::new(from_id, to_id, write_time, Content::Raft(message));
    let mut packet = if is_offer {
        envelope.to_packet(group_id, TAKES_CALLS)?
    } else if is_response {
        envelope.to_packet(group_id, report)?
    } else {
        envelope.to_packet(group_id, ())?
    };
    if let Some(blocks) = snapshot {
        let size = blocks.remaining();
        packet = packet.followed_by(Box::new(blocks), size);
    }
    if packet.remaining() > MAX_PACKET_BYTES {
        return Err("it is larger than 1 GiB".into());
    }
    Ok(packet)
}

/// Decodes the user's types in the message of a `packet`. The bytes of its entries go into
/// `encodings`, so that we need not encode them again. `rest` is what follows the envelope.
pub(super) fn unpack<T, D>(
    packet: &Bytes, message: Message<Encoded<&[u8]>, ()>, rest: &[u8], unchecked: &[&str],
    encodings: &mut Encodings,
) -> Result<Message<T, D>, CodecError>
where
    T: Serialize + DeserializeOwned,
    D: Serialize + DeserializeOwned,
{
    let mut received = Vec::new();
    let decode_transitions = |index, entry: &Entry<Encoded<&[u8]>>| {
        let mut transitions = Vec::new();
        let mut bytes = Vec::with_capacity(entry.transitions.len());
        for part in entry.transitions.iter() {
            let Encoded::One(one) = *part else { return Err(format!("it {TOO_OLD}").into()) };
            let (transition, is_unchanged) = decode_and_compare(one, unchecked)?;
            transitions.push(transition);
            bytes.extend(is_unchanged.then(|| packet.slice_ref(one)));
        }
        received.push((index, bytes));
        Ok(transitions)
    };
    let message = convert_message(message, decode_transitions, |()| decode(rest, unchecked))?;
    if let Body::Append { entries, .. } = &message.body {
        for (entry, (index, bytes)) in entries.iter().zip(received) {
            if bytes.len() == entry.transitions.len() {
                encodings.insert(index, entry, bytes);
            }
        }
    }
    Ok(message)
}

/// About how many bytes an entry takes. This is several times cheaper than encoding it.
pub(super) fn estimate_size<T: Serialize>(entry: &Entry<T>) -> usize {
    digest_of_state(entry).ok().and_then(|digest| digest.encoded_bytes).unwrap_or(0)
}

/// Checks that an [`Endpoint`](super::Endpoint) can send a transition, and that a
/// [`DiskStorage`](crate::storage::DiskStorage) can store it. Returns the most bytes that the
/// transition takes on the network or on disk.
///
/// An endpoint [refuses](little_raft::Cluster::refuse_transitions) any other transition, and logs why.
/// Call this yourself to tell a client the reason, or to use the size: it lets you limit your queue,
/// and what you hand over at a time.
///
/// ```
/// use little_raft_cluster::endpoint::check_transition;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Tree(Vec<Tree>);
///
/// let nested = |levels| (0..levels).fold(Tree(vec![]), |tree, _| Tree(vec![tree]));
/// assert!(check_transition(&nested(10))? < 100);
/// assert!(check_transition(&nested(200)).is_err());
/// # Ok::<(), little_raft_cluster::store::CodecError>(())
/// ```
///
/// # Errors
/// If serde cannot write the transition and read it back as the same variant with the same fields,
/// if it is nested more than 128 levels deep, or if it takes more than 64 MiB.
pub fn check_transition<T: Serialize + DeserializeOwned>(
    transition: &T,
) -> Result<usize, CodecError> {
    Ok(encode_transition(transition, false)?.len())
}

pub(super) fn encode_transition<T: Serialize + DeserializeOwned>(
    transition: &T, may_be_compact: bool,
) -> Result<Vec<u8>, CodecError> {
    // A follower that is catching up gets the transition encoded again with field names, which may
    // be 65 times as large as the compact format. That encoding has to fit into a packet too.
    const MAX_COMPACT_BYTES: usize = 8 << 20;
    if may_be_compact
        && let bytes = encode_compact(transition)?
        && bytes.len() <= MAX_COMPACT_BYTES
    {
        return Ok(bytes);
    }
    let bytes = encode_command(transition)?;
    if bytes.len() > DEFAULT_MAX_COMMAND_BYTES {
        return Err(format!("it has {} bytes, but the limit is 64 MiB", bytes.len()).into());
    }
    Ok(bytes)
}
