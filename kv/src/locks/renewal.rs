//! Decides when to renew a lease, and when to give up on a renewal.

use crate::store::Store;
use std::time::Duration;

/// Caps the time between SIGTERM and SIGKILL for long leases. It is Kubernetes' default too.
const MAX_GRACE: Duration = Duration::from_secs(30);
/// The pause before a retry. It is short, so that even a three-second lease gets several attempts.
pub const RETRY: Duration = Duration::from_millis(100);

/// The lease of `kv lock`.
///
/// The cluster may give the lock to someone else one TTL after the last renewal, so the program has
/// to be gone by then. We count from the moment we *sent* that renewal, which errs on the safe side:
///
/// ```text
/// 0            1/4               3/4           19/20       1 TTL
/// renewal ──── next renewal ──── SIGTERM ───── SIGKILL ─── the lease may expire
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Holder {
    ttl: Duration,
    /// When we sent the latest grant or renewal that succeeded.
    renewed_at: Duration,
    /// When we sent the latest one at all.
    sent_at: Duration,
}

impl Holder {
    /// A lease whose grant was sent at `sent_at`.
    pub fn new(ttl: Duration, sent_at: Duration) -> Holder {
        Holder { ttl, renewed_at: sent_at, sent_at }
    }

    /// When the program gets SIGTERM, unless we renew the lease first.
    pub fn deadline(&self) -> Duration {
        self.renewed_at + self.ttl * 3 / 4
    }

    /// The time between SIGTERM and SIGKILL.
    pub fn grace(&self) -> Duration {
        MAX_GRACE.min(self.ttl / 5)
    }

    /// How long to wait before the next renewal. A slow answer to the previous one shortens this.
    pub fn pause(&self, now: Duration) -> Duration {
        let has_failed = self.sent_at > self.renewed_at;
        if has_failed { RETRY } else { (self.renewed_at + self.ttl / 4).saturating_sub(now) }
    }

    /// Starts a renewal. Returns how long it may take, or `None` if it is too late.
    pub fn begin_renewal(&mut self, now: Duration) -> Option<Duration> {
        self.sent_at = now;
        (now < self.deadline()).then(|| self.deadline() - now)
    }

    /// The latest renewal has succeeded.
    pub fn on_renewed(&mut self) {
        self.renewed_at = self.sent_at;
    }
}

/// A lease that a node keeps alive for a caller of `Lock` that brought none. After each `pause`, the
/// node does a linearizable read to see whether it is still needed.
pub(crate) struct Keeper {
    lease: i64,
    pub(crate) pause: Duration,
}

pub(crate) enum Decision {
    Renew,
    /// The lease has no key at the moment.
    Skip,
    /// The lease is gone.
    Stop,
}

impl Keeper {
    /// In seconds. It is the same as in etcd.
    pub(crate) const TTL: i64 = 60;
    const PERIOD: Duration = Duration::from_secs(Self::TTL as u64 / 4);
    /// A quarter of the period, so that a read that hangs does not delay the renewal by much.
    pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(3750);

    pub(crate) fn new(lease: i64) -> Keeper {
        Keeper { lease, pause: Self::PERIOD }
    }

    /// `store` is `None` if the read failed or timed out.
    pub(crate) fn on_read(&mut self, store: Option<&Store>) -> Decision {
        self.pause = Self::PERIOD;
        // A follower whose disk hangs cannot read, but it can still forward a renewal.
        let Some(store) = store else { return Decision::Renew };
        let Some(lease) = store.lease(self.lease) else { return Decision::Stop };
        if lease.keys.is_empty() { Decision::Skip } else { Decision::Renew }
    }

    /// The lease is running out, so we don't wait for the next regular renewal.
    pub(crate) fn on_renewal_failed(&mut self) {
        self.pause = Duration::from_secs(1);
    }
}

/// How long a node tries to renew a lease for a client that requires a leader.
pub(crate) enum Patience {
    For(Duration),
    /// Indefinitely if a linearizable read succeeds within this time, and otherwise not at all.
    IfReadWithin(Duration),
}

/// A leader that is cut off takes three election timeouts to step down. By then the others have
/// elected a new one, and a five-second lease would run out while its client was waiting here. An
/// error sends the client to another node, and renewing twice does no harm. We wait for one election
/// timeout, or for a fifth of the TTL if that is longer. Otherwise, disks that are merely slow would
/// make every renewal fail, however much time the lease has.
pub(crate) fn patience(store: Option<&Store>, lease: i64, election_timeout: Duration) -> Patience {
    let Some(lease) = store.and_then(|store| store.lease(lease)) else {
        // Either the lease is gone, or we are cut off and have missed its grant. If it is gone there is
        // no hurry, and giving up would end the stream for the client's other leases.
        return Patience::IfReadWithin(election_timeout);
    };
    Patience::For(election_timeout.max(Duration::from_secs(lease.ttl as u64) / 5))
}
