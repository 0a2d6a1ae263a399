//! A seal is a checksum of each field's content, which detects a snapshot that is decoded wrongly.
//!
//! Suppose that a new version of a dependency reads the stored number 21 as 42. No name has
//! changed, so the check of the footer passes, and a replica that restores a backup has no peer to
//! compare its state with. So the writer of a snapshot decodes it again, and appends a checksum of
//! each field of that copy. The reader computes the same checksums, and refuses the snapshot if one
//! differs. `testing/findings/fixedbitset-patch-release.sh` shows a real dependency that misreads
//! its data.
//!
//! Not every difference is an error. A `HashSet` is written in a random order, as a list or even as
//! a string, and some types write their own memory address. So on a mismatch, the reader decodes
//! the snapshot again. Such a field changes from one load to the next, whereas a misread field is
//! always the same. If the writer has already seen a field vary, it leaves that field out of the
//! seal.
//!
//! The seal follows the footer, within the footer's length. Release 0.3 ignores it.

use crate::field_paths::{FieldPath, FieldPathID, Fields, Inventory, check_names};
use crate::inventory::{Survey, arrangement_of, inventory_of};
use crate::measure::Measure;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The last byte of a seal. It tells us that there is a seal, because a footer without one ends in
/// a varint, whose last byte is below 128.
pub(crate) const END: u8 = 0xff;

/// How often we reload a snapshot before we refuse it. The chance that a `HashSet` of two entries
/// has the wrong order in all 33 loads, so that we refuse a good snapshot, is one in eight billion.
const RELOADS: usize = 32;

#[derive(Serialize, Deserialize)]
pub(crate) struct Seal {
    /// The checksums of each field path, sorted by ID.
    field_paths: Vec<Sealed>,
}

#[derive(Serialize, Deserialize)]
struct Sealed {
    id: FieldPathID,
    written: u64,
    sum: u32,
    arrangement: u32,
    ordered_lists: u64,
}

impl Seal {
    pub(crate) fn of(copy: &Survey, exempt: &Fields) -> Seal {
        let Survey { content, arrangement, .. } = copy;
        let sealed =
            content.0.iter().filter(|field_path| !exempt.contains(&content.path_of(field_path)));
        let field_paths = sealed.map(|&FieldPath { id, count, sum, .. }| Sealed {
            id,
            written: count.written,
            sum: sum as u32,
            arrangement: arrangement.sums.get(id).map_or(0, |field_path| field_path.sum as u32),
            ordered_lists: arrangement.ordered_in(id),
        });
        Seal { field_paths: field_paths.collect() }
    }

    fn field_path(&self, id: FieldPathID) -> Option<&Sealed> {
        self.field_paths.get(self.field_paths.binary_search_by_key(&id, |it| it.id).ok()?)
    }
}

/// Checks a decoded snapshot against its seal.
pub(crate) struct Reader<'a, V> {
    pub(crate) seal: Seal,
    /// The writer's list of field paths. We need it for their names, because the seal only has IDs.
    pub(crate) names: &'a Inventory,
    pub(crate) unchecked: &'a [&'a str],
    pub(crate) reload: &'a dyn Fn() -> Result<V, String>,
}

impl<V: Serialize> Reader<'_, V> {
    /// Checks that `loaded` has all the writer's fields and variants, with the same content.
    /// Returns `loaded`, or a later load of the same bytes if we had to reload them.
    pub(crate) fn check(&self, mut loaded: V, has_same_digest: bool) -> Result<V, String> {
        let order = arrangement_of(&loaded, Measure::Arrangement)?;
        // If a release wraps a recursive type in another pointer or container, the inventory
        // detects the recursion at another level. The same data then appears under different paths.
        // So within such a type, we compare the totals of all paths that end in the same name.
        let has_moved = |field_path: &FieldPath, ours: &Inventory, measure, names: &Inventory| {
            let Some(root) = order.recursive_type_around(field_path, names) else { return false };
            let theirs = self.names.namesakes(field_path, root);
            let ours = ours.namesakes(field_path, root);
            // If the seal lacks one of these paths, we can only compare the counts.
            let sealed: Option<Vec<_>> =
                theirs.clone().map(|it| self.seal.field_path(it.id)).collect();
            total_count(theirs) <= total_count(ours.clone())
                && sealed.is_none_or(|theirs| agree(theirs, ours, measure))
        };
        let differs = |field_path: &FieldPath, ours: &Inventory, measure| {
            self.seal
                .field_path(field_path.id)
                .is_some_and(|theirs| !agree([theirs], [field_path], measure))
                && !has_moved(field_path, ours, measure, ours)
        };
        if !has_same_digest {
            let measure = Measure::Content;
            let ours = &inventory_of(&loaded, measure)?;
            check_names(self.names, ours, self.unchecked, |it| {
                has_moved(it, ours, measure, self.names)
            })?;
            loaded = self.confirm(loaded, ours, measure, |it| differs(it, ours, measure))?;
        }
        // This version may have turned a list into a set, which changes the sums of everything in
        // it. So we only check a field's order if both versions have the same ordered lists around
        // it.
        let has_same_lists =
            |id| self.seal.field_path(id).is_none_or(|it| it.ordered_lists == order.ordered_in(id));
        self.confirm(loaded, &order.sums, Measure::Arrangement, |field_path| {
            differs(field_path, &order.sums, Measure::Arrangement)
                && order.around(field_path).into_iter().all(has_same_lists)
        })
    }

    /// Reloads the snapshot to find out whether the suspect fields of the `first` load are misread,
    /// or merely vary. Fails if one of them has the same sum in every load.
    fn confirm(
        &self, mut loaded: V, first: &Inventory, measure: Measure,
        is_suspect: impl Fn(&FieldPath) -> bool,
    ) -> Result<V, String> {
        let suspects = first.0.iter().filter(|field_path| is_suspect(field_path));
        let mut suspects = BTreeMap::from_iter(suspects.map(|ours| (ours.id, ours.sum)));
        let mut reloads = 0;
        while let Some((path, _)) = first.find(self.unchecked, |it| suspects.contains_key(&it.id)) {
            if reloads == RELOADS {
                return Err(refusal(&path, measure));
            }
            // Two copies may not fit into memory, so we drop the old one before the first reload.
            // But the new copy may then reuse its memory, and a field that holds a pointer would
            // not seem to vary. So during later reloads, we keep the previous copy alive.
            let _earlier = (reloads > 0).then_some(loaded);
            loaded = (self.reload)()?;
            reloads += 1;
            let again = inventory_of(&loaded, measure)?;
            suspects
                .retain(|id, sum| again.get(*id).is_some_and(|field_path| field_path.sum == *sum));
        }
        Ok(loaded)
    }
}

fn total_count<'a>(field_paths: impl Iterator<Item = &'a FieldPath>) -> u64 {
    field_paths.fold(0, |total, field_path| total.wrapping_add(field_path.count.known()))
}

/// Whether the writer's sums in `theirs` have the same total as the sums in `ours`.
fn agree<'a>(
    theirs: impl IntoIterator<Item = &'a Sealed>, ours: impl IntoIterator<Item = &'a FieldPath>,
    measure: Measure,
) -> bool {
    let mut difference = 0_u32;
    let mut left_out = 0_u64;
    for field_path in theirs {
        let sum = if measure == Measure::Content { field_path.sum } else { field_path.arrangement };
        difference = difference.wrapping_add(sum);
        left_out = left_out.wrapping_add(field_path.written);
    }
    for field_path in ours {
        difference = difference.wrapping_sub(field_path.sum as u32);
        left_out = left_out.wrapping_sub(field_path.count.written);
    }
    // One of the two versions may skip a field that is `None`, so we also accept a difference of
    // exactly `left_out` times the hash of a `None`.
    difference == 0 || difference == left_out.wrapping_mul(measure.of_none()) as u32
}

fn refusal(path: &str, measure: Measure) -> String {
    let how = if measure == Measure::Content { "as another value" } else { "in another order" };
    if path.is_empty() {
        return format!("this program loads it {how} than its writer did");
    }
    format!(
        "this program loads its field `{path}` {how} than its writer did; if you convert that field \
         on purpose, list it as unchecked"
    )
}
