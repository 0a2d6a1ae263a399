//! Builds a backup from data that comes from etcd.

use crate::config::MAX_TRANSACTION;
use crate::directory::parent_of;
use crate::proto::etcdserverpb::{KeyValue, LeaseGrantRequest};
use crate::proto::kv::command::Action;
use crate::proto::kv::{Import, outcome};
use crate::store::{DurableStore, Retention, own_command};
use little_raft_cluster::backup::is_of_a_group;
use little_raft_cluster::backup::scratch::ScratchDir;
use prost::Message;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};

/// [`BackupBuilder`] closes a batch of keys at this many bytes, which bounds its memory.
const IMPORT_BYTES: usize = 1 << 20;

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
/// Rather than write the format a second time, we feed the data to a store, and export that. It
/// lives in a temporary directory next to the backup. All methods block while they write.
pub struct BackupBuilder {
    store: DurableStore,
    file: PathBuf,
    revision: i64,
    /// The next batch of keys, and its size.
    keys: Vec<KeyValue>,
    bytes: usize,
    _dir: ScratchDir,
}

impl BackupBuilder {
    /// Starts a backup as of `revision`. The file is only created by [`finish`](Self::finish).
    ///
    /// # Errors
    /// Fails if `file` is the backup of a cluster, or if its directory is not writable.
    pub fn new(file: &Path, revision: i64) -> io::Result<BackupBuilder> {
        if is_of_a_group(file) {
            let file = file.display();
            let text =
                format!("{file} is the backup of a cluster: choose another name, or delete it");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
        }
        let dir = ScratchDir::new(parent_of(file), "kv-import-")?;
        let store = DurableStore::open(dir.path()).map_err(io::Error::other)?;
        let file = file.to_path_buf();
        Ok(BackupBuilder { store, file, revision, keys: Vec::new(), bytes: 0, _dir: dir })
    }

    /// Adds leases, with their TTLs in seconds. Each ID may only be added once.
    ///
    /// # Errors
    /// Fails if the temporary store cannot be written.
    pub fn add_leases(&mut self, leases: Vec<LeaseGrantRequest>) -> io::Result<()> {
        self.add(Import { leases, ..Import::default() })
    }

    /// Adds a key, keeping its revisions. Add its lease first.
    ///
    /// # Errors
    /// Fails if the temporary store cannot be written, or if the key is too large for kv.
    pub fn add_key(&mut self, kv: KeyValue) -> io::Result<()> {
        if kv.key.len() + kv.value.len() > MAX_TRANSACTION {
            return Err(too_large(&kv));
        }
        self.bytes += kv.encoded_len();
        self.keys.push(kv);
        if self.bytes >= IMPORT_BYTES { self.flush_keys() } else { Ok(()) }
    }

    fn flush_keys(&mut self) -> io::Result<()> {
        self.bytes = 0;
        let keys = take(&mut self.keys);
        self.add(Import { keys, ..Import::default() })
    }

    fn add(&mut self, part: Import) -> io::Result<()> {
        self.apply(vec![Action::Import(Import { revision: self.revision, ..part })])
    }

    /// Applies actions as root, and fails if the store refuses any of them.
    pub(crate) fn apply(&mut self, actions: Vec<Action>) -> io::Result<()> {
        let commands = actions.into_iter().map(|it| own_command(it).encode_to_vec().into());
        let no_history = Retention { milliseconds: 0, quota_bytes: 0 };
        let results = self.store.apply_batch(commands.collect(), no_history);
        for result in results.map_err(io::Error::other)? {
            if let outcome::Result::Refusal(refusal) = result {
                return Err(io::Error::other(refusal.message));
            }
        }
        Ok(())
    }

    /// Writes the backup file.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if it exists and is no backup.
    pub fn finish(mut self) -> io::Result<()> {
        // This records the revision even if there were no keys.
        self.flush_keys()?;
        little_raft_cluster::backup::write(&self.file, &self.store)
    }
}
