//! A digest of a set, which reveals whether an element is missing, stale or extra.
//!
//! The digest is the sum of the elements' hashes, so it does not depend on their order, and a write
//! can update it in constant time. The store keeps one over its keys and leases. We save it in
//! every checkpoint and export, and verify it when we load those, since that reads all keys anyway.
//! It also goes into the outcome of every command, which the nodes compare with each other.
//!
//! It does not cover the contents of values, because an update would then have to read the old
//! value from disk. Values have checksums of their own. The digest protects against accidents, not
//! attackers, and misses about one accident in four billion.

/// The sum of the hashes of a set's elements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest {
    sum: u64,
}

impl Digest {
    pub(super) fn add(&mut self, hash: u32) {
        self.sum = self.sum.wrapping_add(u64::from(hash));
    }

    pub(super) fn remove(&mut self, hash: u32) {
        self.sum = self.sum.wrapping_sub(u64::from(hash));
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

/// Hashes an element that consists of a name and some numbers.
pub(super) fn hash(name: &[u8], numbers: &[i64]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(name);
    for number in numbers {
        hasher.update(&number.to_le_bytes());
    }
    hasher.finalize()
}
