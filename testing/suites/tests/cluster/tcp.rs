//! Connections that break, or that corrupt, delay or drop data.

use crate::proxy::{Filter, proxy};
use crate::streams::Switchboard;
use crate::support::*;
use crate::wire::*;
use little_raft::{Body, Hint, Message};
use little_raft_cluster::Handle;
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::storage::{ClusterID, Identity};
use little_raft_cluster::transport::Transport;
use parking_lot::Mutex;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;
use test_support::free_address;

/// Two connected peers. What the first sends to the second goes through the filter.
fn pair(filter: Arc<Filter>) -> [Peer; 2] {
    let port = free_address();
    let address = proxy(port.clone(), filter);
    let network = TcpNetwork::bind_with(identity(2), &address, Transport::tcp_at(port)).unwrap();
    let mut second = Peer::on(network, "test");
    let mut first = Peer::new(1);
    first.set_peer(2, address);
    first.reach(&mut second);
    second.reach(&mut first);
    [first, second]
}

/// Starts three replicas. What the others send to the first goes through the filter.
fn cluster(filter: Arc<Filter>) -> [Handle<Text>; 3] {
    let board = Switchboard::default();
    [1, 2, 3].map(|id| {
        let network = board.numbered(id, board.filtering("1", filter.clone()));
        let endpoint = network.endpoint("main", 1..=3).unwrap();
        TestDisk::new().start(calm(3), endpoint, Text::default())
    })
}

#[test]
fn a_peer_that_stops_is_reported_as_down_and_is_reached_again_after_its_restart() {
    let address = free_address();
    let start = || Peer::on(TcpNetwork::bind(identity(2), &address).unwrap(), "test");
    let mut second = start();
    let mut first = Peer::new(1);
    first.set_peer(2, &address);
    first.reach(&mut second);
    first.poll().hints.clear();
    drop(second);
    first.wait_for_hint(Hint::Down(2));
    let mut second = start();
    first.wait_for_hint(Hint::Reconnected(2));
    first.reach(&mut second);
}

#[test]
fn a_group_that_stops_is_reported_as_down_although_its_process_lives_on() {
    let [mut first, second] = pair(Arc::new(|_, _| {}));
    first.poll().hints.clear();
    drop(second.endpoint);
    first.wait_for_hint(Hint::Down(2));
}

#[test]
fn a_flipped_bit_is_noticed_and_the_entry_is_sent_again() {
    keep_warnings();
    let has_flipped = AtomicBool::new(false);
    let replicas = cluster(Arc::new(move |_, bytes| {
        let run = bytes.windows(100).position(|run| run == [b'A'; 100]);
        let Some(start) = run else { return };
        if !has_flipped.swap(true, SeqCst) {
            bytes[start + 50] ^= 2;
        }
    }));
    let value = "A".repeat(1000);
    insist(|| replicas[1].submit(value.clone()).wait());
    assert_eq!(replicas[0].read(|text| text.0.clone()).wait(), Ok(value));
    wait_for_warning("a frame was corrupted on its way");
}

#[test]
fn any_flipped_bit_in_a_frame_closes_the_connection() {
    let board = Switchboard::default();
    let _network = board.numbered(2, board.transport());
    let report = frame(&[4, 0]);
    for bit in 0..report.len() * 8 {
        let (mut stream, _) = greet(board.dial_as("1", 0, "2"), &hello("1", "2"));
        let mut damaged = report.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        stream.write_all(&damaged).unwrap();
        // A connection that is merely silent is closed too, so we keep talking.
        wait_until("the connection to close", || stream.write_all(&report).is_err());
    }
}

#[test]
fn a_connection_that_delivers_nothing_is_replaced() {
    let is_broken = Arc::new(AtomicBool::new(false));
    let swallows = is_broken.clone();
    let latest = Mutex::new(0);
    // The proxy keeps reading, so all that the sender sees is writes that succeed.
    let [mut first, mut second] = pair(Arc::new(move |connection, bytes| {
        let mut latest = latest.lock();
        if !swallows.load(SeqCst) {
            *latest = connection;
        } else if connection <= *latest {
            bytes.clear();
        }
    }));
    is_broken.store(true, SeqCst);
    first.reach(&mut second);
}

#[test]
fn a_sender_leaves_a_connection_that_stays_open_but_is_never_confirmed() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut peer = Peer::new(1);
    peer.dial(2, listener.local_addr().unwrap().to_string());
    let (mut stream, _) = listener.accept().unwrap();
    read_hello(&stream);
    stream.write_all(&frame(&WELCOME)).unwrap();
    listener.set_nonblocking(true).unwrap();
    wait_until("a new connection", || listener.accept().is_ok());
}

#[test]
fn a_leader_that_can_send_but_not_receive_is_replaced_even_while_it_sends_large_entries() {
    let is_deaf = Arc::new(AtomicBool::new(false));
    let swallows = is_deaf.clone();
    let replicas = cluster(Arc::new(move |_, bytes| {
        if swallows.load(SeqCst) {
            bytes.clear();
        }
    }));
    make_leader(&replicas[0]);
    is_deaf.store(true, SeqCst);
    wait_until("another leader", || {
        drop(replicas[0].submit("A".repeat(100_000)));
        thread::sleep(Duration::from_millis(200));
        replicas[1].status().unwrap().leader.is_some_and(|leader| leader != 1)
    });
    insist(|| replicas[1].submit(String::new()).wait());
}

#[test]
fn a_long_packet_is_reported_to_both_ends_and_lets_other_groups_pass() {
    let is_slow = Arc::new(AtomicBool::new(true));
    let crawls = is_slow.clone();
    let [mut first, mut second] = pair(Arc::new(move |_, bytes| {
        if crawls.load(SeqCst) && bytes.len() > 1000 {
            thread::sleep(Duration::from_millis(2));
        }
    }));
    let [mut first_other, mut second_other] =
        [&first, &second].map(|peer| Peer::on(peer.network.clone(), "other"));
    // At 4 MB/s, this takes eight seconds.
    first.send(2, 0, vec!["A".repeat(32 << 20)]);
    second.wait_for_hint(Hint::Streaming(1));
    first.wait_for_hint(Hint::Streaming(2));
    first_other.send(2, 0, Vec::new());
    wait_until("the other group", || !second_other.poll().messages.is_empty());
    assert!(second.poll().messages.is_empty());
    assert!(!second_other.hints.contains(&Hint::Streaming(1)));
    is_slow.store(false, SeqCst);
    wait_until("the long packet", || !second.poll().messages.is_empty());
}

fn entry_counts(messages: &[Message<String>]) -> Vec<usize> {
    let count = |message: &Message<String>| match &message.body {
        Body::Append { entries, .. } => entries.len(),
        _ => 0,
    };
    messages.iter().map(count).collect()
}

#[test]
fn a_backlog_travels_in_packets_of_about_a_megabyte() {
    let [mut first, mut second] = pair(Arc::new(|_, _| {}));
    first.send(2, 0, vec!["A".repeat(300_000); 7]);
    wait_until("all entries", || entry_counts(&second.poll().messages).iter().sum::<usize>() == 7);
    assert_eq!(entry_counts(&second.messages), [3, 3, 1]);
}

/// Sends 40 entries to replica 2, each in a message of its own. A single message would be cut short
/// before the queue is full.
fn fill_queue(sender: &mut Peer) {
    for prev in 0..40 {
        sender.send(2, prev, vec!["A".repeat(600_000)]);
    }
}

#[test]
fn a_full_queue_drops_entries_and_those_after_them_until_the_leader_goes_back() {
    keep_warnings();
    let gate = Arc::new(Mutex::new(()));
    let proxy_gate = gate.clone();
    let [mut first, mut second] = pair(Arc::new(move |_, _| drop(proxy_gate.lock())));
    let closed = gate.lock();
    fill_queue(&mut first);
    drop(closed);
    assert!(warnings_with(&format!("has a full queue for {}", second.address())) > 0);
    wait_until("some room", || second.poll().messages.len() >= 5);

    first.send(2, 40, vec!["after the gap".into()]);
    first.send(2, 3, vec!["again".into()]);
    wait_until("the rest", || {
        second.poll().messages.contains(&append(1, 2, 3, vec!["again".into()]))
    });
    assert!(second.messages.contains(&append(1, 2, 40, Vec::new())));
}

#[test]
fn a_dropped_heartbeat_does_not_hold_back_the_next_entries() {
    let gate = Arc::new(Mutex::new(()));
    let proxy_gate = gate.clone();
    let [mut first, mut second] = pair(Arc::new(move |_, _| drop(proxy_gate.lock())));
    let closed = gate.lock();
    fill_queue(&mut first);
    // This is dropped because the queue is full.
    first.send(2, 50, Vec::new());
    drop(closed);
    wait_until("some room", || second.poll().messages.len() >= 5);
    first.send(2, 50, vec!["next".into()]);
    let next = append(1, 2, 50, vec!["next".into()]);
    wait_until("the entry", || second.poll().messages.contains(&next));
}

#[test]
fn nonsense_and_silence_are_closed_and_idle_connections_keep_no_peer_out() {
    keep_warnings();
    let [mut first, mut second] = [1, 2].map(Peer::new);
    let dial = || TcpStream::connect(second.address()).unwrap();
    let mut nonsense = dial();
    nonsense.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    wait_until_closed(&nonsense);
    wait_for_warning("the peer does not speak our protocol");
    let idle = Vec::from_iter((0..100).map(|_| dial()));
    first.set_peer(2, second.address());
    first.reach(&mut second);
    idle.iter().for_each(wait_until_closed);
}

#[test]
fn a_peer_of_another_cluster_or_with_a_wrong_address_is_refused_and_both_sides_say_why() {
    keep_warnings();
    let peer = Peer::new(61);
    let stranger = Identity { cluster: ClusterID::from(8), replica: 62 };
    let mut stranger = Peer::on(TcpNetwork::bind(stranger, "127.0.0.1:0").unwrap(), "test");
    stranger.dial(61, peer.address());
    let alias = proxy(peer.address(), Arc::new(|_, _| {}));
    let mut confused = Peer::new(63);
    confused.dial(61, &alias);
    let reasons =
        ["0000000000000008\" has dialed a process of another cluster", &format!("wants {alias}")];
    for reason in reasons {
        wait_until(reason, || warnings_with(reason) >= 2);
    }
}

#[test]
fn a_replica_joins_with_a_snapshot_from_a_file_and_takes_over() {
    let disks = Disks::new(1, 1);
    let initial_member = disks.start::<Text>(1);
    let text = "A".repeat(3 << 20);
    initial_member.submit(text.clone()).wait().unwrap();
    initial_member.snapshot().wait().unwrap();
    let joiner = disks.start::<Text>(2);
    insist(|| initial_member.add_voter(joiner.address()).wait());
    insist(|| joiner.remove_member(initial_member.address()).wait());
    drop((initial_member, joiner));
    assert!(disks.start::<Text>(2).read(|read| read.0 == text).wait().unwrap());
}
