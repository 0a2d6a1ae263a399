//! Other clusters in the same network. Each has a single node, with the ID of one of our members,
//! and names can be pointed at it. Neither our nodes nor our clients may take it for their own.

use super::errands::Errand;
use super::network::Place;
use super::operator::Role;
use super::violation::{Violation, violation};
use super::{Cluster, NAME};
use little_raft_node_logic::simulation::{AdminRequest, Backup, BootstrapRequest, Request};
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

const OTHER_NAME: &str = "staging";

impl Cluster<'_> {
    /// Creates another cluster unless there is one, and gives it the address of `host` for a while.
    /// Returns whether that is possible now.
    pub(super) fn meet_stranger(&mut self, host: usize, until: Duration) -> bool {
        if self.founding.is_some() {
            return false;
        }
        match self.stranger() {
            Some(stranger) => {
                self.names.point(self.hosts[host].config.address().into(), stranger, until);
            }
            None if self.operator.roles.contains(&Role::Stranger) => return false,
            None => self.add_stranger(host),
        }
        true
    }

    /// The machine of the other cluster, once that exists.
    pub(super) fn stranger(&self) -> Option<usize> {
        let host = self.operator.roles.iter().position(|role| *role == Role::Stranger)?;
        self.status(host)?.is_current.then_some(host)
    }

    fn add_stranger(&mut self, member: usize) {
        let node = self.hosts[member].config.node;
        let stranger = self.add_host(node, BTreeMap::new(), Role::Stranger);
        self.hosts[stranger].binary = self.releases.newest();
        self.hosts[stranger].config.auto_joins = false;
        // A copy under our own name would be our successor.
        if self.random.random()
            && let Some((backup, bytes)) = self.backup_from(member)
        {
            self.hosts[stranger].config.cluster = OTHER_NAME.into();
            self.hosts[stranger].config.needs_backup = true;
            self.bootstrap_without_backup(stranger);
            return self.upload(stranger, backup, bytes);
        }
        // As the documents warn, a node with auto-join cannot tell two clusters of one name apart.
        let is_namesake = !self.scenario.auto_joins && self.random.random();
        let config = &mut self.hosts[stranger].config;
        config.cluster = if is_namesake { NAME } else { OTHER_NAME }.into();
        config.is_standalone = true;
    }

    /// Runs `bootstrap` at a machine that needs a backup, but forgets `--from`.
    fn bootstrap_without_backup(&mut self, host: usize) {
        let request = AdminRequest::Bootstrap(BootstrapRequest::new(self.random.random()));
        self.ask_host(
            Errand::ForgottenBackup,
            host,
            Request::Admin(request),
            Duration::from_secs(5),
        );
    }

    /// Runs `bootstrap --from` at a machine.
    pub(super) fn upload(&mut self, host: usize, backup: Backup, bytes: Vec<u8>) {
        let request = Request::Upload { file: backup.file.clone(), bytes };
        self.ask_host(Errand::Upload(host, backup), host, request, Duration::from_secs(5));
    }

    pub(super) fn bootstrap_from(&mut self, host: usize, backup: Backup) {
        let request = BootstrapRequest::new(self.random.random());
        let in_place = self.is_void() && self.random.random_ratio(1, 4);
        let request = BootstrapRequest { backup: Some(backup), in_place, ..request };
        let request = AdminRequest::Bootstrap(request);
        self.ask_host(Errand::Unattended, host, Request::Admin(request), Duration::from_secs(5));
    }

    /// Checks that no member takes the other cluster for one that has replaced its own.
    pub(super) fn check_not_superseded(&self) -> Result<(), Violation> {
        if self.stranger().is_none() || !self.operator.is_idle() {
            return Ok(());
        }
        for status in self.members().into_iter().filter_map(|host| self.status(host)) {
            if let Some(notice) = status.notice.as_ref().filter(|it| it.contains("a newer cluster"))
            {
                return violation("healthy nodes run", format!("node {} {notice}", status.id));
            }
        }
        Ok(())
    }

    /// Whether we keep a client from reaching `host`, because the documents say that it would stay
    /// there: it has yet to meet its own cluster, and this one has the same name.
    pub(super) fn would_mislead(&self, from: Place, host: usize) -> bool {
        let Place::Client(client) = from else { return false };
        self.operator.roles[host] == Role::Stranger
            && self.hosts[host].config.cluster == NAME
            && !self.served_clients.contains(&client)
    }
}
