//! The result of an [inventory](crate::inventory): for each field path, such as
//! `users.address.street`, how often it occurs in a value, and a checksum of its contents.

use crate::structure::{mix, mix_bytes};
use crate::values::MAX_DEPTH;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::{array, iter};

/// The ID of a field path, which is a hash of the names along that path.
pub(crate) type FieldPathID = u32;

/// The empty path, which stands for the whole value.
pub(crate) const ROOT: FieldPathID = 0;

/// The initial capacity of a [`Tally`]. Most commands have no more field paths than this.
const USUAL_FIELD_PATHS: usize = 12;

/// The size of a [`Tally`]'s lookup cache. The fields of one struct rarely collide in this many
/// slots.
const HINTS: usize = 128;

/// The name of a field or a variant. Nearly all names are constants, which we need not copy.
pub(crate) type Name = Cow<'static, str>;

/// Paths of fields, such as `users.address.street`.
pub type Fields = BTreeSet<String>;

/// Where we are in a value.
#[derive(Clone, Copy)]
pub(crate) struct Cursor {
    /// A hash of the fields and variants that lead here.
    path: u64,
    /// The path of the innermost field that we are in.
    pub(crate) field_path: FieldPathID,
}

impl Cursor {
    pub(crate) const START: Cursor = Cursor { path: 0, field_path: ROOT };
    /// Pseudo-names that extend a path by the next element of a tuple, or by a key of a map.
    pub(crate) const NEXT_IN_TUPLE: &str = ",";
    pub(crate) const KEY: &str = ":";

    /// Extends the path by the name of a field or a variant, or by one of the pseudo-names above.
    #[inline(always)]
    pub(crate) fn within(self, name: &str) -> Cursor {
        Cursor { path: mix(self.path, mix_bytes(name.as_bytes())), ..self }
    }

    /// The ID for the field or the variant that was last passed to [`within`](Self::within).
    #[inline]
    pub(crate) fn field_path_id(self) -> FieldPathID {
        (self.path as FieldPathID).max(ROOT + 1)
    }

    /// Enters the field that was last passed to [`within`](Self::within).
    #[inline]
    pub(crate) fn into_field(self) -> Cursor {
        Cursor { field_path: self.field_path_id(), ..self }
    }
}

/// How often one field path occurs in a value, and a checksum of its contents. This struct is
/// stored with postcard in the footer of an encoded value, so don't reorder its fields.
#[derive(Serialize, Deserialize)]
pub(crate) struct FieldPath {
    pub(crate) id: FieldPathID,
    pub(crate) name: Name,
    pub(crate) kind: Kind,
    /// The ID of the enclosing field.
    pub(crate) parent: FieldPathID,
    pub(crate) count: Count,
    /// The sum of the hashes of the values in this field, not counting those in nested fields.
    #[serde(with = "low_half")]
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
    pub(crate) skipped: u64,
}

impl Count {
    pub(crate) const ONCE: Count = Count { written: 1, skipped: 0 };
    pub(crate) const SKIPPED: Count = Count { written: 0, skipped: 1 };

    pub(crate) fn known(self) -> u64 {
        self.written.saturating_add(self.skipped)
    }
}

/// All field paths that occur in a value, sorted by ID.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory(pub(crate) Vec<FieldPath>);

impl Inventory {
    pub(crate) fn get(&self, id: FieldPathID) -> Option<&FieldPath> {
        self.0.get(self.0.binary_search_by_key(&id, |field_path| field_path.id).ok()?)
    }

    /// Returns the outermost entry for which `is_faulty` holds, with its dotted path. Skips
    /// everything within the `unchecked` fields.
    pub(crate) fn find(
        &self, unchecked: &[&str], is_faulty: impl Fn(&FieldPath) -> bool,
    ) -> Option<(String, &FieldPath)> {
        let faulty = self.0.iter().filter(|field_path| is_faulty(field_path));
        faulty
            .map(|field_path| (self.path_of(field_path), field_path))
            .filter(|(path, _)| !is_unchecked(path, unchecked))
            .min_by_key(|(path, field_path)| (path.len(), field_path.kind == Kind::Variant))
    }

    /// Spells out a field path with dots, such as `users.address.street`. Variants are left out.
    pub(crate) fn path_of(&self, field_path: &FieldPath) -> String {
        let fields = self.ancestry(field_path).filter(|field_path| field_path.kind == Kind::Field);
        let mut names = Vec::from_iter(fields.map(|field_path| &*field_path.name));
        names.reverse();
        names.join(".")
    }

    /// The paths at or below `outer` that end in the same name as `field_path`.
    pub(crate) fn namesakes(
        &self, field_path: &FieldPath, outer: FieldPathID,
    ) -> impl Iterator<Item = &FieldPath> + Clone {
        let is_within =
            move |it: &&FieldPath| outer == ROOT || self.ancestry(it).any(|it| it.id == outer);
        self.0.iter().filter(|it| it.name == field_path.name).filter(is_within)
    }

    /// Yields `field_path`, then its parent, and so on, without the root.
    pub(crate) fn ancestry<'a>(
        &'a self, field_path: &'a FieldPath,
    ) -> impl Iterator<Item = &'a FieldPath> {
        let parent = |field_path: &&FieldPath| {
            self.get(field_path.parent).filter(|parent| parent.id != ROOT)
        };
        // `take` keeps us from looping forever if a faulty writer has sent parents that form a
        // cycle.
        iter::successors(Some(field_path), parent).take(MAX_DEPTH)
    }
}

/// Fails if the reader has lost a field or a variant. We compare counts, because one variant of an
/// `untagged` enum may have a field that another one lacks.
pub(crate) fn check_names(
    written: &Inventory, read: &Inventory, unchecked: &[&str],
    has_moved: impl Fn(&FieldPath) -> bool,
) -> Result<(), String> {
    let known = |id| read.get(id).map_or(0, |ours| ours.count.known());
    let is_lost =
        |theirs: &FieldPath| known(theirs.id) < theirs.count.known() && !has_moved(theirs);
    let Some((path, field_path)) = written.find(unchecked, is_lost) else { return Ok(()) };
    Err(match field_path.kind {
        Kind::Field => format!("it has a field `{path}` that this program lacks"),
        Kind::Variant => format!("it has a variant `{}` that this program lacks", field_path.name),
    })
}

/// Whether a path is one of the `unchecked` fields, or lies within one.
pub(crate) fn is_unchecked(path: &str, unchecked: &[&str]) -> bool {
    let mut rests = unchecked.iter().filter_map(|field| path.strip_prefix(field));
    rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Like a [`FieldPath`], but with `N` sums, one for each `Measure` (way of hashing the values).
pub(crate) struct Occurrences<const N: usize> {
    pub(crate) id: FieldPathID,
    pub(crate) name: Name,
    pub(crate) kind: Kind,
    pub(crate) parent: FieldPathID,
    pub(crate) count: Count,
    pub(crate) sums: [u64; N],
}

/// Builds an inventory by adding up the occurrences of each field path. A command has so few paths
/// that a `BTreeMap` would cost more than the rest of the encoding.
pub(crate) struct Tally<const N: usize> {
    /// The first `sorted` entries are sorted by ID and have no duplicates. New entries are
    /// appended, and merged in once there are as many new as sorted ones, so adding one takes
    /// amortized logarithmic time.
    field_paths: Vec<Occurrences<N>>,
    sorted: usize,
    /// A cache from the lowest bits of an ID to its index in `field_paths`. It may be out of date.
    positions: [u16; HINTS],
}

impl<const N: usize> Tally<N> {
    pub(crate) fn new() -> Tally<N> {
        Tally {
            field_paths: Vec::with_capacity(USUAL_FIELD_PATHS),
            sorted: 0,
            positions: [0; HINTS],
        }
    }

    #[inline(always)]
    pub(crate) fn add(&mut self, occurrence: Occurrences<N>) {
        let hint = usize::from(self.positions[occurrence.id as usize % HINTS]);
        match self.field_paths.get_mut(hint) {
            Some(field_path) if field_path.id == occurrence.id => field_path.add(&occurrence),
            _ => self.search_and_add(occurrence),
        }
    }

    fn search_and_add(&mut self, occurrence: Occurrences<N>) {
        let hint = &mut self.positions[occurrence.id as usize % HINTS];
        match self.field_paths[..self.sorted]
            .binary_search_by_key(&occurrence.id, |field_path| field_path.id)
        {
            Ok(position) => {
                *hint = position as u16;
                self.field_paths[position].add(&occurrence);
            }
            Err(_) => {
                *hint = self.field_paths.len() as u16;
                self.field_paths.push(occurrence);
            }
        }
        if self.field_paths.len() >= USUAL_FIELD_PATHS.max(2 * self.sorted) {
            self.merge();
        }
    }

    /// Returns one list of all field paths for each of the `N` sums.
    pub(crate) fn finish(mut self) -> [Inventory; N] {
        self.merge();
        array::from_fn(|index| {
            Inventory(self.field_paths.iter().map(|it| it.field_path(index)).collect())
        })
    }

    fn merge(&mut self) {
        self.field_paths.sort_by_key(|field_path| field_path.id);
        self.field_paths.dedup_by(|later, first| {
            let is_same = later.id == first.id;
            if is_same {
                first.add(later);
            }
            is_same
        });
        self.sorted = self.field_paths.len();
    }
}

impl<const N: usize> Occurrences<N> {
    #[inline(always)]
    fn add(&mut self, other: &Occurrences<N>) {
        self.count.written += other.count.written;
        self.count.skipped += other.count.skipped;
        self.sums = array::from_fn(|index| self.sums[index].wrapping_add(other.sums[index]));
    }

    fn field_path(&self, index: usize) -> FieldPath {
        let Occurrences { id, ref name, kind, parent, count, sums } = *self;
        FieldPath { id, name: name.clone(), kind, parent, count, sum: sums[index] }
    }
}

/// Serializes only the lower 32 bits of a sum, which is all that an encoded value's footer stores.
mod low_half {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(sum: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u32(*sum as u32)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        u32::deserialize(from).map(u64::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_tally_counts_like_a_map() {
        for field_paths in [1, 11, 12, 13, 1000] {
            let mut tally = Tally::new();
            let mut expected = BTreeMap::new();
            for number in 0..5000_u64 {
                let id = (crate::structure::mix(number, 0) % field_paths) as FieldPathID;
                let count = Count { written: 1, skipped: 0 };
                let name = Name::default();
                tally.add(Occurrences {
                    id,
                    name,
                    kind: Kind::Field,
                    parent: ROOT,
                    count,
                    sums: [number],
                });
                let (written, sum) = expected.entry(id).or_insert((0, 0));
                (*written, *sum) = (*written + 1, *sum + number);
            }
            let [inventory] = tally.finish();
            let found = inventory.0.into_iter().map(|it| (it.id, (it.count.written, it.sum)));
            assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
        }
    }
}
