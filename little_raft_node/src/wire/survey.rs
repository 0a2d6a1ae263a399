//! Looks through a value without writing it: whether two values are the same, which fields their structs
//! have, and whether MessagePack would change something.

use serde::de::value::Error;
use serde::ser::{self, Serialize, SerializeMap, SerializeSeq};
use std::cell::RefCell;

/// A struct or a variant, and one of its fields.
pub(crate) type Field = (&'static str, &'static str);

/// Why a value with too many levels cannot be written.
pub(crate) const TOO_DEEP: &str = "it is nested too deeply";

/// The digest of each kind of value begins with a number of its own. This is that of maps.
const MAP: u64 = 12;

/// What there is in a value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Survey {
    /// The same for equal values, and almost never for others. The entries of lists and maps count in any
    /// order, because that of a `HashSet`, which serde writes as a list, changes when it is loaded.
    pub(crate) digest: u64,
    /// There is nothing in it: it is 0, or an empty list, or the like.
    is_blank: bool,
    /// There is a `Some(None)` or a `Some(())` in it, which MessagePack writes like `None`.
    pub(crate) has_nested_none: bool,
    /// MessagePack writes it like `None`.
    is_none: bool,
}

/// Looks through a value that is at most so many levels deep.
///
/// # Errors
/// If it is deeper, or cannot be written.
pub(crate) fn survey<V: Serialize + ?Sized>(value: &V, depth: usize) -> Result<Survey, String> {
    value
        .serialize(Look { depth, entries: usize::MAX, fields: None, is_loose: false })
        .map_err(|error| error.to_string())
}

/// A digest that is the same for values that mean the same to another version of the program: fields that hold nothing
/// do not count, because that version may lack them, nor does their order. `Some(1)` is the same as 1.
pub(crate) fn meaning<V: Serialize + ?Sized>(value: &V, depth: usize) -> u64 {
    let look = Look { depth, entries: usize::MAX, fields: None, is_loose: true };
    value.serialize(look).map_or(0, |survey| survey.digest)
}

/// The same as [`survey`], with the fields of all structs. Of most lists and maps, it looks only at the first
/// `entries`.
pub(crate) fn survey_fields<V: Serialize + ?Sized>(
    value: &V, depth: usize, entries: usize,
) -> Result<(Survey, Vec<Field>), String> {
    let fields = RefCell::default();
    let look = Look { depth, entries, fields: Some(&fields), is_loose: false };
    let survey = value.serialize(look).map_err(|error| error.to_string())?;
    Ok((survey, fields.into_inner()))
}

#[derive(Clone, Copy)]
struct Look<'a> {
    /// How many more levels there may be.
    depth: usize,
    /// How many entries of each list and map it looks at.
    entries: usize,
    fields: Option<&'a RefCell<Vec<Field>>>,
    /// See [`meaning`].
    is_loose: bool,
}

/// A value that has others in it.
struct Parts<'a> {
    look: Look<'a>,
    survey: Survey,
    /// The digest of the latest key of a map.
    key: u64,
    /// The name of the struct or the variant.
    name: &'static str,
}

pub(crate) fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x9e37_79b9_7f4a_7c15) * u128::from(b ^ 0xd6e8_feb8_6659_fd93);
    (product as u64) ^ ((product >> 64) as u64)
}

#[inline]
pub(crate) fn mix_bytes(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let digest = words
        .iter()
        .fold(mix(bytes.len() as u64, 1), |digest, word| mix(digest, u64::from_le_bytes(*word)));
    rest.iter().fold(digest, |digest, byte| mix(digest, u64::from(*byte)))
}

impl Survey {
    fn new(digest: u64) -> Survey {
        Survey { digest, is_blank: false, has_nested_none: false, is_none: false }
    }

    fn blank_if(self, is_blank: bool) -> Survey {
        Survey { is_blank, ..self }
    }
}

impl<'a> Look<'a> {
    fn inside(self) -> Result<Look<'a>, Error> {
        let depth = self.depth.checked_sub(1);
        let depth = depth.ok_or_else(|| ser::Error::custom(TOO_DEEP))?;
        Ok(Look { depth, ..self })
    }

    /// Lets the name of the type count. Nothing else may tell two variants of an `untagged` enum apart.
    #[inline]
    fn of_type(self, name: &str, survey: Survey) -> Survey {
        if self.is_loose {
            return survey;
        }
        Survey { digest: mix(survey.digest, mix_bytes(name.as_bytes())), ..survey }
    }

    /// A variant holds something, even if its fields do not.
    fn variant(self, kind: u64, name: &'static str) -> Result<Parts<'a>, Error> {
        let parts = self.parts(kind, name)?;
        Ok(Parts { survey: parts.survey.blank_if(false), ..parts })
    }

    fn parts(self, kind: u64, name: &'static str) -> Result<Parts<'a>, Error> {
        Ok(Parts {
            look: self.inside()?,
            survey: self.of_type(name, Survey::new(kind).blank_if(true)),
            key: 0,
            name,
        })
    }
}

impl Parts<'_> {
    fn look_at<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<Survey, Error> {
        let survey = value.serialize(self.look)?;
        self.survey.has_nested_none |= survey.has_nested_none;
        Ok(survey)
    }

    fn in_order<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        let part = self.look_at(value)?;
        self.survey.digest = mix(self.survey.digest, part.digest);
        self.survey.is_blank &= part.is_blank;
        Ok(())
    }

    fn field<V: Serialize + ?Sized>(&mut self, name: &'static str, value: &V) -> Result<(), Error> {
        if let Some(fields) = self.look.fields {
            let field = (self.name, name);
            let mut fields = fields.borrow_mut();
            // Names are constants, so their places can be compared, which is fast.
            let is_same = |known: &Field| {
                known.0.as_ptr() == field.0.as_ptr() && known.1.as_ptr() == field.1.as_ptr()
            };
            if !fields.iter().any(is_same) {
                fields.push(field);
            }
        }
        let name = mix_bytes(name.as_bytes());
        if self.look.is_loose {
            let part = self.look_at(value)?;
            self.in_any_order(name, part);
            return Ok(());
        }
        self.survey.digest = mix(self.survey.digest, name);
        self.in_order(value)
    }

    /// Adds an entry of a map, or a field whose place does not matter.
    fn in_any_order(&mut self, name: u64, part: Survey) {
        if !(self.look.is_loose && part.is_blank) {
            self.survey.digest = self.survey.digest.wrapping_add(mix(name, part.digest));
            self.survey.is_blank = false;
        }
    }
}

macro_rules! numbers {
    ($($name:ident: $type:ty),*) => {$(
        fn $name(self, value: $type) -> Result<Survey, Error> {
            let survey = Survey::new(mix(value as u64, 3)).blank_if(value as u64 == 0);
            Ok(self.of_type(stringify!($type), survey))
        }
    )*};
}

impl<'a> ser::Serializer for Look<'a> {
    type Ok = Survey;
    type Error = Error;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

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

    fn serialize_i128(self, value: i128) -> Result<Survey, Error> {
        self.serialize_u128(value as u128)
    }

    fn serialize_u128(self, value: u128) -> Result<Survey, Error> {
        Ok(Survey::new(mix(value as u64, (value >> 64) as u64)).blank_if(value == 0))
    }

    // So -0.0 and 0.0 are different, and NaN is equal to itself.
    fn serialize_f32(self, value: f32) -> Result<Survey, Error> {
        Ok(self.of_type("f32", self.serialize_u32(value.to_bits())?))
    }

    fn serialize_f64(self, value: f64) -> Result<Survey, Error> {
        Ok(self.of_type("f64", self.serialize_u64(value.to_bits())?))
    }

    fn serialize_str(self, value: &str) -> Result<Survey, Error> {
        self.serialize_bytes(value.as_bytes())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Survey, Error> {
        Ok(Survey::new(mix_bytes(value)).blank_if(value.is_empty()))
    }

    fn serialize_none(self) -> Result<Survey, Error> {
        Ok(Survey { is_none: true, is_blank: true, ..Survey::new(4) })
    }

    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Result<Survey, Error> {
        let inner = value.serialize(self.inside()?)?;
        let has_nested_none = inner.has_nested_none || inner.is_none;
        let digest = if self.is_loose { inner.digest } else { mix(inner.digest, 5) };
        Ok(Survey { digest, has_nested_none, ..inner })
    }

    fn serialize_unit(self) -> Result<Survey, Error> {
        Ok(Survey { is_none: true, is_blank: true, ..Survey::new(6) })
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<Survey, Error> {
        Ok(self.of_type(name, Survey::new(7).blank_if(true)))
    }

    fn serialize_unit_variant(
        self, _: &'static str, _: u32, variant: &'static str,
    ) -> Result<Survey, Error> {
        Ok(Survey::new(mix(mix_bytes(variant.as_bytes()), 8)))
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, name: &'static str, value: &V,
    ) -> Result<Survey, Error> {
        Ok(self.of_type(name, value.serialize(self.inside()?)?))
    }

    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self, _: &'static str, _: u32, variant: &'static str, value: &V,
    ) -> Result<Survey, Error> {
        let inner = value.serialize(self.inside()?)?;
        let digest = mix(inner.digest, mix_bytes(variant.as_bytes()));
        Ok(Survey { digest, is_blank: false, is_none: false, ..inner })
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, Error> {
        self.parts(9, "")
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, Error> {
        self.parts(10, "")
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, Error> {
        self.parts(10, name)
    }

    fn serialize_tuple_variant(
        self, _: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts<'a>, Error> {
        self.variant(mix(mix_bytes(variant.as_bytes()), 11), "")
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts<'a>, Error> {
        self.parts(MAP, "")
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, list: I) -> Result<Survey, Error> {
        let mut parts = self.serialize_seq(None)?;
        for entry in list.into_iter().take(self.entries) {
            parts.serialize_element(&entry)?;
        }
        Ok(parts.survey)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self, map: I,
    ) -> Result<Survey, Error> {
        let mut parts = self.serialize_map(None)?;
        for (key, value) in map.into_iter().take(self.entries) {
            parts.serialize_entry(&key, &value)?;
        }
        Ok(parts.survey)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, Error> {
        // With `#[serde(flatten)]`, another version may write a map.
        self.parts(if self.is_loose { MAP } else { 13 }, name)
    }

    fn serialize_struct_variant(
        self, _: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts<'a>, Error> {
        self.variant(mix(mix_bytes(variant.as_bytes()), 14), variant)
    }
}

impl SerializeSeq for Parts<'_> {
    type Ok = Survey;
    type Error = Error;

    fn serialize_element<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        let entry = self.look_at(value)?;
        self.survey.digest = self.survey.digest.wrapping_add(mix(entry.digest, 2));
        self.survey.is_blank = false;
        Ok(())
    }

    fn end(self) -> Result<Survey, Error> {
        Ok(self.survey)
    }
}

impl SerializeMap for Parts<'_> {
    type Ok = Survey;
    type Error = Error;

    fn serialize_key<V: Serialize + ?Sized>(&mut self, key: &V) -> Result<(), Error> {
        self.key = self.look_at(key)?.digest;
        Ok(())
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        let value = self.look_at(value)?;
        self.in_any_order(self.key, value);
        Ok(())
    }

    fn end(self) -> Result<Survey, Error> {
        Ok(self.survey)
    }
}

/// What has a fixed order.
macro_rules! ordered {
    ($($trait:ident: $function:ident),*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = Survey;
            type Error = Error;

            fn $function<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
                self.in_order(value)
            }

            fn end(self) -> Result<Survey, Error> {
                Ok(self.survey)
            }
        }
    )*};
}

/// What has fields with names.
macro_rules! named {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = Survey;
            type Error = Error;

            fn serialize_field<V: Serialize + ?Sized>(
                &mut self, name: &'static str, value: &V,
            ) -> Result<(), Error> {
                self.field(name, value)
            }

            fn end(self) -> Result<Survey, Error> {
                Ok(self.survey)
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
        let order = meaning(&Order { number: 1, name: "a" }, 9);
        let next = |number, labels: &[u32]| {
            let next = NextOrder { name: Some("a"), labels: labels.to_vec(), number };
            meaning(&next, 9)
        };
        assert_eq!(order, next(1, &[]));
        assert_ne!(order, next(2, &[]));
        assert_ne!(order, next(1, &[0]));
        assert_ne!(meaning(&Some(0), 9), meaning(&None::<u32>, 9));
    }
}
