//! The divergence check: finds a node whose methods return different results than those of a
//! quorum, because a method is not deterministic, a program was changed, or a state is damaged.
//!
//! The cost of hashing the state would grow with its size, so we compare results instead. Each
//! state keeps one running digest of the arguments and results of its calls (`fsm/results.rs`), and
//! the check goes through the log:
//!
//! ```text
//!  log:   call  call  Compare  call  call  Compare  Confirm(3, d) call
//!                        │                              ▲
//!                        └─ each node reports (3, its digest) to the leader,
//!                           which logs the first digest that a quorum reports
//! ```
//!
//! A node that applies `Confirm` and had a different digest at that marker stops. That includes the
//! leader, and a node that replays its log with a changed program. Because the digest is a running
//! one, confirming a marker confirms everything before it. So lost reports need no retries, and a
//! quorum may take as long as it likes: any marker that it confirms counts.
//!
//! Compaction waits for the confirmation, or a node that has diverged would bake its mistake into a
//! snapshot. If no quorum confirms, the log therefore grows. Once it has reached a bound, the
//! leader accepts no more commands from clients and raises an alert. Its own entries and membership
//! changes still go through, because the cluster needs them to recover.

use crate::config::Config;
use crate::fsm::shared::ApplierProgress;
use crate::proto::log::{Command, Digest, ENTRY_OVERHEAD, NodeRaft};
use crate::proto::message::PeerMessage;
use crate::server::Server;
use crate::server::calls::proposals::Proposals;
use crate::time::{Interval, Warning};
use little_raft::{Index, ReplicaID};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Under load we append a marker after this many bytes, so that compaction does not have to wait
/// for the timer. It is a quarter of the default growth between two snapshots.
const MARKER_BYTES: u64 = 4 << 20;
/// The minimum for `Divergence::limit`, however small the memory budget is. Markers are entries
/// too, so with a much lower limit, each marker would be enough to trigger the next.
const MIN_LIMIT: u64 = 64 * ENTRY_OVERHEAD;

#[derive(Debug)]
pub(crate) struct Divergence {
    progress: ApplierProgress,
    /// How many bytes of entries may have unconfirmed results before the leader stops accepting
    /// commands.
    limit: u64,
    /// What each replica has reported for each marker after `proposed_up_to`.
    reports: BTreeMap<Index, BTreeMap<ReplicaID, u64>>,
    /// The results up to this index are confirmed, or we have proposed their confirmation.
    proposed_up_to: Index,
    /// A marker at which voters have reported different digests, none of which has a quorum.
    dispute: Option<Index>,
    markers: Interval,
    /// The bytes that were committed since we appended the latest marker.
    unmarked_bytes: u64,
    alerts: Warning,
}

impl Divergence {
    pub(crate) fn new(config: &Config, progress: ApplierProgress) -> Divergence {
        Divergence {
            progress,
            // A follower stops accepting entries once a quarter of the budget is queued for its
            // applier. We allow twice that, so that a quorum that is merely slow never hits this
            // limit.
            limit: (config.memory_budget as u64 / 2).max(MIN_LIMIT),
            reports: BTreeMap::new(),
            proposed_up_to: 0,
            dispute: None,
            markers: Interval::default(),
            unmarked_bytes: 0,
            alerts: Warning::default(),
        }
    }

    /// Whether another voter has contradicted a result, and no quorum has decided who is right.
    pub(crate) fn is_disputed(&self) -> bool {
        self.dispute.is_some()
    }

    /// Whether the unconfirmed log has reached its bound, so that clients' commands must wait.
    pub(crate) fn blocks_commands(&self) -> bool {
        self.progress.unconfirmed_bytes() > self.limit
    }

    /// Why the check is stuck, for the operator.
    pub(crate) fn alert(&self) -> Option<String> {
        let cause = match self.dispute {
            Some(index) => format!(
                "the nodes have returned different results for calls up to log index {index}, and \
                 no quorum agrees. Find out which node is right, and replace the others: see the \
                 runbook"
            ),
            None if self.blocks_commands() => {
                "no quorum has confirmed the latest results. Look for voters that are \
                 down, stuck or still loading their state"
                    .into()
            }
            None => return None,
        };
        Some(if self.blocks_commands() {
            format!("{cause}. Writes are blocked until this is resolved")
        } else {
            cause
        })
    }

    /// Counts a committed entry towards the next marker. `bytes` is the size of its commands.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.unmarked_bytes += bytes as u64 + ENTRY_OVERHEAD;
    }

    /// On the leader, records a replica's digest, and proposes `Confirm` if a quorum has now
    /// reported the same one.
    fn report(&mut self, from: ReplicaID, digest: Digest, raft: &NodeRaft, log: &mut Proposals) {
        // A node that replays its log reports old markers again. Nobody can have applied one that
        // is not in our log, and ignoring such reports bounds their memory.
        if digest.index <= self.proposed_up_to || digest.index > raft.log.last().index {
            return;
        }
        let reports = self.reports.entry(digest.index).or_default();
        reports.insert(from, digest.value);
        let membership = raft.log.membership();
        let voters = membership.all_voters();
        let differs = |voter| reports.get(voter).is_some_and(|value| *value != digest.value);
        if membership.reached_by_quorum(|id| reports.get(&id) == Some(&digest.value)) {
            log.add_own(&Command::Confirm(digest));
            self.forget_up_to(digest.index);
        } else if voters.contains(&from) && voters.iter().any(differs) {
            self.dispute.get_or_insert(digest.index);
        }
    }

    fn forget_up_to(&mut self, index: Index) {
        self.proposed_up_to = self.proposed_up_to.max(index);
        self.reports = self.reports.split_off(&(self.proposed_up_to + 1));
        self.dispute.take_if(|disputed| *disputed <= self.proposed_up_to);
    }

    /// Drops the reports of a replica whose process has exited, and checks whether the remaining
    /// voters still disagree.
    ///
    /// An operator settles a dispute by stopping the node that is wrong. The others may then need
    /// to bring a follower up to date before they have a quorum again, but we offer no export
    /// during a dispute. If the stopped node's reports still counted, the cluster would be stuck.
    pub(crate) fn forget(&mut self, replica: ReplicaID, raft: &NodeRaft) {
        let voters = raft.log.membership().all_voters();
        self.dispute = None;
        for (&index, reports) in &mut self.reports {
            reports.remove(&replica);
            let digests: BTreeSet<_> = voters.iter().filter_map(|id| reports.get(id)).collect();
            if digests.len() > 1 {
                self.dispute = self.dispute.or(Some(index));
            }
        }
    }

    /// On the leader, appends markers periodically for as long as any result is unconfirmed.
    fn mark(&mut self, now: Duration, period: Duration, log: &mut Proposals) {
        if self.progress.unconfirmed_bytes() == 0 {
            return;
        }
        // Several markers must fit within `limit`. Otherwise a burst of writes would reach the
        // limit, and stall until the timer triggered the next marker.
        let is_early = self.unmarked_bytes > MARKER_BYTES.min(self.limit / 4);
        if self.markers.fire_if_due(now, period) || is_early {
            self.unmarked_bytes = 0;
            log.add_own(&Command::Compare);
            if let Some(alert) = self.alert() {
                self.alerts.remind(now, &alert);
            }
        }
    }
}

impl Server {
    /// Reports our digest to the leader when our own state reaches a marker.
    pub(crate) fn report_digest(&mut self, digest: Digest) {
        match self.leader() {
            Some(leader) if leader == self.raft.id => self.handle_digest(leader, digest),
            Some(leader) => self.peers.send(leader, &PeerMessage::Digest(digest), &mut self.io),
            // The next leader will append another marker.
            None => {}
        }
    }

    pub(crate) fn handle_digest(&mut self, from: ReplicaID, digest: Digest) {
        if self.leads() {
            self.progress_check.observe(from, digest.index);
            self.divergence.report(from, digest, &self.raft, &mut self.proposals);
        }
    }

    pub(crate) fn tick_divergence(&mut self) {
        self.divergence.forget_up_to(self.shared.progress.confirmed());
        if self.leads() {
            let period = self.config.timeouts.compare;
            self.divergence.mark(self.now.monotonic, period, &mut self.proposals);
        }
        let Divergence { proposed_up_to, dispute, .. } = self.divergence;
        debug_assert!(dispute.is_none_or(|index| index > proposed_up_to), "an old dispute remains");
    }
}
