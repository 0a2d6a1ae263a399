//! What each node answers for itself: its status, and backups. All of it blocks.

use super::driver::{Cluster, Driver, Handle};
use super::slot::Slot;
use super::thread::shared_thread;
use crate::storage::files::write_file;
use little_raft_logic::config::{NodeID, Timeouts};
use little_raft_logic::error::CallError;
use little_raft_logic::fsm::snapshot::describe;
use little_raft_logic::proto::status::{ClusterStatus, NodeStatus};
use little_raft_logic::session::{BackupDownload, Outcome, Request, Session};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

/// Makes a request of one node, and waits for its result.
pub(super) fn ask(node: &Handle, request: Request, timeout: Duration) -> Outcome {
    let slot = Arc::new(Slot::default());
    node.driver.begin(slot.clone(), request, timeout);
    node.driver.flush();
    slot.wait(|progress| progress.result.take())
}

pub(super) fn into_io(error: CallError) -> io::Error {
    match error {
        CallError::NotDone(reason) => io::Error::other(reason),
        error => io::Error::other(error),
    }
}

/// Makes a request, and waits for its result as long as the node is there.
fn fetch(node: &Handle, request: Request) -> io::Result<Vec<u8>> {
    ask(node, request, Duration::MAX).map(|response| response.result).map_err(into_io)
}

impl Cluster {
    pub(super) fn connect(&self, address: &str) -> Handle {
        let session = Session::direct(address.into(), self.name.clone(), self.secret.clone());
        let driver = Driver::new(self.clone(), session, shared_thread());
        Handle { driver: Arc::new(driver) }
    }

    /// Asks all nodes how they are. Also returns where each has answered, which need not be where
    /// the others reach it.
    pub(super) fn status(&self) -> (ClusterStatus, BTreeMap<NodeID, String>) {
        let mut reached_at = BTreeMap::new();
        let mut result = ClusterStatus::default();
        let mut asked = BTreeSet::new();
        let mut in_flight = 0;
        let (sender, answers) = crossbeam_channel::unbounded();
        let mut next = self.addresses.clone();
        loop {
            for address in next.drain(..) {
                if asked.insert(address.clone()) {
                    in_flight += 1;
                    let sender = sender.clone();
                    let cluster = self.clone();
                    thread::spawn(move || {
                        let status = cluster.node_status(&address);
                        let _ = sender.send((address, status));
                    });
                }
            }
            if in_flight == 0 {
                break;
            }
            let Ok((address, status)) = answers.recv() else { break };
            in_flight -= 1;
            match status {
                Ok(status) => {
                    // Other nodes do not accept the secret, and must not get it.
                    if self.secret.is_empty() {
                        next.extend(status.members.values().map(|member| member.address.clone()));
                    }
                    reached_at.insert(status.id, address);
                    result.nodes.insert(status.id, status);
                }
                Err(error) => {
                    result.failed.insert(address, error.to_string());
                }
            }
        }
        (result, reached_at)
    }

    pub(super) fn node_status(&self, address: &str) -> io::Result<NodeStatus> {
        let status = fetch(&self.connect(address), Request::Status)?;
        postcard::from_bytes(&status).map_err(|_| io::Error::other("its status cannot be read"))
    }

    /// Gives a node that has just been started a few seconds to answer.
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

    /// Fetches a backup of the node at an address, and writes it to a file.
    pub(super) fn fetch_backup(&self, address: &str, path: &Path) -> io::Result<()> {
        let node = self.connect(address);
        write_file(path, |to| {
            let mut download = BackupDownload::default();
            while let Some(request) = download.request() {
                to.write_all(&download.advance(fetch(&node, request)?).map_err(io::Error::other)?)?;
            }
            to.rewind()?;
            describe(to).map(drop)
        })
    }
}
