//! How replicas learn each other's addresses, and when they stop dialing them.

use crate::support::*;
use crate::wire::*;
use little_raft::{Cluster, Hint, Status};
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::{Config, Host};
use std::net::{TcpListener, TcpStream};
use test_support::free_address;

#[test]
fn a_replica_answers_a_leader_that_it_was_not_told_about_even_after_that_has_moved() {
    let mut old = Peer::new(1);
    for mut leader in [4, 4].map(Peer::new) {
        leader.set_peer(1, old.address());
        leader.reach(&mut old);
        old.reach(&mut leader);
    }
}

#[test]
fn a_replica_without_a_leader_introduces_itself_again_and_again() {
    let address = free_address();
    let mut joiner = Peer::new(4);
    joiner.set_peer(1, &address);
    for start in 0..2 {
        let mut leader = Peer::on(TcpNetwork::bind(identity(1), &address).unwrap(), "test");
        wait_until("a heartbeat", || {
            Cluster::<String>::register_status(&mut joiner.endpoint, Status::default());
            leader.poll().send(4, start, Vec::new());
            joiner.poll().messages.contains(&append(1, 4, start, Vec::new()))
        });
    }
}

#[test]
fn a_second_process_with_the_id_of_a_configured_peer_is_ignored() {
    keep_warnings();
    let [mut peer, mut original, mut copy] = [1, 4712, 4712].map(Peer::new);
    peer.set_peer(4712, original.address());
    wait_until("a warning", || {
        copy.dial(1, peer.address());
        assert_eq!(peer.poll().messages, []);
        warnings_with("claims to be replica 4712") > 0
    });
    peer.reach(&mut original);
}

#[test]
fn a_message_for_another_replica_is_reported() {
    keep_warnings();
    let [mut peer, mut confused] = [1, 2].map(Peer::new);
    wait_until("a warning", || {
        confused.dial(4713, peer.address());
        assert_eq!(peer.poll().messages, []);
        warnings_with("takes it for replica 4713") > 0
    });
}

#[test]
fn a_missing_address_is_reported_once() {
    keep_warnings();
    let mut peer = Peer::new(1);
    let mut send_three = || {
        (0..3).for_each(|_| peer.send(4711, 0, Vec::new()));
        warnings_with("has no address for replica 4711")
    };
    // The replica may be about to introduce itself.
    assert_eq!(send_three(), 0);
    wait_until("the warning", || send_three() > 0);
    assert_eq!(send_three(), 1);
}

#[test]
fn a_peer_that_claims_many_ids_only_keeps_the_last() {
    let [mut peer, mut faulty] = [1, 2].map(Peer::new);
    faulty.set_peer(1, peer.address());
    faulty.reach(&mut peer);
    faulty.endpoint.send_message(1, append::<String>(3, 1, 0, Vec::new()));
    wait_until("the message", || !peer.poll().messages.is_empty());
    drop(faulty);
    wait_until("a hint", || peer.poll().hints.contains(&Hint::Down(3)));
    assert!(!peer.hints.contains(&Hint::Down(2)));
}

#[test]
fn we_stop_dialing_a_replica_that_is_down_but_keep_its_address() {
    keep_warnings();
    let [configured, learned] = [2, 3].map(|id| (id, free_address()));
    let start = |(id, address): &(usize, String)| {
        Peer::on(TcpNetwork::bind(identity(*id), address).unwrap(), "test")
    };
    let mut peer = Peer::new(1);
    peer.dial(2, start(&configured).address());
    let mut caller = start(&learned);
    caller.set_peer(1, peer.address());
    caller.reach(&mut peer);
    drop(caller);
    for replica @ (_, address) in &[configured, learned] {
        wait_for_warning(&format!("{} has stopped dialing {address}", peer.address()));
        peer.reach(&mut start(replica));
    }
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
    let [mut peer, mut stale] = [1, 2].map(Peer::new);
    stale.set_peer(1, peer.address());
    stale.reach(&mut peer);
    peer.dial(2, free_address());
    peer.wait_for_hint(Hint::Down(2));
}
