//! What a state and a call may hold: everything that serde can write and read again.

use crate::support::{keep_warnings, wait_for, warning_with};
use little_raft_node::testing::NodeExt;
use little_raft_node::{CallError, Connect, Node, NodeID, replicated};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};
use test_support::free_address;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Payment {
    Card { last_digits: String, from: IpAddr },
    Cash,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", content = "value")]
enum Contact {
    Mail(String),
    Address { street: String },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Id {
    Number(u64),
    Text(String),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Seat {
    row: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Common {
    note: Option<String>,
    bytes: Vec<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Customer {
    id: Id,
    #[serde(flatten)]
    common: Common,
    #[serde(skip_serializing_if = "Option::is_none")]
    phone: Option<String>,
    #[serde(rename = "date of birth")]
    birth: u32,
}

/// Types that one format or another cannot hold.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Everything {
    by_tuple: BTreeMap<(u32, u32), String>,
    by_struct: BTreeMap<Seat, f64>,
    by_letter: BTreeMap<char, i128>,
    payments: Vec<Payment>,
    contacts: Vec<Contact>,
    ids: Vec<Id>,
    customer: Customer,
    options: Vec<Option<Option<()>>>,
    floats: Vec<f64>,
    json: serde_json::Value,
    small: BTreeSet<u8>,
    time: SystemTime,
    pause: Duration,
}

fn everything(options: Vec<Option<Option<()>>>) -> Everything {
    Everything {
        by_tuple: BTreeMap::from([((1, 2), "a".into())]),
        by_struct: BTreeMap::from([(Seat { row: 1 }, 0.1)]),
        by_letter: BTreeMap::from([('ä', i128::MIN)]),
        payments: vec![
            Payment::Card { last_digits: "1234".into(), from: [127, 0, 0, 1].into() },
            Payment::Cash,
        ],
        contacts: vec![
            Contact::Mail("a@example.org".into()),
            Contact::Address { street: "Ring".into() },
        ],
        ids: vec![Id::Number(u64::MAX), Id::Text("a".into())],
        customer: Customer {
            id: Id::Number(7),
            common: Common { note: None, bytes: vec![0, 255] },
            phone: None,
            birth: 1970,
        },
        options,
        floats: vec![f64::NAN, f64::NEG_INFINITY, -0.0, 0.0],
        json: serde_json::json!({ "a": [1, -2, 2.5, null, { "b": {} }] }),
        small: BTreeSet::from([1, 2]),
        time: SystemTime::UNIX_EPOCH + Duration::new(1, 7),
        pause: Duration::from_millis(1500),
    }
}

/// No format can read this again if it is empty, because the field has no `#[serde(default)]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Labels {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    labels: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shelf {
    things: Vec<Everything>,
    labels: Vec<Labels>,
}

#[replicated]
impl Shelf {
    pub fn put(&mut self, thing: Everything) -> Everything {
        self.things.push(thing.clone());
        thing
    }

    pub fn label(&mut self, count: usize, labels: Labels) {
        self.labels.extend(vec![labels; count]);
    }

    /// The result cannot be read.
    pub fn label_all(&mut self) -> Labels {
        self.labels.push(Labels { labels: Vec::new() });
        Labels { labels: Vec::new() }
    }

    pub fn things(&self) -> Vec<Everything> {
        self.things.clone()
    }

    pub fn measure(&mut self, name: &str, content: &[u8], more: Option<&[u8]>) -> usize {
        name.len() + content.len() + more.map_or(0, <[u8]>::len)
    }

    pub fn repeat(&self, bytes: Vec<u8>) -> Vec<u8> {
        bytes.repeat(2)
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::json!({ "things": self.things.len() })
    }

    pub fn is_labelled(&self) -> bool {
        !self.labels.is_empty()
    }
}

fn start(directory: &Path, address: &str) -> Node<Shelf> {
    Node::open(directory).member(1, [(1, address.to_string())]).bootstrap().start().unwrap()
}

/// Calls until the node should write a snapshot, which it does after 16 to 24 MB.
fn grow(shelf: &ShelfClient) {
    for _ in 0..25 {
        assert_eq!(shelf.measure("", &vec![7; 1 << 20], None).wait(), Ok(1 << 20));
    }
}

/// Compares the values as text, because `NaN` is not equal to itself.
fn assert_same(one: &impl Debug, other: &impl Debug) {
    assert_eq!(format!("{one:?}"), format!("{other:?}"));
}

#[test]
fn everything_is_sent_and_comes_back_from_a_snapshot() {
    // `Some(None)` makes a difference: only one of the formats can hold it.
    for options in [vec![None, Some(Some(()))], vec![None, Some(None), Some(Some(()))], vec![None]]
    {
        let directory = tempfile::tempdir().unwrap();
        let address = free_address();
        let node = start(directory.path(), &address);
        let thing = everything(options);
        let shelf = node.client();
        assert_same(&shelf.put(thing.clone()).wait().unwrap(), &thing);
        grow(&shelf);
        wait_for("a snapshot", || {
            let mut files =
                std::fs::read_dir(directory.path().join("snapshots")).unwrap().flatten();
            files.find(|file| file.file_name().to_string_lossy().ends_with(".snapshot"))
        });
        assert_eq!(node.status().snapshot_error, None);
        node.halt().unwrap();
        let node = start(directory.path(), &address);
        assert_same(&node.client().things().wait().unwrap(), &[thing]);
    }
}

#[test]
fn the_first_query_to_a_new_node_may_return_any_type() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), &free_address());
    assert_eq!(node.client().json().wait(), Ok(serde_json::json!({ "things": 0 })));
}

#[test]
fn bytes_are_sent_in_every_place() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), &free_address());
    let shelf = node.client();
    assert_eq!(shelf.measure("a", b"", None).wait(), Ok(1));
    assert_eq!(shelf.measure("a", b"bc", Some(b"def")).wait(), Ok(6));
    assert_eq!(shelf.repeat(vec![0, 255]).wait(), Ok(vec![0, 255, 0, 255]));
    assert_eq!(shelf.repeat(Vec::new()).wait(), Ok(Vec::new()));
}

#[test]
fn a_state_that_cannot_be_loaded_again_stays_in_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let address = free_address();
    let node = start(directory.path(), &address);
    let shelf = node.client();
    let empty = Labels { labels: Vec::new() };
    let refused = shelf.label(1, empty).wait().unwrap_err();
    let reason = "in the call to `label`, `labels` cannot be serialized: missing field `labels`";
    assert_eq!(refused, CallError::Invalid(reason.into()));
    assert_eq!(shelf.is_labelled().wait(), Ok(false));
    // The method still runs, because we cannot know its result in advance.
    let unreadable = shelf.label_all().wait().unwrap_err();
    assert_eq!(unreadable, CallError::Unreadable("missing field `labels`".into()));
    assert_eq!(shelf.is_labelled().wait(), Ok(true));

    grow(&shelf);
    let error = wait_for("a error", || node.status().snapshot_error);
    assert!(error.contains("`labels`"), "{error}");
    let status = node.client().0.status().wait().unwrap().to_string();
    assert!(status.contains("log compaction is suspended on node 1"), "{status}");
    let backup = directory.path().join("backup");
    let error = node.backup(&backup).unwrap_err().to_string();
    assert!(error.contains("`labels`"), "{error}");
    assert!(!backup.exists());
    node.halt().unwrap();
    let node = start(directory.path(), &address);
    assert_eq!(node.client().is_labelled().wait(), Ok(true), "the log still has everything");
}

/// A version of the program that cannot load the state.
mod changed {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Shelf {
        things: u32,
    }

    #[replicated]
    impl Shelf {
        pub fn put(&mut self) {}
        pub fn label(&mut self) {}
        pub fn label_all(&mut self) {}
        pub fn measure(&mut self) {}
        pub fn things(&self) {}
        pub fn repeat(&self) {}
        pub fn json(&self) {}
        pub fn is_labelled(&self) {}
    }
}

#[test]
fn a_node_that_cannot_load_the_state_gets_no_vote() {
    let directory = tempfile::tempdir().unwrap();
    let address = free_address();
    let node = start(&directory.path().join("1"), &address);
    let shelf = node.client();
    shelf.put(everything(vec![None])).wait().unwrap();
    grow(&shelf);
    // The log before the snapshot must be gone, or the new node would get that.
    wait_for("a snapshot", || {
        let mut files = std::fs::read_dir(directory.path().join("1/snapshots")).unwrap().flatten();
        files.find(|file| file.file_name().to_string_lossy().ends_with(".snapshot"))
    });
    shelf.is_labelled().wait().unwrap();
    let new_address = free_address();
    let new = Node::<changed::Shelf>::open(directory.path().join("2"));
    let new = new.member(2, [(2, new_address.clone())]).start().unwrap();
    let client = shelf.0.with_timeout(Duration::from_secs(3));
    keep_warnings();
    // The node is a learner by then, so the change has begun.
    assert_eq!(client.add_node(2, new_address).wait(), Err(CallError::Unknown));
    // Node 2 is either catching up, or stopped because it cannot read the state.
    assert!(warning_with("may still complete, so check the status: node 2").is_some());
    assert_eq!(node.status().voters(), [1].map(NodeID));
    drop(new);
}

/// A list in which each link contains the next one.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Chain {
    next: Option<Box<Chain>>,
}

#[replicated]
impl Chain {
    pub fn add_links(&mut self, count: u32) {
        for _ in 0..count {
            let link = Chain { next: self.next.take() };
            self.next = Some(Box::new(link));
        }
    }

    pub fn fill_log(&mut self, _bytes: &[u8]) {}
}

impl Drop for Chain {
    fn drop(&mut self) {
        while let Some(mut link) = self.next.take() {
            self.next = link.next.take();
        }
    }
}

#[test]
fn a_state_that_grows_deeper_and_deeper_does_not_end_the_process() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Chain>::open(directory.path())
        .member(1, [(1, free_address())])
        .bootstrap()
        .start()
        .unwrap();
    let chain = node.client().with_timeout(Duration::from_secs(60));
    let fill_log = || {
        for _ in 0..30 {
            chain.fill_log(&vec![0; 1 << 20]).wait().unwrap();
        }
    };
    chain.add_links(30_000).wait().unwrap();
    fill_log();
    let error = wait_for("a error", || node.status().snapshot_error);
    assert!(error.contains("nested too deeply"), "{error}");
    // Cloning this chain would overflow the stack.
    chain.add_links(5_000_000).wait().unwrap();
    fill_log();
    let error = node.backup(directory.path().join("backup")).unwrap_err().to_string();
    assert!(error.contains("nested too deeply"), "{error}");
}
