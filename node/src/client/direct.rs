//! Requests that one particular node answers for itself, namely its status and backups. Everything
//! here blocks.

use super::call::Call;
use super::driver::{Cluster, Driver, Handle};
use crate::storage::files::write_file;
use little_raft_node_logic::codec::encoding::decode_with_names;
use little_raft_node_logic::config::{NodeID, Timeouts};
use little_raft_node_logic::error::CallError;
use little_raft_node_logic::fsm::snapshot::describe;
use little_raft_node_logic::known_cluster::KnownCluster;
use little_raft_node_logic::meter::Meter;
use little_raft_node_logic::proto::status::{ClusterStatus, Lineage, MemberState, NodeStatus};
use little_raft_node_logic::session::{BackupDownload, Outcome, Request, Routing};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::mem::take;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

/// How often a backup logs its progress. A backup that finishes sooner logs nothing. The value is
/// arbitrary.
const REPORT_PERIOD: Duration = Duration::from_secs(2);

/// Sends a request to one node, and waits for the result.
pub(super) fn ask(node: &Arc<Handle>, request: Request, timeout: Duration) -> Outcome {
    Call::<()>::begin(node, request, timeout).wait_with(|response| Ok(response.clone()))
}

fn read_status(bytes: &[u8]) -> io::Result<NodeStatus> {
    decode_with_names(bytes)
        .map_err(|error| io::Error::other(format!("its status cannot be read: {error}")))
}

pub(super) fn into_io(error: CallError) -> io::Error {
    match error {
        CallError::NotDone(reason) => io::Error::other(reason),
        error => io::Error::other(error),
    }
}

/// Sends a request, and waits for the result for as long as the node keeps responding.
fn fetch(node: &Arc<Handle>, request: Request) -> io::Result<Vec<u8>> {
    ask(node, request, Duration::MAX).map(|response| response.result).map_err(into_io)
}

fn fetch_status(node: &Arc<Handle>) -> io::Result<NodeStatus> {
    read_status(&fetch(node, Request::Status)?)
}

fn addresses_in(status: &NodeStatus) -> BTreeMap<NodeID, String> {
    status.members.iter().map(|(id, member)| (*id, member.address.clone())).collect()
}

/// What we learn by asking all nodes for their status.
pub(super) struct Survey {
    pub(super) status: ClusterStatus,
    /// The cluster name and the lineage of the best node that we reached directly, if any. The
    /// other nodes may know of a later move, but that must not make us refuse the only ones we can
    /// talk to.
    identity: Option<(String, Lineage)>,
    /// The address at which we reached each node directly, which may differ from the address that
    /// its peers use.
    pub(super) reached_at: BTreeMap<NodeID, String>,
    /// One for each cluster that has answered. There are several if the client was given a former
    /// member on which somebody is now testing a backup, for example.
    clusters: Vec<FoundCluster>,
}

pub(super) struct FoundCluster {
    /// The address of one of its nodes.
    address: String,
    name: Option<String>,
    lineage: Lineage,
    /// False if all its nodes have a notice, for example because they were removed or superseded.
    pub(super) is_serving: bool,
}

impl FoundCluster {
    /// Whether `other` has a different name, or shares no history with this cluster.
    pub(super) fn is_foreign_to(&self, other: &FoundCluster) -> bool {
        self.name != other.name || self.lineage.is_unrelated_to(&other.lineage)
    }
}

impl Survey {
    /// Fails if we have found two clusters that `conflict`, because the user could mean either.
    fn check_unambiguous(
        &self, conflict: impl Fn(&FoundCluster, &FoundCluster) -> bool,
    ) -> Result<(), CallError> {
        for (index, one) in self.clusters.iter().enumerate() {
            if let Some(other) = self.clusters[..index].iter().find(|other| conflict(one, other)) {
                return Err(CallError::NotDone(format!(
                    "the nodes at {} and {} belong to different clusters, which are both running: \
                     only list nodes of the one that you mean, and remove any member whose address \
                     the other has taken",
                    one.address, other.address
                )));
            }
        }
        Ok(())
    }
}

impl Driver {
    /// Asks all nodes for their status, and remembers the cluster and its members as a handshake
    /// would. Fails if two clusters answer that `conflict`.
    pub(super) fn survey(
        &self, conflict: impl Fn(&FoundCluster, &FoundCluster) -> bool,
    ) -> Result<Survey, CallError> {
        let known = self.lock().session.known().clone();
        let survey = self.cluster().survey(&known);
        survey.check_unambiguous(conflict)?;
        if let Some((best, (name, lineage))) = survey.status.best().zip(survey.identity.as_ref()) {
            // This only fails if another connection has learned something in the meantime.
            let unusable = |reason: &str| {
                CallError::NotDone(format!("cannot use the answer of node {}: {reason}", best.id))
            };
            let members = addresses_in(best);
            let at = survey.reached_at.get(&best.id).map_or("", String::as_str);
            let has_rival = survey.clusters.iter().filter(|found| found.is_serving).count() > 1;
            if has_rival && known.is_successor(lineage, at, &members).map_err(unusable)? {
                return Ok(survey);
            }
            known.accept(name, lineage).map_err(|reason| unusable(&reason))?;
            known.learn_place(at, best.id, &members);
            self.lock().session.learn(members, best.leader == Some(best.id));
        }
        Ok(survey)
    }

    /// Has the node at `address` write a backup, downloads it to `path`, and verifies it.
    pub(super) fn fetch_backup(
        &self, address: &str, needs_leader: bool, path: &Path,
    ) -> io::Result<()> {
        let node = self.connect(address);
        let began = Instant::now();
        let mut meter = Meter::default();
        let mut reported_at = began;
        write_file(path, |to| {
            let mut download = BackupDownload::new(needs_leader);
            while let Some(request) = download.request() {
                let result = match download.position() {
                    None => {
                        self.cluster().while_reporting_writes(address, || fetch(&node, request))?
                    }
                    Some((done, left)) => {
                        meter.record(began.elapsed(), done, Some(left));
                        if reported_at.elapsed() >= REPORT_PERIOD {
                            reported_at = Instant::now();
                            info!("fetching the backup: {}", meter.progress());
                        }
                        fetch(&node, request)?
                    }
                };
                to.write_all(&download.advance(result).map_err(io::Error::other)?)?;
            }
            to.rewind()?;
            describe(to).map(drop)
        })
    }
}

impl Cluster {
    pub(super) fn connect(&self, address: &str) -> Arc<Handle> {
        Handle::new(Cluster { addresses: vec![address.into()], ..self.clone() }, Routing::Direct)
    }

    /// Asks all nodes for their status, in parallel, including any that we only learn about from
    /// the answers. A node that does not belong to the `known` cluster counts as failed.
    fn survey(&self, known: &KnownCluster) -> Survey {
        let mut clusters = BTreeMap::new();
        let mut reached_at = BTreeMap::new();
        let mut names = BTreeMap::new();
        let mut result = ClusterStatus::default();
        let mut asked = BTreeSet::new();
        let mut in_flight = 0;
        let (sender, answers) = crossbeam_channel::unbounded();
        let mut next = self.clone();
        loop {
            for address in take(&mut next.addresses) {
                if asked.insert(address.clone()) {
                    in_flight += 1;
                    let sender = sender.clone();
                    let node = next.connect(&address);
                    thread::spawn(move || {
                        let status = fetch_status(&node);
                        let _ = sender.send((address, node.driver.cluster().name, status));
                    });
                }
            }
            if in_flight == 0 {
                break;
            }
            let Ok((address, name, status)) = answers.recv() else { break };
            in_flight -= 1;
            let status = status.and_then(|status| {
                let members = addresses_in(&status);
                known
                    .is_successor(&status.lineage, &address, &members)
                    .map_err(io::Error::other)?;
                Ok(status)
            });
            match status {
                Ok(status) => {
                    // An in-process client reaches its own node whichever address it dials, so it
                    // has to leave the other members to `ask_through`.
                    if self.own_node.is_none() {
                        // A member's address may lead to some other cluster by now, so we insist
                        // on the name of the one that lists it.
                        next.name.clone_from(&name);
                        next.addresses.extend(status.members.values().map(|it| it.address.clone()));
                    }
                    // A node without a roster does not know its cluster's lineage yet.
                    if !status.members.is_empty() {
                        let cluster =
                            clusters.entry(status.lineage.cluster).or_insert(FoundCluster {
                                address: address.clone(),
                                name: name.clone(),
                                lineage: status.lineage.clone(),
                                is_serving: false,
                            });
                        cluster.is_serving |= status.notice.is_none();
                    }
                    let id = status.id;
                    if result.insert(status) {
                        reached_at.insert(id, address);
                        names.extend(name.map(|name| (id, name)));
                    }
                }
                Err(error) => {
                    result.failed.insert(address, error.to_string());
                }
            }
        }
        let identity =
            result.best().and_then(|best| Some((names.remove(&best.id)?, best.lineage.clone())));
        if let Some(relay) = result.best().map(|status| status.id) {
            self.ask_through(relay, &reached_at[&relay], known, &mut result);
        }
        Survey { status: result, identity, reached_at, clusters: clusters.into_values().collect() }
    }

    /// Asks the node `relay` at `address` for the status of the members that it can reach but we
    /// cannot. Behind NAT, or for an in-process client, that is all the others.
    fn ask_through(
        &self, relay: NodeID, address: &str, known: &KnownCluster, result: &mut ClusterStatus,
    ) {
        let node = self.connect(address);
        let mut calls = Vec::new();
        for (id, member) in &result.nodes[&relay].members {
            let is_down = matches!(member.state, MemberState::Unreachable { .. });
            if !is_down && !result.nodes.contains_key(id) {
                // The timeout is meant for the member, so it must not start before we have
                // connected.
                if calls.is_empty() && fetch_status(&node).is_err() {
                    return;
                }
                let call =
                    Call::<()>::begin(&node, Request::StatusOf(*id), Timeouts::DEFAULT.keepalive);
                calls.push(call);
            }
        }
        for call in calls {
            if let Ok(Ok(status)) = call.wait_with(|response| Ok(read_status(&response.result)))
                && known.check_lineage(&status.lineage).is_ok()
            {
                result.insert(status);
            }
        }
        for (id, member) in &result.nodes[&relay].members {
            if result.nodes.contains_key(id) {
                result.failed.remove(&member.address);
            }
        }
    }

    pub(super) fn status_of(&self, id: NodeID, timeout: Duration) -> Result<NodeStatus, CallError> {
        let relay = self.connect(self.addresses.first().map_or("", String::as_str));
        let response = ask(&relay, Request::StatusOf(id), timeout)?;
        read_status(&response.result).map_err(|error| CallError::Unreadable(error.to_string()))
    }

    pub(super) fn node_status(&self, address: &str) -> io::Result<NodeStatus> {
        fetch_status(&self.connect(address))
    }

    /// Waits a few seconds for a node to respond, in case it has only just been started.
    pub(super) fn wait_until_up(&self, address: &str) -> Result<(), CallError> {
        let Timeouts { peer_silence, client_tick, .. } = Timeouts::DEFAULT;
        let began = Instant::now();
        while let Err(error) = self.node_status(address) {
            if began.elapsed() > peer_silence {
                return Err(CallError::NotDone(format!("no node answers at {address}: {error}")));
            }
            thread::sleep(client_tick);
        }
        Ok(())
    }

    /// Runs `wait`, and in the meantime logs the progress of the backup that the node is writing.
    fn while_reporting_writes<R>(&self, address: &str, wait: impl FnOnce() -> R) -> R {
        // Nothing is ever sent. Returning drops the sender, which tells the thread to stop.
        let (_is_waiting, has_finished) = crossbeam_channel::bounded::<()>(0);
        let cluster = self.clone();
        let address = address.to_string();
        thread::spawn(move || {
            while has_finished.recv_timeout(REPORT_PERIOD).is_err_and(|error| error.is_timeout()) {
                if let Ok(NodeStatus { writing: Some(progress), .. }) =
                    cluster.node_status(&address)
                {
                    info!("the node is writing the backup: {progress}");
                }
            }
        });
        wait()
    }
}
