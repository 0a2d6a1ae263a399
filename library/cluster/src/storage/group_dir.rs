//! The directory of one group.
//!
//! Its file `meta` decides what the other files mean. While `meta` says `Uninitialized`, the other
//! files are ignored. So writing the metadata is the one atomic step with which a log comes into
//! use or goes out of it: to join, we create the log first, and to erase, we delete the log
//! afterwards.

use super::data_dir::{DataDir, Reservation, settle};
use super::files::{list_dir, remove, sync_dir};
use super::format::{is_damaged, read_value, write_value};
use super::wal::create_beside;
use super::wal::identity::{read_identity, write_identity};
use crate::api::error::FenceReason;
use crate::protocol::identity::Identity;
use crate::protocol::meta::{GroupID, MemberMeta, ReplicaMeta};
use little_raft_system::files;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const META: &str = "meta";
const MAGIC: &str = "little_raft_cluster meta";

pub(crate) struct GroupDir {
    pub(crate) path: PathBuf,
    reservation: Reservation,
}

/// A directory with a log, and the identity that its files must have.
#[derive(Clone)]
pub(crate) struct LogDir {
    pub(crate) path: PathBuf,
    pub(crate) identity: Identity,
}

/// The content of the file `meta`. The names of the cluster and the group let us notice a directory
/// in the wrong place.
#[derive(Serialize, Deserialize)]
struct MetaFile {
    cluster: String,
    group: String,
    meta: ReplicaMeta,
}

pub(crate) fn group_path(dir: &Path, group: &str) -> PathBuf {
    dir.join("groups").join(group)
}

impl GroupDir {
    /// `name` must be a valid name for a group.
    pub(crate) fn reserve(data_dir: &Arc<DataDir>, name: &str) -> io::Result<GroupDir> {
        let reservation = data_dir.reserve(name)?;
        Ok(GroupDir { path: group_path(&data_dir.path, name), reservation })
    }

    /// Returns the metadata. A directory that is missing or empty becomes an uninitialized replica.
    pub(crate) fn open(&self) -> io::Result<ReplicaMeta> {
        let Reservation { data_dir, name } = &self.reservation;
        data_dir.write(|| settle(&self.path))?;
        let Some(MetaFile { cluster, meta, .. }) = read_meta_file(&self.path, name)? else {
            let meta = ReplicaMeta::uninitialized();
            return self.store(&meta).map(|()| meta);
        };
        if meta.member_meta().is_some() && cluster != data_dir.manifest().cluster {
            return Err(misplaced(&self.path, &format!("the cluster {cluster:?}")));
        }
        self.update_manifest(&meta)?;
        Ok(meta)
    }

    /// Whether this group has had data here since it was last erased.
    pub(crate) fn has_had_data(&self) -> bool {
        self.reservation.data_dir.manifest().groups.contains(&self.reservation.name)
    }

    pub(crate) fn set_has_had_data(&self, has_had_data: bool) -> io::Result<()> {
        let Reservation { data_dir, name } = &self.reservation;
        data_dir.edit(|manifest| match has_had_data {
            true => _ = manifest.groups.insert(name.clone()),
            false => _ = manifest.groups.remove(name),
        })
    }

    /// As in `Manifest::left`.
    pub(crate) fn left_groups(&self) -> BTreeSet<GroupID> {
        self.reservation.data_dir.manifest().left.clone()
    }

    pub(crate) fn store(&self, meta: &ReplicaMeta) -> io::Result<()> {
        let Reservation { data_dir, name } = &self.reservation;
        let cluster = data_dir.manifest().cluster.clone();
        let file = MetaFile { cluster, group: name.clone(), meta: meta.clone() };
        data_dir.write(|| write_value(&self.path.join(META), MAGIC, &file))?;
        self.update_manifest(meta)
    }

    fn update_manifest(&self, meta: &ReplicaMeta) -> io::Result<()> {
        let Some(MemberMeta { group, fenced, .. }) = meta.member_meta() else { return Ok(()) };
        self.reservation.data_dir.edit(|manifest| {
            manifest.groups.insert(self.reservation.name.clone());
            match fenced {
                Some(FenceReason::Removed) => _ = manifest.left.insert(*group),
                Some(FenceReason::RolledBack | FenceReason::Superseded) => {}
                None => _ = manifest.left.remove(group),
            }
        })
    }

    pub(crate) fn repair(&self, member_meta: &MemberMeta) -> io::Result<()> {
        let data_dir = &self.reservation.data_dir;
        if is_damaged(read_value::<MetaFile>(&self.path.join(META), MAGIC)) {
            self.store(&ReplicaMeta::Initialized(member_meta.clone()))?;
        }
        if is_damaged(read_identity(&self.path).map(Some)) {
            data_dir.write(|| write_identity(&self.path, self.log_dir(member_meta).identity))?;
        }
        data_dir.repair_manifest()
    }

    /// Creates an empty log. Fails if the stored metadata is already initialized.
    pub(crate) fn create_log(&self, member_meta: &MemberMeta) -> io::Result<()> {
        if let Some(ReplicaMeta::Initialized(_)) = read_meta(&self.path, &self.reservation.name)? {
            let path = self.path.display();
            let text = format!(
                "{path} was given data while its replica was running: start the replica again"
            );
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        self.reservation.data_dir.write(|| {
            // A crash may have interrupted an earlier attempt, perhaps for another group.
            self.delete_log()?;
            create_beside(&self.path, self.log_dir(member_meta).identity)
        })
    }

    pub(crate) fn log_dir(&self, member_meta: &MemberMeta) -> LogDir {
        LogDir::new(self.path.clone(), member_meta)
    }

    /// Deletes the directory, whatever state it is in.
    pub(crate) fn erase(&self) -> io::Result<()> {
        let Reservation { data_dir, name } = &self.reservation;
        data_dir.write(|| settle(&self.path))?;
        // A replica that is fenced or unreadable is erased for repair, so its group lives on.
        if let Ok(Some(ReplicaMeta::Initialized(member_meta))) = read_meta(&self.path, name)
            && member_meta.fenced.is_none()
        {
            data_dir.edit(|manifest| _ = manifest.left.insert(member_meta.group))?;
        }
        self.store(&ReplicaMeta::uninitialized())?;
        self.set_has_had_data(false)?;
        data_dir.write(|| self.delete_log())?;
        // What is left is as good as no directory, so it does not matter if this fails.
        let _ = files().remove_file(&self.path.join(META));
        let _ = files().remove_dir(&self.path);
        Ok(())
    }

    fn delete_log(&self) -> io::Result<()> {
        for name in list_dir(&self.path)?.iter().filter(|name| belongs_to_log(name)) {
            remove(&self.path.join(name))?;
        }
        sync_dir(&self.path)
    }
}

impl LogDir {
    pub(crate) fn new(path: PathBuf, member_meta: &MemberMeta) -> LogDir {
        let GroupID(group) = member_meta.group;
        LogDir {
            path,
            identity: Identity { cluster: group.into(), replica: member_meta.first_id() },
        }
    }
}

/// A group's directory can be a volume of its own, which then has a `lost+found`.
fn belongs_to_log(name: &str) -> bool {
    !name.starts_with(META) && name != "lost+found"
}

/// Reads the metadata without changing anything. `None` if the directory is missing or empty.
pub(crate) fn read_meta(group_dir: &Path, group: &str) -> io::Result<Option<ReplicaMeta>> {
    Ok(read_meta_file(group_dir, group)?.map(|file| file.meta))
}

fn read_meta_file(group_dir: &Path, group: &str) -> io::Result<Option<MetaFile>> {
    let file: Option<MetaFile> = read_value(&group_dir.join(META), MAGIC)?;
    if let Some(file) = file.as_ref().filter(|file| file.group != group) {
        return Err(misplaced(group_dir, &format!("the group {}", file.group)));
    }
    let is_meta_missing = file.is_none() && files().metadata(group_dir).is_ok();
    if is_meta_missing && list_dir(group_dir)?.iter().any(|name| belongs_to_log(name)) {
        let text =
            format!("{} has lost its file `meta`: replace this replica", group_dir.display());
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(file)
}

fn misplaced(group_dir: &Path, owner: &str) -> io::Error {
    let text = format!("{} belongs to {owner}: move the directory back", group_dir.display());
    io::Error::new(ErrorKind::InvalidInput, text)
}
