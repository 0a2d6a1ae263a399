//! The parameters of a run. Each seed leaves out different kinds of faults, so that the rest are
//! explored more deeply.

use super::Random;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// The maximum size of the cluster.
pub(super) const MAX_MEMBERS: usize = 6;

/// The longest that the applier of an ordinary machine takes for a task.
const FAST_APPLIER: Duration = Duration::from_micros(100);
/// What slow disks add to each fsync. The cluster must recover with them in the usual time, so they
/// are faster than those of an [`Epilogue`].
const SLOW_FSYNCS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(1)];

/// Something that goes wrong, or that an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A connection ends, and loses what is in flight.
    Reset,
    /// Packets between some machines wait, in one direction or in both.
    Partition,
    /// For a while, connections may reach the wrong node.
    Misrouting,
    /// For a while, the address of a node leads to another machine.
    ReusedAddress,
    /// For a while, it takes seconds to look up an address.
    SlowLookups,
    /// For a while, one node's packets keep arriving, but with a growing delay.
    SlowLink,
    /// For a while, some packets arrive with a flipped bit.
    FlippedBits,
    /// Fsyncs and methods become slow on one node.
    SlowNode,
    /// The disk of a node hangs for a while.
    HangingDisk,
    /// The disk of a node is full for a while.
    FullDisk,
    /// A process is killed, and restarted with the same arguments.
    Crash,
    /// A machine loses power and reboots. Its peers are not told, and unsynced writes are lost.
    PowerLoss,
    /// All machines lose power at once.
    Blackout,
    /// A process is stopped gracefully, and restarted.
    Restart,
    /// A process is paused.
    Pause,
    /// A process is killed and restarted in a loop, up to 200 times.
    CrashLoop,
    /// A node's wall clock is set wrong, or corrected. Without `WrongClocks`, only one clock is
    /// wrong at a time.
    WrongClock,
    /// Like `WrongClock`, but for all nodes. The operator runs `reset-time` when the status asks
    /// for it.
    WrongClocks,
    /// For some seconds, the only calls are reads inside the nodes' processes.
    Idle,
    /// A client drops the calls that it has in flight.
    Cancel,
    /// Another cluster starts, empty or from our backup. Later on, it gets the address of a member.
    SecondCluster,
    /// Nodes are started with a wrong list, address or ID, and later with the right one.
    WrongArguments,
    /// A part of a data directory is missing or comes from the other cluster, and is put back later.
    WrongFiles,
    /// A node is added while another change is running.
    TwoChanges,
    /// Some or all nodes get another version of the program, which may be an older or a broken one.
    /// The operator runs `migrate` when an attempt has failed.
    Rollout,
    /// All wall clocks jump ahead by minutes, or to the next timer.
    TimeJump,
    /// A data directory is lost, and the node restarted with the same arguments. It is replaced.
    Wipe,
    /// A node starts once without its data directory, which comes back later.
    Unmount,
    /// A data directory is rolled back to before its latest start. The node is replaced.
    Rollback,
    /// A copy of a data directory runs on another machine.
    Clone,
    /// A node's results differ from the others'. It must stop, and is replaced.
    Diverge,
    /// A WAL loses entries that its node had applied. The node must not start, and is replaced.
    TruncatedLog,
    /// A byte of the latest snapshot changes. Its node writes a new one, or is replaced if it needs
    /// it.
    RottenSnapshot,
    /// For a while, the methods of one node say that its machine has failed.
    MachineFailure,
    /// A call on one node never returns. The node must say so and step down, and is restarted.
    StuckCall,
    /// A node is added, as a voter or a learner.
    Add,
    /// A node is removed.
    Remove,
    /// A voter becomes a learner.
    Demote,
    /// A node moves to another address. Its old machine may come back in the middle of that.
    Move,
    /// All nodes move to other addresses at once.
    MoveAll,
    /// Some nodes move while the cluster is stopped, and the others are slow to come back. As soon as
    /// the new machines work, the power fails, and the old machines boot along with the rest.
    MoveSome,
    /// Like `MoveSome`, but the cluster is stopped while a node is being added, demoted or removed.
    MoveDuringChange,
    /// Machines that were switched off after a move, a removal or a restore boot again.
    OldMachines,
    /// The leadership is transferred.
    Transfer,
    /// A node is restarted with the newest version of the program.
    Upgrade,
    /// A client fetches a backup from a node. Other faults may interrupt that.
    Backup,
    /// A client fetches a backup. Then the cluster is destroyed, and a new one is restored from it.
    Restore,
    /// The cluster is destroyed, and a new one is restored from the data directory of one node.
    Recover,
}

impl Fault {
    /// All kinds.
    pub const ALL: &[Fault] = {
        use Fault::*;
        &[
            Reset,
            Partition,
            Misrouting,
            ReusedAddress,
            SlowLookups,
            SlowLink,
            FlippedBits,
            SlowNode,
            HangingDisk,
            FullDisk,
            Crash,
            PowerLoss,
            Blackout,
            Restart,
            Pause,
            CrashLoop,
            WrongClock,
            WrongClocks,
            Idle,
            Cancel,
            SecondCluster,
            WrongArguments,
            WrongFiles,
            TwoChanges,
            Rollout,
            TimeJump,
            Wipe,
            Unmount,
            Rollback,
            Clone,
            Diverge,
            TruncatedLog,
            RottenSnapshot,
            MachineFailure,
            StuckCall,
            Add,
            Remove,
            Demote,
            Move,
            MoveAll,
            MoveSome,
            MoveDuringChange,
            OldMachines,
            Transfer,
            Upgrade,
            Backup,
            Restore,
            Recover,
        ]
    };
}

/// What happens after a cluster of at least three voters has recovered from its [`Fault`]s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Epilogue {
    /// A minority of the voters gets faults that last: a hung, full or slow disk, slow checkpoints,
    /// failing exports, a stuck call, or cuts to some of the others. Writes must go on.
    FaultyMinority,
    /// All disks become slow, and a write must still succeed. After the disks have been fast again
    /// for a while, the leader fails, and must be replaced as quickly as ever.
    SlowDisks,
}

/// What the operator does at the end of a run, without regard for the documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recklessness {
    /// Sends any request to any node, often several at once. That must be safe, and the answers true.
    Requests,
    /// Rolls some or all data directories back. If any member is a witness, a node must stop.
    Rollbacks,
    /// Sends any request, and wipes, copies and restores directories too. Nothing may panic.
    Anything,
}

/// Faults that concern the same part of the node. Among dozens of kinds they would rarely meet, so
/// some runs have only one of these groups, and a few of the [`ORDINARY`] faults.
const THEMES: [&[Fault]; 5] = {
    use Fault::*;
    [
        &[Rollout, Rollout, Crash],
        &[WrongClock, WrongClock, Idle, Transfer, Crash],
        &[SecondCluster, SecondCluster, WrongFiles, WrongArguments, Blackout],
        &[Add, Remove, Demote, Wipe, TwoChanges],
        &[Diverge, Crash, Crash, Transfer],
    ]
};
const ORDINARY: [Fault; 8] = {
    use Fault::*;
    [Reset, Partition, SlowNode, HangingDisk, Crash, PowerLoss, Blackout, Pause]
};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// How many nodes the cluster is bootstrapped with.
    pub founders: usize,
    /// How many clients call it.
    pub clients: usize,
    /// The mean time between two calls of a client.
    pub call_interval: Duration,
    /// How long the fault phase lasts. Afterwards the cluster must recover.
    pub duration: Duration,
    /// The faults to choose from.
    pub faults: Vec<Fault>,
    /// The mean time between faults.
    pub fault_interval: Duration,
    /// The maximum duration of a fault.
    pub max_outage: Duration,
    /// The maximum one-way latency of the network.
    pub max_latency: Duration,
    /// The bandwidth of each connection in bytes per second, or `None` for no limit.
    pub bandwidth: Option<u64>,
    /// The longest fsync of a healthy disk.
    pub max_fsync: Duration,
    /// What each machine adds to every fsync, until a write has succeeded after the last fault.
    /// Machines beyond the list add nothing.
    pub fsync_delays: Vec<Duration>,
    /// The longest that each node's applier takes for a task, by machine. The list wraps around.
    /// Unlike [`Fault::SlowNode`], this outlasts the fault phase.
    pub max_apply: Vec<Duration>,
    /// The size of each disk in bytes, if it is small enough to matter. Half of it is the reserve.
    pub disk_size: Option<u64>,
    /// The bytes of log between two snapshots.
    pub snapshot_growth: u64,
    /// The memory budget of a node, in bytes.
    pub memory_budget: usize,
    /// New and empty nodes join by themselves.
    pub auto_joins: bool,
    /// Whether the nodes treat the state as durable, if the workload supports that.
    pub is_durable: bool,
    /// The period of the divergence check, for which compaction waits.
    pub compare: Duration,
    /// The period of a node's ticks.
    pub tick: Duration,
    /// What follows once the cluster has recovered, if anything.
    pub epilogue: Option<Epilogue>,
    /// How long a node takes to look up a name, even after the fault phase.
    pub lookup: Duration,
    /// What follows the epilogue, if anything.
    pub recklessness: Option<Recklessness>,
}

impl Scenario {
    /// The scenario that [`check`](crate::check) uses: a short run with many calls, snapshots and
    /// restarts.
    pub fn short(seed: u64) -> Scenario {
        use Fault::*;
        let mut random = Random::seed_from_u64(seed);
        Scenario {
            founders: if random.random_ratio(1, 4) { 1 } else { 3 },
            clients: 3,
            call_interval: Duration::from_millis(random.random_range(30..120)),
            duration: Duration::from_millis(random.random_range(1_500..3_000)),
            faults: vec![
                Reset, Partition, Crash, Crash, PowerLoss, Pause, TimeJump, TimeJump, Transfer,
                Wipe,
            ],
            fault_interval: Duration::from_millis(250),
            max_outage: Duration::from_millis(300),
            max_latency: Duration::from_millis(1),
            bandwidth: None,
            max_fsync: Duration::from_millis(2),
            fsync_delays: Vec::new(),
            max_apply: vec![FAST_APPLIER],
            disk_size: None,
            snapshot_growth: 1_000,
            memory_budget: 128 << 20,
            auto_joins: false,
            is_durable: false,
            compare: Duration::from_millis(200),
            tick: Duration::from_millis(100),
            epilogue: None,
            lookup: Duration::ZERO,
            recklessness: None,
        }
    }

    /// The scenario of a seed.
    pub fn draw(seed: u64) -> Scenario {
        let random = &mut Random::seed_from_u64(seed);
        let mut scenario = Scenario::draw_from(random);
        match random.random_range(0..24) {
            0..2 => scenario.epilogue = Some(Epilogue::FaultyMinority),
            2 => scenario.epilogue = Some(Epilogue::SlowDisks),
            3 => scenario.fsync_delays = vec![pick(&SLOW_FSYNCS, random); MAX_MEMBERS],
            4 => {
                let delay = pick(&SLOW_FSYNCS, random);
                scenario.fsync_delays = vec![Duration::ZERO, delay, SLOW_FSYNCS[1]];
            }
            5..8 => scenario.recklessness = Some(Recklessness::Requests),
            8 => scenario.recklessness = Some(Recklessness::Rollbacks),
            9 => scenario.recklessness = Some(Recklessness::Anything),
            10..16 => {
                scenario.faults = pick(&THEMES, random).to_vec();
                scenario.faults.extend([pick(&ORDINARY, random), pick(&ORDINARY, random)]);
                scenario.founders = pick(&[2, 3, 3], random);
            }
            // A change takes many dials, so with such lookups it would not end in time.
            16 => {
                scenario.lookup = Duration::from_secs(6);
                scenario.faults = vec![Fault::Reset, Fault::Partition, Fault::Crash];
            }
            _ => {}
        }
        if scenario.recklessness.is_some() {
            scenario.duration = Duration::from_secs(2);
        }
        // An epilogue is long, so we keep the rest of its run short, and let its nodes tick less often.
        if scenario.epilogue.is_some() {
            scenario.founders = pick(&[3, 5], random);
            scenario.duration = Duration::from_secs(2);
            scenario.tick = Duration::from_millis(100);
            scenario.snapshot_growth = pick(&[1_500, scenario.snapshot_growth], random);
        }
        // A tiny log on such disks takes less than the clients send, whose calls would pile up.
        if scenario.epilogue == Some(Epilogue::SlowDisks) {
            scenario.snapshot_growth = 1 << 20;
            scenario.memory_budget = 128 << 20;
            scenario.disk_size = None;
        }
        scenario
    }

    /// Like [`draw`](Self::draw), but without lasting faults. Tests use it as a basis for their own.
    pub fn without_lasting_faults(seed: u64) -> Scenario {
        let drawn = Scenario::draw_from(&mut Random::seed_from_u64(seed));
        Scenario { tick: Duration::from_millis(20), ..drawn }
    }

    fn draw_from(random: &mut Random) -> Scenario {
        let mut faults = Fault::ALL.to_vec();
        let is_rare = |fault: &Fault| {
            matches!(fault, Fault::Restore | Fault::Recover | Fault::WrongClocks | Fault::CrashLoop)
        };
        faults.retain(|fault| random.random_ratio(1, if is_rare(fault) { 12 } else { 2 }));
        let millis =
            |choices: &[u64], random: &mut Random| Duration::from_millis(pick(choices, random));
        let is_durable = random.random();
        let snapshot_growth = pick(&[1_500, 20_000, 1 << 20], random);
        let memory_budget = pick(&[8_000, 128 << 20, 128 << 20], random);
        let slow_applier = millis(&[0, 0, 20, 300], random).max(FAST_APPLIER);
        // Half of this holds the log at its limit, and the other half a few snapshots.
        let is_log_small = memory_budget == 8_000 && snapshot_growth < 1 << 20;
        Scenario {
            founders: pick(&[1, 2, 3, 3, 3, 3, 4, 5], random),
            clients: random.random_range(1..=3),
            call_interval: millis(&[20, 100, 300], random),
            duration: millis(&[5_000, 15_000, 40_000], random),
            faults,
            fault_interval: millis(&[200, 700, 2_000], random),
            max_outage: millis(&[100, 1_000, 3_000, 12_000], random),
            max_latency: millis(&[1, 1, 5, 30, 100], random),
            bandwidth: pick(&[None, None, None, Some(100_000)], random),
            max_fsync: millis(&[1, 1, 10, 40], random),
            fsync_delays: Vec::new(),
            max_apply: vec![FAST_APPLIER, slow_applier, slow_applier],
            disk_size: is_log_small.then_some(12 * snapshot_growth + 200_000),
            snapshot_growth,
            memory_budget,
            auto_joins: random.random_ratio(1, 3),
            is_durable,
            compare: Duration::from_secs(1),
            epilogue: None,
            lookup: Duration::ZERO,
            // Ticks take half of the time of a run, so most runs have fewer than a real node.
            tick: millis(&[20, 50, 100, 100], random),
            recklessness: None,
        }
    }

    /// The longest that the applier of this machine takes for a task.
    pub(super) fn max_apply_of(&self, host: usize) -> Duration {
        self.max_apply.iter().cycle().nth(host).copied().unwrap_or(FAST_APPLIER)
    }
}

pub(super) fn pick<T: Copy>(choices: &[T], random: &mut Random) -> T {
    *choices.choose(random).expect("there is a choice")
}
