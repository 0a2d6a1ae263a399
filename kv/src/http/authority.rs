//! Lets in gRPC clients whose `:authority` is not a host name.
//!
//! gRPC's C library sends its whole list of addresses there, and older versions of etcd's Go client
//! send a URL. etcd ignores the header, but the `h2` crate resets the stream, and has no setting for
//! that. So we replace the value after TLS has decrypted it, and before `h2` reads it. A client keeps
//! to one authority, so if its first request is fine, we never look at its connection again.
//!
//! Headers are compressed with HPACK (RFC 7541): both ends keep a table of recent fields, and later
//! requests refer to its entries, counting from the newest. We only ever shorten a value. So `h2`
//! adds an entry whenever the client does, evicts it no earlier, and finds our replacement wherever
//! the client refers to the original. That is why we need no copy of the table.

use crate::http::silence::{FRAME_HEADER, HEADERS, PREFACE};
use bytes::{Buf, Bytes};
use httlib_huffman::DecoderSpeed;
use hyper::http::uri::Authority;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// The type of the frames that carry the rest of a request's headers (RFC 9113, section 6.10).
const CONTINUATION: u8 = 9;
// The flags of a HEADERS frame (RFC 9113, section 6.2).
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The most that we hold back. It is twice hyper's limit for a frame, and for a request's headers.
const MAX_HELD: usize = 32 << 10;
/// The index of the newest entry in HPACK's table. Of the fixed ones below it, 1 is `:authority`.
const NEWEST: usize = 62;
/// The HPACK string ".". No value is shorter, and `origin.rs` does not take it for one of our names.
const REPLACEMENT: &[u8] = b"\x01.";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Preface,
    FirstRequest,
    Repairing,
    /// The client needs no help.
    Passing,
}

/// Filters the input of one connection.
#[derive(Default)]
pub(super) struct AuthorityFilter {
    phase: Phase,
    /// Input that ends in the middle of a frame, or of a request's headers.
    held: Vec<u8>,
    output: Bytes,
    /// A bit for each entry of the table, from the newest, which is set if its name is `:authority`.
    /// The table has 4 KB and an entry takes at least 32 bytes, so there are at most 128.
    authorities: u128,
}

impl AuthorityFilter {
    pub(super) fn poll_read(
        &mut self, socket: &mut (impl AsyncRead + Unpin), context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.output.is_empty() {
            let start = to.filled().len();
            ready!(Pin::new(&mut *socket).poll_read(context, to))?;
            if self.phase == Phase::Passing || to.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            self.held.extend(&to.filled()[start..]);
            to.set_filled(start);
            self.output = self.filter()?.into();
        }
        to.put_slice(&self.output.split_to(to.remaining().min(self.output.len())));
        Poll::Ready(Ok(()))
    }

    /// Returns as much of the input that we hold as is ready for the server.
    fn filter(&mut self) -> io::Result<Vec<u8>> {
        let held = std::mem::take(&mut self.held);
        let mut input = &held[..];
        let mut output = Vec::new();
        while let Some(rest) = self.forward(input, &mut output) {
            input = rest;
        }
        if input.len() > MAX_HELD {
            return Err(io::Error::other("it sent a frame or headers that are too large"));
        }
        self.held = input.to_vec();
        Ok(output)
    }

    /// Forwards the next piece of `input` and returns the rest, or `None` if that piece is incomplete.
    /// Whatever is malformed goes through unchanged, for `h2` to reject.
    fn forward<'a>(&mut self, input: &'a [u8], output: &mut Vec<u8>) -> Option<&'a [u8]> {
        let mut rest = input;
        match self.phase {
            Phase::Preface if input.starts_with(PREFACE) => {
                rest.advance(PREFACE.len());
                self.phase = Phase::FirstRequest;
            }
            Phase::Preface if PREFACE.starts_with(input) => return None,
            Phase::Preface => self.phase = Phase::Passing,
            Phase::Passing if input.is_empty() => return None,
            Phase::Passing => rest = &[],
            Phase::FirstRequest | Phase::Repairing => {
                let mut frames = vec![take_frame(&mut rest)?];
                if frames[0].kind == HEADERS {
                    while frames.last()?.flags & END_HEADERS == 0 {
                        frames.push(take_frame(&mut rest)?);
                    }
                    let repaired = self.repair_frames(&frames);
                    if self.phase == Phase::FirstRequest {
                        self.phase = Phase::Passing;
                    } else if let Some(frame) = repaired {
                        output.extend(frame);
                        return Some(rest);
                    }
                }
            }
        }
        output.extend(taken(input, rest));
        Some(rest)
    }

    /// Merges a HEADERS frame and its continuations into one frame with a valid authority.
    fn repair_frames(&mut self, frames: &[Frame]) -> Option<Vec<u8>> {
        let Frame { flags, stream, mut payload, .. } = frames[0];
        let padding = if flags & PADDED == 0 { 0 } else { payload.try_get_u8().ok()? };
        let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
        let mut block = payload.get(priority..payload.len().checked_sub(padding.into())?)?.to_vec();
        for frame in &frames[1..] {
            let belongs = frame.kind == CONTINUATION && frame.stream == stream;
            block.extend(belongs.then_some(frame.payload)?);
        }
        let block = self.repair_fields(&block)?;
        let length = &(block.len() as u32).to_be_bytes()[1..];
        let flags = (flags | END_HEADERS) & !(PADDED | PRIORITY);
        Some([length, &[HEADERS, flags], stream, &block].concat())
    }

    /// Copies HPACK fields (RFC 7541, section 6), replacing each invalid authority.
    fn repair_fields(&mut self, mut rest: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::new();
        while let field @ [first, ..] = rest {
            // The first bit that is set gives the kind of field, and a number follows it.
            let kind = first.leading_zeros().min(3);
            let index = take_integer(&mut rest, 0x7f >> kind)?;
            // A reference to an entry (0) or a new size for the table (2) has no name or value.
            if kind == 0 || kind == 2 {
                output.extend(taken(field, rest));
                continue;
            }
            let is_authority = match index {
                0 => take_string(&mut rest)? == b":authority",
                1..NEWEST => index == 1,
                _ => self.authorities.checked_shr((index - NEWEST) as u32)? & 1 == 1,
            };
            // This kind is added to the table.
            if kind == 1 {
                self.authorities = (self.authorities << 1) | u128::from(is_authority);
            }
            let name = taken(field, rest);
            let value = take_string(&mut rest)?;
            if is_authority && !value.is_empty() && Authority::try_from(value).is_err() {
                self.phase = Phase::Repairing;
                output.extend([name, REPLACEMENT].concat());
            } else {
                output.extend(taken(field, rest));
            }
        }
        Some(output)
    }
}

struct Frame<'a> {
    kind: u8,
    flags: u8,
    stream: &'a [u8],
    payload: &'a [u8],
}

/// The part of `input` that comes before `rest`.
fn taken<'a>(input: &'a [u8], rest: &[u8]) -> &'a [u8] {
    &input[..input.len() - rest.len()]
}

fn take_frame<'a>(input: &mut &'a [u8]) -> Option<Frame<'a>> {
    let mut header = input.split_off(..FRAME_HEADER)?;
    let payload = input.split_off(..header.get_uint(3) as usize)?;
    Some(Frame { kind: header[0], flags: header[1], stream: &header[2..], payload })
}

/// Reads a number that starts in the bits `mask` of the first byte (RFC 7541, section 5.1). If they are
/// all set, the remainder follows in the same encoding as a length in protobuf.
fn take_integer(input: &mut &[u8], mask: u8) -> Option<usize> {
    let prefix = input.try_get_u8().ok()? & mask;
    let remainder = if prefix == mask { prost::decode_length_delimiter(input).ok()? } else { 0 };
    remainder.checked_add(prefix.into())
}

/// Reads and decodes a string (RFC 7541, section 5.2).
fn take_string(input: &mut &[u8]) -> Option<Vec<u8>> {
    let is_huffman = input.first()? & 0x80 != 0;
    let length = take_integer(input, 0x7f)?;
    let bytes = input.split_off(..length)?;
    if !is_huffman {
        return Some(bytes.to_vec());
    }
    let mut decoded = Vec::new();
    httlib_huffman::decode(bytes, &mut decoded, DecoderSpeed::OneBit).ok()?;
    Some(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    const LIST: &str = "10.0.0.1:2379,10.0.0.2:2379";

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn huffman(text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        httlib_huffman::encode(text.as_bytes(), &mut bytes).unwrap();
        [vec![0x80 | bytes.len() as u8], bytes].concat()
    }

    /// Feeds `input` to a new filter in pieces of `size` bytes.
    fn run(input: &[u8], size: usize) -> io::Result<(Vec<u8>, Phase)> {
        let mut filter = AuthorityFilter::default();
        let mut output = Vec::new();
        for piece in input.chunks(size) {
            filter.held.extend(piece);
            output.extend(filter.filter()?);
        }
        Ok((output, filter.phase))
    }

    /// A connection that names its authority in every way, among other things that look like one.
    fn connection(authority: &[u8], is_split: bool) -> Vec<u8> {
        let other = huffman(LIST);
        let resize = [0x3f, 0xe1, 0x1f];
        let first =
            [&resize[..], &[0x83, 0x40], &huffman(":authority"), authority, &[0x7a], &other];
        let first = first.concat();
        let mut frames = vec![PREFACE.to_vec(), frame(4, 0, &[])];
        if is_split {
            let padded = [&[2, 0, 0, 0, 0, 7], &first[..20], &[0, 0]].concat();
            frames.push(frame(HEADERS, PADDED | PRIORITY, &padded));
            frames.push(frame(CONTINUATION, END_HEADERS, &first[20..]));
        } else {
            frames.push(frame(HEADERS, END_HEADERS, &first));
        }
        frames.push(frame(0, 1, &[&[0x41], &other[..]].concat()));
        // In the table, 62 is now the user agent, and 63 the authority.
        frames.push(frame(HEADERS, END_HEADERS, &[&[0xbf, 0x0f, 62 - 15], &other[..]].concat()));
        for name in [&[0x01][..], &[0x11], &[0x0f, 63 - 15], &[0x41], &[0x40 | 62]] {
            frames.push(frame(HEADERS, END_HEADERS, &[name, authority].concat()));
        }
        frames.concat()
    }

    #[test]
    fn only_the_authority_changes_however_it_is_encoded_and_split() {
        let long = [&[0x7f, 8], LIST.repeat(5).as_bytes()].concat();
        for authority in [huffman(LIST), huffman("http://a:2379"), long] {
            for size in 1..100 {
                let (output, _) = run(&connection(&authority, true), size).unwrap();
                assert_eq!(output, connection(REPLACEMENT, false));
            }
        }
    }

    #[test]
    fn other_clients_are_left_alone() {
        for input in [connection(&huffman("[::1]:2379"), true), b"PUT / HTTP/1.1".to_vec()] {
            for size in 1..100 {
                assert_eq!(run(&input, size).unwrap(), (input.clone(), Phase::Passing));
            }
        }
    }

    #[test]
    fn damaged_input_causes_no_panic_and_does_not_pile_up() {
        let mut rng = SmallRng::seed_from_u64(0);
        let intact = connection(&huffman(LIST), true);
        for _ in 0..1000 {
            let mut input = intact.clone();
            for _ in 0..4 {
                input[rng.random_range(PREFACE.len()..intact.len())] = rng.random();
            }
            let (output, _) = run(&input, 50).unwrap();
            assert!(output.len() <= input.len());
        }
        assert!(run(&[PREFACE, &frame(HEADERS, 0, &[0; MAX_HELD])].concat(), 1000).is_err());
    }
}
