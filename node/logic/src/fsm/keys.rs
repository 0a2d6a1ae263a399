//! Idempotency keys, which deduplicate calls across clients.
//!
//! A session only protects against one client resending a call. If that client crashes and another
//! one repeats the request, the cluster sees a new call. So the caller can attach a key, and the
//! replicated state remembers what the first call with that key returned until the key expires.

use crate::codec::encoding::encoded;
use crate::proto::frame::Code;
use crate::proto::log::IdempotencyKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A rough estimate of the memory that a key takes on top of its text and its result, in bytes.
const OVERHEAD: usize = 300;

/// The keys that have not expired yet. Clones share the names and the replies, so cloning this for
/// a snapshot is fairly cheap.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Keys {
    /// The first call with each key, by [`name`].
    first_calls: BTreeMap<Bytes, FirstCall>,
    /// The names, ordered by when they expire, in microseconds since 1970.
    expiries: BTreeSet<(u64, Bytes)>,
    /// A rough estimate of the memory that all of this takes.
    bytes: u64,
    /// For a durable state, the names that have been added, changed or removed since its last
    /// checkpoint.
    #[serde(skip)]
    changed: Option<BTreeSet<Bytes>>,
}

/// What we remember about the first call with a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FirstCall {
    /// A digest of its arguments.
    arguments: u64,
    reply: Bytes,
    /// When we forget the key, in microseconds since 1970.
    expires_at: u64,
}

/// Keys are scoped to a method, so two methods can both use the same order number.
fn name(method: &str, key: &IdempotencyKey<'_>) -> Bytes {
    encoded(&(method, key.text)).into()
}

/// The memory that a key and its result take. We count the name twice, because `first_calls` and
/// `expiries` no longer share it after a restart.
fn size(name: &Bytes, reply: &Bytes) -> u64 {
    (2 * name.len() + reply.len() + OVERHEAD) as u64
}

impl Keys {
    /// Forgets the keys that have expired.
    pub(crate) fn forget_old(&mut self, now: u64) {
        while self.expiries.first().is_some_and(|(expires_at, _)| *expires_at <= now) {
            let Some((_, name)) = self.expiries.pop_first() else { return };
            if let Some(first) = self.first_calls.remove(&name) {
                self.bytes = self.bytes.saturating_sub(size(&name, &first.reply));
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

    /// When the next key expires.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|(expires_at, _)| *expires_at)
    }

    /// If we know this key, returns the reply of its first call, or an error if the arguments
    /// differ.
    fn known_reply(&self, method: &str, key: &IdempotencyKey<'_>) -> Option<Bytes> {
        let first = self.first_calls.get(&name(method, key))?;
        if first.arguments == key.arguments {
            return Some(first.reply.clone());
        }
        Some(Code::Invalid.with(&format!(
            "`{method}` has already been called with the key {:?}, but with different arguments: \
             use a new key for each new call, and the same arguments when you retry one",
            key.text
        )))
    }

    /// Returns `None` if the call should run now. Otherwise returns its reply, because its key is
    /// already known or there is no room for another one.
    pub(crate) fn deduplicate(&self, method: &str, key: &IdempotencyKey<'_>) -> Option<Bytes> {
        if let Some(reply) = self.known_reply(method, key) {
            return Some(reply);
        }
        // The key is new. The leader sets `must_be_known` when it has no room for new keys.
        if !key.must_be_known {
            return None;
        }
        Some(Code::Refused.with(&format!(
            "the idempotency cache is full, at {} MB: start all nodes with a larger \
             --idempotency-cache, or have your program keep keys for a shorter time",
            self.bytes >> 20
        )))
    }

    /// Remembers what the first call with a key returned. A call that was refused cannot have
    /// changed the state, so it does not use up its key.
    pub(crate) fn remember(
        &mut self, method: &str, key: &IdempotencyKey<'_>, reply: &Bytes, now: u64,
    ) {
        if !matches!(Code::read(reply), Some((Code::Done | Code::Panicked, _))) {
            return;
        }
        let name = name(method, key);
        if let Some(changed) = &mut self.changed {
            changed.insert(name.clone());
        }
        let expires_at = now.saturating_add(key.ttl);
        self.insert(name, FirstCall { arguments: key.arguments, reply: reply.clone(), expires_at });
    }

    fn insert(&mut self, name: Bytes, first: FirstCall) {
        self.bytes += size(&name, &first.reply);
        self.expiries.insert((first.expires_at, name.clone()));
        self.first_calls.insert(name, first);
    }

    /// Starts recording changes for `take_changes`. All existing keys count as changed.
    pub(super) fn track_changes(&mut self) {
        self.changed = Some(self.first_calls.keys().cloned().collect());
    }

    /// Takes the name of each key that has changed, along with its record, or `None` if it was
    /// removed.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> {
        let names = self.changed.replace(BTreeSet::new()).unwrap_or_default();
        names.into_iter().map(|name| (name.to_vec(), self.first_calls.get(&name).map(encoded)))
    }

    pub(super) fn insert_record(&mut self, name: &[u8], record: &[u8]) -> postcard::Result<()> {
        self.insert(Bytes::copy_from_slice(name), postcard::from_bytes(record)?);
        Ok(())
    }

    /// A rough estimate of the memory that the keys and their results take.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}
