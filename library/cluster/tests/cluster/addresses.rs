//! How replicas that go by their IDs learn each other's addresses, and when they forget them.

use crate::support::{wait_for_status, *};
use crate::wire::*;
use little_raft::Hint;
use little_raft_cluster::transport::TcpNetwork;
use little_raft_cluster::{Config, Handle, Host};
use std::net::{TcpListener, TcpStream};
use test_support::free_address;

#[test]
fn replicas_learn_addresses_from_each_other() {
    let [mut first, mut second, mut third] = [1, 2, 3].map(Peer::new);
    // The two newer replicas only know the first.
    second.network.set_peer(1, first.address());
    third.network.set_peer(1, first.address());
    third.reach(&mut second);
    second.reach(&mut third);
    first.reach(&mut second);
}

#[test]
fn a_missing_address_is_reported_once() {
    keep_warnings();
    let mut peer = Peer::new(1);
    for _ in 0..3 {
        peer.send(4711, 0, Vec::new());
    }
    assert_eq!(warnings_with("has no address for replica 4711"), 1);
}

#[test]
fn messages_to_many_unknown_replicas_do_not_keep_us_from_learning_an_address() {
    let [mut first, mut second] = [1, 2].map(Peer::new);
    for unknown in 10_000..11_000 {
        first.send(unknown, 0, Vec::new());
    }
    second.network.set_peer(1, first.address());
    first.reach(&mut second);
}

/// Starts a replica of a group that was founded by replica 1.
fn start(id: usize) -> (TcpNetwork, Handle<Sum>) {
    let network = TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap();
    let endpoint = network.endpoint("main", [1]).unwrap();
    (
        network,
        Handle::start(Config::for_tests(1), endpoint, Memory::default(), Sum::default()).unwrap(),
    )
}

/// Whether a replica tells a new peer where the replica `id` is.
fn passes_on(network: &TcpNetwork, id: usize) -> bool {
    advertised_by(network).contains_key(&id.to_string())
}

fn advertised_by(network: &TcpNetwork) -> Locations {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    network.set_peer(99, peer.local_addr().unwrap().to_string());
    let (stream, _) = peer.accept().unwrap();
    let (.., locations): Hello = postcard::from_bytes(&read_hello(&stream)).unwrap();
    locations
}

#[test]
fn the_address_of_a_replica_that_is_down_is_kept_until_it_is_removed() {
    keep_warnings();
    let (network, leader) = start(1);
    let (learner_network, learner) = start(4713);
    learner_network.set_peer(1, network.local_addr().unwrap().to_string());
    insist(|| leader.add_learner("4713").wait());
    wait_for_status(&learner, |status| status.commit > 0);
    drop((learner, learner_network));
    wait_for_warning("replica 1 cannot reach 4713 at");
    assert!(passes_on(&network, 4713));

    leader.remove_member("4713").wait().unwrap();
    wait_until("the address to be forgotten", || !passes_on(&network, 4713));
}

#[test]
fn the_address_of_a_replica_that_reaches_us_is_kept_even_if_we_cannot_reach_it_yet() {
    keep_warnings();
    let (network, _replica) = start(1);
    let hello = hello(4714, 1, Some(free_address()));
    let (stream, _) = connect(network.local_addr().unwrap(), &postcard::to_stdvec(&hello).unwrap());
    wait_for_warning("replica 1 cannot reach 4714");
    assert!(passes_on(&network, 4714));

    drop(stream);
    wait_until("the address to be forgotten", || !passes_on(&network, 4714));
}

#[test]
fn an_address_that_the_user_has_set_is_kept_even_if_nobody_answers_there() {
    keep_warnings();
    let (network, _replica) = start(1);
    network.set_peer(4715, free_address());
    wait_for_warning("replica 1 cannot reach 4715");
    assert!(passes_on(&network, 4715));
}

#[test]
fn a_host_on_port_0_advertises_the_port_that_it_got() {
    let disks = Disks::new(1, 0);
    let host = Host::open(disks.dir(1), CLUSTER, "127.0.0.1:0").unwrap();
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config::new([peer.local_addr().unwrap().to_string()]);
    let _replica = host.start("main", config, Sum::default()).unwrap();
    let (stream, _) = peer.accept().unwrap();
    let (_, _, _, _, from, ..): Hello = postcard::from_bytes(&read_hello(&stream)).unwrap();
    assert_eq!(from, host.address());
    TcpStream::connect(from).unwrap();
}

#[test]
fn a_stale_learned_address_does_not_hide_that_a_peer_is_down() {
    let [mut peer, new_tenant] = [1, 3].map(Peer::new);
    let hello = hello(2, 1, Some(new_tenant.address()));
    connect(peer.network.local_addr().unwrap(), &postcard::to_stdvec(&hello).unwrap());
    peer.network.set_peer(2, free_address());
    peer.wait_for_hint(Hint::Down(2));
}
