//! Finds out which value a field gets if it is missing.
//!
//! Serde has no way to ask for that, so we experiment: we misspell the field's name in an encoded
//! value, decode it, and see what takes its place. That is slow, so we only do it once for each
//! field.

use crate::structure::{Field, structure_with_fields};
use crate::values::{Format, MAX_DEPTH, unpack};
use serde::{Serialize, de::DeserializeOwned};
use std::any::type_name;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The names of a field, of its struct, and of the type in which we found it.
type Key = [&'static str; 3];

/// The digest of each field's default, or `None` if it has none.
type Defaults = BTreeMap<Key, Option<u64>>;

fn known() -> MutexGuard<'static, Defaults> {
    static KNOWN: Mutex<Defaults> = Mutex::new(BTreeMap::new());
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn key<V>(field: &Field) -> Key {
    [field.name, field.parent, type_name::<V>()]
}

/// Whether this field of a `V` is known to have its default wherever it occurs.
pub(crate) fn has_default<V>(field: &Field) -> bool {
    field.digest.is_some() && known().get(&key::<V>(field)) == Some(&field.digest)
}

/// Whether it could have its default, but we have yet to learn what that is.
pub(crate) fn is_default_unknown<V>(field: &Field) -> bool {
    field.digest.is_some() && !known().contains_key(&key::<V>(field))
}

/// `written` is an encoded `V` that has these fields. It is unchanged afterwards.
pub(crate) fn learn_defaults<V: Serialize + DeserializeOwned>(
    fields: &[Field], written: &mut [u8],
) {
    if written.first() != Some(&(Format::MessagePack as u8)) {
        return;
    }
    for field in fields.iter().filter(|field| is_default_unknown::<V>(field)) {
        let digest = find_default::<V>(field, written);
        known().insert(key::<V>(field), digest);
    }
}

fn find_default<V: Serialize + DeserializeOwned>(field: &Field, written: &mut [u8]) -> Option<u64> {
    let name = rmp_serde::to_vec(field.name).ok()?;
    let starts = memchr::memmem::find_iter(written, &name);
    let last_letters = Vec::from_iter(starts.map(|start| start + name.len() - 1));
    for position in &last_letters {
        written[*position] = 0;
    }
    let without_field = unpack::<V>(written);
    for position in &last_letters {
        written[*position] = name[name.len() - 1];
    }
    let (_, fields) = structure_with_fields(&without_field.ok()?, MAX_DEPTH, usize::MAX).ok()?;
    let is_same = |other: &&Field| other.parent == field.parent && other.name == field.name;
    fields.iter().find(is_same)?.digest
}
