//! Commands that somebody runs beside the operator's own change, each in a client of its own.

use super::network::Packet;
use super::violation::{Violation, violation};
use super::{Client, Cluster, NAME, address};
use little_raft_node_logic::simulation::{
    AdminRequest, Backup, Outcome, Request, Routing, Session,
};
use std::mem::replace;
use std::time::Duration;

/// What a command is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Errand {
    ResetTime,
    Migrate,
    /// See [`Fault::TwoChanges`](super::Fault::TwoChanges).
    SecondChange,
    /// This backup is on its way to a machine, which is then bootstrapped from it.
    Upload(usize, Backup),
    /// A bootstrap that must be refused, because it lacks the backup that the machine needs.
    ForgottenBackup,
    /// The request with this number in a reckless ending.
    Reckless(usize),
    /// Nobody looks at the outcome.
    Unattended,
}

impl Cluster<'_> {
    /// Sends a request to the cluster, unless the same errand is still running.
    pub(super) fn ask_cluster(&mut self, errand: Errand, request: AdminRequest) {
        if !self.errands.contains(&Some(errand.clone())) {
            self.note(format_args!("somebody asks for {request:?}"));
            let addresses = self.members().into_iter().map(address).collect();
            let session = Session::new(Routing::Leader, addresses, Some(NAME.into()));
            self.run_errand(errand, session, Request::Admin(request), Duration::from_secs(5));
        }
    }

    /// Sends a request to one machine, whichever cluster it belongs to.
    pub(super) fn ask_host(
        &mut self, errand: Errand, host: usize, request: Request, timeout: Duration,
    ) {
        let name = self.hosts[host].config.cluster.clone();
        let session = Session::new(Routing::Pinned, vec![address(host)], Some(name));
        self.run_errand(errand, session, request, timeout);
    }

    fn run_errand(
        &mut self, errand: Errand, session: Session<usize>, request: Request, timeout: Duration,
    ) {
        let first = self.backup_client() + 1;
        let client = Client::new(session);
        let slot = self.errands.iter().position(Option::is_none).unwrap_or(self.errands.len());
        if slot == self.errands.len() {
            self.errands.push(Some(errand));
            self.clients.push(client);
        } else {
            self.errands[slot] = Some(errand);
            self.clients[first + slot] = client;
        }
        self.begin(first + slot, 0, request, timeout);
    }

    pub(super) fn errand_ended(
        &mut self, client: usize, outcome: Outcome,
    ) -> Result<(), Violation> {
        let slot = client - self.backup_client() - 1;
        let Some(errand) = self.errands[slot].take() else { return Ok(()) };
        // The command exits, and with it its connections.
        let idle = Client::new(Session::new(Routing::Direct, vec![address(0)], None));
        let Client { socket, scout, .. } = replace(&mut self.clients[client], idle);
        for socket in socket.into_iter().chain(scout.and_then(|scout| scout.socket)) {
            self.send(socket, Packet::Close);
        }
        match errand {
            Errand::SecondChange if outcome.is_ok() => self.second_change_done(),
            Errand::Upload(host, backup) => self.bootstrap_from(host, backup),
            Errand::ForgottenBackup if outcome.is_ok() => {
                let detail = "a node that needs a backup has founded an empty cluster";
                return violation("bootstrap", detail.to_string());
            }
            Errand::Reckless(number) => return self.reckless_request_ended(number, outcome),
            _ => {}
        }
        Ok(())
    }
}
