//! Loads a backup or etcd's data into a new store, and checks that it can become this cluster's.
//! Everything here blocks, and nothing changes the node's own store.

use crate::config::Config;
use crate::directory::Directory;
use crate::snapshot;
use crate::store::DurableStore;
use little_raft_cluster::backup;
use little_raft_cluster::store::create_dir;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use tempfile::{NamedTempFile, TempDir, TempPath};

/// Tries out an uploaded backup or snapshot, and returns it as a backup.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if we refuse a backup, and any other kind if we cannot convert a
/// snapshot, or if the disk fails.
pub(crate) fn check_upload(
    upload: NamedTempFile, config: &Config, directory: &Directory,
) -> io::Result<TempPath> {
    let (file, backup) = upload.into_parts();
    if snapshot::is_snapshot(&file) {
        let converted = new_dir(directory)?;
        let path = converted.path().join("backup");
        snapshot::convert(file, &path).map_err(io::Error::other)?;
        // This frees the space of the snapshot.
        std::fs::rename(path, &backup)?;
    }
    let staged = new_dir(directory)?;
    let store = load(&backup, staged.path())?;
    check_quota(&store, config)?;
    check_against_etcd(&store, config)?;
    Ok(backup)
}

/// Loads the `db` that `etcdutl snapshot restore` has written, and returns the directory of the new
/// store.
pub(crate) fn stage_etcd_db(
    db: &Path, config: &Config, directory: &Directory,
) -> io::Result<TempDir> {
    log::info!("loading the data that etcdutl has restored into {}", db.display());
    let converted = new_dir(directory)?;
    let backup = converted.path().join("backup");
    snapshot::convert_db(&File::open(db)?, &backup)?;
    let staged = new_dir(directory)?;
    check_quota(&load(&backup, staged.path())?, config)?;
    Ok(staged)
}

/// Restores a backup into a new store in `dir`.
pub(crate) fn load(backup: &Path, dir: &Path) -> io::Result<DurableStore> {
    let mut store = DurableStore::open(dir).map_err(io::Error::other)?;
    backup::restore(backup, &mut store).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => refusal(
            "it is corrupt, or is not a backup of this release or a snapshot in etcd's format"
                .into(),
        ),
        _ => error,
    })?;
    Ok(store)
}

fn new_dir(directory: &Directory) -> io::Result<TempDir> {
    create_dir(&directory.scratch())?;
    TempDir::new_in(directory.scratch())
}

fn refusal(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// kv counts small keys as several times the bytes that etcd does.
fn check_quota(store: &DurableStore, config: &Config) -> io::Result<()> {
    let size = store.store().size();
    let quota = config.limits.quota_bytes;
    if size < quota {
        return Ok(());
    }
    let setting = if config.replaces_etcd { "--quota-backend-bytes" } else { "`quota_bytes`" };
    Err(refusal(format!(
        "its data counts as {size} bytes in kv, but the quota is {quota}, so every put would fail. \
         Set {setting} to more than that on all nodes, for example to {}",
        2 * size
    )))
}

/// A backup that replaces etcd's data must have all of its writes, and the cluster all of its
/// members. Data that we cannot read is no obstacle, because it may be the very reason for the
/// restore.
fn check_against_etcd(store: &DurableStore, config: &Config) -> io::Result<()> {
    let Ok(db) = File::open(config.data_directory.join("member/snap/db")) else { return Ok(()) };
    let revision = store.store().revision();
    if let Ok(latest) = snapshot::latest_revision(&db)
        && latest > revision
    {
        return Err(refusal(format!(
            "it ends at revision {revision}, but etcd's data goes on to {latest}. Take a new \
             snapshot. To give up those writes instead, move `member` out of the data directories, \
             and run this command again before you restart any node"
        )));
    }
    let planned = config.initial_members().count();
    if let Ok(members) = snapshot::count_members(&db)
        && members > planned
    {
        return Err(refusal(format!(
            "etcd has {members} members, but the new cluster would only have {planned}. List them \
             all in this node's --initial-cluster. To go on with fewer, move `member` out of the \
             data directories, and run this command again before you restart any node"
        )));
    }
    Ok(())
}
