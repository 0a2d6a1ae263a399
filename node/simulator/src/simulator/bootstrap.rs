//! The operator installs the machines of a new cluster, and runs `bootstrap`.
//!
//! The faults do not wait for that, so the command is often interrupted. The operator then runs it
//! again, at any node, until it succeeds or says that the cluster exists.

use super::change::Change;
use super::operator::Role;
use super::scenario::pick;
use super::{Client, Cluster, NAME, Names, address};
use little_raft_node::NodeID;
use little_raft_node_logic::simulation::{
    AdminRequest, Backup, BootstrapRequest, Outcome, Request, Routing, Session,
};
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

/// A backup is uploaded in chunks of this size, so that there are several.
const CHUNK: usize = 700;

/// A cluster that is being bootstrapped.
#[derive(Debug)]
pub(super) struct Founding {
    backup: Option<(Backup, Vec<u8>)>,
    step: Step,
    /// The operator always runs the command at the same node.
    is_stubborn: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Idle,
    Uploading,
    Bootstrapping,
    InPlace,
}

impl Cluster<'_> {
    /// Installs the machines of a new cluster, and replaces all clients. One node may take over the
    /// machine `reused`, where the nodes of an old cluster will look for their peer.
    pub(super) fn set_up(&mut self, backup: Option<(Backup, Vec<u8>)>, reused: Option<usize>) {
        let mut numbers = BTreeMap::new();
        let mut new_hosts = self.hosts.len()..;
        for node in (1..=self.scenario.founders as u64).map(NodeID) {
            let host = match reused {
                Some(host) if self.hosts[host].config.node == node => Some(host),
                _ => new_hosts.next(),
            };
            numbers.extend(host.map(|host| (node, host)));
        }
        let list: BTreeMap<_, _> = numbers.iter().map(|(node, it)| (*node, address(*it))).collect();
        for (node, number) in numbers {
            if number < self.hosts.len() {
                self.hosts[number] = self.install(number, node, list.clone());
                self.operator.roles[number] = Role::Member;
            } else {
                self.add_host(node, list.clone(), Role::Member);
            }
        }
        let addresses: Vec<_> = list.values().cloned().collect();
        let errands = self.clients.split_off(self.clients.len() - self.errands.len());
        self.clients.clear();
        for _ in 0..=self.backup_client() {
            let routing = if self.random.random() { Routing::Leader } else { Routing::Nearest };
            self.clients.push(Client::new(Session::new(
                routing,
                addresses.clone(),
                Some(NAME.into()),
            )));
        }
        self.clients.extend(errands);
        self.served_clients.clear();
        self.names = Names::default();
        self.releases.begin_again();
        self.keyed_call = None;
        self.operator.begin_again(list.into_keys().collect());
        self.founding =
            Some(Founding { backup, step: Step::Idle, is_stubborn: self.random.random() });
    }

    /// Runs the command at one of the nodes, unless it is running.
    pub(super) fn run_bootstrap(&mut self) {
        if let Some(Founding { step: Step::Idle, is_stubborn, .. }) = self.founding {
            let members = self.members();
            let host = if is_stubborn { members[0] } else { pick(&members, &mut self.random) };
            self.note(format_args!("the operator runs bootstrap at host{host}"));
            self.connect_directly(host);
            self.continue_bootstrap(None);
        }
    }

    /// Runs `bootstrap --in-place` once, at any of the nodes.
    pub(super) fn bootstrap_in_place(&mut self) {
        let host = pick(&self.members(), &mut self.random);
        self.note(format_args!("the operator runs bootstrap --in-place at host{host}"));
        self.backup = None;
        self.founding = Some(Founding { backup: None, step: Step::InPlace, is_stubborn: false });
        self.connect_directly(host);
        let nodes = Some(self.addresses());
        let request = BootstrapRequest {
            nodes,
            in_place: true,
            ..BootstrapRequest::new(self.random.random())
        };
        let request = Request::Admin(AdminRequest::Bootstrap(request));
        let timeout = pick(&[500, 10_000], &mut self.random);
        self.begin(self.backup_client(), 0, request, Duration::from_millis(timeout));
    }

    /// `uploaded` is how much of the backup the node has, once it has said so.
    fn continue_bootstrap(&mut self, uploaded: Option<usize>) {
        let Some(founding) = &mut self.founding else { return };
        let request = match &founding.backup {
            Some((backup, bytes)) if uploaded != Some(bytes.len()) => {
                let chunk = uploaded.map(|at| &bytes[at..bytes.len().min(at + CHUNK)]);
                founding.step = Step::Uploading;
                Request::Upload { file: backup.file.clone(), bytes: chunk.unwrap_or(&[]).to_vec() }
            }
            backup => {
                let backup = backup.as_ref().map(|(backup, _)| backup.clone());
                let request =
                    BootstrapRequest { backup, ..BootstrapRequest::new(self.random.random()) };
                founding.step = Step::Bootstrapping;
                Request::Admin(AdminRequest::Bootstrap(request))
            }
        };
        let timeout = pick(&[500, 10_000, 10_000], &mut self.random);
        self.begin(self.backup_client(), 0, request, Duration::from_millis(timeout));
    }

    pub(super) fn founding_request_ended(&mut self, outcome: Outcome) {
        let Some(founding) = &mut self.founding else { return };
        let step = std::mem::replace(&mut founding.step, Step::Idle);
        let exists = match outcome {
            // The operator has given up on this request already.
            _ if step == Step::Idle => return,
            outcome if step == Step::InPlace => {
                self.note(format_args!("that ends as {:?}", outcome.map(drop)));
                self.founding = None;
                self.redirect_clients();
                return self.connect_directly(0);
            }
            Ok(response) if step == Step::Uploading => {
                return self.continue_bootstrap(response.uploaded().map(|size| size as usize));
            }
            Ok(_) => true,
            Err(error) => {
                self.coverage.count("bootstraps interrupted");
                self.note(format_args!("bootstrap fails: {error}"));
                error.to_string().contains("already belongs to a cluster")
            }
        };
        if exists {
            self.founding = None;
            self.connect_directly(0);
            self.operator.change = Some(Change::Wait(None));
        }
    }
}
