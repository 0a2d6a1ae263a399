//! Checks the depth of a value before it is serialized, with a serializer that writes nothing and
//! gives up as soon as it is too far down. It also refuses a value that skips one of its fields.
//! Postcard would read the next field in its place, and with bad luck, that succeeds.

use super::Error;
use serde::ser::{self, Serialize, Serializer};
use std::fmt::Display;

/// Fails if the value has more than this many levels, or skips a field.
pub(super) fn check(value: &impl Serialize, levels: usize) -> Result<(), Error> {
    value.serialize(Probe { levels })
}

#[derive(Clone, Copy)]
struct Probe {
    /// How many more levels we may enter.
    levels: usize,
}

impl Probe {
    fn enter(self, content: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        let levels = self.levels.checked_sub(1).ok_or(Error::TooDeep)?;
        content.serialize(Probe { levels })
    }
}

impl ser::Error for Error {
    fn custom<M: Display>(_: M) -> Error {
        Error::Unreadable
    }
}

/// Methods for values that cannot contain others.
macro_rules! leaves {
    ($($method:ident($($type:ty),*))*) => {$(
        fn $method(self, $(_: $type),*) -> Result<(), Error> {
            Ok(())
        }
    )*};
}

/// Methods for values that contain exactly one other.
macro_rules! wrappers {
    ($($method:ident($($type:ty),*))*) => {$(
        fn $method<V: Serialize + ?Sized>(self, $(_: $type,)* content: &V) -> Result<(), Error> {
            self.enter(content)
        }
    )*};
}

/// Methods that begin a value with any number of parts.
macro_rules! containers {
    ($($kind:ident: $method:ident($($type:ty),*))*) => {$(
        type $kind = Probe;

        fn $method(self, $(_: $type),*) -> Result<Probe, Error> {
            Ok(self)
        }
    )*};
}

/// Implements the traits through which those parts arrive. Each listed method checks one part, a
/// level further down. `refuse skip_field` also implements `skip_field`, and makes it fail.
macro_rules! parts {
    ($($kind:ident { $($method:ident($($type:ty)?))* $(, refuse $skip:ident)? })*) => {$(
        impl ser::$kind for Probe {
            type Ok = ();
            type Error = Error;

            $(fn $method<V: Serialize + ?Sized>(
                &mut self, $(_: $type,)? part: &V,
            ) -> Result<(), Error> {
                self.enter(part)
            })*

            $(fn $skip(&mut self, _: &'static str) -> Result<(), Error> {
                Err(Error::Unreadable)
            })?

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

impl Serializer for Probe {
    type Ok = ();
    type Error = Error;

    leaves! {
        serialize_none() serialize_unit() serialize_bool(bool) serialize_char(char)
        serialize_f32(f32) serialize_f64(f64) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128)
        serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    wrappers! {
        serialize_some()
        serialize_newtype_struct(&'static str)
        serialize_newtype_variant(&'static str, u32, &'static str)
    }

    containers! {
        SerializeSeq: serialize_seq(Option<usize>)
        SerializeMap: serialize_map(Option<usize>)
        SerializeTuple: serialize_tuple(usize)
        SerializeStruct: serialize_struct(&'static str, usize)
        SerializeTupleStruct: serialize_tuple_struct(&'static str, usize)
        SerializeTupleVariant: serialize_tuple_variant(&'static str, u32, &'static str, usize)
        SerializeStructVariant: serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    /// Types must take the same path as they do with postcard.
    fn is_human_readable(&self) -> bool {
        false
    }
}

parts! {
    SerializeSeq { serialize_element() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeTuple { serialize_element() }
    SerializeStruct { serialize_field(&'static str), refuse skip_field }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeStructVariant { serialize_field(&'static str), refuse skip_field }
}
