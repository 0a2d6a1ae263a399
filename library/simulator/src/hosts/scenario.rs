//! The parameters of a run. Each seed leaves out different kinds of faults, so that the rest are
//! explored more deeply (Groce et al., "Swarm testing", 2012).

use super::os::dice::{chance, one_of, sample, up_to, within};
use super::os::scheduler::MachineID;
use clap::ValueEnum;
use little_raft_cluster::Config;
use std::cell::OnceCell;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

/// Groups are numbered from 0.
pub(super) type GroupID = usize;

/// The machine of a replica that does not belong with the others.
pub(super) const STRANGER: MachineID = 99;

/// Situations that the library does not survive yet, so that other runs leave them out. A test
/// demands that each still fails. Once one is fixed, it has to become a part of every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum KnownFault {
    /// A replica loses its disk, and is created again with its old ID. Committed writes vanish.
    WipedReplica,
    /// A replica's directory is replaced by an older copy, with the same effect.
    RolledBackReplica,
    /// Forty groups share disks that do 25 fsyncs a second, and lose their leader. Each vote waits
    /// behind the others and comes too late, again and again.
    ElectionStorm,
    /// Every fsync takes about a second, which is too long for any election.
    SlowDisks,
    /// Only the leader's fsyncs take 300 ms. It stays in office, so no write is done in 100 ms.
    SlowLeaderDisk,
}

/// `nemesis` shows what each does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    Kill,
    PowerCut,
    Blackout,
    CrashLoop,
    Shutdown,
    GroupStops,
    OtherRelease,
    Pause,
    OutOfThreads,
    ApplyPanics,
    SecondProcess,
    SlowDisk,
    HungDisk,
    FullDisk,
    DiskError,
    FlakyFsyncs,
    MountOver,
    Isolation,
    Partition,
    Deaf,
    Mute,
    SlowLinks,
    Corruption,
    Resets,
    BlackHole,
    StaleName,
    StrandedLeader,
    RestartInTheDark,
    Lag,
    Wipe,
    RollBack,
}

/// All faults but those that only a [`KnownFault`] adds.
fn usual_faults() -> impl Iterator<Item = Fault> {
    let all = Fault::value_variants().iter().copied();
    all.filter(|fault| !matches!(fault, Fault::Wipe | Fault::RollBack))
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) known_fault: Option<KnownFault>,
    pub(super) config: Config,
    pub(super) groups: usize,
    /// How many machines wait to be added. A replica's ID is the number of its machine.
    pub(super) spares: usize,
    pub(super) has_stranger: bool,
    /// Whether machine 1 is given a mistyped address for a replica that does not exist.
    pub(super) has_typo: bool,
    /// A founder that is given another initial state than the rest.
    pub(super) odd_founder: Option<MachineID>,
    pub(super) state_bytes: usize,
    pub(super) command_bytes: usize,

    /// The clients at each replica, how many commands each submits at once, and how long it rests.
    pub(super) clients: usize,
    pub(super) max_burst: usize,
    pub(super) think_time: Duration,
    /// How likely it is that an `apply`, a read or a clone takes a while.
    pub(super) slow_code: f64,
    /// How likely it is that a command from the new release is unknown to the old one.
    pub(super) new_commands: f64,
    /// How many people change the members and the leader at the same time.
    pub(super) operators: usize,

    pub(super) latency: Duration,
    pub(super) fsync: Duration,
    pub(super) locks_per_preemption: u64,
    /// How likely each of the library's limits is to be small.
    pub(super) small_limits: f64,

    pub(super) faults: Vec<Fault>,
    pub(super) fault_interval: Duration,
    pub(super) faults_end: Duration,
}

thread_local! {
    static SCENARIO: OnceCell<Rc<Scenario>> = const { OnceCell::new() };
}

pub(super) fn scenario() -> Rc<Scenario> {
    SCENARIO.with(|scenario| scenario.get().expect("it is drawn first").clone())
}

pub(super) fn draw(known_fault: Option<KnownFault>) {
    let mut scenario = Scenario { known_fault, ..Scenario::usual() };
    match known_fault {
        None => {}
        Some(KnownFault::WipedReplica) => scenario.add_loss(Fault::Wipe),
        Some(KnownFault::RolledBackReplica) => scenario.add_loss(Fault::RollBack),
        Some(KnownFault::ElectionStorm) => scenario.make_plain(40),
        Some(KnownFault::SlowDisks) => scenario.make_plain(1),
        Some(KnownFault::SlowLeaderDisk) => {
            scenario.make_plain(1);
            scenario.config.call_timeout = Duration::from_millis(100);
        }
    }
    SCENARIO.with(|cell| cell.set(Rc::new(scenario))).expect("each run has its own thread");
}

impl Scenario {
    fn usual() -> Scenario {
        let founders = one_of([1, 2, 3, 3, 3, 3, 3, 3, 4, 5]);
        let heartbeat = Duration::from_millis(one_of([20, 50, 100]));
        let election = 5 * heartbeat;
        let mut config = Config::new(1..=founders);
        config.heartbeat_timeout = heartbeat;
        config.election_timeout_range = (election, 2 * election);
        config.snapshot_bytes = one_of([0, 2 << 10, 2 << 10, 8 << 10, 32 << 10, 1 << 20]);
        config.call_timeout = election * one_of([1, 3, 8, 20]);
        config.max_pending_bytes = one_of([256, 4 << 10, 64 << 20, 64 << 20]);
        let share = one_of([0.1, 0.2, 0.4, 1.0]);
        let faults = sample(usual_faults(), share);
        let groups = one_of([1, 1, 1, 1, 2, 3]);
        let clients = within(1..=3);
        let operators = one_of([0, 0, 1, 3]);
        Scenario {
            known_fault: None,
            config,
            groups,
            spares: if operators > 0 { within(0..=2) } else { 0 },
            has_stranger: chance(0.1),
            has_typo: chance(0.05),
            odd_founder: (founders >= 3 && chance(0.3)).then(|| within(1..=founders)),
            state_bytes: one_of([0, 0, 700, 5000, 20_000]),
            command_bytes: one_of([0, 0, 300, 2000]),
            clients,
            max_burst: one_of([1, 3, 8]),
            think_time: heartbeat * (groups * clients * founders * one_of([1, 2, 8])) as u32,
            slow_code: one_of([0.0, 0.01, 0.1]),
            new_commands: one_of([0.0, 0.01, 0.2]),
            operators,
            latency: up_to(heartbeat / 5),
            fsync: up_to(heartbeat / (8 * groups) as u32),
            locks_per_preemption: one_of([50, 1000, 1_000_000]),
            small_limits: one_of([0.0, 0.3, 0.7]),
            faults,
            fault_interval: election * one_of([3, 8, 16]),
            faults_end: election * one_of([5, 15, 30, 50]),
        }
    }

    /// Only one of three voters ever loses data, so a library that noticed could carry on.
    fn add_loss(&mut self, fault: Fault) {
        self.config.founders = (1..=3).collect();
        self.odd_founder = None;
        self.operators = 0;
        self.faults = vec![fault, Fault::Kill, Fault::Isolation];
    }

    /// Three hosts with the default settings, little load, and no faults to begin with.
    fn make_plain(&mut self, groups: usize) {
        self.config = Config::new(1..=3);
        self.groups = groups;
        self.spares = 0;
        self.has_stranger = false;
        self.clients = 0;
        self.fsync = Duration::from_millis(1);
        self.small_limits = 0.0;
        self.faults_end = Duration::ZERO;
    }

    pub(super) fn machines(&self) -> RangeInclusive<MachineID> {
        1..=self.config.founders.len() + self.spares
    }

    /// The shortest one, which is our unit for most times.
    pub(super) fn election_timeout(&self) -> Duration {
        let (shortest, _) = self.config.election_timeout_range;
        shortest
    }
}

pub(super) fn group_name(group: GroupID) -> String {
    format!("g{group}")
}

/// Whether faults may still begin.
pub(super) fn is_stormy() -> bool {
    super::os::scheduler::now() < scenario().faults_end
}
