//! A digest of a set, which reveals whether an element is missing, stale or extra.
//!
//! The digest is the sum of the elements' hashes, so it does not depend on their order, and a write
//! can update it in constant time. The store keeps one over its keys and leases. We save it in
//! every checkpoint and export, and verify it when we load those, since that reads all keys anyway.
//! The library's consistency check also compares it between the nodes, along with the revision.
//!
//! It covers each value through the checksum in its key's entry, so an update does not have to read
//! the old value from disk. The digest protects against accidents, not attackers, and misses about
//! one accident in four billion.

/// The sum of the hashes of a set's elements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest {
    sum: u64,
}

impl Digest {
    /// Adds the elements of another set.
    pub(super) fn add(&mut self, other: Digest) {
        self.sum = self.sum.wrapping_add(other.sum);
    }

    pub(super) fn remove(&mut self, other: Digest) {
        self.sum = self.sum.wrapping_sub(other.sum);
    }
}

impl From<u64> for Digest {
    fn from(sum: u64) -> Digest {
        Digest { sum }
    }
}

impl From<Digest> for u64 {
    fn from(digest: Digest) -> u64 {
        digest.sum
    }
}

/// The digest of one element, which consists of a name and some numbers.
pub(super) fn hash<const N: usize>(name: &[u8], numbers: [i64; N]) -> Digest {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(name);
    hasher.update(numbers.map(i64::to_le_bytes).as_flattened());
    Digest { sum: hasher.finalize().into() }
}
