//! What clients and strangers may send.

use super::rig::{End, Rig, SECOND};
use crate::config::NodeID;
use crate::proto::frame::{Code, HEADER, Kind, write_frame};
use crate::proto::handshake::{Handshake, PeerInfo};
use crate::proto::log::{Command, IdempotencyKey, SessionCall};
use crate::proto::message::{AdminRequest, BootstrapRequest, PeerMessage};
use crate::server::io::{Allowed, Event};

fn is_open(rig: &Rig, host: usize, end: End) -> bool {
    rig.far_end(end).is_some_and(|far| rig.server(host).io.is_open(far.connection))
}

/// Connects to a machine with the handshake of a node.
fn pose_as(rig: &mut Rig, host: usize, info: PeerInfo) -> End {
    let end = rig.open(host);
    let mut handshake = Vec::new();
    Handshake::Peer(Box::new(info)).write(&mut handshake);
    rig.send(end, &handshake);
    rig.settle();
    end
}

#[test]
fn a_connection_that_breaks_the_protocol_is_closed() {
    let mut rig = Rig::cluster(1);
    let early = rig.open(1);
    rig.request(early, Kind::Backup, &false);
    assert!(!is_open(&rig, 1, early), "it has sent no handshake");
    let posing = rig.ask(1, Kind::Peer, &PeerMessage::Keepalive).client;
    assert!(!is_open(&rig, 1, posing), "a client is no peer");
    let enabling =
        rig.ask(1, Kind::Command, &Command::Enable { capabilities: vec!["steal"] }).client;
    assert!(!is_open(&rig, 1, enabling), "only the leader may write that");
    let honest = rig.ask(1, Kind::Command, &Command::Open).client;
    assert!(is_open(&rig, 1, honest));
}

#[test]
fn a_stranger_that_claims_to_be_a_node_gets_no_service_and_little_memory() {
    let mut rig = Rig::cluster(2);
    let stranger = pose_as(&mut rig, 1, PeerInfo::default());
    for sent in [
        rig.request(stranger, Kind::Admin, &AdminRequest::Remove { node: NodeID(2) }),
        rig.request(stranger, Kind::Admin, &AdminRequest::Bootstrap(BootstrapRequest::new(2))),
        rig.request(stranger, Kind::ReadIndex, &()),
    ] {
        assert_eq!(rig.wait(sent).code, Code::NoLeader);
    }
    let far = rig.far_end(stranger).unwrap();
    let mut large = Vec::new();
    write_frame(&mut large, Kind::Raft, 0, |to| to.extend(vec![0; 1_000_000]));
    rig.deliver(far, &large[..HEADER]);
    rig.settle();
    assert!(!is_open(&rig, 1, stranger));
}

#[test]
fn a_node_that_we_have_not_dialed_proves_nothing() {
    let mut rig = Rig::cluster(2);
    let mut witness = rig.server(2).peers.own().clone();
    for met in witness.identity.peers.values_mut() {
        met.counter += 1;
    }
    let stranger = pose_as(&mut rig, 1, witness);
    rig.request(stranger, Kind::Peer, &PeerMessage::LostEntries { acknowledged: 9 });
    rig.advance(SECOND);
    assert!(rig.is_ready(1));
}

#[test]
fn a_connection_with_the_certificate_of_a_client_cannot_be_a_node() {
    let mut rig = Rig::cluster(2);
    let mut handshake = Vec::new();
    Handshake::Peer(Box::new(rig.server(2).peers.own().clone())).write(&mut handshake);
    let end = rig.open(1);
    let connection = rig.far_end(end).unwrap().connection;
    rig.event(1, Event::Accepted { connection, remote: String::new(), allowed: Allowed::CLIENT });
    rig.send(end, &handshake);
    rig.settle();
    assert!(!is_open(&rig, 1, end));
}

#[test]
fn a_connection_to_a_port_for_nodes_cannot_be_a_client() {
    let mut rig = Rig::cluster(1);
    let mut handshake = Vec::new();
    Handshake::Client.write(&mut handshake);
    let end = rig.open(1);
    let connection = rig.far_end(end).unwrap().connection;
    rig.event(1, Event::Accepted { connection, remote: String::new(), allowed: Allowed::PEER });
    rig.send(end, &handshake);
    rig.settle();
    assert!(!is_open(&rig, 1, end));
}

#[test]
fn a_call_that_cannot_be_valid_never_reaches_the_state() {
    let mut rig = Rig::cluster(1);
    let session = rig.open_session(1);
    let call = SessionCall { session, number: 1, answered: 1, method: "add", arguments: b"\xc1" };
    let key = IdempotencyKey { text: "", ttl: 1, arguments: 0, must_be_known: false };
    let without_key = rig.ask(1, Kind::Command, &Command::KeyedCall { key, call });
    assert_eq!(rig.wait(without_key).code, Code::Invalid);
    let unreadable = rig.ask(1, Kind::Command, &Command::Call(call));
    assert_eq!(rig.wait(unreadable).code, Code::Refused);
    assert_eq!(rig.write(1, 1), 1, "a call in the log that it cannot read would stop the node");
}

#[test]
fn a_client_that_does_not_read_gets_no_more_replies_whatever_it_sends() {
    let mut rig = Rig::cluster(1);
    for kind in [Kind::Command, Kind::Query, Kind::Admin] {
        let client = rig.connect(1);
        let unreadable = rig.request(client, kind, &u8::MAX);
        assert!(rig.reply(unreadable).is_some(), "{kind:?}");

        let connection = rig.far_end(client).unwrap().connection;
        rig.event(1, Event::Unsent { connection, bytes: 1 << 30 });
        let unreadable = rig.request(client, kind, &u8::MAX);
        assert!(rig.reply(unreadable).is_none(), "{kind:?}");
        rig.close(client);
    }
}
