//! Lists what a value contains, in a form that two versions of a program can compare.
//!
//! A *field path* names a field or a variant by all fields and variants that lead to it, such as
//! `users → address → street`. The streets of all users share that one path. For each path, the
//! inventory says how often it occurs, and has the sum of the hashes of the values directly in it.
//! A sum does not care about order, and the hash of a number does not care about its width. So if
//! another version has read the value without loss, its inventory has the same count and sum for
//! each of the writer's paths, even if it has added paths of its own.
//!
//! We take the inventory by walking the value with a serializer that writes nothing. A [`Measure`]
//! says what goes into the sums. A snapshot needs three measures, so one walk computes `N` sums.

use crate::byte_list::{as_byte, is_byte};
use crate::field_paths::{
    Count, Cursor, FieldPath, FieldPathID, Inventory, Kind, Name, Occurrences, ROOT, Tally,
};
use crate::measure::Measure;
use crate::structure::{Between, keeps_order, mix, mix_bytes, structure_of};
use crate::values::MAX_DEPTH;
use serde::Serialize;
use serde::de::value::Error;
use serde::ser::{self, SerializeSeq, Serializer};
use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::{array, iter};

/// The three ways in which a [`Survey`] hashes a value, in the order of its fields.
const SURVEYED: [Measure; 3] = [Measure::Values, Measure::Content, Measure::Arrangement];

/// Lists the value's field paths, each with a count and a sum of hashes. The caller must have
/// checked that the value is not nested too deeply.
pub(crate) fn inventory_of(value: &impl Serialize, measure: Measure) -> Result<Inventory, String> {
    Ok(arrangement_of(value, measure)?.sums)
}

/// Takes the inventory with [`Measure::Content`], but ignores each `None`, because it may be in a
/// field that a new release has added.
pub(crate) fn content_of(value: &impl Serialize) -> Result<Inventory, String> {
    let [content] = Walk { counts_none: false, ..Walk::new([Measure::Content]) }.run(value)?;
    Ok(content.sums)
}

/// Takes the inventory for a measure that is sensitive to order.
pub(crate) fn arrangement_of(
    value: &impl Serialize, order: Measure,
) -> Result<Arrangement, String> {
    let [arrangement] = Walk::new([order]).run(value)?;
    Ok(arrangement)
}

/// The three inventories from which we build a snapshot's footer and its seal (the content
/// checksums).
pub(crate) struct Survey {
    pub(crate) values: Inventory,
    pub(crate) content: Inventory,
    pub(crate) arrangement: Arrangement,
}

/// Takes three inventories in one walk.
pub(crate) fn survey_of(value: &impl Serialize) -> Result<Survey, String> {
    let [values, content, arrangement] = Walk::new(SURVEYED).run(value)?;
    Ok(Survey { values: values.sums, content: content.sums, arrangement })
}

/// An inventory, with a record of which lists we treated as ordered. Two versions can only compare
/// their sums for a field if they treated the same lists as ordered, in that field and in all
/// fields [around](Self::around) it.
pub(crate) struct Arrangement {
    pub(crate) sums: Inventory,
    ordered: BTreeMap<FieldPathID, u64>,
    recursions: BTreeSet<Recursion>,
}

/// A recursive type, which first occurs in the field `outer`, and again in the nested field
/// `inner`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Recursion {
    outer: FieldPathID,
    inner: FieldPathID,
}

impl Arrangement {
    /// How many entries the ordered lists in this field have. Each byte of a byte list counts as
    /// 2³² entries.
    pub(crate) fn ordered_in(&self, id: FieldPathID) -> u64 {
        self.ordered.get(&id).copied().unwrap_or(0)
    }

    /// If `field_path` of `inventory` lies within a recursive type, returns the field in which the
    /// outermost such type first occurs.
    pub(crate) fn recursive_type_around(
        &self, field_path: &FieldPath, inventory: &Inventory,
    ) -> Option<FieldPathID> {
        let around = inventory.ancestry(field_path).map(|it| it.id).chain([ROOT]);
        around.filter(|id| self.recursions.iter().any(|it| it.outer == *id)).last()
    }

    /// `field_path` and all fields whose lists may contain it: its ancestors, and the fields in
    /// which an enclosing type recurses.
    pub(crate) fn around(&self, field_path: &FieldPath) -> BTreeSet<FieldPathID> {
        let ancestry = |id| self.sums.get(id).into_iter().flat_map(|it| self.sums.ancestry(it));
        let mut around = BTreeSet::from([ROOT]);
        let mut next = Some(field_path.id);
        while let Some(id) = next {
            around.extend(ancestry(id).map(|it| it.id).chain([id]));
            let is_new =
                |it: &&Recursion| around.contains(&it.outer) && !around.contains(&it.inner);
            next = self.recursions.iter().find(is_new).map(|it| it.inner);
        }
        around
    }
}

struct Walk<const N: usize> {
    /// Either a single measure, or those in [`SURVEYED`].
    measures: [Measure; N],
    counts_none: bool,
    field_paths: RefCell<Tally<N>>,
    /// `ordered` and `recursions` become the fields of an [`Arrangement`]. One of each is enough,
    /// because at most one of the `measures` is sensitive to order.
    ordered: RefCell<BTreeMap<FieldPathID, u64>>,
    recursions: RefCell<BTreeSet<Recursion>>,
}

impl<const N: usize> Walk<N> {
    fn new(measures: [Measure; N]) -> Walk<N> {
        debug_assert!(N == 1 || measures[..] == SURVEYED);
        Walk {
            measures,
            counts_none: true,
            field_paths: RefCell::new(Tally::new()),
            ordered: RefCell::default(),
            recursions: RefCell::default(),
        }
    }

    /// Returns `measures[index]`. For a survey, we read the constant `SURVEYED` instead, so that
    /// the compiler can remove all branches on the measure.
    #[inline(always)]
    fn measure(&self, index: usize) -> Measure {
        if N == SURVEYED.len() { SURVEYED[index] } else { self.measures[index] }
    }

    #[inline(always)]
    fn has(&self, is_it: impl Fn(Measure) -> bool) -> bool {
        (0..N).any(|index| is_it(self.measure(index)))
    }

    #[inline]
    fn run(self, value: &impl Serialize) -> Result<[Arrangement; N], String> {
        let sums = &Cell::new([0; N]);
        let salts = self.measures.map(|measure| u64::from(measure != Measure::Names));
        let root =
            Context { walk: &self, cursor: Cursor::START, outer: None, sums, salts, rust_type: "" };
        root.visit(value).map_err(|error| error.to_string())?;
        root.record(ROOT, Name::default(), Kind::Field, Count::ONCE, sums.get());
        Ok(self.field_paths.into_inner().finish().map(|sums| Arrangement {
            sums,
            ordered: self.ordered.borrow().clone(),
            recursions: self.recursions.borrow().clone(),
        }))
    }
}

/// A struct or an enum that we are inside of.
#[derive(Clone, Copy)]
struct Enclosing<'a> {
    /// Serde's name of the type, without its module path.
    name: &'static str,
    /// Rust's name of the type, which may name a wrapper such as a `Box`.
    rust_type: &'static str,
    began_at: Cursor,
    outer: Option<&'a Enclosing<'a>>,
}

/// The serializer for one value within the walk.
#[derive(Clone, Copy)]
struct Context<'a, const N: usize> {
    walk: &'a Walk<N>,
    cursor: Cursor,
    outer: Option<&'a Enclosing<'a>>,
    /// Each measure's sum for this occurrence of the field that we are in.
    sums: &'a Cell<[u64; N]>,
    /// For each measure, an odd number by which we multiply each hash. This salt is derived from
    /// the keys that lead here, so the sum changes if two keys swap their values. The salt is 1 if
    /// the measure does not depend on keys, and 0 if the measure has no sums.
    salts: [u64; N],
    /// The type of the value that is being serialized.
    rust_type: &'static str,
}

/// Serializes the parts of a collection or a struct.
struct Parts<'a, const N: usize> {
    context: Context<'a, N>,
    /// The type of this value, or `None` if it has no name or is a recursive occurrence.
    own_type: Option<Enclosing<'a>>,
    /// Whether this is a struct with `#[serde(flatten)]`, which serde presents as a map of unknown
    /// length.
    is_flattened: bool,
    /// Whether this is a list whose order counts.
    is_ordered: bool,
    /// How many parts we have serialized so far.
    count: u64,
    /// In a map, the digest of the key whose value comes next.
    key: u64,
}

type Done = Result<(), Error>;

impl<'a, const N: usize> Context<'a, N> {
    #[inline]
    fn visit<V: Serialize + ?Sized>(self, value: &V) -> Done {
        value.serialize(Context { rust_type: type_name::<V>(), ..self })
    }

    #[inline(always)]
    fn add(self, hash: impl Fn(Measure) -> u64) {
        self.add_each(array::from_fn(|index| hash(self.walk.measure(index))));
    }

    #[inline(always)]
    fn add_each(self, hashes: [u64; N]) {
        let salted = |index: usize| hashes[index].wrapping_mul(self.salts[index]);
        self.sums.update(|sums| array::from_fn(|index| sums[index].wrapping_add(salted(index))));
    }

    #[inline]
    fn add_text(self, text: &[u8]) {
        self.add(|measure| measure.of_text(text, self.rust_type));
        if self.walk.has(|it| it == Measure::Order) && keeps_order(self.rust_type) {
            self.count_ordered(text.len() as u64);
        }
    }

    /// Adds a type's name to the `Shape` sum, because the name may be all that tells two variants
    /// of an `untagged` enum apart. See `testing/findings/ron-untagged-newtype.sh`.
    #[inline]
    fn add_type(self, name: &str) {
        if self.walk.has(|it| it == Measure::Shape) {
            self.add(|_| mix_bytes(name.as_bytes()));
        }
    }

    /// Mixes `hash` into the salt of each measure for which `follows` returns true.
    #[inline(always)]
    fn salted(mut self, hash: u64, follows: impl Fn(Measure) -> bool) -> Context<'a, N> {
        for (index, salt) in self.salts.iter_mut().enumerate() {
            if follows(self.walk.measure(index)) {
                *salt = mix(*salt, hash) | 1;
            }
        }
        self
    }

    /// Continues the path with the name of a variant, or with another step that is not a field.
    #[inline(always)]
    fn within(mut self, name: &str) -> Context<'a, N> {
        self.cursor = self.cursor.within(name);
        self.salted(mix_bytes(name.as_bytes()), Measure::depends_on_keys)
    }

    /// Enters a named type. If we are already inside that type, we reset the path to its first
    /// occurrence. Otherwise a tree would have a separate field path for each node.
    #[inline(always)]
    fn enter(&mut self, name: &'static str) -> Option<Enclosing<'a>> {
        if name.is_empty() {
            return None;
        }
        let enclosing = iter::successors(self.outer, |it| it.outer);
        let mut namesakes = enclosing.filter(|it| it.name == name);
        if self.walk.has(Measure::follows_order)
            && let Some(outermost) = namesakes.clone().last()
        {
            let recursion =
                Recursion { outer: outermost.began_at.field_path, inner: self.cursor.field_path };
            self.walk.recursions.borrow_mut().insert(recursion);
        }
        let Context { rust_type, cursor, outer, .. } = *self;
        let Some(itself) = namesakes.find(|it| it.rust_type == rust_type) else {
            return Some(Enclosing { name, rust_type, began_at: cursor, outer });
        };
        self.cursor = itself.began_at;
        None
    }

    #[inline(always)]
    fn record(self, id: FieldPathID, name: Name, kind: Kind, count: Count, sums: [u64; N]) {
        let parent = self.cursor.field_path;
        self.walk.field_paths.borrow_mut().add(Occurrences { id, name, kind, parent, count, sums });
    }

    /// Records one occurrence of a variant, and returns the context for its data.
    #[inline(always)]
    fn variant(self, name: Name) -> Context<'a, N> {
        let inside = self.within(&name);
        self.record(inside.cursor.field_path_id(), name, Kind::Variant, Count::ONCE, [0; N]);
        inside
    }

    /// Records one occurrence of a field.
    #[inline(always)]
    fn field<V: Serialize + ?Sized>(self, name: Name, value: &V) -> Done {
        let inside = self.within(&name);
        let cursor = inside.cursor.into_field();
        let sums = Cell::new([0; N]);
        Context { cursor, sums: &sums, ..inside }.visit(value)?;
        self.record(cursor.field_path, name, Kind::Field, Count::ONCE, sums.get());
        Ok(())
    }

    /// Begins a collection, or with a `name`, a struct or a variant.
    #[inline(always)]
    fn parts(mut self, name: &'static str, variant: Option<&'static str>) -> Parts<'a, N> {
        let own_type = self.enter(name);
        self.add_type(name);
        if let Some(variant) = variant {
            self.add(|_| mix_bytes(variant.as_bytes()));
            self = self.variant(variant.into());
        }
        Parts { context: self, own_type, is_flattened: false, is_ordered: false, count: 0, key: 0 }
    }

    /// Begins a list that is written from a value of the type `source`.
    fn list(self, source: &str) -> Parts<'a, N> {
        let is_ordered = self.walk.has(Measure::follows_order)
            && (keeps_order(self.rust_type)
                || (self.walk.has(|it| it == Measure::Arrangement) && keeps_order(source)));
        Parts { is_ordered, ..self.parts("", None) }
    }

    /// Adds the entries of a `Vec<u8>`. If a measure has no lookup table, we hash each byte
    /// together with its position.
    #[inline]
    fn add_byte_list(self, bytes: impl Iterator<Item = u8>, is_ordered: bool) {
        let tables: [_; N] =
            array::from_fn(|index| self.walk.measure(index).byte_table(is_ordered));
        let mut sums = [0_u64; N];
        let mut count = 0;
        for byte in bytes {
            for (sum, table) in iter::zip(&mut sums, tables) {
                let hash =
                    table.map_or_else(|| mix(count, byte.into()), |it| it[usize::from(byte)]);
                *sum = sum.wrapping_add(hash);
            }
            count += 1;
        }
        self.add_each(sums);
        if is_ordered {
            self.count_ordered(count << 32);
        }
    }

    fn count_ordered(self, entries: u64) {
        let mut ordered = self.walk.ordered.borrow_mut();
        let total = ordered.entry(self.cursor.field_path).or_default();
        *total = total.wrapping_add(entries);
    }
}

impl<const N: usize> Parts<'_, N> {
    /// The context for a part of a struct or a variant.
    #[inline]
    fn inside(&self) -> Context<'_, N> {
        Context { outer: self.own_type.as_ref().or(self.context.outer), ..self.context }
    }

    /// Counts an entry of a list or a map.
    #[inline]
    fn begin_entry(&mut self) {
        self.count += 1;
        self.context.add(|_| 1);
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
            let add: fn(Context<'_, N>, $type) = $add;
            self.add_type(stringify!($type));
            add(self, value);
            Ok(())
        }
    )*};
}

#[inline]
fn add_signed<const N: usize>(context: Context<'_, N>, number: impl Into<i128>) {
    let number = number.into();
    context.add(|measure| measure.of_integer(number < 0, number.unsigned_abs()));
}

#[inline]
fn add_unsigned<const N: usize>(context: Context<'_, N>, number: impl Into<u128>) {
    let number = number.into();
    context.add(|measure| measure.of_integer(false, number));
}

fn add_bytes<const N: usize>(context: Context<'_, N>, bytes: &[u8]) {
    context.add(|measure| measure.of_bytes(bytes));
    if context.walk.has(Measure::follows_order) {
        context.count_ordered((bytes.len() as u64) << 32);
    }
}

fn add_float<const N: usize>(context: Context<'_, N>, number: impl Into<f64>) {
    let number = number.into();
    context.add(|measure| measure.of_float(number));
}

impl<'a, const N: usize> Serializer for Context<'a, N> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Parts<'a, N>;
    type SerializeTuple = Parts<'a, N>;
    type SerializeTupleStruct = Parts<'a, N>;
    type SerializeTupleVariant = Parts<'a, N>;
    type SerializeMap = Parts<'a, N>;
    type SerializeStruct = Parts<'a, N>;
    type SerializeStructVariant = Parts<'a, N>;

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
        // Each `None` adds the same constant, whichever keys lead to it. If another version skips
        // some `None`s, the check of a seal can then work out by how much the sum should differ.
        if self.walk.counts_none {
            Context { salts: [1; N], ..self }.add(Measure::of_none);
        }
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

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a, N>, Error> {
        Ok(self.list(""))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, list: I) -> Done {
        if is_byte::<I::Item>() && self.walk.has(|it| it == Measure::Names) {
            return Ok(());
        }
        let mut parts = self.list(type_name::<I>());
        if is_byte::<I::Item>() && !self.walk.has(|it| it == Measure::Shape) {
            self.add_byte_list(list.into_iter().map(|entry| as_byte(&entry)), parts.is_ordered);
        } else {
            list.into_iter().try_for_each(|entry| parts.serialize_element(&entry))?;
        }
        parts.finish()
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a, N>, Error> {
        Ok(self.parts("", None))
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'a, N>, Error> {
        Ok(self.parts(name, None))
    }

    #[inline]
    fn serialize_tuple_variant(
        self, name: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts<'a, N>, Error> {
        Ok(self.parts(name, Some(variant)))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Parts<'a, N>, Error> {
        Ok(Parts { is_flattened: length.is_none(), ..self.parts("", None) })
    }

    #[inline(always)]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts<'a, N>, Error> {
        Ok(self.parts(name, None))
    }

    #[inline]
    fn serialize_struct_variant(
        self, name: &'static str, _: u32, variant: &'static str, _: usize,
    ) -> Result<Parts<'a, N>, Error> {
        Ok(self.parts(name, Some(variant)))
    }
}

/// An enum with `#[serde(tag)]` is presented as a struct whose first field names the variant.
/// Returns that name, if `value` looks like a tag.
#[inline]
fn as_tag<V: Serialize + ?Sized>(value: &V) -> Option<String> {
    let text = may_be_tag::<V>().then(|| as_text(value))??;
    // A handwritten `Serialize` may pass any string in just the same way, such as a list of words.
    (!text.contains([' ', ','])).then_some(text)
}

#[inline(always)]
pub(crate) fn may_be_tag<V: ?Sized>() -> bool {
    type_name::<V>() == "str" || type_name::<V>().ends_with("::AdjacentlyTaggedEnumVariant")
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

impl<const N: usize> SerializeSeq for Parts<'_, N> {
    end!();

    fn serialize_element<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
        self.begin_entry();
        if self.is_ordered {
            return self.context.salted(self.count, Measure::follows_order).visit(value);
        }
        self.context.visit(value)
    }
}

/// Implements the traits for tuples and the like, where an element's position is part of its path.
macro_rules! unnamed_parts {
    ($($trait:ident: $method:ident;)*) => {$(
        impl<const N: usize> ser::$trait for Parts<'_, N> {
            end!();

            fn $method<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
                // The measures that depend on keys ignore zeros. They must not count the elements
                // either, or a tuple of zeros would still add something.
                self.context.add(|measure| u64::from(!measure.depends_on_keys()));
                self.context = self.context.within(Cursor::NEXT_IN_TUPLE);
                self.inside().visit(value)
            }
        }
    )*};
}

macro_rules! named_parts {
    ($($trait:ident),*) => {$(
        impl<const N: usize> ser::$trait for Parts<'_, N> {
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
                let id = self.context.cursor.within(name).field_path_id();
                self.context.record(id, name.into(), Kind::Field, Count::SKIPPED, [0; N]);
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

impl<const N: usize> ser::SerializeMap for Parts<'_, N> {
    end!();

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Done {
        if let Some(variant) = self.is_flattened.then(|| as_tag(key)).flatten() {
            self.context.variant(variant.into());
        }
        self.begin_entry();
        if self.context.walk.has(Measure::depends_on_keys) {
            let key = structure_of(key, Between::Replicas, MAX_DEPTH);
            self.key = key.map_err(ser::Error::custom)?.digest;
        }
        self.context.within(Cursor::KEY).visit(key)
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Done {
        self.context.salted(self.key, Measure::depends_on_keys).visit(value)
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
