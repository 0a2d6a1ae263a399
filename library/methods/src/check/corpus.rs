//! The corpus: values that methods were given or have returned. They are tried as arguments of
//! other methods: a call can only pay for a ticket if it names one that was sold.

use super::Random;
use rand::RngExt;
use rand::seq::IndexedMutRandom;
use serde::Serialize;
use serde::de::value::Error;
use serde::ser::{
    Error as _, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};
use std::collections::BTreeMap;

/// We do not reuse larger numbers. If a method added them up and returned the sum, the sum could
/// double with each call until it overflowed.
const LARGEST_NUMBER: i128 = 1_000;
/// We do not reuse strings longer than this many bytes.
const MAX_TEXT: usize = 100;
/// How many parts of a value we inspect. Without a limit, we might walk the whole state.
const MOST_PARTS: usize = 50;
/// How many values of each form are kept.
const MOST_VALUES: usize = 30;

/// A value that any type of its form can be made from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Bool(bool),
    Letter(char),
    Number(i128),
    Float(f64),
    Text(String),
    Bytes(Vec<u8>),
    None,
    /// A compound value, made of fields, items, or keys and values.
    Parts {
        form: Form,
        /// The variant's index, or 0 if the value is not an enum.
        variant: u32,
        parts: Vec<Value>,
    },
    /// A value that we do not reuse. We generate a random value in its place.
    Other,
}

impl Value {
    /// Captures a value in full.
    pub(crate) fn whole(value: &impl Serialize) -> Value {
        let mut left = usize::MAX;
        let look = Look { corpus: &mut Corpus::default(), left: &mut left, is_whole: true };
        value.serialize(look).unwrap_or(Value::Other)
    }

    /// Forgets one of the nested values.
    pub(crate) fn forget_one(&mut self, random: &mut Random) {
        let Value::Parts { parts, .. } = self else { return };
        let Some(part) = parts.choose_mut(random) else { return };
        let has_parts = matches!(part, Value::Parts { parts, .. } if !parts.is_empty());
        if has_parts && random.random_ratio(3, 4) {
            part.forget_one(random);
        } else {
            *part = Value::Other;
        }
    }

    pub(crate) fn form(&self) -> Option<Form> {
        match self {
            Value::Number(_) => Some(Form::Number),
            Value::Text(_) => Some(Form::Text),
            Value::Bytes(_) => Some(Form::Bytes),
            Value::Parts { form, .. } => Some(*form),
            // These types have so few values that the generator repeats them anyway.
            Value::Bool(_) | Value::Letter(_) | Value::Float(_) | Value::None | Value::Other => {
                None
            }
        }
    }
}

/// What two values must have in common, so that one can take the place of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    Number,
    Text,
    Bytes,
    List,
    Map,
    /// With this number of items.
    Tuple(usize),
    /// A struct or an enum with this name.
    Named(&'static str),
}

/// The values that have been seen, by their form.
#[derive(Clone, Default)]
pub(crate) struct Corpus {
    values: BTreeMap<Form, Vec<Value>>,
}

impl Corpus {
    /// Adds a value and everything nested in it.
    pub(crate) fn add(&mut self, value: &(impl Serialize + ?Sized)) {
        let mut left = MOST_PARTS;
        // If the value has too many parts, this fails after adding the first ones.
        let _ = value.serialize(Look { corpus: self, left: &mut left, is_whole: false });
    }

    /// One of the values of this form.
    pub(crate) fn choose(&self, form: Form, random: &mut Random) -> Option<&Value> {
        let values = self.values.get(&form)?;
        values.get(random.random_range(0..values.len()))
    }

    fn keep(&mut self, value: &Value) {
        let Some(form) = value.form() else { return };
        let values = self.values.entry(form).or_default();
        if !values.contains(value) {
            if values.len() == MOST_VALUES {
                values.remove(0);
            }
            values.push(value.clone());
        }
    }
}

/// A serializer that inspects a value.
struct Look<'s> {
    corpus: &'s mut Corpus,
    /// How many more parts we may inspect.
    left: &'s mut usize,
    /// Whether to keep large numbers and long strings. We keep them in an example, and in a
    /// `SystemTime`, which cannot be summed.
    is_whole: bool,
}

/// Inspects a compound value.
struct Parts<'s> {
    look: Look<'s>,
    form: Form,
    variant: u32,
    parts: Vec<Value>,
}

impl<'s> Look<'s> {
    fn keep(self, value: Value) -> Result<Value, Error> {
        self.corpus.keep(&value);
        Ok(value)
    }

    fn number(self, number: i128) -> Result<Value, Error> {
        if self.is_whole {
            return Ok(Value::Number(number));
        }
        if !(-LARGEST_NUMBER..=LARGEST_NUMBER).contains(&number) {
            return Ok(Value::Other);
        }
        self.keep(Value::Number(number))
    }

    fn parts(self, form: Form, variant: u32) -> Result<Parts<'s>, Error> {
        Ok(Parts { look: self, form, variant, parts: Vec::new() })
    }
}

impl Parts<'_> {
    fn add(&mut self, part: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        let Look { corpus, left, is_whole } = &mut self.look;
        **left = left.checked_sub(1).ok_or_else(|| Error::custom("it has too many parts"))?;
        self.parts.push(part.serialize(Look { corpus, left, is_whole: *is_whole })?);
        Ok(())
    }

    fn finish(self) -> Result<Value, Error> {
        let Parts { look, form, variant, parts } = self;
        look.keep(Value::Parts { form, variant, parts })
    }
}

macro_rules! numbers {
    ($($serialize:ident $number:ty,)*) => {
        $(fn $serialize(self, number: $number) -> Result<Value, Error> {
            self.number(number.into())
        })*
    };
}

impl<'s> Serializer for Look<'s> {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = Parts<'s>;
    type SerializeTuple = Parts<'s>;
    type SerializeTupleStruct = Parts<'s>;
    type SerializeTupleVariant = Parts<'s>;
    type SerializeMap = Parts<'s>;
    type SerializeStruct = Parts<'s>;
    type SerializeStructVariant = Parts<'s>;

    numbers! {
        serialize_i8 i8,
        serialize_i16 i16,
        serialize_i32 i32,
        serialize_i64 i64,
        serialize_i128 i128,
        serialize_u8 u8,
        serialize_u16 u16,
        serialize_u32 u32,
        serialize_u64 u64,
    }

    fn serialize_u128(self, number: u128) -> Result<Value, Error> {
        self.number(number.try_into().unwrap_or(i128::MAX))
    }

    fn serialize_bool(self, value: bool) -> Result<Value, Error> {
        Ok(Value::Bool(value))
    }

    fn serialize_char(self, letter: char) -> Result<Value, Error> {
        Ok(Value::Letter(letter))
    }

    fn serialize_f32(self, number: f32) -> Result<Value, Error> {
        Ok(Value::Float(number.into()))
    }

    fn serialize_f64(self, number: f64) -> Result<Value, Error> {
        Ok(Value::Float(number))
    }

    fn serialize_str(self, text: &str) -> Result<Value, Error> {
        if text.len() > MAX_TEXT && !self.is_whole {
            return Ok(Value::Other);
        }
        self.keep(Value::Text(text.to_string()))
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<Value, Error> {
        if bytes.len() > MAX_TEXT && !self.is_whole {
            return Ok(Value::Other);
        }
        self.keep(Value::Bytes(bytes.to_vec()))
    }

    fn serialize_none(self) -> Result<Value, Error> {
        Ok(Value::None)
    }

    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Result<Value, Error> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<Value, Error> {
        Ok(Value::Other)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Value, Error> {
        Ok(Value::Other)
    }

    fn serialize_unit_variant(
        self, name: &'static str, variant: u32, _: &'static str,
    ) -> Result<Value, Error> {
        self.parts(Form::Named(name), variant)?.finish()
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, _: &'static str, value: &V,
    ) -> Result<Value, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self, name: &'static str, variant: u32, _: &'static str, value: &V,
    ) -> Result<Value, Error> {
        if (name, variant) == ("Result", 1) && !self.is_whole {
            // Errors are meant for people, so we do not reuse them.
            return Ok(Value::Other);
        }
        let mut parts = self.parts(Form::Named(name), variant)?;
        parts.add(value)?;
        parts.finish()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'s>, Error> {
        self.parts(Form::List, 0)
    }

    fn serialize_tuple(self, length: usize) -> Result<Parts<'s>, Error> {
        self.parts(Form::Tuple(length), 0)
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'s>, Error> {
        self.parts(Form::Named(name), 0)
    }

    fn serialize_tuple_variant(
        self, name: &'static str, variant: u32, _: &'static str, _: usize,
    ) -> Result<Parts<'s>, Error> {
        self.parts(Form::Named(name), variant)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts<'s>, Error> {
        self.parts(Form::Map, 0)
    }

    fn serialize_struct(mut self, name: &'static str, _: usize) -> Result<Parts<'s>, Error> {
        self.is_whole |= name == "SystemTime";
        self.parts(Form::Named(name), 0)
    }

    fn serialize_struct_variant(
        self, name: &'static str, variant: u32, _: &'static str, _: usize,
    ) -> Result<Parts<'s>, Error> {
        self.parts(Form::Named(name), variant)
    }

    /// This must match `is_human_readable` in the generator.
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// All the compound serializers just collect their parts.
macro_rules! parts {
    ($($trait:ident $add:ident($($name:ident)?) $($skip:ident)?,)*) => {
        $(impl $trait for Parts<'_> {
            type Ok = Value;
            type Error = Error;

            fn $add<V: Serialize + ?Sized>(
                &mut self, $($name: &'static str,)? part: &V,
            ) -> Result<(), Error> {
                $(let _ = $name;)?
                self.add(part)
            }

            $(fn $skip(&mut self, _: &'static str) -> Result<(), Error> {
                // Add a placeholder for the skipped field, so that later fields keep their
                // positions.
                self.parts.push(Value::None);
                Ok(())
            })?

            fn end(self) -> Result<Value, Error> {
                self.finish()
            }
        })*
    };
}

parts! {
    SerializeSeq serialize_element(),
    SerializeTuple serialize_element(),
    SerializeTupleStruct serialize_field(),
    SerializeTupleVariant serialize_field(),
    SerializeStruct serialize_field(_name) skip_field,
    SerializeStructVariant serialize_field(_name) skip_field,
}

impl SerializeMap for Parts<'_> {
    type Ok = Value;
    type Error = Error;

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Result<(), Error> {
        self.add(key)
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), Error> {
        self.add(value)
    }

    fn end(self) -> Result<Value, Error> {
        self.finish()
    }
}
