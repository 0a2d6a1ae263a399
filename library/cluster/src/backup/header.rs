//! The beginning of a backup, which says when it was taken, and of which group.
//!
//! We record the group to protect the backup. Suppose that a cluster loses its disks, and somebody
//! bootstraps it again by mistake. Its nightly job must not replace the last good backup with the
//! empty state.
//!
//! Release 0.3 has to read our backups, and its format has no room for another field. So we only
//! keep the time to the second, and put the [`Origin`] where the nanoseconds would be. Real
//! nanoseconds never have the top bit set, which is how we recognize a backup without an origin.

use crate::protocol::meta::{GroupID, Lineage};
use crate::protocol::packet::encode_sized;
use crate::storage::format::strip_format_line;
use little_raft_system::unix_time;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::time::Duration;

/// How each backup begins.
pub(super) const MAGIC: &str = "little_raft_cluster backup";

const HAS_ORIGIN: u32 = 1 << 31;
const IS_RESTORED: u32 = 1 << 30;
const HAS_LINEAGE: u32 = 1 << 29;
const VALUE_MASK: u32 = HAS_LINEAGE - 1;
const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// The metadata of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupInfo {
    /// When the backup was started, in whole seconds since 1970 by the clock of the machine that
    /// wrote it.
    pub taken_at: Duration,
    /// The [version](crate::SnapshotWriter::with_version) of the backup's data, if the store has
    /// one.
    pub version: Option<u32>,
}

/// The group that a backup comes from, in as much detail as fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A group that began without a backup, with 29 bits of a hash of its ID.
    Created { hash: u32 },
    /// A group that was restored from a backup with an origin.
    Descended { lineage: Lineage },
    /// A group that was restored from a backup without an origin, or from data that the program had
    /// loaded itself. It has the lowest 29 bits of the second in which that happened, which wrap
    /// around every 17 years.
    Restored { second: u32 },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(super) info: BackupInfo,
    /// `None` if the backup comes from release 0.3, or was not taken of a group.
    origin: Option<Origin>,
}

/// A header as it is stored. Release 0.3 reads the first two fields as a `Duration`, which carries
/// excess nanoseconds over into the seconds. We take that carry off `seconds`, so that every
/// release shows the same time.
#[derive(Serialize, Deserialize)]
struct Stored {
    seconds: u64,
    nanoseconds: u32,
    version: Option<u32>,
}

impl Origin {
    fn of(group: GroupID) -> Origin {
        if let Some(lineage) = group.inherited_lineage() {
            return Origin::Descended { lineage };
        }
        if group.is_restored() {
            return Origin::Restored { second: (group.created_at() / 1000) as u32 & VALUE_MASK };
        }
        let GroupID(bits) = group;
        Origin::Created { hash: crc32fast::hash(&bits.to_le_bytes()) & VALUE_MASK }
    }

    fn lineage(self) -> Lineage {
        match self {
            Origin::Created { hash } => hash as Lineage,
            Origin::Descended { lineage } => lineage,
            Origin::Restored { second } => crc32fast::hash(&second.to_le_bytes()) as Lineage,
        }
    }

    fn to_bits(self) -> u32 {
        match self {
            Origin::Created { hash } => HAS_ORIGIN | hash,
            Origin::Descended { lineage } => {
                HAS_ORIGIN | IS_RESTORED | HAS_LINEAGE | u32::from(lineage)
            }
            Origin::Restored { second } => HAS_ORIGIN | IS_RESTORED | second,
        }
    }

    fn from_bits(bits: u32) -> Option<Origin> {
        if bits & HAS_ORIGIN == 0 {
            None
        } else if bits & IS_RESTORED == 0 {
            Some(Origin::Created { hash: bits & VALUE_MASK })
        } else if bits & HAS_LINEAGE != 0 {
            Some(Origin::Descended { lineage: bits as Lineage })
        } else {
            Some(Origin::Restored { second: bits & VALUE_MASK })
        }
    }
}

impl Header {
    /// The header of a backup that begins now.
    pub(super) fn new(group: Option<GroupID>, version: Option<u32>) -> Header {
        let info = BackupInfo { taken_at: Duration::from_secs(unix_time().as_secs()), version };
        Header { info, origin: group.map(Origin::of) }
    }

    pub(crate) fn lineage(&self) -> Option<Lineage> {
        self.origin.map(Origin::lineage)
    }

    /// Whether this backup continues the series that `earlier` belongs to.
    ///
    /// A backup without an origin is related to all others, because the members of a group take turns
    /// at writing backups while only some of them are upgraded.
    pub(super) fn may_replace(&self, earlier: &Header) -> bool {
        let Some((own, other)) = self.origin.zip(earlier.origin) else { return true };
        match own {
            Origin::Created { .. } => own == other,
            Origin::Descended { lineage } => lineage == other.lineage(),
            // Any backup from before the restore may be the one that this group began with.
            Origin::Restored { second } => {
                // The difference wraps around, so its upper half stands for the negative numbers.
                let gap = second.wrapping_sub(earlier.info.taken_at.as_secs() as u32) & VALUE_MASK;
                own == other || gap <= VALUE_MASK / 2
            }
        }
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let BackupInfo { taken_at, version } = self.info;
        let nanoseconds = self.origin.map_or(0, Origin::to_bits);
        let seconds = taken_at.as_secs().saturating_sub((nanoseconds / NANOS_PER_SECOND).into());
        let stored = encode_sized(&Stored { seconds, nanoseconds, version })?;
        let checksum = crc32fast::hash(&stored).to_le_bytes();
        Ok([format!("{MAGIC} 1\n").as_bytes(), &stored, &checksum].concat())
    }

    /// Decodes the first bytes of the file at `path`, and also returns the bytes after the header.
    /// `None` if the header is damaged, or of another format.
    pub(super) fn decode<'a>(bytes: &'a [u8], path: &Path) -> Option<(Header, &'a [u8])> {
        let bytes = strip_format_line(bytes, MAGIC, path).ok()?;
        let (Stored { seconds, nanoseconds, version }, rest) =
            postcard::take_from_bytes(bytes).ok()?;
        let checksum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
        let rest = rest.strip_prefix(&checksum.to_le_bytes())?;
        let seconds = seconds.checked_add((nanoseconds / NANOS_PER_SECOND).into())?;
        let info = BackupInfo { taken_at: Duration::from_secs(seconds), version };
        Some((Header { info, origin: Origin::from_bits(nanoseconds) }, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An arbitrary day in 2027.
    const MONDAY: u64 = 1_799_020_800;

    /// A backup of a group, with both times in seconds after `MONDAY`.
    fn backup(created_at: u64, is_restored: bool, taken_at: u64) -> Header {
        let group = GroupID((((MONDAY + created_at) * 1000) << 22) | u64::from(is_restored));
        let info = BackupInfo { taken_at: Duration::from_secs(MONDAY + taken_at), version: None };
        Header { info, origin: Some(Origin::of(group)) }
    }

    #[test]
    fn a_backup_replaces_those_of_its_group_and_those_from_before_its_restore() {
        let original = backup(0, false, 100);
        let empty = backup(200, false, 300);
        let restored = backup(200, true, 300);
        let restored_again = backup(400, true, 500);
        let restored_beside = backup(50, true, 300);
        assert!(backup(0, false, 200).may_replace(&original));
        assert!(!empty.may_replace(&original));
        assert!(restored.may_replace(&original));
        assert!(backup(200, true, 400).may_replace(&restored));
        assert!(restored_again.may_replace(&restored));
        assert!(!backup(0, false, 400).may_replace(&restored));
        assert!(!backup(200, true, 600).may_replace(&restored_again));
        assert!(!restored_beside.may_replace(&original));

        let of_old_release = Header { origin: None, ..original };
        assert!(original.may_replace(&of_old_release) && of_old_release.may_replace(&original));
    }

    /// A backup of a group that was restored from `source`.
    fn descendant(source: Header) -> Header {
        let group = GroupID::generate(true).with_lineage(source.lineage().unwrap());
        Header::new(Some(group), None)
    }

    #[test]
    fn a_group_that_knows_its_backup_only_replaces_those_of_its_lineage() {
        let unrelated = backup(0, false, 100);
        for original in [backup(10, false, 100), backup(10, true, 100)] {
            let restored = descendant(original);
            assert!(restored.may_replace(&original) && restored.may_replace(&restored));
            assert!(descendant(restored).may_replace(&original));
            assert!(!restored.may_replace(&unrelated));
            assert!(!restored.may_replace(&descendant(unrelated)));
            assert!(!original.may_replace(&restored));
        }
    }

    #[test]
    fn a_release_that_knows_no_origin_reads_the_same_second() {
        for header in
            [backup(0, false, 100), backup(200, true, 300), descendant(backup(0, false, 1))]
        {
            let bytes = header.encode().unwrap();
            let path = Path::new("backup");
            let (decoded, _) = Header::decode(&bytes, path).unwrap();
            assert_eq!((decoded.info, decoded.origin), (header.info, header.origin));

            let stored = strip_format_line(&bytes, MAGIC, path).unwrap();
            let (info, checksum) = postcard::take_from_bytes::<BackupInfo>(stored).unwrap();
            assert_eq!(info.taken_at.as_secs(), header.info.taken_at.as_secs());
            assert_eq!(checksum.len(), size_of::<u32>());
        }
    }
}
