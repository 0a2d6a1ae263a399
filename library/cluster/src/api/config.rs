//! The settings of a replica.

use super::address::Address;
use little_raft_system as system;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// The upper limit for timeouts, because `Duration::MAX` would overflow the clock.
pub(crate) const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
/// The default of `Config::max_command_bytes`. A replica needs up to ten times a command's size in
/// memory, so one with 1 GiB survives a command of this size.
pub(crate) const DEFAULT_MAX_COMMAND_BYTES: usize = 64 << 20;

/// The default of `Config::snapshot_bytes`. Each snapshot costs a few fsyncs, so a limit of 1 MiB
/// cost a small, busy state a sixth more CPU time.
const SNAPSHOT_BYTES: usize = 8 << 20;

/// The settings of a replica. [`Replica::new`](little_raft::Replica::new) explains the timeouts.
///
/// ```
/// use little_raft_cluster::Config;
/// use std::time::Duration;
///
/// // These three bootstrap the group. Any other host with these settings asks them to add it.
/// let mut config = Config::new(["db-0:7000", "db-1:7000", "db-2:7000"]).consenting().joining();
/// config.call_timeout = Duration::from_secs(5);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The addresses at which to look for the group, as their hosts give them to
    /// [`Host::open`](crate::Host::open). An initial member must list all initial members. For any
    /// other replica, one member is enough. A replica remembers the members, so the list may change
    /// or go out of date.
    pub seeds: Vec<String>,
    /// Whether an empty replica is willing to bootstrap the group. Default: never.
    pub bootstrap: Bootstrap,
    /// Whether an empty replica accepts a bootstrap that another initial member has started.
    /// Default: never.
    pub consent: Consent,
    /// Empty replicas only bootstrap or restore a group together if they have the same token. Use a
    /// token to keep clusters apart that have to share a name. The token is not stored, and is
    /// ignored once the group exists. Default: empty.
    pub cluster_token: String,
    /// Whether this replica asks to be made a voter, and whether it admits other replicas that ask.
    /// Default: never.
    pub joining: Joining,
    /// The number of your program's release, for
    /// [`Handle::wait_for_release`](crate::Handle::wait_for_release). Raise it when you add a command.
    /// Default: 0.
    pub release: u32,
    /// The time between two heartbeats. Default: 100 ms.
    pub heartbeat_interval: Duration,
    /// The shortest and the longest election timeout. Both must be much longer than a round trip.
    /// While disks are slow, a replica stretches the timeouts by itself, up to 16 times. Default:
    /// 500 ms and 1 s.
    pub election_timeout_range: (Duration, Duration),
    /// A healthy leader hands over to a healthy voter with a higher priority. Among equals, the
    /// hosts spread their groups evenly. Give a distant replica a negative priority, so that it
    /// only leads if it has to. Default: 0.
    pub leader_priority: i32,
    /// The replica takes a snapshot when the log has grown by about this many bytes, or by the size
    /// of the previous snapshot if that snapshot is larger. After a burst, the log shrinks back by
    /// itself. `docs/sizing.md` in the repository says how much memory and disk space that takes.
    ///
    /// For a store that keeps its
    /// [position](crate::Store::committed), the size of the snapshot does not count. Default: 8 MiB,
    /// or 1 MiB [for many groups](Self::for_many_groups).
    pub snapshot_bytes: usize,
    /// While a member is down or behind, the other members keep up to this many bytes of their
    /// compacted logs on disk, where each write to the log takes at least 512 bytes. A member that
    /// misses more has to start over with a new snapshot. Default: 512 MiB.
    pub catch_up_bytes: usize,
    /// How long after a change the replicas check that their states agree, or `None` if they should
    /// not. A state that takes long to hash is checked less often, and so is a state on a slow
    /// disk. A replica that differs from a quorum has [diverged](crate::Error::Diverged), whatever
    /// its build. If no quorum agrees, all replicas log a warning. A [`Store`](crate::Store) is
    /// only compared if it has a [digest](crate::Store::digest) or a [scan](crate::Store::scan).
    /// Default: 5 s.
    pub consistency_check_interval: Option<Duration>,
    /// How long [`Handle::stop`](crate::Handle::stop) may take. At least half of that time is
    /// left for saving the state. Keep it below the time after which your supervisor kills the
    /// process. Default: 8 s, because `docker stop` waits for 10.
    pub stop_timeout: Duration,
    /// How long a call may take, including any wait for an election. Default: 10 s.
    pub call_timeout: Duration,
    /// While this many bytes of calls are waiting for their outcome, further calls fail with
    /// [`Error::Busy`](crate::Error::Busy). Reads and writes each get this much, and
    /// [essential writes](crate::Handle::submit_essential) may use as much again. Default: 64 MiB.
    pub max_pending_bytes: usize,
    /// [`Handle::submit`](crate::Handle::submit) refuses a command that has more bytes than this, once
    /// it is encoded. Each replica needs up to ten times a command's size in memory. A command that
    /// another replica has accepted is never refused. Default: 64 MiB, and always less than 1 GiB.
    pub max_command_bytes: usize,
    /// Set by [`for_many_groups`](Self::for_many_groups).
    pub(crate) has_rare_heartbeats: bool,
    /// The family of groups that the backup passed to [`restoring_from`](Self::restoring_from)
    /// belongs to. See `Lineage`.
    pub(crate) lineage: Option<u16>,
}

/// Whether a replica plans to bootstrap its group. The replica only has such a plan if it is
/// empty, and its own address is among the [seeds](Config::seeds).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Bootstrap {
    /// The replica waits to be added.
    Never,
    /// See [`Config::bootstrapping`].
    New,
    /// See [`Config::restoring`].
    Restore,
}

/// Whether an empty replica accepts a bootstrap that another initial member has started. The
/// replica then gets that member's initial state.
///
/// This lets an operator create or restore a group with a command to just one of its hosts, which
/// calls [`Handle::bootstrap`](crate::Handle::bootstrap).
/// All initial members must still be running and empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consent {
    /// The replica only becomes an initial member by having the same plan to bootstrap as the others.
    Never,
    /// The replica agrees to a restore, unless it is restoring something itself.
    ToRestore,
    /// If the replica has no plan of its own, it also agrees to a new group.
    ToAny,
}

/// Whether a replica asks its [seeds](Config::seeds) to make it a voter. A member only grants such
/// a request if the member's own setting allows that kind of join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Joining {
    /// The replica waits for [`Handle::add_voter`](crate::Handle::add_voter).
    Never,
    /// See [`Config::joining()`].
    AsNewMember,
    /// See [`Config::replacing`].
    Replacing,
}

impl Config {
    /// Creates a configuration with these [`seeds`](Self::seeds), and the defaults otherwise. A new
    /// replica with this configuration waits until it is [added](crate::Handle::add_voter).
    pub fn new(seeds: impl IntoIterator<Item = impl AsRef<str>>) -> Config {
        Config {
            seeds: seeds.into_iter().map(|seed| seed.as_ref().into()).collect(),
            bootstrap: Bootstrap::Never,
            consent: Consent::Never,
            cluster_token: String::new(),
            joining: Joining::Never,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_range: (Duration::from_millis(500), Duration::from_secs(1)),
            release: 0,
            leader_priority: 0,
            snapshot_bytes: SNAPSHOT_BYTES,
            catch_up_bytes: 512 << 20,
            consistency_check_interval: Some(Duration::from_secs(5)),
            stop_timeout: Duration::from_secs(8),
            call_timeout: Duration::from_secs(10),
            max_pending_bytes: 64 << 20,
            max_command_bytes: DEFAULT_MAX_COMMAND_BYTES,
            has_rare_heartbeats: false,
            lineage: None,
        }
    }

    /// Lets another seed create or restore the group with this replica as an initial member, as
    /// long as this replica is empty. That happens when somebody calls
    /// [`Handle::bootstrap`](crate::Handle::bootstrap) there, or runs the command `bootstrap`.
    ///
    /// With this setting, merely starting a replica never creates a group, so you can leave it on.
    /// If all replicas lose their disks, they wait for an operator.
    #[must_use]
    pub fn consenting(self) -> Config {
        Config { consent: Consent::ToAny, ..self }
    }

    /// Plans to bootstrap the group, with the seeds as its voters. The group is created once
    /// **all** of the seeds are running, have no data, and have this plan, with the same list and
    /// initial state.
    ///
    /// This is for tests, and for a start that is meant to create the group. **A server's ordinary
    /// start needs [`consenting`](Self::consenting) instead,** because this creates a second, empty
    /// group if every initial member has lost its whole directory, and none of them has heard from
    /// the old group since it was started. With a sole initial member, that takes only one lost disk, so see
    /// [`FenceReason::Superseded`](crate::error::FenceReason::Superseded).
    #[must_use]
    pub fn bootstrapping(self) -> Config {
        Config { bootstrap: Bootstrap::New, ..self }
    }

    /// Like [`bootstrapping`](Self::bootstrapping), but deliberately replaces an earlier group,
    /// whose members we ignore from now on. Keep the old members stopped, because they only
    /// [refuse calls](crate::Error::Obsolete) if they find the new group at one of their addresses.
    /// A replica that still has data keeps it, so [erase](crate::Host::erase) that replica first.
    ///
    /// Turn this off afterwards. Otherwise a sole initial member that loses its disk
    /// restores the old backup again, and nothing stops it.
    ///
    /// If you have the backup's file, prefer [`restoring_from`](Self::restoring_from).
    #[must_use]
    pub fn restoring(self) -> Config {
        Config { bootstrap: Bootstrap::Restore, ..self }
    }

    /// Asks to be made a voter whenever this replica is not a voter yet, unless it would have to
    /// replace a member. So a replica that has lost its disk, or has moved, still waits for an
    /// operator.
    ///
    /// Give the members this setting too, because they only let a newcomer in if they have it.
    #[must_use]
    pub fn joining(self) -> Config {
        Config { joining: Joining::AsNewMember, ..self }
    }

    /// Like [`joining`](Self::joining()), but also takes the place of the member that had this
    /// address or this directory, if the members have this setting too. Beware: a rollout that
    /// mounts the wrong volume then moves your data onto temporary disks, one replica at a time.
    ///
    /// If a directory was replaced like this at its own address, and then comes back, it takes its
    /// place again: with a new [ID](crate::Handle::id), and as a learner at first. A replica that
    /// an operator has removed or replaced stays [fenced](crate::error::FenceReason::Removed).
    #[must_use]
    pub fn replacing(self) -> Config {
        Config { joining: Joining::Replacing, ..self }
    }

    /// Makes an idle group much cheaper, with a heartbeat each second and election timeouts of 5 to
    /// 10 s. The hosts watch each other instead, once for all their groups, so a leader whose host
    /// is silent for 400 ms is usually replaced within a second or two. Use this setting on all
    /// hosts. It also keeps each log short, unless you have chosen your own
    /// [`snapshot_bytes`](Self::snapshot_bytes).
    ///
    /// The price is that replacing the leader takes the full 5 to 10 s if the leader's disk hangs.
    /// A replica also takes ten times as long to notice and report most other trouble.
    #[must_use]
    pub fn for_many_groups(self) -> Config {
        Config {
            heartbeat_interval: Duration::from_secs(1),
            election_timeout_range: (Duration::from_secs(5), Duration::from_secs(10)),
            has_rare_heartbeats: true,
            snapshot_bytes: if self.snapshot_bytes == SNAPSHOT_BYTES {
                1 << 20
            } else {
                self.snapshot_bytes
            },
            ..self
        }
    }

    /// Settings for a `TestCluster` with the replicas 1 to `voters`,
    /// whose addresses are "1", "2" and so on. Elections are quick, and a snapshot is taken every
    /// few commands, so that even a short test exercises snapshots. Calls get 30 s, in case the
    /// machine is busy.
    pub fn for_tests(voters: usize) -> Config {
        Config {
            heartbeat_interval: Duration::from_millis(20),
            election_timeout_range: (Duration::from_millis(200), Duration::from_millis(400)),
            snapshot_bytes: 2 << 10,
            catch_up_bytes: 8 << 10,
            consistency_check_interval: Some(Duration::from_millis(200)),
            call_timeout: Duration::from_secs(30),
            ..Config::new((1..=voters).map(|id| id.to_string())).bootstrapping()
        }
    }

    /// Returns the seeds, after checking all settings. The core checks the timeouts too, but only
    /// once we are a member, which may be long after the start.
    pub(crate) fn check(&self) -> io::Result<BTreeSet<Address>> {
        let (shortest, longest) = self.election_timeout_range;
        let heartbeat = self.heartbeat_interval;
        if heartbeat.is_zero() || heartbeat >= shortest || shortest > longest {
            let text =
                "the timeouts must satisfy 0 < heartbeat < shortest ≤ longest election timeout";
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        self.seeds.iter().map(|seed| Address::parse(seed)).collect()
    }

    pub(crate) fn token(&self) -> u32 {
        crc32fast::hash(self.cluster_token.as_bytes())
    }

    pub(crate) fn shortest_election_timeout(&self) -> Duration {
        let (shortest, _) = self.election_timeout_range;
        shortest.min(CENTURY)
    }

    pub(crate) fn longest_election_timeout(&self) -> Duration {
        let (_, longest) = self.election_timeout_range;
        longest.min(CENTURY)
    }

    /// How many times longer our timeouts are than they would be without rare heartbeats.
    pub(crate) fn slowdown(&self) -> u32 {
        if self.has_rare_heartbeats { 10 } else { 1 }
    }

    /// How often a replica repeats a request on which a caller or a new group is waiting.
    pub(crate) fn retry_interval(&self) -> Duration {
        self.heartbeat_interval / self.slowdown()
    }

    /// How long a replica listens for an existing group before it bootstraps a new group. An
    /// existing group contacts the replica once per heartbeat interval, with or without a leader.
    pub(crate) fn listening_time(&self) -> Duration {
        let extra = self.heartbeat_interval - self.retry_interval();
        self.shortest_election_timeout() / self.slowdown() + extra.min(CENTURY)
    }

    pub(crate) fn stop_timeout(&self) -> Duration {
        self.stop_timeout.min(CENTURY)
    }

    pub(crate) fn capped_call_timeout(&self) -> Duration {
        self.call_timeout.min(CENTURY)
    }

    /// The deadline for a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        system::now() + self.capped_call_timeout()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_groups_keep_short_logs_unless_the_user_has_chosen_a_size() {
        let usual = Config::new(["a"]);
        assert_eq!(usual.clone().for_many_groups().snapshot_bytes, 1 << 20);
        assert_eq!(Config { snapshot_bytes: 5, ..usual }.for_many_groups().snapshot_bytes, 5);
    }
}
