//! The divergence check, as the leader runs it.
//!
//! The leader appends a `Command::Compare`. On applying it, each node reports a digest of its
//! results since the previous one. If a quorum has the leader's digest, the next `Compare` says so,
//! and each node with other results stops there. States are not hashed.

use super::proposals::Proposals;
use crate::config::Timeouts;
use crate::proto::log::{Agreed, Command, NodeRaft};
use crate::proto::message::DigestReport;
use little_raft::{Index, ReplicaID, Term};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

/// A check begins early after commands with so many bytes, because compaction waits for it.
const MANY_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Divergence {
    /// The latest report of each replica, this one included.
    reports: BTreeMap<ReplicaID, DigestReport>,
    /// The last byte of the digest of each result in this node's report.
    digest_bytes: Vec<u8>,
    /// When this node has last begun a check, and in which term.
    began: (Duration, Term),
    /// Its own state has reported since.
    has_reported: bool,
    /// The bytes that were committed since.
    new_bytes: usize,
    /// Voters have reported different digests, and no quorum agrees.
    disagreement: Option<String>,
}

/// What the reports say about the leader's results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// A quorum has the same.
    Agreed,
    /// A quorum has others.
    Diverged,
    /// Some differ, and no quorum has the same.
    NoQuorum,
    /// Reports are missing.
    Open,
}

impl Divergence {
    pub(super) fn disagreement(&self) -> Option<&String> {
        self.disagreement.as_ref()
    }

    pub(super) fn count(&mut self, bytes: usize) {
        self.new_bytes = self.new_bytes.saturating_add(bytes);
    }

    pub(super) fn set_report(&mut self, replica: ReplicaID, report: DigestReport) {
        self.reports.insert(replica, report);
    }

    /// The process of a replica has ended, and the next one may have other results.
    pub(super) fn forget(&mut self, replica: ReplicaID) {
        self.reports.remove(&replica);
        self.disagreement = None;
    }

    pub(super) fn set_own_report(&mut self, own: ReplicaID, report: DigestReport, bytes: Vec<u8>) {
        self.set_report(own, report);
        self.digest_bytes = bytes;
        self.has_reported = true;
    }

    /// At the leader: logs what a quorum agrees on, and begins the next check. Returns true if this
    /// node has diverged. Then another one must lead, whose next check stops this one. Its own
    /// results are confirmed up to `confirmed`.
    pub(super) fn tick(
        &mut self, now: Duration, raft: &NodeRaft, confirmed: Index, timeouts: &Timeouts,
        proposals: &mut Proposals,
    ) -> bool {
        let (began, term) = self.began;
        let waited = if term == raft.term { now - began } else { Duration::MAX };
        let may_be_early = self.new_bytes > MANY_BYTES && self.has_reported;
        if waited < timeouts.compare && !may_be_early {
            return false;
        }
        let Some(own) = self.reports.get(&raft.id).copied() else {
            self.begin(now, raft, 0, None, proposals);
            return false;
        };
        let verdict = self.verdict(raft, &own);
        if waited < timeouts.compare && verdict != Verdict::Agreed {
            return false;
        }
        self.note(&own, verdict);
        let DigestReport { since, at, digest, .. } = own;
        match verdict {
            // Log the agreement, and begin the next check.
            Verdict::Agreed if !self.digest_bytes.is_empty() => {
                let digest_bytes = &take(&mut self.digest_bytes);
                let agreed = digest.map(|digest| Agreed { since, at, digest, digest_bytes });
                self.begin(now, raft, at, agreed, proposals);
            }
            // There is nothing new to compare.
            Verdict::Agreed if raft.commit <= at => {}
            // Wait for more reports.
            Verdict::Open | Verdict::NoQuorum if waited <= timeouts.digests => {}
            // Another node must lead.
            Verdict::Diverged => self.began = (now, raft.term),
            // Begin again, from where a quorum knows all results.
            _ => self.begin(now, raft, self.known_since(raft, &own, confirmed), None, proposals),
        }
        verdict == Verdict::Diverged
    }

    fn begin(
        &mut self, now: Duration, raft: &NodeRaft, since: Index, agreed: Option<Agreed<'_>>,
        proposals: &mut Proposals,
    ) {
        self.began = (now, raft.term);
        self.has_reported = false;
        self.new_bytes = 0;
        proposals.add_own(&Command::Compare { since, agreed });
    }

    fn verdict(&self, raft: &NodeRaft, own: &DigestReport) -> Verdict {
        let digest_of = |id| {
            let report = self.reports.get(&id)?;
            report.digest.filter(|_| report.since == own.since && report.at == own.at)
        };
        let membership = raft.log.membership();
        let digests: BTreeSet<u64> =
            membership.all_voters().into_iter().filter_map(digest_of).collect();
        let has_quorum =
            |digest: &u64| membership.reached_by_quorum(|id| digest_of(id) == Some(*digest));
        match (digests.iter().copied().find(has_quorum), own.digest) {
            (Some(agreed), Some(own)) if agreed == own => Verdict::Agreed,
            (Some(_), Some(_)) => Verdict::Diverged,
            _ if digests.len() > 1 => Verdict::NoQuorum,
            _ => Verdict::Open,
        }
    }

    fn note(&mut self, own: &DigestReport, verdict: Verdict) {
        match verdict {
            Verdict::Agreed | Verdict::Diverged => self.disagreement = None,
            Verdict::NoQuorum if self.disagreement.is_none() => {
                let text = format!(
                    "the nodes have returned different results for calls between the log indices \
                     {} and {}, and no quorum agrees. Find out which node is right, and replace \
                     the others: see the runbook",
                    own.since, own.at
                );
                error!("{text}");
                self.disagreement = Some(text);
            }
            Verdict::NoQuorum | Verdict::Open => {}
        }
    }

    /// The index after which a quorum and this node know all results. A node that has loaded a
    /// snapshot does not know those before it. If this one has no unconfirmed results up to there,
    /// the check begins later, so that such a node can break a tie.
    fn known_since(&self, raft: &NodeRaft, own: &DigestReport, confirmed: Index) -> Index {
        // A quorum "reaches" great values. Here a small index is better, hence `Reverse`.
        let known_since = |id| Some(Reverse(self.reports.get(&id)?.known_since));
        let reached = raft.log.membership().reached_by_quorum(known_since);
        let of_quorum = reached.map_or(0, |Reverse(index)| index);
        let of_all = self.reports.values().map(|report| report.known_since).max().unwrap_or(0);
        of_quorum.max(own.known_since).max(of_all.min(confirmed))
    }
}
