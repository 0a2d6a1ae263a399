//! The program of each replica, and the faults that it suffers.
//!
//! `Replica::start` reads the real clock, so we call `load` and `iterate` from a loop of our own.

use super::{ELECTION, HEARTBEAT};
use crate::checks::history::{self, CommandID, HEALTHY, Summary};
use crate::os::dice::{self, chance, one_of};
use crate::os::scheduler::{self, NEVER, Time, check, count, now, trace};
use crate::scenario::GroupID;
use little_raft::{Index, LogUpdate, ReadState, ReplicaID, Snapshot, StateMachine, Storage, Term};
use little_raft::{Role, TransitionAbandonedReason::NotLeader, TransitionState, raft::Raft};
use little_raft_cluster::endpoint::{Attempt, Callers, Control};
use little_raft_cluster::storage::MemoryStorage;
use little_raft_cluster::transport::ChannelNetwork;
use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::mem::take;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The key of our history.
pub(super) const GROUP: GroupID = 0;

type Write = Attempt<CommandID>;

/// A replica, through all of its restarts.
pub(super) struct Node {
    pub(super) id: ReplicaID,
    pub(super) waiting_writers: Cell<usize>,
    setup: Setup,
    program: RefCell<Option<Rc<Program>>>,
    role: RefCell<Role>,
    is_retired: Cell<bool>,
    disk: Disk,
    /// What the state machine keeps on its own disk, if it has one.
    saved: Cell<(Index, Summary)>,
}

/// What a client can reach of one start of a replica.
pub(super) struct Program {
    pub(super) callers: Callers<CommandID, Summary>,
    pub(super) control: Control,
    /// This is outside the state machine's mutex, because a client that blocked on a lock of `std`
    /// would block the whole simulator.
    pub(super) state: Cell<Summary>,
    /// Ends the current time slice.
    alarm: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Faults {
    /// The replica runs no iteration until then, while its callers carry on.
    pub(super) frozen_until: Time,
    /// Until then, the replica gets stuck in the middle of an iteration, on its disk.
    pub(super) hung_until: Time,
    pub(super) down_until: Time,
    pub(super) crashes_in_write: bool,
}

/// What all replicas of a run have in common.
#[derive(Clone, Copy, Debug)]
struct Setup {
    members: usize,
    snapshot_delta: usize,
    /// Whether the state machine also hands in snapshots by itself, as often as it can.
    offers_snapshots: bool,
    max_batch: usize,
    has_own_disk: bool,
    /// How likely a time slice is to end after each write.
    slice_ends: f64,
    /// The network delivers at once, so a replica takes up to this long to wake up instead.
    latency: Duration,
}

/// Returns once all replicas take calls.
pub(super) fn start(network: &ChannelNetwork, members: usize) -> Vec<Rc<Node>> {
    let setup = Setup {
        members,
        snapshot_delta: one_of([1, 2, 5, 50]),
        offers_snapshots: chance(0.5),
        max_batch: one_of([2, 4096]),
        has_own_disk: chance(0.3),
        slice_ends: one_of([0.0, 0.1, 0.5]),
        latency: HEARTBEAT / one_of([3, 20]),
    };
    trace!("{setup:?}");
    let start = |id| {
        let node = Rc::new(Node {
            id,
            waiting_writers: Cell::new(0),
            setup,
            program: RefCell::default(),
            role: RefCell::new(Role::Follower),
            is_retired: Cell::new(false),
            disk: Disk::default(),
            saved: Cell::new((0, Summary::initial(GROUP))),
        });
        let (own, network) = (node.clone(), network.clone());
        scheduler::spawn(&format!("replica {id}"), move || own.supervise(&network));
        scheduler::watch(NEVER, || node.program.borrow().is_some());
        node
    };
    (1..=members).map(start).collect()
}

impl Node {
    /// The latest start's program, even if it has crashed since.
    pub(super) fn program(&self) -> Rc<Program> {
        self.program.borrow().clone().expect("`start` waits for the first one")
    }

    pub(super) fn is_leader(&self) -> bool {
        matches!(*self.role.borrow(), Role::Leader { .. })
    }

    pub(super) fn is_sending_snapshot(&self, to: ReplicaID) -> bool {
        let Role::Leader { peers, .. } = &*self.role.borrow() else { return false };
        peers.get(&to).is_some_and(|peer| peer.snapshot_sent_at.is_some())
    }

    pub(super) fn harm(&self, harm: impl FnOnce(&mut Faults)) {
        self.disk.with_faults(harm);
        trace!("replica {} has {:?}", self.id, self.faults());
    }

    pub(super) fn heal(&self) {
        self.harm(|faults| *faults = Faults::default());
    }

    pub(super) fn retire(&self) {
        self.is_retired.set(true);
    }

    fn faults(&self) -> Faults {
        self.disk.with_faults(|faults| *faults)
    }

    fn should_stop(&self) -> bool {
        self.is_retired.get() || now() < self.faults().down_until
    }

    fn supervise(self: Rc<Self>, network: &ChannelNetwork) {
        let mut callers = Callers::default();
        while !self.is_retired.get() {
            let result = self.run(network, &callers);
            trace!("has stopped with {result:?}");
            let is_ours = |error: &io::Error| error.kind() == ErrorKind::Interrupted;
            check!(result.as_ref().err().is_none_or(is_ours), HEALTHY, "it failed: {result:?}");
            self.role.replace(Role::Follower);
            scheduler::sleep_until(self.faults().down_until.max(now() + dice::up_to(ELECTION)));
            if chance(0.5) {
                callers = Callers::default();
            } else if !self.is_retired.get() {
                count("restarts with the same callers");
            }
        }
    }

    fn run(
        self: &Rc<Self>, network: &ChannelNetwork, callers: &Callers<CommandID, Summary>,
    ) -> io::Result<()> {
        let Setup { members, snapshot_delta, max_batch, latency, .. } = self.setup;
        let endpoint = network.endpoint(self.id).with_callers(callers);
        let (peers, users) = (endpoint.notifications(), callers.notifications());
        let program = Rc::new(Program {
            callers: callers.clone(),
            control: endpoint.control(),
            state: Cell::new(self.saved.get().1),
            alarm: AtomicBool::new(false),
        });
        self.program.replace(Some(program.clone()));
        let machine = Machine {
            node: self.clone(),
            program: program.clone(),
            is_in_entry: false,
            offer: None,
        };
        #[expect(clippy::arc_with_non_send_sync, reason = "a replica takes nothing but an `Arc`")]
        let machine = Arc::new(Mutex::new(machine));
        let mut replica = endpoint
            .into_replica(1..=members, machine, Attempt::NOOP, HEARTBEAT)
            .with_storage(self.disk.clone())
            .with_snapshots(snapshot_delta);
        // The core initialized `random` and `election_at` from real randomness, so we replace both.
        let election = replica.raft.election_timeout.clone();
        let seeded = Raft::<()>::new(self.id, [].into(), (), HEARTBEAT, election, dice::number());
        replica.raft.random = seeded.random;
        replica.raft.election_at = seeded.election_at;
        replica.raft.max_batch = max_batch;
        replica.load()?;

        let began = now();
        let mut wake_at = Time::ZERO;
        loop {
            let has_room = !replica.is_full();
            if replica.raft.next_to_apply().is_none() {
                let is_notified = || !peers.is_empty() || (has_room && !users.is_empty());
                scheduler::watch(began + wake_at, is_notified);
            }
            scheduler::sleep(dice::up_to(latency));
            scheduler::sleep_until(self.faults().frozen_until);
            if self.should_stop() {
                return Ok(());
            }
            replica.raft.now = replica.raft.now.max(now() - began);
            program.alarm.store(false, Relaxed);
            let has_calls = || has_room && users.try_recv().is_ok();
            wake_at = replica.iterate(peers.try_recv().is_ok(), has_calls, &program.alarm)?;
            self.role.replace(replica.raft.role.clone());
        }
    }
}

#[derive(Clone, Default)]
struct Disk {
    log: MemoryStorage<Write, Summary>,
    /// These are here rather than in the `Node`, because a `Storage` has to be `Send`.
    faults: Arc<Mutex<Faults>>,
}

impl Disk {
    fn with_faults<R>(&self, use_them: impl FnOnce(&mut Faults) -> R) -> R {
        use_them(&mut self.faults.lock().unwrap())
    }
}

impl Storage<Write, Summary> for Disk {
    fn load(&mut self) -> io::Result<Option<LogUpdate<Write, Summary>>> {
        self.log.load()
    }

    fn persist(&mut self, update: LogUpdate<Write, Summary>) -> io::Result<()> {
        scheduler::sleep_until(self.with_faults(|faults| faults.hung_until));
        if !self.with_faults(|faults| take(&mut faults.crashes_in_write)) {
            return self.log.persist(update);
        }
        count("crashes in a write");
        if chance(0.5) {
            self.log.persist(update)?;
        }
        Err(ErrorKind::Interrupted.into())
    }
}

struct Machine {
    node: Rc<Node>,
    program: Rc<Program>,
    /// Whether we have applied only a part of an entry.
    is_in_entry: bool,
    /// The snapshot that we hand in next.
    offer: Option<Snapshot<Summary>>,
}

impl Machine {
    fn save(&self, index: Index) {
        if self.node.setup.has_own_disk {
            self.node.saved.set((index, self.program.state.get()));
        }
    }
}

impl StateMachine<Write, Summary> for Machine {
    fn apply_transition(&mut self, attempt: Write) {
        let Program { callers, state, alarm, .. } = &*self.program;
        callers.apply_transition(attempt, |id| {
            history::with(GROUP, |history| {
                state.set(history.place(state.get(), id));
                history.applied = history.applied.max(state.get().count);
            });
            state.get()
        });
        alarm.store(chance(self.node.setup.slice_ends), Relaxed);
        self.is_in_entry = true;
    }

    fn get_pending_transitions(&mut self) -> Vec<Write> {
        self.program.callers.get_pending_transitions()
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        if state == TransitionState::Abandoned(NotLeader) {
            count("refused proposals");
        }
        self.program.callers.register_transition_state(id, state);
    }

    fn get_applied_index(&mut self) -> Index {
        self.node.saved.get().0
    }

    fn register_applied_index(&mut self, index: Index, term: Term) {
        trace!("has applied {index}@{term}, and has {} writes", self.program.state.get().count);
        self.is_in_entry = false;
        self.offer = self.node.setup.offers_snapshots.then(|| self.create_snapshot(index, term));
        self.save(index);
        self.program.callers.register_applied_index(index, term);
    }

    fn get_pending_reads(&mut self) -> Vec<u64> {
        self.program.callers.get_pending_reads()
    }

    fn register_read_state(&mut self, id: u64, state: ReadState) {
        if state == ReadState::Abandoned {
            count("abandoned reads");
        }
        self.program.callers.register_read_state(id, state);
    }

    fn create_snapshot(&mut self, index: Index, term: Term) -> Snapshot<Summary> {
        let data = self.program.state.get();
        Snapshot { last_included_index: index, last_included_term: term, data }
    }

    /// The replica calls this whenever it has stopped applying.
    fn get_finished_snapshot(&mut self) -> Option<Snapshot<Summary>> {
        if self.is_in_entry {
            count("half-applied entries");
        }
        self.offer.take()
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Summary>) {
        trace!("installs {snapshot:?}");
        if self.node.waiting_writers.get() > 0 {
            count("snapshots installed under waiting writes");
        }
        self.is_in_entry = false;
        self.offer = None;
        self.program.state.set(snapshot.data);
        self.save(snapshot.last_included_index);
    }
}
