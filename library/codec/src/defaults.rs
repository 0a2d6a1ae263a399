//! Finds the fields of a value that a reader may skip, because they have their default.
//!
//! Serde has no way to ask for a default, so we experiment: we hide the field, encode and decode
//! the value, and see what takes its place. That is too slow to do for each field of each command,
//! so we remember what we have seen. But our memory only suggests candidates. Before we tell a
//! reader that it may skip them, we hide them all in this very value, and check that each comes
//! back the same.

use crate::inventory::{Inventory, PlaceID, hiding, inventory_of};
use crate::values::{Format, unpack, write_value};
use rmp_serde::config::BytesMode;
use serde::{Serialize, de::DeserializeOwned};
use std::any::type_name;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// For each place in each type, a hash of its default, or `None` if it has none.
type Defaults = BTreeMap<(PlaceID, &'static str), Option<u64>>;

fn known() -> MutexGuard<'static, Defaults> {
    static KNOWN: Mutex<Defaults> = Mutex::new(BTreeMap::new());
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An encoded value in which the places that seem to have their default are hidden. It does not
/// borrow the value, which can therefore be dropped before we [`confirm`](Self::confirm) them.
pub(crate) struct Experiment {
    candidates: Vec<PlaceID>,
    without_candidates: Option<Vec<u8>>,
}

impl Experiment {
    pub(crate) fn new<V: Serialize + DeserializeOwned>(
        value: &V, inventory: &Inventory, format: Format,
    ) -> Experiment {
        let candidates = candidates(value, inventory, format);
        let without_candidates =
            if candidates.is_empty() { None } else { write_without(value, &candidates, format) };
        Experiment { candidates, without_candidates }
    }

    /// The places that really have their default, wherever they occur.
    pub(crate) fn confirm<V: Serialize + DeserializeOwned>(
        mut self, inventory: &Inventory,
    ) -> Vec<PlaceID> {
        let Some(copy) = self.without_candidates.and_then(|bytes| read_inventory::<V>(&bytes))
        else {
            return Vec::new();
        };
        self.candidates.retain(|id| content(&copy, *id) == content(inventory, *id));
        self.candidates
    }
}

fn candidates<V: Serialize + DeserializeOwned>(
    value: &V, inventory: &Inventory, format: Format,
) -> Vec<PlaceID> {
    let mut candidates = Vec::new();
    for (id, place) in inventory.iter().filter(|(_, place)| place.content.is_some()) {
        let key = (*id, type_name::<V>());
        let remembered = known().get(&key).copied();
        let default = remembered.unwrap_or_else(|| find_default(value, *id, format));
        if remembered.is_none() {
            known().insert(key, default);
        }
        if default == place.content {
            candidates.push(*id);
        }
    }
    candidates
}

fn find_default<V: Serialize + DeserializeOwned>(
    value: &V, place: PlaceID, format: Format,
) -> Option<u64> {
    content(&read_inventory::<V>(&write_without(value, &[place], format)?)?, place)
}

/// Encodes a value in such a way that a reader finds nothing in these places.
fn write_without(value: &impl Serialize, places: &[PlaceID], format: Format) -> Option<Vec<u8>> {
    write_value(&hiding(value, places), format, BytesMode::Normal).ok()
}

fn read_inventory<V: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Inventory> {
    inventory_of(&unpack::<V>(bytes).ok()?).ok()
}

fn content(inventory: &Inventory, place: PlaceID) -> Option<u64> {
    inventory.get(&place)?.content
}
