//! The divergence check, as the state sees it.
//!
//! Each node remembers digests of what its latest calls have returned. At each `Command::Compare`,
//! it reports them to the leader. If a quorum has the same digest, that enters the log as
//! [`Agreed`]. A node with other results stops there, also when it replays the log after a restart.

use crate::codec::structure::mix;
use crate::proto::log::Agreed;
use crate::proto::message::DigestReport;
use little_raft::Index;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// If nodes cannot agree, no more calls than this are remembered.
const MAX_CALLS: usize = 1_000_000;

/// What the latest calls on this node have returned.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Results {
    /// The results of all calls after this log index are here.
    since: Index,
    calls: VecDeque<CallResult>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct CallResult {
    index: Index,
    /// The position of the method's name in `Service::COMMANDS`.
    method: u16,
    digest: u32,
}

/// A call that has returned a different result on this node than on a quorum.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(crate) index: Index,
    /// The position of the method's name in `Service::COMMANDS`.
    pub(crate) method: Option<usize>,
}

impl Results {
    /// There are no calls to remember before this index.
    pub(crate) fn starting_at(index: Index) -> Results {
        Results { since: index, calls: VecDeque::new() }
    }

    /// Remembers what a call has returned.
    pub(crate) fn add(&mut self, index: Index, method: usize, digest: u64) {
        self.calls.push_back(CallResult { index, method: method as u16, digest: digest as u32 });
        if self.calls.len() > MAX_CALLS
            && let Some(first) = self.calls.front()
        {
            self.forget(first.index);
        }
    }

    /// The index up to which a quorum has had the same results, if `applied` is the last one.
    pub(crate) fn agreed_index(&self, applied: Index) -> Index {
        self.calls.front().map_or(applied, |call| call.index.saturating_sub(1))
    }

    /// What this node says at a log index, and the last byte of the digest of each result since an
    /// earlier one.
    pub(crate) fn report(&self, since: Index, at: Index) -> (DigestReport, Vec<u8>) {
        let calls = self.between(since, at);
        let digest = (self.since <= since).then(|| digest(calls.clone()));
        let report = DigestReport { since, at, digest, known_since: self.since };
        (report, calls.map(|call| call.digest as u8).collect())
    }

    /// Compares the results of this node with those of a quorum, and forgets them if they are the
    /// same.
    pub(crate) fn compare(&mut self, agreed: &Agreed<'_>) -> Result<(), Difference> {
        let own: Vec<_> = self.between(agreed.since, agreed.at).copied().collect();
        let has_all = self.since <= agreed.since;
        if !has_all || digest(own.iter()) != agreed.digest {
            // If this node has only the last calls, it compares those.
            let others =
                &agreed.digest_bytes[agreed.digest_bytes.len().saturating_sub(own.len())..];
            let differing = own.iter().zip(others).find(|(own, other)| own.digest as u8 != **other);
            let mut differing = differing.map(|(own, _)| own);
            if has_all {
                // One byte may be the same by chance. Then the last call is named.
                differing = differing.or(own.last());
            }
            if let Some(call) = differing {
                return Err(Difference { index: call.index, method: Some(call.method.into()) });
            }
            if has_all {
                // The others have made calls, such as those of a timer, and this node has made
                // none.
                return Err(Difference { index: agreed.at, method: None });
            }
        }
        self.forget(agreed.at);
        Ok(())
    }

    fn between(&self, since: Index, at: Index) -> impl Iterator<Item = &CallResult> + Clone {
        let first = self.calls.partition_point(|call| call.index <= since);
        let end = self.calls.partition_point(|call| call.index <= at);
        self.calls.range(first..end.max(first))
    }

    fn forget(&mut self, index: Index) {
        self.since = self.since.max(index);
        while self.calls.front().is_some_and(|call| call.index <= index) {
            self.calls.pop_front();
        }
    }
}

fn digest<'a>(calls: impl Iterator<Item = &'a CallResult>) -> u64 {
    calls.fold(0, |digest, call| mix(digest, call.digest.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node on which calls have returned this, one in each entry of the log.
    fn node(since: Index, digests: &[u64]) -> Results {
        let mut results = Results::starting_at(since);
        for (index, digest) in digests.iter().enumerate() {
            results.add(since + 1 + index, index, *digest);
        }
        results
    }

    fn agreed<'a>(node: &Results, since: Index, at: Index, calls: &'a mut Vec<u8>) -> Agreed<'a> {
        let report;
        (report, *calls) = node.report(since, at);
        Agreed { since, at, digest: report.digest.unwrap(), digest_bytes: calls }
    }

    #[test]
    fn a_node_with_another_result_notices_the_first_one() {
        let mut calls = Vec::new();
        let agreed = agreed(&node(0, &[1, 2, 3, 4]), 0, 3, &mut calls);
        let mut same = node(0, &[1, 2, 3, 9]);
        assert_eq!(same.compare(&agreed), Ok(()));
        assert_eq!(same.agreed_index(4), 3);
        let second = Difference { index: 2, method: Some(1) };
        assert_eq!(node(0, &[1, 9, 9, 4]).compare(&agreed), Err(second));
        assert_eq!(node(0, &[]).compare(&agreed), Err(Difference { index: 3, method: None }));
    }

    #[test]
    fn a_node_that_was_not_there_from_the_beginning_compares_the_rest() {
        let mut calls = Vec::new();
        let agreed = agreed(&node(0, &[1, 2, 3]), 0, 3, &mut calls);
        assert_eq!(node(1, &[2, 3]).report(0, 3).0.digest, None);
        assert_eq!(node(1, &[2, 3]).compare(&agreed), Ok(()));
        assert_eq!(
            node(1, &[2, 9]).compare(&agreed),
            Err(Difference { index: 3, method: Some(1) })
        );
        // It has loaded a later state.
        assert_eq!(node(7, &[9]).compare(&agreed), Ok(()));
    }

    #[test]
    fn a_difference_is_found_even_if_the_last_bytes_are_the_same() {
        let mut calls = Vec::new();
        let agreed = agreed(&node(0, &[1, 2]), 0, 2, &mut calls);
        assert_eq!(
            node(0, &[257, 2]).compare(&agreed),
            Err(Difference { index: 2, method: Some(1) })
        );
    }
}
