//! Idempotency keys, cluster versions and snapshots, with entries that are applied by hand.

use bytes::Bytes;
use little_raft::LogId;
use little_raft_node::testing::at_version;
use little_raft_node::{Service, replicated, version};
use little_raft_node_logic::codec::values::{pack_untyped, unpack};
use little_raft_node_logic::error::{Error, ErrorKind};
use little_raft_node_logic::fsm::machine::Machine;
use little_raft_node_logic::fsm::program::Program;
use little_raft_node_logic::fsm::snapshot::{Import, describe};
use little_raft_node_logic::proto::frame::Code;
use little_raft_node_logic::proto::log::{Command, FOUNDING, IdempotencyKey, SessionCall};
use little_raft_node_logic::simulation::batch_of;
use serde::{Deserialize, Serialize};
use std::io::Cursor;
use std::path::Path;

/// How long results are kept.
const TTL: u64 = 100;
const VERSION_2: &str = "cluster version 2";

/// Counts the calls that were executed.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bookings {
    count: u32,
}

#[replicated]
impl Bookings {
    pub fn hold(&mut self, _seat: u32) -> u32 {
        self.count += 1;
        self.count
    }

    pub fn pay(&mut self, seat: u32) -> u32 {
        self.hold(seat)
    }

    pub fn fail(&mut self, seat: u32) {
        self.hold(seat);
        panic!("on purpose");
    }
}

/// The next version of the program.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Bookings")]
struct NewBookings {
    count: u32,
}

#[replicated(version = 2)]
impl NewBookings {
    pub fn hold(&mut self, _seat: u32) -> u32 {
        if version() >= 2 { 15 } else { 10 }
    }
}

fn apply(node: &mut Machine, time: u64, command: &Command<'_>) -> Result<Bytes, Error> {
    let batch = batch_of(time, command);
    let mut result = Bytes::new();
    node.apply(LogId::default(), &batch, |reply| result = reply)?;
    Ok(result)
}

fn enable(node: &mut Machine, capabilities: &[&str]) -> Result<Bytes, Error> {
    apply(node, 0, &Command::Enable { capabilities: capabilities.to_vec() })
}

fn new_node() -> Machine {
    let mut node = Machine::open(&Program::of::<Bookings>(), Path::new("")).unwrap();
    enable(&mut node, &["hold", "pay", "fail"]).unwrap();
    node
}

/// A new client makes a call at this time. Returns its code, and the result or the reason.
fn call_with(
    node: &mut Machine, time: u64, method: &str, text: &str, seat: u32, must_be_known: bool,
) -> (Code, String) {
    let opened = apply(node, time, &Command::Open).unwrap();
    let session = postcard::from_bytes(&opened[1..]).unwrap();
    let key = IdempotencyKey { text, ttl: TTL, arguments: seat.into(), must_be_known };
    let arguments = &pack_untyped(&(seat,)).unwrap();
    let call = SessionCall { session, number: 1, answered: 1, method, arguments };
    let reply = apply(node, time, &Command::KeyedCall { key, call }).unwrap();
    match Code::read(&reply).unwrap() {
        (Code::Done, result) => done(unpack(result).unwrap()),
        (code, reason) => (code, String::from_utf8(reason.to_vec()).unwrap()),
    }
}

fn call(node: &mut Machine, time: u64, method: &str, key: &str, seat: u32) -> (Code, String) {
    call_with(node, time, method, key, seat, false)
}

/// Makes a call for which the leader found that keys take too much memory.
fn call_when_full(
    node: &mut Machine, time: u64, method: &str, key: &str, seat: u32,
) -> (Code, String) {
    call_with(node, time, method, key, seat, true)
}

fn done(result: u32) -> (Code, String) {
    (Code::Done, result.to_string())
}

#[test]
fn nodes_whose_arguments_differ_have_different_digests_although_their_results_agree() {
    let digest_after = |seat| {
        let mut node = new_node();
        assert_eq!(call(&mut node, 0, "hold", "key", seat), done(1));
        node.apply(LogId::default(), &batch_of(0, &Command::Compare), drop).unwrap()
    };
    assert_eq!(digest_after(4), digest_after(4));
    assert_ne!(digest_after(4), digest_after(5));
}

#[test]
fn of_a_call_and_its_refusal_the_first_in_the_log_counts() {
    let mut node = new_node();
    let session = postcard::from_bytes(&apply(&mut node, 1, &Command::Open).unwrap()[1..]).unwrap();
    let arguments = &pack_untyped(&(5,)).unwrap();
    for (number, expected) in [(1, Code::Done), (2, Code::Refused)] {
        let call = SessionCall { session, number, answered: 1, method: "hold", arguments };
        let mut commands = [Command::Call(call), Command::Refuse { call, reason: "unreadable" }];
        if expected == Code::Refused {
            commands.reverse();
        }
        for command in commands {
            assert_eq!(apply(&mut node, 1, &command).unwrap()[0], expected as u8);
        }
    }
    assert_eq!(node.state().downcast_ref::<Bookings>().unwrap().count, 1);
}

#[test]
fn a_key_brings_the_first_result_until_its_time_is_over() {
    let mut node = new_node();
    assert_eq!(call(&mut node, 1, "hold", "order 7", 5), done(1));
    assert_eq!(call(&mut node, TTL, "hold", "order 7", 5), done(1));
    assert_eq!(call(&mut node, TTL, "hold", "order 8", 5), done(2));
    assert_eq!(call(&mut node, TTL, "pay", "order 7", 5), done(3), "the method is another one");
    assert_eq!(call(&mut node, TTL + 1, "hold", "order 7", 5), done(4));
    assert_eq!(call(&mut node, TTL + 1, "hold", "order 8", 5), done(2));
}

#[test]
fn a_key_with_other_arguments_is_refused() {
    let mut node = new_node();
    assert_eq!(call(&mut node, 1, "hold", "order 7", 5), done(1));
    let (code, reason) = call(&mut node, 1, "hold", "order 7", 6);
    assert_eq!(code, Code::Invalid);
    assert!(reason.contains("with the key \"order 7\", but with different arguments"));
    assert_eq!(call(&mut node, 1, "hold", "order 8", 6), done(2));
}

#[test]
fn a_panic_uses_up_the_key_and_a_refusal_does_not() {
    let mut node = Machine::open(&Program::of::<Bookings>(), Path::new("")).unwrap();
    let (code, reason) = call(&mut node, 1, "hold", "order 7", 5);
    assert_eq!(code, Code::Refused, "the method is not enabled");
    assert!(reason.contains("`hold` cannot be called yet"), "{reason}");
    enable(&mut node, &["hold", "pay", "fail"]).unwrap();
    assert_eq!(call(&mut node, 1, "hold", "order 7", 5), done(1));

    assert_eq!(call(&mut node, 1, "fail", "order 7", 5).0, Code::Panicked);
    assert_eq!(call(&mut node, 1, "fail", "order 7", 5).0, Code::Panicked);
    assert_eq!(call(&mut node, 1, "pay", "order 7", 5), done(3), "`fail` has counted once");
}

#[test]
fn no_key_is_forgotten_early_when_there_is_no_capacity() {
    let mut node = new_node();
    assert_eq!(call(&mut node, 1, "hold", "order 7", 5), done(1));
    let (code, reason) = call_when_full(&mut node, 1, "hold", "order 8", 5);
    assert_eq!(code, Code::Refused);
    assert!(reason.contains("a larger --idempotency-cache"), "{reason}");
    assert_eq!(call_when_full(&mut node, 1, "hold", "order 7", 5), done(1));
    assert_eq!(call(&mut node, 1 + TTL, "hold", "order 8", 5), done(2));
}

fn snapshot_of(node: &Machine) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    node.capture().write(&mut file).unwrap().unwrap();
    file.into_inner()
}

fn load<S: Service>(mut file: &[u8]) -> Result<Machine, Error> {
    let (machine, _) = Machine::load(&Program::of::<S>(), Path::new(""), &mut file)?;
    Ok(machine)
}

#[test]
fn keys_are_in_snapshots() {
    let mut node = new_node();
    assert_eq!(call(&mut node, 1, "hold", "order 7", 5), done(1));
    let mut loaded = load::<Bookings>(&snapshot_of(&node)).unwrap();
    assert_eq!(call(&mut loaded, TTL, "hold", "order 7", 5), done(1));
    assert_eq!(call_when_full(&mut loaded, TTL, "hold", "order 8", 5).0, Code::Refused);
    assert_eq!(call(&mut loaded, 1 + TTL, "hold", "order 7", 5), done(2));
}

/// In a file, the checksum would catch these bytes first, but a peer can send a matching checksum.
#[test]
fn no_bytes_in_a_snapshot_cause_a_panic() {
    const GREATEST: &[u8] = &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    let mut node = new_node();
    call(&mut node, 1, "hold", "order 7", 5);
    let file = snapshot_of(&node);
    let good = &file[..file.len() - 4];
    let with_checksum = |bytes: &[u8]| [bytes, &crc32fast::hash(bytes).to_le_bytes()].concat();
    load::<Bookings>(&with_checksum(good)).unwrap();
    for at in 0..good.len() {
        for other in [&[][..], &[0], &[0x7f], &[0xdd], &[good[at] ^ 1], GREATEST] {
            let bad = [&good[..at], other, &good[at + 1..]].concat();
            if let Ok(loaded) = load::<Bookings>(&with_checksum(&bad)) {
                snapshot_of(&loaded);
            }
        }
        let _ = load::<Bookings>(&with_checksum(&good[..at]));
    }
}

#[test]
fn a_snapshot_that_was_changed_or_cut_short_is_refused() {
    let good = snapshot_of(&new_node());
    for at in 0..good.len() {
        let changed = [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat();
        for bad in [&changed, &good[..at]] {
            let error = load::<Bookings>(bad).err().unwrap();
            assert_eq!(error.kind(), ErrorKind::Corrupt, "byte {at}: {error}");
        }
    }
}

#[test]
fn a_backup_becomes_the_first_state_of_another_cluster_and_keeps_its_version() {
    let program = Program::of::<NewBookings>();
    let mut old = Machine::open(&program, Path::new("")).unwrap();
    enable(&mut old, &["hold", VERSION_2]).unwrap();
    assert_eq!(call(&mut old, 1, "hold", "order 1", 5), done(15));
    let backup = snapshot_of(&old);
    let description = describe(&mut &backup[..]).unwrap();
    assert_eq!(description.header.last, old.last());
    assert_eq!(description.size, backup.len() as u64);

    let mut import = Import { file: description.file("first".into()), cluster: 7, last: FOUNDING };
    let mut new = Machine::import(&program, &import, Path::new(""), &mut &backup[..]).unwrap();
    let header = describe(&mut &snapshot_of(&new)[..]).unwrap().header;
    assert_eq!((header.cluster, header.last, header.version), (7, FOUNDING, 2));
    // The first leader has yet to say what the new nodes can do.
    assert_eq!(call(&mut new, 1, "hold", "order 2", 5).0, Code::Refused);
    enable(&mut new, &["hold"]).unwrap();
    assert_eq!(call(&mut new, 1, "hold", "order 3", 5), done(15));

    import.file.checksum ^= 1;
    let error = Machine::import(&program, &import, Path::new(""), &mut &backup[..]).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
}

#[test]
fn a_full_disk_does_not_change_the_format_of_snapshots() {
    let node = new_node();
    let before = snapshot_of(&node);
    for room in 0..before.len() {
        assert!(node.capture().write(&mut Cursor::new(&mut vec![0; room][..])).is_err());
    }
    assert_eq!(snapshot_of(&node), before);
}

#[test]
fn the_cluster_version_changes_at_one_log_index() {
    let mut node = Machine::open(&Program::of::<NewBookings>(), Path::new("")).unwrap();
    enable(&mut node, &["hold"]).unwrap();
    assert_eq!(call(&mut node, 1, "hold", "order 1", 5), done(10));
    enable(&mut node, &[VERSION_2]).unwrap();
    assert_eq!(call(&mut node, 1, "hold", "order 2", 5), done(15));

    let serialized = snapshot_of(&node);
    let mut loaded = load::<NewBookings>(&serialized).unwrap();
    assert_eq!(call(&mut loaded, 1, "hold", "order 3", 5), done(15));

    // An older program can neither load the snapshot nor apply the entry.
    let error = load::<Bookings>(&serialized).err().unwrap();
    assert!(error.to_string().contains("the cluster version is 2"), "{error}");
    let error = enable(&mut new_node(), &[VERSION_2]).unwrap_err();
    assert!(error.to_string().contains("run a newer version"), "{error}");
}

#[test]
fn outside_of_a_node_the_latest_version_counts() {
    assert_eq!(NewBookings::default().hold(5), 15);
    assert_eq!(at_version(1, || NewBookings::default().hold(5)), 10);
}
