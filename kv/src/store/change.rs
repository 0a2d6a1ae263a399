//! A change to one key, which is what the [history](super::history) consists of.

use crate::store::Key;
use crate::store::index::{Entry, Keys, Totals};
use serde::{Deserialize, Serialize};

/// What each change counts towards the quota, in addition to its key and its old value.
const CHANGE_OVERHEAD: u64 = 200;

/// A change to one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The revision of the write that made this change. It is 0 if the change only loaded a key
    /// that is older than the history, from a snapshot, a backup or `kv import`.
    pub revision: i64,
    /// The cluster time of that write, in milliseconds.
    pub time: u64,
    /// The key.
    #[serde(with = "key_as_bytes")]
    pub key: Key,
    /// The key's entry after the change, or `None` if it was deleted.
    pub new: Option<Entry>,
    /// The key's entry before the change, or `None` if it was created.
    pub old: Option<Entry>,
    /// The total size of all earlier changes, so that the size of any stretch of history is one
    /// subtraction. Nodes only agree on the differences between offsets.
    pub(super) offset: u64,
}

impl Change {
    /// The deletion of a key that had this entry. The caller has to set the offset.
    pub(super) fn deletion(revision: i64, time: u64, key: &[u8], old: &Entry) -> Change {
        Change { revision, time, key: Key::from(key), new: None, old: Some(*old), offset: 0 }
    }

    /// The old entry, if this change made its value obsolete. A put with `ignore_value` does not.
    pub(super) fn freed(&self) -> Option<Entry> {
        self.old.filter(|old| self.new.is_none_or(|new| new.value_id != old.value_id))
    }

    /// What this change counts towards the quota. The new value is left out, because it is already
    /// counted either as a current value or as the old value of a later change.
    pub(super) fn size(&self) -> u64 {
        let old_value = self.old.map_or(0, |entry| entry.value_bytes);
        CHANGE_OVERHEAD + (self.key.len() + old_value) as u64
    }

    /// Applies this change to `keys`.
    pub(super) fn redo(self, keys: &mut Keys) {
        match self.new {
            Some(entry) => _ = keys.insert(&self.key, entry),
            None => keys.remove(&self.key),
        }
    }
}

/// The total [size](Change::size) of the changes that delete these keys.
pub(super) fn size_of_changes(keys: Totals) -> u64 {
    CHANGE_OVERHEAD * keys.keys as u64 + keys.key_bytes + keys.value_bytes
}

/// By default, serde treats a key as a list of numbers, and handles it one byte at a time. The
/// encoding is the same either way.
mod key_as_bytes {
    use crate::store::Key;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(key: &Key, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(key)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Key, D::Error> {
        <&[u8]>::deserialize(from).map(Key::from)
    }
}
