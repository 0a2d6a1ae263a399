//! The flags of the next release, in which a flag can have an owner.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Flags {
    pub(crate) by_name: BTreeMap<String, Flag>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Flag {
    /// New. The snapshots of the first release don't have it, so it is `None` for their flags.
    /// It is only stored once it is set, so until then, the first release can still read our snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<String>,
    pub(crate) value: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Change {
    /// New. Variants are stored by name, so it need not come last.
    Assign {
        owner: String,
    },
    Set {
        value: String,
    },
    Swap {
        old: String,
        value: String,
    },
}

/// A change was not made, because the flag has this value or does not exist.
pub(crate) struct Conflict {
    pub(crate) current: Option<String>,
}

impl Flags {
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.by_name.get(name).map(|flag| flag.value.clone())
    }

    pub(crate) fn change(&mut self, name: String, change: Change) -> Result<(), Conflict> {
        match (self.by_name.get_mut(&name), change) {
            (None, Change::Set { value }) => {
                self.by_name.insert(name, Flag { owner: None, value });
            }
            (Some(flag), Change::Set { value }) => flag.value = value,
            (Some(flag), Change::Swap { old, value }) if flag.value == old => flag.value = value,
            (Some(flag), Change::Assign { owner }) => flag.owner = Some(owner),
            _ => return Err(Conflict { current: self.get(&name) }),
        }
        Ok(())
    }
}
