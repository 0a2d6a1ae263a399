use little_raft::{Snapshot, StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::testing::ReplicaCluster;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::mem;
use std::path::PathBuf;

#[derive(Clone, Debug)]
struct Add {
    id: u64,
    amount: i64,
}

impl StateMachineTransition for Add {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

/// The content of the file: a sum, and the last entry that it includes.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    sum: i64,
    index: usize,
}

struct DiskCounter {
    path: PathBuf,
    record: Record,
    pending: Vec<Add>,
}

impl DiskCounter {
    fn open(path: PathBuf) -> io::Result<DiskCounter> {
        let record = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Record::default(),
            bytes => serde_json::from_slice(&bytes?)?,
        };
        Ok(DiskCounter { path, record, pending: Vec::new() })
    }

    /// A crash leaves either the old file or the new one.
    fn save(&self) -> io::Result<()> {
        let draft = self.path.with_extension("new");
        let file = File::create(&draft)?;
        serde_json::to_writer(&file, &self.record)?;
        file.sync_all()?;
        fs::rename(draft, &self.path)
    }
}

impl StateMachine<Add, i64> for DiskCounter {
    fn get_applied_index(&mut self) -> usize {
        self.record.index
    }

    fn apply_transition(&mut self, add: Add) {
        self.record.sum = self.record.sum.saturating_add(add.amount);
    }

    fn register_applied_index(&mut self, index: usize, _term: usize) {
        self.record.index = index;
        self.save().expect("the disk has failed");
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<i64> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.record.sum }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<i64>) {
        self.record = Record { sum: snapshot.data, index: snapshot.last_included_index };
        self.save().expect("the disk has failed");
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}
}

#[test]
fn a_restart_applies_nothing_twice_and_a_new_member_saves_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let open = move |id| DiskCounter::open(path.join(format!("{id}.json"))).unwrap();
    let noop = Add { id: 0, amount: 0 };
    let mut cluster =
        ReplicaCluster::start_with(1, noop, open.clone(), |_id, replica| replica.with_snapshots(4));
    for id in 1..=21 {
        cluster.wait_for_leader();
        cluster.with(1, |counter| counter.pending.push(Add { id, amount: 2 }));
        cluster.wait_for_all("the sum", |counter| counter.record.sum == 2 * id as i64);
        if id % 10 == 1 {
            cluster.restart(1);
        }
    }

    cluster.change_members(&[1, 2], &[]);
    cluster.wait_for_all("the sum", |counter| counter.record.sum == 42);
    for id in [1, 2] {
        cluster.crash(id);
        assert_eq!(open(id).record.sum, 42);
    }
}
