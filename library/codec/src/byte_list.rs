//! Serde presents a `Vec<u8>` as a list of numbers, and each command is hashed five times on its way
//! through three replicas. A byte has only 256 values, so we look its hash up in a table. The
//! result is the same as without the table.

use postcard::ser_flavors::Flavor;
use serde::Serialize;
use std::any::type_name;
use std::convert::Infallible;

/// Whether the entries of a list are those of a `Vec<u8>` or a similar collection.
#[inline]
pub(crate) fn is_byte<T>() -> bool {
    type_name::<T>() == "&u8"
}

/// Adds up the hashes of entries that [are bytes](is_byte).
#[inline]
pub(crate) fn sum_of_bytes(bytes: impl Iterator<Item: Serialize>, hashes: &[u64; 256]) -> u64 {
    bytes.fold(0, |sum, entry| sum.wrapping_add(hashes[usize::from(as_byte(&entry))]))
}

/// Serializing an entry is the only way to get at its value. The optimizer reduces the serialization
/// to a single load.
#[inline]
pub(crate) fn as_byte(entry: &impl Serialize) -> u8 {
    postcard::serialize_with_flavor(entry, LastByte(0)).unwrap_or_default()
}

/// Postcard's own outputs are not inlined into other packages.
struct LastByte(u8);

impl Flavor for LastByte {
    type Output = u8;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0 = byte;
        Ok(())
    }

    #[inline]
    fn finalize(self) -> Result<u8, Infallible> {
        Ok(self.0)
    }
}

#[cfg(test)]
mod tests {
    use crate::inventory::inventory_of;
    use crate::measure::Measure;
    use crate::structure::{Between, structure_of};
    use serde::ser::{Serialize, SerializeSeq, Serializer};

    struct OneByOne<'a>(&'a [u8]);

    impl Serialize for OneByOne<'_> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let OneByOne(bytes) = self;
            let mut list = serializer.serialize_seq(Some(bytes.len()))?;
            bytes.iter().try_for_each(|byte| list.serialize_element(byte))?;
            list.end()
        }
    }

    fn hashes(value: &impl Serialize) -> [u64; 2] {
        let digest = structure_of(value, Between::RoundTrip, 9).unwrap().digest;
        [digest, inventory_of(value, Measure::Values).unwrap().0[0].sum]
    }

    #[test]
    fn the_tables_change_no_hash() {
        assert!(super::is_byte::<<&Vec<u8> as IntoIterator>::Item>());
        for bytes in [Vec::new(), vec![0], Vec::from_iter((0..=255).chain([7]))] {
            assert_eq!(hashes(&bytes), hashes(&OneByOne(&bytes)));
        }
    }
}
