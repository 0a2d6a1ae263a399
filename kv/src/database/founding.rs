//! Creates a cluster, either empty or from a backup.
//!
//! The library founds a group once all founders agree. An empty node consents to whatever another
//! founder offers, so `kv bootstrap` only has to make one of them restart its replica with an
//! offer. If the others do not all agree in time, that node withdraws the offer in the same way.

use crate::config::{Config, NodeConfig, new_token};
use crate::database::replica::{Offer, Replica, Shared};
use crate::database::{Database, Failure, TICK};
use crate::directory::{Directory, write_durably};
use crate::etcd::{EtcdData, check_data};
use crate::restore;
use little_raft_cluster::config::Consent;
use little_raft_cluster::error::NotMemberReason;
use little_raft_cluster::health::Phase;
use std::io;
use std::net::TcpListener;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// How long a bootstrap waits for a founder that does not answer, since that may be starting up.
const PATIENCE: Duration = Duration::from_secs(10);

const HAS_CLUSTER: &str = "this node already belongs to a cluster, and `kv bootstrap` needs empty \
    nodes. To bring an empty node into that cluster, use `kv members add`. To replace the cluster \
    with a backup, stop all nodes, move their data directories away, and start them again without \
    --bootstrap or, under etcd's flags, with --initial-cluster-state=existing. Otherwise they create \
    an empty cluster by themselves";

/// A replica that has been started, and what we have found out on the way.
pub(super) struct Started {
    pub(super) replica: Replica,
    pub(super) etcd_data: EtcdData,
    pub(super) bootstrap_token: Option<String>,
    /// The library only listens at the first Raft address.
    pub(super) further_listeners: Vec<TcpListener>,
}

fn founders(config: &Config) -> Vec<String> {
    config.founders().map(|node| node.raft.clone()).collect()
}

/// Starts the replica of the node `own`. This blocks.
pub(super) fn start_replica(
    config: &Config, own: &NodeConfig, shared: Shared,
) -> io::Result<Started> {
    let directory = Directory::at(&config.dir_of(own))?;
    let etcd_data = check_data(config, own, &directory)?;
    let consent = match etcd_data {
        EtcdData::None => Consent::ToAny,
        _ => Consent::ToRestore,
    };
    let replica = Replica::open(config, own, directory.clone(), consent, shared)?;
    let mut further_listeners = Vec::new();
    for address in &config.listeners(own).raft[1..] {
        let explain = |error| io::Error::other(format!("cannot listen on {address}: {error}"));
        let listener = TcpListener::bind(address).map_err(explain)?;
        listener.set_nonblocking(true)?;
        further_listeners.push(listener);
    }
    let mut bootstrap_token = None;
    if directory.has_data()? {
        let _ = std::fs::remove_file(directory.bootstrap_token());
    } else {
        let token = bootstrap_token.insert(new_token());
        write_durably(&directory.bootstrap_token(), token.as_bytes())?;
    }
    let offer = match &etcd_data {
        EtcdData::None if config.bootstraps && !own.joining => {
            Some(Offer { founders: founders(config), restored: None })
        }
        EtcdData::Restored { db, founders } => {
            let restored = Some(restore::stage_etcd_db(db, config, &directory)?);
            Some(Offer { founders: founders.clone(), restored })
        }
        _ => None,
    };
    replica.start(offer)?;
    Ok(Started { replica, etcd_data, bootstrap_token, further_listeners })
}

impl Database {
    /// Fails if this node has data, is restoring some, or is no founder.
    pub(crate) fn check_can_bootstrap(&self) -> Result<(), Failure> {
        if self.directory().has_data().unwrap_or(true) {
            return Err(Failure::Refused(HAS_CLUSTER.into()));
        }
        if let EtcdData::Restored { .. } = self.etcd_data {
            let reason = "this node is restoring what etcdutl has written, once all members run";
            return Err(Failure::Refused(reason.into()));
        }
        if self.own.joining {
            return Err(Failure::Refused("this node is no founder; ask one that is".into()));
        }
        Ok(())
    }

    /// Creates the cluster with the `restored` store, or an empty one. Returns once all founders
    /// have the data. Do not drop this future, or the offer stays open.
    pub(crate) async fn bootstrap(&self, restored: Option<TempDir>) -> Result<(), Failure> {
        let in_progress = |_| Failure::Refused("another bootstrap is in progress".into());
        let _only_one = self.founding.try_lock().map_err(in_progress)?;
        self.check_can_bootstrap()?;
        let knows_cluster = self.waiting().is_some_and(|reason| reason.needs_operator());
        if restored.is_none() && (knows_cluster || self.etcd_advice().is_some()) {
            return Err(Failure::Refused(self.notice().unwrap_or_default()));
        }
        let offer = Offer { founders: founders(&self.config), restored };
        let obstacle = match self.restart(Some(offer)).await {
            Ok(()) => match self.wait_for_consent().await {
                Ok(()) => return self.wait_for_founders().await,
                Err(reason) => self.explain_obstacle(&reason),
            },
            Err(error) => error.to_string(),
        };
        if let Err(error) = self.restart(self.standing_offer()).await {
            self.fail(Some(error.to_string()));
            return Err(Failure::OutcomeUnknown);
        }
        // The last founder may have agreed just before we withdrew.
        self.check_can_bootstrap().map_err(|_| Failure::OutcomeUnknown)?;
        Err(Failure::Refused(format!("nothing was done: {obstacle}")))
    }

    /// If the node started empty beside etcd's data, what the operator has to do.
    pub(super) fn etcd_advice(&self) -> Option<&str> {
        match &self.etcd_data {
            EtcdData::AwaitsSnapshot { advice } => Some(advice),
            _ => None,
        }
    }

    fn standing_offer(&self) -> Option<Offer> {
        let offers = self.config.bootstraps && self.etcd_advice().is_none();
        offers.then(|| Offer { founders: founders(&self.config), restored: None })
    }

    async fn restart(&self, offer: Option<Offer>) -> io::Result<()> {
        let replica = self.replica.clone();
        spawn_blocking(move || replica.start(offer)).await.map_err(io::Error::other)?
    }

    async fn wait_for_consent(&self) -> Result<(), NotMemberReason> {
        // The library listens for an existing group for one election timeout.
        let (listening, _) = self.config.election_timeout;
        let deadline = Instant::now() + listening + PATIENCE;
        while let Some(reason) = self.waiting() {
            if reason.needs_operator() || Instant::now() > deadline {
                return Err(reason);
            }
            sleep(TICK).await;
        }
        Ok(())
    }

    /// Loading a large backup may take long, so we only give up if a founder seems to be gone.
    async fn wait_for_founders(&self) -> Result<(), Failure> {
        let (_, election) = self.config.election_timeout;
        let mut deadline = Instant::now() + PATIENCE + election;
        while let Some(status) = self.node_status()
            && Instant::now() < deadline
        {
            let phases = || status.replicas.iter().map(|member| member.phase);
            if self.store().is_ok() && phases().all(|phase| phase == Phase::Serving) {
                return Ok(());
            }
            let is_loading = phases().any(|phase| matches!(phase, Phase::Joining | Phase::Loading));
            if is_loading || !status.health.progress.is_empty() {
                deadline = Instant::now() + PATIENCE + election;
            }
            sleep(TICK).await;
        }
        Err(Failure::OutcomeUnknown)
    }
}
