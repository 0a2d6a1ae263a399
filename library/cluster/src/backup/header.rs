//! The beginning of a backup, which says when it was taken, and of which group.
//!
//! We record the group to protect the backup. Suppose that a cluster loses its disks, and somebody
//! bootstraps it again by mistake, or that staging has a copy of production's nightly job. Neither
//! must destroy the last good backup. So a backup only ever replaces one of its own group.

use super::abridged::Abridged;
use crate::api::config::Config;
use crate::protocol::meta::{GroupID, Lineage};
use crate::protocol::packet::encode_sized;
use little_raft_system::unix_time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;

/// How each backup begins.
pub(super) const MAGIC: &str = "little_raft_cluster backup";

const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// The metadata of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupInfo {
    /// When the backup was started, since 1970 by the clock of the machine that wrote it.
    pub taken_at: Duration,
    /// The [version](crate::SnapshotWriter::with_version) of the backup's data, if the store has
    /// one.
    pub version: Option<u32>,
    #[serde(skip)]
    origin: Origin,
}

/// The group that a backup comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The backup comes from release 0.3, or was not taken of a group.
    #[default]
    Unknown,
    Abridged(Abridged),
    Whole(GroupID),
}

/// What happens to an existing backup when a new backup is written to the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Replaced,
    /// The existing backup is kept under another name. It may be from the group that ours was
    /// restored from, so the nightly backup job must not fail. But we cannot replace it either,
    /// because it may have data that our group lacks.
    Copied,
    /// The existing backup stays, and the new backup fails.
    Kept,
}

#[derive(Serialize, Deserialize)]
struct Version2 {
    taken_at: Duration,
    version: Option<u32>,
    group: GroupID,
}

/// Release 0.3 reads `seconds` and `nanoseconds` as a `Duration`, which carries any excess
/// nanoseconds over into the seconds. We store an [`Abridged`] in `nanoseconds`, so we subtract
/// that carry from `seconds` beforehand.
#[derive(Serialize, Deserialize)]
struct Version1 {
    seconds: u64,
    nanoseconds: u32,
    version: Option<u32>,
}

impl Origin {
    /// The origin to record in a backup of `group`. Until all members have upgraded, we abridge the
    /// group's ID, because release 0.4 cannot read a header with the whole ID.
    pub(crate) fn of(group: GroupID, is_upgraded: bool) -> Origin {
        if is_upgraded { Origin::Whole(group) } else { Origin::Abridged(Abridged::of(group)) }
    }

    fn abridged(self) -> Option<Abridged> {
        match self {
            Origin::Unknown => None,
            Origin::Abridged(group) => Some(group),
            Origin::Whole(group) => Some(Abridged::of(group)),
        }
    }
}

impl Config {
    /// Like [`restoring`](Self::restoring), for a state from the backup that
    /// [`backup::verify`](crate::backup::verify) has described. The new group can then tell its
    /// predecessor's backups from those of unrelated groups, and refuses to write over the latter.
    #[must_use]
    pub fn restoring_from(self, backup: &BackupInfo) -> Config {
        Config { lineage: backup.lineage(), ..self.restoring() }
    }
}

impl BackupInfo {
    /// The header of a backup that begins now.
    pub(super) fn new(origin: Origin, version: Option<u32>) -> BackupInfo {
        BackupInfo { taken_at: unix_time(), version, origin }
    }

    pub(crate) fn lineage(&self) -> Option<Lineage> {
        self.origin.abridged().map(Abridged::lineage)
    }

    pub(super) fn abridged(self) -> BackupInfo {
        BackupInfo {
            origin: self.origin.abridged().map_or(Origin::Unknown, Origin::Abridged),
            ..self
        }
    }

    /// Decides what happens to the `earlier` backup at our path. We only replace it if it is
    /// certain to be from our own group. Whether our group was restored from the earlier one is
    /// only a guess, so that guess merely decides between `Copied` and `Kept`, which lose no data.
    pub(super) fn fate_of(&self, earlier: &BackupInfo) -> Fate {
        // Different groups can have the same abridged ID if they were restored.
        let is_ambiguous = matches!(
            self.origin,
            Origin::Abridged(Abridged::Descended { .. } | Abridged::Restored { .. })
        );
        if self.origin == earlier.origin && !is_ambiguous {
            return Fate::Replaced;
        }
        let Some((own, other)) = self.origin.abridged().zip(earlier.origin.abridged()) else {
            return Fate::Copied;
        };
        let are_whole =
            matches!((self.origin, earlier.origin), (Origin::Whole(_), Origin::Whole(_)));
        let is_from_before_upgrade = own == other && !are_whole;
        let is_from_before_restore = match self.origin {
            Origin::Whole(group) => earlier.taken_at.as_millis() <= group.created_at().into(),
            _ => true,
        };
        let is_predecessors =
            is_from_before_restore && own.may_descend_from(other, earlier.taken_at);
        if is_from_before_upgrade || is_predecessors { Fate::Copied } else { Fate::Kept }
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let BackupInfo { taken_at, version, origin } = *self;
        if let Origin::Whole(group) = origin {
            return frame(2, &Version2 { taken_at, version, group });
        }
        let nanoseconds = origin.abridged().map_or(0, Abridged::to_bits);
        let seconds = taken_at.as_secs().saturating_sub((nanoseconds / NANOS_PER_SECOND).into());
        frame(1, &Version1 { seconds, nanoseconds, version })
    }

    /// Decodes the first bytes of a file, and also returns the bytes after the header. `None` if the
    /// header is damaged, or of another format.
    pub(super) fn decode(bytes: &[u8]) -> Option<(BackupInfo, &[u8])> {
        if let Some((Version2 { taken_at, version, group }, rest)) = unframe(2, bytes) {
            return Some((BackupInfo { taken_at, version, origin: Origin::Whole(group) }, rest));
        }
        let (Version1 { seconds, nanoseconds, version }, rest) = unframe(1, bytes)?;
        let seconds = seconds.checked_add((nanoseconds / NANOS_PER_SECOND).into())?;
        let origin = Abridged::from_bits(nanoseconds).map_or(Origin::Unknown, Origin::Abridged);
        Some((BackupInfo { taken_at: Duration::from_secs(seconds), version, origin }, rest))
    }
}

fn frame(format: u8, fields: &impl Serialize) -> io::Result<Vec<u8>> {
    let fields = encode_sized(fields)?;
    let checksum = crc32fast::hash(&fields).to_le_bytes();
    Ok([format!("{MAGIC} {format}\n").as_bytes(), &fields, &checksum].concat())
}

fn unframe<F: DeserializeOwned>(format: u8, bytes: &[u8]) -> Option<(F, &[u8])> {
    let bytes = bytes.strip_prefix(format!("{MAGIC} {format}\n").as_bytes())?;
    let (fields, rest) = postcard::take_from_bytes(bytes).ok()?;
    let checksum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
    Some((fields, rest.strip_prefix(&checksum.to_le_bytes())?))
}

#[cfg(test)]
mod tests {
    use super::Fate::{Copied, Kept, Replaced};
    use super::*;

    /// An arbitrary day in 2027. The tests count seconds from there.
    const MONDAY: u64 = 1_799_020_800;

    fn created(at: u64) -> GroupID {
        GroupID(((MONDAY + at) * 1000) << 22)
    }

    fn restored(at: u64, from: Option<GroupID>) -> GroupID {
        let GroupID(bits) = created(at);
        let group = GroupID(bits | 1);
        from.map_or(group, |from| group.with_lineage(Abridged::of(from).lineage()))
    }

    fn backup(origin: Origin, at: u64) -> BackupInfo {
        let header =
            BackupInfo { taken_at: Duration::from_secs(MONDAY + at), version: Some(3), origin };
        assert_eq!(BackupInfo::decode(&header.encode().unwrap()), Some((header, &[][..])));
        header
    }

    #[test]
    fn only_a_groups_own_backup_is_replaced_and_only_a_predecessors_is_copied() {
        let new = |group| Origin::of(group, true);
        let old = |group| Origin::of(group, false);
        let production = created(0);
        let stranger = created(1);
        let staging = restored(200, Some(production));
        let sibling = restored(250, Some(production));
        let orphan = restored(200, None);
        for (case, own, earlier, taken_at, fate) in [
            ("the same group", new(staging), new(staging), 300, Replaced),
            ("during an upgrade", old(production), old(production), 300, Replaced),
            ("a restored group during an upgrade", old(staging), old(staging), 300, Copied),
            ("after an upgrade", new(production), old(production), 300, Copied),
            ("a restored group after an upgrade", new(staging), old(staging), 300, Copied),
            ("after an upgrade from 0.3", new(production), Origin::Unknown, 300, Copied),
            ("after a restore", new(staging), new(production), 100, Copied),
            ("after a restore of an old backup", new(staging), old(production), 100, Copied),
            ("after a restore of unknown data", new(orphan), new(production), 100, Copied),
            ("newer than the restore", new(staging), new(production), 300, Kept),
            ("newer than the restore, and old", new(staging), old(production), 300, Kept),
            ("newer than a restore of unknown data", new(orphan), new(production), 300, Kept),
            ("a sibling's", new(staging), new(sibling), 300, Kept),
            ("a successor's", new(production), new(staging), 300, Kept),
            ("unrelated", new(staging), new(stranger), 100, Kept),
            ("a group that was created by mistake", new(stranger), old(production), 0, Kept),
            ("no group", Origin::Unknown, new(production), 100, Copied),
            ("no group either", Origin::Unknown, Origin::Unknown, 100, Replaced),
        ] {
            assert_eq!(backup(own, 400).fate_of(&backup(earlier, taken_at)), fate, "{case}");
        }
    }
}
