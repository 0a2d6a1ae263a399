//! Backups, and clusters that are restored from them.

use super::network::Packet;
use super::operator::Role;
use super::scenario::pick;
use super::traced::{CHECKPOINT, CURRENT, Execution, LOADED, take_executions};
use super::violation::{Violation, violation};
use super::{Client, Cluster, NAME, address};
use little_raft::Index;
use little_raft_node_logic::fsm::machine::Machine;
use little_raft_node_logic::fsm::recover::replay;
use little_raft_node_logic::fsm::snapshot::Description;
use little_raft_node_logic::simulation::{self, BackupDownload, Outcome, Routing, Session};
use std::io::Cursor;
use std::mem::replace;
use std::path::Path;
use std::time::Duration;

/// A backup that a client fetches.
#[derive(Debug, Default)]
pub(super) struct Backup {
    download: BackupDownload,
    bytes: Vec<u8>,
    /// Whether a new cluster will be restored from this backup.
    is_restored: bool,
}

/// The first snapshot of a cluster that is restored.
struct Snapshot {
    bytes: Vec<u8>,
    description: Description,
    position: u64,
}

impl Cluster<'_> {
    /// The client that fetches backups.
    pub(super) fn backup_client(&self) -> usize {
        self.scenario.clients + 1
    }

    /// Asks a node for a backup. Returns whether that is possible now.
    pub(super) fn begin_backup(&mut self, host: usize, is_restored: bool) -> bool {
        if self.backup.is_some()
            || self.founding.is_some()
            || self.operator.roles[host] != Role::Member
        {
            return false;
        }
        self.backup = Some(Backup { is_restored, ..Backup::default() });
        self.connect_directly(host);
        self.continue_backup()
    }

    /// Replaces the client for backups with one that talks to this machine only.
    pub(super) fn connect_directly(&mut self, host: usize) {
        let number = self.backup_client();
        let client =
            Client::new(Session::new(Routing::Direct, vec![address(host)], Some(NAME.into())));
        if let Some(socket) = replace(&mut self.clients[number], client).socket {
            self.send(socket, Packet::Close);
        }
    }

    /// Makes the next request. Returns false if the backup is complete.
    fn continue_backup(&mut self) -> bool {
        let request = self.backup.as_ref().and_then(|backup| backup.download.request());
        let Some(request) = request else { return false };
        self.begin(self.backup_client(), 0, request, Duration::MAX);
        true
    }

    pub(super) fn backup_request_ended(&mut self, outcome: Outcome) -> Result<(), Violation> {
        let Some(backup) = &mut self.backup else { return Ok(()) };
        let Ok(response) = outcome else {
            self.coverage.count("backups interrupted");
            self.backup = None;
            return Ok(());
        };
        let chunk = backup.download.advance(response.result);
        backup.bytes.extend(chunk.or_else(|error| violation("backups load", error))?);
        if self.continue_backup() {
            return Ok(());
        }
        self.coverage.count("backups fetched");
        let backup = self.backup.take().unwrap_or_default();
        let snapshot = self.first_snapshot(&backup.bytes)?;
        if backup.is_restored && self.operator.is_idle() && self.now < self.scenario.duration {
            self.restore(&snapshot, Vec::new());
        }
        Ok(())
    }

    /// Restores a new cluster from one data directory. Returns whether that is possible now.
    pub(super) fn recover(&mut self, source: usize) -> Result<bool, Violation> {
        if !self.operator.is_idle() || self.operator.roles[source] != Role::Member {
            return Ok(false);
        }
        let backup = self.backup_of_directory(source);
        let replayed = take_executions();
        CHECKPOINT.take();
        let Some(backup) = backup else { return Ok(false) };
        let snapshot = self.first_snapshot(&backup)?;
        let shown = self.hosts[source].disk.shown;
        if snapshot.position < shown {
            let detail = format!("{} of {shown} commands", snapshot.position);
            return violation("one directory is enough", detail);
        }
        self.restore(&snapshot, replayed);
        Ok(true)
    }

    /// A backup of what a machine has, for another cluster.
    pub(super) fn backup_from(&self, source: usize) -> Option<(simulation::Backup, Vec<u8>)> {
        let backup = self.backup_of_directory(source);
        take_executions();
        CHECKPOINT.take();
        let snapshot = self.first_snapshot(&backup?).ok()?;
        Some((snapshot.description.backup(), snapshot.bytes))
    }

    fn backup_of_directory(&self, source: usize) -> Option<Vec<u8>> {
        let disk = &self.hosts[source].disk;
        let mut snapshot = match disk.snapshot() {
            Some(file) => disk.read(file)?,
            None => &[],
        };
        let log = disk.stored.log.as_ref()?;
        CHECKPOINT.set(disk.checkpoint.clone());
        let program = &self.releases.newest().program;
        let (dir, new_dir) = (Path::new(CURRENT), Path::new("new"));
        let machine = replay(program, log, Index::MAX, dir, new_dir, &mut snapshot).ok()?;
        loop {
            let mut backup = Cursor::new(Vec::new());
            if machine.capture().write(&mut backup).ok()?.is_some() {
                return Some(backup.into_inner());
            }
        }
    }

    fn first_snapshot(&self, backup: &[u8]) -> Result<Snapshot, Violation> {
        let loaded =
            Machine::load(&self.releases.newest().program, Path::new("new"), &mut &*backup);
        let (_, description) =
            loaded.or_else(|error| violation("backups load", error.to_string()))?;
        Ok(Snapshot { bytes: backup.to_vec(), description, position: LOADED.get() })
    }

    /// Switches the cluster off, and restores a new one, mostly on other machines. The last commands
    /// in its snapshot were `replayed` for it.
    fn restore(&mut self, snapshot: &Snapshot, replayed: Vec<Execution>) {
        self.coverage.count("clusters restored");
        let reused = pick(&self.members(), &mut self.random);
        for host in 0..self.hosts.len() {
            self.kill(host, false);
            self.operator.roles[host] = Role::Retired;
        }
        self.history.restore(snapshot.position, replayed);
        self.backup = None;
        self.set_up(Some((snapshot.description.backup(), snapshot.bytes.clone())), Some(reused));
    }
}
