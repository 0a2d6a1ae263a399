//! The bytes that a network is given to send.

use super::meta::GroupID;
use little_raft_system::Limit;
use serde::Serialize;
use std::io::{self, BufRead, Cursor, Read};

/// We stop adding commands to an entry, and entries to a packet, at this many bytes. Heartbeats
/// queue up behind a packet, and at 100 Mbit/s, a packet of this size takes a little less than the
/// default heartbeat interval.
pub(crate) const BATCH_BYTES: Limit = Limit::new("bytes in a batch", 1 << 20, 64);

/// A command or a transition has to fit into one packet, and so must be smaller than this.
pub(crate) const MAX_COMMAND_BYTES: usize = 1 << 30;

/// The hard limit for one packet, which only matters for huge commands. It is
/// arbitrary, and keeps a faulty peer from using up the memory of the receiver. On top of 1 GiB,
/// it leaves room for two batches.
pub(crate) const MAX_PACKET_BYTES: usize = MAX_COMMAND_BYTES + (2 << 20);

/// A packet on its way out. It is a reader, so that a chunk can be sent straight from its file.
pub(crate) struct Packet {
    /// The ID that tells groups of the same name apart. It is the group's own ID or, for an
    /// `Endpoint`, a checksum of the initial members. `None` if the sender has no data yet.
    pub(crate) group_id: Option<GroupID>,
    /// How many bytes have not been read yet.
    remaining: usize,
    head: Cursor<Vec<u8>>,
    tail: Option<Box<dyn Read + Send>>,
}

impl Packet {
    pub(crate) fn new(group_id: Option<GroupID>, bytes: Vec<u8>) -> Packet {
        Packet { group_id, remaining: bytes.len(), head: Cursor::new(bytes), tail: None }
    }

    /// Appends the `size` bytes of `tail`.
    pub(crate) fn followed_by(self, tail: Box<dyn Read + Send>, size: usize) -> Packet {
        Packet { remaining: self.remaining + size, tail: Some(tail), ..self }
    }

    /// All bytes of the packet, unless it has a tail.
    pub(crate) fn in_memory(&self) -> Option<&[u8]> {
        self.tail.is_none().then(|| self.head.get_ref().as_slice())
    }

    pub(crate) fn remaining(&self) -> usize {
        self.remaining
    }

    /// Returns the next bytes, up to `limit` of them. Only a packet with a tail needs the `buffer`.
    pub(crate) fn read_piece<'a>(
        &'a mut self, limit: usize, buffer: &'a mut Vec<u8>,
    ) -> io::Result<&'a [u8]> {
        let length = self.remaining.min(limit);
        self.remaining -= length;
        let Some(tail) = &mut self.tail else {
            let start = self.head.position() as usize;
            self.head.consume(length);
            return Ok(&self.head.get_ref()[start..start + length]);
        };
        buffer.resize(length, 0);
        (&mut self.head).chain(tail).read_exact(buffer)?;
        Ok(buffer)
    }
}

/// Enough bytes for everything in a packet except its commands, in a group of five replicas.
pub(crate) const USUAL_OVERHEAD: usize = 384;

/// Appends a value in postcard.
pub(crate) fn append(bytes: Vec<u8>, value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::serialize_with_flavor(value, bytes).map_err(io::Error::other)
}

/// Encodes a value in postcard. We measure it first, which is cheaper than letting the buffer grow.
pub(crate) fn encode_sized(value: &impl Serialize) -> io::Result<Vec<u8>> {
    append(Vec::with_capacity(encoded_size(value)?), value)
}

pub(crate) fn encoded_size(value: &impl Serialize) -> io::Result<usize> {
    postcard::serialized_size(value).map_err(io::Error::other)
}
