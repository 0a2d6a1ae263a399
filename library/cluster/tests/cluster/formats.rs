//! The data directories and the connections of this release, of earlier ones, and of later ones.

use crate::support::*;
use crate::wire::*;
use little_raft_cluster::{Config, Handle, TcpNetwork, create};
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use test_support::fixtures;

fn open(dir: &Path) -> io::Result<Handle<Sum>> {
    Handle::open(Config::for_tests(1), dir, [(1, "127.0.0.1:0")], Sum::default())
}

fn write_dir(dir: &Path) {
    create(dir, identity(1).cluster, 1).unwrap();
    let replica = open(dir).unwrap();
    replica.submit(21).wait().unwrap();
    replica.snapshot().wait().unwrap();
    replica.submit(4300).wait().unwrap();
}

#[test]
fn a_replica_starts_with_the_directory_of_every_release() {
    for dir in fixtures("cluster", write_dir) {
        let replica = open(dir.path()).unwrap();
        assert_eq!(replica.read_stale(|sum| sum.value), Ok(4321));
        assert_eq!(replica.submit(50_000).wait(), Ok(54_321));
    }
}

#[test]
fn a_manifest_that_is_damaged_or_in_a_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_dir(dir.path());
    let path = dir.path().join("manifest");
    let intact = fs::read_to_string(&path).unwrap();
    fs::write(&path, intact.replace("group main 1\n", "")).unwrap();
    assert_eq!(open(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);
    fs::write(&path, intact.replace("little_raft_cluster 1", "little_raft_cluster 2")).unwrap();
    assert!(open(dir.path()).unwrap_err().to_string().contains("format version 2"));
}

/// Starts a replica of a group whose only founder is replica 1.
fn start(id: usize) -> (TcpNetwork, Handle<Sum>) {
    let network = TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap();
    // Whoever receives our handshake dials us back, and must not reach some other test by chance.
    network.set_peer(id, "127.0.0.1:1");
    let endpoint = network.endpoint("main", [1]).unwrap();
    (network, Handle::start(calm(1), endpoint, Memory::default(), Sum { value: 40 }).unwrap())
}

/// Records what a leader sends to a new learner: its handshake, heartbeats, a snapshot and entries.
fn write_connection(dir: &Path) {
    let (network, leader) = start(1);
    let (learner_network, learner) = start(2);
    let sent = std::sync::Arc::new(parking_lot::Mutex::new(Vec::new()));
    let record = sent.clone();
    let record = std::sync::Arc::new(move |_, bytes: &mut Vec<u8>| record.lock().extend(&*bytes));
    network.set_peer(2, "127.0.0.1:1");
    learner_network.set_peer(1, network.local_addr().unwrap().to_string());
    network.set_peer(
        2,
        crate::proxy::proxy(learner_network.local_addr().unwrap().to_string(), record),
    );
    leader.submit(2).wait().unwrap();
    leader.change_members([1], [2]).wait().unwrap();
    wait_until("the learner", || learner.read_stale(|sum| sum.value) == Ok(42));
    let sent: Vec<u8> = sent.lock().clone();
    fs::write(dir.join("sent"), sent).unwrap();
}

#[test]
fn a_connection_from_every_release_is_understood() {
    for dir in fixtures("tcp", write_connection) {
        let (network, learner) = start(2);
        let mut stream = TcpStream::connect(network.local_addr().unwrap()).unwrap();
        stream.write_all(&fs::read(dir.path().join("sent")).unwrap()).unwrap();
        wait_until("the state", || learner.read_stale(|sum| sum.value) == Ok(42));
    }
}

/// The handshake of a release that speaks these versions, and has appended a field.
fn newer_hello(oldest: u8, newest: u8) -> Vec<u8> {
    let mut hello = postcard::to_stdvec(&(hello(1, 2, Addresses::new()), "eu")).unwrap();
    hello[1..3].copy_from_slice(&[oldest, newest]);
    hello
}

#[test]
fn a_newer_release_is_told_to_use_our_version() {
    let peer = Peer::new(2);
    let (_, answer) = connect(peer.network.local_addr().unwrap(), &newer_hello(1, 2));
    assert_eq!(answer, WELCOME);
}

#[test]
fn without_a_common_version_both_sides_say_so() {
    keep_warnings();
    let peer = Peer::new(2);
    let (_, refusal) = connect(peer.network.local_addr().unwrap(), &newer_hello(2, 3));
    assert_eq!(refusal[0], REFUSAL);
    wait_for_warning("protocol versions 2 to 3");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    peer.network.set_peer(3, listener.local_addr().unwrap().to_string());
    wait_until("the sender's warning", || {
        let (mut stream, _) = listener.accept().unwrap();
        read_hello(&stream);
        stream.write_all(&frame(&refusal)).unwrap();
        warnings_with("it refuses the connection: replica 1 speaks protocol versions 2 to 3") > 0
    });
}
