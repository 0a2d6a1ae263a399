//! Verifies and describes a stopped replica, without changing it.

use super::recover::Survivor;
use crate::api::address::check_group_name;
use crate::api::error::FenceReason;
use crate::api::progress::Meters;
use crate::storage::crash_marker::CommandPlace;
use crate::storage::files::list_dir;
use crate::storage::group_dir::{group_path, read_meta};
use little_raft::{Index, LogId, Membership};
use serde::Serialize;
use std::io::{self, ErrorKind};
use std::path::Path;

/// A stopped replica's data, as described by [`inspect`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Inspection {
    /// The address that the replica has in its group.
    pub address: String,
    /// Why the replica is fenced, or `None` if it is not.
    pub fenced: Option<FenceReason>,
    /// Whether the replica's state was found to [differ](crate::Error::Diverged) from that of a
    /// quorum.
    pub has_diverged: bool,
    /// The addresses of the voters and learners in the latest membership of the replica's log.
    pub members: Vec<String>,
    /// The last entry of the replica's log. When you compare replicas, the one whose last entry is
    /// greatest has the most up-to-date log (§5.4.1).
    pub last: LogId,
    /// An index up to which the log is known to be committed.
    pub commit: Index,
    /// The size of the replica's snapshot. This is 0 for a store that keeps its own position.
    pub snapshot_bytes: u64,
    /// The command that crashed the replica's last run. It is only known from the second crash on.
    pub fatal_command: Option<CommandPlace>,
}

/// The names of the groups in a host's directory, in order.
///
/// # Errors
/// If the directory cannot be read.
pub fn list_groups(dir: impl AsRef<Path>) -> io::Result<Vec<String>> {
    let mut names = match list_dir(&dir.as_ref().join("groups")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    names.retain(|name| check_group_name(name).is_ok());
    names.sort();
    Ok(names)
}

/// Whether a host's directory has a replica that is, or was, a member of the group. Unlike
/// [`inspect`], this is quick, and also works while that replica is running.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] if `group` is not a valid name, or if its directory belongs to
/// another group. Any other error means that there are files which we cannot read.
pub fn has_data(dir: impl AsRef<Path>, group: &str) -> io::Result<bool> {
    check_group_name(group)?;
    let meta = read_meta(&group_path(dir.as_ref(), group), group)?;
    Ok(meta.is_some_and(|meta| meta.member_meta().is_some()))
}

/// Verifies the checksums of a stopped replica's log and snapshot, and describes the replica.
/// Returns `None` if the replica has never been a member.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the directory lacks the group, [`ErrorKind::ResourceBusy`] if its
/// replica is running, and [`ErrorKind::InvalidData`] if files are damaged.
pub fn inspect(dir: impl AsRef<Path>, group: &str) -> io::Result<Option<Inspection>> {
    check_group_name(group)?;
    let Some(survivor) = Survivor::read(dir.as_ref(), group)? else { return Ok(None) };
    let mut snapshot_bytes = 0;
    if survivor.last.index > 0 {
        let snapshot = survivor.snapshot()?;
        snapshot.data.restore(&Meters::default(), "replace this replica", |_| Ok(()))?;
        snapshot_bytes = snapshot.data.size;
    }
    let ids = survivor.membership().map(Membership::members).unwrap_or_default();
    let addresses = ids.iter().filter_map(|id| survivor.member_meta.addresses.get(id));
    let mut members = Vec::from_iter(addresses.map(ToString::to_string));
    members.sort();
    Ok(Some(Inspection {
        address: survivor.member_meta.address.to_string(),
        fenced: survivor.member_meta.fenced,
        has_diverged: survivor.has_diverged(),
        members,
        last: survivor.last,
        commit: survivor.applied_record.applied.index,
        snapshot_bytes,
        fatal_command: survivor.fatal_command,
    }))
}
