//! Leases: a lease that is not renewed in time ends, and its keys are deleted.

use crate::store::keys::Key;
use imbl::{OrdMap, OrdSet};

/// All leases.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    leases: OrdMap<i64, Lease>,
    /// No lease ends before this time.
    next_end: u64,
}

/// A lease.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// How long it lasts without being renewed, in seconds.
    pub ttl: i64,
    /// When it ends, in milliseconds by the clock of the store.
    pub ends_at: u64,
    /// The keys that are deleted when it ends.
    pub keys: OrdSet<Key>,
}

impl Leases {
    pub(crate) fn insert(&mut self, id: i64, lease: Lease) {
        self.next_end = self.next_end.min(lease.ends_at);
        self.leases.insert(id, lease);
    }

    /// Renews a lease, and returns its time in seconds.
    pub(crate) fn keep_alive(&mut self, id: i64, clock: u64) -> Option<i64> {
        let lease = self.leases.get_mut(&id)?;
        lease.ends_at = end(clock, lease.ttl);
        Some(lease.ttl)
    }

    pub(crate) fn remove(&mut self, id: i64) -> Option<Lease> {
        self.leases.remove(&id)
    }

    pub(crate) fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub(crate) fn attach(&mut self, id: i64, key: Key) {
        if id != 0
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.keys.insert(key);
        }
    }

    pub(crate) fn detach(&mut self, id: i64, key: &[u8]) {
        if id != 0
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.keys.remove(key);
        }
    }

    /// Removes the leases that have ended.
    pub(crate) fn take_ended(&mut self, clock: u64) -> Vec<Lease> {
        if clock < self.next_end {
            return Vec::new();
        }
        let mut ended = Vec::new();
        self.next_end = u64::MAX;
        for (id, lease) in &self.leases {
            if lease.ends_at <= clock {
                ended.push(*id);
            } else {
                self.next_end = self.next_end.min(lease.ends_at);
            }
        }
        ended.into_iter().filter_map(|id| self.leases.remove(&id)).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&i64, &Lease)> {
        self.leases.iter()
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }
}

/// When a lease ends that begins now.
pub(crate) fn end(clock: u64, ttl: i64) -> u64 {
    clock.saturating_add(u64::try_from(ttl).unwrap_or_default().saturating_mul(1000))
}
