//! Lists what a value contains, in a form that two versions of a program can compare.
//!
//! A *place* is a field or a variant, together with the fields and variants on the way to it, such as
//! `users → address → street`. All users' streets are in the same place. For each place, the
//! inventory says how often it occurs, and has the sum of the hashes of everything that is directly
//! in it. A sum does not care about order, and the hash of a number does not care about its width.
//! So if another version has read the value without loss, its inventory has the same counts and sums
//! in the same places, whatever places it has added.
//!
//! We take the inventory by standing between the value and a real serializer.

use crate::structure::{mix, mix_bytes};
use serde::ser::{self, Serializer};
use serde::{Deserialize, Serialize};
use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::mem::replace;

/// Identifies a place. It is a hash of the names on the way to it.
pub(crate) type PlaceID = u32;

/// The place of the value as a whole.
pub(crate) const ROOT: PlaceID = 0;

pub(crate) type Inventory = BTreeMap<PlaceID, Place>;

pub(crate) struct Place {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The place of the enclosing field.
    pub(crate) parent: PlaceID,
    pub(crate) count: Count,
    /// For a field, the sum for all that is in it, but not in a field further down.
    pub(crate) sum: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Field,
    Variant,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Count {
    pub(crate) written: u64,
    /// How often `skip_serializing_if` has left the field out.
    skipped: u64,
}

impl Count {
    pub(crate) fn known(self) -> u64 {
        self.written.saturating_add(self.skipped)
    }
}

/// Takes the inventory of a value, whose depth must have been checked.
pub(crate) fn inventory_of(value: &impl Serialize) -> Result<Inventory, String> {
    let walk = Walk::default();
    let sum = Cell::new(0);
    let position = Position { path: 0, place: ROOT };
    let root = Context { walk: &walk, position, sum: &sum, rust_type: "" }.at(value);
    let serializer = rmp_serde::Serializer::new(io::sink()).with_struct_map();
    root.serialize(&mut serializer.with_human_readable()).map_err(|error| error.to_string())?;
    let count = Count { written: 1, skipped: 0 };
    let place =
        Place { name: String::new(), kind: Kind::Field, parent: ROOT, count, sum: sum.get() };
    let mut inventory = walk.inventory.take();
    inventory.insert(ROOT, place);
    Ok(inventory)
}

#[derive(Default)]
struct Walk {
    inventory: RefCell<Inventory>,
    /// The structs and enums that we are inside of, outermost first, and where each began.
    types: RefCell<Vec<(Type, Position)>>,
}

/// Serde's name of a type, and Rust's. The first lacks the module, and the second may be that of a
/// wrapper such as a `Box`.
type Type = [&'static str; 2];

#[derive(Clone, Copy)]
struct Position {
    /// A hash of the fields and variants that lead here.
    path: u64,
    /// The field that we are in.
    place: PlaceID,
}

#[derive(Clone, Copy)]
struct Context<'a> {
    walk: &'a Walk,
    position: Position,
    /// For this occurrence of the field that we are in.
    sum: &'a Cell<u64>,
    /// The type of the value that is being serialized.
    rust_type: &'static str,
}

/// A value within the walk, or a serializer for one.
struct At<'a, T> {
    inner: T,
    context: Context<'a>,
}

/// Serializes the parts of a collection or a struct.
struct Parts<'a, T> {
    inner: T,
    context: Context<'a>,
    /// How many enclosing types there were before this one.
    depth: usize,
    /// Whether this is a struct with `#[serde(flatten)]`, which serde presents as a map of unknown
    /// length.
    is_flattened: bool,
    has_had_field: bool,
}

impl<V: Serialize + ?Sized> Serialize for At<'_, &V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let context = Context { rust_type: type_name::<V>(), ..self.context };
        self.inner.serialize(context.at(serializer))
    }
}

impl<'a> Context<'a> {
    fn at<T>(self, inner: T) -> At<'a, T> {
        At { inner, context: self }
    }

    fn add(self, hash: u64) {
        self.sum.update(|sum| sum.wrapping_add(hash));
    }

    fn add_text(self, text: &[u8]) {
        self.add(mix_bytes(text));
    }

    fn add_integer(self, is_negative: bool, magnitude: u128) {
        self.add(mix(mix(magnitude as u64, (magnitude >> 64) as u64), is_negative.into()));
    }

    fn add_float(self, number: f64) {
        // A field may have been an integer in another version.
        if number.fract() == 0.0 && number.abs() < u128::MAX as f64 {
            self.add_integer(number < 0.0, number.abs() as u128);
        } else {
            self.add(mix(number.to_bits(), 2));
        }
    }

    /// Continues the path with the name of a variant, or with another step that is not a field.
    fn within(mut self, name: &str) -> Context<'a> {
        self.position.path = mix(self.position.path, mix_bytes(name.as_bytes()));
        self
    }

    /// Enters a named type, and returns the depth to [`leave`](Self::leave) to afterwards. A type
    /// that contains itself starts over where it first began, or a tree would have a place for each
    /// node.
    fn enter(&mut self, name: &'static str) -> usize {
        let mut types = self.walk.types.borrow_mut();
        let depth = types.len();
        match types.iter().find(|(outer, _)| *outer == [name, self.rust_type]) {
            Some((_, position)) => self.position = *position,
            None if name.is_empty() => {}
            None => types.push(([name, self.rust_type], self.position)),
        }
        depth
    }

    fn leave(self, depth: usize) {
        self.walk.types.borrow_mut().truncate(depth);
    }

    /// The place of a field or a variant that begins here.
    fn place_of(self, name: &str) -> PlaceID {
        (self.within(name).position.path as PlaceID).max(ROOT + 1)
    }

    fn record(self, name: &str, kind: Kind, update: impl FnOnce(&mut Place)) {
        let parent = self.position.place;
        let new = || Place { name: name.into(), kind, parent, count: Count::default(), sum: 0 };
        update(self.walk.inventory.borrow_mut().entry(self.place_of(name)).or_insert_with(new));
    }

    /// Records one occurrence of a variant, and returns the context for its data.
    fn variant(self, name: &str) -> Context<'a> {
        self.record(name, Kind::Variant, |place| place.count.written += 1);
        self.within(name)
    }

    /// Records one occurrence of a field, which `write` serializes.
    fn field<E>(
        self, name: &str, write: impl FnOnce(Context<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let position = Position { place: self.place_of(name), ..self.within(name).position };
        let sum = Cell::new(0);
        write(Context { position, sum: &sum, ..self })?;
        self.record(name, Kind::Field, |place| {
            place.count.written += 1;
            place.sum = place.sum.wrapping_add(sum.get());
        });
        Ok(())
    }
}

impl<'a, S> At<'a, S> {
    /// Begins a collection, or with a `name`, a struct or a variant.
    fn parts<T, E>(
        self, name: &'static str, variant: Option<&str>, begin: impl FnOnce(S) -> Result<T, E>,
    ) -> Result<Parts<'a, T>, E> {
        let mut context = self.context;
        let depth = context.enter(name);
        if let Some(variant) = variant {
            context.add_text(variant.as_bytes());
            context = context.variant(variant);
        }
        Ok(Parts {
            inner: begin(self.inner)?,
            context,
            depth,
            is_flattened: false,
            has_had_field: false,
        })
    }
}

macro_rules! simple_values {
    ($($method:ident($type:ty): $add:expr;)*) => {$(
        fn $method(self, value: $type) -> Result<S::Ok, S::Error> {
            let add: fn(Context<'_>, $type) = $add;
            add(self.context, value);
            self.inner.$method(value)
        }
    )*};
}

fn add_signed(context: Context<'_>, number: impl Into<i128>) {
    let number = number.into();
    context.add_integer(number < 0, number.unsigned_abs());
}

fn add_unsigned(context: Context<'_>, number: impl Into<u128>) {
    context.add_integer(false, number.into());
}

impl<'a, S: Serializer> Serializer for At<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = Parts<'a, S::SerializeSeq>;
    type SerializeTuple = Parts<'a, S::SerializeTuple>;
    type SerializeTupleStruct = Parts<'a, S::SerializeTupleStruct>;
    type SerializeTupleVariant = Parts<'a, S::SerializeTupleVariant>;
    type SerializeMap = Parts<'a, S::SerializeMap>;
    type SerializeStruct = Parts<'a, S::SerializeStruct>;
    type SerializeStructVariant = Parts<'a, S::SerializeStructVariant>;

    simple_values! {
        serialize_bool(bool): add_unsigned;
        serialize_u8(u8): add_unsigned;
        serialize_u16(u16): add_unsigned;
        serialize_u32(u32): add_unsigned;
        serialize_u64(u64): add_unsigned;
        serialize_u128(u128): add_unsigned;
        serialize_i8(i8): add_signed;
        serialize_i16(i16): add_signed;
        serialize_i32(i32): add_signed;
        serialize_i64(i64): add_signed;
        serialize_i128(i128): add_signed;
        serialize_f32(f32): |context, number| context.add_float(number.into());
        serialize_f64(f64): |context, number| context.add_float(number);
        serialize_char(char): |context, letter| context.add_text(letter.to_string().as_bytes());
        serialize_str(&str): |context, text| context.add_text(text.as_bytes());
        serialize_bytes(&[u8]): |context, bytes| context.add_text(bytes);
        serialize_unit_struct(&'static str): |_, _| {};
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.inner.serialize_unit()
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.context.add(mix(0, 3));
        self.inner.serialize_none()
    }

    // `Some` and newtypes leave no trace in the sums, so that a later version can wrap a field in
    // them.
    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Result<S::Ok, S::Error> {
        self.inner.serialize_some(&self.context.at(value))
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, name: &'static str, value: &V,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_struct(name, &self.context.at(value))
    }

    fn serialize_unit_variant(
        self, name: &'static str, index: u32, variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        let Parts { inner, context, depth, .. } = self.parts(name, Some(variant), Ok)?;
        context.leave(depth);
        inner.serialize_unit_variant(name, index, variant)
    }

    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self, name: &'static str, index: u32, variant: &'static str, value: &V,
    ) -> Result<S::Ok, S::Error> {
        let Parts { inner, context, depth, .. } = self.parts(name, Some(variant), Ok)?;
        let result = inner.serialize_newtype_variant(name, index, variant, &context.at(value));
        context.leave(depth);
        result
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        self.parts("", None, |inner| inner.serialize_seq(length))
    }

    fn serialize_tuple(self, length: usize) -> Result<Self::SerializeTuple, S::Error> {
        self.parts("", None, |inner| inner.serialize_tuple(length))
    }

    fn serialize_tuple_struct(
        self, name: &'static str, length: usize,
    ) -> Result<Self::SerializeTupleStruct, S::Error> {
        self.parts(name, None, |inner| inner.serialize_tuple_struct(name, length))
    }

    fn serialize_tuple_variant(
        self, name: &'static str, index: u32, variant: &'static str, length: usize,
    ) -> Result<Self::SerializeTupleVariant, S::Error> {
        let begin = |inner: S| inner.serialize_tuple_variant(name, index, variant, length);
        self.parts(name, Some(variant), begin)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        let parts = self.parts("", None, |inner| inner.serialize_map(length))?;
        Ok(Parts { is_flattened: length.is_none(), ..parts })
    }

    fn serialize_struct(
        self, name: &'static str, length: usize,
    ) -> Result<Self::SerializeStruct, S::Error> {
        self.parts(name, None, |inner| inner.serialize_struct(name, length))
    }

    fn serialize_struct_variant(
        self, name: &'static str, index: u32, variant: &'static str, length: usize,
    ) -> Result<Self::SerializeStructVariant, S::Error> {
        let begin = |inner: S| inner.serialize_struct_variant(name, index, variant, length);
        self.parts(name, Some(variant), begin)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// An enum with `#[serde(tag)]` is presented as a struct whose first field names the variant. Returns
/// that name, if `value` looks like one.
fn as_tag<V: Serialize + ?Sized>(value: &V) -> Option<String> {
    let is_adjacent_tag = type_name::<V>().ends_with("::AdjacentlyTaggedEnumVariant");
    let text = (type_name::<V>() == "str" || is_adjacent_tag).then(|| as_text(value))??;
    // A handwritten `Serialize` may pass any text in just the same way, such as a list of words.
    (!text.contains([' ', ','])).then_some(text)
}

/// The text, if the value is a string or a variant without data.
fn as_text<V: Serialize + ?Sized>(value: &V) -> Option<String> {
    rmp_serde::from_slice(&rmp_serde::to_vec(value).ok()?).ok()
}

macro_rules! end {
    () => {
        type Ok = T::Ok;
        type Error = T::Error;

        fn end(self) -> Result<T::Ok, T::Error> {
            self.context.leave(self.depth);
            self.inner.end()
        }
    };
}

/// Implements the traits for values whose parts have no names. `$step` says whether a part's
/// position belongs to its path.
macro_rules! unnamed_parts {
    ($($trait:ident: $method:ident, $step:literal;)*) => {$(
        impl<T: ser::$trait> ser::$trait for Parts<'_, T> {
            end!();

            fn $method<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), T::Error> {
                self.context.add(1);
                if $step {
                    self.context = self.context.within(",");
                }
                self.inner.$method(&self.context.at(value))
            }
        }
    )*};
}

macro_rules! named_parts {
    ($($trait:ident),*) => {$(
        impl<T: ser::$trait> ser::$trait for Parts<'_, T> {
            end!();

            fn serialize_field<V: Serialize + ?Sized>(
                &mut self, name: &'static str, value: &V,
            ) -> Result<(), T::Error> {
                self.context.field(name, |inside| {
                    self.inner.serialize_field(name, &inside.at(value))
                })?;
                if !replace(&mut self.has_had_field, true) && let Some(variant) = as_tag(value) {
                    self.context = self.context.variant(&variant);
                }
                Ok(())
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), T::Error> {
                self.context.record(name, Kind::Field, |place| place.count.skipped += 1);
                self.inner.skip_field(name)
            }
        }
    )*};
}

unnamed_parts! {
    SerializeSeq: serialize_element, false;
    SerializeTuple: serialize_element, true;
    SerializeTupleStruct: serialize_field, true;
    SerializeTupleVariant: serialize_field, true;
}
named_parts!(SerializeStruct, SerializeStructVariant);

impl<T: ser::SerializeMap> ser::SerializeMap for Parts<'_, T> {
    end!();

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Result<(), T::Error> {
        if let Some(variant) = self.is_flattened.then(|| as_tag(key)).flatten() {
            self.context.variant(&variant);
        }
        self.context.add(1);
        self.inner.serialize_key(&self.context.within(":").at(key))
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), T::Error> {
        self.inner.serialize_value(&self.context.at(value))
    }

    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self, key: &K, value: &V,
    ) -> Result<(), T::Error> {
        // The name of a field is a `str`, whereas the key of a real map has to be a sized type.
        let is_field = self.is_flattened && type_name::<K>() == "str";
        let Some(name) = is_field.then(|| as_text(key)).flatten() else {
            self.serialize_key(key)?;
            return self.serialize_value(value);
        };
        // We cannot tell where the fields of a flattened variant end, so it is not in their path.
        if let Some(variant) = as_tag(value) {
            self.context.variant(&variant);
        }
        self.context.field(&name, |inside| self.inner.serialize_entry(&name, &inside.at(value)))
    }
}
