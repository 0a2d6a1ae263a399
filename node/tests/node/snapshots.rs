//! Snapshots that go from one node to another.

use crate::support::{Cluster, keep_warnings, restore, wait_for, warning_with};
use little_raft_node::testing::NodeExt;
use little_raft_node::{CallError, Connect, Node, Service, replicated};
use little_raft_node_logic::simulation::SnapshotFile;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;
use test_support::free_address;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Archive {
    #[serde(default)]
    bytes: usize,
    files: usize,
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

/// `Writer` writes a snapshot, `Leader` leads a cluster that starts from it, and `New` is added
/// with the given timeout in seconds.
fn add_node<Writer: Service, Leader: Service<Client: Connect>, New: Service>(
    seconds: u64,
) -> Result<(), CallError> {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let first_address = free_address();
    let only_node = || [(1, &first_address)];
    let first =
        Node::<Writer>::open(path("first")).member(1, only_node()).bootstrap().start().unwrap();
    first.backup(path("backup")).unwrap();
    first.halt().unwrap();
    // The log of a cluster that begins with a backup begins after a snapshot.
    let writer = Node::<Writer>::open(path("leader")).member(1, only_node()).start().unwrap();
    restore(&writer, path("backup")).unwrap();
    writer.halt().unwrap();
    let leader =
        Node::<Leader>::open(path("leader")).member(1, only_node()).bootstrap().start().unwrap();

    let address = free_address();
    let _new = Node::<New>::open(path("new")).member(2, [(2, &address)]).start().unwrap();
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
    assert!(warning_with("the snapshot has a field `name` in `Archive`").is_some());
}

#[test]
fn a_corrupt_snapshot_is_written_again_for_a_follower() {
    let mut cluster = Cluster::prepare(3, None);
    for id in 1..=3 {
        cluster.nodes.insert(id, cluster.builder(id).max_log(30_000).start().unwrap());
    }
    let tickets = cluster.client();
    tickets.draw("a").wait().unwrap();
    wait_for("node 3 is a member", || cluster.nodes[&3].status().is_current.then_some(()));
    cluster.halt(3);
    let snapshots = |id| {
        let files = fs::read_dir(cluster.directory(id).join("snapshots")).unwrap().flatten();
        files.filter_map(|file| {
            Some((SnapshotFile::index_in(file.file_name().to_str()?)?, file.path()))
        })
    };
    // Each of these causes a snapshot, and nothing after them does.
    for _ in 0..4 {
        let call = tickets.draw(&"x".repeat(20_000));
        call.wait().unwrap();
        for id in [1, 2] {
            wait_for("a snapshot", || snapshots(id).find(|(last, _)| Some(*last) >= call.index()));
        }
    }
    for (_, path) in snapshots(1).chain(snapshots(2)) {
        // An old one may be gone by now.
        if let Ok(mut file) = fs::File::options().write(true).open(path) {
            file.seek(SeekFrom::End(-1_000)).unwrap();
            file.write_all(b"rot").unwrap();
        }
    }
    cluster.start(3);
    wait_for("node 3 has all tickets", || {
        cluster.nodes[&3].read_stale(|tickets| tickets.latest).ok().filter(|latest| *latest == 5)
    });
}
