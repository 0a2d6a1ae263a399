//! A value of a recursive type cannot overflow the stack, whether it comes from a caller or a peer.

use crate::tcp::{frame, handshake, identity};
use crate::{DEADLINE, Outbox, keep_warnings, wait_until, warnings_with};
use little_raft::{Body, Entry, LogId, Message, Snapshot};
use little_raft_cluster::{Command, Config, Error, Handle, TestCluster, create};
use little_raft_disk::encoding::{MAX_DEPTH, MAX_SNAPSHOT_DEPTH, round_trip};
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use test_support::free_address;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Filter {
    All,
    Not(Box<Filter>),
}

fn filter(levels: usize) -> Filter {
    (1..levels).fold(Filter::All, |inner, _| Filter::Not(Box::new(inner)))
}

#[test]
fn a_command_that_is_nested_too_deeply_is_refused() {
    let config = Config::new(1..=3, 0);
    let cluster = TestCluster::start(config, |_| Outbox::default(), Command::default());
    // `Command` adds two levels.
    assert_eq!(cluster.submit(filter(127)), Err(Error::TooDeep));
    assert_eq!(cluster.submit(filter(126)), Ok(()));
}

#[test]
fn the_deepest_snapshot_that_can_be_stored_fits_into_a_message() {
    let data = filter(MAX_SNAPSHOT_DEPTH - 1);
    let snapshot = Snapshot { last_included_index: 1, last_included_term: 1, data };
    assert!(round_trip(&snapshot, MAX_SNAPSHOT_DEPTH).is_ok());
    let body =
        Body::InstallSnapshot { snapshot, membership: Arc::default(), sent_at: Duration::ZERO };
    assert!(round_trip(&Message::<(), Filter>::new(2, 1, 1, body), MAX_DEPTH).is_ok());
}

/// A message from leader 2 that commits one entry, which holds a filter with this many levels.
fn append(index: usize, levels: usize) -> Vec<u8> {
    let transitions = Arc::new(vec![Command::<Filter>::from(Filter::All)]);
    let entries = vec![Entry { term: 1, transitions, membership: None }];
    let prev = LogId { term: usize::from(index > 1), index: index - 1 };
    let body = Body::Append { prev, entries, commit: index, sent_at: Duration::ZERO };
    let message: Message<_> = Message::new(2, 1, 1, body);
    let mut bytes = postcard::to_stdvec(&message).unwrap();
    // We could not even drop such a deep value, so we insert the tags of `Not` into the bytes.
    let after_filter = postcard::to_stdvec(&(None::<()>, index, Duration::ZERO)).unwrap();
    let position = bytes.len() - after_filter.len() - 1;
    bytes.splice(position..position, vec![1; levels - 1]);
    frame(&bytes)
}

#[test]
fn a_message_is_either_refused_as_too_deep_or_can_be_persisted() {
    keep_warnings();
    let dir = tempfile::tempdir().unwrap();
    create(&dir, identity(1).cluster, 1).unwrap();
    let address = free_address();
    let mut config = Config::new([1, 2], 0);
    config.call_timeout = DEADLINE;
    let replica = Handle::open(config, &dir, [(1, &address)], Outbox::<Filter>::default()).unwrap();
    let send = |message: Vec<u8>| {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(&[handshake(2, 1), message].concat()).unwrap();
        stream
    };

    // The message and the command add eight levels.
    let deepest = 256 - 8;
    let _open = send(append(1, deepest + 1));
    wait_until("a warning", || warnings_with("a message was refused: it is nested too deeply") > 0);
    let mut stream = send(append(1, 1_000_000));
    wait_until("the end of the connection", || stream.write_all(&[0]).is_err());
    assert_eq!(replica.status().unwrap().applied, 0);

    let _open = send(append(1, deepest));
    replica.wait_for(|status| status.applied == 1).unwrap();
}
