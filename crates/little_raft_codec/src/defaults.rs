//! Finds the fields of a value that a reader may skip, because they have their default.
//!
//! Serde has no way to ask for a default, so we experiment: we hide the field, encode and decode
//! the value, and see what takes its place. That is too slow to do for each field of each command,
//! so we remember what we have seen. But our memory only suggests candidates. Before we tell a
//! reader that it may skip them, we hide them all in this very value, and check that it comes back
//! the same.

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

/// The places in which the value seems to have the default everywhere.
pub(crate) fn candidates<V: Serialize + DeserializeOwned>(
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
    let copy: V = unpack(&write_without(value, &[place], format).ok()?).ok()?;
    inventory_of(&copy).ok()?.get(&place)?.content
}

/// Encodes a value in such a way that a reader finds nothing in these places.
pub(crate) fn write_without(
    value: &impl Serialize, places: &[PlaceID], format: Format,
) -> Result<Vec<u8>, String> {
    write_value(&hiding(value, places), format, BytesMode::Normal)
}
