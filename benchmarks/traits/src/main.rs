//! One process of a service on the two traits, as `docs/traits.md` builds it: `Callers`, the
//! `Endpoint` of a `TcpNetwork`, `DiskStorage`, and the data in an `Arc`.
//!
//! Tuning:
//!
//! * `Callers` has its default limits. The tutorial's 4 MB would refuse 256 writes of 64 KB.
//! * `served` chooses the interval for `with_snapshots` by the size of the writes, as the tutorial
//!   advises. For small writes, it is the tutorial's 10,000.
//! * The no-op is `Attempt::NOOP`, which the tutorial recommends for a new service.

use common::{Arguments, Command, Data, MEMBERS, Result, Service, serve};
use little_raft::{Snapshot, StateMachine};
use little_raft_cluster::Pending;
use little_raft_cluster::delegate_to_callers;
use little_raft_cluster::endpoint::{Attempt, Callers, Control, TcpNetwork};
use little_raft_cluster::storage::{DiskStorage, Identity};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

const CLUSTER: &str = "5f3a9c0e71b2d846";
const HEARTBEAT: Duration = Duration::from_millis(100);

struct Machine {
    data: Arc<Data>,
    callers: Callers<Command, ()>,
}

impl StateMachine<Attempt<Command>, Arc<Data>> for Machine {
    delegate_to_callers!(Command, self.callers, |it| Arc::make_mut(&mut self.data).apply(it));

    fn create_snapshot(&mut self, index: usize, term: usize) -> Snapshot<Arc<Data>> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.data.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Arc<Data>>) {
        self.data = snapshot.data;
    }
}

struct Traits {
    machine: Arc<Mutex<Machine>>,
    callers: Callers<Command, ()>,
    control: Control,
}

impl Service for Traits {
    type Write = Pending<()>;
    type Read = Pending<()>;

    fn leader(&self) -> Result<Option<usize>> {
        Ok(self.control.status().and_then(|status| status.leader))
    }

    fn applied(&self) -> Result<u64> {
        Ok(self.machine.lock().unwrap().data.writes)
    }

    fn begin_write(&self, command: Command) -> Pending<()> {
        self.callers.submit(command)
    }

    fn finish_write(&self, write: Pending<()>) -> Result<()> {
        Ok(write.wait()?)
    }

    fn begin_read(&self) -> Pending<()> {
        self.callers.read_barrier()
    }

    fn finish_read(&self, barrier: Pending<()>) -> Result<String> {
        barrier.wait()?;
        Ok(self.machine.lock().unwrap().data.latest.clone())
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse()?;
    let identity = Identity { cluster: CLUSTER.parse()?, replica: arguments.id };
    DiskStorage::create(&arguments.dir, identity)?;
    let storage = DiskStorage::open(&arguments.dir, identity)?.with_initial_members(MEMBERS)?;
    let network = TcpNetwork::bind(identity, arguments.address_of(arguments.id))?;
    for peer in MEMBERS {
        network.set_peer(peer, arguments.address_of(peer))?;
    }

    let callers = Callers::default();
    let machine = Arc::new(Mutex::new(Machine { data: Arc::default(), callers: callers.clone() }));
    let endpoint = network.endpoint("benchmark", MEMBERS)?.with_callers(&callers);
    let (recv_msg, recv_transition) = (endpoint.notifications(), callers.notifications());
    let control = endpoint.control();
    let replica = endpoint
        .into_replica(MEMBERS, machine.clone(), Attempt::NOOP, HEARTBEAT)
        .with_storage(storage)
        .with_snapshots(arguments.compaction_interval);
    thread::spawn(move || replica.start(recv_msg, recv_transition).expect("the replica failed"));
    serve(&arguments.control_address, &Traits { machine, callers, control })
}
