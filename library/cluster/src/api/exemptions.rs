//! A digest may leave out *varying* fields, which differ between two loads of the same bytes. The
//! digest records that in its own bits, because release 0.4 could not read a log entry with an
//! extra field:
//!
//! ```text
//!  MARK: 20 bits | checksum of the exempt fields: 16 bits | the state's digest: 28 bits
//! ```
//!
//! So when two digests differ, a replica can tell whether the states differ, or whether the digests
//! merely leave out different fields. A digest that leaves nothing out, like every digest of
//! release 0.4, keeps all its 64 bits. One in a million of those begins with `MARK` by chance, and
//! then a difference goes unnoticed for that one round.

use little_raft_codec::Fields;

const STATE_BITS: u32 = 28;
const CHECKSUM_BITS: u32 = 16;

/// The top 20 bits of a digest that leaves out fields. The value is arbitrary.
const MARK: u64 = 0xE_8E37;

/// A digest for which [`are_comparable`] is false against any real digest, because [`marked`] never
/// writes a checksum of zero.
pub(crate) const INCOMPARABLE: u64 = MARK << (CHECKSUM_BITS + STATE_BITS);

/// Records in a digest that it leaves out the `exempt` fields.
pub(crate) fn marked(digest: u64, exempt: &Fields) -> u64 {
    if exempt.is_empty() {
        return digest;
    }
    let names = Vec::from_iter(exempt.iter().map(String::as_str)).join("\n");
    let checksum = (crc32fast::hash(names.as_bytes()) as u16).max(1);
    INCOMPARABLE | (u64::from(checksum) << STATE_BITS) | (digest % (1 << STATE_BITS))
}

/// Whether two digests leave out the same fields, so that equal states would give equal digests.
pub(crate) fn are_comparable(one: u64, other: u64) -> bool {
    let checksum_in = |digest: u64| {
        let is_marked = digest >> (CHECKSUM_BITS + STATE_BITS) == MARK;
        is_marked.then_some((digest >> STATE_BITS) as u16)
    };
    checksum_in(one) == checksum_in(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_digests_that_leave_out_the_same_fields_are_comparable() {
        let sets = [&[][..], &[""], &["a"], &["a", "b"]];
        let sets = sets.map(|names| Fields::from_iter(names.iter().map(|it| it.to_string())));
        for one in &sets {
            for other in &sets {
                assert_eq!(are_comparable(marked(1, one), marked(2, other)), one == other);
            }
            assert_ne!(marked(1, one), marked(2, one));
            assert!(!are_comparable(marked(1, one), INCOMPARABLE));
        }
    }

    #[test]
    fn the_layout_is_a_format() {
        assert_eq!(marked(u64::MAX, &Fields::from(["a".into()])), 0xE8E3_7BE4_3FFF_FFFF);
    }
}
