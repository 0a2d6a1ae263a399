//! The operator: changes the members, and replaces nodes whose data is lost, as the documents say.
//!
//! The operator knows only what `status` and `wait` print and what the commands answer, and is
//! often interrupted. Raft needs a quorum of sound data directories, so there is one change at a
//! time, and a directory is only harmed while `wait` passes and there are three voters or more. If
//! `wait` passes too early, the cluster loses its quorum, and the run fails.

use super::change::{Change, Mistake};
use super::host::Disk;
use super::scenario::{MAX_MEMBERS, pick};
use super::violation::{Violation, violation};
use super::{Cluster, Due, Fault, RECOVERY, address};
use little_raft::Term;
use little_raft_node::status::{ClusterStatus, Member, MemberState, NodeStatus};
use little_raft_node::{CallError, Error, ErrorKind, NodeID};
use little_raft_node_logic::simulation::{AdminRequest, Outcome, Request};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

/// What a machine is to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It is a member, or is to become one, and must not stop by itself.
    Member,
    /// It was removed, but still runs.
    Removed,
    /// Its data directory was rolled back or cut short, or it diverges. It must stop by itself.
    Unsound,
    /// It has a copy of another machine's data directory.
    Clone,
    /// It was switched off for good, but booted anyway. It must do no harm.
    Old,
    /// It belongs to another cluster, which no fault touches.
    Stranger,
    /// It is switched off.
    Retired,
}

pub(super) struct Operator {
    /// The role of each machine.
    pub(super) roles: Vec<Role>,
    pub(super) change: Option<Change>,
    /// The ID of the cluster, as of the latest bootstrap or move that is complete.
    pub(super) cluster: Option<u64>,
    /// An `add` that the operator runs beside that change.
    pub(super) second_change: Option<AdminRequest>,
    pub(super) mistake: Option<Mistake>,
    /// The nodes that the operator has asked to be voters.
    pub(super) voters: BTreeSet<NodeID>,
    /// A data directory that is not mounted at the moment, and its machine.
    unmounted: Option<(usize, Disk)>,
    /// When the operator will interrupt the present change to move some nodes.
    moves_at: Option<Duration>,
    pub(super) is_asking: bool,
    /// The tag of the latest request.
    pub(super) tag: u64,
    /// The term in which a removal began, and whether the node was a voter. We keep this as long as
    /// every attempt returns `NotDone`.
    pub(super) before_removal: Option<(Term, bool)>,
    /// Why the latest request failed.
    error: String,
    /// An earlier copy of a machine's data directory.
    pub(super) images: BTreeMap<usize, Disk>,
    next_node: u64,
    /// The cluster has three voters or more, and no change has begun since that was seen.
    pub(super) can_spare_a_node: bool,
    /// This machine stays down after the faults, until the others have served a call.
    pub(super) absent: Option<usize>,
}

impl Operator {
    pub(super) fn new() -> Operator {
        Operator {
            roles: Vec::new(),
            change: None,
            cluster: None,
            second_change: None,
            mistake: None,
            voters: BTreeSet::new(),
            unmounted: None,
            moves_at: None,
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

    /// A new cluster is about to be bootstrapped with these nodes.
    pub(super) fn begin_again(&mut self, voters: BTreeSet<NodeID>) {
        self.change = Some(Change::Bootstrap);
        self.cluster = None;
        self.voters = voters;
        self.moves_at = None;
        self.images.clear();
        self.can_spare_a_node = false;
    }

    /// An ID that no node has had.
    pub(super) fn new_node(&mut self) -> NodeID {
        self.next_node += 1;
        NodeID(self.next_node - 1)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.change.is_none()
            && self.second_change.is_none()
            && self.mistake.is_none()
            && self.moves_at.is_none()
    }

    /// Whether the clients make no calls at the moment.
    pub(super) fn pauses_clients(&self) -> bool {
        matches!(self.change, Some(Change::Heal { is_idle: true, .. }))
    }
}

impl Cluster<'_> {
    pub(super) fn status(&self, host: usize) -> Option<&NodeStatus> {
        self.hosts[host].process.as_ref().map(|process| process.server.status())
    }

    pub(super) fn members(&self) -> Vec<usize> {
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

    /// Starts an operator's change, or a fault that the operator must repair. Returns whether that
    /// is possible now.
    pub(super) fn try_change(&mut self, fault: Fault, host: usize) -> bool {
        if self.operator.roles[host] != Role::Member {
            return false;
        }
        if fault == Fault::Upgrade {
            self.releases.current = self.releases.len() - 1;
            self.install_release(host, self.releases.newest());
            return true;
        }
        // Nobody would undo a mistake on the clone.
        if fault == Fault::Clone && self.operator.mistake.is_none() {
            self.copy_host(host, Role::Clone);
            return true;
        }
        if matches!(fault, Fault::Move | Fault::MoveSome | Fault::MoveAll)
            && self.operator.is_idle()
        {
            self.operator.change = Some(match fault {
                Fault::Move => self.move_one(host),
                Fault::MoveSome => self.move_some(host),
                _ => self.move_together(&self.members()),
            });
            self.operator.can_spare_a_node = false;
            return true;
        }
        let leader = self.leader().filter(|_| self.operator.is_idle());
        let Some(status) = leader.and_then(|leader| self.status(leader)) else { return false };
        let voters = self.operator.voters.len();
        let members = status.members.len();
        let term = status.term;
        let node = self.hosts[host].config.node;
        let is_member = status.members.contains_key(&node);
        let votes = self.operator.voters.contains(&node);
        let may_fail = voters >= 3 && self.is_ready();
        let change = match fault {
            Fault::Transfer if votes => Change::Request(AdminRequest::Transfer { to: node }),
            Fault::Add if members < MAX_MEMBERS => self.add_node(),
            // A node that does not know yet that it is a member would ask to join again.
            Fault::Remove if self.scenario.auto_joins && !self.is_ready() => return false,
            Fault::Remove if voters > 1 || !votes => {
                self.operator.before_removal = is_member.then_some((term, votes));
                Change::Request(AdminRequest::Remove { node })
            }
            // A learner that replaces itself through auto-join may come back as a voter.
            Fault::Demote if votes && voters > 1 && !self.scenario.auto_joins => {
                self.operator.voters.remove(&node);
                self.add(host)
            }
            Fault::Wipe if may_fail => self.wipe(host),
            Fault::Unmount if may_fail => {
                self.kill(host, false);
                self.operator.unmounted = Some((host, self.hosts[host].disk.clone()));
                self.wipe(host)
            }
            Fault::MoveDuringChange => {
                let change = pick(&[Fault::Add, Fault::Demote, Fault::Remove], &mut self.random);
                if !self.try_change(change, host) {
                    return false;
                }
                // A change takes about this many messages and fsyncs in a row.
                let duration = 12 * (self.scenario.max_latency + self.scenario.max_fsync);
                self.operator.moves_at = Some(self.within(duration));
                return true;
            }
            Fault::Rollback if may_fail => match self.roll_back(host) {
                Some(change) => change,
                None => return false,
            },
            Fault::Diverge if may_fail => {
                self.hosts[host].diverges = true;
                self.operator.roles[host] = Role::Unsound;
                Change::Replace(host)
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

    /// Whether `wait` passes. A process that is paused does not answer.
    fn is_ready(&self) -> bool {
        let mut cluster = ClusterStatus::default();
        for host in self.members() {
            if let Some(status) = self.status(host)
                && self.hosts[host].paused_until <= self.now
            {
                cluster.insert(status.clone());
            }
        }
        // It passes without the nodes that are not members yet, but the operator looks for them.
        let members = cluster.best().map_or(0, |status| status.members.len());
        cluster.is_ready() && members == self.members().len()
    }

    fn add_node(&mut self) -> Change {
        let node = self.operator.new_node();
        let host = self.add_host(node, BTreeMap::new(), Role::Member);
        let votes = self.random.random_ratio(3, 4);
        self.hosts[host].config.auto_joins &= votes;
        self.operator.voters.extend(votes.then_some(node));
        self.admit(host)
    }

    /// How an empty node becomes a member.
    fn admit(&mut self, host: usize) -> Change {
        let node = self.hosts[host].config.node;
        if !self.hosts[host].config.auto_joins {
            return self.add(host);
        }
        // As the documents warn, a node with auto-join cannot tell old machines that have elected a
        // leader from the real cluster.
        self.switch_off_old_machines();
        let mut others = self.addresses();
        others.remove(&node);
        let config = &mut self.hosts[host].config;
        // Its list must lead to some member.
        if !config.nodes.values().any(|seed| others.values().any(|other| other == seed)) {
            config.nodes.extend(others.pop_last());
        }
        Change::Wait(Some(host))
    }

    pub(super) fn add(&self, host: usize) -> Change {
        Change::Request(self.add_request(host))
    }

    pub(super) fn add_request(&self, host: usize) -> AdminRequest {
        let node = self.hosts[host].config.node;
        let votes = self.operator.voters.contains(&node);
        AdminRequest::Add { node, address: address(host), votes }
    }

    pub(super) fn addresses(&self) -> BTreeMap<NodeID, String> {
        let members = self.members().into_iter();
        members.map(|host| (self.hosts[host].config.node, address(host))).collect()
    }

    /// Deletes a data directory. The node restarts with the same arguments.
    pub(super) fn wipe(&mut self, number: usize) -> Change {
        let until = self.within(self.scenario.max_outage);
        self.crash(number, false, until);
        self.operator.images.remove(&number);
        let host = &mut self.hosts[number];
        host.disk = Disk::default();
        host.diverges = false;
        self.operator.roles[number] = Role::Member;
        self.admit(number)
    }

    /// The first time, this copies a data directory. Later it puts the copy back, if each other
    /// member has met a later start. Otherwise nobody could notice.
    fn roll_back(&mut self, host: usize) -> Option<Change> {
        let mut copied =
            self.members().into_iter().filter(|it| self.operator.images.contains_key(it));
        let host = copied.next().unwrap_or(host);
        let Some(image) = self.operator.images.get(&host) else {
            self.operator.images.insert(host, self.hosts[host].disk.clone());
            self.crash(host, false, self.now);
            return None;
        };
        let copy = image.stored.metadata.as_ref()?;
        let is_witness = |other: &usize| {
            let metadata = self.hosts[*other].disk.stored.metadata.as_ref();
            *other == host || metadata.is_some_and(|witness| copy.is_stale_to(&witness.identity))
        };
        if !self.members().iter().all(is_witness) {
            return None;
        }
        self.crash(host, false, self.now);
        self.hosts[host].disk = self.operator.images.remove(&host)?;
        self.restart_unseen(host);
        self.operator.roles[host] = Role::Unsound;
        Some(Change::Replace(host))
    }

    /// Handles a node that stopped on its own, or failed to start.
    pub(super) fn stopped(
        &mut self, host: usize, result: Result<(), Error>,
    ) -> Result<(), Violation> {
        let is_outdated = self.is_outdated(host);
        self.kill(host, false);
        let node = self.hosts[host].config.node;
        self.note(format_args!("node {node} on host{host} stops: {result:?}"));
        let is_rotten = matches!(self.operator.change, Some(Change::Heal { host: rotten, .. }) if rotten == host);
        match (result.as_ref().map_err(Error::kind), self.operator.roles[host]) {
            (kind, Role::Old) if is_outdated || kind != Err(ErrorKind::LogConflict) => {
                self.operator.roles[host] = Role::Retired;
            }
            // The old machine has come back in the middle of the move.
            (Err(ErrorKind::StaleData), Role::Member)
                if result.as_ref().is_err_and(|it| it.to_string().contains("stop it there")) =>
            {
                self.switch_off_old_machines();
                self.schedule(self.now, Due::Start(host));
            }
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
            // It was copied after the snapshot of its original had rotted.
            (Err(ErrorKind::Corrupt), Role::Clone) if self.hosts[host].disk.is_rotten() => {
                self.operator.roles[host] = Role::Retired;
            }
            (Err(ErrorKind::StaleData), Role::Clone) => {
                self.coverage.count("clones stopped");
                self.operator.roles[host] = Role::Retired;
            }
            _ => return violation("healthy nodes run", format!("node {node} stops: {result:?}")),
        }
        Ok(())
    }

    pub(super) fn host_being_added(&self) -> Option<usize> {
        match &self.operator.change {
            Some(Change::Request(AdminRequest::Add { address: added, .. })) => {
                (0..self.hosts.len()).find(|host| address(*host) == *added)
            }
            Some(Change::Wait(host)) => *host,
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

    /// A quorum must be enough for liveness, so we keep one member down for now if we can spare it.
    pub(super) fn keep_a_node_down(&mut self) {
        if self.operator.can_spare_a_node && !self.scenario.faults.is_empty() {
            let host = pick(&self.members(), &mut self.random);
            self.note(format_args!("host{host} stays down"));
            self.kill(host, false);
            self.operator.absent = Some(host);
        }
    }

    /// Takes the next step of the present change.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        self.mount_again();
        self.undo_mistake()?;
        self.continue_second_change();
        self.tend_releases();
        self.tend_time()?;
        self.check_not_superseded()?;
        if self.operator.moves_at.take_if(|at| *at <= self.now).is_some() {
            let host = pick(&self.members(), &mut self.random);
            self.operator.change = Some(self.move_some(host));
        }
        let is_ready = self.is_ready();
        self.operator.can_spare_a_node |=
            self.operator.is_idle() && self.operator.voters.len() >= 3 && is_ready;
        if let Some(host) = self.operator.absent.take_if(|_| self.has_recovered) {
            self.coverage.count("recoveries of a bare quorum");
            self.schedule(self.now, Due::Start(host));
        }
        match self.operator.change.clone() {
            Some(Change::Replace(host)) if self.hosts[host].diverges && self.is_disputed() => {
                self.coverage.count("disagreements settled by the operator");
                self.operator.change = Some(self.wipe(host));
            }
            Some(Change::Bootstrap) => self.run_bootstrap(),
            Some(Change::Heal { host, .. }) => {
                let disk = &self.hosts[host].disk;
                // A node that is still loading may not have opened the corrupt snapshot yet.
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
            Some(Change::Move(moving)) => self.continue_move(moving),
            Some(Change::Wait(host))
                if is_ready
                    && self.operator.unmounted.is_none()
                    && self.operator.second_change.is_none() =>
            {
                self.check_voters()?;
                let leader = self.leader().and_then(|leader| self.status(leader));
                self.operator.cluster = leader.and_then(|status| status.lineage.cluster);
                if host.is_some_and(|host| self.hosts[host].config.auto_joins) {
                    self.coverage.count("nodes joined by themselves");
                }
                self.operator.change = None;
            }
            Some(Change::Wait(Some(host))) if !self.hosts[host].config.auto_joins => {
                let notice = self.status(host).and_then(|status| status.notice.as_ref());
                if notice.is_some_and(|notice| notice.contains("`add")) {
                    self.operator.change = Some(self.add(host));
                }
            }
            Some(Change::Request(request)) if !self.operator.is_asking => self.ask(request),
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

    pub(super) fn ask(&mut self, request: AdminRequest) {
        self.operator.is_asking = true;
        self.note(format_args!("the operator asks for {request:?}"));
        // With a short timeout, the change is interrupted, and asked for again.
        let timeout = Duration::from_millis(pick(&[30, 500, 10_000], &mut self.random));
        self.begin(self.scenario.clients, 0, Request::Admin(request), timeout);
    }

    /// At any moment of the replacement, the directory that was not mounted may come back.
    fn mount_again(&mut self) {
        let is_due = !self.operator.is_asking && self.random.random_ratio(1, 20);
        let Some((host, disk)) = self.operator.unmounted.take_if(|_| is_due) else { return };
        self.note(format_args!("host{host} gets its data directory back"));
        self.coverage.count("volumes came back");
        self.crash(host, false, self.now);
        self.hosts[host].disk = disk;
        self.operator.change = Some(Change::Wait(Some(host)));
    }

    fn check_voters(&self) -> Result<(), Violation> {
        let leader = self.leader().and_then(|leader| self.status(leader));
        let voters = leader.map(NodeStatus::voters).unwrap_or_default();
        if !voters.iter().eq(&self.operator.voters) {
            return violation(
                "ready means safe",
                format!("`wait` passes, but only {voters:?} vote"),
            );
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

    pub(super) fn stop_asking(&mut self) {
        self.operator.is_asking = false;
        // A late result must not be taken for that of the next change.
        self.clients[self.scenario.clients].session.cancel(self.operator.tag);
    }

    pub(super) fn change_ended(&mut self, outcome: Outcome) {
        self.stop_asking();
        self.note(format_args!("the change ends as {:?}", outcome.as_ref().map(drop)));
        if matches!(self.operator.change, Some(Change::Move(_))) {
            return;
        }
        let added = self.host_being_added();
        if let Err(error) = outcome {
            self.operator.error = error.to_string();
            let leader = self.leader().and_then(|leader| self.status(leader));
            let member = leader
                .zip(added)
                .and_then(|(status, host)| status.members.get(&self.hosts[host].config.node));
            // The leader only finishes promotions by itself. It may undo a demotion that was interrupted.
            let is_promotion = matches!(
                self.operator.change,
                Some(Change::Request(AdminRequest::Add { votes: true, .. }))
            );
            if is_promotion && member.is_some_and(|member| member.awaits_vote) {
                self.coverage.count("promotions left to the leader");
                self.operator.change = Some(Change::Wait(added));
            }
            return;
        }
        self.coverage.count("changes done");
        let done = std::mem::replace(&mut self.operator.change, added.map(|_| Change::Wait(added)));
        if let Some(Change::Request(AdminRequest::Remove { node })) = done {
            self.operator.voters.remove(&node);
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
            return Some("a backup does not finish".into());
        }
        if let Some(change) = &self.operator.change {
            return Some(format!("{change:?} does not complete: {}", self.operator.error));
        }
        if let Some(change) = &self.operator.second_change {
            return Some(format!("{change:?} does not complete"));
        }
        let Some(leader) = self.leader().and_then(|leader| self.status(leader)) else {
            return Some("there is no leader".into());
        };
        if leader.time_ahead.is_some() {
            return Some("the cluster time stays ahead".into());
        }
        if self.is_upgrade_due(leader.version) {
            return Some("the upgrade does not complete".into());
        }
        self.members().into_iter().find_map(|host| {
            let node = self.hosts[host].config.node;
            let state = leader.members.get(&node).map(|member| member.state);
            let follows = matches!(state, Some(MemberState::Leader | MemberState::Follower));
            let is_current = self.status(host).is_some_and(|status| status.is_current);
            if !follows || !is_current {
                return Some(format!("node {node} does not catch up: {state:?}"));
            }
            // A node may keep its latest snapshot and the next one.
            let files = self.hosts[host].disk.file_names();
            (files.len() > 2).then(|| format!("node {node} keeps too many files: {files:?}"))
        })
    }
}
