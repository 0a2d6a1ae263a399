//! Leases. A lease expires unless it is renewed in time, and its keys are deleted along with it.
//!
//! This file only does the bookkeeping. The leader decides when time is up, in `locks/expiry.rs`.

use crate::proto::kv;
use crate::store::Key;
use crate::store::digest::{Digest, hash};
use imbl::{OrdMap, OrdSet};

/// All leases. Invariant: `deadlines` has exactly one element for each lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    leases: OrdMap<i64, Lease>,
    deadlines: OrdSet<Deadline>,
    /// The leases that were added, renewed or removed since the last checkpoint.
    changed: OrdSet<i64>,
    pub(super) digest: Digest,
}

/// A lease, and the keys attached to it.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// How long it lasts without being renewed, in seconds.
    pub ttl: i64,
    /// When it expires, as a cluster time in milliseconds.
    pub expires_at: u64,
    /// The keys that are deleted when it expires or is revoked.
    pub keys: OrdSet<Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Deadline {
    time: u64,
    lease: i64,
}

impl Lease {
    /// A lease that lasts `ttl` seconds from `now`.
    pub(crate) fn new(ttl: i64, now: u64) -> Lease {
        let milliseconds = u64::try_from(ttl).unwrap_or_default().saturating_mul(1000);
        Lease { ttl, expires_at: now.saturating_add(milliseconds), keys: OrdSet::new() }
    }

    fn hash(&self, id: i64) -> Digest {
        hash(&[], [id, self.ttl, self.expires_at as i64])
    }
}

impl Leases {
    /// Adds a lease. Its ID must not be in use.
    pub(crate) fn insert(&mut self, id: i64, lease: Lease) {
        self.deadlines.insert(Deadline { time: lease.expires_at, lease: id });
        self.digest.add(lease.hash(id));
        self.leases.insert(id, lease);
        self.changed.insert(id);
    }

    /// Adds a lease from a checkpoint or an export. Its keys are attached later, as they are
    /// loaded.
    pub(crate) fn load(&mut self, kv::Lease { id, ttl, expires_at }: kv::Lease) {
        self.insert(id, Lease { ttl, expires_at, keys: OrdSet::new() });
    }

    /// A lease in the form in which we persist it.
    pub(crate) fn record(&self, id: i64) -> Option<kv::Lease> {
        self.get(id).map(|lease| kv::Lease { id, ttl: lease.ttl, expires_at: lease.expires_at })
    }

    pub(crate) fn take_changed(&mut self) -> OrdSet<i64> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn remove(&mut self, id: i64) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        self.digest.remove(lease.hash(id));
        self.deadlines.remove(&Deadline { time: lease.expires_at, lease: id });
        self.changed.insert(id);
        Some(lease)
    }

    /// Renews a lease and returns its TTL in seconds, or `None` if there is no such lease.
    pub(crate) fn renew(&mut self, id: i64, now: u64) -> Option<i64> {
        let Lease { ttl, keys, .. } = self.remove(id)?;
        self.insert(id, Lease { keys, ..Lease::new(ttl, now) });
        Some(ttl)
    }

    pub(crate) fn renew_all(&mut self, now: u64) {
        let ids: Vec<i64> = self.leases.keys().copied().collect();
        for id in ids {
            self.renew(id, now);
        }
    }

    pub(crate) fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub(crate) fn attach(&mut self, id: i64, key: &[u8]) {
        if id != 0
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.keys.insert(Key::from(key));
        }
    }

    pub(crate) fn detach(&mut self, id: i64, key: &[u8]) {
        if id != 0
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.keys.remove(key);
        }
    }

    /// When the next lease expires.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.deadlines.get_min().map(|deadline| deadline.time)
    }

    /// Removes and returns the lease that expires first, if it has expired by `now`.
    pub(crate) fn take_expired(&mut self, now: u64) -> Option<Lease> {
        let next = *self.deadlines.get_min()?;
        if next.time > now {
            return None;
        }
        self.remove(next.lease)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&i64, &Lease)> {
        self.leases.iter()
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }
}
