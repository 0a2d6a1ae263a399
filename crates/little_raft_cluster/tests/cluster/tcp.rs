//! The network over TCP, with endpoints that the test drives, and with whole replicas.

use crate::{Add, DEADLINE, Outbox, Replica, keep_warnings, wait_until, warnings_with};
use little_raft::{Body, Cluster, Entry, Hint, LogId, LogUpdate, Message, Storage};
use little_raft_cluster::{ClusterID, Command, Config, Endpoint, Handle, Identity};
use little_raft_cluster::{MemoryStorage, Plain, TcpNetwork};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use test_support::free_address;

const CLUSTER: u64 = 77;

pub(crate) fn identity(replica: usize) -> Identity {
    Identity { cluster: ClusterID::from(CLUSTER), replica }
}

pub(crate) type Bytes = Vec<u8>;

pub(crate) fn message(from_id: usize, to_id: usize, length: usize) -> Message<Bytes> {
    let entry = Entry { term: 1, transitions: Arc::new(vec![vec![7; length]]), membership: None };
    let prev = LogId::default();
    let body = Body::Append { prev, entries: vec![entry], commit: 0, sent_at: Duration::ZERO };
    Message::new(from_id, to_id, 1, body)
}

/// Sends short messages until one arrives. Any that are sent before there is a connection get
/// dropped.
pub(crate) fn wait_until_connected(from: &mut Endpoint<Bytes>, to: &mut Endpoint<Bytes>) {
    wait_until("a message", || {
        from.send_message(to.id(), message(from.id(), to.id(), 1));
        !to.receive_messages().is_empty()
    });
}

fn wait_for_hint(endpoint: &mut Endpoint<Bytes>, hint: Hint) {
    wait_until("a hint", || {
        endpoint.receive_messages();
        endpoint.get_pending_hints().contains(&hint)
    });
}

#[test]
fn a_peer_that_stops_is_reported_as_down_and_is_reached_again_after_its_restart() {
    let address = free_address();
    let (_, mut second) = TcpNetwork::bind(identity(2), &address).unwrap();
    let (network, mut first) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    network.set_peer(2, &address);
    wait_until_connected(&mut first, &mut second);
    first.receive_messages();
    assert_eq!(first.get_pending_hints(), [Hint::Reconnected(2)]);
    drop(second);
    wait_for_hint(&mut first, Hint::Down(2));
    let (_, mut second) = TcpNetwork::bind(identity(2), &address).unwrap();
    wait_until_connected(&mut first, &mut second);
    wait_for_hint(&mut first, Hint::Reconnected(2));
}

/// Forwards one connection to an address, at no more than a kilobyte per millisecond.
fn thin_link(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let (sender, _) = listener.accept().unwrap();
        let receiver = TcpStream::connect(to).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &receiver, &mut &sender));
            while let Ok(1..) = io::copy(&mut (&sender).take(1), &mut &receiver) {
                let mut chunk = [0; 1000];
                sender.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
                let length = (&sender).read(&mut chunk).unwrap_or(0);
                sender.set_read_timeout(None).unwrap();
                let _ = (&receiver).write_all(&chunk[..length]);
                thread::sleep(Duration::from_millis(1));
            }
        });
    });
    address
}

#[test]
fn both_ends_hear_of_a_message_that_arrives_slowly() {
    let (receiver, mut second) = TcpNetwork::bind(identity(2), "127.0.0.1:0").unwrap();
    let (network, mut first) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    network.set_peer(2, thin_link(receiver.local_addr()).to_string());
    wait_until_connected(&mut first, &mut second);
    let long = message(1, 2, 300_000);
    first.send_message(2, long.clone());
    wait_for_hint(&mut first, Hint::Streaming(2));
    let mut hints = Vec::new();
    wait_until("the whole message", || {
        let messages = second.receive_messages();
        hints.extend(second.get_pending_hints());
        messages.contains(&long)
    });
    hints.retain(|hint| *hint != Hint::Reconnected(1));
    assert_eq!(hints.first(), Some(&Hint::Streaming(1)));
}

pub(crate) type Addresses = BTreeMap<usize, String>;

/// The cluster, the founders, the sender, the receiver, and the addresses that the sender knows.
pub(crate) type Handshake = (u64, Vec<usize>, usize, usize, Addresses);

/// The magic number, and the oldest and the newest protocol version.
pub(crate) const MAGIC: &[u8] = b"LRAFT\n\x01\x01";
pub(crate) const ALIVE: u8 = 1;

fn handshake_of(cluster: u64, from: usize, to: usize, addresses: Addresses) -> Vec<u8> {
    let handshake: Handshake = (cluster, Vec::new(), from, to, addresses);
    [MAGIC, &frame(&postcard::to_stdvec(&handshake).unwrap())].concat()
}

pub(crate) fn handshake(from: usize, to: usize) -> Vec<u8> {
    handshake_with(from, to, Addresses::new())
}

pub(crate) fn handshake_with(from: usize, to: usize, addresses: Addresses) -> Vec<u8> {
    handshake_of(CLUSTER, from, to, addresses)
}

pub(crate) fn frame(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

#[test]
fn a_connection_that_sends_nonsense_or_nothing_is_closed() {
    let (receiver, mut second) = TcpNetwork::<Bytes>::bind(identity(2), "127.0.0.1:0").unwrap();
    let encoded = |from_id| frame(&postcard::to_stdvec(&message(from_id, 2, 1)).unwrap());
    for (what, bytes) in [
        ("another protocol", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        ("another cluster", [handshake_of(CLUSTER + 1, 1, 2, [].into()), encoded(1)].concat()),
        ("another receiver", [handshake(1, 3), encoded(1)].concat()),
        ("a length above the limit", [handshake(1, 2), vec![0xff; 4]].concat()),
        ("no message", [handshake(1, 2), frame(&[0xff; 20])].concat()),
        ("another sender", [handshake(1, 2), encoded(3)].concat()),
        ("nothing", Vec::new()),
    ] {
        let mut stream = TcpStream::connect(receiver.local_addr()).unwrap();
        stream.write_all(&bytes).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        // An open connection gets a byte each second.
        let reports = stream.take(30).read_to_end(&mut Vec::new());
        let is_reset =
            reports.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
        assert!(is_reset || reports.is_ok_and(|count| count < 30), "{what}");
        assert_eq!(second.receive_messages(), [], "{what}");
    }
    let mut stream = TcpStream::connect(receiver.local_addr()).unwrap();
    stream.write_all(&[handshake(1, 2), encoded(1)].concat()).unwrap();
    wait_until("the right message", || second.receive_messages() == [message(1, 2, 1)]);
}

#[test]
fn a_peer_that_responds_with_nonsense_is_left() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (network, _endpoint) = TcpNetwork::<Bytes>::bind(identity(1), "127.0.0.1:0").unwrap();
    network.set_peer(2, listener.local_addr().unwrap().to_string());
    // Send garbage both in place of the first report and after it.
    for nonsense in [&b"S"[..], &[ALIVE, b'S']] {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(nonsense).unwrap();
        // Keep sending reports, because silence would close the connection too.
        wait_until("the end of the connection", || stream.write_all(&[ALIVE]).is_err());
    }
}

#[test]
fn a_replica_joins_with_a_snapshot_and_takes_over() {
    let start = |id| -> (_, Replica) {
        let (network, endpoint) = TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap();
        let config = Config::new([1], 2);
        let storage = MemoryStorage::default();
        let machine = Plain::default();
        (network, Handle::start(config, endpoint, storage, machine, Add::default()).unwrap())
    };
    let (first_network, first) = start(1);
    first.wait_for(|status| status.commit > 0).unwrap();
    for _ in 0..10 {
        first.submit(1).unwrap();
    }
    let (second_network, second) = start(2);
    second_network.set_peer(1, first_network.local_addr().to_string());
    first.add_voter(2).unwrap();
    first.transfer_leadership(2).unwrap();
    assert_eq!(second.submit(1), Ok(11));
}

#[test]
fn a_peer_that_keeps_sending_the_same_nonsense_is_reported_once() {
    keep_warnings();
    let (network, _endpoint) = TcpNetwork::<Bytes>::bind(identity(1), "127.0.0.1:0").unwrap();
    for _ in 0..3 {
        let mut stream = TcpStream::connect(network.local_addr()).unwrap();
        stream.write_all(&handshake(2, 4712)).unwrap();
        // The warning is logged before the connection is closed.
        let _ = stream.read_to_end(&mut Vec::new());
    }
    assert_eq!(warnings_with("replica 2 was trying to reach replica 4712"), 1);
}

const LARGE: usize = 400_000;

#[test]
fn a_backlog_travels_in_messages_of_about_a_megabyte() {
    let (receiver, mut second) = TcpNetwork::bind(identity(2), "127.0.0.1:0").unwrap();
    let (network, mut first) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    network.set_peer(2, receiver.local_addr().to_string());
    wait_until_connected(&mut first, &mut second);
    let mut backlog = message(1, 2, LARGE);
    let Body::Append { entries, .. } = &mut backlog.body else { unreachable!() };
    *entries = vec![entries[0].clone(); 5];
    first.send_message(2, backlog);
    let mut parts = Vec::new();
    wait_until("all entries", || {
        for message in second.receive_messages() {
            let Body::Append { prev, entries, .. } = message.body else { unreachable!() };
            if entries[0].transitions[0].len() == LARGE {
                parts.push((prev.index, entries.len()));
            }
        }
        parts.iter().map(|(_, count)| count).sum::<usize>() == 5
    });
    assert_eq!(parts, [(0, 2), (2, 2), (4, 1)]);
}

#[test]
fn large_commands_that_wait_together_do_not_become_one_entry() {
    let (_, endpoint) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    let mut storage = MemoryStorage::default();
    let config = Config::new([1], 0);
    let machine = Outbox::<String>::default();
    let replica =
        Handle::start(config, endpoint, storage.clone(), machine, Command::default()).unwrap();
    wait_until("a leader", || replica.read(|_| ()).is_ok());
    let commands = [(); 5].map(|()| Command::from("x".repeat(LARGE)));
    replica.enqueue(|outbox| outbox.pending.extend(commands)).unwrap();
    let mut sizes = Vec::new();
    wait_until("all commands", || {
        let LogUpdate { entries, .. } = storage.load().unwrap().unwrap();
        sizes = entries[1..].iter().map(|entry| entry.transitions.len()).collect();
        sizes.iter().sum::<usize>() == 5
    });
    assert_eq!(sizes, [2, 2, 1]);
}

#[test]
fn a_replica_with_other_founders_is_kept_out_and_cannot_change_its_mind() {
    keep_warnings();
    let parent = tempfile::tempdir().unwrap();
    let dir = |id: usize| parent.path().join(id.to_string());
    let addresses = [free_address(), free_address()];
    let open = |id, founder| {
        Replica::open(Config::new([founder], 0), dir(id), (1..).zip(&addresses), Plain::default())
    };
    for id in [1, 2] {
        little_raft_cluster::create(dir(id), CLUSTER.into(), id).unwrap();
    }
    let _first = open(1, 1).unwrap();
    let second = open(2, 2).unwrap();
    wait_until("a warning", || warnings_with("replica 2 was started with the founders {2}") > 0);
    drop(second);
    assert_eq!(open(2, 1).unwrap_err().kind(), io::ErrorKind::InvalidInput);
}
