//! The tests' own idea of what a connection looks like, and endpoints that carry plain messages.

use crate::support::{DEADLINE, identity, wait_until};
use little_raft::{Body, Cluster, Entry, Hint, LogId, Message};
use little_raft_cluster::endpoint::{Endpoint, TcpNetwork};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const MAGIC: &[u8] = b"LRAFT\n";
/// The kind of frame, the version, and the process.
pub(crate) const WELCOME: [u8; 3] = [1, 1, 0];
pub(crate) const REFUSAL: u8 = 2;
pub(crate) const PIECE: u8 = 3;

/// The kind of frame, the oldest and the newest version, the cluster, the sender, the receiver, the
/// process, and the connection.
pub(crate) type Hello = (u8, u8, u8, String, String, String, u64, u64);

pub(crate) fn frame(body: &[u8]) -> Vec<u8> {
    let length = body.len() as u16;
    let checksum = crc32fast::hash(body).to_le_bytes();
    [&length.to_le_bytes()[..], &(!length).to_le_bytes(), &checksum, body].concat()
}

/// The frame for a packet that has only one piece.
pub(crate) fn whole_packet(group: &str, group_id: u64, packet: &[u8]) -> Vec<u8> {
    frame(&postcard::to_vec(&(PIECE, group, Some(group_id), true, true, packet)).unwrap())
}

/// Returns the body of the next frame.
pub(crate) fn read_frame(mut stream: &TcpStream) -> Vec<u8> {
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut header = [0; 8];
    stream.read_exact(&mut header).unwrap();
    let mut body = vec![0; u16::from_le_bytes([header[0], header[1]]).into()];
    stream.read_exact(&mut body).unwrap();
    body
}

/// Reads the beginning of a connection, and returns the body of its first frame.
pub(crate) fn read_hello(mut stream: &TcpStream) -> Vec<u8> {
    stream.read_exact(&mut [0; MAGIC.len()]).unwrap();
    read_frame(stream)
}

/// The handshake of process 0, from one address to another.
pub(crate) fn hello(from: &str, to: &str) -> Vec<u8> {
    let hello: Hello = (0, 1, 1, identity(0).cluster.to_string(), from.into(), to.into(), 0, 0);
    postcard::to_vec(&hello).unwrap()
}

/// Sends a first frame with this body, and returns the connection along with the answer.
pub(crate) fn greet(mut stream: TcpStream, hello: &[u8]) -> (TcpStream, Vec<u8>) {
    stream.write_all(&[MAGIC, &frame(hello)].concat()).unwrap();
    let answer = read_frame(&stream);
    (stream, answer)
}

pub(crate) fn wait_until_closed(mut stream: &TcpStream) {
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let error = stream.read_to_end(&mut Vec::new()).err();
    assert!(error.is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset));
}

/// An append of one entry for each of these texts, after `prev` entries.
pub(crate) fn append<T>(from: usize, to: usize, prev: usize, transitions: Vec<T>) -> Message<T> {
    let entry = |one| Entry { term: 1, transitions: Arc::new(vec![one]), membership: None };
    let entries = transitions.into_iter().map(entry).collect();
    let prev = LogId { term: 1, index: prev };
    Message::new(from, to, 1, Body::Append { prev, entries, commit: 0, sent_at: Duration::ZERO })
}

/// A network with one group, whose replica the test plays.
pub(crate) struct Peer {
    pub(crate) network: TcpNetwork,
    pub(crate) endpoint: Endpoint,
    pub(crate) messages: Vec<Message<String>>,
    pub(crate) hints: Vec<Hint>,
}

impl Peer {
    pub(crate) fn new(id: usize) -> Peer {
        Peer::on(TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap(), "test")
    }

    pub(crate) fn on(network: TcpNetwork, group: &str) -> Peer {
        let endpoint = network.endpoint(group, []).unwrap();
        Peer { network, endpoint, messages: Vec::new(), hints: Vec::new() }
    }

    pub(crate) fn address(&self) -> String {
        self.network.address().into()
    }

    pub(crate) fn set_peer(&self, id: usize, address: impl AsRef<str>) {
        self.network.set_peer(id, address.as_ref()).unwrap();
    }

    /// Makes the network dial an address, by sending a heartbeat there.
    pub(crate) fn dial(&mut self, id: usize, address: impl AsRef<str>) {
        self.set_peer(id, address);
        self.send(id, 0, Vec::new());
    }

    pub(crate) fn send(&mut self, to: usize, prev: usize, texts: Vec<String>) {
        self.endpoint.send_message(to, append(self.endpoint.id(), to, prev, texts));
    }

    /// Collects what has arrived.
    pub(crate) fn poll(&mut self) -> &mut Peer {
        self.messages.extend(Cluster::<String>::receive_messages(&mut self.endpoint));
        self.hints.extend(Cluster::<String>::get_pending_hints(&mut self.endpoint));
        self
    }

    pub(crate) fn wait_for_hint(&mut self, hint: Hint) {
        wait_until(&format!("{hint:?}"), || self.poll().hints.contains(&hint));
        self.hints.clear();
    }

    /// Sends heartbeats until one arrives, and then waits for the last of them.
    pub(crate) fn reach(&mut self, other: &mut Peer) {
        let (from, to) = (self.endpoint.id(), other.endpoint.id());
        let mut sent = 0;
        wait_until("a connection", || {
            sent += 1;
            self.send(to, sent, Vec::new());
            other.poll().messages.iter().any(|message| message.from_id == from)
        });
        self.send(to, 0, Vec::new());
        wait_until("the rest", || other.poll().messages.contains(&append(from, to, 0, Vec::new())));
        other.messages.clear();
    }
}
