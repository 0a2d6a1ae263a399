//! A seal says what a snapshot must load as.
//!
//! Suppose that a new version of a dependency reads the stored number 21 as 42. All names are as
//! they were, so the footer has no objection, and a replica that loads a backup has no peer who
//! could have one. So the writer of a snapshot reads it back, and appends the sum of each field of
//! that copy. The reader computes the same sums, and refuses a field that has changed.
//! `testing/findings/fixedbitset-patch-release.sh` shows a real dependency that misreads its data.
//!
//! Not every difference is a misreading. A `HashSet` may be written as a list or as a string, and some
//! types write their own address. So the reader loads the snapshot again. Such a field gives itself
//! away by coming back in yet another form, whereas a misreading is always the same. If the writer has
//! seen a field vary, it leaves that field out of the seal.
//!
//! The seal follows the footer, within the footer's length. Release 0.3 ignores it.

use crate::field_paths::{FieldPath, FieldPathID, Fields, Inventory, check_names};
use crate::inventory::{Survey, arrangement_of, inventory_of};
use crate::measure::Measure;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The last byte of a seal. A footer ends in a varint, whose last byte is below 128.
pub(crate) const END: u8 = 0xff;

/// How often we load a snapshot again before we refuse it. A set of two entries keeps the wrong order
/// throughout once in eight billion times.
const RELOADS: usize = 32;

#[derive(Serialize, Deserialize)]
pub(crate) struct Seal {
    /// In the order of their IDs.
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

/// Holds a loaded snapshot against its seal.
pub(crate) struct Reader<'a, V> {
    pub(crate) seal: Seal,
    /// The footer's inventory, which has the names of the sealed field paths.
    pub(crate) names: &'a Inventory,
    pub(crate) unchecked: &'a [&'a str],
    pub(crate) reload: &'a dyn Fn() -> Result<V, String>,
}

impl<V: Serialize> Reader<'_, V> {
    /// Returns `loaded`, or a later load of the same bytes, unless it lacks a name or misreads a field.
    pub(crate) fn check(&self, mut loaded: V, has_same_digest: bool) -> Result<V, String> {
        let order = arrangement_of(&loaded, Measure::Arrangement)?;
        // Another pointer or container changes the level at which a recursive type starts over. Its
        // data then falls into other field paths, but those have the same names, and the same total.
        let has_moved = |field_path: &FieldPath, ours: &Inventory, measure, names: &Inventory| {
            let Some(root) = order.recursive_type_around(field_path, names) else { return false };
            let theirs = self.names.namesakes(field_path, root);
            let ours = ours.namesakes(field_path, root);
            // If the writer has left one of them out, the totals say nothing.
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
        // This version may have turned a list into a set, or the like, which changes the sums within it.
        let has_same_lists =
            |id| self.seal.field_path(id).is_none_or(|it| it.ordered_lists == order.ordered_in(id));
        self.confirm(loaded, &order.sums, Measure::Arrangement, |field_path| {
            differs(field_path, &order.sums, Measure::Arrangement)
                && order.around(field_path).into_iter().all(has_same_lists)
        })
    }

    /// Fails if a field path of the `first` load that `is_suspect` comes back the same in all later loads.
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
            // Memory may not have room for two copies, so we first try with one. But a new copy may get
            // the old one's address, which would hide a field that holds it.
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

/// Whether some of the writer's field paths add up to the same as some of ours.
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
    // One of the two versions may leave a field out if it is `None`.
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
