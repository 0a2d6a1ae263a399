//! A seal says what a snapshot must load as.
//!
//! Suppose that a new version of a dependency reads the stored number 21 as 42. All names are as
//! they were, so the footer has no objection, and a replica that loads a backup has no peer who
//! could have one. So the writer of a snapshot reads it back, and appends the sum of each field of
//! that copy. The reader computes the same sums, and refuses a field that has changed.
//!
//! The seal follows the footer, within the footer's length. Release 0.3 ignores it.

use crate::inventory::{PlaceID, find, inventory_of};
use crate::measure::Measure;
use serde::{Deserialize, Serialize};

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
}

impl Seal {
    pub(crate) fn of(copy: &impl Serialize) -> Result<Seal, String> {
        let inventory = inventory_of(copy, Measure::Content)?;
        let places = inventory.into_iter().map(|(id, place)| Sealed {
            id,
            written: place.count.written,
            sum: place.sum as u32,
        });
        Ok(Seal { places: places.collect() })
    }

    /// Fails if `loaded` has other content in a field that the writer had too.
    pub(crate) fn check(&self, loaded: &impl Serialize, unchecked: &[&str]) -> Result<(), String> {
        let inventory = inventory_of(loaded, Measure::Content)?;
        let changed = find(&inventory, unchecked, |id, ours| {
            let Ok(at) = self.places.binary_search_by_key(&id, |it| it.id) else { return false };
            let theirs = &self.places[at];
            let difference = theirs.sum.wrapping_sub(ours.sum as u32);
            // One of the two versions may leave a field out if it is `None`.
            let left_out = theirs.written.wrapping_sub(ours.count.written);
            let nones = left_out.wrapping_mul(Measure::Content.of_none());
            difference != 0 && difference != nones as u32
        });
        match changed {
            None => Ok(()),
            Some((path, _)) if path.is_empty() => {
                Err("this program loads it as another value than its writer did".into())
            }
            Some((path, _)) => Err(format!(
                "this program loads its field `{path}` as another value than its writer did; if \
                 you convert that field on purpose, list it as unchecked"
            )),
        }
    }
}
