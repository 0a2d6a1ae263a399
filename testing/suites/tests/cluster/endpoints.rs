//! What an `Endpoint` lets through, and what its `Control` shows.

use crate::support::*;
use crate::wire::append;
use little_raft::{Body, Cluster, LogId, Membership, Message, Snapshot, Status};
use little_raft_cluster::Error;
use little_raft_cluster::endpoint::{Callers, TcpNetwork};
use little_raft_cluster::transport::ChannelNetwork;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

#[test]
fn an_endpoint_with_the_users_types_stops_following_a_leader_that_it_cannot_read() {
    let network = ChannelNetwork::default();
    let [mut leader, mut follower] = [1, 2].map(|id| network.endpoint(id));
    leader.send_message(2, append(1, 2, 0, vec![51u32]));
    assert_eq!(follower.receive_messages(), [append(1, 2, 0, vec![51i8])]);
    leader.send_message(2, append(1, 2, 1, vec![300u32]));
    leader.send_message(2, append::<u32>(1, 2, 2, Vec::new()));
    assert_eq!(Cluster::<i8>::receive_messages(&mut follower), []);
}

#[test]
fn an_endpoint_that_cannot_read_a_snapshot_is_outdated_until_it_hears_another_leader() {
    let network = ChannelNetwork::default();
    let callers = Callers::<u8, ()>::with_limits(Duration::from_millis(10), 1000);
    let mut follower = network.endpoint(2).with_callers(&callers);
    let mut iterate = || {
        Cluster::<u8, i8>::receive_messages(&mut follower);
        Cluster::<u8, i8>::register_status(&mut follower, Status::default());
    };
    let snapshot = Snapshot { last_included_index: 5, last_included_term: 1, data: 300u32 };
    let body: Body<u8, u32> =
        Body::InstallSnapshot { snapshot, membership: Arc::default(), sent_at: Duration::ZERO };
    network.endpoint(1).send_message(2, Message::new(1, 2, 1, body));
    iterate();
    assert!(matches!(callers.submit(7).wait(), Err(Error::Outdated(_))));
    network.endpoint(3).send_message(2, append::<u8>(3, 2, 0, Vec::new()));
    iterate();
    assert_eq!(callers.submit(7).wait(), Err(Error::Timeout));
}

#[test]
fn an_endpoint_drops_a_field_of_a_transition_only_on_request() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Letter {
        body: String,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Empty {}

    for (unchecked, received) in [("entries", 0), ("body", 1)] {
        let network = ChannelNetwork::default();
        let mut follower = network.endpoint(2).with_unchecked_fields(&[unchecked]);
        network.endpoint(1).send_message(2, append(1, 2, 0, vec![Letter { body: "hello".into() }]));
        assert_eq!(Cluster::<Empty>::receive_messages(&mut follower).len(), received);
    }
}

#[test]
fn an_endpoint_with_other_initial_members_is_kept_out() {
    keep_warnings();
    let networks = [1, 2, 3].map(|id| TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap());
    for network in &networks[1..] {
        network.set_peer(1, networks[0].address()).unwrap();
    }
    let [mut ours, mut friend, mut stranger] =
        [(0, 3), (1, 3), (2, 4)].map(|(index, initial_members)| {
            networks[index].endpoint("strict", 1..=initial_members).unwrap()
        });
    let warning = format!(
        "of strict ignores {}, which has other initial members: restore the original list",
        networks[2].address()
    );
    let mut senders = BTreeSet::new();
    wait_until("a message from each", || {
        friend.send_message(1, append::<u8>(2, 1, 0, Vec::new()));
        stranger.send_message(1, append::<u8>(3, 1, 0, Vec::new()));
        let messages = Cluster::<u8>::receive_messages(&mut ours);
        senders.extend(messages.iter().map(|message| message.from_id));
        senders.contains(&2) && warnings_with(&warning) > 0
    });
    assert_eq!(senders, [2].into());
}

#[test]
fn a_new_id_at_an_old_address_warns_of_no_healthy_peer() {
    keep_warnings();
    let networks = [1, 4, 5, 6].map(|id| TcpNetwork::bind(identity(id), "127.0.0.1:0").unwrap());
    for (old_id, successor) in [14, 15, 16].into_iter().zip(&networks[1..]) {
        networks[0].set_peer(old_id, successor.address()).unwrap();
    }
    let [mut peer, mut joining, mut joined, mut confused] =
        networks.map(|it| it.endpoint("replaced", 1..=3).unwrap());
    Cluster::<u8>::register_status(&mut joining, Status::default());
    let warnings = |id| warnings_with(&format!("which takes it for replica {id}: "));
    let mut exchange = |receivers: &[usize]| {
        // Without a leader, the peer introduces itself to all three.
        Cluster::<u8>::register_status(&mut peer, Status::default());
        for to in receivers {
            peer.send_message(*to, append::<u8>(1, *to, 0, Vec::new()));
        }
        for endpoint in [&mut joining, &mut joined, &mut confused] {
            assert_eq!(Cluster::<u8>::receive_messages(endpoint), []);
        }
    };
    // That takes long enough for the other two to have warned.
    wait_until("the warning", || {
        exchange(&[14, 16]);
        warnings(16) > 0
    });
    assert_eq!((warnings(14), warnings(15)), (0, 0));
}

#[test]
fn a_control_shows_no_leader_while_its_replica_is_stuck_and_no_status_once_it_has_stopped() {
    let mut endpoint = ChannelNetwork::default().endpoint(1).with_election_timeout(DEADLINE);
    let control = endpoint.control();
    let leader = || control.status().map(|status| status.leader);
    assert_eq!(leader(), None);
    let mut status = Status::default();
    status.leader = Some(1);
    Cluster::<u8>::register_status(&mut endpoint, status);
    assert_eq!(leader(), Some(Some(1)));
    let endpoint = endpoint.with_election_timeout(Duration::from_millis(1));
    wait_until_eq(leader, Some(None));
    drop(endpoint);
    assert_eq!(leader(), None);
}

#[test]
fn an_endpoint_logs_each_leader_and_each_committed_membership_once() {
    keep_warnings();
    let mut endpoint = ChannelNetwork::default().endpoint(701);
    let mut report = |term, leader, learners: &[usize], is_changing| {
        let mut membership = Membership::default();
        membership.voters.extend([701, 80, 9]);
        membership.learners.extend(learners);
        let mut status = Status::default();
        status.term = term;
        status.leader = Some(leader);
        status.membership = Arc::new(membership);
        status.is_changing = is_changing;
        Cluster::<u8>::register_status(&mut endpoint, status.clone());
        Cluster::<u8>::register_status(&mut endpoint, status);
    };
    report(1, 9, &[], false);
    report(1, 9, &[4], true);
    report(2, 701, &[5], false);
    let lines = |text| warnings_with(&format!("replica 701 {text}"));
    assert_eq!(lines("follows 9 in term 1"), 1);
    assert_eq!(lines("has the voters 9, 80, 701, and no learners"), 1);
    assert_eq!(lines("has the voters 9, 80, 701, and the learners 5"), 1);
    assert_eq!(lines(""), 3);
}

#[test]
fn an_endpoint_logs_only_the_snapshots_that_are_installed_and_then_the_catch_up() {
    keep_warnings();
    let network = ChannelNetwork::default();
    let [mut leader, mut follower] = [1, 702].map(|id| network.endpoint(id));
    let mut iterate = |body: Body<u8>, applied| {
        leader.send_message(702, Message::new(1, 702, 1, body));
        assert_eq!(Cluster::<u8>::receive_messages(&mut follower).len(), 1);
        let mut status = Status::default();
        status.commit = applied;
        status.applied = applied;
        Cluster::<u8>::register_status(&mut follower, status);
    };
    let sent_at = Duration::ZERO;
    let snapshot = |index| Body::InstallSnapshot {
        snapshot: Snapshot { last_included_index: index, last_included_term: 1, data: Vec::new() },
        membership: Arc::default(),
        sent_at,
    };
    let heartbeat =
        |commit| Body::Append { prev: LogId::default(), entries: Vec::new(), commit, sent_at };
    let lines = |text| warnings_with(&format!("replica 702 {text}"));

    // The core has the entries up to 10 already, so it ignores the snapshot and applies them.
    iterate(snapshot(10), 0);
    iterate(heartbeat(10), 10);
    assert_eq!(lines(""), 0);

    iterate(snapshot(50), 50);
    iterate(snapshot(50), 50);
    iterate(heartbeat(60), 55);
    assert_eq!((lines("installed a snapshot up to index 50"), lines("")), (1, 1));

    iterate(heartbeat(60), 60);
    iterate(heartbeat(61), 61);
    assert_eq!((lines("has caught up with the leader at index 60"), lines("")), (1, 2));
}
