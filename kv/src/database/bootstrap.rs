//! Creates a cluster, either empty or from a backup.
//!
//! The library creates a group once all initial members agree. An empty node agrees to the plan of
//! any node that has the same cluster token, so `kv bootstrap` only has to call one node.

use crate::config::{Config, NodeConfig, new_token};
use crate::database::replica::{Plan, Replica, Shared, open_host};
use crate::database::{Database, Failure, TICK};
use crate::directory::{Directory, write_durably};
use crate::etcd::{EtcdData, check_data};
use crate::restore;
use little_raft_cluster::Error;
use little_raft_cluster::config::Consent;
use little_raft_cluster::error::{BootstrapRefusal, NotMemberReason};
use little_raft_cluster::health::Phase;
use std::io;
use std::net::TcpListener;
use std::time::Duration;
use tempfile::TempPath;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// How long a bootstrap waits for an initial member that may still be starting up.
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
    /// The listeners for our other Raft addresses, because the library only binds one of them.
    pub(super) further_listeners: Vec<TcpListener>,
}

/// Binds all Raft addresses but one, and returns that one for the library.
///
/// The library only requires TLS or a secret if its own address is not loopback, and applies that
/// decision to all ports. So if we have an address that is not loopback, the library must get it.
fn bind_further_ports(addresses: &[String]) -> io::Result<(String, Vec<TcpListener>)> {
    let bind = |address: &String| -> io::Result<TcpListener> {
        let explain = |error| io::Error::other(format!("cannot listen on {address}: {error}"));
        let listener = little_raft_cluster::transport::bind(address).map_err(explain)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    };
    let mut listeners = addresses[1..].iter().map(bind).collect::<io::Result<Vec<_>>>()?;
    for listener in &mut listeners {
        let bound = listener.local_addr()?;
        if !bound.ip().to_canonical().is_loopback() {
            *listener = bind(&addresses[0])?;
            return Ok((bound.to_string(), listeners));
        }
    }
    Ok((addresses[0].clone(), listeners))
}

/// Starts the replica of the node `own`. This blocks.
pub(super) fn start_replica(
    config: &Config, own: &NodeConfig, shared: Shared,
) -> io::Result<Started> {
    let directory = Directory::at(&config.dir_of(own));
    let etcd_data = check_data(config, own, &directory)?;
    let consent = match etcd_data {
        EtcdData::None => Consent::ToAny,
        _ => Consent::ToRestore,
    };
    let (address, further_listeners) = bind_further_ports(&config.listeners(own).raft)?;
    let host = open_host(config, own, &address, &directory, shared.tls.clone())?;
    let mut bootstrap_token = None;
    if directory.has_data()? {
        let _ = std::fs::remove_file(directory.bootstrap_token());
    } else {
        let token = bootstrap_token.insert(new_token());
        write_durably(&directory.bootstrap_token(), token.as_bytes())?;
    }
    let plan = match &etcd_data {
        EtcdData::None if config.bootstraps && !own.joining => {
            let initial_members = config.initial_members().map(|node| node.raft.clone());
            Some(Plan { initial_members: initial_members.collect(), restored: None })
        }
        EtcdData::Restored { db, initial_members } => {
            let restored = Some(restore::stage_etcd_db(db, config, &directory)?);
            Some(Plan { initial_members: initial_members.clone(), restored })
        }
        _ => None,
    };
    let replica = Replica::start(config, host, directory, consent, plan, shared)?;
    Ok(Started { replica, etcd_data, bootstrap_token, further_listeners })
}

impl Database {
    /// Fails if this node has data, is restoring some, or is not an initial member.
    pub(crate) fn check_can_bootstrap(&self) -> Result<(), Failure> {
        if self.directory().has_data().unwrap_or(true) {
            return Err(Failure::Refused(HAS_CLUSTER.into()));
        }
        if let EtcdData::Restored { .. } = self.etcd_data {
            let reason = "this node is restoring what etcdutl has written, once all members run";
            return Err(Failure::Refused(reason.into()));
        }
        if self.own.joining {
            return Err(Failure::Refused(
                "this node is not an initial member; ask one that is".into(),
            ));
        }
        Ok(())
    }

    /// Creates the cluster from a backup, or an empty one. Returns once all initial members have
    /// the data.
    pub(crate) async fn bootstrap(&self, backup: Option<TempPath>) -> Result<(), Failure> {
        if let (None, Some(advice)) = (&backup, self.etcd_advice()) {
            return Err(Failure::Refused(advice.into()));
        }
        let handle = self.replica.handle().ok_or(Failure::Stopped)?;
        let deadline = Instant::now() + PATIENCE;
        let call = spawn_blocking(move || {
            loop {
                let result = match &backup {
                    Some(backup) => handle.bootstrap_from(backup),
                    None => handle.bootstrap(),
                };
                // One call only waits for the request timeout, which may be much shorter.
                let lacks_answer =
                    matches!(result, Err(Error::NotMember(NotMemberReason::NoAnswer { .. })));
                if !lacks_answer || Instant::now() > deadline {
                    return result;
                }
            }
        });
        let obstacle = match call.await.map_err(|_| Failure::OutcomeUnknown)? {
            Ok(()) => return self.wait_for_initial_members().await,
            Err(Error::NotMember(reason)) => self.explain_obstacle(&reason),
            Err(Error::CannotBootstrap(BootstrapRefusal::AlreadyMember)) => HAS_CLUSTER.into(),
            Err(error) if error.is_definite() => error.to_string(),
            Err(_) => return Err(Failure::OutcomeUnknown),
        };
        Err(Failure::Refused(format!("nothing was done: {obstacle}")))
    }

    /// If the node started empty beside etcd's data, what the operator has to do.
    pub(super) fn etcd_advice(&self) -> Option<&str> {
        match &self.etcd_data {
            EtcdData::AwaitsSnapshot { advice } => Some(advice),
            _ => None,
        }
    }

    /// Loading a large backup may take long, so we only give up if a member seems to be gone.
    async fn wait_for_initial_members(&self) -> Result<(), Failure> {
        let (_, election) = self.config.election_timeout;
        let mut deadline = Instant::now() + PATIENCE + election;
        while let Some(status) = self.node_status()
            && Instant::now() < deadline
        {
            let phases = || status.replicas.iter().map(|member| member.phase);
            if self.store().is_ok() && phases().all(|phase| phase == Phase::Serving) {
                return Ok(());
            }
            let is_loading = phases().any(|phase| phase == Phase::Loading);
            if is_loading || !status.health.progress.is_empty() {
                deadline = Instant::now() + PATIENCE + election;
            }
            sleep(TICK).await;
        }
        Err(Failure::OutcomeUnknown)
    }
}
