//! Connections between hosts that share a secret. `snow` does the handshake and the encryption, as
//! the [Noise specification](https://noiseprotocol.org/noise.html) describes them.
//!
//! ```text
//! dialer:    MAGIC, Noise message 1                    records ...
//! acceptor:                           Noise message 2                one record
//! ```
//!
//! A record is a Noise message with its length in front of it, as a `u16`. All frames are inside the
//! records, beginning with `Hello`. So a stranger learns nothing, and somebody who repeats a recorded
//! message 1 cannot send a frame. An acceptor that lacks the secret answers with [`REFUSAL`].

use super::frame::{invalid, read_array, refused};
use super::secret::{Access, Secret};
use little_raft_system as system;
use little_raft_system::streams::Stream;
use little_raft_system::sync::Mutex;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{HandshakeState, TransportState};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::sync::Arc;

pub(super) const MAGIC: [u8; 6] = *b"LRAFTs";
pub(super) const UNKNOWN_SECRET: &str =
    "the peer has a secret that we lack: compare RAFT_SECRET on both hosts";
const PROTOCOL: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";
/// The size of either handshake message: a 32-byte public key, and a 16-byte authentication tag.
const HANDSHAKE_BYTES: usize = 48;
/// What the acceptor sends in place of its handshake message if none of its secrets decrypts the
/// dialer's message.
const REFUSAL: [u8; HANDSHAKE_BYTES] = [0; HANDSHAKE_BYTES];
const LENGTH_BYTES: usize = size_of::<u16>();
const TAG_BYTES: usize = 16;
/// The most plaintext in one record. It is about the size of the pieces into which we cut packets,
/// so that a slow link shows progress as often as it does without encryption.
const RECORD_BYTES: usize = 16 << 10;
/// A connection may last for years, but one key of AES-GCM should only encrypt a few hundred
/// gigabytes (RFC 8446, section 5.5). This many records are at most one gigabyte.
const RECORDS_PER_KEY: u64 = 1 << 16;
/// The size of the receive buffer. It holds the longest record that a peer can announce, and all
/// that a sender writes at once.
const READ_BYTES: usize = 128 << 10;

/// `snow`'s own algorithms with our random numbers, so that the simulator can repeat a run.
struct Algorithms;

impl CryptoResolver for Algorithms {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(Algorithms))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        DefaultResolver.resolve_cipher(choice)
    }
}

impl Random for Algorithms {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), snow::Error> {
        system::fill_randomly(bytes);
        Ok(())
    }
}

fn builder(secret: &Secret) -> Result<snow::Builder<'_>, snow::Error> {
    let builder = snow::Builder::with_resolver(PROTOCOL.parse()?, Box::new(Algorithms));
    builder.prologue(&MAGIC)?.psk(0, secret)
}

fn next_message(noise: &mut HandshakeState) -> io::Result<[u8; HANDSHAKE_BYTES]> {
    let mut message = [0; HANDSHAKE_BYTES];
    noise.write_message(&[], &mut message).map_err(io::Error::other)?;
    Ok(message)
}

/// Performs the dialer's side of the handshake.
pub(super) fn connect<'a>(
    mut socket: &'a dyn Stream, secret: &Secret,
) -> io::Result<Encrypted<'a>> {
    let noise = builder(secret).and_then(snow::Builder::build_initiator);
    let mut noise = noise.map_err(io::Error::other)?;
    socket.write_all(&[&MAGIC[..], &next_message(&mut noise)?].concat())?;
    let answer: [u8; HANDSHAKE_BYTES] = read_array(&mut socket).map_err(|it| match it.kind() {
        // The peer may have died. But this is also how release 0.4 refuses a secret.
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => io::Error::new(
            ErrorKind::ConnectionAborted,
            "the peer hung up during the handshake: check that it runs, and what its log says",
        ),
        _ => io::Error::other(format!("the peer does not answer the handshake: {it}")),
    })?;
    if answer == REFUSAL {
        return Err(refused(
            "the peer does not share our secret: compare RAFT_SECRET on both hosts",
        ));
    }
    let is_foreign = |_| io::Error::other("the peer does not speak our protocol");
    noise.read_message(&answer, &mut []).map_err(is_foreign)?;
    Encrypted::new(socket, noise)
}

/// Performs the acceptor's side of the handshake, after [`MAGIC`].
pub(super) fn accept<'a>(mut socket: &'a dyn Stream, ways: &[Access]) -> io::Result<Encrypted<'a>> {
    let message: [u8; HANDSHAKE_BYTES] = read_array(&mut socket)?;
    for access in ways {
        let Access::Secret(secret) = access else { continue };
        let noise = builder(secret).and_then(snow::Builder::build_responder);
        let mut noise = noise.map_err(io::Error::other)?;
        if noise.read_message(&message, &mut []).is_ok() {
            socket.write_all(&next_message(&mut noise)?)?;
            return Encrypted::new(socket, noise);
        }
    }
    socket.write_all(&REFUSAL)?;
    Err(refused(UNKNOWN_SECRET))
}

/// Performs the dialer's side of the handshake, and sends `content` in records.
#[cfg(feature = "testing")]
pub fn send_encrypted(socket: &dyn Stream, secret: &[u8; 32], content: &[u8]) -> io::Result<()> {
    connect(socket, secret)?.write_all(content)
}

/// The keys of one connection. The dialer's thread shares them with the replica threads that write
/// to the socket directly.
#[derive(Clone)]
pub(super) struct Keys(Arc<Mutex<TransportState>>);

impl Keys {
    /// Encrypts `content` as length-prefixed Noise messages. They must be the next thing that is
    /// written to the socket, because the peer has to decrypt all messages in order.
    pub(super) fn encrypt(&self, content: &[u8]) -> Vec<u8> {
        const OVERHEAD: usize = LENGTH_BYTES + TAG_BYTES;
        let Keys(noise) = self;
        let mut noise = noise.lock();
        let mut records = vec![0; content.len() + content.len().div_ceil(RECORD_BYTES) * OVERHEAD];
        let places = records.chunks_mut(RECORD_BYTES + OVERHEAD);
        for (chunk, record) in content.chunks(RECORD_BYTES).zip(places) {
            let (length, message) = record.split_at_mut(LENGTH_BYTES);
            length.copy_from_slice(&(message.len() as u16).to_le_bytes());
            noise.write_message(chunk, message).expect("the record has room, and nonces last");
            if noise.sending_nonce().is_multiple_of(RECORDS_PER_KEY) {
                noise.rekey_outgoing();
            }
        }
        records
    }

    /// Decrypts one Noise message into `content`, and returns the length of the plaintext.
    fn decrypt(&self, message: &[u8], content: &mut [u8]) -> io::Result<usize> {
        let Keys(noise) = self;
        let mut noise = noise.lock();
        let length = noise.read_message(message, content);
        let length = length.map_err(|_| invalid("a record was changed on its way"))?;
        if noise.receiving_nonce().is_multiple_of(RECORDS_PER_KEY) {
            noise.rekey_incoming();
        }
        Ok(length)
    }
}

/// A connection after its handshake.
pub(super) struct Encrypted<'a> {
    socket: &'a dyn Stream,
    pub(super) keys: Keys,
    received: Vec<u8>,
    /// The part of `received` that has arrived, and is still to be decrypted.
    encrypted: Range<usize>,
    /// The content of the latest record, and the part of it that is still to be read.
    content: Vec<u8>,
    unread: Range<usize>,
}

impl<'a> Encrypted<'a> {
    fn new(socket: &'a dyn Stream, noise: HandshakeState) -> io::Result<Encrypted<'a>> {
        let noise = noise.into_transport_mode().map_err(io::Error::other)?;
        Ok(Encrypted {
            socket,
            keys: Keys(Arc::new(Mutex::new(noise))),
            received: vec![0; READ_BYTES],
            encrypted: 0..0,
            content: vec![0; RECORD_BYTES],
            unread: 0..0,
        })
    }

    /// Decrypts the next record. Returns false if some of it has yet to arrive.
    fn decrypt_record(&mut self) -> io::Result<bool> {
        let arrived = &self.received[self.encrypted.clone()];
        let Some((length, rest)) = arrived.split_first_chunk() else { return Ok(false) };
        let Some(message) = rest.get(..u16::from_le_bytes(*length).into()) else {
            return Ok(false);
        };
        self.unread = 0..self.keys.decrypt(message, &mut self.content)?;
        self.encrypted.start += LENGTH_BYTES + message.len();
        Ok(true)
    }

    /// Reads more encrypted bytes from the socket. Returns false at the end of the stream.
    fn receive_more(&mut self) -> io::Result<bool> {
        self.received.copy_within(self.encrypted.clone(), 0);
        self.encrypted = 0..self.encrypted.len();
        let length = self.socket.receive(&mut self.received[self.encrypted.end..])?;
        self.encrypted.end += length;
        Ok(length > 0)
    }
}

/// A read that times out keeps any partial record, so the caller may try again.
impl Read for Encrypted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            if !self.decrypt_record()? && !self.receive_more()? {
                return Ok(0);
            }
        }
        let length = (&self.content[self.unread.clone()]).read(buffer)?;
        self.unread.start += length;
        Ok(length)
    }
}

impl Write for Encrypted<'_> {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        self.socket.write_all(&self.keys.encrypt(content))?;
        Ok(content.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::thread;

    const SECRET: Secret = [7; 32];

    /// Lets `send` use the dialer's end, and returns what the acceptor reads.
    fn transmit(send: impl FnOnce(&dyn Stream, Keys) + Send) -> io::Result<Vec<u8>> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let dialed = TcpStream::connect(listener.local_addr()?)?;
        let (mut accepted, _) = listener.accept()?;
        thread::scope(|scope| {
            scope.spawn(move || send(&dialed, connect(&dialed, &SECRET).unwrap().keys));
            assert_eq!(read_array(&mut accepted)?, MAGIC);
            let ways = [Access::Open, Access::Secret([8; 32]), Access::Secret(SECRET)];
            let mut content = Vec::new();
            accept(&accepted, &ways)?.read_to_end(&mut content)?;
            Ok(content)
        })
    }

    #[test]
    fn content_of_any_length_arrives_across_a_change_of_the_key() {
        let lengths = [0, RECORD_BYTES, RECORD_BYTES + 1, 3 * READ_BYTES].into_iter();
        let lengths = lengths.chain((0..RECORDS_PER_KEY).map(|_| 1));
        let parts = Vec::from_iter(lengths.zip(0_u32..).map(|(length, it)| vec![it as u8; length]));
        let content = transmit(|mut socket, keys| {
            let records = Vec::from_iter(parts.iter().flat_map(|part| keys.encrypt(part)));
            socket.write_all(&records).unwrap();
        });
        assert!(content.unwrap() == parts.concat());
    }

    #[test]
    fn a_record_that_is_changed_or_repeated_ends_the_connection() {
        let tamperings: [fn(&mut Vec<u8>); 2] =
            [|record| record[LENGTH_BYTES] ^= 1, |record| record.extend(record.clone())];
        for tamper in tamperings {
            let result = transmit(|mut socket, keys| {
                let mut record = keys.encrypt(b"pay 5");
                tamper(&mut record);
                socket.write_all(&record).unwrap();
            });
            assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidData);
        }
    }
}
