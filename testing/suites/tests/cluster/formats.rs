//! The data directories and the connections of this release, of earlier ones, and of later ones.

use crate::streams::Switchboard;
use crate::support::*;
use crate::wire::*;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Handle, Host};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use test_support::{fixtures, fixtures_by_release};

/// A directory belongs to its address, so we use one that needs no port.
fn open(dir: &Path) -> io::Result<Handle<Sum>> {
    let host = Host::open_with(dir, "fixture", "db-1:7000", Switchboard::default().transport())?;
    let mut config = Config::for_tests(1);
    config.seeds = vec![host.address().into()];
    host.start("main", config, Sum::default())
}

fn write_dir(dir: &Path) {
    let replica = open(dir).unwrap();
    replica.submit(21).wait().unwrap();
    replica.snapshot().wait().unwrap();
    replica.submit(4300).wait().unwrap();
    wait_for_agreement(&replica);
}

#[test]
fn a_replica_starts_with_the_directory_of_every_release() {
    for dir in fixtures("cluster", write_dir) {
        let replica = open(dir.path()).unwrap();
        // Its log has an agreed digest, so this also checks that the digests have not changed.
        wait_until_eq(|| replica.read_stale(|sum| sum.value), Ok(4321));
        assert_eq!(replica.submit(50_000).wait(), Ok(54_321));
    }
}

#[test]
fn a_manifest_or_a_meta_file_that_is_damaged_or_in_a_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_dir(dir.path());
    for file in ["manifest", "groups/main/meta"] {
        let path = dir.path().join(file);
        let intact = fs::read(&path).unwrap();
        for position in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[position] ^= 1;
            fs::write(&path, damaged).unwrap();
            assert_eq!(open(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);
        }
        // The first line ends with the version.
        let mut newer = intact.clone();
        newer[intact.iter().position(|byte| *byte == b'\n').unwrap() - 1] = b'2';
        fs::write(&path, newer).unwrap();
        assert!(open(dir.path()).unwrap_err().to_string().contains("format version 2"));
        fs::write(&path, intact).unwrap();
    }
    assert_eq!(open(dir.path()).unwrap().read_stale(|sum| sum.value), Ok(4321));
}

/// Starts one of three initial members.
fn start(board: &Switchboard, id: usize, transport: Transport) -> Handle<Sum> {
    let network = board.numbered(id, transport);
    let endpoint = network.endpoint("recorded", 91..=93).unwrap();
    let mut config = calm(3);
    config.seeds = Vec::from_iter((91..=93).map(|id| id.to_string()));
    // Otherwise a follower that is behind would get old entries instead of a snapshot.
    config.catch_up_bytes = 0;
    TestDisk::new().start(config, endpoint, Sum { value: 30 })
}

/// Takes a replica's high-water mark out of each packet of a connection. The mark describes the
/// replica that took part in the recording, so any other one would conclude that it was rolled
/// back.
fn without_mark(id: usize, sent: &[u8]) -> Vec<u8> {
    type Piece<'a> = (u8, &'a str, Option<u64>, bool, bool, &'a [u8]);
    /// The sender, the receiver, and the marks, each with its incarnation and its index.
    type Header = (usize, Option<usize>, BTreeMap<usize, (usize, u32, usize)>);

    let mut edited = MAGIC.to_vec();
    let mut rest = &sent[MAGIC.len()..];
    while let Some(([low, high, ..], tail)) = rest.split_first_chunk::<8>() {
        let length = u16::from_le_bytes([*low, *high]).into();
        let Some((body, tail)) = tail.split_at_checked(length) else { break };
        rest = tail;
        let Ok((PIECE, group, Some(group_id), true, true, packet)) =
            postcard::from_bytes::<Piece>(body)
        else {
            edited.extend(frame(body));
            continue;
        };
        let ((from, to, mut marks), content) = postcard::take_from_bytes::<Header>(packet).unwrap();
        marks.remove(&id);
        let header = postcard::to_vec(&(from, to, marks)).unwrap();
        edited.extend(whole_packet(group, group_id, &[&header, content].concat()));
    }
    edited
}

/// Records what a leader sends to a follower that is far behind: its handshake, heartbeats, a
/// snapshot, entries, and the answers to the follower's calls.
fn write_connection(dir: &Path) {
    let sent = Arc::new(Mutex::new(Vec::new()));
    let record = sent.clone();
    let record = Arc::new(move |_, bytes: &mut Vec<u8>| record.lock().extend(&*bytes));
    let board = Switchboard::default();
    let leader = start(&board, 91, board.filtering("92", record));
    let _other = start(&board, 93, board.transport());
    make_leader(&leader);
    for _ in 0..3 {
        leader.submit(3).wait().unwrap();
        leader.snapshot().wait().unwrap();
    }
    let late = start(&board, 92, board.transport());
    wait_for_warning("replica 92 of recorded installed a snapshot");
    late.add_voter("91").wait().unwrap();
    late.read(|_| ()).wait().unwrap();
    assert_eq!(late.submit(3).wait(), Ok(42));
    fs::write(dir.join("sent"), without_mark(92, &sent.lock())).unwrap();
}

#[test]
fn a_connection_from_every_release_is_understood_or_refused_by_name() {
    keep_warnings();
    // The releases come in order, so we count the warnings that the earlier ones have not caused.
    for (release, dir) in fixtures_by_release("tcp", write_connection) {
        let warnings = warnings_with("replica 92 of recorded ignores");
        let sent = fs::read(dir.path().join("sent")).unwrap();
        let (.., process, _): Hello = postcard::from_bytes(&sent[MAGIC.len() + 8..]).unwrap();
        let board = Switchboard::default();
        let follower = start(&board, 92, board.transport());
        let mut stream = board.dial_as("91", process, "92");
        stream.write_all(&sent).unwrap();
        if release == "0.3" {
            wait_for_warning("replica 92 of recorded ignores 91, which runs Little Raft 0.3");
            continue;
        }
        // A follower may drop packets, depending on how they are batched. A real leader would send
        // them again, so we repeat all that came after the handshake.
        let hello_bytes = u16::from_le_bytes(*sent[MAGIC.len()..].first_chunk().unwrap());
        let packets = &sent[MAGIC.len() + 8 + usize::from(hello_bytes)..];
        let repeat_and_read = || {
            stream.write_all(packets).unwrap();
            follower.read_stale(|sum| sum.value)
        };
        wait_until_eq(repeat_and_read, Ok(42));
        assert_eq!(warnings_with("replica 92 of recorded ignores"), warnings);
    }
}

/// What a peer answers to a release that speaks these versions, and has appended a field.
fn answer_to_newer(peer: &Peer, oldest: u8, newest: u8) -> Vec<u8> {
    let mut hello = [hello("1", &peer.address()), postcard::to_vec("eu").unwrap()].concat();
    hello[1..3].copy_from_slice(&[oldest, newest]);
    let (_, answer) = greet(TcpStream::connect(peer.address()).unwrap(), &hello);
    answer
}

#[test]
fn a_newer_release_is_told_to_use_our_version() {
    let peer = Peer::new(2);
    let answer = answer_to_newer(&peer, 1, 2);
    // The process is random.
    assert_eq!(answer[..2], WELCOME[..2]);
}

#[test]
fn without_a_common_version_both_sides_say_so() {
    keep_warnings();
    let mut peer = Peer::new(2);
    let refusal = answer_to_newer(&peer, 2, 3);
    assert_eq!(refusal[0], REFUSAL);
    wait_for_warning("protocol versions 2 to 3");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    peer.dial(3, listener.local_addr().unwrap().to_string());
    wait_until("the sender's warning", || {
        let (mut stream, _) = listener.accept().unwrap();
        read_hello(&stream);
        stream.write_all(&frame(&refusal)).unwrap();
        warnings_with("the peer refuses the connection: 1 speaks protocol versions 2 to 3") > 0
    });
}
