//! Faults that last longer than the node's timeouts.
//!
//! The faults in `nemesis.rs` end within seconds, so a cluster can simply sit them out. That would
//! hide a useless leader that stays in office, and anything that keeps growing while a disk is slow.
//! So once the cluster has recovered from those faults, some runs go on with an [`Epilogue`].

use super::network::Place;
use super::scenario::pick;
use super::violation::{Violation, violation};
use super::{Cluster, Due, Epilogue};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use std::time::Duration;

/// While a minority is faulty, there may be no longer gap between two successful writes.
const MAX_GAP: Duration = Duration::from_secs(30);
/// How long the minority stays faulty. That leaves time for one such gap after another.
const MINORITY: Duration = Duration::from_secs(65);
/// If all disks are slow, a write must succeed within this time. Each of six nodes may have to
/// resign twice before it is patient enough, and an election on the slowest disks can take 100 s.
const ALL_SLOW: Duration = Duration::from_secs(1_200);
/// While all disks are slow, the clients make this many times fewer calls. Those pile up when there
/// is no leader, which makes a run expensive.
const FEWER_CALLS: u32 = 10;
/// The cluster is idle once no node has had anything to write for this long. It is more than the
/// period of the divergence check.
const QUIET: Duration = Duration::from_secs(2);
/// After this long without any trouble, the nodes must have forgotten that their disks were slow.
const REST: Duration = Duration::from_secs(35);
/// The time for an election, which may take many rounds if the latency is high.
const ELECTION: Duration = Duration::from_secs(6);
/// How many messages may wait for a node's disk. It is twice what a node gets here until its disk
/// counts as stalled.
const MAX_WAITING_MESSAGES: usize = 1_000;

/// A fault of one machine that does not end by itself.
#[derive(Clone, Copy, Debug)]
enum LastingFault {
    HungDisk,
    FullDisk,
    SlowDisk,
    /// The WAL is on a volume of its own, and only that one is slow.
    SlowWal,
    SlowCheckpoints,
    FailingExports,
    StuckCall,
    /// The machine works, but is cut off from some of the others.
    Cuts,
}

/// How far the epilogue has come. [`Epilogue::SlowDisks`] goes through the last four in order.
#[derive(Clone, Debug)]
pub(super) enum Stage {
    /// The machines in `faulty` have lasting faults.
    Minority { faulty: Vec<usize>, until: Duration },
    /// All disks are slow, and we are waiting for a new write to succeed.
    AllSlow { deadline: Duration },
    /// The clients pause, so that the last write to each disk is a slow one.
    Draining { busy_at: Duration, deadline: Duration },
    /// The disks are fast again, and the clients still pause.
    Resting { until: Duration },
    /// The leader has failed, and another one must take over.
    Failover { leader: usize, deadline: Duration },
}

impl Stage {
    pub(super) fn pauses_clients(&self) -> bool {
        matches!(self, Stage::Draining { .. } | Stage::Resting { .. })
    }
}

impl Cluster<'_> {
    /// Takes the next step of the epilogue, or begins it if the cluster has recovered.
    pub(super) fn tick_epilogue(&mut self) -> Result<(), Violation> {
        let Some(stage) = self.epilogue.clone() else {
            self.epilogue = self.begin_epilogue();
            return Ok(());
        };
        let now = self.now;
        self.epilogue = match stage {
            Stage::Minority { faulty, until } if now >= until => {
                self.coverage.count("faulty minorities survived");
                self.end_epilogue(&faulty)
            }
            Stage::Minority { .. } => return self.check_minority(),
            Stage::AllSlow { deadline } if self.has_recovered => {
                Some(Stage::Draining { busy_at: now, deadline })
            }
            Stage::AllSlow { deadline } if now > deadline => {
                return violation("liveness", "no write succeeds on slow disks".to_string());
            }
            Stage::Draining { deadline, .. } if now > deadline => {
                return violation("liveness", "an idle cluster keeps writing".to_string());
            }
            Stage::Draining { deadline, .. } if self.hosts.iter().any(|it| it.is_writing()) => {
                Some(Stage::Draining { busy_at: now, deadline })
            }
            Stage::Draining { busy_at, .. } if now - busy_at > QUIET => {
                self.note(format_args!("the disks are fast again"));
                self.set_fsync_delays(Duration::ZERO);
                self.scenario.call_interval /= FEWER_CALLS;
                Some(Stage::Resting { until: now + REST })
            }
            Stage::Resting { until } if now >= until => Some(self.fail_leader()?),
            Stage::Failover { leader, .. } if self.leader().is_some_and(|it| it != leader) => {
                self.coverage.count("failovers after slow disks");
                self.end_epilogue(&[leader])
            }
            Stage::Failover { leader, deadline } if now > deadline => {
                return violation("timeouts recover", format!("nobody replaces host{leader}"));
            }
            waiting => Some(waiting),
        };
        Ok(())
    }

    fn begin_epilogue(&mut self) -> Option<Stage> {
        let epilogue = self.scenario.epilogue?;
        if self.obstacle().is_some() || !self.operator.is_idle() || self.operator.voters.len() < 3 {
            return None;
        }
        self.scenario.epilogue = None;
        // A light load keeps these long runs cheap.
        self.scenario.call_interval = Duration::from_millis(100) * self.scenario.clients as u32;
        self.written_at = self.now;
        Some(match epilogue {
            Epilogue::FaultyMinority => self.break_minority(),
            Epilogue::SlowDisks => {
                let delay = self.slow_fsync();
                self.note(format_args!("all disks take {delay:?}"));
                self.set_fsync_delays(delay);
                self.scenario.call_interval *= FEWER_CALLS;
                self.expect_new_write();
                Stage::AllSlow { deadline: self.now + ALL_SLOW }
            }
        })
    }

    fn slow_fsync(&mut self) -> Duration {
        Duration::from_secs(pick(&[1, 2, 4, 9], &mut self.random))
    }

    pub(super) fn set_fsync_delays(&mut self, delay: Duration) {
        for host in &mut self.hosts {
            host.fsync_delay = delay;
        }
    }

    /// Leaves a bare quorum of the voters healthy and connected, and breaks the others.
    fn break_minority(&mut self) -> Stage {
        let mut voters = self.members();
        voters.retain(|host| self.operator.voters.contains(&self.hosts[*host].config.node));
        voters.shuffle(&mut self.random);
        // Faults of the leader matter most.
        if let Some(leader) = self.leader()
            && self.random.random_ratio(3, 4)
        {
            voters.sort_by_key(|host| *host != leader);
        }
        let (faulty, healthy) = voters.split_at((voters.len() - 1) / 2);
        for &host in faulty {
            self.break_host(host, healthy);
        }
        Stage::Minority { faulty: faulty.to_vec(), until: self.now + MINORITY }
    }

    fn break_host(&mut self, number: usize, healthy: &[usize]) {
        use LastingFault::*;
        let faults = [
            HungDisk,
            FullDisk,
            SlowDisk,
            SlowWal,
            SlowCheckpoints,
            FailingExports,
            StuckCall,
            Cuts,
        ];
        let fault = pick(&faults, &mut self.random);
        let delay = self.slow_fsync();
        let host = &mut self.hosts[number];
        match fault {
            HungDisk => host.disk_hangs_until = self.now + MINORITY,
            FullDisk => host.disk_full_until = self.now + MINORITY,
            SlowDisk => host.fsync_delay = delay,
            SlowWal => host.wal_delay = delay,
            SlowCheckpoints => host.checkpoint_delay = 4 * delay,
            FailingExports => host.exports_fail = true,
            StuckCall => host.gets_stuck = true,
            Cuts => {}
        }
        let mut unreachable: Vec<usize> = Vec::new();
        if matches!(fault, Cuts) || self.random.random() {
            let count = self.random.random_range(1..=healthy.len());
            unreachable.extend(healthy.sample(&mut self.random, count));
        }
        for &other in &unreachable {
            self.network.cuts.insert((Place::Host(number), Place::Host(other)));
            self.network.cuts.insert((Place::Host(other), Place::Host(number)));
        }
        self.note(format_args!("host{number}: {fault:?} ({delay:?}), cut from {unreachable:?}"));
    }

    fn check_minority(&self) -> Result<(), Violation> {
        if self.now - self.written_at > MAX_GAP {
            let detail = format!("no write has succeeded since {:.3?}", self.written_at);
            return violation("a quorum is enough", detail);
        }
        for host in &self.hosts {
            let waiting =
                host.process.as_ref().map_or(0, |it| it.server.raft().after_persist.len());
            if waiting > MAX_WAITING_MESSAGES {
                let detail = format!("{waiting} messages wait on node {}", host.config.node);
                return violation("queues are bounded", detail);
            }
        }
        Ok(())
    }

    /// Cuts the leader's power, which tests the election timeouts, or makes its disk hang, which
    /// tests its patience.
    fn fail_leader(&mut self) -> Result<Stage, Violation> {
        let Some(leader) = self.leader() else {
            return violation("timeouts recover", "there is no leader".to_string());
        };
        let mut deadline = self.now + ELECTION;
        if self.random.random() {
            self.note(format_args!("host{leader} loses its power"));
            self.kill(leader, true);
        } else {
            self.note(format_args!("the disk of host{leader} hangs"));
            deadline += self.hosts[leader].config.timeouts.stuck;
            self.hosts[leader].disk_hangs_until = deadline;
        }
        Ok(Stage::Failover { leader, deadline })
    }

    /// Repairs and restarts the `faulty` machines. The cluster then has to recover once more.
    fn end_epilogue(&mut self, faulty: &[usize]) -> Option<Stage> {
        self.note(format_args!("the epilogue ends"));
        for &number in faulty {
            let host = &mut self.hosts[number];
            host.disk_hangs_until = self.now;
            host.disk_full_until = self.now;
            host.fsync_delay = Duration::ZERO;
            host.wal_delay = Duration::ZERO;
            host.checkpoint_delay = Duration::ZERO;
            host.exports_fail = false;
            host.gets_stuck = false;
            self.crash(number, false, self.now);
        }
        self.schedule(self.now, Due::Heal);
        self.scenario.duration = self.now;
        self.expect_new_write();
        None
    }

    fn expect_new_write(&mut self) {
        self.first_calm_call = Some(self.history.len());
        self.has_recovered = false;
    }
}
