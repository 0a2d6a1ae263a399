//! The folder of one group.
//!
//! Its file `seat` decides what the other files mean. While that says "blank", they mean nothing.
//! So writing the seat is the one atomic step with which a log comes into use or goes out of it:
//! we bind by creating the log first, and erase by deleting it afterwards.

use super::data_dir::{Directory, Reservation, settle};
use super::files::{explain, list_dir, sync_dir};
use super::format::{read_value, write_value};
use super::wal::create_beside;
use crate::api::error::End;
use crate::protocol::identity::Identity;
use crate::protocol::meta::{Binding, GroupID, Seat};
use little_raft_system::files;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const SEAT: &str = "seat";
const MAGIC: &str = "little_raft_cluster seat";

pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    reservation: Reservation,
}

/// A folder with a log, and the identity that its files must have.
#[derive(Clone)]
pub(crate) struct GroupDir {
    pub(crate) path: PathBuf,
    pub(crate) identity: Identity,
}

/// The content of the file `seat`. With the two names, we notice a folder in the wrong place.
#[derive(Serialize, Deserialize)]
struct SeatFile {
    cluster: String,
    group: String,
    seat: Seat,
}

pub(crate) fn folder_path(dir: &Path, group: &str) -> PathBuf {
    dir.join("groups").join(group)
}

impl Folder {
    /// `name` must be a valid name for a group.
    pub(crate) fn reserve(directory: &Arc<Directory>, name: &str) -> io::Result<Folder> {
        let reservation = directory.reserve(name)?;
        Ok(Folder { path: folder_path(&directory.path, name), reservation })
    }

    /// Returns the seat, after creating a blank one if the folder is missing or empty.
    pub(crate) fn open(&self) -> io::Result<Seat> {
        let Reservation { directory, name } = &self.reservation;
        directory.write(|| settle(&self.path))?;
        let Some(SeatFile { cluster, seat, .. }) = read_seat_file(&self.path, name)? else {
            let seat = Seat::blank();
            return self.store(&seat).map(|()| seat);
        };
        if seat.binding().is_some() && cluster != directory.manifest().cluster {
            return Err(misplaced(&self.path, &format!("the cluster {cluster:?}")));
        }
        self.update_manifest(&seat)?;
        Ok(seat)
    }

    /// Whether this group has had data here since it was last erased.
    pub(crate) fn has_had_data(&self) -> bool {
        self.reservation.directory.manifest().groups.contains(&self.reservation.name)
    }

    /// Whether a replica of this host was removed from a group, and none has joined it since.
    pub(crate) fn has_left(&self, group: GroupID) -> bool {
        self.reservation.directory.manifest().left.contains(&group)
    }

    pub(crate) fn store(&self, seat: &Seat) -> io::Result<()> {
        let Reservation { directory, name } = &self.reservation;
        let cluster = directory.manifest().cluster;
        let file = SeatFile { cluster, group: name.clone(), seat: seat.clone() };
        directory.write(|| write_value(&self.path.join(SEAT), MAGIC, &file))?;
        self.update_manifest(seat)
    }

    fn update_manifest(&self, seat: &Seat) -> io::Result<()> {
        let Some(Binding { group, end, .. }) = seat.binding() else { return Ok(()) };
        self.reservation.directory.edit(|manifest| {
            manifest.groups.insert(self.reservation.name.clone());
            match end {
                Some(End::Dissolved) => _ = manifest.tombstones.insert(*group),
                Some(End::Removed) => _ = manifest.left.insert(*group),
                Some(End::RolledBack | End::Superseded | End::Diverged) => {}
                None => _ = manifest.left.remove(group),
            }
        })
    }

    /// Creates an empty log. Fails if the stored seat is no longer blank.
    pub(crate) fn create_log(&self, binding: &Binding) -> io::Result<()> {
        if let Some(Seat::Bound(_)) = read_seat(&self.path, &self.reservation.name)? {
            let path = self.path.display();
            let text =
                format!("{path} was given data while its replica was running: start it again");
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        self.reservation.directory.write(|| {
            // A crash may have interrupted an earlier attempt, perhaps for another group.
            self.delete_log()?;
            create_beside(&self.path, self.log_dir(binding).identity)
        })
    }

    pub(crate) fn log_dir(&self, binding: &Binding) -> GroupDir {
        GroupDir::new(self.path.clone(), binding)
    }

    /// Deletes the folder, whatever state it is in.
    pub(crate) fn erase(&self) -> io::Result<()> {
        let Reservation { directory, name } = &self.reservation;
        directory.write(|| settle(&self.path))?;
        self.store(&Seat::blank())?;
        directory.edit(|manifest| _ = manifest.groups.remove(name))?;
        directory.write(|| self.delete_log())?;
        // What is left is as good as no folder, so it does not matter if this fails.
        let _ = files().remove_file(&self.path.join(SEAT));
        let _ = files().remove_dir(&self.path);
        Ok(())
    }

    fn delete_log(&self) -> io::Result<()> {
        for name in list_dir(&self.path)?.iter().filter(|name| belongs_to_log(name)) {
            let path = self.path.join(name);
            files().remove_file(&path).map_err(|error| explain(error, "delete", &path))?;
        }
        sync_dir(&self.path)
    }
}

impl GroupDir {
    pub(crate) fn new(path: PathBuf, binding: &Binding) -> GroupDir {
        let GroupID(group) = binding.group;
        GroupDir { path, identity: Identity { cluster: group.into(), replica: binding.first_id() } }
    }
}

/// A folder can be a volume of its own, which then has a `lost+found`.
fn belongs_to_log(name: &str) -> bool {
    !name.starts_with(SEAT) && name != "lost+found"
}

/// Reads the seat of a folder without changing anything. `None` if the folder is missing or empty.
pub(crate) fn read_seat(folder: &Path, group: &str) -> io::Result<Option<Seat>> {
    Ok(read_seat_file(folder, group)?.map(|file| file.seat))
}

fn read_seat_file(folder: &Path, group: &str) -> io::Result<Option<SeatFile>> {
    let file: Option<SeatFile> = read_value(&folder.join(SEAT), MAGIC)?;
    if let Some(file) = file.as_ref().filter(|file| file.group != group) {
        return Err(misplaced(folder, &format!("the group {}", file.group)));
    }
    let is_seat_missing = file.is_none() && files().metadata(folder).is_ok();
    if is_seat_missing && list_dir(folder)?.iter().any(|name| belongs_to_log(name)) {
        let text = format!("{} has lost its file `seat`: replace this replica", folder.display());
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(file)
}

fn misplaced(folder: &Path, owner: &str) -> io::Error {
    let text = format!("{} belongs to {owner}: move it back", folder.display());
    io::Error::new(ErrorKind::InvalidInput, text)
}
