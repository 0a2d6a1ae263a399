//! Deserializes the compact format, provided that the reader's type matches the writer's.
//!
//! A visitor gets the same calls as it would from MessagePack, so it builds the same value. In
//! particular, we present a struct as a map, because only then does serde fill in a skipped field.
//! If a value would have to be converted or ignored, we fail, and the caller uses a translation.

use super::input::Input;
use super::{MAX_LEVELS, Mismatch, require, tag};
use crate::byte_list::{from_bytes, is_byte_list};
use serde::de::value::{BorrowedStrDeserializer, SeqDeserializer};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Visitor};
use serde::de::{EnumAccess, MapAccess, SeqAccess, VariantAccess};

type Names = &'static [&'static str];

/// Returns the value, and the input that follows it.
#[inline]
pub(super) fn read<'de, V: Deserialize<'de>>(
    input: Input<'de>,
) -> Result<(V, Input<'de>), Mismatch> {
    let mut reader = Reader { input, structs: Vec::new(), depth: 0 };
    Ok((reader.value()?, reader.input))
}

struct Reader<'de> {
    input: Input<'de>,
    /// The field names of each struct that we have seen so far, indexed by the struct's number.
    structs: Vec<Vec<&'static str>>,
    depth: usize,
}

impl<'de> Reader<'de> {
    /// Reads a `V`. Serde would fill a `Vec<u8>` byte by byte, so we copy it in one piece instead.
    #[inline(always)]
    fn value<V: Deserialize<'de>>(&mut self) -> Result<V, Mismatch> {
        if is_byte_list::<V>() && self.input.skip(tag::BYTES) {
            return from_bytes(self.input.bytes()?).ok_or(Mismatch);
        }
        V::deserialize(self)
    }

    #[inline(always)]
    fn nested<V>(
        &mut self, read: impl FnOnce(&mut Self) -> Result<V, Mismatch>,
    ) -> Result<V, Mismatch> {
        require(self.depth < MAX_LEVELS)?;
        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }

    /// Runs `visit`, and fails unless it reads exactly `length` entries.
    #[inline(always)]
    fn entries<V>(
        &mut self, length: usize, visit: impl FnOnce(&mut Entries<'_, 'de>) -> Result<V, Mismatch>,
    ) -> Result<V, Mismatch> {
        self.nested(|reader| {
            let mut entries = Entries { reader, left: length };
            let value = visit(&mut entries)?;
            require(entries.left == 0)?;
            Ok(value)
        })
    }

    /// Reads a name and looks it up in `known`, which is quicker than validating it as UTF-8.
    #[inline]
    fn name(&mut self, known: Names, likely_at: usize) -> Result<&'static str, Mismatch> {
        let name = self.input.name()?;
        let is_it = |known: &&&str| known.as_bytes() == name;
        let found = known.get(likely_at).filter(is_it).or_else(|| known.iter().find(is_it));
        found.copied().ok_or(Mismatch)
    }

    #[inline]
    fn wide_number(&mut self) -> Result<[u8; 16], Mismatch> {
        require(self.input.skip(tag::BYTES))?;
        self.input.bytes()?.try_into().map_err(|_| Mismatch)
    }
}

/// Implements several `deserialize_*` methods by forwarding them to `$target`.
macro_rules! forward {
    ($target:ident: $($method:ident($($type:ty),*))*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $(_: $type,)* visitor: V) -> Result<V::Value, Mismatch> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Mismatch;

    forward!(deserialize_u64: deserialize_u8() deserialize_u16() deserialize_u32());
    forward!(deserialize_u64: deserialize_i8() deserialize_i16() deserialize_i32());
    forward!(deserialize_u64: deserialize_i64() deserialize_f32() deserialize_f64());
    forward!(deserialize_u64: deserialize_bool() deserialize_unit());
    forward!(deserialize_any: deserialize_char() deserialize_str() deserialize_string());
    forward!(deserialize_any: deserialize_bytes() deserialize_byte_buf() deserialize_identifier());
    forward!(deserialize_seq: deserialize_tuple(usize));
    forward!(deserialize_seq: deserialize_tuple_struct(&'static str, usize));

    /// Only supports strings and scalars. For a struct or an enum, we need the list of names that
    /// serde passes to `deserialize_struct` or `deserialize_enum`.
    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        if self.input.skip(tag::TEXT) {
            return visitor.visit_borrowed_str(self.input.text()?);
        }
        if self.input.skip(tag::BYTES) {
            return visitor.visit_borrowed_bytes(self.input.bytes()?);
        }
        self.deserialize_u64(visitor)
    }

    #[inline]
    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.input.byte()? {
            number @ ..=tag::MAX_SMALL => visitor.visit_u8(number),
            tag::UNSIGNED => visitor.visit_u64(self.input.varint()?),
            tag::NEGATIVE => visitor.visit_i64(self.input.negative()?),
            tag::F32 => visitor.visit_f32(f32::from_le_bytes(self.input.array()?)),
            tag::F64 => visitor.visit_f64(f64::from_le_bytes(self.input.array()?)),
            tag::FALSE => visitor.visit_bool(false),
            tag::TRUE => visitor.visit_bool(true),
            tag::NIL => visitor.visit_unit(),
            _ => Err(Mismatch),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        visitor.visit_u128(u128::from_be_bytes(self.wide_number()?))
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        visitor.visit_i128(i128::from_be_bytes(self.wide_number()?))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Mismatch> {
        Err(Mismatch)
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        if self.input.skip(tag::NIL) {
            return visitor.visit_none();
        }
        self.nested(|reader| visitor.visit_some(reader))
    }

    #[inline]
    fn deserialize_unit_struct<V: Visitor<'de>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Mismatch> {
        require(self.input.array()? == [tag::TUPLE, 0])?;
        visitor.visit_unit()
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Mismatch> {
        if self.input.is_next(tag::BYTES) {
            // The newtype may wrap a `Vec<u8>`. So we present it as a list of one entry, which a
            // derived visitor accepts too. That reveals the inner type to `Reader::value`, which
            // can then copy the bytes in one piece.
            return self.entries(1, |entries| visitor.visit_seq(entries));
        }
        self.nested(|reader| visitor.visit_newtype_struct(reader))
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.input.byte()? {
            tag::LIST | tag::TUPLE => {
                let length = self.input.length()?;
                self.entries(length, |entries| visitor.visit_seq(entries))
            }
            tag::BYTES => {
                visitor.visit_seq(SeqDeserializer::new(self.input.bytes()?.iter().copied()))
            }
            _ => Err(Mismatch),
        }
    }

    #[inline]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        require(self.input.skip(tag::MAP))?;
        let length = self.input.length()?;
        self.entries(length, |entries| visitor.visit_map(entries))
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self, _: &'static str, known: Names, visitor: V,
    ) -> Result<V::Value, Mismatch> {
        self.nested(|reader| match reader.input.byte()? {
            tag::NEW_STRUCT => {
                let names = Vec::with_capacity(known.len());
                let mut fields = NewFields { reader, known, names, has_ended: false };
                let value = visitor.visit_map(&mut fields)?;
                require(fields.has_ended)?;
                fields.reader.structs.push(fields.names);
                Ok(value)
            }
            tag::STRUCT => {
                let number = usize::from(reader.input.byte()?);
                // We move the names out while we read the fields. No nested value can need them,
                // because the writer refuses recursive types.
                let names = std::mem::take(reader.structs.get_mut(number).ok_or(Mismatch)?);
                let mut fields = KnownFields { reader, names: names.iter() };
                let value = visitor.visit_map(&mut fields)?;
                require(fields.names.len() == 0)?;
                reader.structs[number] = names;
                Ok(value)
            }
            _ => Err(Mismatch),
        })
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self, _: &'static str, known: Names, visitor: V,
    ) -> Result<V::Value, Mismatch> {
        let has_data = self.input.skip(tag::VARIANT);
        require(has_data || self.input.skip(tag::UNIT_VARIANT))?;
        let name = self.name(known, 0)?;
        self.nested(|reader| visitor.visit_enum(Variant { reader, name, has_data }))
    }
}

/// The entries of a list, a tuple or a map.
struct Entries<'a, 'de> {
    reader: &'a mut Reader<'de>,
    left: usize,
}

impl<'de> Entries<'_, 'de> {
    #[inline(always)]
    fn next<V>(
        &mut self, read: impl FnOnce(&mut Reader<'de>) -> Result<V, Mismatch>,
    ) -> Result<Option<V>, Mismatch> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        read(self.reader).map(Some)
    }
}

impl<'de> SeqAccess<'de> for Entries<'_, 'de> {
    type Error = Mismatch;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, Mismatch> {
        self.next(|reader| seed.deserialize(reader))
    }

    #[inline]
    fn next_element<V: Deserialize<'de>>(&mut self) -> Result<Option<V>, Mismatch> {
        self.next(Reader::value)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// The part of `MapAccess` that reads the value of an entry or a field.
macro_rules! next_value {
    () => {
        type Error = Mismatch;

        #[inline]
        fn next_value_seed<S: DeserializeSeed<'de>>(
            &mut self, seed: S,
        ) -> Result<S::Value, Mismatch> {
            seed.deserialize(&mut *self.reader)
        }

        #[inline]
        fn next_value<V: Deserialize<'de>>(&mut self) -> Result<V, Mismatch> {
            self.reader.value()
        }
    };
}

impl<'de> MapAccess<'de> for Entries<'_, 'de> {
    next_value!();

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, Mismatch> {
        self.next(|reader| seed.deserialize(reader))
    }

    #[inline]
    fn next_entry<K: Deserialize<'de>, V: Deserialize<'de>>(
        &mut self,
    ) -> Result<Option<(K, V)>, Mismatch> {
        self.next(|reader| Ok((reader.value()?, reader.value()?)))
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// The fields of a struct that occurs for the first time, and so comes with their names.
struct NewFields<'a, 'de> {
    reader: &'a mut Reader<'de>,
    known: Names,
    names: Vec<&'static str>,
    has_ended: bool,
}

impl<'de> MapAccess<'de> for NewFields<'_, 'de> {
    next_value!();

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, Mismatch> {
        while !self.has_ended && !self.reader.input.skip(tag::END) {
            let name = self.reader.name(self.known, self.names.len())?;
            self.names.push(name);
            if !self.reader.input.skip(tag::SKIPPED) {
                return seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some);
            }
        }
        self.has_ended = true;
        Ok(None)
    }
}

/// The fields of a struct that has occurred before, so the input only has their values.
struct KnownFields<'a, 'de> {
    reader: &'a mut Reader<'de>,
    names: std::slice::Iter<'a, &'static str>,
}

impl<'de> MapAccess<'de> for KnownFields<'_, 'de> {
    next_value!();

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, Mismatch> {
        for name in &mut self.names {
            if !self.reader.input.skip(tag::SKIPPED) {
                return seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some);
            }
        }
        Ok(None)
    }
}

struct Variant<'a, 'de> {
    reader: &'a mut Reader<'de>,
    name: &'static str,
    has_data: bool,
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Mismatch;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Mismatch> {
        seed.deserialize(BorrowedStrDeserializer::new(self.name)).map(|variant| (variant, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Mismatch;

    #[inline]
    fn unit_variant(self) -> Result<(), Mismatch> {
        require(!self.has_data)
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Mismatch> {
        require(self.has_data)?;
        seed.deserialize(self.reader)
    }

    #[inline]
    fn newtype_variant<V: Deserialize<'de>>(self) -> Result<V, Mismatch> {
        require(self.has_data)?;
        self.reader.value()
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Mismatch> {
        require(self.has_data)?;
        self.reader.deserialize_seq(visitor)
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self, known: Names, visitor: V,
    ) -> Result<V::Value, Mismatch> {
        require(self.has_data)?;
        self.reader.deserialize_struct("", known, visitor)
    }
}
