//! A seal says what a snapshot must load as.
//!
//! Suppose that a new version of a dependency reads the stored number 21 as 42. All names are as
//! they were, so the footer has no objection, and a replica that loads a backup has no peer who
//! could have one. So the writer of a snapshot reads it back, and appends the sum of each field of
//! that copy. The reader computes the same sums, and refuses a field that has changed.
//! `testing/findings/fixedbitset-patch-release.sh` shows a real dependency that misreads its data.
//!
//! Order needs more care, because a `HashSet` may be written as a list or as a string. So if only
//! the order of a field differs, the reader loads the snapshot again. A set gives itself away by
//! coming back in yet another order, whereas a misreading is always the same.
//!
//! The seal follows the footer, within the footer's length. Release 0.3 ignores it.

use crate::inventory::{arrangement_of, inventory_of};
use crate::measure::Measure;
use crate::places::{Place, PlaceID};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The last byte of a seal. A footer ends in a varint, whose last byte is below 128.
pub(crate) const END: u8 = 0xff;

/// How often we load a snapshot again before we refuse its order. A set of two entries keeps the
/// wrong order throughout once in eight billion times.
const RELOADS: usize = 32;

#[derive(Serialize, Deserialize)]
pub(crate) struct Seal {
    /// In the order of their IDs.
    places: Vec<Sealed>,
}

#[derive(Serialize, Deserialize)]
struct Sealed {
    id: PlaceID,
    written: u64,
    sum: u32,
    arrangement: u32,
    ordered_lists: u64,
}

impl Seal {
    pub(crate) fn of(copy: &impl Serialize) -> Result<Seal, String> {
        let inventory = inventory_of(copy, Measure::Content)?;
        let (arrangement, lists) = arrangement_of(copy)?;
        let places = inventory.0.into_iter().map(|Place { id, count, sum, .. }| Sealed {
            id,
            written: count.written,
            sum: sum as u32,
            arrangement: arrangement.get(id).map_or(0, |place| place.sum as u32),
            ordered_lists: lists.get(&id).copied().unwrap_or(0),
        });
        Ok(Seal { places: places.collect() })
    }

    fn place(&self, id: PlaceID) -> Option<&Sealed> {
        self.places.get(self.places.binary_search_by_key(&id, |it| it.id).ok()?)
    }

    /// Fails if `loaded` has other content in a field that the writer had too.
    pub(crate) fn check(&self, loaded: &impl Serialize, unchecked: &[&str]) -> Result<(), String> {
        let inventory = inventory_of(loaded, Measure::Content)?;
        let changed = inventory.find(unchecked, |ours| {
            let Some(theirs) = self.place(ours.id) else { return false };
            let difference = theirs.sum.wrapping_sub(ours.sum as u32);
            // One of the two versions may leave a field out if it is `None`.
            let left_out = theirs.written.wrapping_sub(ours.count.written);
            let nones = left_out.wrapping_mul(Measure::Content.of_none());
            difference != 0 && difference != nones as u32
        });
        changed.map_or(Ok(()), |(path, _)| Err(refusal(&path, "as another value")))
    }

    /// Returns `loaded`, or what `reload` returns in its place, unless a field always comes back in
    /// another order than it did for the writer.
    pub(crate) fn check_order<V: Serialize>(
        &self, mut loaded: V, reload: impl Fn() -> Result<V, String>, unchecked: &[&str],
    ) -> Result<V, String> {
        let (first, lists) = arrangement_of(&loaded)?;
        let has_other_lists = |place: &Place| {
            let ordered_lists = lists.get(&place.id).copied().unwrap_or(0);
            self.place(place.id).is_some_and(|it| it.ordered_lists != ordered_lists)
        };
        // This version has turned a list into a set, or the like, which changes the sums within it.
        if first.0.iter().any(has_other_lists) {
            return Ok(loaded);
        }
        let differs =
            |ours: &&Place| self.place(ours.id).is_some_and(|it| it.arrangement != ours.sum as u32);
        let suspects = first.0.iter().filter(differs);
        let mut suspects = BTreeMap::from_iter(suspects.map(|ours| (ours.id, ours.sum)));
        let mut reloads = 0;
        while let Some((path, _)) = first.find(unchecked, |it| suspects.contains_key(&it.id)) {
            if reloads == RELOADS {
                return Err(refusal(&path, "in another order"));
            }
            reloads += 1;
            // Memory may not have room for two copies.
            drop(loaded);
            loaded = reload()?;
            let (again, _) = arrangement_of(&loaded)?;
            suspects.retain(|id, sum| again.get(*id).is_some_and(|place| place.sum == *sum));
        }
        Ok(loaded)
    }
}

fn refusal(path: &str, how: &str) -> String {
    if path.is_empty() {
        return format!("this program loads it {how} than its writer did");
    }
    format!(
        "this program loads its field `{path}` {how} than its writer did; if you convert that field \
         on purpose, list it as unchecked"
    )
}
