//! The other machines. They speak our protocol over simulated TCP, with correct checksums.

use crate::input::Input;
use little_raft_cluster::testing::formats::{encode_frame, send_encrypted};
use little_raft_system::network;
use little_raft_system::streams::Stream;
use little_raft_testkit::engine::os::network::name_of;
use little_raft_testkit::engine::os::scheduler;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const CLUSTER: &str = "faulty";
pub(crate) const GROUP: &str = "main";
pub(crate) const SECRET: [u8; 32] = [5; 32];
/// The ID of each peer's process. The value is arbitrary.
const PROCESS: u64 = 7;
/// A sender is a position in the list of all replicas, where the receiver comes first.
pub(crate) const REPLICAS: usize = 5;

fn frame(description: &Value, payload: &[u8]) -> Vec<u8> {
    encode_frame(description, payload).expect("we describe the frames as the library does")
}

/// Welcomes the replica's connections, and throws away what it sends.
pub(crate) fn listen() {
    let port = network().listen("").expect("the machine has no other process");
    while let Ok((stream, _)) = port.accept() {
        scheduler::spawn("sink", move || {
            let welcome = json!({ "Welcome": { "version": 1, "process": PROCESS } });
            let _ = stream.send(&frame(&welcome, &[]));
            while matches!(stream.receive(&mut [0; 4096]), Ok(1..)) {}
        });
    }
}

/// Our connections to the replica.
#[derive(Default)]
pub(crate) struct Peers {
    by_sender: [Option<Arc<dyn Stream>>; REPLICAS],
}

impl Peers {
    pub(crate) fn send_packet(&mut self, sender: usize, group_id: Option<u64>, packet: &[u8]) {
        self.send(sender, &frame(&piece(GROUP, group_id, true, true), packet));
    }

    pub(crate) fn send_any_frame(&mut self, sender: usize, group_id: u64, input: &Input) {
        let group = input.pick(&[GROUP, "other", ""]);
        let description = match input.below(7) {
            0 => piece(group, Some(group_id), input.flag(), input.flag()),
            1 => json!({ "Streaming": { "group": group } }),
            2 => json!({ "NotRunning": { "group": group } }),
            3 => json!({ "Report": { "heard": input.number(&[0]) } }),
            4 => {
                let hello = hello(input.below(REPLICAS), input.number(&[1, 0, 2]) as u8);
                return self.by_sender[sender] = dial(&frame(&hello, &[]));
            }
            5 => return self.send(sender, &input.bytes(60)),
            _ => return try_handshake(sender, input),
        };
        self.send(sender, &frame(&description, &input.bytes(60)));
    }

    fn send(&mut self, sender: usize, bytes: &[u8]) {
        let stream = self.by_sender[sender].take().or_else(|| dial(&frame(&hello(sender, 1), &[])));
        self.by_sender[sender] = stream.filter(|stream| stream.send(bytes).is_ok());
    }
}

/// Begins the handshake with a secret, and goes wrong at any point of it, or after it.
fn try_handshake(sender: usize, input: &Input) {
    let Some(stream) = dial(&[]) else { return };
    let mut content = frame(&hello(sender, 1), &[]);
    let length = content.len();
    input.edit(&mut content, length);
    let _ = match input.below(3) {
        0 => stream.send(b"LRAFTs").map(drop),
        1 => send_encrypted(&*stream, &[input.byte(); 32], &content),
        _ => send_encrypted(&*stream, &SECRET, &content),
    };
    let _ = stream.send(&input.bytes(80));
    scheduler::sleep(Duration::from_millis(8));
}

fn piece(group: &str, group_id: Option<u64>, is_first: bool, is_last: bool) -> Value {
    json!({ "Piece": {
        "group": group, "group_id": group_id, "is_first": is_first, "is_last": is_last, "bytes": "",
    } })
}

fn hello(sender: usize, version: u8) -> Value {
    json!({ "Hello": {
        "oldest_version": version, "newest_version": version, "cluster": CLUSTER,
        "from": name_of(sender + 1), "to": name_of(1), "process": PROCESS, "connection": 1,
    } })
}

fn dial(hello: &[u8]) -> Option<Arc<dyn Stream>> {
    let timeout = Duration::from_millis(100);
    let address = *network().resolve(&name_of(1)).ok()?.first()?;
    let stream = network().connect(address, timeout).ok()?;
    stream.set_timeouts(timeout, timeout).ok()?;
    stream.send(hello).ok()?;
    Some(stream)
}
