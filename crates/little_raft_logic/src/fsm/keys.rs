//! Exactly once beyond one client: the replicated state remembers what the first call with each key
//! has returned.

use crate::codec::encoding::encoded;
use crate::proto::frame::Code;
use crate::proto::log::IdempotencyKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What a key takes beside its text and its result, roughly, in bytes.
const OVERHEAD: usize = 300;

/// The keys that are not over yet. Most of it is shared with its clones, so a snapshot costs
/// little.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Keys {
    /// The first call with each key, by [`name`].
    first_calls: BTreeMap<Bytes, FirstCall>,
    /// When each key is forgotten, in microseconds since 1970, and its name.
    expiries: BTreeSet<(u64, Bytes)>,
    /// The memory that all this takes, roughly.
    bytes: u64,
    /// For a durable state: the names that have come or gone since its latest checkpoint.
    #[serde(skip)]
    changed: Option<BTreeSet<Bytes>>,
}

/// The first call with a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FirstCall {
    /// A digest of its arguments.
    arguments: u64,
    reply: Bytes,
    /// When it is forgotten.
    expires_at: u64,
}

/// A key belongs to a method, so two methods can use the same order number.
fn name(method: &str, key: &IdempotencyKey<'_>) -> Bytes {
    encoded(&(method, key.text)).into()
}

/// The memory that a key and its result take. After a restart, `first_calls` and `expiries` do not
/// share the name any more.
fn size(name: &Bytes, reply: &Bytes) -> u64 {
    (2 * name.len() + reply.len() + OVERHEAD) as u64
}

impl Keys {
    /// Forgets the keys whose time is over.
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

    /// The cluster time was set back by `step`. Each key keeps the time that it had left.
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

    /// When the next key is forgotten.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|(expires_at, _)| *expires_at)
    }

    /// The reply to a call whose key is known.
    fn known_reply(&self, method: &str, key: &IdempotencyKey<'_>) -> Option<Bytes> {
        let first = self.first_calls.get(&name(method, key))?;
        if first.arguments == key.arguments {
            return Some(first.reply.clone());
        }
        Some(Code::Invalid.with(&format!(
            "`{method}` was done with the key {:?} before, and with other arguments: give each \
             call that is to be done a key of its own, and send the same arguments again with the \
             same key",
            key.text
        )))
    }

    /// The reply to a call that must not be done: its key is known, or there is no capacity for
    /// another one. Without a reply, the call is to be done now.
    pub(crate) fn deduplicate(&self, method: &str, key: &IdempotencyKey<'_>) -> Option<Bytes> {
        if let Some(reply) = self.known_reply(method, key) {
            return Some(reply);
        }
        if !key.must_be_known {
            return None;
        }
        Some(Code::Refused.with(&format!(
            "the results of calls with a key take {} MB of memory, and no more is allowed: start \
             all nodes with a greater --idempotency-cache, or have your program keep keys for a \
             shorter time",
            self.bytes >> 20
        )))
    }

    /// Remembers what the first call with a key has returned, if it may have changed the state.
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

    pub(super) fn track_changes(&mut self) {
        self.changed = Some(self.first_calls.keys().cloned().collect());
    }

    /// The name of each key that has changed, and its record unless it is gone.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> {
        let names = self.changed.replace(BTreeSet::new()).unwrap_or_default();
        names.into_iter().map(|name| (name.to_vec(), self.first_calls.get(&name).map(encoded)))
    }

    pub(super) fn insert_record(&mut self, name: &[u8], record: &[u8]) -> postcard::Result<()> {
        self.insert(Bytes::copy_from_slice(name), postcard::from_bytes(record)?);
        Ok(())
    }

    /// The memory that the keys and their results take, roughly.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}
