//! The table on the two traits.

use crate::{Table, new_text};
use crossbeam_channel::{Sender, bounded, unbounded};
use little_raft::{Replica, Snapshot, StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::StoreResult;
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::storage::{DiskStorage, Identity};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, mem, thread};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Put {
    row: Option<(u64, String)>,
}

impl StateMachineTransition for Put {
    type TransitionID = Option<u64>;

    fn get_id(&self) -> Option<u64> {
        self.row.as_ref().map(|(key, _)| *key)
    }
}

#[derive(Default)]
struct Machine {
    table: Arc<Table>,
    pending: Vec<Put>,
    /// Whoever waits to hear whether the transitions were applied.
    caller: Option<Sender<bool>>,
}

impl StateMachine<Put, Arc<Table>> for Machine {
    fn get_pending_transitions(&mut self) -> Vec<Put> {
        mem::take(&mut self.pending)
    }

    fn apply_transition(&mut self, put: Put) {
        Arc::make_mut(&mut self.table).rows.extend(put.row);
    }

    fn register_transition_state(&mut self, _key: Option<u64>, state: TransitionState) {
        let is_final = matches!(state, TransitionState::Applied | TransitionState::Abandoned(_));
        if is_final && let Some(caller) = &self.caller {
            let _ = caller.send(state == TransitionState::Applied);
        }
    }

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Arc<Table>> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.table.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Arc<Table>>) {
        self.table = snapshot.data;
    }
}

pub(crate) fn run(dir: &Path, id: usize, addresses: &[&str]) -> StoreResult<()> {
    let identity = Identity { cluster: "0".repeat(16).parse()?, replica: id };
    if !dir.exists() {
        DiskStorage::create(dir, identity)?;
    }
    let network = TcpNetwork::bind(identity, addresses[id])?;
    for (peer, address) in addresses.iter().enumerate() {
        network.set_peer(peer, address)?;
    }
    let heartbeat = Duration::from_millis(100);
    let election = (5 * heartbeat, 10 * heartbeat);
    let endpoint = network.endpoint("main", 0..3)?.with_election_timeout(5 * heartbeat);
    let control = endpoint.control();
    let recv_msg = endpoint.notifications();
    let machine = Arc::new(Mutex::new(Machine::default()));

    let peers = (0..3).filter(|peer| *peer != id).collect();
    let cluster = Arc::new(Mutex::new(endpoint));
    let noop = Put { row: None };
    let replica = Replica::new(id, peers, cluster, machine.clone(), noop, heartbeat, election)
        .with_storage(DiskStorage::open(dir, identity)?)
        .with_snapshots(env::var("SNAPSHOT_BYTES")?.parse::<usize>()? / 1000);
    let replica = if id < 3 { replica } else { replica.joining() };

    let (notify, recv_transition) = bounded(1);
    let write = move |keys: Range<u64>| {
        let (caller, results) = unbounded();
        let mut locked = machine.lock().unwrap();
        locked.caller = Some(caller);
        locked.pending.extend(keys.clone().map(|key| Put { row: Some((key, new_text())) }));
        drop(locked);
        let _ = notify.try_send(());
        results.iter().take(keys.count()).all(|is_applied| is_applied)
    };
    let timeout = Duration::from_secs(120);
    let add = move || control.change_members(&[0, 1, 2, 3], &[], timeout).is_ok();
    thread::spawn(move || crate::serve(write, add));
    Ok(replica.start(recv_msg, recv_transition)?)
}
