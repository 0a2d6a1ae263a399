//! The network over TCP, with endpoints that the test drives, and with whole replicas.

use little_raft::{Body, Cluster, Entry, Hint, LogId, Message};
use little_raft_cluster::{
    Command, Config, Endpoint, Handle, MemoryStorage, Plain, State, TcpNetwork,
};
use little_raft_sim::free_address;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// No condition takes this long, however busy the machine is.
const DEADLINE: Duration = Duration::from_secs(60);

type Bytes = Vec<u8>;

fn message(from_id: usize, to_id: usize, length: usize) -> Message<Bytes> {
    let entry = Entry { term: 1, transitions: Arc::new(vec![vec![7; length]]), membership: None };
    let prev = LogId::default();
    let body = Body::Append { prev, entries: vec![entry], commit: 0, sent_at: Duration::ZERO };
    Message { from_id, to_id, term: 1, body }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Sends short messages until one arrives. Those before the connection are dropped.
fn wait_until_connected(from: &mut Endpoint<Bytes>, to: &mut Endpoint<Bytes>) {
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
    let (_, mut second) = TcpNetwork::bind(2, &address).unwrap();
    let (network, mut first) = TcpNetwork::bind(1, "127.0.0.1:0").unwrap();
    network.set_peer(2, &address);
    wait_until_connected(&mut first, &mut second);
    first.receive_messages();
    assert_eq!(first.get_pending_hints(), []);
    drop(second);
    wait_for_hint(&mut first, Hint::Down(2));
    let (_, mut second) = TcpNetwork::bind(2, &address).unwrap();
    wait_until_connected(&mut first, &mut second);
}

/// Passes one connection on to an address, a kilobyte each millisecond or less.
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
    let (receiver, mut second) = TcpNetwork::bind(2, "127.0.0.1:0").unwrap();
    let (network, mut first) = TcpNetwork::bind(1, "127.0.0.1:0").unwrap();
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
    assert_eq!(hints.first(), Some(&Hint::Streaming(1)));
}

fn handshake(from: u64, to: u64) -> Vec<u8> {
    [*b"LRAFT/1\n", to.to_le_bytes(), from.to_le_bytes()].concat()
}

fn frame(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

#[test]
fn a_connection_that_sends_nonsense_or_nothing_is_closed() {
    let (receiver, mut second) = TcpNetwork::<Bytes>::bind(2, "127.0.0.1:0").unwrap();
    let encoded = |from_id| frame(&postcard::to_stdvec(&message(from_id, 2, 1)).unwrap());
    for (what, bytes) in [
        ("another protocol", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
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
    let (network, _endpoint) = TcpNetwork::<Bytes>::bind(1, "127.0.0.1:0").unwrap();
    network.set_peer(2, listener.local_addr().unwrap().to_string());
    const ALIVE: u8 = 1;
    // Instead of the first report, and after it.
    for nonsense in [&b"S"[..], &[ALIVE, b'S']] {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(nonsense).unwrap();
        // Silence would end the connection too.
        wait_until("the end of the connection", || stream.write_all(&[ALIVE]).is_err());
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    value: i64,
}

impl State for Sum {
    type Command = i64;

    fn apply(&mut self, amount: i64) {
        self.value += amount;
    }
}

#[test]
fn a_replica_joins_with_a_snapshot_and_takes_over() {
    let start = |id| {
        let (network, endpoint) = TcpNetwork::bind(id, "127.0.0.1:0").unwrap();
        let config = Config { founders: [1].into(), snapshot_delta: 2, ..Config::default() };
        let storage = MemoryStorage::default();
        let machine = Plain(Sum::default());
        (network, Handle::start(config, endpoint, storage, machine, Command::default()).unwrap())
    };
    let (first_network, first) = start(1);
    first.wait_for(|status| status.commit > 0).unwrap();
    for _ in 0..10 {
        first.submit(1).unwrap();
    }
    let (second_network, second) = start(2);
    first_network.set_peer(2, second_network.local_addr().to_string());
    second_network.set_peer(1, first_network.local_addr().to_string());
    first.change_members([1], [2]).unwrap();
    wait_until("a second voter", || first.change_members([1, 2], []).is_ok());
    first.transfer_leadership(2).unwrap();
    assert_eq!(second.submit_then(1, |sum| sum.value), Ok(11));
}
