//! The operator: changes the members, and replaces nodes whose data is lost, as the documents say.
//!
//! A quorum of sound data directories must remain. So there is one change at a time, and a
//! directory is harmed only if all others are sound, and there are at least three voters.

use super::host::Disk;
use super::scenario::pick;

use super::violation::{Violation, violation};
use super::{Binary, Cluster, Due, Fault, RECOVERY, address};
use little_raft::Term;
use little_raft_logic::simulation::{AdminRequest, Outcome, Request};
use little_raft_node::{CallError, Error, ErrorKind, Member, MemberState, NodeID, NodeStatus};
use rand::RngExt;
use std::collections::BTreeMap;
use std::io;

use std::time::Duration;

/// The cluster grows no further.
const MAX_MEMBERS: usize = 6;
/// With this growth between snapshots, the log holds all writes during the transfer of one.
const LARGE_LOG: u64 = 1 << 20;

/// What a machine is to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It is a member, or is to become one, and must not stop by itself.
    Member,
    /// It was removed, but still runs.
    Removed,
    /// Its data directory was rolled back or cut short, or it diverges. It must stop by itself.
    Unsound,
    /// It has lost its data, and is alone in its list. It founds a cluster, and must stop serving.
    Rogue,
    /// It has a copy of another machine's data directory.
    Clone,
    /// It never runs again.
    Retired,
}

/// The change that the operator works on.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    /// Wait until this machine has stopped serving, then wipe it and add it again.
    Replace(usize),
    /// Wait until the snapshot of this machine is sound again. If the clients are idle meanwhile, no
    /// snapshot is due anyway.
    Heal { host: usize, is_idle: bool },
    /// Wait until this machine says that it is stuck, and another one leads. Then restart it.
    Unstick(usize),
    /// Wait until this machine has made itself a voter.
    Join(usize),
    /// Ask for this until it is done.
    Request(AdminRequest),
}

pub(super) struct Operator {
    /// Of each machine.
    pub(super) roles: Vec<Role>,
    binaries: Vec<Binary>,
    /// The version that new machines get.
    version: usize,
    change: Option<Change>,
    is_asking: bool,
    /// The tag of the latest request.
    pub(super) tag: u64,
    /// While all attempts of a removal have ended as `NotDone`: the term in which it began, and
    /// whether the node voted.
    before_removal: Option<(Term, bool)>,
    /// Why the latest request has failed.
    error: String,
    /// An earlier copy of a machine's data directory.
    images: BTreeMap<usize, Disk>,
    next_node: NodeID,
    /// The cluster has three voters or more, and no change has begun since that was seen.
    pub(super) can_spare_a_node: bool,
    /// This machine stays down after the faults, until the others have served a call.
    pub(super) absent: Option<usize>,
}

impl Operator {
    pub(super) fn new(binaries: Vec<Binary>) -> Operator {
        Operator {
            roles: Vec::new(),
            binaries,
            version: 0,
            change: None,
            is_asking: false,
            tag: 0,
            before_removal: None,
            error: String::new(),
            images: BTreeMap::new(),
            next_node: 10,
            can_spare_a_node: false,
            absent: None,
        }
    }

    pub(super) fn binary(&self) -> Binary {
        self.binaries[self.version].clone()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.change.is_none()
    }

    /// Whether the clients make no calls at the moment.
    pub(super) fn pauses_clients(&self) -> bool {
        matches!(self.change, Some(Change::Heal { is_idle: true, .. }))
    }
}

impl Cluster<'_> {
    fn status(&self, host: usize) -> Option<&NodeStatus> {
        self.hosts[host].process.as_ref().map(|process| process.server.status())
    }

    fn members(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| self.operator.roles[*host] == Role::Member).collect()
    }

    /// The machine of the leader with the latest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let term_led = |host: &usize| {
            let status = self.status(*host).filter(|status| status.leader == Some(status.id))?;
            Some((status.term, *host))
        };
        self.members().iter().filter_map(term_led).max().map(|(_, host)| host)
    }

    /// Begins what an operator does, or must repair. Returns whether that is possible now.
    pub(super) fn try_change(&mut self, fault: Fault, host: usize) -> bool {
        if self.operator.roles[host] != Role::Member {
            return false;
        }
        if fault == Fault::Upgrade {
            self.operator.version = self.operator.binaries.len() - 1;
            self.hosts[host].binary = self.operator.binary();
            self.crash(host, false, self.now);
            return true;
        }
        let leader = self.leader().filter(|_| self.operator.change.is_none());
        let Some(status) = leader.and_then(|leader| self.status(leader)) else { return false };
        let voters = status.voters().len();
        let members = status.members.len();
        let term = status.term;
        let node = self.hosts[host].config.node;
        let is_member = status.members.contains_key(&node);
        let votes = status.members.get(&node).is_some_and(|member| member.is_voter);
        // The others must have got as far as to know that they are a quorum without this one.
        let may_fail = voters >= 3 && self.is_settled();
        let add = |host| AdminRequest::Add { node, address: address(host), votes };
        let change = match fault {
            Fault::Transfer if votes => Change::Request(AdminRequest::Transfer { to: node }),
            Fault::Add if members < MAX_MEMBERS => self.add_node(),
            // A node that does not know yet that it has voted would ask to join again.
            Fault::Remove if self.scenario.auto_joins && !self.is_settled() => return false,
            Fault::Remove if voters > 1 || !votes => {
                self.operator.before_removal = is_member.then_some((term, votes));
                Change::Request(AdminRequest::Remove { node })
            }
            Fault::Wipe if may_fail => self.wipe(host),
            Fault::Rollback if may_fail => match self.roll_back(host) {
                Some(change) => change,
                None => return false,
            },
            Fault::Diverge if may_fail => {
                self.hosts[host].diverges = true;
                self.operator.roles[host] = Role::Unsound;
                Change::Replace(host)
            }
            Fault::Move if may_fail => {
                self.kill(host, false);
                self.operator.roles[host] = Role::Retired;
                Change::Request(add(self.copy_host(host, Role::Member)))
            }
            Fault::Clone if may_fail => {
                self.copy_host(host, Role::Clone);
                return true;
            }
            Fault::TruncatedLog if may_fail => {
                self.crash(host, false, self.now);
                if !self.hosts[host].disk.truncate(&mut self.random) {
                    return false;
                }
                self.operator.roles[host] = Role::Unsound;
                Change::Replace(host)
            }
            Fault::RottenSnapshot if may_fail => {
                if !self.hosts[host].disk.rot(&mut self.random) {
                    return false;
                }
                Change::Heal { host, is_idle: self.random.random() }
            }
            Fault::StuckCall if may_fail => {
                self.hosts[host].gets_stuck = true;
                Change::Unstick(host)
            }
            _ => return false,
        };
        self.operator.change = Some(change);
        self.operator.can_spare_a_node = false;
        true
    }

    /// Whether all members have the same membership, and know that it is committed.
    fn is_settled(&self) -> bool {
        let status =
            |host: &usize| Some(self.hosts[*host].process.as_ref()?.server.raft().status());
        let all: Option<Vec<_>> = self.members().iter().map(status).collect();
        all.is_some_and(|all| {
            let membership = &all[0].membership;
            membership.members().len() == all.len()
                && all.iter().all(|it| !it.is_changing && it.membership == *membership)
        })
    }

    fn add_node(&mut self) -> Change {
        let node = self.operator.next_node;
        self.operator.next_node += 1;
        let host = self.add_host(node, BTreeMap::new(), Role::Member);
        self.hosts[host].config.joins = true;
        let votes = self.random.random_ratio(3, 4);
        self.hosts[host].config.auto_joins &= votes;
        self.admit(host, votes)
    }

    /// How an empty node becomes a member.
    fn admit(&mut self, host: usize, votes: bool) -> Change {
        let node = self.hosts[host].config.node;
        if !self.hosts[host].config.auto_joins {
            return Change::Request(AdminRequest::Add { node, address: address(host), votes });
        }
        let mut others = self.addresses();
        others.remove(&node);
        let config = &mut self.hosts[host].config;
        // Its list must lead to some member.
        if !config.seeds.values().any(|seed| others.values().any(|other| other == seed)) {
            config.seeds.extend(others.pop_last());
            config.joins = true;
        }
        Change::Join(host)
    }

    fn addresses(&self) -> BTreeMap<NodeID, String> {
        let members = self.members().into_iter();
        members.map(|host| (self.hosts[host].config.node, address(host))).collect()
    }

    /// Whether the replica of a machine is a voter for good.
    fn has_joined(&self, host: usize) -> bool {
        let raft = |host: usize| Some(self.hosts[host].process.as_ref()?.server.raft());
        let (Some(leader), Some(own)) = (self.leader().and_then(raft), raft(host)) else {
            return false;
        };
        let status = leader.status();
        !status.is_changing && status.membership.voters.contains(&own.id)
    }

    /// Deletes a data directory. The node restarts with the same arguments.
    fn wipe(&mut self, number: usize) -> Change {
        let until = self.within(self.scenario.max_outage);
        self.crash(number, false, until);
        self.operator.images.remove(&number);
        let host = &mut self.hosts[number];
        host.disk = Disk::default();
        host.restored = None;
        host.diverges = false;
        if host.config.seeds.len() == 1 && !host.config.joins {
            self.operator.roles[number] = Role::Rogue;
            return Change::Replace(number);
        }
        self.operator.roles[number] = Role::Member;
        self.admit(number, true)
    }

    /// The first time, this copies a data directory. Later it puts the copy back, if each other
    /// member has met a later start. Otherwise nobody could notice.
    fn roll_back(&mut self, host: usize) -> Option<Change> {
        let Some(image) = self.operator.images.get(&host) else {
            self.operator.images.insert(host, self.hosts[host].disk.clone());
            self.crash(host, false, self.now);
            return None;
        };
        let copy = image.stored.metadata.as_ref()?;
        let is_witness = |other: &usize| {
            let metadata = self.hosts[*other].disk.stored.metadata.as_ref();
            *other == host || metadata.is_some_and(|witness| copy.is_stale_to(witness))
        };
        if !self.members().iter().all(is_witness) {
            return None;
        }
        self.crash(host, false, self.now);
        self.hosts[host].disk = self.operator.images.remove(&host)?;
        self.operator.roles[host] = Role::Unsound;
        Some(Change::Replace(host))
    }

    /// Starts a copy of a data directory on a new machine, whose own address is in its list.
    fn copy_host(&mut self, original: usize, role: Role) -> usize {
        let config = self.hosts[original].config.clone();
        let copy = self.add_host(config.node, config.seeds, role);
        self.hosts[copy].config.joins = config.joins;
        self.hosts[copy].config.auto_joins = config.auto_joins;
        self.hosts[copy].binary = self.hosts[original].binary.clone();
        self.hosts[copy].disk = self.hosts[original].disk.clone();
        copy
    }

    /// A node has stopped by itself, or does not start.
    pub(super) fn stopped(
        &mut self, host: usize, result: Result<(), Error>,
    ) -> Result<(), Violation> {
        self.kill(host, false);
        let node = self.hosts[host].config.node;
        self.note(format_args!("node {node} on host{host} stops: {result:?}"));
        let is_changing = self.host_being_added() == Some(host)
            || self.operator.change == Some(Change::Request(AdminRequest::Remove { node }));
        let is_rotten = matches!(self.operator.change, Some(Change::Heal { host: rotten, .. }) if rotten == host);
        match (result.as_ref().map_err(Error::kind), self.operator.roles[host]) {
            (Ok(()) | Err(ErrorKind::Io(io::ErrorKind::StorageFull)), _) => {
                self.schedule_within(self.scenario.max_outage, Due::Start(host));
            }
            (Err(ErrorKind::MachineFailed), _) => {
                self.coverage.count("failed machines stopped");
                self.schedule_within(self.scenario.max_outage, Due::Start(host));
            }
            (Err(ErrorKind::Corrupt), _) if is_rotten => {
                self.operator.change = Some(self.wipe(host))
            }
            (
                Err(ErrorKind::StaleData | ErrorKind::Diverged | ErrorKind::Corrupt),
                Role::Unsound,
            ) => {
                self.coverage.count("unsound nodes stopped");
                self.operator.change = Some(self.wipe(host));
            }
            (Err(ErrorKind::StaleData), Role::Clone) => {
                self.coverage.count("clones stopped");
                self.operator.roles[host] = Role::Retired;
            }
            // The upgrade has completed just before it became a member, or just after it left.
            (Err(ErrorKind::IncompatibleProgram), Role::Member) if is_changing => {
                self.hosts[host].binary = self.operator.binary();
                self.schedule(self.now, Due::Start(host));
            }
            // No upgrade waits for it.
            (Err(ErrorKind::IncompatibleProgram), Role::Removed) => {
                self.operator.roles[host] = Role::Retired
            }
            _ => return violation("healthy nodes run", format!("node {node} stops: {result:?}")),
        }
        Ok(())
    }

    /// A node with an older program than the one in use gets no vote, so the operator upgrades it.
    pub(super) fn upgrade_new_node(&mut self) {
        if let Some(host) = self.host_being_added()
            && self.operator.version > 0
        {
            self.try_change(Fault::Upgrade, host);
        }
    }

    fn host_being_added(&self) -> Option<usize> {
        match &self.operator.change {
            Some(Change::Request(AdminRequest::Add { address: added, .. })) => {
                (0..self.hosts.len()).find(|host| address(*host) == *added)
            }
            Some(Change::Join(host)) => Some(*host),
            _ => None,
        }
    }

    /// Whether the nodes cannot decide which one has diverged. A third one may wait for a snapshot,
    /// or have got one, and so lack the results in question.
    fn is_disputed(&self) -> bool {
        let lasts = self.now > self.scenario.duration + RECOVERY / 6;
        let lacks_results = lasts && self.coverage.events.contains_key("snapshots fetched");
        let mut all = (0..self.hosts.len()).filter_map(|host| self.status(host));
        all.any(|status| {
            let waits = |member: &Member| matches!(member.state, MemberState::CatchingUp { .. });
            status.snapshot_error.as_ref().is_some_and(|error| error.contains("no quorum agrees"))
                && (lacks_results || status.members.values().any(waits))
        })
    }

    /// A quorum must be enough for liveness. So one member stays down for now, if there is one
    /// more.
    pub(super) fn keep_a_node_down(&mut self) {
        if self.operator.can_spare_a_node && !self.scenario.faults.is_empty() {
            let host = pick(&self.members(), &mut self.random);
            self.note(format_args!("host{host} stays down"));
            self.kill(host, false);
            self.operator.absent = Some(host);
        }
    }

    /// Restarts the members with a greater `--max-log`, if the leader still advises that long after
    /// the faults have ended.
    fn raise_max_log(&mut self) {
        let Some(status) = self.leader().and_then(|leader| self.status(leader)) else { return };
        let is_outpaced = |member: &Member| {
            matches!(member.state, MemberState::CatchingUp { is_outpaced: true, .. })
        };
        if self.now < self.scenario.duration + RECOVERY / 6
            || self.scenario.snapshot_growth >= LARGE_LOG
            || !status.members.values().any(is_outpaced)
        {
            return;
        }
        self.note(format_args!("the operator raises --max-log"));
        self.coverage.count("logs enlarged");
        self.scenario.snapshot_growth = LARGE_LOG;
        for host in self.members() {
            self.hosts[host].config.snapshot_growth = LARGE_LOG;
            self.crash(host, false, self.now);
        }
    }

    /// Takes the next step of the present change.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        self.raise_max_log();
        let status = self.leader().and_then(|leader| self.status(leader));
        let voters = status.map_or(0, |status| status.voters().len());
        let is_idle = self.operator.is_idle();
        self.operator.can_spare_a_node |= is_idle && voters >= 3 && self.is_settled();
        if let Some(host) = self.operator.absent.take_if(|_| self.has_recovered) {
            self.coverage.count("recoveries of a bare quorum");
            self.schedule(self.now, Due::Start(host));
        }
        match self.operator.change.clone() {
            Some(Change::Replace(host)) if self.hosts[host].diverges && self.is_disputed() => {
                self.coverage.count("disagreements settled by the operator");
                self.operator.change = Some(self.wipe(host));
            }
            Some(Change::Replace(host)) => {
                let is_fenced = self
                    .status(host)
                    .is_some_and(|status| status.notice.is_some() && !status.members.is_empty());
                if self.operator.roles[host] == Role::Rogue && is_fenced {
                    self.coverage.count("second clusters fenced");
                    self.hosts[host].config.joins = true;
                    self.operator.change = Some(self.wipe(host));
                }
            }
            Some(Change::Heal { host, .. }) => {
                let disk = &self.hosts[host].disk;
                // A node that is loading may have yet to open the corrupt one.
                let is_current = self.status(host).is_some_and(|status| status.is_current);
                if is_current && disk.snapshot().is_none_or(|file| disk.read(file).is_some()) {
                    self.coverage.count("snapshots healed");
                    self.operator.change = None;
                }
            }
            Some(Change::Unstick(host)) => {
                let is_named = self.status(host).is_some_and(|status| status.stuck_in.is_some());
                if is_named && self.leader().is_some_and(|leader| leader != host) {
                    self.coverage.count("stuck calls named");
                    self.hosts[host].gets_stuck = false;
                    self.crash(host, false, self.now);
                    self.operator.change = None;
                }
            }
            Some(Change::Join(host)) if self.has_joined(host) => {
                self.coverage.count("nodes joined by themselves");
                self.operator.change = None;
            }
            Some(Change::Request(request)) if !self.operator.is_asking => {
                self.operator.is_asking = true;
                self.note(format_args!("the operator asks for {request:?}"));
                // With a short timeout, the change is interrupted, and asked for again.
                let timeout = Duration::from_millis(pick(&[30, 500, 10_000], &mut self.random));
                self.begin(self.scenario.clients, 0, Request::Admin(request), timeout);
            }
            _ => {}
        }
        // Users learn where the cluster is, if all nodes that they know have left.
        let addresses = self.addresses();
        for client in &mut self.clients {
            let known = client.session.addresses();
            if known.is_empty() {
                return violation(
                    "clients keep addresses",
                    "a client has forgotten all nodes".to_string(),
                );
            }
            if !known.iter().any(|known| addresses.values().any(|member| member == known)) {
                client.session.learn(addresses.clone(), false);
            }
        }
        Ok(())
    }

    /// Checks that a removal which has only ended as `NotDone` has not begun.
    pub(super) fn check_not_done(&mut self, outcome: &Outcome) -> Result<(), Violation> {
        if !matches!(outcome, Err(CallError::NotDone(_))) {
            self.operator.before_removal = None;
        }
        if let Some((term, had_voted)) = self.operator.before_removal
            && let Some(Change::Request(AdminRequest::Remove { node })) = &self.operator.change
            && let Some(leader) = self.leader().and_then(|leader| self.status(leader))
            && leader.term >= term
            && leader.members.get(node).is_none_or(|member| had_voted && !member.is_voter)
        {
            return violation("not done means not done", format!("node {node} is being removed"));
        }
        Ok(())
    }

    pub(super) fn change_ended(&mut self, outcome: Outcome) {
        self.operator.is_asking = false;
        // A late result must not be taken for that of the next change.
        self.clients[self.scenario.clients].session.forget(self.operator.tag);
        self.note(format_args!("the change ends as {:?}", outcome.as_ref().map(drop)));
        if let Err(error) = outcome {
            self.operator.error = error.to_string();
            return;
        }
        // If its process has ended a moment ago, the leader may have answered about that one.
        if let Some(host) = self.host_being_added()
            && self.hosts[host].disk.stored.log.as_ref().is_none_or(|log| log.term == 0)
        {
            return;
        }
        self.coverage.count("changes done");
        if let Some(Change::Request(AdminRequest::Remove { node })) = self.operator.change.take() {
            for host in self.members() {
                if self.hosts[host].config.node == node {
                    self.operator.roles[host] =
                        pick(&[Role::Removed, Role::Retired], &mut self.random);
                    if self.operator.roles[host] == Role::Retired {
                        self.kill(host, false);
                    }
                }
            }
        }
    }

    /// Why the run cannot end yet.
    pub(super) fn obstacle(&self) -> Option<String> {
        if self.first_calm_call.is_none() {
            return Some(String::new());
        }
        if !self.has_recovered {
            return Some("no call succeeds".into());
        }
        if self.backup.is_some() {
            return Some("a backup does not end".into());
        }
        if let Some(change) = &self.operator.change {
            return Some(format!("{change:?} does not complete: {}", self.operator.error));
        }
        let Some(leader) = self.leader().and_then(|leader| self.status(leader)) else {
            return Some("no node leads".into());
        };
        self.members().into_iter().find_map(|host| {
            let node = self.hosts[host].config.node;
            let state = leader.members.get(&node).map(|member| member.state);
            let follows = matches!(state, Some(MemberState::Leader | MemberState::Follower));
            let is_current = self.status(host).is_some_and(|status| status.is_current);
            if !follows || !is_current {
                return Some(format!("node {node} does not catch up: {state:?}"));
            }
            // Its latest snapshot, and the next one.
            let files = self.hosts[host].disk.file_names();
            (files.len() > 2).then(|| format!("node {node} keeps too many files: {files:?}"))
        })
    }
}
