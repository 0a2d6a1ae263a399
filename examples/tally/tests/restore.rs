use little_raft::{Snapshot, StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::testing::ReplicaCluster;
use std::mem;

#[derive(Clone, Debug)]
struct Add(u64);

impl StateMachineTransition for Add {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.0
    }
}

#[derive(Default)]
struct Sum {
    sum: u64,
    pending: Vec<Add>,
    backup: Option<u64>,
}

impl StateMachine<Add, u64> for Sum {
    fn get_snapshot(&mut self) -> Option<Snapshot<u64>> {
        Some(Snapshot { last_included_index: 0, last_included_term: 0, data: self.backup? })
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<u64>) {
        self.sum = snapshot.data;
    }

    fn apply_transition(&mut self, Add(amount): Add) {
        self.sum += amount;
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        mem::take(&mut self.pending)
    }

    fn register_transition_state(&mut self, _id: u64, _state: TransitionState) {}
}

#[test]
fn a_restored_cluster_has_the_backup_and_later_terms() {
    let old = ReplicaCluster::start(3, Add(0), |_id| Sum::default());
    let leader = old.wait_for_leader();
    old.with(leader, |state| state.pending.push(Add(42)));
    old.wait_for_all("the sum", |state| state.sum == 42);
    let backup = Some(old.with(leader, |state| state.sum));
    let old_term = old.control(leader).status().unwrap().term;
    drop(old);

    let new = ReplicaCluster::start(3, Add(0), move |_id| Sum { backup, ..Sum::default() });
    new.wait_for_all("the backup", |state| state.sum == 42);
    assert!(new.control(new.wait_for_leader()).status().unwrap().term > old_term);
}
