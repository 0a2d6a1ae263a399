//! Backup files: how we frame them for download, verify them, and build one from etcd's data.
//!
//! A backup is in the node's own format, but we want `etcdctl snapshot save` to download it, and
//! that tool checks the length of what it receives. So a downloaded backup has a trailer, which we
//! strip again before the node reads the file:
//!
//! ```text
//! backup │ zeros │ length of the backup (8 bytes) │ SHA-256 of everything before (32 bytes)
//! └──────────── a multiple of 512 bytes ──────────┘
//! ```

use crate::database::own_command;
use crate::proto::etcdserverpb::{KeyValue, LeaseGrantRequest};
use crate::proto::kv::Import;
use crate::proto::kv::command::Action;
use crate::store::{DurableStore, DurableStoreClient, Retention};
use aws_lc_rs::digest;
use little_raft_node::offline::Inspection;
use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
use little_raft_node::{Connect, Node, NodeID};
use prost::Message;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::{NamedTempFile, TempDir};

/// [`BackupBuilder`] closes a batch of keys at this many bytes. That leaves room for one more large
/// key within the 4 MB that a node accepts in a call.
const IMPORT_BYTES: usize = 1 << 20;
/// The number of leases in one batch. At about 20 bytes each, they stay well below that limit too.
const IMPORT_LEASES: usize = 10_000;
/// How long one batch may take. Nothing else is waiting for it, so we are generous.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);
/// etcd's database files (bbolt) have this number right after the first page header. We look for it
/// so that we can give a helpful error.
const BBOLT_MAGIC: u32 = 0xED0C_DAED;
const BBOLT_PAGE_HEADER: u64 = 16;

/// `etcdctl snapshot save` only accepts a download whose length, without the checksum, is a
/// multiple of this.
const BACKUP_BLOCK: u64 = 512;
const CHECKSUM: usize = 32;

/// The padding and the length field for a backup of `length` bytes. The sender appends the
/// checksum.
pub(crate) fn backup_trailer(length: u64) -> Vec<u8> {
    // The 8 bytes are for the length field.
    let zeros = BACKUP_BLOCK - (length + 8) % BACKUP_BLOCK;
    let mut trailer = vec![0; zeros as usize];
    trailer.extend_from_slice(&length.to_le_bytes());
    trailer
}

/// The length of a backup without its trailer. A file that does not end in a valid checksum is
/// taken to have none, like those that `kv recover` and `kv import` write.
fn length_without_trailer(mut file: &File) -> io::Result<u64> {
    let mut magic = [0; 4];
    let has_magic = file.read_exact_at(&mut magic, BBOLT_PAGE_HEADER).is_ok();
    if has_magic && magic == BBOLT_MAGIC.to_le_bytes() {
        return Err(io::Error::other(
            "it is an etcd database; start etcd on it, and convert the data with `kv import \
             FILE --from HOST:PORT`",
        ));
    }
    let size = file.metadata()?.len();
    let checked = size.saturating_sub(CHECKSUM as u64);
    let mut context = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; 1 << 16];
    let mut before_checksum = file.take(checked);
    while let length @ 1.. = before_checksum.read(&mut buffer)? {
        context.update(&buffer[..length]);
    }
    let mut checksum = Vec::new();
    file.read_to_end(&mut checksum)?;
    if context.finish().as_ref() != checksum || checked < 8 {
        return Ok(size);
    }
    let mut length = [0; 8];
    file.read_exact_at(&mut length, checked - 8)?;
    Ok(u64::from_le_bytes(length).min(checked))
}

/// Strips the trailer, if there is one, by truncating `copy`.
pub(crate) fn unpack(copy: NamedTempFile) -> io::Result<NamedTempFile> {
    let length = length_without_trailer(&copy.reopen()?)?;
    copy.as_file().set_len(length)?;
    Ok(copy)
}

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
    let mut copy = NamedTempFile::new_in(&scratch)?;
    io::copy(&mut File::open(path)?, &mut copy)?;
    let plain = unpack(copy)?;
    let inspection = little_raft_node::offline::inspect::<DurableStore>(plain.path())?;
    // This loads the backup and migrates it to this release's version.
    little_raft_node::offline::try_migration::<DurableStore>(plain.path())?;
    Ok(inspection)
}

/// Builds a backup from keys and leases that come from another system, for `kv import`.
///
/// Rather than write the format a second time, we run a private single-node cluster, feed it the
/// data, and ask it for a backup. Its data lives in a temporary directory next to the backup.
pub struct BackupBuilder {
    node: Node<DurableStore>,
    client: DurableStoreClient,
    file: PathBuf,
    revision: i64,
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
        Ok(BackupBuilder { node, client, file: file.to_path_buf(), revision, _dir: dir })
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

    /// Adds keys, keeping their revisions. Add their leases first.
    ///
    /// # Errors
    /// Fails if the temporary node cannot write its log, and may fail if a key and its value exceed
    /// 3 MB.
    pub async fn add_keys(&self, keys: Vec<KeyValue>) -> io::Result<()> {
        let mut part = Import::default();
        let mut bytes = 0;
        for key in keys {
            bytes += key.encoded_len();
            part.keys.push(key);
            if bytes >= IMPORT_BYTES {
                self.add(std::mem::take(&mut part)).await?;
                bytes = 0;
            }
        }
        self.add(part).await
    }

    async fn add(&self, part: Import) -> io::Result<()> {
        let command = own_command(Action::Import(Import { revision: self.revision, ..part }));
        let no_history = Retention { milliseconds: 0, quota_bytes: 0 };
        let call = self.client.apply(vec![command.encode_to_vec().into()], no_history);
        tokio::select! {
            result = call => result.map(drop).map_err(io::Error::other),
            // If the disk is full, the node stops, and the call would only time out.
            Err(error) = self.node.stopped() => Err(error.into()),
        }
    }

    /// Writes the backup file. This blocks the thread while it writes.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn finish(self) -> io::Result<()> {
        // Record the revision even if there were no keys.
        self.add(Import::default()).await?;
        self.node.backup(&self.file)?;
        Ok(self.node.shutdown().await?)
    }
}
