//! Idempotency keys.
//!
//! The library applies a command at most once. But a caller that gets no answer repeats its
//! request, perhaps at another node, and that is a new command. So the caller can attach a key, and
//! the replicated state remembers what the first call with that key returned until the key expires.

use little_raft_cluster::store::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A rough estimate of the memory that a key takes on top of its text and its result, in bytes.
const OVERHEAD: usize = 300;

/// A key as it travels with its call.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Key<'a> {
    pub(crate) text: &'a str,
    /// In microseconds.
    pub(crate) lifetime: u64,
    /// A digest of the call's arguments.
    pub(crate) arguments: u64,
    /// Set if the caller's node has no room for new keys. The nodes cannot each decide that when
    /// they apply the call, because two releases may store the same result in different sizes.
    pub(crate) must_be_known: bool,
}

/// The keys that have not expired yet. Clones share the names and the results, so cloning this for
/// a snapshot is fairly cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    first_calls: BTreeMap<Bytes, FirstCall>,
    /// The names, ordered by when they expire.
    expiries: BTreeSet<(u64, Bytes)>,
    /// A rough estimate of the memory that all of this takes.
    bytes: usize,
    /// For a durable state, the names that have been added, changed or removed since its last
    /// checkpoint.
    changed: Option<BTreeSet<Bytes>>,
}

/// What we remember about the first call with a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FirstCall {
    /// A digest of its arguments.
    pub(crate) arguments: u64,
    pub(crate) ending: Ending,
    /// In microseconds since 1970.
    expires_at: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Ending {
    Returned(Bytes),
    /// The text says why its result could not be encoded.
    Unreadable(String),
    Panicked,
}

/// Keys are scoped to a method, so two methods can both use the same order number. The name of a
/// method has no spaces.
fn name(method: &str, key: &Key<'_>) -> Bytes {
    format!("{method} {}", key.text).into()
}

fn size(name: &Bytes, first: &FirstCall) -> usize {
    let result = if let Ending::Returned(result) = &first.ending { result.len() } else { 0 };
    name.len() + result + OVERHEAD
}

impl Keys {
    pub(crate) fn get(&self, method: &str, key: &Key<'_>) -> Option<&FirstCall> {
        self.first_calls.get(&name(method, key))
    }

    /// Remembers the outcome of the first call with a key.
    pub(crate) fn remember(&mut self, method: &str, key: &Key<'_>, ending: Ending, now: u64) {
        let expires_at = now.saturating_add(key.lifetime);
        self.insert(name(method, key), FirstCall { arguments: key.arguments, ending, expires_at });
    }

    pub(crate) fn insert(&mut self, name: Bytes, first: FirstCall) {
        if let Some(changed) = &mut self.changed {
            changed.insert(name.clone());
        }
        self.bytes += size(&name, &first);
        self.expiries.insert((first.expires_at, name.clone()));
        self.first_calls.insert(name, first);
    }

    pub(crate) fn forget_expired(&mut self, now: u64) {
        while self.expiries.first().is_some_and(|(expires_at, _)| *expires_at <= now)
            && let Some((_, name)) = self.expiries.pop_first()
        {
            if let Some(first) = self.first_calls.remove(&name) {
                self.bytes -= size(&name, &first);
            }
            if let Some(changed) = &mut self.changed {
                changed.insert(name);
            }
        }
    }

    /// Adjusts for the cluster time being set back by `step`, so that each key keeps its remaining
    /// lifetime.
    pub(crate) fn set_time_back(&mut self, step: u64) {
        self.expiries.clear();
        for (name, first) in &mut self.first_calls {
            first.expires_at = first.expires_at.saturating_sub(step);
            self.expiries.insert((first.expires_at, name.clone()));
        }
        if let Some(changed) = &mut self.changed {
            changed.extend(self.first_calls.keys().cloned());
        }
    }

    /// From now on, [`take_changes`](Self::take_changes) works.
    pub(crate) fn track_changes(&mut self) {
        self.changed = Some(BTreeSet::new());
    }

    /// Takes the name of each key that has changed, with `None` if it was removed.
    pub(crate) fn take_changes(&mut self) -> impl Iterator<Item = (Bytes, Option<&FirstCall>)> {
        let names = self.changed.as_mut().map(std::mem::take).unwrap_or_default();
        names.into_iter().map(|name| (name.clone(), self.first_calls.get(&name)))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Bytes, &FirstCall)> {
        self.first_calls.iter()
    }

    /// A rough estimate of the memory that the keys and their results take.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}
