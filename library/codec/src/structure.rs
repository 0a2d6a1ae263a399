//! The structural hash, which is our one definition of whether two values are the same.
//!
//! We have to compare the user's values in several places, such as states across replicas, or a
//! value with its decoded copy. We cannot use `PartialEq`, which the types need not implement, and
//! we cannot compare bytes, because two equal `HashMap`s serialize differently. So we walk the
//! value with a serde serializer that computes a hash instead of writing anything. [`Between`]
//! selects which differences count.
//!
//! Order always matters in tuples, and never in maps. For sequences it depends on the mode, because
//! serde writes a set as a sequence too. `SameProgram` and `Versions` respect the order, so two
//! equal `HashSet`s can count as different. `RoundTrip`, `Shapes` and `Replicas` ignore it, which
//! avoids that false alarm but misses a list that was reordered.
//!
//! The same walk also notices anything that MessagePack would change.

use crate::byte_list::{is_byte, sum_of_bytes};
use serde::de::value::Error;
use serde::ser::{self, Serialize, SerializeMap, SerializeSeq};
use std::sync::LazyLock;

/// The seed for the digest of a map. Each kind of value has a different, arbitrary seed, so that an
/// empty list differs from an empty map, for example. The other seeds are the small literals in
/// this file. This seed has a name because structs use it too. Digests are stored and
/// compared across releases, so no seed may ever change.
const MAP: u64 = 12;

/// What MessagePack puts before a string or a collection. The real header is smaller for short
/// values, and is only larger from 65,536 entries on.
const HEADER_BYTES: usize = 3;

/// What each byte adds to the digest of a list, for [`Between::RoundTrip`].
static BYTE_HASHES: LazyLock<[u64; 256]> = LazyLock::new(|| {
    let digest_of = |byte: u8| structure_of(&byte, Between::RoundTrip, 0).map(|it| it.digest);
    std::array::from_fn(|byte| mix(0, digest_of(byte as u8).expect("a byte can be serialized")))
});

/// What we have found out about a value.
#[derive(Clone, Copy, Debug)]
pub struct Structure {
    /// A hash that is the same for equal values, and almost always differs otherwise.
    pub digest: u64,
    /// About how many bytes the value takes in MessagePack, erring on the high side.
    pub size: u32,
    /// The value is empty: 0, an empty list, `None` or the like.
    is_empty: bool,
    /// The value contains a `Some(None)` or a `Some(())`, which MessagePack writes as `None`.
    pub has_nested_none: bool,
    /// MessagePack writes the value itself as `None`.
    is_none: bool,
}

/// What we are comparing, which determines the differences that count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Between {
    /// Two values from the same program. Even the names of their types count.
    SameProgram,
    /// Values from two versions of a program. Empty fields don't count, because one version may not
    /// have them, and neither does the order of fields. `Some(1)` is the same as 1.
    Versions,
    /// A value and a copy of it that has been serialized and decoded. We only want to know whether
    /// anything was lost, so a sequence may come back in a different order, as a `HashSet` does.
    RoundTrip,
    /// Like `RoundTrip`, but all numbers and all strings count as the same.
    Shapes,
    /// The states of two replicas, which may run different releases. Like `Versions`, but `Some(0)`
    /// is not empty, and order does not count. Even the bytes of a string may be in any order,
    /// because a type may write its `HashSet` as one string.
    Replicas,
    /// Like `Replicas`, but order counts in strings, and in the lists of the standard library.
    Releases,
}

impl Between {
    #[inline(always)]
    fn may_types_differ(self) -> bool {
        matches!(self, Between::Versions | Between::Replicas | Between::Releases)
    }

    #[inline]
    fn is_between_states(self) -> bool {
        matches!(self, Between::Replicas | Between::Releases)
    }
}

/// Whether this type has a meaningful order, judging by its name. Serde cannot tell a list from a
/// set, nor a string from a set that serializes as one. The answer may differ between releases, and
/// then we don't compare their sums.
pub(crate) fn keeps_order(rust_type: &str) -> bool {
    const POINTERS: [&str; 5] =
        ["&", "alloc::boxed::Box<", "alloc::sync::Arc<", "alloc::borrow::Cow<", "'_, "];
    const ORDERED: [&str; 5] =
        ["alloc::vec::Vec<", "alloc::collections::vec_deque::", "alloc::string::", "str>", "["];
    match POINTERS.iter().find_map(|pointer| rust_type.strip_prefix(pointer)) {
        Some(target) => keeps_order(target),
        None => ORDERED.iter().any(|name| rust_type.starts_with(name)),
    }
}

/// Walks a value that may be nested at most `depth` levels deep.
///
/// # Errors
/// If the value is nested more deeply, or cannot be serialized.
#[inline]
pub fn structure_of<V: Serialize + ?Sized>(
    value: &V, between: Between, depth: usize,
) -> Result<Structure, String> {
    let hasher = Hasher { between, depth };
    value.serialize(hasher).map_err(|error| error.to_string())
}

/// A serde `Serializer` that computes a [`Structure`] instead of bytes.
#[derive(Clone, Copy)]
struct Hasher {
    between: Between,
    /// How many more levels we may descend.
    depth: usize,
}

/// Accumulates the hash of a compound value.
struct Parts {
    hasher: Hasher,
    structure: Structure,
    /// In a map, the digest of the key whose value comes next.
    key: u64,
    /// Whether to ignore empty entries.
    skips_empty: bool,
    /// Whether the order of a sequence's entries counts.
    is_ordered: bool,
}

/// Combines two numbers into a hash, by multiplying them and folding the two halves of the product
/// together. The constants are arbitrary bit patterns, which keep small inputs such as 0 from
/// wiping out the product. This is not a cryptographic hash.
#[inline]
pub fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x9e37_79b9_7f4a_7c15) * u128::from(b ^ 0xd6e8_feb8_6659_fd93);
    (product as u64) ^ ((product >> 64) as u64)
}

/// Hashes a string of bytes. Most inputs are the names of fields and types, so once this function
/// is inlined, the compiler does the work.
#[inline(always)]
pub fn mix_bytes(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let digest = words
        .iter()
        .fold(mix(bytes.len() as u64, 1), |digest, word| mix(digest, u64::from_le_bytes(*word)));
    rest.iter().fold(digest, |digest, byte| mix(digest, u64::from(*byte)))
}

/// Hashes a string of bytes, whatever their order. The hash of two strings together is the sum of
/// their hashes.
pub fn hash_in_any_order(bytes: &[u8]) -> u64 {
    static HASHES: LazyLock<[u64; 256]> =
        LazyLock::new(|| std::array::from_fn(|byte| mix(byte as u64, 15)));
    let hashes = &*HASHES;
    bytes.iter().fold(0, |sum, byte| sum.wrapping_add(hashes[usize::from(*byte)]))
}

impl Structure {
    #[inline]
    fn new(digest: u64) -> Structure {
        let size = HEADER_BYTES as u32;
        Structure { digest, size, is_empty: false, has_nested_none: false, is_none: false }
    }

    #[inline]
    fn with_size(self, bytes: usize) -> Structure {
        Structure { size: bytes.try_into().unwrap_or(u32::MAX), ..self }
    }

    #[inline]
    fn grown_by(self, bytes: usize) -> Structure {
        self.with_size((self.size as usize).saturating_add(bytes))
    }

    #[inline]
    fn empty_if(self, is_empty: bool) -> Structure {
        Structure { is_empty, ..self }
    }
}

impl Hasher {
    #[inline]
    fn inside(self) -> Result<Hasher, Error> {
        let depth = self.depth.checked_sub(1);
        let depth = depth.ok_or_else(|| ser::Error::custom("it is nested too deeply"))?;
        Ok(Hasher { depth, ..self })
    }

    #[inline]
    fn scalar(self, digest: u64) -> Structure {
        Structure::new(if self.between == Between::Shapes { 0 } else { digest })
    }

    /// Mixes in the name of the type, unless we are comparing versions. The name may be the only
    /// thing that distinguishes two variants of an `untagged` enum.
    #[inline(always)]
    fn of_type(self, name: &str, structure: Structure) -> Structure {
        if self.between.may_types_differ() {
            return structure;
        }
        Structure { digest: mix(structure.digest, mix_bytes(name.as_bytes())), ..structure }
    }

    /// Starts an enum variant, which never counts as empty even if all its fields are.
    #[inline]
    fn variant(self, kind: u64, name: &'static str) -> Result<Parts, Error> {
        let parts = self.parts(kind, name)?;
        Ok(Parts { structure: parts.structure.empty_if(false), ..parts })
    }

    #[inline]
    fn parts(self, kind: u64, name: &'static str) -> Result<Parts, Error> {
        Ok(Parts {
            hasher: self.inside()?,
            structure: self.of_type(name, Structure::new(kind).empty_if(true)),
            key: 0,
            is_ordered: matches!(self.between, Between::SameProgram | Between::Versions),
            skips_empty: self.between.may_types_differ(),
        })
    }
}

impl Parts {
    #[inline(always)]
    fn hash<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<Structure, Error> {
        let structure = value.serialize(self.hasher)?;
        self.structure.has_nested_none |= structure.has_nested_none;
        self.structure.size = self.structure.size.saturating_add(structure.size);
        Ok(structure)
    }

    #[inline(always)]
    fn in_order<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        let part = self.hash(value)?;
        self.structure.digest = mix(self.structure.digest, part.digest);
        self.structure.is_empty &= part.is_empty;
        Ok(())
    }

    #[inline(always)]
    fn field<V: Serialize + ?Sized>(&mut self, name: &'static str, value: &V) -> Result<(), Error> {
        self.structure = self.structure.grown_by(1 + name.len());
        let name = mix_bytes(name.as_bytes());
        if self.hasher.between.may_types_differ() {
            let part = self.hash(value)?;
            self.in_any_order(name, part);
            return Ok(());
        }
        self.structure.digest = mix(self.structure.digest, name);
        self.in_order(value)
    }

    /// Adds an entry of a map, or a field whose position does not matter. Addition is commutative,
    /// so the order has no effect.
    #[inline]
    fn in_any_order(&mut self, name: u64, part: Structure) {
        if !(self.skips_empty && part.is_empty) {
            self.structure.digest = self.structure.digest.wrapping_add(mix(name, part.digest));
            self.structure.is_empty = false;
        }
    }
}

/// MessagePack writes a number in the shortest form that holds it.
#[inline]
fn number_bytes(value: i64) -> usize {
    match value {
        -0x20..0x80 => 1,
        -0x80..0x100 => 2,
        -0x8000..0x1_0000 => 3,
        -0x8000_0000..0x1_0000_0000 => 5,
        _ => 9,
    }
}

macro_rules! numbers {
    ($($name:ident: $type:ty),*) => {$(
        #[inline]
        fn $name(self, value: $type) -> Result<Structure, Error> {
            let structure = self.scalar(mix(value as u64, 3)).empty_if(value as u64 == 0);
            Ok(self.of_type(stringify!($type), structure).with_size(number_bytes(value as i64)))
        }
    )*};
}

impl ser::Serializer for Hasher {
    type Ok = Structure;
    type Error = Error;
    type SerializeSeq = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeMap = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    numbers!(
        serialize_bool: bool,
        serialize_i8: i8,
        serialize_i16: i16,
        serialize_i32: i32,
        serialize_i64: i64,
        serialize_u8: u8,
        serialize_u16: u16,
        serialize_u32: u32,
        serialize_u64: u64,
        serialize_char: char
    );

    fn serialize_i128(self, value: i128) -> Result<Structure, Error> {
        Ok(self.of_type("i128", self.serialize_u128(value as u128)?))
    }

    fn serialize_u128(self, value: u128) -> Result<Structure, Error> {
        Ok(self
            .scalar(mix(value as u64, (value >> 64) as u64))
            .empty_if(value == 0)
            .grown_by(size_of::<u128>()))
    }

    // We hash the bits, so -0.0 differs from 0.0, and a NaN is equal to itself. Between replicas, all
    // NaNs are alike, because x86 and ARM give them different signs, and RON drops their payloads.
    fn serialize_f32(self, value: f32) -> Result<Structure, Error> {
        if self.between.is_between_states() {
            return self.serialize_f64(value.into());
        }
        Ok(self.of_type("f32", self.serialize_u32(value.to_bits())?))
    }

    fn serialize_f64(self, value: f64) -> Result<Structure, Error> {
        /// The quiet NaN without a sign and a payload. `f64::NAN` promises no particular bits.
        const USUAL_NAN: u64 = 0x7ff8 << 48;
        let is_any_nan = value.is_nan() && self.between.is_between_states();
        let bits = if is_any_nan { USUAL_NAN } else { value.to_bits() };
        Ok(self.of_type("f64", self.serialize_u64(bits)?).with_size(9))
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result<Structure, Error> {
        self.serialize_bytes(value.as_bytes())
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Result<Structure, Error> {
        let is_ordered = self.between != Between::Replicas;
        let digest = if is_ordered { mix_bytes(value) } else { hash_in_any_order(value) };
        Ok(self.scalar(digest).empty_if(value.is_empty()).grown_by(value.len()))
    }

    #[inline]
    fn serialize_none(self) -> Result<Structure, Error> {
        Ok(Structure { is_none: true, is_empty: true, ..Structure::new(4).with_size(1) })
    }

    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Result<Structure, Error> {
        let inner = value.serialize(self.inside()?)?;
        let has_nested_none = inner.has_nested_none || inner.is_none;
        let digest =
            if self.between.may_types_differ() { inner.digest } else { mix(inner.digest, 5) };
        // We inherit `is_empty`, because a field with the value 0 may have become `Some(0)` in
        // another version. The price is that `Between::Versions` cannot tell a field that is
        // `Some(0)` from one that is `None`.
        let is_empty = inner.is_empty && !self.between.is_between_states();
        Ok(Structure { digest, has_nested_none, is_empty, ..inner })
    }

    fn serialize_unit(self) -> Result<Structure, Error> {
        Ok(Structure { is_none: true, is_empty: true, ..Structure::new(6).with_size(1) })
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<Structure, Error> {
        Ok(self.of_type(name, Structure::new(7).empty_if(true)))
    }

    #[inline]
    fn serialize_unit_variant(
        self, _: &'static str, _: u32, variant: &'static str,
    ) -> Result<Structure, Error> {
        Ok(Structure::new(mix(mix_bytes(variant.as_bytes()), 8)).grown_by(variant.len()))
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, name: &'static str, value: &V,
    ) -> Result<Structure, Error> {
        Ok(self.of_type(name, value.serialize(self.inside()?)?))
    }

    #[inline]
    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self, _: &'static str, _: u32, variant: &'static str, value: &V,
    ) -> Result<Structure, Error> {
        let inner = value.serialize(self.inside()?)?;
        let digest = mix(inner.digest, mix_bytes(variant.as_bytes()));
        Ok(Structure { digest, is_empty: false, is_none: false, ..inner }
            .grown_by(HEADER_BYTES + variant.len()))
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Parts, Error> {
        Ok(Parts { skips_empty: false, ..self.parts(9, "")? })
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts, Error> {
        self.parts(10, "")
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts, Error> {
        self.parts(10, name)
    }

    #[inline]
    fn serialize_tuple_variant(
        self, _: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts, Error> {
        self.variant(mix(mix_bytes(variant.as_bytes()), 11), "")
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Parts, Error> {
        let mut parts = self.parts(MAP, "")?;
        // A struct with `#[serde(flatten)]` arrives as a map without a length. In a real map, a key
        // counts even if its value is 0.
        parts.skips_empty &= length.is_none();
        Ok(parts)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, list: I) -> Result<Structure, Error> {
        let mut parts = self.serialize_seq(None)?;
        if is_byte::<I::Item>() && self.between == Between::RoundTrip {
            let sum = sum_of_bytes(list.into_iter(), &BYTE_HASHES);
            // `Between::RoundTrip` cares neither whether the list is empty, nor about its size.
            return Ok(Structure::new(parts.structure.digest.wrapping_add(sum)));
        }
        parts.is_ordered |=
            self.between == Between::Releases && keeps_order(std::any::type_name::<I>());
        for entry in list {
            parts.serialize_element(&entry)?;
        }
        Ok(parts.structure)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self, map: I,
    ) -> Result<Structure, Error> {
        let map = map.into_iter();
        let (length, _) = map.size_hint();
        let mut parts = self.serialize_map(Some(length))?;
        for (key, value) in map {
            parts.serialize_entry(&key, &value)?;
        }
        Ok(parts.structure)
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts, Error> {
        // Another version may use `#[serde(flatten)]`, which turns this struct into a map.
        self.parts(if self.between.may_types_differ() { MAP } else { 13 }, name)
    }

    #[inline]
    fn serialize_struct_variant(
        self, _: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts, Error> {
        self.variant(mix(mix_bytes(variant.as_bytes()), 14), variant)
    }
}

impl SerializeSeq for Parts {
    type Ok = Structure;
    type Error = Error;

    fn serialize_element<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        self.structure.is_empty = false;
        if self.is_ordered {
            return self.in_order(value);
        }
        let entry = self.hash(value)?;
        self.in_any_order(0, entry);
        Ok(())
    }

    fn end(self) -> Result<Structure, Error> {
        Ok(self.structure)
    }
}

impl SerializeMap for Parts {
    type Ok = Structure;
    type Error = Error;

    fn serialize_key<V: Serialize + ?Sized>(&mut self, key: &V) -> Result<(), Error> {
        self.key = self.hash(key)?.digest;
        Ok(())
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        let value = self.hash(value)?;
        self.in_any_order(self.key, value);
        Ok(())
    }

    fn end(self) -> Result<Structure, Error> {
        Ok(self.structure)
    }
}

/// Implements the traits for compound values whose parts have a fixed order.
macro_rules! ordered {
    ($($trait:ident: $function:ident),*) => {$(
        impl ser::$trait for Parts {
            type Ok = Structure;
            type Error = Error;

            fn $function<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
                self.in_order(value)
            }

            fn end(self) -> Result<Structure, Error> {
                Ok(self.structure)
            }
        }
    )*};
}

/// Implements the traits for compound values with named fields.
macro_rules! named {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Parts {
            type Ok = Structure;
            type Error = Error;

            #[inline(always)]
            fn serialize_field<V: Serialize + ?Sized>(
                &mut self, name: &'static str, value: &V,
            ) -> Result<(), Error> {
                self.field(name, value)
            }

            fn end(self) -> Result<Structure, Error> {
                Ok(self.structure)
            }
        }
    )*};
}

ordered!(
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field
);
named!(SerializeStruct, SerializeStructVariant);

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, HashMap, HashSet};

    fn hash(value: &impl Serialize, between: Between) -> u64 {
        structure_of(value, between, 9).unwrap().digest
    }

    #[track_caller]
    fn assert_different<V: Serialize>(one: V, other: V) {
        for between in [Between::SameProgram, Between::Versions] {
            assert_ne!(hash(&one, between), hash(&other, between));
        }
    }

    #[test]
    fn the_same_parts_in_other_field_paths_are_another_value() {
        assert_different((1, 2), (2, 1));
        assert_different(12, 21);
        assert_different(vec![1, 2, 3], vec![3, 2, 1]);
        assert_different(vec![0, 1], vec![1, 0]);
        assert_different(vec![vec![1], vec![]], vec![vec![], vec![1]]);
        assert_different(
            BTreeMap::from([("a", 1), ("b", 2)]),
            BTreeMap::from([("a", 2), ("b", 1)]),
        );
        assert_different(BTreeMap::from([("a", 0)]), BTreeMap::from([("b", 0)]));
    }

    #[test]
    fn the_size_is_a_little_more_than_the_encoding_takes() {
        let orders = Vec::from_iter((0..100).map(|number| Order { number, name: "a long name" }));
        let size = structure_of(&orders, Between::Replicas, 9).unwrap().size as usize;
        let encoded = rmp_serde::to_vec_named(&orders).unwrap().len();
        assert!((encoded..2 * encoded).contains(&size), "{size} for {encoded}");
    }

    #[test]
    fn maps_are_unordered() {
        let map = || (0..100).zip(0..).collect::<HashMap<u8, u8>>();
        for between in [Between::SameProgram, Between::Versions, Between::RoundTrip] {
            assert_eq!(hash(&map(), between), hash(&map(), between));
        }
    }

    #[test]
    fn hash_sets_differ_but_survive_a_round_trip() {
        let set = || (0..100).collect::<HashSet<u8>>();
        assert_different(set(), set());
        assert_eq!(hash(&set(), Between::RoundTrip), hash(&set(), Between::RoundTrip));
    }

    #[derive(serde::Serialize)]
    struct Order {
        number: u32,
        name: &'static str,
    }

    #[derive(serde::Serialize)]
    struct NextOrder {
        name: Option<&'static str>,
        labels: Vec<u32>,
        number: u64,
    }

    #[test]
    fn a_result_means_the_same_to_another_version() {
        let order = hash(&Order { number: 1, name: "a" }, Between::Versions);
        let next = |number, labels: &[u32]| {
            let next = NextOrder { name: Some("a"), labels: labels.to_vec(), number };
            hash(&next, Between::Versions)
        };
        assert_eq!(order, next(1, &[]));
        assert_ne!(order, next(2, &[]));
        assert_ne!(order, next(1, &[0]));
        assert_ne!(hash(&Some(0), Between::Versions), hash(&None::<u32>, Between::Versions));
    }

    #[test]
    fn a_flattened_struct_may_get_a_field_too() {
        #[derive(serde::Serialize)]
        struct Flattened {
            #[serde(flatten)]
            order: Order,
            is_urgent: bool,
        }
        let order = || Order { number: 1, name: "a" };
        let flattened = Flattened { order: order(), is_urgent: false };
        assert_eq!(hash(&order(), Between::Versions), hash(&flattened, Between::Versions));
    }
}
