//! Addresses are names, and this is their DNS.
//!
//! Every machine has a name of its own, [`address`]. Any name can be pointed at any machine, for a
//! while or for good. As in real life, that does not affect the connections that are already open.

use super::Cluster;
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Names {
    /// The names that have been pointed at a machine, and until when.
    pointers: BTreeMap<String, (usize, Duration)>,
    /// Until then, any lookup may return any machine.
    pub(super) misroutes_until: Duration,
    /// Until then, lookups take up to [`MAX_LOOKUP`].
    pub(super) slow_until: Duration,
}

/// A resolver waits 5 s for a server that is down, and then asks the next one.
const MAX_LOOKUP: Duration = Duration::from_secs(6);

/// The name that a machine has from the start.
pub(super) fn address(host: usize) -> String {
    format!("host{host}")
}

impl Names {
    /// Makes `name` lead to `host`. With `Duration::MAX`, that outlasts the faults.
    pub(super) fn point(&mut self, name: String, host: usize, until: Duration) {
        self.pointers.insert(name, (host, until));
    }

    pub(super) fn end_faults(&mut self) {
        self.pointers.retain(|_, (_, until)| *until == Duration::MAX);
        self.misroutes_until = Duration::ZERO;
        self.slow_until = Duration::ZERO;
    }
}

impl Cluster<'_> {
    /// The machine that a name leads to at the moment.
    pub(super) fn host_at(&self, name: &str) -> Option<usize> {
        let pointer = self.names.pointers.get(name).filter(|(_, until)| self.now < *until);
        // While a member stays down, the other cluster has its address.
        let is_vacant = |absent: usize| self.hosts[absent].config.address() == name;
        if let Some(stranger) =
            self.stranger().filter(|_| self.operator.absent.is_some_and(is_vacant))
        {
            return Some(stranger);
        }
        let owner = name.strip_prefix("host").and_then(|number| number.parse().ok());
        pointer.map(|(host, _)| *host).or(owner).filter(|host| *host < self.hosts.len())
    }

    /// What a lookup returns, and when.
    pub(super) fn look_up(&mut self, name: &str) -> (Option<usize>, Duration) {
        let is_slow = self.now < self.names.slow_until;
        let at = if is_slow { self.within(MAX_LOOKUP) } else { self.now };
        if self.now < self.names.misroutes_until && self.random.random_ratio(1, 3) {
            return (Some(self.any_host()), at);
        }
        (self.host_at(name), at)
    }

    /// Points the address of `host` at another machine. Returns whether that is possible.
    pub(super) fn reuse_address(&mut self, host: usize, until: Duration) -> bool {
        let other = self.any_host();
        self.names.point(self.hosts[host].config.address().into(), other, until);
        true
    }

    fn any_host(&mut self) -> usize {
        self.random.random_range(0..self.hosts.len())
    }
}
