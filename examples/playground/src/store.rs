//! The replicated state, which is a map from keys to values.

use little_raft_cluster::State;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Store {
    values: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Write {
    Set { key: String, value: String },
    SetAll(Arc<[(String, String)]>),
    Delete { key: String },
    CompareAndSwap { key: String, old: String, new: String },
}

impl State for Store {
    type Command = Write;
    /// The key's previous value.
    type Outcome = Option<String>;

    fn apply(&mut self, write: Write) -> Option<String> {
        match write {
            Write::Set { key, value } => self.values.insert(key, value),
            Write::SetAll(pairs) => {
                self.values.extend(pairs.iter().cloned());
                None
            }
            Write::Delete { key } => self.values.remove(&key),
            Write::CompareAndSwap { key, old, new } if self.values.get(&key) == Some(&old) => {
                self.values.insert(key, new)
            }
            Write::CompareAndSwap { key, .. } => self.get(&key),
        }
    }
}

impl Store {
    pub(crate) fn get(&self, key: &str) -> Option<String> {
        self.values.get(key).cloned()
    }

    /// A short summary of the contents. If two summaries differ, so does the data.
    pub(crate) fn summary(&self) -> String {
        let mut hasher = DefaultHasher::new();
        self.values.hash(&mut hasher);
        format!("{} keys, checksum {:016x}", self.values.len(), hasher.finish())
    }
}
