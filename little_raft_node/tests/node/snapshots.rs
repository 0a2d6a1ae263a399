//! Snapshots that go from one node to another.

use crate::support::{keep_warnings, warning_with};
use little_raft_node::{CallError, Connect, Node, Service, replicated};
use little_raft_sim::free_address;
use serde::{Deserialize, Serialize};
use std::time::Duration;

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

/// One program writes a snapshot. Then another one leads with it, and a third one is added within
/// so many seconds.
fn add_node<Writer: Service, Leader: Service, New: Service>(seconds: u64) -> Result<(), CallError> {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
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
    assert!(warning_with("the snapshot has a field `name` in `Archive`").is_some());
}
