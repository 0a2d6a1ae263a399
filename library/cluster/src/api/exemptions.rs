//! A digest that leaves out varying fields says so in its own bits, because the log has no other
//! room that 0.4 could read:
//!
//! ```text
//!  MARK: 20 bits | checksum of the exempt fields: 16 bits | the state's digest: 28 bits
//! ```
//!
//! So a replica can tell a digest of another state from one that leaves out other fields, or none,
//! as all digests of 0.4 do. A digest without exemptions keeps its 64 bits. One in a million of
//! those begins with the mark by chance, and then a difference goes unnoticed for that one round.

use little_raft_codec::Fields;

const STATE_BITS: u32 = 28;
const CHECKSUM_BITS: u32 = 16;

/// The value is arbitrary.
const MARK: u64 = 0xE_8E37;

/// No digest of a state can be compared with this one, because a checksum is never zero.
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
