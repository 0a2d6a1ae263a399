//! Frames, which carry everything that nodes and clients send to each other.
//!
//! ```text
//! length: u32 | kind: u8 | tag: u64 | body checksum: u32 | header checksum: u32 | body
//! ```
//!
//! Numbers are little-endian, and `length` counts the bytes that follow it. The tag is the ID of a
//! request, and the reply echoes it. `node/docs/internals/formats.md` describes the bodies.
//!
//! TCP's own checksum is weak, and a faulty network card or proxy can corrupt bytes where it does
//! not look. A follower would then store a value that nobody wrote, so we verify every frame. The
//! header has a checksum of its own, because we act on it before the body has arrived: with a
//! corrupt length, we would wait for bytes that never come, or skip the frames that follow.

use crate::codec::encoding::encode;
use bytes::Bytes;
use little_raft::Index;
use serde::{Deserialize, Serialize};

/// The maximum length of a frame, which also limits the size of a result. The value is arbitrary.
pub(crate) const MAX_FRAME: usize = 256 << 20;
/// The maximum size of a call's arguments, in bytes. We need a limit because heartbeats have to
/// queue behind a large entry, but the exact value is arbitrary.
pub(crate) const MAX_ARGUMENTS: usize = 4 << 20;
/// Every connection may buffer this many bytes of input without being charged to the budget. The
/// value is arbitrary, except that a handshake has to fit.
pub const FREE_INPUT: usize = 64 << 10;
/// Where the checksum of the body is: after the length, the kind and the tag.
const BODY_CHECKSUM: usize = 4 + 1 + 8;
/// Where the checksum of the header is. It covers all the bytes before it.
const HEADER_CHECKSUM: usize = BODY_CHECKSUM + 4;
/// The size of everything that comes before the body.
pub const HEADER: usize = HEADER_CHECKSUM + 4;
/// A result must be shorter than this to fit into a frame, along with its log index and its code.
pub(crate) const MAX_RESULT: usize = MAX_FRAME - HEADER - size_of::<u64>();

/// Identifies a connection within its node. IDs are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionID(#[doc(hidden)] pub u64);

impl ConnectionID {
    /// Whether the node opened this connection itself. Those have odd IDs, and the ones that it
    /// accepted have even IDs.
    #[doc(hidden)]
    pub fn is_dialed(self) -> bool {
        let ConnectionID(number) = self;
        number % 2 == 1
    }
}

/// Where a reply goes: a connection, and the tag that it must carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub(crate) connection: ConnectionID,
    pub(crate) tag: u64,
}

/// What the body of a frame contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A `Handshake`. This is the first frame in each direction, and is resent when its content
    /// changes.
    Handshake = 1,
    /// A Raft message. The tag is the term for an Append, and 0 otherwise.
    Raft = 2,
    /// A `Command`, followed by the number of the client's call that must be applied before it.
    Command = 3,
    /// A `PeerMessage`.
    Peer = 4,
    /// An `AdminRequest`.
    Admin = 5,
    /// A `Fetch`. The reply is a chunk of the file.
    Fetch = 6,
    /// A [`Code`], followed by a result or a reason.
    Reply = 7,
    /// Asks for the `NodeStatus` of this node, or of the member whose ID is in the body.
    Status = 8,
    /// Asks for a backup. The reply has the name and size of the file to fetch.
    Backup = 9,
    /// A `Query`.
    Query = 10,
    /// The state's reply to a command or a query: the state's log index as a `u64`, followed by the
    /// body of a `Reply`.
    Result = 11,
    /// A follower asks the leader for a `ReadPoint`.
    ReadIndex = 12,
    /// A `Chunk` of the backup from which a cluster is to be bootstrapped.
    Upload = 13,
}

/// The first byte of a reply. Unless noted otherwise, it is followed by a reason as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The request succeeded, and its result follows.
    Done = 1,
    /// The request may or may not have been applied. Resend it, and the session will deduplicate
    /// it.
    Retry = 2,
    /// The request was not applied, and never will be.
    Refused = 3,
    /// The cluster has forgotten the session.
    Expired = 4,
    /// A membership change has started but is not complete. Ask again.
    InProgress = 5,
    /// A blocking query has no result yet. Ask again.
    NotYet = 6,
    /// The method panicked, possibly after changing something.
    Panicked = 7,
    /// The request was not applied, and the same request can never succeed.
    Invalid = 8,
    /// A membership change cannot take its next step yet. Ask again.
    Blocked = 9,
    /// This node cannot pass the request on to a leader, and has done nothing. Ask again. A client
    /// only relies on that for administrative requests, and otherwise takes it for `Retry`.
    NoLeader = 10,
    /// Like `Blocked`, but the obstacle is unlikely to go away, so give up sooner. For example, the
    /// change needs nodes that are down, although they may just be starting.
    Unavailable = 11,
    /// A slow query has begun on a view, and its real reply follows. If the node is lost before
    /// that, the query may be to blame, so do not send it to another node.
    Running = 12,
}

/// Why a query that was [`Code::Running`] is not retried.
pub(crate) const LOST_WHILE_RUNNING: &str = "the node was lost while it was running this slow \
    query. The query was not sent to another node, because it may have been the cause";

/// A frame that borrows its body from a buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: Kind,
    pub(crate) tag: u64,
    pub(crate) body: &'a [u8],
}

/// The header of a frame whose body may not have arrived yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) tag: u64,
    pub(crate) body_length: usize,
}

/// A protocol violation. The text describes what we received.
#[derive(Debug)]
pub(crate) struct Malformed(pub(crate) String);

impl Kind {
    fn of(byte: u8) -> Option<Kind> {
        use Kind::*;
        let kinds = [
            Handshake, Raft, Command, Peer, Admin, Fetch, Reply, Status, Backup, Query, Result,
            ReadIndex, Upload,
        ];
        kinds.get(usize::from(byte).checked_sub(1)?).copied()
    }
}

impl Code {
    /// Splits the body of a reply into its code and the rest.
    pub fn read(body: &[u8]) -> Option<(Code, &[u8])> {
        use Code::*;
        let (byte, rest) = body.split_first()?;
        let codes = [
            Done,
            Retry,
            Refused,
            Expired,
            InProgress,
            NotYet,
            Panicked,
            Invalid,
            Blocked,
            NoLeader,
            Unavailable,
            Running,
        ];
        Some((*codes.get(usize::from(*byte).checked_sub(1)?)?, rest))
    }

    /// Builds the body of a reply with this code and reason.
    pub(crate) fn with(self, reason: &str) -> Bytes {
        [&[self as u8], reason.as_bytes()].concat().into()
    }
}

impl Header {
    /// Parses and verifies the header at the start of a buffer. Returns `None` if it is not
    /// complete yet.
    pub(crate) fn read(buffer: &[u8]) -> Result<Option<Header>, Malformed> {
        let Some(length) = buffer.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if !(HEADER - 4..=MAX_FRAME).contains(&length) {
            let methods = [&b"GET "[..], b"POST", b"HEAD", b"PUT "];
            if methods.iter().any(|method| buffer.starts_with(method)) {
                return Err(Malformed("an HTTP request".into()));
            }
            let what = format!("a frame of {length} bytes, which is corrupt or not our protocol");
            return Err(Malformed(what));
        }
        let Some(header) = buffer.first_chunk::<HEADER>() else { return Ok(None) };
        verify_checksum(&header[..HEADER_CHECKSUM], &header[HEADER_CHECKSUM..])?;
        let Some(kind) = Kind::of(header[4]) else {
            return Err(Malformed(format!("a frame of unknown kind {}", header[4])));
        };
        let mut tag = [0; 8];
        tag.copy_from_slice(&header[5..BODY_CHECKSUM]);
        Ok(Some(Header { kind, tag: u64::from_le_bytes(tag), body_length: length - (HEADER - 4) }))
    }
}

impl<'a> Frame<'a> {
    /// Parses and verifies the first frame in a buffer. Returns `None` if it is not complete yet.
    pub(crate) fn read(buffer: &'a [u8]) -> Result<Option<Frame<'a>>, Malformed> {
        let Some(Header { kind, tag, body_length }) = Header::read(buffer)? else {
            return Ok(None);
        };
        let Some(body) = buffer.get(HEADER..HEADER + body_length) else { return Ok(None) };
        verify_checksum(body, &buffer[BODY_CHECKSUM..HEADER_CHECKSUM])?;
        Ok(Some(Frame { kind, tag, body }))
    }

    /// How many bytes the frame takes up, including its header.
    pub(crate) fn length(&self) -> usize {
        HEADER + self.body.len()
    }

    /// If this is a reply, returns the log index of the state that it came from (or 0), its code,
    /// and the rest of its body.
    pub(crate) fn reply(&self) -> Option<(Index, Code, &'a [u8])> {
        let (index, reply) = match self.kind {
            Kind::Reply => (&[0; 8], self.body),
            Kind::Result => self.body.split_first_chunk()?,
            _ => return None,
        };
        let (code, rest) = Code::read(reply)?;
        Some((u64::from_le_bytes(*index) as Index, code, rest))
    }

    /// Decodes the body, and skips any fields that a newer release has appended to it.
    pub(crate) fn decode<V: Deserialize<'a>>(&self) -> Result<V, Malformed> {
        postcard::from_bytes(self.body)
            .map_err(|error| Malformed(format!("a {:?} that cannot be read: {error}", self.kind)))
    }
}

/// Fails if a call's arguments are too large.
pub fn check_length(length: usize) -> Result<(), String> {
    if length <= MAX_ARGUMENTS {
        return Ok(());
    }
    let megabytes = length.div_ceil(1 << 20);
    let most = MAX_ARGUMENTS >> 20;
    Err(format!(
        "the arguments take up {megabytes} MB, but the limit is {most} MB: use several calls"
    ))
}

/// Whether a connection starts with a TLS record. Read as the length of a frame, these bytes would
/// be larger than any handshake of ours, so the two cannot be confused.
pub fn is_tls(input: &[u8]) -> bool {
    // The record type is an alert (21) or a handshake (22), and the version is 3.1 to 3.4, which
    // stands for TLS 1.0 to 1.3.
    matches!(input, [21 | 22, 3, 1..=4, ..])
}

/// Appends a frame, whose body is written by `body`.
pub(crate) fn write_frame(to: &mut Vec<u8>, kind: Kind, tag: u64, body: impl FnOnce(&mut Vec<u8>)) {
    let start = to.len();
    to.reserve(128);
    to.extend([0; 4]);
    to.push(kind as u8);
    to.extend(tag.to_le_bytes());
    to.extend([0; HEADER - BODY_CHECKSUM]);
    body(to);
    let length = (to.len() - start - 4) as u32;
    to[start..start + 4].copy_from_slice(&length.to_le_bytes());
    fill_checksums(&mut to[start..]);
}

/// Fills in both checksums of a frame that is otherwise complete.
///
/// # Panics
/// If `frame` is shorter than a header.
pub fn fill_checksums(frame: &mut [u8]) {
    let of_body = checksum(&frame[HEADER..]);
    frame[BODY_CHECKSUM..HEADER_CHECKSUM].copy_from_slice(&of_body);
    let of_header = checksum(&frame[..HEADER_CHECKSUM]);
    frame[HEADER_CHECKSUM..HEADER].copy_from_slice(&of_header);
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    crc32fast::hash(bytes).to_le_bytes()
}

fn verify_checksum(bytes: &[u8], expected: &[u8]) -> Result<(), Malformed> {
    if checksum(bytes) != expected {
        return Err(Malformed("a frame with a wrong checksum, so check the network".into()));
    }
    Ok(())
}

/// Appends a frame with `value` as its body.
pub(crate) fn write_value(to: &mut Vec<u8>, kind: Kind, tag: u64, value: &impl Serialize) {
    write_frame(to, kind, tag, |to| encode(value, to));
}

/// Appends bytes to a buffer, without copying them if the buffer is empty.
pub fn append(to: &mut Vec<u8>, bytes: Vec<u8>) {
    if to.is_empty() {
        *to = bytes;
    } else {
        to.extend(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In particular, a length that has grown must not make us wait for more bytes.
    #[test]
    fn a_frame_is_rejected_whichever_of_its_bits_is_flipped() {
        let mut frame = Vec::new();
        write_value(&mut frame, Kind::Command, 7, &"deposit 100");
        assert_eq!(Frame::read(&frame).unwrap().unwrap().tag, 7);
        for bit in 0..8 * frame.len() {
            let mut corrupt = frame.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Frame::read(&corrupt).is_err(), "bit {bit}");
        }
    }
}
