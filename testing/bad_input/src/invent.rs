//! A `Deserializer` that makes values up. Random numbers would fail the first check of a term or an
//! ID, so it goes by the name of each field, and mostly gives it what the replica expects. New
//! messages and fields are covered without any change here, but go deeper once they are named.

use crate::input::Input;
use little_raft::raft::Raft;
use little_raft::{Index, LogId, Term};
use serde::de::value::{Error, SeqDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};
use std::time::Duration;

/// What a peer could know about the replica.
#[derive(Clone, Copy, Default)]
pub(crate) struct View {
    pub(crate) term: Term,
    pub(crate) last: LogId,
    pub(crate) commit: Index,
    /// The numbers that a peer is likely to send. The first of each is the most likely.
    terms: [u64; 5],
    indices: [u64; 9],
    pub(crate) now: Duration,
}

impl View {
    pub(crate) fn of<T: Clone, D>(raft: &Raft<T, D>) -> View {
        let Raft { term, commit, applied, now, ref log, .. } = *raft;
        let last = log.last();
        let base = log.base;
        let snapshot = log.snapshot_last().index;
        let terms = [term, term.saturating_add(1), last.term, base.term, term.saturating_sub(1)];
        let end = last.index;
        let before = end.saturating_sub(1);
        let indices = [end, end + 1, end + 5, before, commit, applied, snapshot, base.index, 1];
        let terms = terms.map(|term| term as u64);
        View { term, last, commit, terms, indices: indices.map(|index| index as u64), now }
    }
}

pub(crate) struct Context<'a> {
    pub(crate) input: &'a Input,
    pub(crate) view: View,
    /// The first is the receiver. Each has the address `mN:7000`, counting from 1.
    pub(crate) ids: [u64; 5],
    pub(crate) sender: usize,
    /// Finds a number that has to be repeated, such as a nonce or a checksum, by its field.
    pub(crate) echo: &'a dyn Fn(&str) -> Option<u64>,
    /// The bytes of a valid command.
    pub(crate) command: &'a [u8],
    /// The variants that we choose wherever they fit, without taking any input.
    pub(crate) variants: &'a [&'static str],
}

pub(crate) fn invent<V: DeserializeOwned>(context: &Context<'_>) -> Option<V> {
    let root = Place { context, owner: "", field: "", position: None, is_calm: false };
    V::deserialize(root).ok()
}

#[derive(Clone, Copy)]
struct Place<'a> {
    context: &'a Context<'a>,
    owner: &'static str,
    field: &'static str,
    /// Our position in a collection.
    position: Option<usize>,
    /// Everything in here gets its usual value, which takes no input.
    is_calm: bool,
}

impl Place<'_> {
    fn choose(self, likely: &[u64]) -> u64 {
        if self.is_calm { likely[0] } else { self.context.input.number(likely) }
    }

    fn is_unusual(self) -> bool {
        !self.is_calm && self.context.input.byte() >= 176
    }

    fn member(self) -> usize {
        if matches!(self.field, "to" | "to_id") {
            0
        } else {
            self.position.unwrap_or(self.context.sender)
        }
    }

    fn number(self) -> u64 {
        let Context { view: View { terms, indices, now, last, .. }, ids, echo, .. } = *self.context;
        let or = |usual, others: &[u64]| self.choose(&[&[usual], others].concat());
        match self.field {
            "term" if self.owner == "LogId" => or(last.term as u64, &terms),
            "term" | "last_included_term" => self.choose(&terms),
            "last_included_index" => or(last.index as u64 + 5, &indices),
            "index" | "commit" | "applied" | "stored" | "requested" | "files_checked"
            | "wanted_snapshot" | "DigestRequest" => self.choose(&indices),
            "round" => or(echo("round").unwrap_or(last.index as u64), &indices),
            "from" | "from_id" | "to" | "to_id" | "id" | "leader" | "seat" | "seats" | "marks"
            | "voters" | "outgoing" | "learners" | "members" | "addresses" | "former_ids"
            | "found_at" | "nominees" | "Nominate" | "verifying" => {
                or(ids[self.member() % 5], &ids)
            }
            "secs" => self.choose(&[now.as_secs(), 0, 100]),
            "nanos" => self.choose(&[now.subsec_nanos().into(), 0, 999_999_999]),
            "count" => self.choose(&[1, 0, 2, 3]),
            _ if self.is_calm => 0,
            field => self.choose(&[echo(field).unwrap_or(0), 0, 1, 2, 1000]),
        }
    }

    fn parts(self, names: &'static [&'static str], count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(move |at| Place { field: names.get(at).unwrap_or(&self.field), ..self })
    }

    fn items(self) -> impl Iterator<Item = Self> {
        let usual = match self.field {
            "voters" | "members" | "initial_members" => 3,
            "entries" | "transitions" | "commands" => 1,
            _ => 0,
        };
        let count = if self.is_unusual() { self.context.input.below(6) } else { usual };
        (0..count).map(move |at| Place { position: Some(at), ..self })
    }
}

macro_rules! numbers {
    ($($method:ident: $visit:ident),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number() as _)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Place<'_> {
    type Error = Error;

    numbers!(deserialize_u8: visit_u8, deserialize_u32: visit_u32, deserialize_u64: visit_u64);
    numbers!(deserialize_i32: visit_i32);

    serde::forward_to_deserialize_any! {
        i8 i16 i64 u16 f32 f64 char str bytes unit unit_struct identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool((self.field == "success") != self.is_unusual())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let machine = self.choose(&[self.member() as u64 + 1, 1, 2, 3, 4, 5]);
        visitor.visit_string(format!("m{}:7000", machine % 16))
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Context { input, command, .. } = self.context;
        visitor.visit_byte_buf(if self.is_unusual() { input.bytes(8) } else { command.to_vec() })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_some = (self.field == "to") != self.is_unusual();
        if is_some { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self, _: &str, visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(self.items()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(de::value::MapDeserializer::new(self.items().map(|it| (it, it))))
    }

    /// Our only tuples are numbers of a fixed width.
    fn deserialize_tuple<V: Visitor<'de>>(
        self, size: usize, visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(self.number().to_le_bytes().into_iter().take(size)))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self, _: &str, size: usize, visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(self.parts(&[], size)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self, owner: &'static str, fields: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        let is_boring = matches!(owner, "Header" | "Duration" | "Membership" | "MemberHealth");
        let is_calm = self.is_calm || (is_boring && !self.is_unusual());
        let place = Place { owner, is_calm, ..self };
        visitor.visit_seq(SeqDeserializer::new(place.parts(fields, fields.len())))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self, _: &str, variants: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        let usual =
            variants.iter().find(|it| ["Raft", "serving", "Commands"].contains(it)).copied();
        let chosen = self.context.variants.iter().find(|it| variants.contains(it));
        let field = match usual {
            _ if chosen.is_some() => chosen.copied().unwrap_or_default(),
            Some(usual) if self.is_calm || !self.context.input.flag() => usual,
            _ => self.context.input.pick(variants),
        };
        visitor.visit_enum(Place { field, ..self })
    }
}

impl<'de> IntoDeserializer<'de, Error> for Place<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> de::EnumAccess<'de> for Place<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(de::value::StrDeserializer::new(self.field))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Place<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, size: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_tuple_struct(self, "", size, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self, fields: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_struct(self, self.field, fields, visitor)
    }
}
