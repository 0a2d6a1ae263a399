//! The hashes by which we compare commands, results and states.

use crate::field_paths::{FieldPath, Fields, Inventory, is_unchecked};
use crate::inventory::{arrangement_of, content_of};
use crate::measure::Measure;
use crate::named::CodecError;
use crate::structure::{Between, Structure, mix, structure_of};
use crate::values::MAX_DEPTH;
use crate::values::digest_of;
use serde::Serialize;
use std::collections::BTreeMap;

/// How deeply a state may be nested. We hash a state together with its header, which takes one more
/// level.
const MAX_STATE_DEPTH: usize = MAX_DEPTH + 1;

/// Hashes a value in the same way in all releases of a program. The names of types, the order of
/// fields and of maps, and fields that are empty, 0 or `None` make no difference.
///
/// # Errors
/// If the value cannot be serialized, or is nested too deeply.
pub fn digest(value: &impl Serialize) -> Result<u64, CodecError> {
    Ok(structure_of(value, Between::Versions, MAX_DEPTH)?.digest)
}

/// Hashes a value for comparing it within one release. Unlike [`digest`], this notices the names of
/// types, the order of fields, and default values. It still ignores the order of maps.
///
/// # Errors
/// As for [`digest`].
pub fn digest_exactly(value: &impl Serialize) -> Result<u64, CodecError> {
    Ok(structure_of(value, Between::SameProgram, MAX_DEPTH)?.digest)
}

/// Like [`digest_exactly`], but also ignores the order of lists, because a `HashSet` looks like
/// a list to serde.
///
/// # Errors
/// As for [`digest`].
pub fn digest_in_any_order(value: &impl Serialize) -> Result<u64, CodecError> {
    Ok(digest_of(value)?)
}

/// The digests by which a simulation compares two states, which may be from different releases.
#[derive(Clone, Copy, Debug)]
pub struct StateDigest {
    /// A digest that ignores the order within lists and strings, because a `HashSet` may be written
    /// as either.
    pub in_any_order: u64,
    /// A digest in which order counts. It is `None` if it was not requested, or if the state is
    /// known to have an arbitrary order. We cannot always detect an arbitrary order.
    pub in_order: Option<u64>,
    /// About how many bytes the encoded state has, if we know that. Equal states may have different
    /// sizes.
    pub encoded_bytes: Option<usize>,
}

impl StateDigest {
    /// Whether both digests match, ignoring `in_order` if either side lacks it. If the digests
    /// don't match, the states very likely differ.
    pub fn matches_in_order(self, other: StateDigest) -> bool {
        self.in_any_order == other.in_any_order
            && self.in_order.zip(other.in_order).is_none_or(|(own, other)| own == other)
    }
}

impl From<u64> for StateDigest {
    fn from(hash: u64) -> StateDigest {
        StateDigest { in_any_order: hash, in_order: None, encoded_bytes: None }
    }
}

/// Hashes a value in one pass, so that replicas can compare their states.
///
/// # Errors
/// As for [`digest`].
pub fn digest_of_state(value: &impl Serialize) -> Result<StateDigest, CodecError> {
    let Structure { digest, size, .. } = structure_of(value, Between::Replicas, MAX_STATE_DEPTH)?;
    Ok(StateDigest { in_any_order: digest, in_order: None, encoded_bytes: Some(size as usize) })
}

/// Like [`digest_of_state`], but order counts in strings, and in the lists of the standard library.
///
/// # Errors
/// As for [`digest`].
pub fn digest_in_order(value: &impl Serialize) -> Result<u64, CodecError> {
    Ok(structure_of(value, Between::Releases, MAX_STATE_DEPTH)?.digest)
}

/// The fields in which two values differ, ignoring order. Pass two copies that were decoded from
/// the same bytes, to find fields that serialize differently in each copy, such as a memory
/// address.
///
/// # Errors
/// If a value cannot be serialized. The caller must have checked that neither is nested too deeply.
pub fn varying_fields<V: Serialize>(one: &V, other: &V) -> Result<Fields, CodecError> {
    let differences = |one: &Inventory, other: &Inventory| {
        let differs = |it: &&FieldPath| other.get(it.id).map_or(0, |other| other.sum) != it.sum;
        Fields::from_iter(one.0.iter().filter(differs).map(|field_path| one.path_of(field_path)))
    };
    let one = content_of(one)?;
    let other = content_of(other)?;
    Ok(&differences(&one, &other) | &differences(&other, &one))
}

/// Hashes a state without the `exempt` fields, but still with the fields that are nested in them.
/// This is slower than [`digest_of_state`], and does not notice if two entries of a list swap the
/// values of a field.
///
/// # Errors
/// As for [`varying_fields`].
pub fn digest_without(value: &impl Serialize, exempt: &Fields) -> Result<u64, CodecError> {
    let content = content_of(value)?;
    let compared =
        content.0.iter().filter(|field_path| !exempt.contains(&content.path_of(field_path)));
    Ok(compared.fold(0, |sum, field_path| sum.wrapping_add(field_path.sum)))
}

/// A digest for each field that is not empty. Use [`field_of`] to get the path from a key.
pub type FieldDigests = BTreeMap<String, u64>;

/// Hashes each field separately. Order counts in a `Vec`, a `VecDeque` and a `String`. So if a
/// handwritten `Serialize` writes a set as one of these types, equal values can get different
/// digests.
///
/// Another release may keep the same data in other containers, and so hash it differently. So each
/// key of the result is a field path, followed by a hash of which containers we treated as ordered
/// in that field and the enclosing fields. Only digests with equal keys are comparable.
///
/// # Errors
/// As for [`varying_fields`].
pub fn digests_in_order(
    value: &impl Serialize, unchecked: &[&str],
) -> Result<FieldDigests, CodecError> {
    let arrangement = arrangement_of(value, Measure::Order)?;
    let mut digests = FieldDigests::new();
    for field_path in arrangement.sums.0.iter().filter(|field_path| field_path.sum != 0) {
        let path = arrangement.sums.path_of(field_path);
        let around =
            arrangement.around(field_path).into_iter().map(|id| arrangement.ordered_in(id));
        let layout = around.fold(field_path.count.known(), mix) as u32;
        if !is_unchecked(&path, unchecked) {
            let digest = digests.entry(format!("{path}#{layout:x}")).or_default();
            *digest = digest.wrapping_add(field_path.sum);
        }
    }
    Ok(digests)
}

/// The path in a key of [`FieldDigests`].
pub fn field_of(key: &str) -> &str {
    key.rsplit_once('#').map_or(key, |(path, _)| path)
}
