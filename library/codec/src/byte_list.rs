//! Fast paths for `Vec<u8>`. Serde presents it as a list of numbers, and handling those one by one
//! would cost many times as much as a string does. So we read such a list in one piece, write it in
//! a loop that the compiler can vectorize, and look up the hashes of its bytes in a table. The
//! results are the same as on the slow path.

use castaway::cast;
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use std::any::type_name;
use std::convert::Infallible;

/// Whether the entries of a list are those of a `Vec<u8>` or a similar collection.
#[inline]
pub(crate) fn is_byte<T>() -> bool {
    type_name::<T>() == "&u8"
}

/// Whether `V` is a `Vec<u8>` or an `Option` of one. We compare the types themselves, and not their
/// names, so we never bypass the `Deserialize` of some other type.
#[inline(always)]
pub(crate) fn is_byte_list<V>() -> bool {
    from_bytes::<V>(&[]).is_some()
}

/// Copies the bytes if `V` is a `Vec<u8>` or an `Option` of one.
#[inline(always)]
pub(crate) fn from_bytes<V>(bytes: &[u8]) -> Option<V> {
    let mut value: Option<V> = None;
    if let Ok(list) = cast!(&mut value, &mut Option<Vec<u8>>) {
        *list = Some(bytes.to_vec());
    } else if let Ok(list) = cast!(&mut value, &mut Option<Option<Vec<u8>>>) {
        *list = Some(Some(bytes.to_vec()));
    }
    value
}

/// Adds up the hashes of entries that [are bytes](is_byte).
#[inline]
pub(crate) fn sum_of_bytes(bytes: impl Iterator<Item: Serialize>, hashes: &[u64; 256]) -> u64 {
    bytes.fold(0, |sum, entry| sum.wrapping_add(hashes[usize::from(as_byte(&entry))]))
}

/// Returns the value of a list entry that is known to be a `u8`. Generic code can only get at it by
/// serializing it, which the optimizer reduces to a single load. We avoid
/// `postcard::serialize_with_flavor`, because it would only be inlined with LTO.
#[inline(always)]
pub(crate) fn as_byte(entry: &impl Serialize) -> u8 {
    let mut serializer = postcard::Serializer::from_flavor(LastByte(0));
    let _ = entry.serialize(&mut serializer);
    serializer.finalize().unwrap_or_default()
}

/// A postcard output that only keeps the last byte written. Postcard's own outputs would be slower,
/// because they are not inlined into other crates.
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
