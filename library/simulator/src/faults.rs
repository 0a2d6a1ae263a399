//! The parameters of a run: the cluster, its clients and its faults.
//!
//! Each seed generates its own parameters, so that a run sees a few kinds of faults often rather
//! than every kind rarely (swarm testing).

use crate::Random;
use rand::RngExt;
use std::ops::Range;
use std::time::Duration;

/// A probability, in parts per million.
pub type PerMillion = u32;

/// The settings of a simulated cluster, and what happens to it. Faults that have a `Duration`
/// happen at random times, with this mean interval; `None` means never.
///
/// ```
/// use little_raft_simulator::{Faults, Registers, Simulation};
/// use std::time::Duration;
///
/// // Three voters, a crash every two seconds or so, and 1% of the messages lost.
/// let mut faults = Faults::none(3);
/// faults.crashes = Some(Duration::from_secs(2));
/// faults.lost = 10_000;
///
/// let seed = 7;
/// Simulation::with_faults(Registers::default(), faults, seed).run()?;
/// # Ok::<(), little_raft_simulator::Violation>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Faults {
    /// The number of initial voters. They are the replicas 0 to `voters - 1`.
    pub voters: usize,
    /// The number of replicas that wait to be added.
    pub joining: usize,
    /// How long the fault phase lasts.
    pub duration: Duration,
    /// Whether the cluster must make progress again after the fault phase.
    pub must_recover: bool,
    /// The time between two heartbeats.
    pub heartbeat_interval: Duration,
    /// The minimum and maximum election timeout.
    pub election_timeout_range: (Duration, Duration),
    /// A message is full when its entries hold this many transitions. At least 1.
    pub max_batch: usize,
    /// A peer that has this many unacknowledged entries gets only heartbeats. At least 1.
    pub max_inflight: usize,
    /// The number of transitions between snapshots, or zero for no snapshots.
    pub snapshot_delta: usize,
    /// How long a snapshot takes. If this is zero, snapshots complete immediately.
    pub snapshot_time: Duration,
    /// Whether the state machines keep their states on disk.
    pub state_on_disk: bool,
    /// Whether the cluster begins with a state, instead of an empty one.
    pub initial_state: bool,
    /// The longest time that an fsync takes.
    pub fsync_time: Duration,
    /// The minimum delay of a message.
    pub least_delay: Duration,
    /// The mean delay on top of `least_delay`.
    pub more_delay: Duration,
    /// Messages that are lost.
    pub lost: PerMillion,
    /// Messages that arrive twice.
    pub duplicated: PerMillion,
    /// Messages that arrive seconds later.
    pub late: PerMillion,
    /// Messages that are delivered to the wrong replica.
    pub misdelivered: PerMillion,
    /// Whether the other replicas get a [`Hint::Down`](little_raft::Hint::Down) after a crash.
    pub crash_hints: bool,
    /// Random hints about any replica, regardless of its real state.
    pub wrong_hints: Option<Duration>,
    /// The replicas 0 to `misled - 1` get the wrong hints.
    pub misled: usize,
    /// The maximum rate at which a clock drifts, in either direction.
    pub clock_skew: PerMillion,
    /// Clock readings are multiples of this. If it is zero, no two readings of a clock are equal.
    pub clock_granularity: Duration,
    /// Crashes of a replica, at any point of an iteration.
    pub crashes: Option<Duration>,
    /// How long a replica is down after a crash, on average.
    pub downtime: Duration,
    /// Crashes after which a replica comes back empty, under its old ID. We only wipe a replica if
    /// a majority keeps its data or, with two voters, if the other voter does. The subject must
    /// implement [`Subject::wipe`](crate::Subject::wipe).
    pub wipes: Option<Duration>,
    /// Fsyncs that are slow, or hang forever.
    pub stalls: Option<Duration>,
    /// Cuts of links. Each time, either all links are restored or more are cut.
    pub cuts: Option<Duration>,
    /// Whether some cuts lose messages in one direction only.
    pub one_way_cuts: bool,
    /// Replicas that do nothing for a while.
    pub pauses: Option<Duration>,
    /// Clocks that jump ahead.
    pub clock_jumps: Option<Duration>,
    /// Requests to change the members.
    pub member_changes: Option<Duration>,
    /// Requests to transfer the leadership.
    pub transfers: Option<Duration>,
    /// The interval between client requests.
    pub clients: Duration,
    /// The share of client requests that are reads.
    pub reads: PerMillion,
    /// The maximum number of transitions that are proposed together.
    pub batch: usize,
    /// The maximum number of transitions that are applied in one iteration.
    pub applied_at_once: usize,
    /// How long a replica leaves messages unread on average, so that many are read in one
    /// iteration.
    pub idleness: Duration,
    /// Whether all replicas crash at the end.
    pub restart_all: bool,
    /// Whether some faults do not end: replicas stay dead and links stay cut, but a quorum is
    /// connected.
    pub permanent: bool,
}

impl Faults {
    /// No faults at all.
    pub fn none(voters: usize) -> Faults {
        Faults {
            voters,
            joining: 0,
            duration: Duration::from_secs(20),
            must_recover: true,
            heartbeat_interval: Duration::from_millis(50),
            election_timeout_range: (Duration::from_millis(200), Duration::from_millis(400)),
            max_batch: 4096,
            max_inflight: 4096,
            snapshot_delta: 0,
            snapshot_time: Duration::ZERO,
            state_on_disk: false,
            initial_state: false,
            fsync_time: Duration::ZERO,
            least_delay: Duration::from_millis(1),
            more_delay: Duration::from_millis(3),
            lost: 0,
            duplicated: 0,
            late: 0,
            misdelivered: 0,
            crash_hints: false,
            wrong_hints: None,
            misled: voters,
            clock_skew: 0,
            clock_granularity: Duration::ZERO,
            crashes: None,
            downtime: Duration::from_millis(500),
            wipes: None,
            stalls: None,
            cuts: None,
            one_way_cuts: false,
            pauses: None,
            clock_jumps: None,
            member_changes: None,
            transfers: None,
            clients: Duration::from_millis(40),
            reads: 300_000,
            batch: 3,
            applied_at_once: 1_000,
            idleness: Duration::ZERO,
            restart_all: false,
            permanent: false,
        }
    }

    /// Generates random faults for a run.
    pub fn draw(random: &mut Random) -> Faults {
        let voters = [1, 2, 3, 3, 3, 3, 4, 5, 5, 7][random.random_range(0..10)];
        let mut faults = Faults::none(voters);
        faults.draw_cluster(random);
        faults.draw_network(random);
        faults.draw_crashes(random);
        faults.draw_disks(random);
        faults.draw_clocks(random);
        faults.draw_requests(random);
        faults.wipes = interval(random, 1, 2, 100..3_000);
        faults
    }

    fn draw_cluster(&mut self, random: &mut Random) {
        self.joining = random.random_range(0..3);
        self.duration = milliseconds(random, 2_000..30_000);
        // A run seldom reaches the default limits, so most runs have small ones.
        if random.random_ratio(3, 4) {
            self.max_batch = random.random_range(1..=20);
            self.max_inflight = random.random_range(1..=20);
        }
        if random.random_ratio(3, 4) {
            self.snapshot_delta = random.random_range(1..30);
        }
        if random.random_ratio(1, 4) {
            self.snapshot_time = milliseconds(random, 1..1_000);
        }
        self.state_on_disk = random.random_ratio(1, 3);
        self.initial_state = random.random_ratio(1, 4);
        if random.random_ratio(1, 3) {
            // With the shortest of these election timeouts, one lost heartbeat can start an
            // election.
            let heartbeat = random.random_range(20..150);
            let least = random.random_range(heartbeat * 2..heartbeat * 5);
            let greatest = random.random_range(least * 3 / 2..least * 3);
            self.heartbeat_interval = Duration::from_millis(heartbeat);
            self.election_timeout_range =
                (Duration::from_millis(least), Duration::from_millis(greatest));
        }
        self.applied_at_once = [1, 3, 1_000][random.random_range(0..3)];
        if random.random_ratio(1, 2) {
            self.idleness = Duration::from_micros(random.random_range(500..20_000));
        }
        self.restart_all = random.random_ratio(1, 4);
        self.permanent = random.random_ratio(1, 3);
    }

    fn draw_network(&mut self, random: &mut Random) {
        let mean = [500, 2_000, 10_000, 40_000][random.random_range(0..4)];
        self.more_delay = Duration::from_micros(mean);
        self.lost = per_million(random, 300_000);
        self.duplicated = per_million(random, 200_000);
        self.late = per_million(random, 20_000);
        self.cuts = interval(random, 1, 2, 200..3_000);
        self.one_way_cuts = random.random();
        self.misdelivered = per_million(random, 100_000);
        self.crash_hints = random.random();
        self.wrong_hints = interval(random, 1, 2, 20..2_000);
        self.misled = random.random_range(1..=self.voters + self.joining);
    }

    fn draw_crashes(&mut self, random: &mut Random) {
        self.crashes = interval(random, 2, 3, 100..3_000);
        self.downtime = milliseconds(random, 1..1_500);
        self.pauses = interval(random, 1, 3, 200..3_000);
    }

    fn draw_disks(&mut self, random: &mut Random) {
        if random.random() {
            self.fsync_time = milliseconds(random, 1..60);
        }
        self.stalls = interval(random, 1, 4, 300..5_000);
    }

    fn draw_clocks(&mut self, random: &mut Random) {
        self.clock_jumps = interval(random, 1, 3, 200..3_000);
        self.clock_skew = per_million(random, 500_000);
        if random.random_ratio(1, 6) {
            self.clock_granularity = milliseconds(random, 1..16);
        }
    }

    fn draw_requests(&mut self, random: &mut Random) {
        self.member_changes = interval(random, 2, 3, 100..4_000);
        self.transfers = interval(random, 1, 2, 200..4_000);
        self.clients = milliseconds(random, 2..120);
        self.reads = random.random_range(0..700_000);
        self.batch = [1, 3, 20][random.random_range(0..3)];
    }
}

fn milliseconds(random: &mut Random, range: Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

/// Zero half of the time, and otherwise a random rate up to `most`.
fn per_million(random: &mut Random, most: PerMillion) -> PerMillion {
    if random.random() { random.random_range(0..most) } else { 0 }
}

/// With the given probability, picks a mean interval from a range of milliseconds.
fn interval(
    random: &mut Random, numerator: u32, denominator: u32, range: Range<u64>,
) -> Option<Duration> {
    let is_chosen = random.random_ratio(numerator, denominator);
    is_chosen.then(|| milliseconds(random, range))
}
