//! The data directories and the connections of this release, of earlier ones, and of later ones.

use crate::tcp::{Bytes, MAGIC, frame, handshake, identity, message};
use crate::{DEADLINE, Replica, keep_warnings, wait_until, warnings_with};
use little_raft::Cluster;
use little_raft_cluster::{Config, Handle, Plain, TcpNetwork};
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use test_support::fixtures;

fn open(dir: &Path) -> io::Result<Replica> {
    let mut config = Config::for_tests(1);
    config.snapshot_delta = 3;
    let replica = Handle::open(config, dir, [(1, "127.0.0.1:0")], Plain::default())?;
    replica.wait_for(|status| status.leader == Some(1)).unwrap();
    Ok(replica)
}

fn write_dir(dir: &Path) {
    little_raft_disk::create(dir, identity(1).cluster, 1).unwrap();
    let replica = open(dir).unwrap();
    for amount in [1, 20, 300, 4000] {
        replica.submit(amount).unwrap();
    }
    replica.stop().unwrap();
}

#[test]
fn a_replica_starts_with_the_directory_of_every_release() {
    for dir in fixtures("cluster", write_dir) {
        assert_eq!(open(dir.path()).unwrap().submit(50_000), Ok(54_321));
    }
}

#[test]
fn founders_in_a_newer_format_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    little_raft_disk::create(&dir, identity(1).cluster, 1).unwrap();
    fs::write(dir.path().join("founders"), "little_raft_cluster founders 2\n1").unwrap();
    let error = open(dir.path()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert!(error.to_string().contains("format version 2"), "{error}");
}

fn read_frame(mut stream: &TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut bytes).unwrap();
    frame(&bytes)
}

/// Records what replica 1 sends to replica 2: its handshake, and one message.
fn write_connection(dir: &Path) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (network, mut endpoint) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    // Whoever receives this handshake dials us back, and must not reach some other test by chance.
    network.set_peer(1, "127.0.0.1:1");
    network.set_peer(2, listener.local_addr().unwrap().to_string());
    let (mut stream, _) = listener.accept().unwrap();
    let mut sent = vec![0; MAGIC.len()];
    stream.read_exact(&mut sent).unwrap();
    sent.extend(read_frame(&stream));
    stream.write_all(&[1]).unwrap();
    endpoint.send_message(2, message(1, 2, 3));
    sent.extend(read_frame(&stream));
    fs::write(dir.join("sent"), sent).unwrap();
}

/// Sends these bytes, and returns the connection along with the version that the receiver chose.
fn connect(address: SocketAddr, bytes: &[u8]) -> (TcpStream, u8) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(bytes).unwrap();
    let mut version = [0];
    stream.read_exact(&mut version).unwrap();
    (stream, version[0])
}

#[test]
fn a_connection_from_every_release_is_understood() {
    for dir in fixtures("tcp", write_connection) {
        let (network, mut receiver) = TcpNetwork::bind(identity(2), "127.0.0.1:0").unwrap();
        let _open = connect(network.local_addr(), &fs::read(dir.path().join("sent")).unwrap());
        wait_until("the message", || receiver.receive_messages() == [message(1, 2, 3)]);
    }
}

/// The handshake of a release that speaks these versions, and has appended a field.
fn newer_handshake(oldest: u8, newest: u8) -> Vec<u8> {
    let fields = [&handshake(1, 2)[MAGIC.len() + 4..], b"\x01\x02eu"].concat();
    [b"LRAFT\n", &[oldest, newest][..], &frame(&fields)].concat()
}

#[test]
fn a_newer_release_is_told_to_use_our_version() {
    let (network, mut receiver) = TcpNetwork::bind(identity(2), "127.0.0.1:0").unwrap();
    let (mut stream, version) = connect(network.local_addr(), &newer_handshake(1, 2));
    assert_eq!(version, 1);
    stream.write_all(&frame(&postcard::to_stdvec(&message(1, 2, 3)).unwrap())).unwrap();
    wait_until("the message", || receiver.receive_messages() == [message(1, 2, 3)]);
}

#[test]
fn without_a_common_version_both_sides_say_so() {
    keep_warnings();
    let (network, _endpoint) = TcpNetwork::<Bytes>::bind(identity(2), "127.0.0.1:0").unwrap();
    let (_, refusal) = connect(network.local_addr(), &newer_handshake(2, 3));
    assert_eq!(refusal, 0);
    wait_until("the receiver's warning", || warnings_with("protocol versions 2 to 3") > 0);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    network.set_peer(3, listener.local_addr().unwrap().to_string());
    listener.set_nonblocking(true).unwrap();
    let mut streams = Vec::new();
    wait_until("the sender's warning", || {
        if let Ok((mut stream, _)) = listener.accept() {
            stream.write_all(&[refusal]).unwrap();
            streams.push(stream);
        }
        warnings_with("no protocol version in common") > 0
    });
}
