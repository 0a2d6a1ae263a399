//! The faults of networks, disks, processes and clocks. Each ends by itself.

use super::host::Input;
use super::network::{Place, SlowLink};
use super::operator::Role;
use super::scenario::pick;
use super::violation::Violation;
use super::{Cluster, Due, Fault};
use little_raft_node_logic::simulation::Event;
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::time::Duration;

/// Long enough for the last timer and the last marker, and for some seconds without any entry.
const MAX_IDLE: Duration = Duration::from_secs(8);

impl Cluster<'_> {
    pub(super) fn inject_fault(&mut self) -> Result<(), Violation> {
        if self.now >= self.scenario.duration {
            self.end_faults();
            return Ok(());
        }
        let next = self.within(2 * self.scenario.fault_interval).min(self.scenario.duration);
        self.schedule(next, Due::Fault);
        self.inject_any_fault()
    }

    /// Faults matter most in the middle of something, so such moments often get an extra one.
    pub(super) fn provoke_nemesis(&mut self) {
        let at = self.within(Duration::from_millis(500));
        if at < self.scenario.duration && self.random.random() {
            self.schedule(at, Due::ExtraFault);
        }
    }

    pub(super) fn inject_any_fault(&mut self) -> Result<(), Violation> {
        let Some(&fault) = self.scenario.faults.choose(&mut self.random) else { return Ok(()) };
        let hosts = self.hosts_in_use();
        // Faults of the leader matter most.
        let leader = self.leader().filter(|_| self.random.random_ratio(1, 3));
        let host = leader.unwrap_or(pick(&hosts, &mut self.random));
        let until = self.within(self.scenario.max_outage);
        let was_possible = match fault {
            Fault::Backup | Fault::Restore => self.begin_backup(host, fault == Fault::Restore),
            Fault::Recover => self.recover(host)?,
            _ => self.try_fault(fault, host, until),
        };
        if was_possible {
            *self.coverage.faults.entry(fault).or_default() += 1;
            let until = until.as_secs_f64();
            self.note(format_args!("{fault:?} (host{host}, until {until:.3})"));
        }
        Ok(())
    }

    /// Returns whether the fault was possible.
    pub(super) fn try_fault(&mut self, fault: Fault, number: usize, until: Duration) -> bool {
        let host = &mut self.hosts[number];
        match fault {
            Fault::Reset => {
                let Some(&socket) = self.network.sockets().choose(&mut self.random) else {
                    return false;
                };
                for end in self.network.reset(socket).into_iter().chain([socket]) {
                    self.notify_closed(end, false);
                }
            }
            Fault::Partition => self.partition(number, until),
            Fault::Misrouting => self.names.misroutes_until = until,
            Fault::ReusedAddress => return self.reuse_address(number, until),
            Fault::SlowLookups => self.names.slow_until = until,
            Fault::SlowLink => {
                let from = Place::Host(number);
                self.network.slow_link = Some(SlowLink { from, since: self.now, until });
            }
            Fault::FlippedBits => self.flips_bits_until = until,
            Fault::SlowNode => {
                host.max_fsync = Duration::from_millis(pick(&[1, 200, 2_000], &mut self.random));
                host.max_apply = Duration::from_millis(pick(&[1, 100, 2_000], &mut self.random));
            }
            Fault::HangingDisk => host.disk_hangs_until = until,
            Fault::FullDisk => host.disk_full_until = until,
            Fault::MachineFailure => host.methods_fail_until = until,
            Fault::Crash | Fault::PowerLoss => self.crash(number, fault == Fault::PowerLoss, until),
            Fault::Blackout => self.blackout(),
            Fault::Restart => {
                let Some(process) = &mut host.process else { return false };
                process.inbox.push(Input::Event(Event::Shutdown));
            }
            Fault::OldMachines => return self.operator.is_idle() && self.boot_old_machines(),
            Fault::Pause => host.paused_until = until,
            Fault::CrashLoop => {
                let times = pick(&[5, 5, 30, 200], &mut self.random);
                self.crash_loop(number, times);
            }
            Fault::WrongClock => return self.set_clock(number),
            Fault::WrongClocks => self.set_all_clocks(),
            Fault::TimeJump => self.jump(),
            Fault::Idle => self.idle_until = self.within(MAX_IDLE),
            Fault::Cancel => self.cancel_calls(),
            Fault::SecondCluster => return self.meet_stranger(number, until),
            Fault::WrongArguments | Fault::WrongFiles => {
                return self.make_mistake(fault, number, until);
            }
            Fault::TwoChanges => return self.begin_two_changes(number),
            Fault::Rollout => return self.roll_out(until),
            _ => return self.try_change(fault, number),
        }
        true
    }

    /// One client drops the calls that it is waiting for.
    fn cancel_calls(&mut self) {
        let client = &mut self.clients[self.random.random_range(0..self.scenario.clients)];
        for (id, tag) in std::mem::take(&mut client.in_flight) {
            client.session.cancel(tag);
            self.history.cancel(id);
        }
    }

    pub(super) fn crash(&mut self, host: usize, loses_power: bool, until: Duration) {
        self.kill(host, loses_power);
        self.schedule(until, Due::Start(host));
    }

    pub(super) fn blackout(&mut self) {
        for host in self.hosts_in_use() {
            let until = self.within(self.scenario.max_outage);
            self.crash(host, true, until);
        }
    }

    /// Cuts a host off from some of the others and from some clients, in one direction or in both.
    fn partition(&mut self, host: usize, until: Duration) {
        let hosts = self.hosts_in_use().into_iter().filter(|other| *other != host).map(Place::Host);
        let share = pick(&[0.5, 1.0], &mut self.random);
        let (outgoing, incoming) =
            pick(&[(true, true), (true, false), (false, true)], &mut self.random);
        for other in hosts.chain((0..self.clients.len()).map(Place::Client)) {
            let is_client = matches!(other, Place::Client(_));
            if self.random.random_bool(if is_client { 0.3 } else { share }) {
                self.network.cuts.extend(outgoing.then_some((Place::Host(host), other)));
                self.network.cuts.extend(incoming.then_some((other, Place::Host(host))));
            }
        }
        self.schedule(until, Due::Heal);
    }

    fn end_faults(&mut self) {
        self.note(format_args!("the faults end"));
        self.network.heal(self.now);
        self.names.end_faults();
        self.network.slow_link = None;
        self.flips_bits_until = self.now;
        self.first_calm_call = Some(self.history.len());
        self.idle_until = self.now;
        self.keep_a_node_down();
        for number in self.hosts_in_use() {
            let host = &mut self.hosts[number];
            host.max_fsync = self.scenario.max_fsync;
            host.max_apply = self.scenario.max_apply_of(number);
            host.paused_until = self.now;
            host.disk_hangs_until = self.now;
            host.disk_full_until = self.now;
            host.methods_fail_until = self.now;
            self.wake(Place::Host(number), self.now);
            self.schedule(self.now, Due::Start(number));
        }
    }

    /// The disks in [`Scenario::fsync_delays`](super::Scenario::fsync_delays) stay slow until the
    /// cluster has shown that it can serve with them. A node that is slower than the quorum would
    /// never count as caught up.
    pub(super) fn speed_up_disks(&mut self) {
        if self.has_recovered && !self.scenario.fsync_delays.is_empty() {
            self.coverage.count("recoveries on slow disks");
            self.scenario.fsync_delays.clear();
            self.set_fsync_delays(Duration::ZERO);
        }
    }

    pub(super) fn hosts_in_use(&self) -> Vec<usize> {
        let is_ours =
            |host: &usize| !matches!(self.operator.roles[*host], Role::Retired | Role::Stranger);
        (0..self.hosts.len()).filter(is_ours).collect()
    }
}
