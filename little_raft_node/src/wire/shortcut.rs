//! Loads a large state faster than `rmp_serde` alone.
//!
//! `rmp_serde` copies each text that it reads from a file, also the name of each field. That takes a third of its time.
//! [`Shortcut`] reads short texts in the buffer of the file. To reach them, it also reads the lists, maps and options
//! around them. It leaves everything else to `rmp_serde`.

use rmp::Marker;
use rmp::decode::{read_array_len, read_map_len};
use rmp_serde::MSGPACK_EXT_STRUCT_NAME;
use rmp_serde::config::{DefaultConfig, HumanReadableConfig};
use rmp_serde::decode::{Error, ReadReader};
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::io::{BufRead, BufReader, Read};

type Buffer<'a> = BufReader<&'a mut dyn Read>;
type Library<'a> =
    rmp_serde::Deserializer<ReadReader<Buffer<'a>>, HumanReadableConfig<DefaultConfig>>;

/// What is nested more deeply is left to `rmp_serde`, which has a limit for that.
const MAX_DEPTH: usize = 100;

/// Reads MessagePack. Returns the value, and the rest of the input.
pub(crate) fn read_named<V: DeserializeOwned>(from: Buffer<'_>) -> Result<(V, Buffer<'_>), Error> {
    let mut library = rmp_serde::Deserializer::new(from).with_human_readable();
    library.set_max_depth(usize::MAX);
    let value = V::deserialize(Shortcut { library: &mut library, depth: 0, expected: "" })?;
    Ok((value, library.into_inner()))
}

/// Reads one value.
struct Shortcut<'a, 'b> {
    library: &'a mut Library<'b>,
    /// How many lists and maps are around it.
    depth: usize,
    /// If the value is this text, it needs no check whether it is UTF-8.
    expected: &'static str,
}

/// The entries of a list or a map.
struct Entries<'a, 'b> {
    outer: Shortcut<'a, 'b>,
    left: u32,
    /// In a struct: the names of the fields that are expected next.
    fields: &'static [&'static str],
}

impl<'a, 'b> Shortcut<'a, 'b> {
    /// The kind of the value, if it is in the buffer already.
    fn marker(&self) -> Option<Marker> {
        self.library.get_ref().buffer().first().copied().map(Marker::from_u8)
    }

    /// Reads a short text, a list or a map, or a struct with these fields. Calls `otherwise` for other values.
    #[inline]
    fn read<'de, V: Visitor<'de>>(
        self, fields: &'static [&'static str], visitor: V,
        otherwise: impl FnOnce(&mut Library<'b>, V) -> Result<V::Value, Error>,
    ) -> Result<V::Value, Error> {
        let marker = self.marker();
        let from = self.library.get_mut();
        match marker {
            _ if self.depth >= MAX_DEPTH => otherwise(self.library, visitor),
            Some(Marker::FixStr(length)) => {
                let end = 1 + usize::from(length);
                let text = match from.buffer().get(1..end) {
                    Some(bytes) if bytes == self.expected.as_bytes() => Some(self.expected),
                    bytes => bytes.and_then(|bytes| str::from_utf8(bytes).ok()),
                };
                let Some(text) = text else { return otherwise(self.library, visitor) };
                let value = visitor.visit_str(text);
                from.consume(end);
                value
            }
            Some(Marker::FixArray(_) | Marker::Array16 | Marker::Array32) => {
                let length = read_array_len(from)?;
                self.read_entries(length, fields, |entries| visitor.visit_seq(entries))
            }
            Some(Marker::FixMap(_) | Marker::Map16 | Marker::Map32) => {
                let length = read_map_len(from)?;
                self.read_entries(length, fields, |entries| visitor.visit_map(entries))
            }
            _ => otherwise(self.library, visitor),
        }
    }

    fn read_entries<R>(
        self, length: u32, fields: &'static [&'static str],
        visit: impl FnOnce(&mut Entries<'a, 'b>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let mut entries = Entries { outer: self, left: length, fields };
        let value = visit(&mut entries)?;
        if entries.left > 0 {
            return Err(Error::LengthMismatch(length - entries.left));
        }
        Ok(value)
    }
}

impl<'b> Entries<'_, 'b> {
    fn inner(&mut self, expected: &'static str) -> Shortcut<'_, 'b> {
        Shortcut { library: self.outer.library, depth: self.outer.depth + 1, expected }
    }
}

/// Methods that try the shortcut first.
macro_rules! by_shortcut {
    ($($method:ident($($name:ident: $type:ty),*)),*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Error> {
            self.read(&[], visitor, |library, visitor| library.$method($($name,)* visitor))
        }
    )*};
}

/// Methods that are left to `rmp_serde`.
macro_rules! by_library {
    ($($method:ident($($name:ident: $type:ty),*)),*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Error> {
            self.library.$method($($name,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Shortcut<'_, '_> {
    type Error = Error;

    by_shortcut! {
        deserialize_any(), deserialize_identifier(), deserialize_str(), deserialize_string(),
        deserialize_seq(), deserialize_map(), deserialize_tuple(length: usize)
    }

    by_library! {
        deserialize_i8(), deserialize_i16(), deserialize_i32(), deserialize_i64(), deserialize_i128(),
        deserialize_u8(), deserialize_u16(), deserialize_u32(), deserialize_u64(), deserialize_u128(),
        deserialize_f32(), deserialize_f64(), deserialize_bool(), deserialize_char(),
        deserialize_bytes(), deserialize_byte_buf(), deserialize_ignored_any(), deserialize_unit(),
        deserialize_unit_struct(name: &'static str),
        deserialize_tuple_struct(name: &'static str, length: usize),
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self, name: &'static str, fields: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        self.read(fields, visitor, |library, visitor| {
            library.deserialize_struct(name, fields, visitor)
        })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.marker() {
            None | Some(Marker::Null) => self.library.deserialize_option(visitor),
            Some(_) => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self, name: &'static str, visitor: V,
    ) -> Result<V::Value, Error> {
        if name == MSGPACK_EXT_STRUCT_NAME {
            return self.library.deserialize_newtype_struct(name, visitor);
        }
        visitor.visit_newtype_struct(self)
    }
}

impl<'de> SeqAccess<'de> for Entries<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        let field = self.fields.split_off_first().copied().unwrap_or_default();
        seed.deserialize(self.inner(field)).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left as usize)
    }
}

impl<'de> MapAccess<'de> for Entries<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.inner(""))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Name(String);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Seat {
        Free,
        Held { by: Name },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Hall {
        names: Vec<Option<Name>>,
        seats: BTreeMap<(u8, char), Option<Seat>>,
        numbers: (u128, i64, f32, Vec<u8>),
        address: IpAddr,
        anything: Value,
    }

    fn write(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        let to = rmp_serde::Serializer::new(&mut bytes);
        value.serialize(&mut to.with_struct_map().with_human_readable()).unwrap();
        bytes
    }

    /// Reads with a buffer of this size, which is filled already. Returns the rest too.
    fn read<V: DeserializeOwned>(mut bytes: &[u8], buffer: usize) -> Result<(V, Vec<u8>), String> {
        let mut from: Buffer<'_> = BufReader::with_capacity(buffer, &mut bytes);
        from.fill_buf().unwrap();
        let (value, mut from) = read_named(from).map_err(|error| error.to_string())?;
        let mut rest = Vec::new();
        from.read_to_end(&mut rest).unwrap();
        Ok((value, rest))
    }

    #[test]
    fn a_value_comes_back_wherever_the_buffer_ends() {
        let held = Seat::Held { by: Name("Zoë".into()) };
        let deep = (0..2 * MAX_DEPTH).fold(json!("end"), |inner, _| json!([inner]));
        let hall = Hall {
            names: (0..40).map(|length| (length != 1).then(|| Name("n".repeat(length)))).collect(),
            seats: [((1, 'a'), Some(Seat::Free)), ((1, 'b'), Some(held)), ((2, 'a'), None)].into(),
            numbers: (u128::MAX, -300, 0.5, vec![1, 200]),
            address: [10, 0, 0, 1].into(),
            anything: json!({ "empty": {}, "list": [null, true, 1.5], "deep": deep }),
        };
        let bytes = [write(&hall), b"rest".to_vec()].concat();
        for buffer in (1..100).chain([bytes.len()]) {
            let (copy, rest) = read::<Hall>(&bytes, buffer).unwrap();
            assert_eq!(copy, hall);
            assert_eq!(rest, b"rest");
        }
        for end in 0..bytes.len() - b"rest".len() {
            assert!(read::<Hall>(&bytes[..end], 64).is_err(), "only {end} bytes");
        }
    }

    #[test]
    fn a_struct_may_have_other_fields_than_expected() {
        #[derive(Debug, Default, PartialEq, Deserialize)]
        #[serde(default)]
        struct Job {
            name: u8,
            names: u8,
        }
        let in_other_order = write(&BTreeMap::from([("gone", 1), ("name", 2), ("names", 3)]));
        assert_eq!(read(&in_other_order, 64), Ok((Job { name: 2, names: 3 }, vec![])));
        let with_longer_name = write(&json!({ "names": 3 }));
        assert_eq!(read(&with_longer_name, 64), Ok((Job { name: 0, names: 3 }, vec![])));
        // The text after the struct looks like its next field.
        let with_text = write(&(json!({ "name": 2 }), "names"));
        let expected = (Job { name: 2, names: 0 }, "names".to_string());
        assert_eq!(read(&with_text, 64), Ok((expected, vec![])));
    }

    #[test]
    fn a_tuple_that_has_become_shorter_is_refused() {
        let bytes = write(&(1, 2, 3));
        let of_library = rmp_serde::from_slice::<(u8, u8)>(&bytes).unwrap_err().to_string();
        assert_eq!(read::<(u8, u8)>(&bytes, 64), Err(of_library));
    }
}
