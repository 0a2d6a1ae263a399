//! Lists what a value contains, in a form that two versions of a program can compare.
//!
//! A *place* is a field or a variant, together with the fields and variants on the way to it, such
//! as `users → address → street`. All users' streets are in the same place. For each place, the
//! inventory says how often it occurs, and has the sum of the hashes of everything that is directly
//! in it. A sum does not care about order, and the hash of a number does not care about its width.
//! So if another version has read the value without loss, its inventory has the same counts and
//! sums in the same places, whatever places it has added.
//!
//! We take the inventory with a serializer that writes nothing. Its [`Measure`] says what the sums
//! cover.

use crate::byte_list::{as_byte, is_byte, sum_of_bytes};
use crate::measure::Measure;
use crate::places::{Count, Inventory, Kind, Name, Place, PlaceID, ROOT, Tally};
use crate::structure::{Between, keeps_order, mix, mix_bytes, structure_of};
use crate::values::MAX_DEPTH;
use serde::Serialize;
use serde::de::value::Error;
use serde::ser::{self, SerializeSeq, Serializer};
use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::iter;

const ONCE: Count = Count { written: 1, skipped: 0 };

/// Takes the inventory of a value, whose depth must have been checked.
pub(crate) fn inventory_of(value: &impl Serialize, measure: Measure) -> Result<Inventory, String> {
    Ok(walk(value, measure, measure.of_none())?.sums)
}

/// Like [`Measure::Content`], but a `None` adds nothing, because a new release may have added it.
pub(crate) fn content_of(value: &impl Serialize) -> Result<Inventory, String> {
    Ok(walk(value, Measure::Content, 0)?.sums)
}

/// Takes the inventory for a measure that follows order.
pub(crate) fn arrangement_of(
    value: &impl Serialize, order: Measure,
) -> Result<Arrangement, String> {
    walk(value, order, order.of_none())
}

/// An inventory, and what has counted as ordered in it. Two sums of a place are only comparable if the
/// same things were ordered in all places [around](Self::around) it.
pub(crate) struct Arrangement {
    pub(crate) sums: Inventory,
    ordered: BTreeMap<PlaceID, u64>,
    recursions: BTreeSet<Recursion>,
}

/// A type that began in the place `outer` occurs again in the place `inner`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Recursion {
    outer: PlaceID,
    inner: PlaceID,
}

impl Arrangement {
    /// The entries of a place's ordered lists, plus 2³² for each byte in a list of bytes.
    pub(crate) fn ordered_in(&self, id: PlaceID) -> u64 {
        self.ordered.get(&id).copied().unwrap_or(0)
    }

    /// The place in which the outermost recursive type begins that has this place of `inventory`.
    pub(crate) fn recursive_type_around(
        &self, place: &Place, inventory: &Inventory,
    ) -> Option<PlaceID> {
        let around = inventory.ancestry(place).map(|it| it.id).chain([ROOT]);
        around.filter(|id| self.recursions.iter().any(|it| it.outer == *id)).last()
    }

    /// A place, and all places whose lists may contain it.
    pub(crate) fn around(&self, place: &Place) -> BTreeSet<PlaceID> {
        let ancestry = |id| self.sums.get(id).into_iter().flat_map(|it| self.sums.ancestry(it));
        let mut around = BTreeSet::from([ROOT]);
        let mut next = Some(place.id);
        while let Some(id) = next {
            around.extend(ancestry(id).map(|it| it.id).chain([id]));
            let is_new =
                |it: &&Recursion| around.contains(&it.outer) && !around.contains(&it.inner);
            next = self.recursions.iter().find(is_new).map(|it| it.inner);
        }
        around
    }
}

struct Walk {
    measure: Measure,
    /// What each `None` adds.
    none: u64,
    places: RefCell<Tally>,
    ordered: RefCell<BTreeMap<PlaceID, u64>>,
    recursions: RefCell<BTreeSet<Recursion>>,
}

#[inline]
fn walk(value: &impl Serialize, measure: Measure, none: u64) -> Result<Arrangement, String> {
    let places = RefCell::new(Tally::new());
    let walk =
        Walk { measure, none, places, ordered: RefCell::default(), recursions: RefCell::default() };
    let sum = &Cell::new(0);
    let cursor = Cursor { path: 0, place: ROOT };
    let salt = u64::from(measure != Measure::Names);
    let root = Context { walk: &walk, cursor, outer: None, sum, salt, rust_type: "" };
    root.visit(value).map_err(|error| error.to_string())?;
    root.record(ROOT, Name::default(), Kind::Field, ONCE, sum.get());
    Ok(Arrangement {
        sums: walk.places.into_inner().finish(),
        ordered: walk.ordered.into_inner(),
        recursions: walk.recursions.into_inner(),
    })
}

/// A struct or an enum that we are inside of.
#[derive(Clone, Copy)]
struct Enclosing<'a> {
    /// Serde's name of the type, which lacks the module.
    name: &'static str,
    /// Rust's name, which may be that of a wrapper such as a `Box`.
    rust_type: &'static str,
    began_at: Cursor,
    outer: Option<&'a Enclosing<'a>>,
}

#[derive(Clone, Copy)]
struct Cursor {
    /// A hash of the fields and variants that lead here.
    path: u64,
    /// The field that we are in.
    place: PlaceID,
}

/// The serializer for one value within the walk.
#[derive(Clone, Copy)]
struct Context<'a> {
    walk: &'a Walk,
    cursor: Cursor,
    outer: Option<&'a Enclosing<'a>>,
    /// The sum for this occurrence of the field that we are in.
    sum: &'a Cell<u64>,
    /// An odd number by which we multiply each hash. It stands for the keys that lead here, so the
    /// sum changes if two keys swap their values. It is 1 unless the measure follows keys, and 0
    /// if the measure has no sums.
    salt: u64,
    /// The type of the value that is being serialized.
    rust_type: &'static str,
}

/// Serializes the parts of a collection or a struct.
struct Parts<'a> {
    context: Context<'a>,
    /// The type of this value, if it has a name and is not inside of itself.
    own_type: Option<Enclosing<'a>>,
    /// Whether this is a struct with `#[serde(flatten)]`, which serde presents as a map of unknown
    /// length.
    is_flattened: bool,
    /// Whether this is a list whose order counts.
    is_ordered: bool,
    /// How many parts we have had.
    count: u64,
    /// In a map, the digest of the key whose value comes next.
    key: u64,
}

type Done = Result<(), Error>;

impl<'a> Context<'a> {
    #[inline]
    fn visit<V: Serialize + ?Sized>(self, value: &V) -> Done {
        value.serialize(Context { rust_type: type_name::<V>(), ..self })
    }

    #[inline]
    fn add(self, hash: u64) {
        self.sum.update(|sum| sum.wrapping_add(hash.wrapping_mul(self.salt)));
    }

    #[inline]
    fn add_text(self, text: &[u8]) {
        self.add(self.walk.measure.of_text(text, self.rust_type));
        if self.walk.measure == Measure::Order && keeps_order(self.rust_type) {
            self.count_ordered(text.len() as u64);
        }
    }

    /// The name of a type may be all that tells two variants of an `untagged` enum apart.
    /// See `testing/findings/ron-untagged-newtype.sh`.
    #[inline]
    fn add_type(self, name: &str) {
        if self.walk.measure == Measure::Shape {
            self.add(mix_bytes(name.as_bytes()));
        }
    }

    #[inline]
    fn salted(mut self, hash: u64) -> Context<'a> {
        if self.walk.measure.follows_keys() {
            self.salt = mix(self.salt, hash) | 1;
        }
        self
    }

    /// Continues the path with the name of a variant, or with another step that is not a field.
    #[inline(always)]
    fn within(mut self, name: &str) -> Context<'a> {
        let hash = mix_bytes(name.as_bytes());
        self.cursor.path = mix(self.cursor.path, hash);
        self.salted(hash)
    }

    /// Enters a named type. A type that contains itself starts over where it first began, or a tree
    /// would have a place for each node.
    #[inline]
    fn enter(&mut self, name: &'static str) -> Option<Enclosing<'a>> {
        if name.is_empty() {
            return None;
        }
        let enclosing = iter::successors(self.outer, |it| it.outer);
        let mut namesakes = enclosing.filter(|it| it.name == name);
        if self.walk.measure.follows_order()
            && let Some(outermost) = namesakes.clone().last()
        {
            let recursion = Recursion { outer: outermost.began_at.place, inner: self.cursor.place };
            self.walk.recursions.borrow_mut().insert(recursion);
        }
        let Context { rust_type, cursor, outer, .. } = *self;
        let Some(itself) = namesakes.find(|it| it.rust_type == rust_type) else {
            return Some(Enclosing { name, rust_type, began_at: cursor, outer });
        };
        self.cursor = itself.began_at;
        None
    }

    /// The place of the field or the variant whose name ends our path.
    #[inline]
    fn place_id(self) -> PlaceID {
        (self.cursor.path as PlaceID).max(ROOT + 1)
    }

    #[inline]
    fn record(self, id: PlaceID, name: Name, kind: Kind, count: Count, sum: u64) {
        let parent = self.cursor.place;
        self.walk.places.borrow_mut().add(Place { id, name, kind, parent, count, sum });
    }

    /// Records one occurrence of a variant, and returns the context for its data.
    #[inline(always)]
    fn variant(self, name: Name) -> Context<'a> {
        let inside = self.within(&name);
        self.record(inside.place_id(), name, Kind::Variant, ONCE, 0);
        inside
    }

    /// Records one occurrence of a field.
    #[inline(always)]
    fn field<V: Serialize + ?Sized>(self, name: Name, value: &V) -> Done {
        let inside = self.within(&name);
        let cursor = Cursor { place: inside.place_id(), ..inside.cursor };
        let sum = Cell::new(0);
        Context { cursor, sum: &sum, ..inside }.visit(value)?;
        self.record(cursor.place, name, Kind::Field, ONCE, sum.get());
        Ok(())
    }

    /// Begins a collection, or with a `name`, a struct or a variant.
    #[inline(always)]
    fn parts(mut self, name: &'static str, variant: Option<&'static str>) -> Parts<'a> {
        let own_type = self.enter(name);
        self.add_type(name);
        if let Some(variant) = variant {
            self.add(mix_bytes(variant.as_bytes()));
            self = self.variant(variant.into());
        }
        Parts { context: self, own_type, is_flattened: false, is_ordered: false, count: 0, key: 0 }
    }

    /// Begins a list that is written from a value of the type `source`.
    fn list(self, source: &str) -> Parts<'a> {
        let is_ordered = self.walk.measure.follows_order()
            && (keeps_order(self.rust_type)
                || (self.walk.measure == Measure::Arrangement && keeps_order(source)));
        Parts { is_ordered, ..self.parts("", None) }
    }

    fn add_bytes_in_order(self, bytes: impl Iterator<Item = u8>) {
        let add = |(sum, count): (u64, u64), byte| {
            (sum.wrapping_add(mix(count, u64::from(byte))), count + 1)
        };
        let (sum, count) = bytes.fold((0, 0), add);
        self.add(sum);
        self.count_ordered(count << 32);
    }

    fn count_ordered(self, entries: u64) {
        let mut ordered = self.walk.ordered.borrow_mut();
        let total = ordered.entry(self.cursor.place).or_default();
        *total = total.wrapping_add(entries);
    }
}

impl Parts<'_> {
    /// The context for a part of a struct or a variant.
    #[inline]
    fn inside(&self) -> Context<'_> {
        Context { outer: self.own_type.as_ref().or(self.context.outer), ..self.context }
    }

    /// Counts an entry of a list or a map.
    #[inline]
    fn begin_entry(&mut self) {
        self.count += 1;
        self.context.add(1);
    }

    #[inline]
    fn finish(self) -> Done {
        if self.is_ordered {
            self.context.count_ordered(self.count);
        }
        Ok(())
    }
}

macro_rules! simple_values {
    ($($method:ident($type:ty): $add:expr;)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Done {
            let add: fn(Context<'_>, $type) = $add;
            self.add_type(stringify!($type));
            add(self, value);
            Ok(())
        }
    )*};
}

#[inline]
fn add_signed(context: Context<'_>, number: impl Into<i128>) {
    let number = number.into();
    context.add(context.walk.measure.of_integer(number < 0, number.unsigned_abs()));
}

#[inline]
fn add_unsigned(context: Context<'_>, number: impl Into<u128>) {
    context.add(context.walk.measure.of_integer(false, number.into()));
}

fn add_bytes(context: Context<'_>, bytes: &[u8]) {
    match context.walk.measure {
        measure if measure.follows_order() => context.add_bytes_in_order(bytes.iter().copied()),
        measure => context.add(measure.of_bytes(bytes)),
    }
}

fn add_float(context: Context<'_>, number: impl Into<f64>) {
    context.add(context.walk.measure.of_float(number.into()));
}

impl<'a> Serializer for Context<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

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
        serialize_f32(f32): add_float;
        serialize_f64(f64): add_float;
        serialize_char(char): |context, letter| context.add_text(letter.to_string().as_bytes());
        serialize_str(&str): |context, text| context.add_text(text.as_bytes());
        serialize_bytes(&[u8]): add_bytes;
        serialize_unit_struct(&'static str): |context, name| context.add_type(name);
    }

    fn serialize_unit(self) -> Done {
        Ok(())
    }

    #[inline]
    fn serialize_none(self) -> Done {
        // Without a salt, a seal can tell how many `None`s another version leaves out.
        Context { salt: 1, ..self }.add(self.walk.none);
        Ok(())
    }

    // `Some` and newtypes leave no trace in the sums, so that a later version can wrap a field in
    // them.
    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Done {
        self.add_type("Some");
        self.visit(value)
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(
        self, name: &'static str, value: &V,
    ) -> Done {
        self.add_type(name);
        self.visit(value)
    }

    #[inline]
    fn serialize_unit_variant(self, name: &'static str, _: u32, variant: &'static str) -> Done {
        self.parts(name, Some(variant)).finish()
    }

    #[inline]
    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self, name: &'static str, _: u32, variant: &'static str, value: &V,
    ) -> Done {
        let parts = self.parts(name, Some(variant));
        parts.inside().visit(value)?;
        parts.finish()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, Error> {
        Ok(self.list(""))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, list: I) -> Done {
        if is_byte::<I::Item>() && self.walk.measure == Measure::Names {
            return Ok(());
        }
        let mut parts = self.list(type_name::<I>());
        if is_byte::<I::Item>() && parts.is_ordered {
            self.add_bytes_in_order(list.into_iter().map(|entry| as_byte(&entry)));
        } else if is_byte::<I::Item>()
            && let Some(table) = self.walk.measure.byte_table()
        {
            self.add(sum_of_bytes(list.into_iter(), table));
        } else {
            list.into_iter().try_for_each(|entry| parts.serialize_element(&entry))?;
        }
        parts.finish()
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, Error> {
        Ok(self.parts("", None))
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, Error> {
        Ok(self.parts(name, None))
    }

    #[inline]
    fn serialize_tuple_variant(
        self, name: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts<'a>, Error> {
        Ok(self.parts(name, Some(variant)))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Parts<'a>, Error> {
        Ok(Parts { is_flattened: length.is_none(), ..self.parts("", None) })
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, Error> {
        Ok(self.parts(name, None))
    }

    #[inline]
    fn serialize_struct_variant(
        self, name: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts<'a>, Error> {
        Ok(self.parts(name, Some(variant)))
    }
}

/// An enum with `#[serde(tag)]` is presented as a struct whose first field names the variant.
/// Returns that name, if `value` looks like a tag.
fn as_tag<V: Serialize + ?Sized>(value: &V) -> Option<String> {
    let is_adjacent_tag = type_name::<V>().ends_with("::AdjacentlyTaggedEnumVariant");
    let text = (type_name::<V>() == "str" || is_adjacent_tag).then(|| as_text(value))??;
    // A handwritten `Serialize` may pass any string in just the same way, such as a list of words.
    (!text.contains([' ', ','])).then_some(text)
}

/// The value as a string, if it is a string or a variant without data.
fn as_text<V: Serialize + ?Sized>(value: &V) -> Option<String> {
    rmp_serde::from_slice(&rmp_serde::to_vec(value).ok()?).ok()
}

macro_rules! end {
    () => {
        type Ok = ();
        type Error = Error;

        fn end(self) -> Done {
            self.finish()
        }
    };
}

impl SerializeSeq for Parts<'_> {
    end!();

    fn serialize_element<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
        self.begin_entry();
        if self.is_ordered {
            return self.context.salted(self.count).visit(value);
        }
        self.context.visit(value)
    }
}

/// Implements the traits for values whose parts have a position, which belongs to their path.
macro_rules! unnamed_parts {
    ($($trait:ident: $method:ident;)*) => {$(
        impl ser::$trait for Parts<'_> {
            end!();

            fn $method<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
                // A tuple of zeros is empty.
                self.context.add(u64::from(!self.context.walk.measure.follows_keys()));
                self.context = self.context.within(",");
                self.inside().visit(value)
            }
        }
    )*};
}

macro_rules! named_parts {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Parts<'_> {
            end!();

            #[inline(always)]
            fn serialize_field<V: Serialize + ?Sized>(
                &mut self, name: &'static str, value: &V,
            ) -> Done {
                self.inside().field(name.into(), value)?;
                self.count += 1;
                if self.count == 1 && let Some(variant) = as_tag(value) {
                    self.context = self.context.variant(variant.into());
                }
                Ok(())
            }

            fn skip_field(&mut self, name: &'static str) -> Done {
                let id = self.context.within(name).place_id();
                let count = Count { written: 0, skipped: 1 };
                self.context.record(id, name.into(), Kind::Field, count, 0);
                Ok(())
            }
        }
    )*};
}

unnamed_parts! {
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
}
named_parts!(SerializeStruct, SerializeStructVariant);

impl ser::SerializeMap for Parts<'_> {
    end!();

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Done {
        if let Some(variant) = self.is_flattened.then(|| as_tag(key)).flatten() {
            self.context.variant(variant.into());
        }
        self.begin_entry();
        if self.context.walk.measure.follows_keys() {
            let key = structure_of(key, Between::Replicas, MAX_DEPTH);
            self.key = key.map_err(ser::Error::custom)?.digest;
        }
        self.context.within(":").visit(key)
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
        self.context.salted(self.key).visit(value)
    }

    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self, key: &K, value: &V,
    ) -> Done {
        // The name of a field is a `str`, whereas the key of a real map has to be a sized type.
        let is_field = self.is_flattened && type_name::<K>() == "str";
        let Some(name) = is_field.then(|| as_text(key)).flatten() else {
            self.serialize_key(key)?;
            return self.serialize_value(value);
        };
        // We cannot tell where the fields of a flattened variant end, so the variant is not in the
        // path of those fields.
        if let Some(variant) = as_tag(value) {
            self.context.variant(variant.into());
        }
        self.context.field(name.into(), value)
    }
}
