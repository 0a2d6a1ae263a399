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
