//! A digest of a set, which shows whether an element is missing, stale or extra.
//!
//! It is the sum of the elements' hashes, so it does not depend on their order, and a write updates
//! it in constant time. The store keeps one of its keys and leases. It goes into each checkpoint and
//! each export, and we verify it when we load those, which reads all keys anyway. It also goes into
//! the outcome of each command, where the nodes compare it with each other.
//!
//! The digest leaves out the content of values, because updating it would then mean reading the old
//! value from the disk. Values have checksums of their own. It guards against accidents, not against
//! an attacker, and misses about one in four billion of them.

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

/// The hash of an element that consists of a name and some numbers.
pub(super) fn hash(name: &[u8], numbers: &[i64]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(name);
    for number in numbers {
        hasher.update(&number.to_le_bytes());
    }
    hasher.finalize()
}
