//! Backups as files: how they are sent, unpacked, and made from other data.

use crate::database::own_command;
use crate::proto::etcdserverpb::{KeyValue, LeaseGrantRequest};
use crate::proto::kv::Import;
use crate::proto::kv::command::Action;
use crate::store::{DurableStore, DurableStoreClient, Retention};
use aws_lc_rs::digest;
use little_raft_node::{Arrivals, Connect, ConnectionID, Inspection, Node, NodeID, Transport};
use prost::Message;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::{NamedTempFile, TempDir};

/// A call of [`BackupBuilder`] gets no further keys when it has this many bytes.
const IMPORT_BYTES: usize = 1 << 20;
/// The leases in one such call.
const IMPORT_LEASES: usize = 10_000;
/// How long such a call may take.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);
/// A database of etcd has this number after the header of its first page.
const BBOLT_MAGIC: u32 = 0xED0C_DAED;
const BBOLT_PAGE_HEADER: u64 = 16;

/// `etcdctl snapshot save` accepts only backups whose length is a multiple of this, before the
/// checksum.
const BACKUP_BLOCK: u64 = 512;
const CHECKSUM: usize = 32;

/// What follows a backup when it is sent: zeros, and its length. A checksum of everything comes
/// last.
pub(crate) fn backup_trailer(length: u64) -> Vec<u8> {
    let zeros = BACKUP_BLOCK - (length + 8) % BACKUP_BLOCK;
    let mut trailer = vec![0; zeros as usize];
    trailer.extend_from_slice(&length.to_le_bytes());
    trailer
}

/// The length of a backup without the trailer of one that was sent. Files that a node has written
/// itself have none.
fn length_without_trailer(mut file: &File) -> io::Result<u64> {
    let mut magic = [0; 4];
    let has_magic = file.read_exact_at(&mut magic, BBOLT_PAGE_HEADER).is_ok();
    if has_magic && magic == BBOLT_MAGIC.to_le_bytes() {
        return Err(io::Error::other(
            "it is a database of etcd; run etcd with it, and make a backup for kv with `kv import \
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

/// Cuts the trailer off a copy of a backup.
pub(crate) fn unpack(copy: NamedTempFile) -> io::Result<NamedTempFile> {
    let length = length_without_trailer(&copy.reopen()?)?;
    copy.as_file().set_len(length)?;
    Ok(copy)
}

/// Verifies a backup, or the data directory of a node that does not run, without changing it.
///
/// The only proof that data can be restored is to do it, so this loads all of it into a temporary
/// directory, which needs room for the store and a backup.
///
/// # Errors
/// If it is corrupt, is not a backup, or cannot be read.
pub fn inspect(path: &Path) -> io::Result<Inspection> {
    let scratch = TempDir::with_prefix("kv-inspect-")?;
    if path.is_dir() {
        let inspection = little_raft_node::inspect::<DurableStore>(path)?;
        if matches!(&inspection, Inspection::DataDir(summary) if summary.last_index > 0) {
            little_raft_node::recover::<DurableStore>(path, scratch.path().join("backup"), None)?;
        }
        return Ok(inspection);
    }
    let mut copy = NamedTempFile::new_in(&scratch)?;
    io::copy(&mut File::open(path)?, &mut copy)?;
    let plain = unpack(copy)?;
    let inspection = little_raft_node::inspect::<DurableStore>(plain.path())?;
    // This loads the backup, and brings it to the version of this release.
    little_raft_node::try_migration::<DurableStore>(plain.path())?;
    Ok(inspection)
}

/// Makes a backup of keys and leases that come from elsewhere. It runs a node of its own for that,
/// whose data lies beside the backup meanwhile.
pub struct BackupBuilder {
    node: Node<DurableStore>,
    client: DurableStoreClient,
    file: PathBuf,
    revision: i64,
    _dir: TempDir,
}

/// The transport of a node that is alone in its cluster, and so never dials anybody.
struct NoPeers;

impl Transport for NoPeers {
    fn start(&mut self, _: Arrivals) {}
    fn connect(&mut self, _: ConnectionID, _: NodeID, _: &str) {}
    fn send(&mut self, _: ConnectionID, _: Vec<u8>) {}
    fn close(&mut self, _: ConnectionID) {}
}

impl BackupBuilder {
    /// Begins a backup of this revision. The file appears in [`finish`](Self::finish).
    ///
    /// # Errors
    /// If the directory of the file cannot be written.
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

    /// Adds leases with new ids, and their times in seconds.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub async fn add_leases(&self, leases: Vec<LeaseGrantRequest>) -> io::Result<()> {
        for leases in leases.chunks(IMPORT_LEASES) {
            self.add(Import { leases: leases.to_vec(), ..Import::default() }).await?;
        }
        Ok(())
    }

    /// Adds new keys, with their revisions. Their leases must have been added.
    ///
    /// # Errors
    /// If the log cannot be written, or a key and its value have more than 3 MB.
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
        call.await.map(drop).map_err(io::Error::other)
    }

    /// Writes the file. This blocks.
    ///
    /// # Errors
    /// If it cannot be written.
    pub async fn finish(self) -> io::Result<()> {
        // Even a backup without keys has the revision.
        self.add(Import::default()).await?;
        self.node.backup(&self.file)?;
        Ok(self.node.shutdown().await?)
    }
}
