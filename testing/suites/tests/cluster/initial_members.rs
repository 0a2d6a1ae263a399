//! A service on the two traits loses disks, is restored, or has its list of initial members edited.

use crate::support::{DEADLINE, identity, keep_warnings, wait_until, warnings_with};
use crossbeam_channel::{Sender, bounded};
use little_raft::{
    Replica, ReplicaID, Role, Snapshot, StateMachine, StateMachineTransition, TransitionState,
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
    initial: Option<Numbers>,
}

impl StateMachine<Add, Numbers> for Set {
    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}

    fn apply_transition(&mut self, Add(number): Add) {
        self.numbers.insert(number);
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn get_snapshot(&mut self) -> Option<Snapshot<Numbers>> {
        Some(Snapshot { last_included_index: 0, last_included_term: 0, data: self.initial.take()? })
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
    has_storage: bool,
    initial_states: BTreeMap<ReplicaID, Numbers>,
}

impl Service {
    fn new(initial: &[ReplicaID], snapshot_delta: usize) -> Service {
        let mut service = Service::stopped(snapshot_delta);
        service.start_all(initial, initial);
        service
    }

    fn stopped(snapshot_delta: usize) -> Service {
        Service {
            parent: dir_in_memory(),
            network: ChannelNetwork::default(),
            nodes: BTreeMap::new(),
            snapshot_delta,
            has_storage: true,
            initial_states: BTreeMap::new(),
        }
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
        let initial_state = self.initial_states.get(&id).cloned();
        let set = Arc::new(Mutex::new(Set { initial: initial_state, ..Set::default() }));
        let peers = initial.iter().copied().filter(|peer| *peer != id).collect();
        let replica = Replica::new(id, peers, cluster, set.clone(), Add(0), HEARTBEAT, ELECTION)
            .with_snapshots(self.snapshot_delta);
        let replica = if self.has_storage { replica.with_storage(storage) } else { replica };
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

    fn stop(&mut self, id: ReplicaID) {
        let node = self.nodes.remove(&id).unwrap();
        node.control.halt();
        node.thread.join().unwrap().unwrap();
    }

    fn wipe(&mut self, id: ReplicaID) {
        self.stop(id);
        fs::remove_dir_all(self.dir(id)).unwrap();
    }

    /// Waits until an empty replica has nobody left to hear from but these.
    fn wait_until_awaits(&self, id: ReplicaID, others: &[ReplicaID]) {
        wait_until("the answers", || {
            let role = self.nodes[&id].control.status().map(|status| status.role);
            matches!(role, Some(Role::Recovering { awaited, .. }) if awaited.iter().eq(others))
        });
    }

    fn term(&self) -> usize {
        self.nodes.values().filter_map(|node| Some(node.control.status()?.term)).max().unwrap()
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

/// After sofa-jraft's issue 556. The empty replicas are a quorum of the new list.
#[test]
fn a_replica_refuses_an_edited_list_of_initial_members_and_keeps_its_writes() {
    for (before, after) in [(&[1][..], [1, 2, 3]), (&[1, 2, 3], [1, 4, 5])] {
        let mut service = Service::new(before, 4);
        service.write(1..=10);
        service.stop_all();
        let files = service.files(1);

        service.start_all(&after[1..], &after);
        service.wait_until_awaits(after[1], &[1]);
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

#[test]
fn a_lost_disk_loses_no_write_that_only_one_other_replica_has() {
    for has_storage in [true, false] {
        let mut service = Service::stopped(4);
        service.has_storage = has_storage;
        service.start_all(&[1, 2, 3], &[1, 2, 3]);
        service.write(1..=3);
        let lagging = service.nodes.remove(&3).unwrap();
        for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
            service.network.cut(from, to);
        }
        service.write(4..=10);
        service.nodes.insert(3, lagging);

        service.wipe(2);
        service.network.heal();
        for (from, to) in [(1, 2), (1, 3), (2, 1), (3, 1)] {
            service.network.cut(from, to);
        }
        service.start(2, &[1, 2, 3]).unwrap();
        wait_until("the term of replica 3", || {
            service.nodes[&2].control.status().is_some_and(|status| status.term > 0)
        });
        service.wait_until_awaits(2, &[1, 3]);
        service.network.heal();
        service.assert_serves(10);

        // Replica 2 counts again.
        service.stop(1);
        service.assert_serves(11);
    }
}

#[test]
fn members_that_joined_later_recover_from_lost_disks() {
    let mut service = Service::new(&[1], 4);
    service.write(1..=5);
    service.start_all(&[2, 3], &[1]);
    service.set_voters(&[1, 2, 3]);
    for (last, id) in (5..).zip([3, 2, 3]) {
        service.wipe(id);
        service.start(id, &[1]).unwrap();
        service.assert_serves(last);
    }
}

#[test]
fn without_a_storage_a_majority_founds_the_cluster_and_replicas_restart_under_their_ids() {
    for voters in [&[1, 2, 3][..], &[1, 2]] {
        let mut service = Service::stopped(NO_SNAPSHOTS);
        service.has_storage = false;
        service.start_all(&[1, 2], voters);
        service.write(1..=3);
        service.start_all(&voters[2..], voters);
        service.assert_serves(3);
        for (last, id) in (4..).zip(voters) {
            service.wipe(*id);
            service.start(*id, voters).unwrap();
            service.assert_serves(last);
        }
    }
}

#[test]
fn with_a_storage_a_new_cluster_says_which_initial_member_it_waits_for() {
    keep_warnings();
    let mut service = Service::stopped(NO_SNAPSHOTS);
    service.start_all(&[1, 2], &[1, 2, 77]);
    wait_until("the warning", || warnings_with("waits for the replicas {77}") > 0);
    service.start(77, &[1, 2, 77]).unwrap();
    service.assert_serves(0);
}

#[test]
fn endpoints_refuse_to_found_a_cluster_with_different_initial_states() {
    keep_warnings();
    for odd_one in [Some(Numbers::from([1])), None] {
        let mut service = Service::stopped(NO_SNAPSHOTS);
        let backup = Numbers::from([1, 2]);
        service.initial_states.extend([(1, backup.clone()), (2, backup.clone())]);
        service.initial_states.extend(odd_one.map(|state| (3, state)));
        service.start_all(&[1, 2, 3], &[1, 2, 3]);
        wait_until("the warning", || warnings_with("has another initial state") > 0);
        service.wait_until_awaits(1, &[3]);
        service.wait_until_awaits(3, &[1, 2]);

        service.stop(3);
        service.initial_states.insert(3, backup);
        service.start(3, &[1, 2, 3]).unwrap();
        service.assert_serves(2);
    }
}

#[test]
fn terms_grow_across_restores_and_an_initial_state_raises_no_running_term() {
    let mut earlier_term = 0;
    for _ in 0..2 {
        let mut service = Service::stopped(NO_SNAPSHOTS);
        service.initial_states.extend([1, 2, 3].map(|id| (id, Numbers::from([1]))));
        service.start_all(&[1, 2, 3], &[1, 2, 3]);
        service.assert_serves(1);
        let term = service.term();
        assert!(term > earlier_term, "{term} follows {earlier_term}");

        service.wipe(3);
        service.start(3, &[1, 2, 3]).unwrap();
        service.assert_serves(2);
        service.stop(1);
        service.assert_serves(3);
        earlier_term = service.term();
        assert!(earlier_term < term + 50, "{earlier_term} follows {term}");
    }
}
