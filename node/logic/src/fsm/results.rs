//! The state's half of the divergence check, which catches methods that are not deterministic. The
//! leader regularly appends a *marker*, at which each node reports a digest of its results. Once a
//! quorum agrees, the leader appends that digest as a *confirmation*, and any node that had a
//! different one stops. The leader's half is in `server/health/divergence.rs`.
//!
//! The state keeps one running digest of everything that its methods have ever got and returned. It
//! also remembers what that digest was at each marker which no quorum has confirmed yet, because
//! the confirmation comes later in the log. Snapshots and checkpoints carry all of this, so a node
//! that has loaded one takes part in the check like any other.

use crate::codec::structure::mix;
use crate::proto::log::{Digest, ENTRY_OVERHEAD};
use little_raft::Index;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// The running digest, and the calls that no quorum has confirmed yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Results {
    /// The latest digest that a quorum has confirmed.
    confirmed: Digest,
    /// The calls since then, split at the markers.
    spans: VecDeque<Span>,
    /// Whether there were calls since the latest marker, so that the last span is still growing.
    is_open: bool,
    /// The size of all entries so far.
    log_bytes: u64,
}

/// The calls between two markers. A span always has at least one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Span {
    /// The index of the first call.
    first: Index,
    /// The value of `Results::log_bytes` just before the entry at `first`.
    log_bytes: u64,
    /// The running digest after the last call.
    digest: u64,
    /// The methods that were called, so that an error can name the suspects.
    methods: BTreeSet<String>,
}

/// Describes how this node's results differ from those of a quorum.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    /// The results were still the same up to this index.
    pub(crate) since: Index,
    /// The methods that this node has called since then.
    pub(crate) methods: BTreeSet<String>,
}

impl Results {
    /// Adds the digest of a call's result.
    pub(crate) fn add(&mut self, index: Index, method: &str, result: u64) {
        let digest = mix(self.digest(), result);
        if !self.is_open {
            self.is_open = true;
            self.spans.push_back(Span {
                first: index,
                log_bytes: self.log_bytes,
                ..Span::default()
            });
        }
        let Some(span) = self.spans.back_mut() else { return };
        span.digest = digest;
        // Checking first saves an allocation for almost every call.
        if !span.methods.contains(method) {
            span.methods.insert(method.into());
        }
    }

    /// Accounts for an entry with this many bytes of commands. Call this after adding its calls.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.log_bytes = self.log_bytes.wrapping_add(bytes as u64 + ENTRY_OVERHEAD);
    }

    fn digest(&self) -> u64 {
        self.spans.back().map_or(self.confirmed.value, |span| span.digest)
    }

    /// Returns the digest at a marker. No more calls may follow at its index.
    pub(crate) fn mark(&mut self, index: Index) -> Digest {
        self.is_open = false;
        Digest { index, value: self.digest() }
    }

    /// Compares our digest at an earlier marker with that of a quorum.
    pub(crate) fn confirm(&mut self, agreed: Digest) -> Result<(), Difference> {
        // A new leader may append a confirmation that is older than one from its predecessor.
        if agreed.index <= self.confirmed.index {
            return Ok(());
        }
        let count = self.spans.partition_point(|span| span.first <= agreed.index);
        let spans = self.spans.range(..count);
        let own = spans.clone().next_back().map_or(self.confirmed.value, |span| span.digest);
        if own != agreed.value {
            let methods = spans.flat_map(|span| span.methods.clone()).collect();
            return Err(Difference { since: self.confirmed.index, methods });
        }
        self.spans.drain(..count);
        self.confirmed = agreed;
        Ok(())
    }

    /// The index up to which all results are confirmed, if `applied` is the last entry.
    pub(crate) fn confirmed_index(&self, applied: Index) -> Index {
        self.spans.front().map_or(applied, |span| span.first.saturating_sub(1))
    }

    /// The size of the entries after [`confirmed_index`](Self::confirmed_index).
    pub(crate) fn unconfirmed_bytes(&self) -> u64 {
        self.spans.front().map_or(0, |span| self.log_bytes.wrapping_sub(span.log_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that has applied one entry for each result, with a call of `m1`, `m2` and so on, and
    /// a marker. Also returns its digest at each marker.
    fn node(results: &[u64]) -> (Results, Vec<Digest>) {
        let mut node = Results::default();
        let mut digests = Vec::new();
        for (index, result) in (1..).zip(results) {
            node.add(index, &format!("m{index}"), *result);
            node.count(100);
            digests.push(node.mark(index));
        }
        (node, digests)
    }

    #[test]
    fn a_late_confirmation_covers_all_earlier_markers_and_no_later_one() {
        let (_, quorum) = node(&[1, 2, 3, 4]);
        let (mut same, _) = node(&[1, 2, 3, 9]);
        assert_eq!(same.unconfirmed_bytes(), 4 * (100 + ENTRY_OVERHEAD));
        assert_eq!(same.confirm(quorum[2]), Ok(()));
        assert_eq!(same.confirmed_index(4), 3);
        assert_eq!(same.unconfirmed_bytes(), 100 + ENTRY_OVERHEAD);
        assert_eq!(same.confirm(quorum[0]), Ok(()), "an older confirmation changes nothing");
        assert!(same.confirm(quorum[3]).is_err());
    }

    #[test]
    fn one_different_result_shows_at_every_later_marker() {
        let (_, quorum) = node(&[1, 2, 3, 4]);
        let (mut other, _) = node(&[1, 9, 3, 4]);
        assert_eq!(other.confirm(quorum[0]), Ok(()));
        let methods = BTreeSet::from(["m2".into(), "m3".into()]);
        assert_eq!(other.confirm(quorum[2]), Err(Difference { since: 1, methods }));
        assert_eq!(other.confirmed_index(4), 1);
    }

    #[test]
    fn a_node_that_has_missed_a_call_differs() {
        let (_, quorum) = node(&[0]);
        let difference = Difference { since: 0, methods: BTreeSet::new() };
        assert_eq!(Results::default().confirm(quorum[0]), Err(difference));
    }
}
