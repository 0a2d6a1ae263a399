//! Lets a record gain a last field. Postcard ignores the bytes after a record, so an earlier release
//! skips such a field. We only have to cope with its absence.

use serde::{Deserialize, Deserializer};

/// For `#[serde(deserialize_with)]`. Returns the default if the field is missing. This only works
/// for a field at the very end of its packet or file.
pub(crate) fn or_default<'de, D: Deserializer<'de>, V: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<V, D::Error> {
    Ok(V::deserialize(deserializer).unwrap_or_default())
}
