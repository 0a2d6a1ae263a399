//! Generates random values of every type that serde can deserialize: the type asks for numbers,
//! strings and lists, and gets random ones.
//!
//! We generate only a few different values, so that calls often have values in common.

use super::Random;
use super::corpus::{Corpus, Form, Value};
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde::de::value::U32Deserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};
use std::any::type_name;
use std::fmt::{self, Display};
use std::ops::Range;

const WORDS: [&str; 4] = ["a", "b", "c", "d"];
/// For types that parse a string, such as dates. The dates are close to [`BEGIN`](super::BEGIN).
const FORMATS: [&str; 10] = [
    "1",
    "2",
    "2027-01-15",
    "2027-01-16",
    "2027-01-15T08:10:00",
    "2027-01-15T08:10:00Z",
    "2027-01-16T08:00:00Z",
    "12:00:00",
    "https://example.com/",
    "a@example.com",
];
const BYTES: [&[u8]; 4] = [b"a", b"b", b"ab", b"0123456789abcdef"];
const FLOATS: [f64; 5] = [0.0, 0.5, 1.0, 2.0, -1.0];

/// How many values a type may reject before we give up.
const TRIES: usize = 200;
/// After this many rejections, we guess that the type wants a string in a particular format.
const TRIES_WITHOUT_FORMATS: usize = 20;
/// We discard a value with more parts than this and try again, because a recursive type could grow
/// forever.
const MOST_PARTS: usize = 200;

/// Generates a value. Parts of it may be values that were seen before.
///
/// # Errors
/// Why the type refuses every value.
pub(crate) fn draw<V: Deserialize<'static>>(
    random: &mut Random, corpus: &Corpus,
) -> Result<V, Refusal> {
    let mut furthest = Refusal::default();
    for tries in 0..TRIES {
        let has_formats = tries >= TRIES_WITHOUT_FORMATS;
        match V::deserialize(&mut Source { random, corpus, planned: None, parts: 0, has_formats }) {
            Ok(value) => return Ok(value),
            // A part that rejects every value always stops us, whereas the parts before it only do
            // so sometimes. So we blame the furthest part that we reached.
            Err(refusal) if refusal.index >= furthest.index => furthest = refusal,
            Err(_) => {}
        }
    }
    Err(furthest)
}

/// Generates a copy of `value` in which each [`Value::Other`] is replaced by a random value.
/// Returns `None` if `V` rejects the result.
pub(crate) fn draw_like<V: Deserialize<'static>>(
    value: &Value, random: &mut Random, corpus: &Corpus,
) -> Option<V> {
    for has_formats in [false, true] {
        let planned = Some(value);
        let mut source = Source { random, corpus, planned, parts: 0, has_formats };
        if let Ok(value) = V::deserialize(&mut source) {
            return Some(value);
        }
    }
    None
}

/// Why a type refuses a value.
#[derive(Debug, Default)]
pub(crate) struct Refusal {
    message: String,
    /// The index of the argument, the index of the part in it that refuses, and so on.
    index: Vec<usize>,
    /// The type of that part.
    part: &'static str,
}

impl Refusal {
    /// The refusal comes from a part of the value, at this index.
    fn inside<Part>(mut self, index: usize) -> Refusal {
        if self.index.is_empty() {
            self.part = type_name::<Part>();
        }
        self.index.insert(0, index);
        self
    }
}

impl Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refusal { message, index, part } = self;
        let Some(argument) = index.first() else { return f.write_str(message) };
        let part = short_name(part);
        write!(
            f,
            "argument {} needs a `{part}`, which rejects the generated values: {message}",
            argument + 1
        )
    }
}

impl std::error::Error for Refusal {}

impl serde::de::Error for Refusal {
    fn custom<T: Display>(message: T) -> Refusal {
        Refusal { message: message.to_string(), ..Refusal::default() }
    }
}

/// The name of a type without the modules.
pub(crate) fn short_name(name: &str) -> String {
    let is_in_path = |letter: char| letter.is_alphanumeric() || "_:".contains(letter);
    let words = name.split_inclusive(|letter| !is_in_path(letter));
    words.filter_map(|word| word.rsplit("::").next()).collect()
}

struct Source<'r> {
    random: &'r mut Random,
    corpus: &'r Corpus,
    /// The next part of the corpus value that we are reusing, if any.
    planned: Option<&'r Value>,
    /// How many parts the value has so far.
    parts: usize,
    /// Whether strings may come from `FORMATS`.
    has_formats: bool,
}

impl<'r> Source<'r> {
    /// A value of this form from the corpus, which is where most values come from.
    fn corpus(&mut self, form: Form) -> Option<&'r Value> {
        let planned = self.planned.take().filter(|planned| planned.form() == Some(form));
        planned.or_else(|| {
            let uses_seen = self.random.random_ratio(3, 4);
            if uses_seen { self.corpus.choose(form, self.random) } else { None }
        })
    }

    fn count_part(&mut self) -> Result<(), Refusal> {
        self.parts += 1;
        if self.parts > MOST_PARTS { Err(Refusal::custom("it has too many parts")) } else { Ok(()) }
    }

    fn unsigned<N: From<u8> + TryFrom<i128>>(&mut self) -> N {
        let small = self.random.random_range(0..5).into();
        self.seen_number().unwrap_or(small)
    }

    fn signed<N: From<i8> + TryFrom<i128>>(&mut self) -> N {
        let small = self.random.random_range(-1..5).into();
        self.seen_number().unwrap_or(small)
    }

    fn seen_number<N: TryFrom<i128>>(&mut self) -> Option<N> {
        match self.corpus(Form::Number) {
            Some(Value::Number(number)) => N::try_from(*number).ok(),
            _ => None,
        }
    }

    fn float(&mut self) -> f64 {
        match self.planned.take() {
            Some(Value::Float(number)) => *number,
            _ => FLOATS[self.random.random_range(0..FLOATS.len())],
        }
    }

    fn text(&mut self) -> &'static str {
        if let Some(Value::Text(text)) = self.corpus(Form::Text) {
            // We leak the string, because the type may borrow it as a `&str`.
            return text.clone().leak();
        }
        let texts: &[&str] = if self.has_formats { &FORMATS } else { &WORDS };
        texts.choose(self.random).copied().unwrap_or_default()
    }

    fn bytes(&mut self) -> &'static [u8] {
        if let Some(Value::Bytes(bytes)) = self.corpus(Form::Bytes) {
            return bytes.clone().leak();
        }
        BYTES.choose(self.random).copied().unwrap_or_default()
    }

    /// The parts of a compound value. If `length` is `None`, we choose a small number of parts.
    fn parts(&mut self, form: Form, length: Option<usize>) -> Result<Parts<'_, 'r>, Refusal> {
        self.count_part()?;
        let drawn = self.random.random_range(0..4);
        let (corpus, drawn) = match self.corpus(form) {
            Some(Value::Parts { parts, .. }) => (parts.as_slice(), parts.len()),
            _ => ([].as_slice(), drawn),
        };
        Ok(Parts { source: self, corpus, left: 0..length.unwrap_or(drawn) })
    }
}

/// Hands a random number to the type.
macro_rules! numbers {
    ($($deserialize:ident $visit:ident $draw:ident,)*) => {
        $(fn $deserialize<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
            self.count_part()?;
            visitor.$visit(self.$draw())
        })*
    };
}

impl Deserializer<'static> for &mut Source<'_> {
    type Error = Refusal;

    numbers! {
        deserialize_u8 visit_u8 unsigned,
        deserialize_u16 visit_u16 unsigned,
        deserialize_u32 visit_u32 unsigned,
        deserialize_u64 visit_u64 unsigned,
        deserialize_u128 visit_u128 unsigned,
        deserialize_i8 visit_i8 signed,
        deserialize_i16 visit_i16 signed,
        deserialize_i32 visit_i32 signed,
        deserialize_i64 visit_i64 signed,
        deserialize_i128 visit_i128 signed,
        deserialize_f64 visit_f64 float,
        deserialize_str visit_borrowed_str text,
        deserialize_string visit_borrowed_str text,
        deserialize_bytes visit_borrowed_bytes bytes,
        deserialize_byte_buf visit_borrowed_bytes bytes,
    }

    fn deserialize_f32<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        visitor.visit_f32(self.float() as f32)
    }

    fn deserialize_bool<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        let planned = self.planned.take();
        let drawn = self.random.random();
        visitor.visit_bool(if let Some(Value::Bool(value)) = planned { *value } else { drawn })
    }

    fn deserialize_char<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        let planned = self.planned.take();
        let drawn = self.random.random_range('a'..='d');
        visitor.visit_char(if let Some(Value::Letter(letter)) = planned { *letter } else { drawn })
    }

    fn deserialize_option<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        self.count_part()?;
        let is_none = match self.planned {
            None | Some(Value::Other) => self.random.random_ratio(1, 4),
            Some(planned) => *planned == Value::None,
        };
        if is_none { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'static>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'static>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Refusal> {
        self.count_part()?;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        visitor.visit_seq(self.parts(Form::List, None)?)
    }

    fn deserialize_tuple<V: Visitor<'static>>(
        self, length: usize, visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_seq(self.parts(Form::Tuple(length), Some(length))?)
    }

    fn deserialize_tuple_struct<V: Visitor<'static>>(
        self, name: &'static str, length: usize, visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_seq(self.parts(Form::Named(name), Some(length))?)
    }

    fn deserialize_struct<V: Visitor<'static>>(
        self, name: &'static str, fields: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_seq(self.parts(Form::Named(name), Some(fields.len()))?)
    }

    fn deserialize_map<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        visitor.visit_map(self.parts(Form::Map, None)?)
    }

    fn deserialize_enum<V: Visitor<'static>>(
        self, name: &'static str, variants: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Refusal> {
        self.count_part()?;
        if variants.is_empty() {
            return Err(Refusal::custom("it has no values"));
        }
        let drawn = self.random.random_range(0..variants.len() as u32);
        let (number, corpus) = match self.corpus(Form::Named(name)) {
            Some(Value::Parts { variant, parts, .. }) => (*variant, parts.as_slice()),
            _ => (drawn, [].as_slice()),
        };
        visitor.visit_enum(Variant { source: self, number, corpus })
    }

    /// The type takes several kinds of values, such as an enum that is `untagged`.
    fn deserialize_any<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        match self.planned {
            Some(Value::Bool(_)) => self.deserialize_bool(visitor),
            Some(Value::Letter(_)) => self.deserialize_char(visitor),
            Some(Value::Number(0..)) => self.deserialize_u64(visitor),
            Some(Value::Number(_)) => self.deserialize_i64(visitor),
            Some(Value::Float(_)) => self.deserialize_f64(visitor),
            Some(Value::Text(_)) => self.deserialize_str(visitor),
            Some(Value::Bytes(_)) => self.deserialize_bytes(visitor),
            Some(Value::None) => visitor.visit_none(),
            Some(Value::Parts { form: Form::Map, .. }) => self.deserialize_map(visitor),
            Some(Value::Parts { form, .. }) => visitor.visit_seq(self.parts(*form, None)?),
            Some(Value::Other) | None => match self.random.random_range(0..3) {
                0 => self.deserialize_str(visitor),
                1 => self.deserialize_u64(visitor),
                _ => self.deserialize_bool(visitor),
            },
        }
    }

    fn deserialize_identifier<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        self.deserialize_str(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Refusal> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The fields of a struct, the items of a list, or the keys and values of a map.
struct Parts<'s, 'r> {
    source: &'s mut Source<'r>,
    /// The parts of the corpus value that we are reusing, if any.
    corpus: &'r [Value],
    left: Range<usize>,
}

impl Parts<'_, '_> {
    fn part<T: DeserializeSeed<'static>>(
        &mut self, index: usize, seed: T,
    ) -> Result<T::Value, Refusal> {
        self.source.planned = self.corpus.get(index);
        seed.deserialize(&mut *self.source).map_err(|refusal| refusal.inside::<T::Value>(index))
    }
}

impl SeqAccess<'static> for Parts<'_, '_> {
    type Error = Refusal;

    fn next_element_seed<T: DeserializeSeed<'static>>(
        &mut self, seed: T,
    ) -> Result<Option<T::Value>, Refusal> {
        self.left.next().map(|index| self.part(index, seed)).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left.len())
    }
}

impl MapAccess<'static> for Parts<'_, '_> {
    type Error = Refusal;

    fn next_key_seed<K: DeserializeSeed<'static>>(
        &mut self, seed: K,
    ) -> Result<Option<K::Value>, Refusal> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'static>>(
        &mut self, seed: V,
    ) -> Result<V::Value, Refusal> {
        let index = self.left.next().unwrap_or_default();
        self.part(index, seed)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left.len().div_ceil(2))
    }
}

/// A value of an enum.
struct Variant<'s, 'r> {
    source: &'s mut Source<'r>,
    number: u32,
    /// The parts of the corpus value that we are reusing, if any.
    corpus: &'r [Value],
}

impl<'s, 'r> Variant<'s, 'r> {
    fn parts(self, length: usize) -> Parts<'s, 'r> {
        Parts { source: self.source, corpus: self.corpus, left: 0..length }
    }
}

impl EnumAccess<'static> for Variant<'_, '_> {
    type Error = Refusal;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'static>>(
        self, seed: V,
    ) -> Result<(V::Value, Self), Refusal> {
        let number: U32Deserializer<Refusal> = self.number.into_deserializer();
        Ok((seed.deserialize(number)?, self))
    }
}

impl VariantAccess<'static> for Variant<'_, '_> {
    type Error = Refusal;

    fn unit_variant(self) -> Result<(), Refusal> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'static>>(
        self, seed: T,
    ) -> Result<T::Value, Refusal> {
        self.parts(1).part(0, seed)
    }

    fn tuple_variant<V: Visitor<'static>>(
        self, length: usize, visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_seq(self.parts(length))
    }

    fn struct_variant<V: Visitor<'static>>(
        self, fields: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_seq(self.parts(fields.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use serde::{Deserialize, Serialize};
    use serde_fmt::to_debug;
    use std::collections::{BTreeMap, HashSet};
    use std::num::NonZeroU32;
    use std::time::{Duration, SystemTime};

    #[derive(Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Number(u8),
        Branch { left: Box<Tree>, right: Box<Tree> },
        Pair(String, NonZeroU32),
    }

    /// Draws many values, and counts how many different ones there are.
    fn count<V: Deserialize<'static> + Serialize>() -> usize {
        let mut random = Random::seed_from_u64(1);
        let mut texts = HashSet::new();
        for _ in 0..1_000 {
            let value: V =
                draw(&mut random, &Corpus::default()).expect("there are values of this type");
            texts.insert(format!("{:?}", to_debug(&value)));
        }
        texts.len()
    }

    #[test]
    fn usual_types_have_several_values() {
        assert_eq!(count::<&str>(), WORDS.len());
        assert_eq!(count::<(u64,)>(), 5);
        assert_eq!(count::<bool>(), 2);
        assert!(count::<Tree>() > 50);
        assert!(count::<BTreeMap<String, Option<i32>>>() > 50);
        assert!(count::<(f32, f64, char, Vec<u8>, Duration)>() > 50);
        assert!(count::<SystemTime>() > 10);
        assert!(count::<std::net::SocketAddr>() > 50);
        assert!(count::<serde_json::Value>() > 5);
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        guest: Option<String>,
        number: u64,
        text: String,
        payment: Payment,
        seats: Vec<u8>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Payment {
        Cash,
        Card { number: u64, pin: Option<u32> },
    }

    #[test]
    fn a_value_like_another_differs_in_one_place() {
        let order = Order {
            guest: None,
            number: u64::from(u32::MAX),
            text: "long".repeat(100),
            payment: Payment::Card { number: 4_711_000, pin: None },
            seats: vec![7, 8],
        };
        let mut random = Random::seed_from_u64(1);
        let mut changes = [0; 5];
        for _ in 0..1_000 {
            let mut value = Value::whole(&(&order,));
            value.forget_one(&mut random);
            let drawn = draw_like::<(Order,)>(&value, &mut random, &Corpus::default());
            let Some((drawn,)) = drawn else { continue };
            let differs = [
                drawn.guest != order.guest,
                drawn.number != order.number,
                drawn.text != order.text,
                drawn.payment != order.payment,
                drawn.seats != order.seats,
            ];
            if differs == [true; 5] {
                // The whole order was forgotten.
                continue;
            }
            assert!(differs.iter().filter(|differs| **differs).count() <= 1, "{drawn:?}");
            for (changes, differs) in changes.iter_mut().zip(differs) {
                *changes += u32::from(differs);
            }
        }
        assert!(changes.iter().all(|changes| *changes > 20), "{changes:?}");
    }

    #[test]
    fn a_type_without_values_says_why() {
        #[derive(Deserialize)]
        enum Never {}
        let refusal =
            draw::<Never>(&mut Random::seed_from_u64(1), &Corpus::default()).err().unwrap();
        assert_eq!(refusal.to_string(), "it has no values");
    }
}
