//! What travels over a connection. After [`MAGIC`], it is a sequence of frames:
//!
//! ```text
//! length: u16 | length with all bits inverted: u16 | CRC-32 of the body: u32 | body, in postcard
//! ```
//!
//! TCP's own checksum is weak, and proxies and NATs recompute it. The length is there twice so that
//! we notice a corrupt length at once, rather than wait for bytes that never come.

use crate::api::address::Address;
use crate::protocol::meta::GroupID;
use serde::{Deserialize, Serialize, Serializer};
use std::io::{self, ErrorKind, Read};
use std::mem::take;

pub(super) const MAGIC: [u8; 6] = *b"LRAFT\n";
/// The protocol versions that this release speaks. A release that changes the frames or the packets
/// adds a version, and keeps speaking the previous one.
pub(super) const OLDEST_VERSION: u8 = 1;
pub(super) const NEWEST_VERSION: u8 = 1;

pub(super) const HEADER_BYTES: usize = 8;

/// Tells one connection from the earlier ones between the same two processes. It is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConnectionID(pub(super) u64);

/// Tells a process from any other that has, or claims to have, the same address. It is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProcessID(pub(super) u64);

/// The first three variants are sent before the version is settled, so later releases may only
/// append fields to them.
#[derive(Serialize, Deserialize)]
pub(super) enum Frame<'a> {
    /// The first frame from the side that has dialed.
    Hello(Hello),
    /// The only frame from the other side, if it accepts the connection.
    Welcome { version: u8, process: ProcessID },
    /// The only frame from the other side, if it refuses the connection.
    Refusal { reason: &'a str },
    /// A part of a packet. Groups take turns, so a long packet only holds up its own group.
    Piece(Piece<'a>),
    /// "Since my last report, something has arrived on your connection `heard`." It is sent
    /// regularly.
    Report { heard: Option<ConnectionID> },
    /// "Your long packet for this group is still arriving." It becomes a `Hint::Streaming`.
    Streaming { group: &'a str },
    /// "This group is not running here." It becomes a `Hint::Down`.
    NotRunning { group: &'a str },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) oldest_version: u8,
    pub(super) newest_version: u8,
    pub(super) cluster: String,
    pub(super) from: Address,
    pub(super) to: Address,
    pub(super) process: ProcessID,
    pub(super) connection: ConnectionID,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Piece<'a> {
    pub(super) group: &'a str,
    /// As in `Packet`.
    pub(super) group_id: Option<GroupID>,
    pub(super) is_first: bool,
    pub(super) is_last: bool,
    #[serde(serialize_with = "as_bytes")]
    pub(super) bytes: &'a [u8],
}

/// By default, serde would write the bytes one at a time.
fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

impl<'a> Frame<'a> {
    /// Appends this frame to a buffer.
    pub(super) fn write(&self, buffer: &mut Vec<u8>) -> io::Result<()> {
        let start = buffer.len();
        buffer.extend([0; HEADER_BYTES]);
        *buffer = postcard::serialize_with_flavor(self, take(buffer)).map_err(io::Error::other)?;
        let (header, body) = buffer[start..].split_at_mut(HEADER_BYTES);
        let length = u16::try_from(body.len()).map_err(|_| invalid("a frame is too long"))?;
        header[..2].copy_from_slice(&length.to_le_bytes());
        header[2..4].copy_from_slice(&(!length).to_le_bytes());
        header[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
        Ok(())
    }

    /// Reads the next frame, which borrows from `body`.
    pub(super) fn read(from: &mut impl Read, body: &'a mut Vec<u8>) -> io::Result<Frame<'a>> {
        const CORRUPT: &str = "a frame was corrupted on its way: check the network in between";
        let length = u16::from_le_bytes(read_array(from)?);
        if u16::from_le_bytes(read_array(from)?) != !length {
            return Err(invalid(CORRUPT));
        }
        let checksum = u32::from_le_bytes(read_array(from)?);
        body.resize(length.into(), 0);
        from.read_exact(body)?;
        if crc32fast::hash(body) != checksum {
            return Err(invalid(CORRUPT));
        }
        postcard::from_bytes(body).map_err(|_| invalid("a frame cannot be decoded"))
    }
}

/// Encodes the frame that `description` names. A `Piece` gets the `payload` as its bytes, and a `Hello`
/// the magic number in front of it.
#[cfg(feature = "testing")]
pub fn encode_frame<'a>(
    description: impl serde::Deserializer<'a>, payload: &'a [u8],
) -> Option<Vec<u8>> {
    let mut frame = Frame::deserialize(description).ok()?;
    if let Frame::Piece(piece) = &mut frame {
        piece.bytes = payload;
    }
    let mut bytes = if matches!(frame, Frame::Hello(_)) { MAGIC.to_vec() } else { Vec::new() };
    frame.write(&mut bytes).ok().map(|()| bytes)
}

pub(super) fn read_array<const LENGTH: usize>(from: &mut impl Read) -> io::Result<[u8; LENGTH]> {
    let mut array = [0; LENGTH];
    from.read_exact(&mut array)?;
    Ok(array)
}

/// An error that is worth a warning, unlike a connection that just ends.
pub(super) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.into())
}

/// The dialer's error if the peer is there, but does not let us in.
pub(super) fn refused(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason.into())
}
