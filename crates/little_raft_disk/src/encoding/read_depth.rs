//! Limits the depth of a value while it is being deserialized.
//!
//! In serde, a type and a format call each other through a chain of helper objects: a deserializer
//! calls a visitor with an accessor, which calls a seed with the next deserializer. [`Limited`]
//! wraps each link of that chain in turn, and so carries the number of levels that are left all the
//! way down. Nearly everything here just forwards a call. The counting happens in the five methods
//! of the visitor that enter a nested value.

use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess};
use serde::de::{VariantAccess, Visitor};
use std::cell::Cell;
use std::fmt;

pub(super) struct Limited<'a, I> {
    inner: I,
    budget: Budget<'a>,
}

#[derive(Clone, Copy)]
struct Budget<'a> {
    levels: usize,
    /// Postcard discards the text of our error, so this is how the caller learns the reason.
    is_exceeded: &'a Cell<bool>,
}

impl<'a, I> Limited<'a, I> {
    pub(super) fn new(inner: I, levels: usize, is_exceeded: &'a Cell<bool>) -> Self {
        Budget { levels, is_exceeded }.wrap(inner)
    }
}

impl<'a> Budget<'a> {
    fn wrap<I>(self, inner: I) -> Limited<'a, I> {
        Limited { inner, budget: self }
    }

    /// Wraps something that is one level further down.
    fn enter<I, E: Error>(self, inner: I) -> Result<Limited<'a, I>, E> {
        let Some(levels) = self.levels.checked_sub(1) else {
            self.is_exceeded.set(true);
            return Err(E::custom(super::Error::TooDeep));
        };
        Ok(Budget { levels, ..self }.wrap(inner))
    }
}

/// Forwards methods whose last argument is a visitor, and wraps that visitor.
macro_rules! forward_with_visitor {
    ($($method:ident($($name:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self, $($name: $type,)* visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.inner.$method($($name,)* self.budget.wrap(visitor))
        }
    )*};
}

/// Forwards methods for values that cannot contain others.
macro_rules! forward_leaves {
    ($($method:ident($($name:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self, $($name: $type)?) -> Result<Self::Value, E> {
            self.inner.$method($($name)?)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Limited<'_, D> {
    type Error = D::Error;

    forward_with_visitor! {
        deserialize_any() deserialize_ignored_any() deserialize_identifier()
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_unit() deserialize_option() deserialize_seq() deserialize_map()
        deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Limited<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    forward_leaves! {
        visit_none() visit_unit() visit_bool(v: bool) visit_char(v: char)
        visit_f32(v: f32) visit_f64(v: f64)
        visit_i8(v: i8) visit_i16(v: i16) visit_i32(v: i32) visit_i64(v: i64) visit_i128(v: i128)
        visit_u8(v: u8) visit_u16(v: u16) visit_u32(v: u32) visit_u64(v: u64) visit_u128(v: u128)
        visit_str(v: &str) visit_borrowed_str(v: &'de str) visit_string(v: String)
        visit_bytes(v: &[u8]) visit_borrowed_bytes(v: &'de [u8]) visit_byte_buf(v: Vec<u8>)
    }

    fn visit_some<D: Deserializer<'de>>(self, content: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(self.budget.enter(content)?)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, content: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(self.budget.enter(content)?)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, content: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(self.budget.enter(content)?)
    }

    fn visit_map<A: MapAccess<'de>>(self, content: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(self.budget.enter(content)?)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, content: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(self.budget.enter(content)?)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Limited<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.budget.wrap(deserializer))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.budget.wrap(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self, seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(self.budget.wrap(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.budget.wrap(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Limited<'a, A> {
    type Error = A::Error;
    type Variant = Limited<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self, seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        // The tag is only a number, so this seed needs no wrapper.
        let (tag, variant) = self.inner.variant_seed(seed)?;
        Ok((tag, self.budget.wrap(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    forward_with_visitor! {
        tuple_variant(len: usize)
        struct_variant(fields: &'static [&'static str])
    }

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(self.budget.wrap(seed))
    }
}
