//! Fuzz targets for everything that a node reads. They may fail with any error, but must not panic.
//!
//! Random bytes would rarely pass a handshake or a checksum. So the input of a target is a list of
//! [`Edit`]s, which it applies to valid data. That also makes a seed corpus unnecessary.

use little_raft::Storage;
use little_raft_node::copy_dir;
use little_raft_node::offline::{inspect, recover};
use little_raft_node::replicated;
use little_raft_node::testing::NodeExt;
use little_raft_node::{Bootstrap, Error, ErrorKind, Node, NodeBuilder, Service};
use little_raft_node_logic::simulation::{
    self, Batch, HEADER, NodeUpdate, SnapshotHeader, fill_checksums,
};
use little_raft_node_simulator::MemoryNetwork;
use little_raft_node_simulator::simulator::{Cluster, Scenario};
use serde::{Deserialize, Serialize};
use simulate_nodes::Ledger;
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tempfile::{TempDir, tempdir};

/// `u64::MAX`, as postcard writes it.
const MAX_VARINT: [u8; 10] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];

type Wal = little_raft_disk::Wal<Batch, SnapshotHeader>;

/// Replaces a range of bytes.
struct Edit {
    /// How many packets to leave unchanged before this edit.
    skip: u8,
    /// Where to edit. The offset wraps around at the end of the data.
    offset: usize,
    removed: usize,
    inserted: Vec<u8>,
}

impl Edit {
    /// Reads `skip: u8 | offset: u16 | removed: 4 bits | length: 4 bits | inserted`, repeated. The
    /// maximum length stands for [`MAX_VARINT`].
    fn read_all(mut input: &[u8]) -> VecDeque<Edit> {
        let mut edits = VecDeque::new();
        while let Some((&[skip, low, high, lengths], rest)) = input.split_first_chunk() {
            let length = usize::from(lengths & 15);
            let (inserted, rest) = match length {
                15 => (&MAX_VARINT[..], rest),
                _ => rest.split_at(length.min(rest.len())),
            };
            let offset = usize::from(u16::from_le_bytes([low, high]));
            let removed = usize::from(lengths >> 4);
            edits.push_back(Edit { skip, offset, removed, inserted: inserted.to_vec() });
            input = rest;
        }
        edits
    }

    fn apply(&self, bytes: &mut Vec<u8>) {
        let start = self.offset % (bytes.len() + 1);
        let end = bytes.len().min(start + self.removed);
        bytes.splice(start..end, self.inserted.iter().copied());
    }

    /// Applies the edit to a sequence of frames. We fix up the edited frame's checksums, and also
    /// its length unless the edit is in the header.
    fn apply_to_frames(&self, bytes: &mut Vec<u8>) {
        let offset = self.offset % (bytes.len() + 1);
        let mut start = 0;
        while let Some(length) = bytes.get(start..).and_then(<[u8]>::first_chunk) {
            let end = start + 4 + u32::from_le_bytes(*length) as usize;
            if (start..end).contains(&offset) && end <= bytes.len() {
                let removed = self.removed.min(end - offset);
                bytes.splice(offset..offset + removed, self.inserted.iter().copied());
                let frame = &mut bytes[start..end - removed + self.inserted.len()];
                if offset >= start + HEADER {
                    let length = (frame.len() - 4) as u32;
                    frame[..4].copy_from_slice(&length.to_le_bytes());
                }
                if frame.len() >= HEADER {
                    fill_checksums(frame);
                }
                return;
            }
            start = end;
        }
        self.apply(bytes);
    }
}

fn edited(valid: &[u8], edits: &[u8]) -> Vec<u8> {
    let mut bytes = valid.to_vec();
    for edit in Edit::read_all(edits) {
        edit.apply(&mut bytes);
    }
    bytes
}

/// Edits the packets between the nodes and the clients of a simulated cluster. The first byte is
/// its seed. Raft does not survive forged messages, so a violated invariant is no defect.
pub fn connections(input: &[u8]) {
    let Some((&seed, edits)) = input.split_first() else { return };
    let drawn = Scenario::without_lasting_faults(seed.into());
    let scenario = Scenario {
        founders: drawn.founders.min(3),
        clients: 1,
        call_interval: Duration::from_millis(50),
        fault_interval: Duration::from_millis(500),
        max_outage: Duration::from_millis(500),
        snapshot_growth: 1_500,
        compare: Duration::from_millis(200),
        ..drawn
    };
    let mut edits = Edit::read_all(edits);
    let mut ledger = Ledger;
    let mut cluster = Cluster::new(&mut ledger, scenario, seed.into());
    cluster.tamper(move |packet| {
        while let Some(edit) = edits.front_mut() {
            if edit.skip > 0 {
                edit.skip -= 1;
                return;
            }
            edit.apply_to_frames(packet);
            edits.pop_front();
        }
    });
    let _ = cluster.run_until(Duration::from_secs(2));
}

/// A value with the kinds of types that serde reads in different ways.
#[derive(Clone, Serialize, Deserialize)]
pub enum Value {
    /// A recursive variant.
    List(Vec<Value>),
    /// A variant with fields. `Some(None)` in it needs RON.
    Number(u128, Option<Option<f64>>),
    /// A type that describes itself.
    Json(serde_json::Value),
}

fn samples() -> [Value; 2] {
    let json = Value::Json(serde_json::json!({ "seats": [1, -2.5, "a", null] }));
    [Value::List(vec![json, Value::Number(7, None)]), Value::Number(u128::MAX, Some(None))]
}

/// A replicated state with such values.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Values {
    values: BTreeMap<(u8, String), Value>,
}

#[replicated]
impl Values {
    /// Stores a value.
    pub fn put(&mut self, key: (u8, String), value: Value) {
        self.values.insert(key, value);
    }
}

/// Edits arguments in MessagePack or RON, and reads them as a node does.
pub fn values(input: &[u8]) {
    let Some((&choice, edits)) = input.split_first() else { return };
    let sample = &samples()[usize::from(choice % 2)];
    let arguments = edited(&simulation::untyped_arguments(&((1, "key"), sample)), edits);
    if Values::check("put", &arguments).is_ok() {
        let applied = Values::default().apply("put", &arguments, &mut Vec::new());
        assert!(applied.is_ok(), "the leader has accepted a call that stops every node");
    }
}

fn open_node(dir: &Path) -> NodeBuilder<Values> {
    // Whatever address an edit makes up, nothing is dialed.
    let transport = MemoryNetwork::default().transport(1);
    Node::open(dir).member(1, [(1, "node:1")]).transport(transport)
}

/// The files of a node, by their relative path: a WAL with a snapshot, and `backup`.
static FILES: LazyLock<BTreeMap<PathBuf, Vec<u8>>> = LazyLock::new(|| {
    let dir = tempdir().unwrap();
    let node = open_node(dir.path()).bootstrap().max_log(3_000).start().unwrap();
    let client = node.client();
    let put = |number: u8| {
        let value = samples()[usize::from(number % 2)].clone();
        client.put((number % 4, "key".into()), value).wait().unwrap();
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    for number in (0..4).cycle().take_while(|_| Instant::now() < deadline) {
        put(number);
        let copy = tempdir().unwrap();
        let log = copy_dir(&dir.path().join("log"), copy.path()).and_then(|()| Wal::read(&copy));
        if log.is_ok_and(|log| log.is_some_and(|log| log.snapshot.is_some())) {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    (0..4).for_each(put);
    node.backup(dir.path().join("backup")).unwrap();
    node.stop().unwrap();
    let log = Wal::read(dir.path().join("log")).unwrap().unwrap();
    assert!(log.snapshot.is_some());
    // A new segment has only the latest entries, and no room for more.
    write_log(&dir.path().join("log"), log);
    let mut files = BTreeMap::new();
    for subdir in ["", "log", "snapshots"] {
        for entry in fs::read_dir(dir.path().join(subdir)).unwrap().flatten() {
            if let Ok(bytes) = fs::read(entry.path()) {
                files.insert(Path::new(subdir).join(entry.file_name()), bytes);
            }
        }
    }
    files
});

fn write_log(dir: &Path, log: NodeUpdate) {
    let identity = little_raft_disk::read_identity(dir).unwrap();
    fs::remove_dir_all(dir).unwrap();
    little_raft_disk::create(dir, identity.cluster, identity.replica).unwrap();
    let mut wal = Wal::open(dir, identity).unwrap();
    wal.set_segment_size(1);
    wal.load().unwrap();
    let _ = wal.persist(log);
}

/// Edits a file that ends with the CRC-32 of everything before it.
fn edited_with_checksum(valid: &[u8], edits: &[u8]) -> Vec<u8> {
    let content = edited(&valid[..valid.len() - 4], edits);
    [&content[..], &crc32fast::hash(&content).to_le_bytes()].concat()
}

/// Edits a backup or a file of a data directory, with or without correcting its checksum. Then it
/// is inspected, recovered or restored, and a node starts with it.
///
/// The valid files have random IDs and times, so an input may not repeat a panic. Its files are left
/// in a temporary directory whose name begins with `fuzz_nodes`.
pub fn files(input: &[u8]) {
    let Some((&choice, edits)) = input.split_first() else { return };
    let root = TempDir::with_prefix("fuzz_nodes").unwrap().keep();
    edit_and_read(&root, choice, edits);
    fs::remove_dir_all(root).unwrap();
}

fn edit_and_read(root: &Path, choice: u8, edits: &[u8]) {
    let dir = root.join("data");
    for (name, bytes) in &*FILES {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), bytes).unwrap();
    }
    let (name, valid) = FILES.iter().cycle().nth(usize::from(choice / 2)).unwrap();
    let path = dir.join(name);
    match name.to_str().filter(|_| choice.is_multiple_of(2)) {
        Some("backup" | "node" | "commit" | "call") => {
            fs::write(&path, edited_with_checksum(valid, edits)).unwrap();
        }
        Some(_) if name.starts_with("log") => {
            let log = Wal::read(dir.join("log")).unwrap().unwrap();
            let bytes = edited(&postcard::to_stdvec(&log).unwrap(), edits);
            let Ok(log) = postcard::from_bytes(&bytes) else { return };
            write_log(&dir.join("log"), log);
        }
        _ => fs::write(&path, edited(valid, edits)).unwrap(),
    }
    if name == Path::new("backup") {
        assert_no_panic(inspect::<Values>(&path));
        let node = open_node(&root.join("restored")).start().unwrap();
        let _ = node.bootstrap(Bootstrap::new().from_backup(&path)).wait();
        assert_no_panic(node.halt());
    } else {
        assert_no_panic(inspect::<Values>(&dir));
        assert_no_panic(recover::<Values>(&dir, root.join("recovered"), None));
        assert_no_panic(open_node(&dir).start().and_then(|node| node.halt()));
    }
}

/// A node catches the panics of its threads.
fn assert_no_panic<R>(result: Result<R, Error>) {
    if let Err(error) = result {
        assert_ne!(error.kind(), ErrorKind::Panicked, "{error}");
    }
}
