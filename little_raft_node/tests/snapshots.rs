//! Snapshots that go from one node to another.

#![allow(missing_docs, unreachable_pub)]

mod support;

use little_raft_node::{CallError, Connect, Node, NodeID, Service, replicated};
use little_raft_sim::free_address;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};
use support::{keep_warnings, wait_for, warning_with};

/// Takes as long to clone as a large state.
#[derive(Default, Serialize, Deserialize)]
struct Archive {
    #[serde(default)]
    bytes: usize,
    files: usize,
}

impl Clone for Archive {
    fn clone(&self) -> Archive {
        thread::sleep(Duration::from_millis(30));
        Archive { ..*self }
    }
}

#[replicated]
impl Archive {
    pub fn add(&mut self, _file: &[u8]) -> usize {
        self.files += 1;
        self.files
    }
}

/// The next version of the program.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Archive")]
struct NamedArchive {
    #[serde(default)]
    name: String,
    bytes: usize,
    files: usize,
}

#[replicated]
impl NamedArchive {
    pub fn add(&mut self, _file: &[u8]) -> usize {
        self.files += 1;
        self.files
    }
}

/// The previous version of the program. It has the same methods, but lacks a field.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Archive")]
struct OldArchive {
    files: usize,
}

#[replicated]
impl OldArchive {
    pub fn add(&mut self, _file: &[u8]) -> usize {
        self.files += 1;
        self.files
    }
}

/// The names of the snapshots of a node. Each has a random part, from the node that has written it.
fn snapshots(folder: &Path, id: NodeID) -> BTreeSet<String> {
    let files = fs::read_dir(folder.join(format!("{id}/snapshots"))).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(".snapshot")).collect()
}

#[test]
fn a_leader_whose_state_is_slow_to_clone_fetches_its_snapshots_from_followers() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let addresses: BTreeMap<_, _> = (1..=2).map(|id| (id, free_address())).collect();
    let start = |id: NodeID| {
        let node = Node::<Archive>::open(folder.join(id.to_string()));
        node.member(id, addresses.clone()).start().unwrap()
    };
    let nodes = [start(1), start(2)];
    let archive = nodes[0].client().with_timeout(Duration::from_secs(60));
    let mut files = 0;
    // With two nodes, none is ever behind. So only the leader can have fetched a snapshot.
    wait_for("a node has only snapshots of the other one", || {
        files = archive.add(&vec![7; 128 << 10]).wait().unwrap();
        let first = snapshots(folder, 1);
        (!first.is_empty() && first == snapshots(folder, 2)).then_some(())
    });
    for node in nodes {
        node.halt().unwrap();
    }
    for node in &[start(1), start(2)] {
        wait_for("all files", || (node.read(|state| state.files).unwrap() == files).then_some(()));
    }
}

/// One program writes a snapshot. Then another one leads with it, and a third one is added within so many seconds.
fn add_node<Writer: Service, Leader: Service, New: Service>(seconds: u64) -> Result<(), CallError> {
    let folder = tempfile::tempdir().unwrap();
    let path = |name| folder.path().join(name);
    let first_address = free_address();
    let only_node = || [(1, &first_address)];
    let first = Node::<Writer>::open(path("first")).member(1, only_node()).start().unwrap();
    first.backup(path("backup")).unwrap();
    first.halt().unwrap();
    // The log of a cluster that begins with a backup begins after a snapshot.
    let writer = Node::<Writer>::open(path("leader")).member(1, only_node());
    writer.restore(path("backup")).start().unwrap().halt().unwrap();
    let leader = Node::<Leader>::open(path("leader")).member(1, only_node()).start().unwrap();

    let address = free_address();
    let _new = Node::<New>::open(path("new")).member(2, [(2, &address)]).join().start().unwrap();
    let client = leader.client().client().with_timeout(Duration::from_secs(seconds));
    client.add_node(2, address).wait()
}

#[test]
fn a_program_with_a_new_field_takes_a_snapshot_of_the_old_one() {
    assert_eq!(add_node::<Archive, Archive, NamedArchive>(60), Ok(()));
}

#[test]
fn a_program_that_has_dropped_a_field_takes_an_earlier_snapshot_and_warns() {
    keep_warnings();
    assert_eq!(add_node::<NamedArchive, Archive, Archive>(60), Ok(()));
    assert!(warning_with("the saved state has a field `name` in `Archive`").is_some());
}

#[test]
fn a_leader_takes_no_snapshot_of_a_follower_whose_program_lacks_a_field() {
    keep_warnings();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let addresses: BTreeMap<_, _> = (1..=2).map(|id| (id, free_address())).collect();
    let leader = Node::<Archive>::open(folder.join("1")).member(1, addresses.clone());
    let leader = leader.start().unwrap();
    let follower = Node::<OldArchive>::open(folder.join("2")).member(2, addresses);
    let _follower = follower.start().unwrap();
    let archive = leader.client().with_timeout(Duration::from_secs(60));
    archive.client().make_leader(1).wait().unwrap();
    wait_for("the leader rejects a snapshot", || {
        archive.add(&vec![7; 512 << 10]).wait().unwrap();
        warning_with("cannot load the state of another node: it comes back changed")
    });
    assert!(snapshots(folder, 1).is_disjoint(&snapshots(folder, 2)));
}
