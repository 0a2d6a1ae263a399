//! Serializes a value in the compact format. It refuses any value that `translation` could not
//! convert to the named format.
//!
//! We tell names apart by their hashes, which the compiler computes once these methods are inlined.

use super::output::Output;
use super::{MAX_LEVELS, MAX_NAME_BYTES, Mismatch, require, tag};
use crate::byte_list::{as_byte, is_byte};
use crate::inventory::may_be_tag;
use crate::structure::{mix, mix_bytes};
use serde::ser::{self, Serialize, Serializer};
use std::any::type_name;

type Done = Result<(), Mismatch>;

pub(super) struct Written<O> {
    pub(super) output: O,
    /// Whether the value has a collection that may come back in another order.
    pub(super) may_change_order: bool,
}

/// Writes a value and the hash of its types.
#[inline]
pub(super) fn write<O: Output>(value: &impl Serialize, output: O) -> Result<Written<O>, Mismatch> {
    let mut writer = Writer {
        output,
        types: 0,
        structs: Vec::new(),
        enclosing: [0; MAX_LEVELS],
        depth: 0,
        latest_some: None,
        may_change_order: false,
    };
    value.serialize(&mut writer)?;
    writer.output.put(&writer.types.to_le_bytes())?;
    Ok(Written { output: writer.output, may_change_order: writer.may_change_order })
}

struct Writer<O> {
    output: O,
    /// A hash of what the bytes don't show: the names of types, the widths of numbers, and each
    /// `Some`. These details may be all that tells two variants of an `untagged` enum apart.
    types: u64,
    /// The structs whose field names we have already written. A struct's number is its index here.
    structs: Vec<KnownStruct>,
    /// For each of the `depth` values that we are inside of, the hash of its type's name, or 0 if
    /// the type has no name.
    enclosing: [u32; MAX_LEVELS],
    depth: usize,
    /// The position in the output at which the latest `Some` began.
    latest_some: Option<usize>,
    may_change_order: bool,
}

/// The hashes of a struct's name, and of the names of its fields.
#[derive(Clone, Copy)]
struct KnownStruct {
    name: u64,
    fields: u64,
}

#[inline(always)]
fn hash(name: &str) -> u64 {
    mix_bytes(name.as_bytes())
}

/// Whether a collection keeps its order when it is decoded, as a slice, a `Vec` or a `BTreeMap`
/// does. Guessing from the type's name is safe: the answer only decides whether we compare bytes or
/// digests, and both catch a changed value.
#[inline(always)]
fn has_stable_order<C>() -> bool {
    type_name::<C>().starts_with("&alloc::") || type_name::<C>().starts_with("&[")
}

#[inline(always)]
fn exact_length(entries: &impl Iterator) -> Result<usize, Mismatch> {
    let (least, most) = entries.size_hint();
    most.filter(|most| *most == least).ok_or(Mismatch)
}

impl<O: Output> Writer<O> {
    #[inline(always)]
    fn note_type(&mut self, name: &str) {
        self.types = mix(self.types, hash(name));
    }

    #[inline(always)]
    fn tagged(&mut self, tag: u8, mut number: u64) -> Done {
        if number < 0x80 {
            return self.output.put(&[tag, number as u8]);
        }
        self.output.put_byte(tag)?;
        while number >= 0x80 {
            self.output.put_byte(number as u8 | 0x80)?;
            number >>= 7;
        }
        self.output.put_byte(number as u8)
    }

    #[inline]
    fn unsigned(&mut self, number: u64) -> Done {
        if number <= tag::MAX_SMALL.into() {
            return self.output.put_byte(number as u8);
        }
        self.tagged(tag::UNSIGNED, number)
    }

    #[inline]
    fn signed(&mut self, number: i64) -> Done {
        match u64::try_from(number) {
            Ok(number) => self.unsigned(number),
            Err(_) => self.tagged(tag::NEGATIVE, !number as u64),
        }
    }

    #[inline]
    fn string(&mut self, tag: u8, bytes: &[u8]) -> Done {
        self.tagged(tag, bytes.len() as u64)?;
        self.output.put(bytes)
    }

    #[inline(always)]
    fn name(&mut self, name: &str) -> Done {
        require(name.len() <= MAX_NAME_BYTES)?;
        self.output.put_byte(name.len() as u8)?;
        self.output.put(name.as_bytes())
    }

    #[inline]
    fn nil(&mut self) -> Done {
        // Refuse `Some(None)`. A `Some` writes no bytes of its own, so it would be read back as
        // `None`.
        require(self.latest_some != Some(self.output.position()))?;
        self.output.put_byte(tag::NIL)
    }

    /// Descends one level, and refuses a recursive type. The named format gives all levels of such
    /// a type the same field paths. A reader that translates our bytes to that format could not do
    /// the same, because the bytes have no type names.
    #[inline(always)]
    fn enter(&mut self, name: Option<&str>) -> Done {
        require(self.depth < MAX_LEVELS)?;
        let mut level = 0;
        if let Some(name) = name {
            self.note_type(name);
            level = hash(name) as u32;
            require(self.enclosing[..self.depth].iter().all(|outer| *outer != level))?;
        }
        self.enclosing[self.depth] = level;
        self.depth += 1;
        Ok(())
    }

    #[inline(always)]
    fn nested<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
        value.serialize(&mut *self)?;
        self.depth -= 1;
        Ok(())
    }

    #[inline(always)]
    fn enter_variant(&mut self, tag: u8, name: &str, variant: &str) -> Done {
        self.enter(Some(name))?;
        self.output.put_byte(tag)?;
        self.name(variant)
    }

    /// Begins a list, a tuple or a map. Finishing it resets `depth` to `outer_depth`.
    #[inline(always)]
    fn entries(
        &mut self, tag: u8, length: usize, outer_depth: usize,
    ) -> Result<Entries<'_, O>, Mismatch> {
        self.note_type("[]");
        self.enter(None)?;
        self.tagged(tag, length as u64)?;
        Ok(Entries { writer: self, length, count: 0, outer_depth })
    }

    /// Begins the fields of a struct or a variant. The caller must have called `enter`.
    #[inline(always)]
    fn fields(
        &mut self, name: u64, length: usize, outer_depth: usize,
    ) -> Result<Fields<'_, O>, Mismatch> {
        let number = self.structs.iter().position(|known| known.name == name);
        match number {
            Some(number) => self.output.put(&[tag::STRUCT, number as u8])?,
            None => self.output.put_byte(tag::NEW_STRUCT)?,
        }
        let entries = Entries { writer: self, length, count: 0, outer_depth };
        Ok(Fields { entries, number, own: KnownStruct { name, fields: 0 } })
    }
}

macro_rules! scalars {
    ($($method:ident($value:ident: $type:ty), $writer:ident => $write:expr;)*) => {$(
        #[inline]
        fn $method(self, $value: $type) -> Done {
            self.note_type(stringify!($type));
            let $writer = self;
            $write
        }
    )*};
}

impl<'a, O: Output> Serializer for &'a mut Writer<O> {
    type Ok = ();
    type Error = Mismatch;
    type SerializeSeq = Entries<'a, O>;
    type SerializeTuple = Entries<'a, O>;
    type SerializeTupleStruct = Entries<'a, O>;
    type SerializeTupleVariant = Entries<'a, O>;
    type SerializeMap = Entries<'a, O>;
    type SerializeStruct = Fields<'a, O>;
    type SerializeStructVariant = Fields<'a, O>;

    scalars! {
        serialize_bool(it: bool), to => to.output.put_byte(if it { tag::TRUE } else { tag::FALSE });
        serialize_u8(it: u8), to => to.unsigned(it.into());
        serialize_u16(it: u16), to => to.unsigned(it.into());
        serialize_u32(it: u32), to => to.unsigned(it.into());
        serialize_u64(it: u64), to => to.unsigned(it);
        serialize_u128(it: u128), to => to.string(tag::BYTES, &it.to_be_bytes());
        serialize_i8(it: i8), to => to.signed(it.into());
        serialize_i16(it: i16), to => to.signed(it.into());
        serialize_i32(it: i32), to => to.signed(it.into());
        serialize_i64(it: i64), to => to.signed(it);
        serialize_i128(it: i128), to => to.string(tag::BYTES, &it.to_be_bytes());
        serialize_f32(it: f32), to => {
            to.output.put_byte(tag::F32)?;
            to.output.put(&it.to_le_bytes())
        };
        serialize_f64(it: f64), to => {
            to.output.put_byte(tag::F64)?;
            to.output.put(&it.to_le_bytes())
        };
        serialize_char(it: char), to => to.string(tag::TEXT, it.encode_utf8(&mut [0; 4]).as_bytes());
        serialize_bytes(it: &[u8]), to => to.string(tag::BYTES, it);
    }

    #[inline]
    fn serialize_str(self, text: &str) -> Done {
        self.note_type("str");
        self.string(tag::TEXT, text.as_bytes())
    }

    #[inline]
    fn serialize_none(self) -> Done {
        self.note_type("None");
        self.nil()
    }

    #[inline]
    fn serialize_unit(self) -> Done {
        self.note_type("()");
        self.nil()
    }

    #[inline]
    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Done {
        self.note_type("Some");
        self.latest_some = Some(self.output.position());
        self.enter(None)?;
        self.nested(value)
    }

    #[inline(always)]
    fn serialize_unit_struct(self, name: &'static str) -> Done {
        self.note_type("()");
        self.note_type(name);
        self.entries(tag::TUPLE, 0, self.depth)?.finish()
    }

    #[inline(always)]
    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, name: &'static str, value: &V,
    ) -> Done {
        require(name != rmp_serde::MSGPACK_EXT_STRUCT_NAME)?;
        self.note_type(name);
        self.enter(None)?;
        self.nested(value)
    }

    #[inline(always)]
    fn serialize_unit_variant(self, name: &'static str, _: u32, variant: &'static str) -> Done {
        self.enter_variant(tag::UNIT_VARIANT, name, variant)?;
        self.depth -= 1;
        Ok(())
    }

    #[inline(always)]
    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self, name: &'static str, _: u32, variant: &'static str, value: &V,
    ) -> Done {
        self.enter_variant(tag::VARIANT, name, variant)?;
        self.nested(value)
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Entries<'a, O>, Mismatch> {
        self.may_change_order |= length > Some(1);
        self.entries(tag::LIST, length.ok_or(Mismatch)?, self.depth)
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, list: I) -> Done {
        let list = list.into_iter();
        let length = exact_length(&list)?;
        self.may_change_order |= length > 1 && !has_stable_order::<I>();
        // We use the same condition as `rmp_serde` for writing a list as a byte string. The size of
        // the iterator tells a slice from a set.
        if is_byte::<I::Item>() && size_of::<I::IntoIter>() <= size_of::<&[u8]>() && length > 0 {
            self.note_type("[]");
            self.tagged(tag::BYTES, length as u64)?;
            return self.output.put_all(list.map(|entry| as_byte(&entry)), length);
        }
        let mut entries = self.entries(tag::LIST, length, self.depth)?;
        for entry in list {
            entries.add(&entry)?;
        }
        entries.finish()
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Entries<'a, O>, Mismatch> {
        self.may_change_order |= length > Some(1);
        // We refuse a map without a length, which is how serde presents `#[serde(flatten)]`.
        self.entries(tag::MAP, length.ok_or(Mismatch)?, self.depth)
    }

    #[inline]
    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self, map: I,
    ) -> Done {
        let map = map.into_iter();
        let length = exact_length(&map)?;
        self.may_change_order |= length > 1 && !has_stable_order::<I>();
        let mut entries = self.entries(tag::MAP, length, self.depth)?;
        for (key, value) in map {
            ser::SerializeMap::serialize_entry(&mut entries, &key, &value)?;
        }
        entries.finish()
    }

    #[inline]
    fn serialize_tuple(self, length: usize) -> Result<Entries<'a, O>, Mismatch> {
        self.entries(tag::TUPLE, length, self.depth)
    }

    #[inline(always)]
    fn serialize_tuple_struct(
        self, name: &'static str, length: usize,
    ) -> Result<Entries<'a, O>, Mismatch> {
        let outer_depth = self.depth;
        self.enter(Some(name))?;
        self.note_type("(,)");
        self.entries(tag::TUPLE, length, outer_depth)
    }

    #[inline(always)]
    fn serialize_tuple_variant(
        self, name: &'static str, _: u32, variant: &'static str, length: usize,
    ) -> Result<Entries<'a, O>, Mismatch> {
        let outer_depth = self.depth;
        self.enter_variant(tag::VARIANT, name, variant)?;
        self.note_type("(,)");
        self.entries(tag::TUPLE, length, outer_depth)
    }

    #[inline(always)]
    fn serialize_struct(
        self, name: &'static str, length: usize,
    ) -> Result<Fields<'a, O>, Mismatch> {
        let outer_depth = self.depth;
        self.enter(Some(name))?;
        self.fields(hash(name), length, outer_depth)
    }

    #[inline(always)]
    fn serialize_struct_variant(
        self, name: &'static str, _: u32, variant: &'static str, length: usize,
    ) -> Result<Fields<'a, O>, Mismatch> {
        let outer_depth = self.depth;
        self.enter_variant(tag::VARIANT, name, variant)?;
        self.enter(None)?;
        self.fields(mix(hash(name), hash(variant)), length, outer_depth)
    }
}

/// Writes the parts of a compound value.
struct Entries<'a, O> {
    writer: &'a mut Writer<O>,
    /// The number of parts that the value has declared, and the number written so far.
    length: usize,
    count: usize,
    outer_depth: usize,
}

impl<O: Output> Entries<'_, O> {
    #[inline(always)]
    fn add<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
        self.count += 1;
        value.serialize(&mut *self.writer)
    }

    #[inline(always)]
    fn finish(self) -> Done {
        self.writer.depth = self.outer_depth;
        require(self.count == self.length)
    }
}

macro_rules! unnamed_parts {
    ($($trait:ident: $method:ident $(, $key:ident)?;)*) => {$(
        impl<O: Output> ser::$trait for Entries<'_, O> {
            type Ok = ();
            type Error = Mismatch;

            $(
                #[inline]
                fn $key<K: Serialize + ?Sized>(&mut self, key: &K) -> Done {
                    key.serialize(&mut *self.writer)
                }
            )?

            #[inline]
            fn $method<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
                self.add(value)
            }

            #[inline]
            fn end(self) -> Done {
                self.finish()
            }
        }
    )*};
}

unnamed_parts! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_value, serialize_key;
}

/// Writes the fields of a struct or a variant.
struct Fields<'a, O> {
    entries: Entries<'a, O>,
    /// The index of this struct in `structs`, or `None` if it is new and we must write its names.
    number: Option<usize>,
    own: KnownStruct,
}

impl<O: Output> Fields<'_, O> {
    #[inline(always)]
    fn begin_field(&mut self, name: &str) -> Done {
        self.own.fields = mix(self.own.fields, hash(name));
        if self.number.is_none() { self.entries.writer.name(name) } else { Ok(()) }
    }

    #[inline(always)]
    fn finish(self) -> Done {
        let writer = &mut *self.entries.writer;
        if let Some(number) = self.number {
            // We found the struct by its name, but two types with different fields may share one.
            require(writer.structs[number].fields == self.own.fields)?;
        } else {
            require(writer.structs.len() <= u8::MAX.into())?;
            writer.structs.push(self.own);
            writer.output.put_byte(tag::END)?;
        }
        self.entries.finish()
    }
}

macro_rules! named_parts {
    ($($trait:ident),*) => {$(
        impl<O: Output> ser::$trait for Fields<'_, O> {
            type Ok = ();
            type Error = Mismatch;

            #[inline(always)]
            fn serialize_field<V: Serialize + ?Sized>(
                &mut self, name: &'static str, value: &V,
            ) -> Done {
                require(self.entries.count > 0 || !may_be_tag::<V>())?;
                self.begin_field(name)?;
                self.entries.add(value)
            }

            #[inline(always)]
            fn skip_field(&mut self, name: &'static str) -> Done {
                self.begin_field(name)?;
                self.entries.writer.output.put_byte(tag::SKIPPED)
            }

            #[inline(always)]
            fn end(self) -> Done {
                self.finish()
            }
        }
    )*};
}

named_parts!(SerializeStruct, SerializeStructVariant);
