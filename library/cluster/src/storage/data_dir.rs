//! The top of a data directory. Its *manifest* has what must outlive a group's own directory.

use super::files::{Lock, create_dir, lock_dir, lock_file_in, sync_dir, sync_file};
use super::format::{is_damaged, read_value, write_value};
use super::wal::identity::create_empty;
use crate::protocol::meta::GroupID;
use little_raft_system::sync::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

const MANIFEST: &str = "manifest";
const MAGIC: &str = "little_raft_cluster manifest";

/// An open data directory. It stays locked for as long as this value exists.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    manifest: Mutex<Arc<Manifest>>,
    /// The manifest as it is on disk. This mutex stays locked during a write.
    written: Mutex<Arc<Manifest>>,
    /// The names of the groups that are running or being erased.
    reserved: Mutex<BTreeSet<String>>,
    _file_lock: Option<Lock>,
    lock: Lock,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) cluster: String,
    /// The groups that have data here, so that we can tell a lost directory from a new one.
    pub(crate) groups: BTreeSet<String>,
    /// The groups that this host has left on purpose, because its replica was removed or erased.
    /// We presume that such a group was deleted, unless it shows that it has a leader. A member
    /// that was off may come back at any time, so an ID stays here until we join that group again.
    pub(crate) left: BTreeSet<GroupID>,
}

/// The exclusive right to one group's directory.
pub(crate) struct Reservation {
    pub(crate) data_dir: Arc<DataDir>,
    pub(crate) name: String,
}

impl DataDir {
    /// Creates the directory if there is none yet.
    pub(crate) fn open(path: &Path, cluster: &str) -> io::Result<DataDir> {
        let path = absolute(path)?;
        let file = path.join(MANIFEST);
        // The first read keeps us from locking other people's directories.
        let is_new = read_value::<Manifest>(&file, MAGIC)?.is_none();
        let lock = if is_new { create(&path)? } else { lock_dir(&path)? };
        let _file_lock = cfg!(unix).then(|| lock_file_in(&path)).transpose()?;
        settle(&path)?;
        sync_file(&file)?;
        let manifest: Arc<Manifest> = Arc::new(read_value(&file, MAGIC)?.unwrap_or_default());
        // Until a group has data here, a mistyped name can still be corrected.
        if manifest.cluster != cluster && !manifest.groups.is_empty() {
            let text = format!(
                "{} belongs to the cluster {:?}, not to {cluster:?}: check the path and the name",
                path.display(),
                manifest.cluster
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        let data_dir = DataDir {
            path,
            manifest: Mutex::new(manifest.clone()),
            written: Mutex::new(manifest),
            reserved: Mutex::default(),
            _file_lock,
            lock,
        };
        data_dir.edit(|manifest| manifest.cluster = cluster.into())?;
        Ok(data_dir)
    }

    pub(crate) fn manifest(&self) -> Arc<Manifest> {
        self.manifest.lock().clone()
    }

    /// Changes the manifest, and makes that durable. Groups that do this at the same time share a
    /// write. After an error, the change may still become durable with a later write.
    pub(crate) fn edit(&self, edit: impl FnOnce(&mut Manifest)) -> io::Result<()> {
        edit(Arc::make_mut(&mut self.manifest.lock()));
        let mut written = self.written.lock();
        let latest = self.manifest();
        if latest != *written {
            self.write(|| write_value(&self.path.join(MANIFEST), MAGIC, &*latest))?;
            *written = latest;
        }
        Ok(())
    }

    /// Writes the manifest again if it is missing or corrupt.
    pub(crate) fn repair_manifest(&self) -> io::Result<()> {
        let path = self.path.join(MANIFEST);
        // Every group calls this, so we only verify the checksum, and don't decode the groups'
        // names.
        if !is_damaged(read_value::<()>(&path, MAGIC)) {
            return Ok(());
        }
        self.write(|| write_value(&path, MAGIC, &**self.written.lock()))
    }

    /// Runs `write`, unless somebody has replaced the directory since we opened it. We would then
    /// overwrite another replica's files or, if the directory is replaced during `write`, lose what
    /// we wrote.
    pub(crate) fn write(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.lock.check_not_replaced(&self.path)?;
        write()?;
        self.lock.check_not_replaced(&self.path)
    }

    pub(crate) fn groups_in_use(&self) -> usize {
        self.reserved.lock().len()
    }

    pub(crate) fn reserve(self: &Arc<Self>, name: &str) -> io::Result<Reservation> {
        if !self.reserved.lock().insert(name.into()) {
            let text = format!("the group {name} is running: stop it first");
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        Ok(Reservation { data_dir: self.clone(), name: name.into() })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.data_dir.reserved.lock().remove(&self.name);
    }
}

fn create(path: &Path) -> io::Result<Lock> {
    create_empty(path, MANIFEST).map_err(|error| {
        if error.kind() != ErrorKind::AlreadyExists {
            return error;
        }
        let path = path.display();
        let text = format!("{path} has no manifest, but is not empty either: check the path");
        io::Error::new(error.kind(), text)
    })
}

/// Creates a directory if necessary, and makes its name and all names in it durable.
///
/// Until then, we cannot rely on what we find there. An earlier process may have been killed just
/// before an fsync, and a power cut could then still take away a file that we have read.
pub(crate) fn settle(dir: &Path) -> io::Result<()> {
    create_dir(dir)?;
    sync_dir(dir)
}
