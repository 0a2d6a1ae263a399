//! An ending in which the operator does just anything, once the cluster has recovered from its faults.
//!
//! Until then, the operator keeps to the documents, so that we can demand liveness. But then the node
//! hardly ever has to refuse anything. Here we give up liveness, and keep as much of safety as each
//! kind of [`Recklessness`] leaves us.

use super::errands::Errand;
use super::host::{Disk, Host};
use super::operator::Role;
use super::scenario::pick;
use super::violation::{Violation, violation};
use super::{Cluster, Due, Fault, Random, Recklessness, address};
use little_raft::Role as RaftRole;
use little_raft_node::status::{MemberState, NodeStatus};
use little_raft_node::{CallError, ErrorKind, NodeID};
use little_raft_node_logic::simulation::{
    AdminRequest, BootstrapRequest, Outcome, Request, changes_roster,
};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

const LENGTH: Duration = Duration::from_secs(6);
/// How long a rollback may go unnoticed. A node may keep a wrong connection for 5 s.
const DETECTION: Duration = Duration::from_secs(20);
/// These have the same CRC-32. Two directories there get the same replica ID if they draw the same
/// random number, as machines without entropy may.
const COLLIDING_NAMES: [&str; 2] = ["plumless", "buckeroo"];
/// The faults that go on meanwhile.
const FAULTS: [Fault; 6] =
    [Fault::Crash, Fault::Crash, Fault::Partition, Fault::Partition, Fault::Pause, Fault::SlowNode];

#[derive(Debug)]
pub(super) struct Reckless {
    kind: Recklessness,
    until: Duration,
    /// The guarantees no longer hold, so only a panic is a defect.
    pub(super) is_void: bool,
    /// The members, and the spare machines.
    hosts: Vec<usize>,
    requests: Vec<Asked>,
    /// The operator waits for each command to end.
    is_patient: bool,
    /// No other request, and no node with auto-join, may be changing the roster.
    is_settled: bool,
    /// The data directories as they were when the ending began, until they are put back.
    images: BTreeMap<usize, Disk>,
    /// A directory was rolled back, and a member can tell.
    has_witness: bool,
    /// All members were rolled back, so the spare machines have known another copy of the cluster.
    has_forked: bool,
}

#[derive(Debug)]
struct Asked {
    request: AdminRequest,
    is_pending: bool,
    /// While it was pending, the latest leader has been in the state that it asks for.
    has_held: bool,
    /// The last index of a leader's log when we first saw it pending, and whether a roster followed.
    first_index: Option<usize>,
    has_new_roster: bool,
}

/// Whether a leader with this status has nothing left to do for a request.
fn holds(request: &AdminRequest, status: &NodeStatus) -> bool {
    let has = |node, address: &String, votes| {
        let member = status.members.get(node);
        member.is_some_and(|member| member.address == *address && member.is_voter == votes)
    };
    match request {
        AdminRequest::Add { node, address, votes } => has(node, address, *votes),
        AdminRequest::AddInTerm { node, address, votes, term } => {
            status.term == *term && has(node, address, *votes)
        }
        AdminRequest::Remove { node } => !status.members.contains_key(node),
        AdminRequest::Transfer { to } => status.id == *to,
        _ => true,
    }
}

impl Cluster<'_> {
    pub(super) fn begin_recklessness(&mut self) {
        let Some(kind) = self.scenario.recklessness else { return };
        self.note(format_args!("the operator gets reckless: {kind:?}"));
        self.scenario.call_interval = Duration::from_millis(200);
        let hosts = self.members();
        let mut images = BTreeMap::new();
        if kind == Recklessness::Rollbacks {
            let restarts = pick(&[0.0, 0.5, 1.0], &mut self.random);
            for &host in &hosts {
                images.insert(host, self.hosts[host].disk.clone());
                // Only a later start can have witnesses.
                if self.random.random_bool(restarts) {
                    self.crash(host, false, self.now);
                }
            }
        }
        self.reckless = Some(Reckless {
            kind,
            until: self.now + LENGTH,
            is_void: kind == Recklessness::Anything,
            hosts,
            requests: Vec::new(),
            is_patient: self.random.random(),
            is_settled: !self.scenario.auto_joins,
            images,
            has_witness: false,
            has_forked: false,
        });
    }

    pub(super) fn is_void(&self) -> bool {
        self.reckless.as_ref().is_some_and(|reckless| reckless.is_void)
    }

    /// Takes the next step. Returns false once the run is over.
    pub(super) fn tick_recklessness(&mut self) -> Result<bool, Violation> {
        let Some(reckless) = &self.reckless else { return Ok(false) };
        let Reckless { kind, until, has_witness, .. } = *reckless;
        if has_witness && self.now > until + DETECTION {
            return violation("rollbacks are noticed", "no node stops".to_string());
        }
        if self.now > until {
            return Ok(has_witness);
        }
        let host = pick(&reckless.hosts, &mut self.random);
        let is_rollback_due = !reckless.images.is_empty() && self.now > until - LENGTH / 2;
        let is_waiting = reckless.is_patient && reckless.requests.iter().any(|it| it.is_pending);
        match self.random.random_range(0..12) {
            _ if is_rollback_due => self.put_images_back(),
            0 | 1 if !has_witness => {
                let fault = pick(&FAULTS, &mut self.random);
                let mut target = host;
                if let Some(leader) = self.leader()
                    && self.random.random()
                {
                    target = leader;
                }
                let until = self.within(Duration::from_secs(2));
                self.note(format_args!("{fault:?} (host{target}, until {until:.3?})"));
                self.try_fault(fault, target, until);
            }
            2 => self.add_spare(host),
            3 if kind == Recklessness::Anything => self.tinker(host),
            4 if kind == Recklessness::Anything => match self.random.random_range(0..12) {
                0 => self.flood(host),
                1 | 2 => self.add_colliding_nodes(host),
                3 => self.start_over(),
                _ => {}
            },
            5.. if !is_waiting => self.ask_anything(host),
            _ => {}
        }
        Ok(true)
    }

    fn reckless_hosts(&self) -> Vec<usize> {
        self.reckless.iter().flat_map(|reckless| reckless.hosts.clone()).collect()
    }

    /// Starts an empty machine, which may have the ID of `like`.
    fn add_spare(&mut self, like: usize) {
        let Some(reckless) = &self.reckless else { return };
        if reckless.hosts.len() > self.operator.voters.len() + 2 {
            return;
        }
        let is_twin = reckless.kind != Recklessness::Rollbacks && self.random.random_ratio(1, 3);
        let node = if is_twin { self.hosts[like].config.node } else { self.operator.new_node() };
        let spare = self.add_host(node, BTreeMap::new(), Role::Member);
        let release = self.random.random_range(0..self.releases.len());
        let host = &mut self.hosts[spare];
        host.binary = self.releases.get(release);
        host.config.timeouts.first_contact = Duration::from_millis(500);
        if self.random.random_ratio(1, 4) {
            host.disk_full_until = self.now + LENGTH;
        }
        if let Some(reckless) = &mut self.reckless {
            reckless.hosts.push(spare);
        }
    }

    /// Adds two nodes that have the same replica ID, to our cluster or to a new one.
    fn add_colliding_nodes(&mut self, asked: usize) {
        let nodes =
            BTreeMap::from(COLLIDING_NAMES.map(|it| (self.operator.new_node(), it.to_string())));
        let bootstraps = self.random.random();
        for (&node, address) in &nodes {
            let number = self.add_host(node, BTreeMap::new(), Role::Member);
            self.names.point(address.clone(), number, Duration::MAX);
            let Host { config, disk, .. } = &mut self.hosts[number];
            config.nodes.clone_from(&nodes);
            config.bootstraps = bootstraps;
            let _ = disk.stored.next_incarnation(config, &mut Random::seed_from_u64(0));
            let request = AdminRequest::Add { node, address: address.clone(), votes: false };
            self.ask_host(Errand::Unattended, asked, Request::Admin(request), LENGTH);
        }
    }

    /// Wipes all members, and starts them with `--bootstrap`.
    fn start_over(&mut self) {
        let list = self.addresses();
        for number in self.members() {
            self.crash(number, false, self.now);
            let host = &mut self.hosts[number];
            host.disk = Disk::default();
            host.config.bootstraps = true;
            host.config.nodes.clone_from(&list);
        }
    }

    /// Does something to a machine that voids the guarantees.
    fn tinker(&mut self, number: usize) {
        let other = pick(&self.reckless_hosts(), &mut self.random);
        let copy = self.hosts[other].disk.clone();
        let backup = self.backup_from(other);
        let release = self.random.random_range(0..self.releases.len());
        let choice = self.random.random_range(0..9);
        self.note(format_args!("the operator tinkers with host{number} ({choice})"));
        self.crash(number, false, self.now);
        let host = &mut self.hosts[number];
        match (choice, backup) {
            (0, _) => host.disk = copy,
            (1, _) => host.config.is_standalone = true,
            (2, _) => host.binary = self.releases.get(release),
            (3, _) => {
                host.gets_stuck = true;
                host.config.timeouts.stuck = Duration::from_millis(300);
            }
            (4 | 5, Some((backup, bytes))) => {
                host.disk = Disk::default();
                host.binary = self.releases.get(release);
                host.config.nodes.retain(|node, _| *node == host.config.node);
                if choice == 4 {
                    self.upload(number, backup, bytes);
                } else {
                    self.bootstrap_from(number, backup);
                }
            }
            (6, _) => host.disk = Disk::default(),
            _ => {
                host.config.nodes.insert(host.config.node, format!("alias{number}"));
                self.names.point(format!("alias{number}"), number, Duration::MAX);
            }
        }
    }

    /// Adds a lot of nodes at once, none of which exists.
    fn flood(&mut self, host: usize) {
        for node in 100..116 {
            let address = format!("nowhere{node}");
            let request = AdminRequest::Add { node: NodeID(node), address, votes: false };
            self.ask_host(
                Errand::Unattended,
                host,
                Request::Admin(request),
                Duration::from_millis(300),
            );
        }
    }

    /// Sends some request to `host`, or to a node that believes that it leads.
    fn ask_anything(&mut self, host: usize) {
        let hosts = self.reckless_hosts();
        let leads = |it: &usize| self.status(*it).is_some_and(|it| it.leader == Some(it.id));
        let mut candidates: Vec<_> = hosts.iter().copied().filter(leads).collect();
        candidates.push(host);
        let asked = pick(&candidates, &mut self.random);
        let subject = pick(&[asked, host, pick(&hosts, &mut self.random)], &mut self.random);
        let request = self.draw_request(subject, asked, &hosts);
        let Some(reckless) = &mut self.reckless else { return };
        reckless.is_settled &= reckless.requests.iter().all(|earlier| !earlier.is_pending);
        let number = reckless.requests.len();
        reckless.requests.push(Asked {
            request: request.clone(),
            is_pending: true,
            has_held: false,
            first_index: None,
            has_new_roster: false,
        });
        self.note(format_args!("request {number} to host{asked}: {request:?}"));
        let timeout = Duration::from_millis(pick(&[500, 2_000], &mut self.random));
        self.ask_host(Errand::Reckless(number), asked, Request::Admin(request), timeout);
    }

    fn draw_request(&mut self, subject: usize, asked: usize, hosts: &[usize]) -> AdminRequest {
        let node = self.hosts[subject].config.node;
        // A witness only counts while it is a member, so the voters must stay.
        if self.scenario.recklessness == Some(Recklessness::Rollbacks) {
            return match self.operator.voters.contains(&node) {
                true => AdminRequest::Transfer { to: node },
                false => AdminRequest::Add { node, address: address(subject), votes: false },
            };
        }
        let address = self.draw_address(subject, hosts);
        let votes = self.random.random();
        let term = self.status(asked).map_or(0, |status| status.term);
        let choices = if self.is_void() { 18 } else { 11 };
        match self.random.random_range(0..choices) {
            0..3 => AdminRequest::Add { node, address, votes },
            3 => AdminRequest::AddInTerm { node, address, votes, term: term.saturating_sub(1) },
            4 => AdminRequest::Remove { node },
            5..8 => AdminRequest::Transfer { to: node },
            8 => AdminRequest::Migrate { id: self.random.random() },
            9 => AdminRequest::ResetTime,
            _ => AdminRequest::Bootstrap(self.draw_bootstrap(asked, hosts)),
        }
    }

    /// Usually the address of `subject`.
    fn draw_address(&mut self, subject: usize, hosts: &[usize]) -> String {
        match self.random.random_range(0..12) {
            0 => address(pick(hosts, &mut self.random)),
            1 => format!("nowhere{}", self.unique()),
            2 => "x".repeat(300),
            _ => self.hosts[subject].config.address().into(),
        }
    }

    fn draw_bootstrap(&mut self, asked: usize, hosts: &[usize]) -> BootstrapRequest {
        let in_place = self.is_void() && self.random.random();
        let request = BootstrapRequest { in_place, ..BootstrapRequest::new(self.random.random()) };
        // A spare machine would found a second cluster with our name.
        if !self.is_void() && self.status(asked).is_none_or(|status| status.members.is_empty()) {
            return BootstrapRequest { nodes: Some(BTreeMap::new()), ..request };
        }
        let mut nodes = BTreeMap::new();
        for &host in hosts {
            if host == asked || self.random.random() {
                nodes.insert(self.hosts[host].config.node, self.draw_address(host, hosts));
            }
        }
        if self.random.random_ratio(1, 6) {
            nodes.extend((100..140).map(|node| (NodeID(node), format!("nowhere{node}"))));
        }
        BootstrapRequest { nodes: Some(nodes), ..request }
    }

    /// Compares the pending requests with a node that has just run as the leader.
    pub(super) fn observe_requests(
        &mut self, host: usize, was_transferring: bool,
    ) -> Result<(), Violation> {
        self.check_newcomers(host)?;
        let (Some(reckless), Some(process)) = (&mut self.reckless, &self.hosts[host].process)
        else {
            return Ok(());
        };
        let raft = process.server.raft();
        let status = process.server.status();
        if self.history.leaders.last_key_value().is_some_and(|(term, _)| *term > raft.term) {
            return Ok(());
        }
        let last = raft.log.last().index;
        for asked in reckless.requests.iter_mut().filter(|asked| asked.is_pending) {
            asked.has_held |= holds(&asked.request, status);
            let first = *asked.first_index.get_or_insert(last);
            let mut entries = (first + 1..=last).filter_map(|index| raft.log.entry(index));
            // A newcomer gets into the roster first, which means nothing until a membership follows.
            let is_newcomer = matches!(&asked.request, AdminRequest::Add { node, address, .. }
                if status.members.get(node).is_none_or(|member| member.address != *address));
            asked.has_new_roster |= !is_newcomer && entries.any(changes_roster);
            if let AdminRequest::Transfer { to } = asked.request
                && let RaftRole::Leader { transferee: Some(transferee), .. } = raft.role
                && let Some(member) = status.members.get(&to).filter(|it| it.replica == transferee)
                && matches!(member.state, MemberState::LoadingState { .. })
                && reckless.is_settled
                && !was_transferring
                && status.health().is_ok()
            {
                return violation("successors can serve", format!("node {to} is still loading"));
            }
        }
        Ok(())
    }

    pub(super) fn reckless_request_ended(
        &mut self, number: usize, outcome: Outcome,
    ) -> Result<(), Violation> {
        self.note(format_args!("request {number} ends as {:?}", outcome.as_ref().map(drop)));
        let Some(reckless) = &mut self.reckless else { return Ok(()) };
        reckless.requests[number].is_pending = false;
        reckless.is_settled &= outcome != Err(CallError::Unknown);
        let Asked { request, has_held, has_new_roster, .. } = &reckless.requests[number];
        match outcome {
            _ if reckless.is_void => Ok(()),
            Ok(_) if !has_held => violation("done means done", format!("{request:?} is not")),
            Err(CallError::NotDone(_)) if reckless.is_settled && *has_new_roster => {
                violation("not done means not done", format!("{request:?} changed the roster"))
            }
            _ => Ok(()),
        }
    }

    /// Whether the owner of one data directory has met a start of a node that `copy` lacks.
    fn is_witness(&self, witness: usize, copy: &Disk) -> bool {
        let witness = self.hosts[witness].disk.stored.metadata.as_ref();
        copy.stored
            .metadata
            .as_ref()
            .zip(witness)
            .is_some_and(|(copy, it)| copy.is_stale_to(&it.identity))
    }

    /// Checks that a leader has not added a node which can tell that it knew another copy of it.
    fn check_newcomers(&self, leader: usize) -> Result<(), Violation> {
        let has_forked = self.reckless.as_ref().is_some_and(|reckless| reckless.has_forked);
        let Some(status) = self.status(leader).filter(|_| has_forked) else { return Ok(()) };
        for host in self.reckless_hosts() {
            let node = self.hosts[host].config.node;
            if status.members.contains_key(&node) && self.is_witness(host, &self.hosts[leader].disk)
            {
                return violation(
                    "rollbacks are noticed",
                    format!("node {node} is added to a fork"),
                );
            }
        }
        Ok(())
    }

    /// Rolls some or all machines back, or points their names at new ones with their old directories.
    fn put_images_back(&mut self) {
        let Some(reckless) = &mut self.reckless else { return };
        let mut images = std::mem::take(&mut reckless.images);
        let mut others: Vec<_> = images.keys().copied().collect();
        let share = pick(&[0.3, 0.6, 1.0], &mut self.random);
        images.retain(|_, _| self.random.random_bool(share));
        others.retain(|host| !images.contains_key(host));
        self.note(format_args!("the machines {:?} are rolled back", images.keys()));
        let mut witnesses = 0;
        let is_elsewhere = self.random.random_ratio(1, 4);
        let is_single = images.len() == 1;
        for (original, image) in images {
            witnesses += others.iter().filter(|other| self.is_witness(**other, &image)).count();
            let mut host = original;
            if is_elsewhere {
                let config = self.hosts[original].config.clone();
                host = self.add_host(config.node, BTreeMap::new(), Role::Member);
                self.names.point(config.address().into(), host, Duration::MAX);
                self.hosts[host].config = config;
                self.hosts[host].binary = self.hosts[original].binary.clone();
            }
            self.crash(host, false, self.now);
            self.hosts[host].disk = image;
            self.hosts[host].disk.shown = 0;
        }
        // That gives the copies time to write a log of their own.
        if self.random.random() {
            for &other in &others {
                self.hosts[other].paused_until = self.now + LENGTH / 3;
            }
        }
        // Nodes that do not know better may form a quorum with the copies before anybody notices.
        let is_safe = is_single && self.operator.voters.len() > 1 && witnesses == others.len();
        self.coverage.count(if is_safe { "rollbacks" } else { "rollbacks with few witnesses" });
        self.schedule_within(LENGTH / 2, Due::Heal);
        if let Some(reckless) = &mut self.reckless {
            reckless.is_void = !is_safe;
            reckless.has_witness = witnesses > 0;
            reckless.has_forked = others.is_empty() && !is_elsewhere;
        }
    }

    /// A node has exited with this kind of error. Returns whether the operator has given it a reason.
    pub(super) fn notice_rollback(&mut self, kind: Option<ErrorKind>) -> bool {
        let Some(reckless) = &mut self.reckless else { return false };
        let is_proof = matches!(kind, Some(ErrorKind::StaleData | ErrorKind::LogConflict));
        let is_expected = reckless.kind == Recklessness::Rollbacks && reckless.images.is_empty();
        reckless.has_witness &= !is_proof;
        reckless.is_void || (is_proof && is_expected)
    }
}
