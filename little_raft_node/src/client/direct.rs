//! A short connection to one node, for queries that each node answers for itself.

use crate::config::{NodeID, Timeouts};
use crate::net::connection::Connection;
use crate::net::tls::Tls;
use crate::proto::frame::{Code, Frame, Kind, Malformed, write_value};
use crate::proto::handshake::Handshake;
use crate::proto::message::Fetch;
use crate::proto::status::{ClusterStatus, NodeStatus};
use crate::storage::backup::Backup;
use crate::storage::files::write_checked_file;
use mio::{Events, Poll, Token};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// A node that has sent nothing for this long counts as unreachable.
const MAX_SILENCE: Duration = Timeouts::DEFAULT.request;

/// How to reach a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    /// Its name, if that is known.
    pub(crate) name: Option<String>,
    /// Where its nodes are reached. This need not be complete.
    pub(crate) addresses: Vec<String>,
    pub(crate) tls: Option<Tls>,
    /// For nodes that accept only the clients of their own process.
    pub(crate) secret: String,
}

/// The connection.
struct DirectConnection {
    connection: Connection,
    poll: Poll,
    secret: String,
    next_tag: u64,
}

impl DirectConnection {
    /// Connects to a node of a cluster.
    fn begin(address: &str, cluster: &Cluster) -> io::Result<DirectConnection> {
        let poll = Poll::new()?;
        let tls = cluster.tls.as_ref();
        let connection = Connection::open(address, tls, poll.registry(), Token(0))?;
        let secret = cluster.secret.clone();
        let mut connection = DirectConnection { connection, poll, secret, next_tag: 1 };
        connection.ping();
        let frame =
            Frame { kind: Kind::Handshake, tag: 0, body: &connection.receive(Kind::Handshake)? };
        let malformed = |Malformed(what)| io::Error::other(format!("the node sent {what}"));
        let Handshake::Server(info) = Handshake::read(frame).map_err(malformed)? else {
            return Err(unreadable());
        };
        connection.connection.is_known = true;
        if let Some(name) = &cluster.name
            && *name != info.cluster_name
        {
            let error = format!("it belongs to the cluster {:?}, not {name:?}", info.cluster_name);
            return Err(io::Error::other(error));
        }
        Ok(connection)
    }

    /// Writes a handshake. A node answers it at any time, even while it works on another answer.
    fn ping(&mut self) {
        Handshake::Client { secret: self.secret.clone() }.write(&mut self.connection.output);
    }

    /// Asks for something, and returns the answer.
    fn ask(&mut self, kind: Kind, query: &impl Serialize) -> io::Result<Vec<u8>> {
        let tag = self.next_tag;
        self.next_tag += 1;
        write_value(&mut self.connection.output, kind, tag, query);
        let reply = self.receive(Kind::Reply)?;
        match Code::read(&reply) {
            Some((Code::Done, answer)) => Ok(answer.to_vec()),
            Some((Code::Retry, _)) => {
                Err(io::Error::other("it is busy, or has just lost the leadership: try again"))
            }
            Some((_, reason)) => Err(io::Error::other(String::from_utf8_lossy(reason))),
            None => Err(unreadable()),
        }
    }

    /// Sends what was written, and waits for the next frame of a kind, as long as the node is
    /// there.
    fn receive(&mut self, kind: Kind) -> io::Result<Vec<u8>> {
        let mut events = Events::with_capacity(1);
        self.connection.heard_at = Instant::now();
        loop {
            self.connection.send()?;
            let has_more = self.connection.receive()?;
            let input = &mut self.connection.input;
            while let Some(frame) = Frame::read(input).map_err(|_| unreadable())? {
                let body = (frame.kind == kind).then(|| frame.body.to_vec());
                input.drain(..frame.length());
                if let Some(body) = body {
                    return Ok(body);
                }
            }
            if has_more {
                continue;
            }
            match self.poll.poll(&mut events, Some(MAX_SILENCE / 3)) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            self.connection.is_closing |= events.iter().any(|event| event.is_read_closed());
            if self.connection.heard_at.elapsed() > MAX_SILENCE {
                return Err(io::Error::other("it accepts connections, but does not answer"));
            }
            if events.is_empty() {
                self.ping();
            }
        }
    }
}

impl Cluster {
    /// Asks all nodes how they are. Also returns where each has answered, which need not be where
    /// the others reach it.
    pub(crate) fn status(&self) -> (ClusterStatus, BTreeMap<NodeID, String>) {
        let mut reached_at = BTreeMap::new();
        let mut result = ClusterStatus::default();
        let mut asked = BTreeSet::new();
        let mut in_flight = 0;
        let (sender, answers) = crossbeam_channel::unbounded();
        let mut next = self.addresses.clone();
        loop {
            for address in next.drain(..) {
                if asked.insert(address.clone()) {
                    in_flight += 1;
                    let sender = sender.clone();
                    let cluster = self.clone();
                    thread::spawn(move || {
                        let status = cluster.node_status(&address);
                        let _ = sender.send((address, status));
                    });
                }
            }
            if in_flight == 0 {
                break;
            }
            let Ok((address, status)) = answers.recv() else { break };
            in_flight -= 1;
            match status {
                Ok(status) => {
                    // Other nodes do not accept the secret, and must not get it.
                    if self.secret.is_empty() {
                        next.extend(status.members.values().map(|member| member.address.clone()));
                    }
                    reached_at.insert(status.id, address);
                    result.nodes.insert(status.id, status);
                }
                Err(error) => {
                    result.failed.insert(address, error.to_string());
                }
            }
        }
        (result, reached_at)
    }

    pub(crate) fn node_status(&self, address: &str) -> io::Result<NodeStatus> {
        let status = DirectConnection::begin(address, self)?.ask(Kind::Status, &())?;
        decode(&status)
    }

    /// Fetches a backup of the node at an address, and writes it to a file.
    pub(crate) fn fetch_backup(&self, address: &str, path: &Path) -> io::Result<()> {
        let mut connection = DirectConnection::begin(address, self)?;
        let (name, size): (String, u64) = decode(&connection.ask(Kind::Backup, &())?)?;
        let fetch = |to: &mut dyn io::Write| {
            let mut offset = 0;
            while offset < size {
                let part = connection.ask(Kind::Fetch, &Fetch { name: &name, offset })?;
                if part.is_empty() {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                to.write_all(&part)?;
                offset += part.len() as u64;
            }
            Ok(())
        };
        write_checked_file(path, fetch, |new| Backup::open(new).map(drop))
    }
}

fn decode<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<V> {
    postcard::from_bytes(bytes).map_err(|_| unreadable())
}

fn unreadable() -> io::Error {
    io::Error::other("its answer cannot be read: it is no node")
}
