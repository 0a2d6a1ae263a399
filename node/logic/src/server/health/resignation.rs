//! A leader that finishes nothing resigns.
//!
//! The core only steps down when a quorum stops responding (thesis §6.2). But a leader can send
//! heartbeats and still be of no use. Its disk may hang, a call may be stuck, its log may be full,
//! or it may only reach followers that have such a problem. Meanwhile, its heartbeats keep the
//! others from replacing it. We don't try to tell these cases apart. A leader is *useless* while
//! its state applies nothing of what is waiting for it, or while it refuses writes, because its log
//! is full or the divergence check is stuck. It resigns whether or not any other node would do
//! better.
//!
//! ```text
//!   leading ── useless for ──► handing over ── two election ──► abstaining ── 10 s ──► as usual
//!              its patience                    timeouts
//! ```
//!
//! The transfer is the quick way out. It fails if our disk hangs or we reach no healthy node, so we
//! then *abstain*: we send no heartbeats and ask for no votes, which lets the others elect a
//! leader. We still vote. The abstention ends as soon as another node leads, which may hand over to
//! us again.
//!
//! If all nodes are slow, resigning does not help, and would keep any write from ever finishing. So
//! each resignation doubles our patience, until the trouble is over.

use crate::config::Timeouts;
use crate::server::Server;
use crate::server::members::admin::transfer_leadership;
use little_raft::Index;
use std::mem::replace;
use std::time::Duration;

/// By default, the patience grows to at most 80 s. That is twice as long as the watchdog lets a
/// checkpoint take, so a cluster in which all checkpoints are that slow ends up keeping its leader.
const MAX_DOUBLINGS: u32 = 4;
/// The trouble is over once we have had a leader, and nothing has waited long, for this much time.
/// The value is arbitrary.
const CALM: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Resignation {
    /// How far the state had got at the previous tick.
    applied: Index,
    /// The last tick at which the state had applied another entry, or had nothing to do.
    useful_at: Duration,
    /// The last tick at which we had no office to resign from.
    out_of_office_at: Duration,
    /// The last tick at which we had no leader, or had used up half of the initial patience.
    troubled_at: Duration,
    /// How often the patience has doubled.
    doublings: u32,
    /// When we last resigned, unless another node has led since.
    resigned_at: Option<Duration>,
}

/// See the diagram at the top of this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    AsUsual,
    HandingOver,
    Abstaining,
}

impl Resignation {
    fn stage(&self, now: Duration, timeouts: &Timeouts) -> Stage {
        // The core abandons a transfer after one election timeout, so this allows two attempts.
        let handover = 2 * timeouts.max_election;
        // Followers wait for their disks before they campaign.
        let abstention = timeouts.stalled_disk;
        match self.resigned_at {
            Some(at) if now < at + handover => Stage::HandingOver,
            Some(at) if now < at + handover + abstention => Stage::Abstaining,
            _ => Stage::AsUsual,
        }
    }

    /// Whether this node must send no heartbeats or entries, and ask for no votes.
    pub(crate) fn abstains(&self, now: Duration, timeouts: &Timeouts) -> bool {
        self.stage(now, timeouts) == Stage::Abstaining
    }

    fn resign_if_due(&mut self, now: Duration, timeouts: &Timeouts) {
        let patience = timeouts.stuck.saturating_mul(1 << self.doublings);
        if now - self.useful_at.max(self.out_of_office_at) <= patience {
            return;
        }
        warn!("this node is resigning as leader, because it has finished nothing for {patience:?}");
        self.doublings = MAX_DOUBLINGS.min(self.doublings + 1);
        self.resigned_at = Some(now);
    }
}

impl Server {
    pub(crate) fn tick_resignation(&mut self) {
        let now = self.now.monotonic;
        let applied = self.shared.progress.applied();
        let has_work = applied < self.raft.log.last().index || self.watchdog.is_in_long_call();
        let has_advanced = replace(&mut self.resignation.applied, applied) < applied;
        // Our own entries still get applied while we refuse those of our clients.
        let is_useful = (has_advanced || !has_work) && !self.refuses_writes();
        let has_leader = self.leader().is_some();
        let is_replaced = has_leader && !self.leads();
        let can_resign = self.leads() && self.raft.log.membership().all_voters().len() > 1;

        let Server { resignation, config, .. } = self;
        if is_useful {
            resignation.useful_at = now;
        }
        if !has_leader || now - resignation.useful_at > config.timeouts.stuck / 2 {
            resignation.troubled_at = now;
        }
        if now - resignation.troubled_at > CALM {
            resignation.doublings = 0;
        }
        if is_replaced {
            resignation.resigned_at = None;
        }
        if !can_resign || resignation.stage(now, &config.timeouts) != Stage::AsUsual {
            resignation.out_of_office_at = now;
        }
        resignation.resign_if_due(now, &config.timeouts);
        if resignation.stage(now, &config.timeouts) == Stage::HandingOver {
            transfer_leadership(&mut self.raft, &self.peers);
        }
    }
}
