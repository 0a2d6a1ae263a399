//! The parameters of a run. Each seed leaves out different kinds of faults, so that the rest are
//! explored more deeply (Groce et al., "Swarm testing", 2012).

use crate::os::dice::{any, chance, maybe, one_of, sample, up_to, within};
use crate::os::network::name_of;
use crate::os::scheduler::MachineID;
use clap::ValueEnum;
use little_raft_cluster::Config;
use little_raft_cluster::config::Joining;
use little_raft_testkit::engine::set_limit;
use std::cell::{Cell, OnceCell};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

pub(crate) use little_raft_testkit::engine::settings::is_stormy;

/// Each host's directory. Its parent does not exist at first either.
pub(crate) const DATA: &str = "/srv/data";

/// The library counts a write of 1 ms as slow. A machine's disk may take half of the scenario's time,
/// and a single fsync half of that.
const MIN_SLOW_FSYNC: Duration = Duration::from_millis(4);

/// Groups are numbered from 0.
pub(crate) type GroupID = usize;

/// Our own machines are numbered from 1. Then come copies of them in another network, the machine
/// of a replica that does not belong with the others, and those of the audits.
pub(crate) const FIRST_CLONE: MachineID = 50;
pub(crate) const STRANGER: MachineID = 99;

/// A trouble for which the library promises a figure, or that random faults seldom bring about. It
/// usually takes three hosts with the default timeouts, and no other faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Situation {
    /// Every fsync takes about a second. The group elects a leader, and keeps it.
    SlowDisks,
    /// Every fsync takes about 30 ms. Beside a stream of writes, reads wait for none of them.
    CloudDisks,
    /// Callers at the leader make one follower a spare. It lags by 10 ms at most, and stands in at once.
    SpareFollower,
    /// A follower's fsyncs take up to 300 ms. Under a steady load, it gets within 4 s of the leader.
    SlowFollower,
    /// All machines crash with more uncommitted entries than may wait to be applied, and recover.
    LongUncommittedLog,
    /// A long log before the latest snapshot does not stay in memory.
    DroppedLog,
    /// Three times as many writes arrive as the group can take. Few have an unknown outcome, and it
    /// stays more than half as fast.
    Overload,
    /// A follower gets more writes than its link to the leader can carry.
    OverloadedLink,
    /// A burst or a flood of any length, size and cost arrives. Few writes have an unknown outcome,
    /// essential ones get through, and all replicas serve a timeout after its end.
    AnyLoad,
    /// The commands are too costly for that. The replicas warn of their backlog, and get through it.
    LoadBeyondTheGuarantee,
    /// Each fsync takes up to an eighth of the calls' timeout. Of a load that the disks can carry, at
    /// most one write in ten gets `Busy`.
    LongRoundTrips,
    /// The leader fails under load, and no write is refused as `Busy`.
    ElectionUnderLoad,
    /// A member that was off is removed, and deleting its segments takes seconds. Neither a write
    /// nor a stop waits.
    SlowDeletions,
    /// Freeing the blocks of an old snapshot takes seconds. No write waits, and old snapshots do not
    /// pile up.
    FreedSnapshots,
    /// Slow disks all pause for 4 s, during the same write. The group keeps its leader.
    PausedDisks,
    /// Only the leader's fsyncs are slow. After 20 s, no write waits for them.
    SlowLeaderDisk,
    /// A new leader has a slow link to one voter. After 15 s, no write crosses that link.
    SlowLeaderLink,
    /// The same, but every handover is abandoned. After 20 s, no write crosses that link.
    CongestedHandover,
    /// The leader's disk hangs. No write waits for more than 3 s.
    HungLeaderDisk,
    /// A follower's disk hangs in an idle group. Removing the other follower causes no outage.
    HungFollowerDisk,
    /// The leader's store hangs. Within 30 s, another replica leads.
    HungLeaderStore,
    /// A follower's store hangs. No handover and no removal relies on it.
    HungFollowerStore,
    /// A newcomer's import takes a minute. It gets its vote afterwards, unless that was called off.
    SlowImport,
    /// A follower is behind a thin link, and does not claim to be serving.
    ThinFollower,
    /// A store's commit takes 100 ms. Of 400 writes a second, 99 % take less than five commits.
    SlowCommits,
    /// Beside such commits, 400 awaited reads of 2 ms each all succeed within 2 s, and so, in the
    /// end, do those of a late executor.
    AwaitedReads,
    /// The leader of a `State` gets 1,500 such reads at once. They all succeed, and it stays in office.
    ManyReaders,
    /// A commit fails, and the restart applies its commands one by one.
    FailedCommits,
    /// Stores are deleted, and fetched again while their processes keep getting killed.
    DeletedStores,
    /// Files are deleted or corrupted under running replicas, which write them again.
    LostFiles,
    /// Under a steady load, the replicas take their snapshots at different times.
    SteadyLoad,
    /// The leader's snapshot has a flipped bit, and a new replica joins all the same.
    CorruptSnapshot,
    /// A replica is started with the store of another group, and refuses it.
    ForeignStore,
    /// A request for a transfer arrives long after it was carried out, and is not repeated.
    LateRequests,
    /// Leaders are killed on disks that take 30 ms. Most failovers take a single term.
    Failovers,
    /// Groups with rare heartbeats replace the leaders on a frozen host within 2 s.
    RareHeartbeats,
    /// The last member of such a group keeps an empty machine from bootstrapping another.
    QuietSurvivor,
    /// One replica has a higher priority, and leads unless the operator chooses another.
    Priority,
    /// A replica joins under load, through a long and thin link, with a single snapshot.
    DistantReplica,
    /// Writes that take seconds to cross the links between the voters cause no election.
    LargeWrites,
    /// A command kills every process. The group is recovered up to that command.
    FatalCommand,
    /// Forty groups on disks with 25 fsyncs a second lose their leader, and all have one in 25 s.
    ElectionStorm,
    /// Sixteen groups send snapshots through a thin link. Another's reads take less than 1 s.
    SnapshotStorm,
    /// Clean stops under load leave no outcome unknown, and hold up no write at the other replicas.
    CleanStops,
    /// A minute after a rolling restart, no host leads more than 40 % of six groups.
    RollingRestart,
    /// The same with 100 groups, which takes minutes.
    LargeRollingRestart,
    /// The leader diverges while a voter lags, which may be the only one that is right. It
    /// catches up, and does not help the leader to outvote anybody.
    Dispute,
    /// The same, but the third voter is down, so nobody contradicts the leader.
    UnwitnessedDivergence,
    /// A leader that has diverged is outvoted before a new member gets its snapshot.
    DivergedLeader,
    /// A follower diverges, and notices even if it is new, slow or has just restarted.
    DivergedFollower,
    /// A follower's build misreads its own snapshot or the leader's, and answers no call from it.
    MisreadSnapshot,
    /// A learner catches up again and again, and something goes wrong each time.
    TroubledCatchUps,
    /// The builds are mixed, and the quorum needs a voter that has to get a snapshot first.
    LaggardInRollout,
    /// A release changes a state. Neither `recover` nor a rollback keeps that.
    BadRelease,
    /// All machines crash, and come back with such a release. Each notices by itself.
    BadReleaseEverywhere,
    /// A replica diverges, and `recover` can use its state although the others compact their logs.
    OutvotedReplica,
    /// A replica that has diverged panics, and keeps its vote.
    PanicAfterDivergence,
    /// A release cannot read the commands in the log, and is rolled out all the same.
    RetiredCommands,
    /// The voters change, and `recover` knows which directories are a quorum now.
    ChangedQuorum,
    /// A voter installs a snapshot, is elected, and serves another replica that is behind.
    RelayedSnapshot,
    /// A deposed leader has the longest log. `recover` passes it over, and a snapshot replaces it.
    ConflictingLogs,
    /// Logs in tiny segments are compacted and replaced, and would survive a power cut throughout.
    TornWrites,
    /// A voter gets an old copy of its disk back, and is fenced.
    RolledBackDisk,
    /// A backup is restored at a member's address while the group is down, which then yields.
    Restore,
    /// The same beside a quorum, which goes on.
    LeftoverBackup,
    /// A volume that an empty one has replaced returns, unless an operator has removed it.
    ReturningVolume,
    /// A host waits for its own name, and no warning is left once it serves.
    LateName,
    /// Each lookup of a name takes about 10 s. A machine restarts, and serves again within 90 s.
    SlowLookups,
    /// A voter is erased and told to bootstrap alone, and yields to its old group.
    ErasedMember,
    /// The group is erased while a member is off, and its name is used again.
    DeletedGroup,
}

/// `nemesis` shows what each does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    Kill,
    PowerCut,
    Blackout,
    CrashLoop,
    Shutdown,
    GroupStops,
    OtherRelease,
    Pause,
    OutOfThreads,
    OutOfDescriptors,
    ApplyPanics,
    SecondProcess,
    SlowDisk,
    HungDisk,
    FullDisk,
    LowSpace,
    DiskError,
    FlakyFsyncs,
    MountOver,
    Isolation,
    Partition,
    Deaf,
    Mute,
    SlowLinks,
    Corruption,
    StalledReceivers,
    Resets,
    BlackHole,
    StaleName,
    StrandedLeader,
    RestartInTheDark,
    Lag,
    Wipe,
    LostDir,
    CopiedDisk,
    MistypedAddress,
    Clones,
    WrongState,
    DamagedFile,
    SmallDisk,
    SlowLookups,
}

/// What the programs replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    State,
    /// A store with only the required methods.
    PlainStore,
    /// A store that keeps its position.
    DurableStore,
}

#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) kind: Kind,
    pub(crate) situation: Option<Situation>,
    /// Whether its messages are going to be checked against the specification.
    pub(crate) is_recorded: bool,
    /// Its seeds are the initial members. Each machine decides by itself whether it plans to
    /// bootstrap.
    pub(crate) config: Config,
    /// The machines from 1 up to this one bootstrap the groups.
    pub(crate) initial_members: usize,
    pub(crate) groups: usize,
    /// How many machines wait to be added.
    pub(crate) spares: usize,
    pub(crate) has_stranger: bool,
    /// Whether the hosts share a secret. Otherwise they trust their network.
    pub(crate) has_secret: bool,
    /// An initial member that is given another initial state or another list than the rest, until
    /// `mended_at`.
    pub(crate) odd_member: Option<MachineID>,
    pub(crate) mended_at: Duration,
    /// Whether only machine 1 plans to bootstrap the groups, and the other initial members
    /// consent.
    pub(crate) has_one_plan: bool,
    /// Whether that plan comes from an operator's calls rather than from its `Config`.
    pub(crate) bootstraps_by_call: bool,
    /// Bootstrapping needs all machines at once, so some runs only begin their faults after that.
    pub(crate) has_calm_start: bool,
    pub(crate) state_bytes: usize,
    pub(crate) command_bytes: usize,

    /// The clients at each replica, how many commands each submits at once, and how long it rests.
    pub(crate) clients: usize,
    pub(crate) max_burst: usize,
    pub(crate) think_time: Duration,
    /// Whether nobody subscribes, and clients only call a leader, so that followers become spares.
    pub(crate) has_idle_followers: bool,
    /// How likely it is that an `apply`, a read or a clone takes a while.
    pub(crate) slow_code: f64,
    /// How likely it is that a command from the new release is unknown to the old one.
    pub(crate) new_commands: f64,
    /// How many people change the members and the leader at the same time.
    pub(crate) operators: usize,

    pub(crate) latency: Duration,
    pub(crate) fsync: Duration,
    pub(crate) locks_per_preemption: u64,
    /// How likely each of the library's limits is to be small.
    pub(crate) small_limits: f64,

    pub(crate) faults: Vec<Fault>,
    pub(crate) fault_interval: Duration,
    pub(crate) faults_end: Duration,
}

thread_local! {
    static SCENARIO: OnceCell<Rc<Scenario>> = const { OnceCell::new() };
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn scenario() -> Rc<Scenario> {
    SCENARIO.with(|scenario| scenario.get().expect("it is drawn first").clone())
}

/// Of ten seeds in a row, five have random faults beside slow disks, and two run a service. The other
/// three usually play a situation.
pub(crate) fn draw(seed: u64, situation: Option<Situation>, is_recorded: bool) {
    let has_slow_disks = situation.is_none() && seed % 10 < 5;
    let mut scenario = Scenario::usual(has_slow_disks);
    if !has_slow_disks && let Some(situation) = situation.or_else(|| draw_situation(is_recorded)) {
        scenario.prepare(situation);
    }
    if has_slow_disks {
        // Each restart would otherwise take 16 writes to find out that the disk is slow.
        set_limit("slow writes in a row", one_of([0, 1, 2]));
    }
    if is_recorded {
        scenario.is_recorded = true;
        scenario.groups = 1;
        scenario.has_stranger = false;
        use Fault::{Clones, CopiedDisk, DamagedFile};
        scenario.faults.retain(|fault| !matches!(fault, CopiedDisk | Clones | DamagedFile));
    }
    SCENARIO.with(|cell| cell.set(Rc::new(scenario))).expect("each run has its own thread");
}

fn draw_situation(is_recorded: bool) -> Option<Situation> {
    use Situation::*;
    // The first three hardly vary, and the others take as long as dozens of runs.
    let left_out = [
        ForeignStore,
        OutvotedReplica,
        CleanStops,
        ElectionStorm,
        SnapshotStorm,
        LargeRollingRestart,
        LargeWrites,
        SlowCommits,
        FreedSnapshots,
        ManyReaders,
        SlowFollower,
        Overload,
        OverloadedLink,
        AnyLoad,
        LoadBeyondTheGuarantee,
        LongRoundTrips,
    ];
    let situations = Situation::value_variants().iter().copied();
    let drawn = maybe(any(situations.filter(|it| !left_out.contains(it))), 0.05);
    // These are cheap, and reach rules that little else does.
    let cheap = [
        Dispute,
        DivergedLeader,
        DivergedFollower,
        MisreadSnapshot,
        RelayedSnapshot,
        TroubledCatchUps,
        ConflictingLogs,
        ChangedQuorum,
        LostFiles,
        DeletedStores,
        LaggardInRollout,
        BadRelease,
        RetiredCommands,
        BadReleaseEverywhere,
        PanicAfterDivergence,
        FailedCommits,
        RolledBackDisk,
        UnwitnessedDivergence,
        CorruptSnapshot,
        FatalCommand,
    ];
    let drawn = drawn.or(maybe(any(cheap), if is_recorded { 0.1 } else { 0.7 }));
    // The specification knows of no disk that goes back, and of no second group.
    let unspecified = [RolledBackDisk, ReturningVolume, Restore, LeftoverBackup, RollingRestart];
    drawn.filter(|it| !is_recorded || !unspecified.contains(it))
}

impl Scenario {
    /// On slow disks, the library writes its log in the background, unless there is only one voter.
    fn usual(has_slow_disks: bool) -> Scenario {
        let initial_members = match has_slow_disks {
            true => one_of([2, 3, 3, 3, 3, 3, 3, 3, 4, 5]),
            false => one_of([1, 1, 1, 2, 3, 3, 4, 5]),
        };
        let heartbeat = Duration::from_millis(match has_slow_disks {
            true => one_of([50, 100]),
            false => one_of([20, 20, 50, 100]),
        });
        let election = 5 * heartbeat;
        let mut config = Config::new((1..=initial_members).map(name_of));
        let joining = one_of([Joining::AsNewMember, Joining::Replacing]);
        config.joining = if chance(0.3) { joining } else { Joining::Never };
        config.heartbeat_interval = heartbeat;
        config.election_timeout_range = (election, 2 * election);
        config.snapshot_bytes = one_of([0, 2 << 10, 2 << 10, 8 << 10, 32 << 10, 1 << 20]);
        config.catch_up_bytes = one_of([8 << 10, 16 << 10, 64 << 10]);
        config.consistency_check_interval = chance(0.7).then(|| election * one_of([1, 4, 20]));
        config.call_timeout = election * one_of([1, 3, 8, 20]);
        config.stop_timeout = election * one_of([2, 16]);
        config.max_pending_bytes = one_of([256, 4 << 10, 64 << 20, 64 << 20]);
        let share = one_of([0.1, 0.2, 0.4, 1.0]);
        let mut faults = sample(Fault::value_variants().iter().copied(), share);
        if faults.is_empty() {
            faults.push(Fault::PowerCut);
        }
        // Few runs have the settings that these two need, so they get more than their share.
        faults.extend(sample([Fault::WrongState, Fault::DamagedFile], 0.3));
        let groups = one_of([1, 1, 1, 1, 2, 3]);
        let clients = within(1..=3);
        let operators = one_of([0, 0, 1, 3]);
        let can_grow = operators > 0 || config.joining != Joining::Never;
        // Without a group, there is no log to write in the background.
        let has_calm_start = has_slow_disks || chance(0.2);
        // It takes about this long to bootstrap a group.
        let bootstrap_time = 4 * election;
        let faults_end = bootstrap_time + election * one_of([5, 15, 30, 50]);
        // All groups of a machine share its disk, which has to keep up with them.
        let fsync = match has_slow_disks {
            true => within(MIN_SLOW_FSYNC..=heartbeat / (4 * groups) as u32),
            false => up_to(heartbeat / (8 * groups) as u32),
        };
        let mut scenario = Scenario {
            kind: one_of([
                Kind::State,
                Kind::State,
                Kind::PlainStore,
                Kind::DurableStore,
                Kind::DurableStore,
            ]),
            situation: None,
            is_recorded: false,
            config,
            initial_members,
            groups,
            spares: if can_grow { within(0..=2) } else { 0 },
            has_stranger: chance(0.1),
            has_secret: chance(0.3),
            odd_member: (initial_members >= 2 && !has_calm_start && chance(0.5))
                .then(|| within(1..=initial_members)),
            mended_at: up_to(faults_end / 2).max(bootstrap_time),
            has_one_plan: has_calm_start && chance(0.3),
            has_calm_start,
            bootstraps_by_call: false,
            state_bytes: one_of([0, 0, 700, 5000, 20_000]),
            command_bytes: one_of([0, 0, 300, 2000]),
            clients,
            max_burst: one_of([1, 3, 8]),
            has_idle_followers: false,
            think_time: heartbeat * (groups * clients * initial_members * one_of([1, 2, 8])) as u32,
            slow_code: one_of([0.0, 0.01, 0.1]),
            new_commands: one_of([0.0, 0.01, 0.2]),
            operators,
            latency: up_to(heartbeat / 5),
            fsync,
            locks_per_preemption: one_of([50, 1000, 1_000_000]),
            small_limits: one_of([0.0, 0.3, 0.7]),
            faults,
            fault_interval: election * one_of([3, 8, 16]),
            faults_end,
        };
        scenario.bootstraps_by_call = scenario.has_one_plan && chance(0.7);
        if !has_slow_disks && chance(0.3) {
            scenario.leave_followers_idle();
        }
        scenario
    }

    /// A leader only has spares if the links and the disks are quick.
    fn leave_followers_idle(&mut self) {
        self.has_idle_followers = true;
        self.latency = self.latency.min(Duration::from_micros(200));
        self.fsync = self.fsync.min(Duration::from_micros(300));
        self.think_time /= self.initial_members as u32;
        self.small_limits = 0.7;
    }

    /// Three hosts with the default timeouts, little load, and no faults to begin with.
    fn prepare(&mut self, situation: Situation) {
        self.situation = Some(situation);
        self.config = Config::new((1..=3).map(name_of));
        self.config.snapshot_bytes = one_of([8 << 10, 1 << 20]);
        self.initial_members = 3;
        self.odd_member = None;
        self.bootstraps_by_call = false;
        self.groups = 1;
        self.spares = 0;
        self.has_stranger = false;
        self.state_bytes = 700;
        self.clients = 0;
        self.has_idle_followers = false;
        self.new_commands = 0.0;
        self.operators = 0;
        self.latency = Duration::from_micros(200);
        self.fsync = Duration::from_millis(1);
        self.small_limits = 0.0;
        self.faults.clear();
        self.faults_end = Duration::ZERO;
        match situation {
            Situation::DistantReplica => {
                self.spares = 1;
                self.state_bytes = 400_000;
                self.command_bytes = 2000;
                self.clients = 1;
                self.think_time = Duration::from_millis(40);
                self.max_burst = 1;
                self.config.snapshot_bytes = 8 << 10;
                self.config.consistency_check_interval = None;
            }
            Situation::Dispute
            | Situation::UnwitnessedDivergence
            | Situation::RelayedSnapshot
            | Situation::ConflictingLogs => {
                self.spares = usize::from(situation == Situation::RelayedSnapshot);
                self.config.catch_up_bytes = one_of([0, 0, 64 << 10]);
                // Few other runs begin with a backup.
                self.has_one_plan = true;
                self.bootstraps_by_call = true;
            }
            // The hardest copy to tell from its original is one that lacks no entry.
            Situation::RolledBackDisk => self.config.consistency_check_interval = None,
            Situation::ReturningVolume => {
                self.config.joining = Joining::Replacing;
                self.clients = within(0..=1);
                self.think_time = Duration::from_secs(1);
            }
            Situation::TornWrites => {
                self.small_limits = 0.9;
                self.state_bytes = one_of([0, 5000]);
                self.command_bytes = 2000;
                self.config.snapshot_bytes = 0;
                self.config.catch_up_bytes = one_of([0, 64 << 10]);
            }
            Situation::LostFiles => self.small_limits = one_of([0.0, 0.7]),
            Situation::SteadyLoad => self.config.snapshot_bytes = 16 << 10,
            Situation::LargeWrites => self.command_bytes = 2 << 20,
            Situation::SnapshotStorm => {
                self.groups = 17;
                self.spares = 1;
                self.state_bytes = 1_000_000;
                self.config.consistency_check_interval = None;
            }
            Situation::SlowImport => {
                self.kind = one_of([Kind::PlainStore, Kind::DurableStore]);
                self.spares = 1;
                self.config.snapshot_bytes = 0;
                self.config.catch_up_bytes = 1;
            }
            Situation::ThinFollower => {
                self.command_bytes = 100_000;
                self.config.snapshot_bytes = 16 << 20;
            }
            Situation::HungLeaderStore | Situation::HungFollowerStore => {
                self.kind = one_of([Kind::PlainStore, Kind::DurableStore])
            }
            Situation::CorruptSnapshot
            | Situation::DivergedLeader
            | Situation::DivergedFollower
            | Situation::ChangedQuorum => self.spares = 1,
            Situation::TroubledCatchUps => {
                self.spares = 1;
                self.small_limits = one_of([0.0, 0.5]);
                self.state_bytes = one_of([700, 3000]);
                self.command_bytes = one_of([0, 300]);
                self.config.catch_up_bytes = one_of([0, 1 << 20]);
            }
            Situation::LaggardInRollout => {
                self.kind = Kind::DurableStore;
                self.config.catch_up_bytes = 0;
            }
            Situation::BadReleaseEverywhere => {
                // A smaller state, or a store on disk, is saved after each check, and replays nothing.
                self.kind = one_of([Kind::State, Kind::PlainStore]);
                self.state_bytes = 1_100_000;
            }
            Situation::OutvotedReplica => {
                // Compacted entries stay on the disk until their whole segment is freed.
                self.small_limits = one_of([0.0, 1.0]);
                self.config.snapshot_bytes = 0;
                self.config.catch_up_bytes = one_of([0, 64 << 20]);
            }
            Situation::MisreadSnapshot => self.config.catch_up_bytes = 0,
            Situation::RetiredCommands => self.kind = Kind::PlainStore,
            Situation::SlowCommits
            | Situation::AwaitedReads
            | Situation::FailedCommits
            | Situation::DeletedStores => self.kind = Kind::DurableStore,
            Situation::ForeignStore => {
                self.kind = Kind::DurableStore;
                self.groups = 2;
            }
            Situation::RareHeartbeats => {
                self.config = self.config.clone().for_many_groups();
                self.groups = 4;
                self.slow_code = 0.0;
                self.locks_per_preemption = 1_000_000;
            }
            Situation::FreedSnapshots => {
                self.spares = 1;
                self.state_bytes = 1_100_000;
                self.command_bytes = 50_000;
                self.config.catch_up_bytes = 0;
                self.config.consistency_check_interval = None;
                self.slow_code = 0.0;
                self.locks_per_preemption = 1_000_000;
            }
            Situation::PausedDisks | Situation::ManyReaders => {
                self.kind = Kind::State;
                self.config.snapshot_bytes = 16 << 20;
                self.config.consistency_check_interval = None;
                self.slow_code = 0.0;
                self.locks_per_preemption = 1_000_000;
            }
            Situation::SpareFollower => {
                self.leave_followers_idle();
                self.small_limits = 0.0;
                self.kind = Kind::State;
                self.command_bytes = 300;
                self.config.snapshot_bytes = 16 << 20;
                self.config.consistency_check_interval = None;
                self.slow_code = 0.0;
                self.locks_per_preemption = 1_000_000;
            }
            Situation::CloudDisks | Situation::SlowDeletions => {
                // A read does wait for the fsyncs of a store.
                self.kind = Kind::State;
                self.command_bytes = 50_000;
                self.config.snapshot_bytes = 64 << 10;
                self.config.stop_timeout = Duration::from_secs(1);
                self.config.consistency_check_interval = None;
                self.slow_code = 0.0;
                self.locks_per_preemption = 1_000_000;
            }
            Situation::Overload => {
                self.spares = 1;
                self.scale_down_limits();
                self.state_bytes = 700;
                self.command_bytes = one_of([0, self.command_bytes]);
            }
            Situation::AnyLoad | Situation::LoadBeyondTheGuarantee => {
                if situation == Situation::AnyLoad {
                    self.initial_members = one_of([3, 3, 5]);
                    self.config = Config::new((1..=self.initial_members).map(name_of));
                }
                self.config.snapshot_bytes = 1 << 20;
                self.locks_per_preemption = 1_000_000;
            }
            Situation::LongRoundTrips | Situation::OverloadedLink => {
                self.scale_down_limits();
                // Several seconds of these loads have to fit into the largest window.
                self.command_bytes = 1000;
                self.state_bytes = 700;
            }
            Situation::SlowFollower | Situation::ElectionUnderLoad => {
                self.scale_down_limits();
                // A snapshot would be smaller than the log, and so spare a follower the work.
                self.state_bytes =
                    if situation == Situation::SlowFollower { 1_500_000 } else { 700 };
            }
            Situation::DroppedLog => {
                self.scale_down_limits();
                self.config.snapshot_bytes = 16 << 20;
                self.state_bytes = 1_100_000;
            }
            Situation::LongUncommittedLog => {
                self.scale_down_limits();
                set_limit("bytes to apply", 16 << 10);
            }
            Situation::QuietSurvivor => {
                self.initial_members = 2;
                self.config = Config::new([1, 2].map(name_of)).for_many_groups();
            }
            Situation::ElectionStorm => self.groups = 40,
            Situation::RollingRestart => self.groups = 6,
            Situation::LargeRollingRestart => self.groups = 100,
            _ => {}
        }
    }

    /// Divides the limits on the way of a write by 16. A command then stands for one of 48 kB.
    fn scale_down_limits(&mut self) {
        for (name, mebibytes) in [
            ("unsettled bytes", 4),
            ("bytes in a batch", 1),
            ("bytes that wait for the log", 4),
            ("queued bytes", 8),
            ("unread bytes", 16),
            ("bytes to apply", 16),
            ("bytes in a commit", 4),
            ("bytes of a short log", 4),
            ("bytes of log before a snapshot", 8),
        ] {
            set_limit(name, (mebibytes << 20) / 16);
        }
        self.command_bytes = 12_000;
        self.config.snapshot_bytes = 1 << 20;
        self.slow_code = 0.0;
        self.locks_per_preemption = 1_000_000;
    }

    pub(crate) fn machines(&self) -> RangeInclusive<MachineID> {
        1..=self.initial_members + self.spares
    }

    /// The shortest one, which is our unit for most times.
    pub(crate) fn election_timeout(&self) -> Duration {
        let (shortest, _) = self.config.election_timeout_range;
        shortest
    }
}

pub(crate) fn group_name(group: GroupID) -> String {
    format!("g{group}")
}

/// Whether the clients are taking a break.
pub(crate) fn is_quiet() -> bool {
    IS_QUIET.get()
}

pub(crate) fn set_quiet(is_quiet: bool) {
    IS_QUIET.set(is_quiet);
}
