//! An operator edits the list of initial members of a service on the two traits.

use crate::support::{DEADLINE, identity, wait_until};
use crossbeam_channel::{Sender, bounded};
use little_raft::{
    Replica, ReplicaID, Snapshot, StateMachine, StateMachineTransition, TransitionState,
};
use little_raft_cluster::endpoint::Control;
use little_raft_cluster::storage::DiskStorage;
use little_raft_cluster::transport::ChannelNetwork;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fs, mem};
use tempfile::TempDir;
use test_support::dir_in_memory;

const HEARTBEAT: Duration = Duration::from_millis(20);
const ELECTION: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(200));
const NO_SNAPSHOTS: usize = 0;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Add(u64);

impl StateMachineTransition for Add {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.0
    }
}

type Numbers = BTreeSet<u64>;

#[derive(Default)]
struct Set {
    numbers: Numbers,
    pending: Vec<Add>,
}

impl StateMachine<Add, Numbers> for Set {
    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}

    fn apply_transition(&mut self, Add(number): Add) {
        self.numbers.insert(number);
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Numbers> {
        let data = self.numbers.clone();
        Snapshot { last_included_index: index, last_included_term: term, data }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Numbers>) {
        self.numbers = snapshot.data;
    }
}

struct Node {
    control: Control,
    set: Arc<Mutex<Set>>,
    notify: Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

/// Starts its replicas as the tutorial's program does.
struct Service {
    parent: TempDir,
    network: ChannelNetwork,
    nodes: BTreeMap<ReplicaID, Node>,
    snapshot_delta: usize,
}

impl Service {
    fn new(initial: &[ReplicaID], snapshot_delta: usize) -> Service {
        let parent = dir_in_memory();
        let network = ChannelNetwork::default();
        let mut service = Service { parent, network, nodes: BTreeMap::new(), snapshot_delta };
        service.start_all(initial, initial);
        service
    }

    fn dir(&self, id: ReplicaID) -> PathBuf {
        self.parent.path().join(id.to_string())
    }

    fn record(&self, id: ReplicaID) -> PathBuf {
        self.dir(id).join("initial_members")
    }

    fn files(&self, id: ReplicaID) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = self.dir(id).read_dir().unwrap().map(|file| file.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    fn start(&mut self, id: ReplicaID, initial: &[ReplicaID]) -> io::Result<()> {
        if !self.dir(id).exists() {
            DiskStorage::create(self.dir(id), identity(id))?;
        }
        let storage = DiskStorage::open(self.dir(id), identity(id))?;
        let storage = storage.with_initial_members(initial.iter().copied())?;
        let endpoint = self.network.endpoint(id);
        let control = endpoint.control();
        let recv_msg = endpoint.notifications();
        let cluster = Arc::new(Mutex::new(endpoint));
        let set = Arc::<Mutex<Set>>::default();
        let peers = initial.iter().copied().filter(|peer| *peer != id).collect();
        let replica = Replica::new(id, peers, cluster, set.clone(), Add(0), HEARTBEAT, ELECTION)
            .with_storage(storage)
            .with_snapshots(self.snapshot_delta);
        let replica = if initial.contains(&id) { replica } else { replica.joining() };
        let (notify, recv_transition) = bounded(1);
        let thread = thread::spawn(move || replica.start(recv_msg, recv_transition));
        self.nodes.insert(id, Node { control, set, notify, thread });
        Ok(())
    }

    fn start_all(&mut self, ids: &[ReplicaID], initial: &[ReplicaID]) {
        for id in ids {
            self.start(*id, initial).unwrap();
        }
    }

    fn stop_all(&mut self) {
        for node in mem::take(&mut self.nodes).into_values() {
            node.control.halt();
            node.thread.join().unwrap().unwrap();
        }
    }

    /// Adds each number, and waits until all running replicas have it.
    fn write(&self, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            wait_until("a write", || {
                for node in self.nodes.values() {
                    node.set.lock().unwrap().pending = vec![Add(number)];
                    let _ = node.notify.try_send(());
                }
                self.nodes.values().all(|node| node.set.lock().unwrap().numbers.contains(&number))
            });
        }
    }

    fn set_voters(&self, voters: &[ReplicaID]) {
        let change = |node: &Node| node.control.change_members(voters, &[], DEADLINE).is_ok();
        wait_until("the change", || self.nodes.values().any(change));
    }

    /// Checks that the cluster takes a write, and that all replicas have the numbers up to `last`.
    fn assert_serves(&self, last: u64) {
        self.write([last + 1]);
        for node in self.nodes.values() {
            assert_eq!(node.set.lock().unwrap().numbers, Numbers::from_iter(0..=last + 1));
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.nodes.values().for_each(|node| node.control.halt());
    }
}

/// After sofa-jraft's issue 556. The empty replicas are a quorum of the new list, and elect a leader.
#[test]
fn a_replica_refuses_an_edited_list_of_initial_members_and_keeps_its_writes() {
    for (before, after) in [(&[1][..], [1, 2, 3]), (&[1, 2, 3], [1, 4, 5])] {
        let mut service = Service::new(before, 4);
        service.write(1..=10);
        service.stop_all();
        let files = service.files(1);

        service.start_all(&after[1..], &after);
        service.write([99]);
        let error = service.start(1, &after).expect_err("replica 1 follows the empty replicas");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        let lists = format!("members {before:?}, but this start names {after:?}");
        for part in [&lists, &format!("Restore the list {before:?}"), "`joining`", "`Control`"] {
            assert!(error.to_string().contains(part), "{error}");
        }
        assert_eq!(service.files(1), files);

        service.stop_all();
        service.start_all(before, before);
        service.assert_serves(10);
    }
}

#[test]
fn a_cluster_that_has_changed_its_members_starts_with_its_initial_ones() {
    for snapshot_delta in [NO_SNAPSHOTS, 2] {
        let mut service = Service::new(&[1], snapshot_delta);
        service.write(1..=5);
        service.start_all(&[2, 3], &[1]);
        service.set_voters(&[1, 2, 3]);
        service.write(6..=10);
        service.stop_all();
        assert_eq!(service.start(2, &[1, 2, 3]).unwrap_err().kind(), ErrorKind::InvalidInput);
        service.start_all(&[1, 2, 3], &[1]);
        service.assert_serves(10);

        // Without the records, these are directories of 0.3.
        service.stop_all();
        (1..=3).for_each(|id| fs::remove_file(service.record(id)).unwrap());
        service.start_all(&[1, 2, 3], &[1]);
        service.assert_serves(11);
        assert!((1..=3).all(|id| service.record(id).exists()));
    }
}

#[test]
fn without_a_record_the_first_entry_of_the_log_gives_away_an_edited_list() {
    let mut service = Service::new(&[1], NO_SNAPSHOTS);
    service.write(1..=3);
    service.stop_all();
    fs::remove_file(service.record(1)).unwrap();
    let files = service.files(1);
    let error = service.start(1, &[1, 2, 3]).unwrap_err();
    assert!(error.to_string().contains("began with the members [1], but"), "{error}");
    assert_eq!(service.files(1), files);
    service.start_all(&[1], &[1]);
    service.assert_serves(3);
}

#[test]
fn a_damaged_record_of_the_initial_members_loses_nothing() {
    let mut service = Service::new(&[1], 2);
    service.write(1..=5);
    service.stop_all();
    let files = service.files(1);
    let record = service.record(1);
    let intact = &files[&record];
    let truncated = (0..intact.len()).map(|length| intact[..length].to_vec());
    let flipped = (0..8 * intact.len()).map(|bit| {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    });
    for bytes in truncated.chain(flipped) {
        fs::write(&record, bytes).unwrap();
        let error = service.start(1, &[1]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(error.to_string().contains("delete only this file"), "{error}");
    }

    // We follow that advice, and the next start crashes while it writes the file.
    fs::remove_file(&record).unwrap();
    fs::write(record.with_added_extension("new"), &intact[..10]).unwrap();
    let storage = DiskStorage::<Add, Numbers>::open(service.dir(1), identity(1)).unwrap();
    storage.with_initial_members([1]).unwrap();
    assert_eq!(service.files(1), files);
    service.start_all(&[1], &[1]);
    service.assert_serves(5);
}

#[test]
fn the_record_of_the_initial_members_is_a_set_in_a_fixed_format() {
    let dir = dir_in_memory();
    DiskStorage::create(&dir, identity(1)).unwrap();
    let open = |initial: &[ReplicaID]| {
        DiskStorage::<Add>::open(&dir, identity(1))?.with_initial_members(initial.iter().copied())
    };
    assert_eq!(open(&[]).unwrap_err().kind(), ErrorKind::InvalidInput);
    open(&[3, 1, 2, 1]).unwrap();
    open(&[1, 2, 3]).unwrap();
    let record = dir.path().join("initial_members");
    let expected = "little_raft_initial_members 1\nmembers 1 2 3\nchecksum 16859754\n";
    assert_eq!(fs::read_to_string(&record).unwrap(), expected);

    fs::write(&record, "little_raft_initial_members 2\nchecksum d62c46be\n").unwrap();
    let error = open(&[1, 2, 3]).unwrap_err();
    assert!(error.to_string().contains("has format version 2"), "{error}");
}
