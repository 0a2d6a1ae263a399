//! How replicas on TCP learn each other's addresses, and when they forget them.

use crate::tcp::{ALIVE, Addresses, Bytes, Handshake, MAGIC};
use crate::tcp::{handshake_with, identity, message, wait_until_connected};
use crate::{Add, DEADLINE, Replica, Sum, keep_warnings, wait_until, warnings_with};
use little_raft::Cluster;
use little_raft_cluster::{Config, Handle, MemoryStorage, Plain, TcpNetwork};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use test_support::free_address;

#[test]
fn replicas_learn_addresses_from_each_other() {
    let bind = |id| TcpNetwork::<Bytes>::bind(identity(id), "127.0.0.1:0").unwrap();
    let (first_network, mut first) = bind(1);
    let (second_network, mut second) = bind(2);
    let (third_network, mut third) = bind(3);
    // The two newer ones only know the first.
    for network in [second_network, third_network] {
        network.set_peer(1, first_network.local_addr().to_string());
    }
    wait_until_connected(&mut third, &mut second);
    wait_until_connected(&mut second, &mut third);
    wait_until_connected(&mut first, &mut second);
}

#[test]
fn a_missing_address_is_reported_once() {
    keep_warnings();
    let (_, mut endpoint) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    for _ in 0..3 {
        endpoint.send_message(4711, message(1, 4711, 1));
    }
    assert_eq!(warnings_with("has no address for replica 4711"), 1);
}

#[test]
fn messages_to_many_unknown_replicas_do_not_keep_us_from_learning_an_address() {
    let (network, mut first) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    for unknown in 10_000..11_000 {
        first.send_message(unknown, message(1, unknown, 1));
    }
    let (second_network, mut second) = TcpNetwork::bind(identity(2), "127.0.0.1:0").unwrap();
    second_network.set_peer(1, network.local_addr().to_string());
    wait_until_connected(&mut second, &mut first);
    wait_until_connected(&mut first, &mut second);
}

/// Reads the beginning of a connection, and returns the addresses in its handshake.
fn read_handshake(mut stream: &TcpStream) -> Addresses {
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.read_exact(&mut [0; MAGIC.len()]).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut bytes).unwrap();
    let (.., addresses): Handshake = postcard::from_bytes(&bytes).unwrap();
    addresses
}

#[test]
fn setting_the_same_address_again_keeps_the_connection() {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = peer.local_addr().unwrap().to_string();
    let (network, mut endpoint) = TcpNetwork::bind(identity(1), "127.0.0.1:0").unwrap();
    network.set_peer(2, &address);
    let (mut stream, _) = peer.accept().unwrap();
    read_handshake(&stream);
    stream.write_all(&[ALIVE]).unwrap();
    network.set_peer(2, &address);
    endpoint.send_message(2, message(1, 2, 1));
    stream.read_exact(&mut [0]).expect("the message arrives through the first connection");
}

/// Starts a replica of a cluster that was founded by replica 1.
fn start(id: usize) -> (TcpNetwork<Add, Sum>, Replica) {
    let (network, endpoint) = TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap();
    let config = Config::for_tests(1);
    let storage = MemoryStorage::default();
    let replica = Handle::start(config, endpoint, storage, Plain::default(), Add::default());
    (network, replica.unwrap())
}

/// Whether a replica tells a new peer where the replica `id` is.
fn passes_on(network: &TcpNetwork<Add, Sum>, id: usize) -> bool {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    network.set_peer(99, peer.local_addr().unwrap().to_string());
    let (stream, _) = peer.accept().unwrap();
    let addresses = read_handshake(&stream);
    network.remove_peer(99);
    addresses.contains_key(&id)
}

#[test]
fn the_address_of_a_replica_that_is_down_is_kept_until_it_is_removed() {
    keep_warnings();
    let (network, leader) = start(1);
    let (learner_network, learner) = start(4713);
    learner_network.set_peer(1, network.local_addr().to_string());
    wait_until("a learner", || leader.change_members([1], [4713]).is_ok());
    learner.wait_for(|status| status.commit > 0).unwrap();
    drop(learner);
    wait_until("a warning", || warnings_with("replica 1 cannot reach 4713") > 0);
    assert!(passes_on(&network, 4713));

    leader.remove_member(4713).unwrap();
    wait_until("the address to be forgotten", || !passes_on(&network, 4713));
}

#[test]
fn the_address_of_a_replica_that_reaches_us_is_kept_even_if_we_cannot_reach_it_yet() {
    keep_warnings();
    let (network, _replica) = start(1);
    let mut stream = TcpStream::connect(network.local_addr()).unwrap();
    stream.write_all(&handshake_with(4714, 1, [(4714, free_address())].into())).unwrap();
    wait_until("a warning", || warnings_with("replica 1 cannot reach 4714") > 0);
    assert!(passes_on(&network, 4714));

    drop(stream);
    wait_until("the address to be forgotten", || !passes_on(&network, 4714));
}

#[test]
fn an_address_that_the_user_has_set_is_kept_even_if_nobody_answers_there() {
    keep_warnings();
    let (network, _replica) = start(1);
    network.set_peer(4715, free_address());
    wait_until("a warning", || warnings_with("replica 1 cannot reach 4715") > 0);
    assert!(passes_on(&network, 4715));
}
