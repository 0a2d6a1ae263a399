//! The steps that the model checker finds can be recorded and read again.

use little_raft_simulator::trace::{RoleView, Trace};
use model_check::{Bounds, Budget, ClusterModel, Network, record_path};
use stateright::{Checker, Model};

#[test]
fn a_path_becomes_a_trace() {
    let budget = Budget {
        timeouts: 1,
        heartbeats: 0,
        drops: 0,
        duplicates: 0,
        misdeliveries: 0,
        crashes: 0,
        proposals: 1,
        reads: 0,
        transfers: 0,
        changes: 0,
    };
    let network = Network::Ordered;
    let bounds = Bounds {
        servers: 3,
        replica: false,
        network,
        limit: 100,
        snapshot_delta: 0,
        change_to: Vec::new(),
        budget,
    };
    let checker = ClusterModel::new(bounds).checker().spawn_bfs().join();
    // One of the properties requires that a proposal can be committed.
    let (_, path) = checker
        .discoveries()
        .into_iter()
        .max_by_key(|(_, path)| path.clone().into_vec().len())
        .expect("something must be possible");
    let steps = path.clone().into_vec().len();

    let mut file = Vec::new();
    record_path(path, "an example").write(&mut file).expect("memory can be written");
    let trace = Trace::parse(&String::from_utf8(file).expect("it is text")).expect("it is a trace");

    assert_eq!(trace.steps.len(), steps);
    let last = trace.steps.last().expect("there are steps");
    assert!(last.replicas.iter().any(|replica| replica.role == RoleView::Leader));
    assert_eq!(
        last.notes.last().map(String::as_str),
        Some("This violates an invariant: an example.")
    );
}
