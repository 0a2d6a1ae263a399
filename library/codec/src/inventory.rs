//! Lists what a value contains, in a form that two versions of a program can compare.
//!
//! A *place* is a field together with the fields and variants on the way to it, such as `users →
//! address → street`. All users' streets are in the same place. For each place, the inventory has
//! the sum of the hashes of everything that is directly in it. A sum does not care about order, and
//! the hash of a number does not care about its width. So if another version has read the value
//! without loss, its inventory has the same sums in the same places, whatever places it has added.
//!
//! We take the inventory by standing between the value and a real serializer. That also lets us
//! hide some places from the serializer, which is how `defaults` finds out what they can do
//! without.

use crate::structure::{mix, mix_bytes};
use serde::ser::{self, Serialize, Serializer};
use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;

/// Identifies a place. It is a hash of the names on the way to it.
pub(crate) type PlaceID = u32;

/// The place of the value as a whole.
pub(crate) const ROOT: PlaceID = 0;

/// The name that we give to a hidden field. The reader does not know it, and skips it.
const HIDDEN: &str = "little_raft_hidden_field";

pub(crate) type Inventory = BTreeMap<PlaceID, Place>;

pub(crate) struct Place {
    pub(crate) name: String,
    /// The place of the enclosing field.
    pub(crate) parent: PlaceID,
    /// The sum for all that is in this place, but not in a field further down.
    pub(crate) sum: u64,
    /// A hash of the field's whole content, or `None` if that is not the same in all its
    /// occurrences.
    pub(crate) content: Option<u64>,
}

/// Takes the inventory of a value, whose depth must have been checked.
pub(crate) fn inventory_of(value: &impl Serialize) -> Result<Inventory, String> {
    let root = Traced::root(value, &[]);
    let serializer = rmp_serde::Serializer::new(io::sink()).with_struct_map();
    root.serialize(&mut serializer.with_human_readable()).map_err(|error| error.to_string())?;
    let place =
        Place { name: String::new(), parent: ROOT, sum: root.sums.own.get(), content: None };
    let mut inventory = root.walk.inventory.take();
    inventory.insert(ROOT, place);
    Ok(inventory)
}

/// Serializes like `value`, except that the fields in the `hidden` places have a meaningless name.
pub(crate) fn hiding<'a>(value: &'a impl Serialize, hidden: &'a [PlaceID]) -> impl Serialize {
    Traced::root(value, hidden)
}

/// A value at the start of a walk.
struct Traced<'a, V> {
    value: &'a V,
    walk: Walk<'a>,
    sums: Sums,
}

struct Walk<'a> {
    inventory: RefCell<Inventory>,
    hidden: &'a [PlaceID],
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

/// What we have found in one occurrence of a field.
#[derive(Default)]
struct Sums {
    own: Cell<u64>,
    /// Unlike the sum, this covers the fields further down too, and depends on the order.
    content: Cell<u64>,
}

#[derive(Clone, Copy)]
struct Context<'a> {
    walk: &'a Walk<'a>,
    position: Position,
    sums: &'a Sums,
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
}

impl<'a, V> Traced<'a, V> {
    fn root(value: &'a V, hidden: &'a [PlaceID]) -> Self {
        let walk = Walk { inventory: RefCell::default(), hidden, types: RefCell::default() };
        Traced { value, walk, sums: Sums::default() }
    }
}

impl<V: Serialize> Serialize for Traced<'_, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let position = Position { path: 0, place: ROOT };
        Context { walk: &self.walk, position, sums: &self.sums, rust_type: "" }
            .at(self.value)
            .serialize(serializer)
    }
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
        self.sums.own.update(|sum| sum.wrapping_add(hash));
        self.add_detail(hash);
    }

    /// Adds something that tells two values of one program apart, but that another version may
    /// lack.
    fn add_detail(self, hash: u64) {
        self.sums.content.update(|content| mix(content, hash));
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
        self.add_detail(mix(0, 4));
        self.walk.types.borrow_mut().truncate(depth);
    }

    /// Records one occurrence of a field. `write` serializes it, and is told whether to hide it.
    fn field<E>(
        self, name: &str, write: impl FnOnce(Context<'_>, bool) -> Result<(), E>,
    ) -> Result<(), E> {
        let path = self.within(name).position.path;
        let id = (path as PlaceID).max(ROOT + 1);
        let sums = Sums::default();
        let inside = Context { position: Position { path, place: id }, sums: &sums, ..self };
        // Even an empty list is something that a reader could lose.
        inside.add(1);
        write(inside, self.walk.hidden.contains(&id))?;
        let content = sums.content.get();
        self.add_detail(mix(path, content));
        let mut inventory = self.walk.inventory.borrow_mut();
        let parent = self.position.place;
        let new = || Place { name: name.into(), parent, sum: 0, content: Some(content) };
        let place = inventory.entry(id).or_insert_with(new);
        place.sum = place.sum.wrapping_add(sums.own.get());
        place.content.take_if(|earlier| *earlier != content);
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
            context = context.within(variant);
        }
        Ok(Parts { inner: begin(self.inner)?, context, depth, is_flattened: false })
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
        serialize_unit_struct(&'static str): |context, name| context.add_detail(mix_bytes(name.as_bytes()));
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
        self.context.add_detail(mix(0, 5));
        self.inner.serialize_some(&self.context.at(value))
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, name: &'static str, value: &V,
    ) -> Result<S::Ok, S::Error> {
        self.context.add_detail(mix_bytes(name.as_bytes()));
        self.inner.serialize_newtype_struct(name, &self.context.at(value))
    }

    fn serialize_unit_variant(
        self, name: &'static str, index: u32, variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.context.add_text(variant.as_bytes());
        self.inner.serialize_unit_variant(name, index, variant)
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

impl<T> Parts<'_, T> {
    /// An enum with `#[serde(tag)]` is presented as a struct whose first field names the variant.
    /// If `value` is such a name, we add it to the path, so that each variant has places of its
    /// own.
    fn follow_tag<V: Serialize + ?Sized>(&mut self, value: &V) {
        let is_adjacent_tag = type_name::<V>().ends_with("::AdjacentlyTaggedEnumVariant");
        if (type_name::<V>() == "str" || is_adjacent_tag)
            && let Some(variant) = as_text(value)
        {
            self.context = self.context.within(&variant);
        }
    }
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
                self.follow_tag(value);
                self.context.field(name, |inside, is_hidden| {
                    let name = if is_hidden { HIDDEN } else { name };
                    self.inner.serialize_field(name, &inside.at(value))
                })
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
        self.context.field(&name, |inside, is_hidden| {
            self.inner.serialize_entry(if is_hidden { HIDDEN } else { &name }, &inside.at(value))
        })
    }
}
