//! Snapshots that go from one node to another.

#![allow(missing_docs, unreachable_pub)]

mod support;

use little_raft_node::{Connect, Node, ReplicaID, replicated};
use little_raft_sim::free_address;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};
use support::wait_for;

/// Takes as long to clone as a large state.
#[derive(Default, Serialize, Deserialize)]
struct Archive {
    files: usize,
}

impl Clone for Archive {
    fn clone(&self) -> Archive {
        thread::sleep(Duration::from_millis(30));
        Archive { files: self.files }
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
struct NamedArchive {
    #[serde(default)]
    name: String,
    files: usize,
}

#[replicated]
impl NamedArchive {
    pub fn add(&mut self, _file: &[u8]) -> usize {
        self.files += 1;
        self.files
    }
}

/// The names of the snapshots of a node. Each has a random part, from the node that has written it.
fn snapshots(folder: &Path, id: ReplicaID) -> BTreeSet<String> {
    let files = fs::read_dir(folder.join(format!("{id}/snapshots"))).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(".snapshot")).collect()
}

#[test]
fn a_leader_whose_state_is_slow_to_clone_fetches_its_snapshots_from_followers() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let addresses: BTreeMap<_, _> = (1..=2).map(|id| (id, free_address())).collect();
    let start = |id: ReplicaID| {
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

#[test]
fn a_program_with_a_new_field_takes_a_snapshot_of_the_old_one() {
    let folder = tempfile::tempdir().unwrap();
    let old =
        |name| Node::<Archive>::open(folder.path().join(name)).member(1, [(1, free_address())]);
    let first = old("first").start().unwrap();
    assert_eq!(first.client().add(b"").wait(), Ok(1));
    let backup = folder.path().join("backup");
    first.backup(&backup).unwrap();
    // The log of this cluster begins after a snapshot.
    let leader = old("leader").restore(backup).start().unwrap();

    let address = free_address();
    let new = Node::<NamedArchive>::open(folder.path().join("new"));
    let new = new.member(2, [(2, &address)]).join().start().unwrap();
    let client = leader.client().client().with_timeout(Duration::from_secs(30));
    assert_eq!(client.add_node(2, address).wait(), Ok(()));
    assert_eq!(new.read(|state| state.files).unwrap(), 1);
}
