//! The operator gives nodes new addresses, by copying their data directories to other machines.
//!
//! It does not wait for the cluster to be ready first, and does not work out which command the move
//! needs. Whenever there is a leader, it runs `add` for the nodes that are listed at their old
//! addresses, and whenever a node suggests `bootstrap --in-place`, it runs that.

use super::change::{Change, Move};
use super::network::Place;
use super::operator::Role;
use super::{Cluster, Due, address};
use little_raft_node::status::NodeStatus;
use little_raft_node_logic::simulation::AdminRequest;
use rand::RngExt;
use std::time::Duration;

impl Cluster<'_> {
    /// Moves one node while the others keep running with their old lists.
    pub(super) fn move_one(&mut self, host: usize) -> Change {
        self.note(format_args!("host{host} moves"));
        self.kill(host, false);
        self.operator.roles[host] = Role::Retired;
        self.copy_host(host, Role::Member);
        // Only `bootstrap --in-place` needs the old machine to stay off.
        let voters = &self.operator.voters;
        let needs_vote = voters.len() < 3 && voters.contains(&self.hosts[host].config.node);
        let mut adds_at = self.now;
        if !needs_vote && self.random.random() {
            self.operator.roles[host] = Role::Old;
            self.schedule_within(self.scenario.max_outage / 4, Due::Start(host));
        } else if self.hosts[host].config.auto_joins {
            adds_at += Duration::from_secs(10);
        }
        Change::Move(Move { adds_at, then: Box::new(Change::Wait(None)) })
    }

    /// Interrupts the present change, if there is one, and moves `host` and some other members.
    pub(super) fn move_some(&mut self, host: usize) -> Change {
        let mut moving = self.members();
        moving.retain(|other| *other == host || self.random.random());
        self.move_together(&moving)
    }

    /// Stops the cluster, copies the data directories of `moving` to new machines, and starts all
    /// members with a new list.
    pub(super) fn move_together(&mut self, moving: &[usize]) -> Change {
        self.note(format_args!("the machines {moving:?} move"));
        self.stop_asking();
        self.operator.before_removal = None;
        let mut added = self.host_being_added();
        for host in self.members() {
            self.kill(host, false);
            if !moving.contains(&host) {
                self.schedule_within(self.scenario.max_outage, Due::Start(host));
                continue;
            }
            self.operator.roles[host] = Role::Retired;
            let copy = self.copy_host(host, Role::Member);
            if added == Some(host) {
                added = Some(copy);
                // The old machine may not know that it was added, and would ask again one day.
                self.hosts[host].config.auto_joins = false;
            }
        }
        let list = self.addresses();
        for host in self.members() {
            self.hosts[host].config.nodes = list.clone();
        }
        // The operator passes the same list to the commands.
        self.clients[self.scenario.clients].session.learn(list, false);
        let then = match (self.operator.change.take(), added) {
            (_, Some(added)) => self.add(added),
            (Some(removal @ Change::Request(_)), None) => removal,
            _ => Change::Wait(None),
        };
        Change::Move(Move { adds_at: self.now, then: Box::new(then) })
    }

    /// Takes the next step of a move.
    pub(super) fn continue_move(&mut self, moving: Move) {
        if self.operator.is_asking || self.founding.is_some() {
            return;
        }
        // `add` is refused while the old machine runs, and sooner or later the operator reads that.
        if self.random.random_ratio(1, 20) {
            self.switch_off_old_machines();
        }
        let Some(leader) = self.leader().and_then(|host| self.status(host)).cloned() else {
            let suggests_it = |status: &NodeStatus| {
                status.notice.as_ref().is_some_and(|it| it.contains("`bootstrap --in-place`"))
            };
            if self.members().into_iter().filter_map(|host| self.status(host)).any(suggests_it) {
                self.bootstrap_in_place();
            }
            return;
        };
        if leader.lineage.cluster.is_none() {
            return;
        }
        let mut left_behind = None;
        for host in self.members() {
            let node = self.hosts[host].config.node;
            let member = leader.members.get(&node);
            if member.is_some_and(|member| member.address != address(host)) {
                if self.now >= moving.adds_at {
                    self.ask(self.add_request(host));
                }
                return;
            }
            let Some(status) = self.status(host) else { return };
            // A node whose log was ahead of the founder's keeps its old ID, and has to be replaced.
            let has_taken_over = self.operator.cluster != leader.lineage.cluster;
            if let Some(member) =
                member.filter(|_| has_taken_over && moving.then.node() != Some(node))
            {
                if status.lineage.cluster.is_none() {
                    let list = self.addresses();
                    self.clients[self.scenario.clients].session.learn(list, false);
                    self.ask(self.add_request(host));
                    return;
                }
                let own = status.members.get(&node).map(|own| own.replica);
                if status.lineage.cluster == self.operator.cluster && own == Some(member.replica) {
                    self.wipe(host);
                    return;
                }
            }
            // The founder's log may not have the node that was being added or removed.
            if status.lineage.cluster.is_some() && status.lineage.cluster != leader.lineage.cluster
            {
                if moving.then.node() != Some(node) {
                    return;
                }
                left_behind = Some(host);
            } else if member.is_some()
                && status.leader.is_none()
                && moving.then.node() != Some(node)
            {
                return;
            }
        }
        // A leader that has been deposed may show addresses that will never be committed.
        if leader.members.values().any(|member| member.awaits_vote) && moving.then.node().is_none()
        {
            return;
        }
        self.finish_move(moving, &leader, left_behind);
    }

    /// As soon as the new machines work, the power fails, and the old ones boot along with the rest.
    fn finish_move(&mut self, moving: Move, leader: &NodeStatus, left_behind: Option<usize>) {
        if self.operator.cluster != leader.lineage.cluster {
            self.coverage.count("clusters bootstrapped in place");
            self.operator.images.clear();
            self.redirect_clients();
        } else if self.now < moving.adds_at {
            self.coverage.count("nodes moved by themselves");
        }
        self.operator.cluster = leader.lineage.cluster;
        match (left_behind, &*moving.then) {
            (Some(host), Change::Request(AdminRequest::Remove { .. })) => {
                self.operator.roles[host] = Role::Old;
            }
            (Some(host), _) => drop(self.wipe(host)),
            (None, _) => {}
        }
        if self.now < self.scenario.duration {
            self.blackout();
            // As in `admit`, an empty node with auto-join could join the old machines instead.
            if !self.scenario.auto_joins || moving.then.node().is_none() {
                self.boot_old_machines();
            }
        }
        self.operator.change = Some(*moving.then);
    }

    /// Stands for restarting the clients that have not met the new addresses yet, as the documents ask.
    pub(super) fn redirect_clients(&mut self) {
        // A new process would not get the handshakes that are still on their way from the old machines.
        for socket in self.network.sockets() {
            if let Place::Client(_) = socket.place
                && let Some(Place::Host(host)) = self.network.peer(socket)
                && self.operator.roles[host] == Role::Retired
            {
                self.notify_closed(socket, false);
            }
        }
        for client in &self.clients {
            client.session.known().expect_restore();
        }
    }

    /// Starts a copy of a data directory on a new machine, whose own address is in its list.
    pub(super) fn copy_host(&mut self, original: usize, role: Role) -> usize {
        let config = self.hosts[original].config.clone();
        let copy = self.add_host(config.node, config.nodes, role);
        // With auto-join, a clone could take the place of an original that is down.
        self.hosts[copy].config.auto_joins = config.auto_joins && role == Role::Member;
        self.hosts[copy].binary = self.hosts[original].binary.clone();
        self.hosts[copy].disk = self.hosts[original].disk.clone();
        self.restart_unseen(copy);
        copy
    }

    /// Sometimes starts a stopped node over and over, each time too briefly for anybody to notice.
    pub(super) fn restart_unseen(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        if self.random.random_ratio(1, 3) {
            for _ in 0..100 {
                let _ = host.disk.stored.next_incarnation(&host.config, &mut self.random);
            }
        }
    }

    /// Boots some of the machines that are switched off. Returns whether there were any.
    pub(super) fn boot_old_machines(&mut self) -> bool {
        let mut has_booted = false;
        for host in 0..self.hosts.len() {
            if self.operator.roles[host] == Role::Retired && self.random.random_ratio(2, 3) {
                self.operator.roles[host] = Role::Old;
                self.schedule_within(self.scenario.max_outage, Due::Start(host));
                has_booted = true;
            }
        }
        has_booted
    }

    pub(super) fn switch_off_old_machines(&mut self) {
        for host in self.hosts_in_use() {
            if self.operator.roles[host] == Role::Old {
                self.kill(host, false);
                self.operator.roles[host] = Role::Retired;
            }
        }
    }

    /// Whether a machine is left over from a cluster that has been replaced. A quorum of those may go
    /// on by themselves, as the documents say. All other machines are held to every invariant.
    pub(super) fn is_outdated(&self, host: usize) -> bool {
        let cluster = self.status(host).and_then(|status| status.lineage.cluster);
        !matches!(self.operator.roles[host], Role::Member | Role::Unsound)
            && (cluster.is_none() || cluster != self.operator.cluster)
    }
}
