//! How version 1 of a backup's header records the group. That version has no field for the group,
//! so we store 32 bits about it in place of the timestamp's nanoseconds. We set the top bit, which
//! real nanoseconds never have. We only write version 1 while a member may still run release 0.4.

use crate::protocol::meta::{GroupID, Lineage};
use std::time::Duration;

const HAS_ORIGIN: u32 = 1 << 31;
const IS_RESTORED: u32 = 1 << 30;
const HAS_LINEAGE: u32 = 1 << 29;
const VALUE_MASK: u32 = HAS_LINEAGE - 1;

/// As much of a group's ID as fits into the 32 bits that a version 1 backup header has for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Abridged {
    /// A group that began without a backup, with 29 bits of a hash of its ID.
    Created { hash: u32 },
    /// A group that was restored from a backup. `lineage` identifies the original group, which may
    /// be several restores back.
    Descended { lineage: Lineage },
    /// A group that was restored from a backup of unknown lineage. `second` is the time of the
    /// restore in Unix seconds, cut to 29 bits, so it wraps around every 17 years.
    Restored { second: u32 },
}

impl Abridged {
    pub(super) fn of(group: GroupID) -> Abridged {
        if let Some(lineage) = group.inherited_lineage() {
            return Abridged::Descended { lineage };
        }
        if group.is_restored() {
            return Abridged::Restored { second: (group.created_at() / 1000) as u32 & VALUE_MASK };
        }
        let GroupID(bits) = group;
        Abridged::Created { hash: crc32fast::hash(&bits.to_le_bytes()) & VALUE_MASK }
    }

    pub(super) fn lineage(self) -> Lineage {
        match self {
            Abridged::Created { hash } => hash as Lineage,
            Abridged::Descended { lineage } => lineage,
            Abridged::Restored { second } => crc32fast::hash(&second.to_le_bytes()) as Lineage,
        }
    }

    /// Whether this group may have been restored from a backup of the group `other`, given the time
    /// at which that backup was taken.
    pub(super) fn may_descend_from(self, other: Abridged, taken_at: Duration) -> bool {
        match self {
            Abridged::Created { .. } => false,
            Abridged::Descended { lineage } => lineage == other.lineage(),
            // Was the restore after the backup? The times wrap around, so a difference in the upper
            // half of the range counts as negative.
            Abridged::Restored { second } => {
                second.wrapping_sub(taken_at.as_secs() as u32) & VALUE_MASK <= VALUE_MASK / 2
            }
        }
    }

    pub(super) fn to_bits(self) -> u32 {
        match self {
            Abridged::Created { hash } => HAS_ORIGIN | hash,
            Abridged::Descended { lineage } => {
                HAS_ORIGIN | IS_RESTORED | HAS_LINEAGE | u32::from(lineage)
            }
            Abridged::Restored { second } => HAS_ORIGIN | IS_RESTORED | second,
        }
    }

    pub(super) fn from_bits(bits: u32) -> Option<Abridged> {
        if bits & HAS_ORIGIN == 0 {
            None
        } else if bits & IS_RESTORED == 0 {
            Some(Abridged::Created { hash: bits & VALUE_MASK })
        } else if bits & HAS_LINEAGE != 0 {
            Some(Abridged::Descended { lineage: bits as Lineage })
        } else {
            Some(Abridged::Restored { second: bits & VALUE_MASK })
        }
    }
}
