//! Backup files, which are in the node's own format: how we verify one, and how we build one from
//! etcd's data.

use crate::config::MAX_TRANSACTION;
use crate::database::own_command;
use crate::proto::etcdserverpb::{KeyValue, LeaseGrantRequest};
use crate::proto::kv::command::Action;
use crate::proto::kv::{Import, Outcome, outcome};
use crate::store::{DurableStore, DurableStoreClient, Retention};
use little_raft_node::offline::Inspection;
use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
use little_raft_node::{Connect, Node, NodeID};
use prost::Message;
use std::fs::File;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// [`BackupBuilder`] closes a batch of keys at this many bytes. That leaves room for one more large
/// key within the 4 MB that a node accepts in a call.
const IMPORT_BYTES: usize = 1 << 20;
/// The number of leases in one batch. At about 20 bytes each, they stay well below that limit too.
const IMPORT_LEASES: usize = 10_000;
/// How long one batch may take. Nothing else is waiting for it, so we are generous.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of actions in one batch. Each change to a role takes time in proportion to all roles,
/// so a batch of very many could time out.
const IMPORT_ACTIONS: usize = 1000;

/// Verifies a backup, or the data directory of a stopped node, without changing it.
///
/// The only proof that data can be restored is to restore it, so this loads everything into a
/// temporary directory, which needs room for the store and a backup.
///
/// # Errors
/// Fails if `path` is corrupt, is not a backup or a data directory, or cannot be read.
pub fn inspect(path: &Path) -> io::Result<Inspection> {
    let scratch = TempDir::with_prefix("kv-inspect-")?;
    if path.is_dir() {
        let inspection = little_raft_node::offline::inspect::<DurableStore>(path)?;
        if matches!(&inspection, Inspection::DataDir(summary) if summary.last_index > 0) {
            little_raft_node::offline::recover::<DurableStore>(
                path,
                scratch.path().join("backup"),
                None,
            )?;
        }
        return Ok(inspection);
    }
    // We read the backup twice, and `path` may be a pipe.
    let copy = scratch.path().join("backup");
    io::copy(&mut File::open(path)?, &mut File::create(&copy)?)?;
    let inspection = little_raft_node::offline::inspect::<DurableStore>(&copy)?;
    // This loads the backup and migrates it to this release's version.
    little_raft_node::offline::try_migration::<DurableStore>(&copy)?;
    Ok(inspection)
}

/// The error for a key that no configuration would let a client write.
pub fn too_large(kv: &KeyValue) -> io::Error {
    io::Error::other(format!(
        "writing the key {} takes more than the {MAX_TRANSACTION} bytes that kv accepts, so it \
         could never be updated. Shrink or delete it in etcd, and try again",
        String::from_utf8_lossy(&kv.key).escape_debug().take(100).collect::<String>()
    ))
}

/// Builds a backup from data that comes from another system.
///
/// Rather than write the format a second time, we run a private single-node cluster, feed it the
/// data, and ask it for a backup. Its data lives in a temporary directory next to the backup.
pub struct BackupBuilder {
    node: Node<DurableStore>,
    client: DurableStoreClient,
    file: PathBuf,
    revision: i64,
    /// The next batch of keys, and its size.
    keys: Vec<KeyValue>,
    bytes: usize,
    _dir: TempDir,
}

/// The transport for a node that is alone in its cluster, and so never connects to anyone.
struct NoPeers;

impl Transport for NoPeers {
    fn start(&mut self, _: Arrivals) {}
    fn connect(&mut self, _: ConnectionID, _: NodeID, _: &str) {}
    fn send(&mut self, _: ConnectionID, _: Vec<u8>) {}
    fn close(&mut self, _: ConnectionID) {}
}

impl BackupBuilder {
    /// Starts a backup as of `revision`. The file is only created by [`finish`](Self::finish).
    ///
    /// # Errors
    /// Fails if the directory that will contain `file` is not writable.
    pub fn new(file: &Path, revision: i64) -> io::Result<BackupBuilder> {
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        let dir = TempDir::with_prefix_in("kv-import-", parent.unwrap_or(Path::new(".")))?;
        let node = Node::<DurableStore>::open(dir.path())
            .member(1, [(1, "import:1")])
            .bootstrap()
            .transport(NoPeers)
            .start()?;
        let client = node.client().with_timeout(IMPORT_TIMEOUT);
        let file = file.to_path_buf();
        Ok(BackupBuilder { node, client, file, revision, keys: Vec::new(), bytes: 0, _dir: dir })
    }

    /// Adds leases, with their TTLs in seconds. Each ID may only be added once.
    ///
    /// # Errors
    /// Fails if the temporary node cannot write its log.
    pub async fn add_leases(&self, leases: Vec<LeaseGrantRequest>) -> io::Result<()> {
        for leases in leases.chunks(IMPORT_LEASES) {
            self.add(Import { leases: leases.to_vec(), ..Import::default() }).await?;
        }
        Ok(())
    }

    /// Adds a key, keeping its revisions. Add its lease first.
    ///
    /// # Errors
    /// Fails if the temporary node cannot write its log, or if the key is too large for kv.
    pub async fn add_key(&mut self, kv: KeyValue) -> io::Result<()> {
        if kv.key.len() + kv.value.len() > MAX_TRANSACTION {
            return Err(too_large(&kv));
        }
        self.bytes += kv.encoded_len();
        self.keys.push(kv);
        if self.bytes >= IMPORT_BYTES { self.flush_keys().await } else { Ok(()) }
    }

    async fn flush_keys(&mut self) -> io::Result<()> {
        self.bytes = 0;
        let keys = take(&mut self.keys);
        self.add(Import { keys, ..Import::default() }).await
    }

    async fn add(&self, part: Import) -> io::Result<()> {
        self.apply(vec![Action::Import(Import { revision: self.revision, ..part })]).await
    }

    /// Applies actions as root, and fails if the store refuses any of them.
    pub(crate) async fn apply(&self, actions: Vec<Action>) -> io::Result<()> {
        let largest = actions.iter().map(Action::encoded_len).max().unwrap_or(1);
        for batch in actions.chunks((IMPORT_BYTES / largest).clamp(1, IMPORT_ACTIONS)) {
            let commands = batch.iter().map(|it| own_command(it.clone()).encode_to_vec().into());
            let no_history = Retention { milliseconds: 0, quota_bytes: 0 };
            let call = self.client.apply(commands.collect(), no_history);
            let outcomes = tokio::select! {
                result = call => result.map_err(io::Error::other)?,
                // If the disk is full, the node stops, and the call would only time out.
                Err(error) = self.node.stopped() => return Err(error.into()),
            };
            for outcome in outcomes {
                if let Some(outcome::Result::Refusal(refusal)) = Outcome::decode(outcome)?.result {
                    return Err(io::Error::other(refusal.message));
                }
            }
        }
        Ok(())
    }

    /// Writes the backup file. This blocks the thread while it writes.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn finish(mut self) -> io::Result<()> {
        // This records the revision even if there were no keys.
        self.flush_keys().await?;
        self.node.backup(&self.file)?;
        Ok(self.node.shutdown().await?)
    }
}
