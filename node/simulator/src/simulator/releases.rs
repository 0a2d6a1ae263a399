//! Rollouts of other releases of the program, forwards and backwards, and what a leader may put into
//! the log meanwhile.
//!
//! A node has to stop at an entry that its program lacks something for. No leader can rule that out,
//! since the operator may roll a node back at any moment. So we hold a leader to what it can know,
//! which is the programs at the other ends of the connections that it has dialed.

use super::epilogue::Stage;
use super::errands::Errand;
use super::knowledge::{Dial, GRACE, Knowledge};
use super::network::{Place, Socket};
use super::operator::Role;
use super::violation::{Violation, violation};
use super::{Binary, Cluster, Due};
use little_raft::{Index, LogId, ReplicaID, Role as RaftRole};
use little_raft_node::status::MemberState;
use little_raft_node_logic::simulation::{AdminRequest, Batch, Command, NodeRaft};
use rand::RngExt;
use std::collections::BTreeSet;
use std::time::Duration;

const INVARIANT: &str = "programs can follow the log";
/// This long after the last fault, the operator replaces the programs that hold the cluster up.
const PATIENCE: Duration = Duration::from_secs(5);

pub(super) struct Releases {
    /// The releases, oldest first.
    binaries: Vec<Binary>,
    /// The release that new machines get.
    pub(super) current: usize,
    /// All that any leader has enabled, in this cluster or in one that it was restored from.
    ever_enabled: BTreeSet<String>,
    /// What the leaders of this cluster have enabled, and the index at which one first did.
    enabled: BTreeSet<String>,
    first_enabled_at: Option<Index>,
    /// The capabilities for which this cluster's leaders tried a migration.
    prepared: BTreeSet<String>,
}

impl Releases {
    pub(super) fn new(binaries: Vec<Binary>) -> Releases {
        Releases {
            binaries,
            current: 0,
            ever_enabled: BTreeSet::new(),
            enabled: BTreeSet::new(),
            first_enabled_at: None,
            prepared: BTreeSet::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.binaries.len()
    }

    pub(super) fn get(&self, release: usize) -> Binary {
        self.binaries[release].clone()
    }

    pub(super) fn newest(&self) -> Binary {
        self.get(self.len() - 1)
    }

    /// Forgets what was enabled, because a new cluster makes its own decisions.
    pub(super) fn begin_again(&mut self) {
        self.enabled.clear();
        self.prepared.clear();
        self.first_enabled_at = None;
    }

    /// Whether this cluster may have enabled its methods, which comes after its first migration.
    pub(super) fn is_usable(&self) -> bool {
        !self.enabled.is_empty()
    }

    pub(super) fn is_too_old(&self, binary: &Binary) -> bool {
        !self.ever_enabled.is_subset(&binary.program.capabilities)
    }

    /// Whether not all releases have this method, so that a call of it may be refused.
    pub(super) fn is_new_method(&self, method: &str) -> bool {
        !self.binaries[0].has(method)
    }

    /// Checks a command that a leader has just logged at `index`.
    fn check(
        &mut self, command: &Command<'_>, index: Index, leader: &Leader<'_>,
        knowledge: &mut Knowledge,
    ) -> Result<(), String> {
        if let Some(call) = command.call()
            && !leader.has_quorum(|id| !knowledge.knows_to_lack(id, call.method, leader.now))
        {
            return Err(format!("a call of `{}`, which would leave no quorum", call.method));
        }
        let (Command::Prepare { capabilities, .. } | Command::Enable { capabilities }) = command
        else {
            knowledge.has_aborted |= matches!(command, Command::Abort { .. });
            return Ok(());
        };
        let is_enable = matches!(command, Command::Enable { .. });
        // A new cluster does not wait for a founder that is down.
        let is_new = self.first_enabled_at.is_none_or(|first| leader.applied <= first);
        let is_tried = |it: &&str| leader.binary.migrates_to(it) && self.prepared.contains(*it);
        let follows_trial =
            is_enable && !knowledge.has_aborted && capabilities.iter().any(is_tried);
        for &capability in capabilities.iter().filter(|it| !self.enabled.contains(**it)) {
            let may_have = |id| knowledge.sees_with(id, capability, leader.now);
            let migrates = leader.binary.migrates_to(capability);
            if follows_trial {
                if !leader.has_quorum(may_have) {
                    return Err(format!("`{capability}`, with no quorum in sight that has it"));
                }
            } else if is_enable && migrates && !self.ever_enabled.contains(capability) {
                return Err(format!("`{capability}` without a trial of its migration"));
            } else if !is_new && !leader.other_voters().all(may_have) {
                return Err(format!("`{capability}`, which a voter may lack"));
            }
        }
        let names = capabilities.iter().map(ToString::to_string);
        if is_enable {
            self.ever_enabled.extend(names.clone());
            self.enabled.extend(names);
            self.first_enabled_at.get_or_insert(index);
        } else {
            self.prepared.extend(names);
            knowledge.has_aborted = false;
        }
        Ok(())
    }
}

/// A leader, right after it has run.
struct Leader<'a> {
    now: Duration,
    raft: &'a NodeRaft,
    binary: &'a Binary,
    applied: Index,
}

impl Leader<'_> {
    fn has_quorum(&self, counts: impl Fn(ReplicaID) -> bool) -> bool {
        self.raft.log.membership().reached_by_quorum(|id| id == self.raft.id || counts(id))
    }

    fn other_voters(&self) -> impl Iterator<Item = ReplicaID> {
        self.raft.log.membership().voters.iter().copied().filter(|id| *id != self.raft.id)
    }
}

impl Cluster<'_> {
    /// Installs some release on most members, one after the other or nearly at once.
    pub(super) fn roll_out(&mut self, until: Duration) -> bool {
        let release = self.random.random_range(0..self.releases.len());
        self.note(format_args!("release {release} is rolled out"));
        self.releases.current = release;
        let is_complete = self.random.random();
        for host in self.members() {
            if is_complete || self.random.random() {
                let span = until.min(self.scenario.duration) - self.now;
                self.schedule_within(span, Due::Install(host, release));
            }
        }
        true
    }

    pub(super) fn install_release(&mut self, host: usize, binary: Binary) {
        self.crash(host, false, self.now);
        self.hosts[host].binary = binary;
    }

    /// Runs `migrate` after a failed attempt, and installs the newest release if that is the only way
    /// to go on. As long as the cluster works, it is left with whatever mix of programs it has.
    pub(super) fn tend_releases(&mut self) {
        if self.releases.len() == 1 {
            return;
        }
        let status = self.leader().and_then(|leader| self.status(leader));
        let has_failed = status.is_some_and(|status| status.migration_error.is_some());
        let asks_for_help = status.is_some_and(|status| status.notice.is_some());
        // Each attempt writes to the log, so the cluster would never become idle.
        let must_rest = self.epilogue.as_ref().is_some_and(Stage::pauses_clients);
        if has_failed && !must_rest && self.random.random_ratio(1, 10) {
            let id = self.random.random();
            self.ask_cluster(Errand::Migrate, AdminRequest::Migrate { id });
        }
        let is_held_up = !self.has_recovered || !self.operator.is_idle();
        if !is_held_up || self.now < self.scenario.duration + PATIENCE {
            return;
        }
        // A quorum is not enough for a migration, which waits until all members have its program.
        if asks_for_help && let Some(host) = self.operator.absent.take() {
            self.schedule(self.now, super::Due::Start(host));
        }
        let is_usable = |binary| !self.releases.is_too_old(binary);
        if asks_for_help || !self.common_binary().is_some_and(is_usable) {
            self.releases.current = self.releases.len() - 1;
            let newest = self.releases.newest();
            for host in self.hosts_in_use() {
                if self.hosts[host].binary != newest && self.operator.roles[host] != Role::Old {
                    self.install_release(host, newest.clone());
                }
            }
        }
    }

    /// The program that all members run, or `None` if they differ.
    fn common_binary(&self) -> Option<&Binary> {
        let mut binaries = self.members().into_iter().map(|host| &self.hosts[host].binary);
        binaries.next().filter(|first| binaries.all(|other| other == *first))
    }

    /// Whether all members have a program whose version the cluster has yet to reach.
    pub(super) fn is_upgrade_due(&self, version: u32) -> bool {
        let binary = self.common_binary().filter(|_| self.releases.len() > 1);
        binary.is_some_and(|binary| !binary.is_broken && version < binary.version)
    }

    /// A node has dialed a machine on which a process is running.
    pub(super) fn record_dial(&mut self, from: Socket, to: usize) {
        let Place::Host(dialer) = from.place else { return };
        let Some(peer) = &self.hosts[to].process else { return };
        let replica = peer.server.raft().id;
        let binary = self.hosts[to].binary.clone();
        let Some(process) = &mut self.hosts[dialer].process else { return };
        let Knowledge { dials, followers, .. } = &mut process.knowledge;
        if followers.get(&replica).is_some_and(|(known, _)| *known != binary) {
            followers.remove(&replica);
        }
        let dial = Dial { host: to, replica, binary, open_at: self.now, opened_at: self.now };
        dials.insert(from.connection, dial);
    }

    /// A bootstrap in place changes the replica IDs of running processes, and their connections stay
    /// open.
    fn update_dialed_replicas(&mut self, number: usize) {
        let Some(process) = &mut self.hosts[number].process else { return };
        let mut dials = std::mem::take(&mut process.knowledge.dials);
        for dial in dials.values_mut().filter(|dial| dial.open_at == self.now) {
            let host = &self.hosts[dial.host];
            if let Some(peer) = &host.process
                && host.binary == dial.binary
            {
                dial.replica = peer.server.raft().id;
            }
        }
        if let Some(process) = &mut self.hosts[number].process {
            process.knowledge.dials = dials;
        }
    }

    /// Checks the entries that a leader has logged since it last ran.
    pub(super) fn check_new_entries(&mut self, number: usize) -> Result<(), Violation> {
        self.update_dialed_replicas(number);
        let now = self.now;
        let host = &mut self.hosts[number];
        let Some(process) = &mut host.process else { return Ok(()) };
        let raft = process.server.raft();
        let status = process.server.status();
        let knowledge = &mut process.knowledge;
        if let RaftRole::Leader { since, .. } = raft.role
            && knowledge.checked.term != raft.term
        {
            knowledge.checked = LogId { term: raft.term, index: since };
            knowledge.has_aborted = false;
        }
        // A leader may log an entry and step down in the same run, so we go by the entries' term.
        let LogId { term, index: checked } = knowledge.checked;
        let own = (checked + 1..).take_while(|&index| raft.log.contains(LogId { term, index }));
        let leads = raft.leader == Some(raft.id);
        let last = if leads { raft.log.last().index } else { own.last().unwrap_or(checked) };
        if !leads && last == checked {
            return Ok(());
        }
        knowledge.checked.index = last;
        for dial in knowledge.dials.values().filter(|dial| dial.open_at == now) {
            let mut members = status.members.values();
            let follows =
                members.any(|it| it.replica == dial.replica && it.state == MemberState::Follower);
            // Until the next tick, the status may still be about an earlier connection.
            if follows && now - dial.opened_at > GRACE {
                knowledge
                    .followers
                    .entry(dial.replica)
                    .or_insert_with(|| (dial.binary.clone(), now));
            }
        }
        let leader = Leader { now, raft, binary: &host.binary, applied: status.applied };
        let mut is_trying = false;
        for index in checked + 1..=last {
            let batches = raft.log.entry(index).into_iter().flat_map(|it| it.transitions.iter());
            for bytes in batches.flat_map(Batch::commands) {
                let Ok((command, _)) = Command::read(bytes) else { continue };
                is_trying |= matches!(command, Command::Prepare { .. });
                self.history.resets += u32::from(matches!(command, Command::ResetTime { .. }));
                if let Err(what) = self.releases.check(&command, index, &leader, knowledge) {
                    return violation(INVARIANT, format!("node {} logs {what}", status.id));
                }
            }
        }
        if is_trying {
            self.coverage.count("migrations tried");
            self.provoke_nemesis();
        }
        Ok(())
    }
}
