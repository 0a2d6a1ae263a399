//! Idempotency keys.
//!
//! The library applies a command at most once. But a caller that gets no answer repeats its
//! request, perhaps at another node, and that is a new command. So the caller can attach a key, and
//! the replicated state remembers what the first call with that key returned until the key expires.
//!
//! Keys live in memory, up to a limit. But if the state has a [`KeyTable`], each checkpoint moves
//! the keys into that table. All times here come from `Header::monotonic_time`.

use crate::header::encode;
use crate::state::KeyTable;
use little_raft_cluster::StoreResult;
use little_raft_cluster::store::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A rough estimate of the memory that a key takes on top of its text and its result, in bytes.
const OVERHEAD: usize = 300;
/// A checkpoint deletes at most this many more keys than it adds. After a long outage, millions may
/// have expired, and the writes must not wait for them all.
const EXTRA_DELETIONS: u64 = 2000;
/// In a large table, each random key costs a page of its own, and all calls wait for that write.
/// Limiting the number of waiting keys keeps the write to about 16 MB.
const MAX_WAITING: usize = 4000;

/// A key as it travels with its call.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Key<'a> {
    pub(crate) text: &'a str,
    /// In microseconds.
    pub(crate) lifetime: u64,
    /// A digest of the call's method and arguments.
    pub(crate) arguments: u64,
    /// Set if the caller's node has no room for new keys. The nodes cannot each check for room when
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
    /// A rough estimate of the memory that the keys and their results take.
    bytes: usize,
    /// How many more keys are in the state's table, if it has one.
    in_table: Option<u64>,
}

/// What we remember about the first call with a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FirstCall {
    /// A digest of its method and arguments.
    pub(crate) arguments: u64,
    pub(crate) ending: Ending,
    expires_at: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Ending {
    Returned(Bytes),
    /// The string says why the call's result could not be encoded.
    Unreadable(String),
    Panicked,
}

/// A key belongs to the group. If each method had its own keys, a retry would run a second time
/// after an upgrade that has renamed the method.
fn name(key: &Key<'_>) -> Bytes {
    Bytes::copy_from_slice(key.text.as_bytes())
}

fn size(name: &Bytes, first: &FirstCall) -> usize {
    let result = if let Ending::Returned(result) = &first.ending { result.len() } else { 0 };
    name.len() + result + OVERHEAD
}

impl Keys {
    /// A key that has expired may still be in one node's table, and gone from another's.
    pub(crate) fn get(
        &self, key: &Key<'_>, table: Option<&dyn KeyTable>, now: u64,
    ) -> StoreResult<Option<FirstCall>> {
        let name = name(key);
        let mut first = self.first_calls.get(&name).cloned();
        if first.is_none()
            && let Some(table) = table
        {
            first = table.get(&name)?.map(|value| postcard::from_bytes(&value)).transpose()?;
        }
        Ok(first.filter(|first| first.expires_at > now))
    }

    /// From now on, the keys only wait here until [`move_to`](Self::move_to) is called.
    pub(crate) fn attach(&mut self, table: &dyn KeyTable) -> StoreResult<()> {
        self.in_table = Some(table.count()?);
        Ok(())
    }

    /// Whether too many new keys are waiting in memory for a checkpoint to move them to the table.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.in_table.is_some() && self.first_calls.len() >= MAX_WAITING
    }

    pub(crate) fn move_to(&mut self, table: &dyn KeyTable, now: u64) -> StoreResult<()> {
        let deleted = table.delete_expired(now, self.first_calls.len() as u64 + EXTRA_DELETIONS)?;
        let mut count = self.in_table.unwrap_or_default().saturating_sub(deleted);
        for (name, first) in &self.first_calls {
            count += u64::from(table.insert(name, first.expires_at, &encode(first))?);
        }
        *self = Keys { in_table: Some(count), ..Keys::default() };
        Ok(())
    }

    /// Remembers the outcome of the first call with a key.
    pub(crate) fn remember(&mut self, key: &Key<'_>, ending: Ending, now: u64) {
        let expires_at = now.saturating_add(key.lifetime.max(1));
        self.insert(name(key), FirstCall { arguments: key.arguments, ending, expires_at });
    }

    pub(crate) fn insert(&mut self, name: Bytes, first: FirstCall) {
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
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Bytes, &FirstCall)> {
        self.first_calls.iter()
    }

    pub(crate) fn first_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|(expires_at, _)| *expires_at)
    }

    pub(crate) fn usage(&self, max_bytes: usize) -> KeyUsage {
        KeyUsage {
            count: self.in_table.unwrap_or_default() + self.first_calls.len() as u64,
            bytes: self.bytes,
            max_bytes: self.in_table.is_none().then_some(max_bytes),
        }
    }
}

#[derive(Clone, Copy, Default)]
pub(crate) struct KeyUsage {
    pub(crate) count: u64,
    /// A rough estimate of the memory that the keys and their results take.
    pub(crate) bytes: usize,
    /// `None` if the keys are in a table, so that only the disk limits them.
    pub(crate) max_bytes: Option<usize>,
}

impl KeyUsage {
    pub(crate) fn has_room(self) -> bool {
        self.max_bytes.is_none_or(|max_bytes| self.bytes < max_bytes)
    }

    pub(crate) fn is_half_full(self) -> bool {
        self.max_bytes.is_some_and(|max_bytes| self.bytes > max_bytes / 2)
    }
}
