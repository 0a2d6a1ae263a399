//! Watches the applier, and names a call that does not return.
//!
//! A slow call may still return, so a node that is stuck does not stop itself. It reports the call,
//! disconnects its clients and, if it is the leader, hands over to another node.
//!
//! That only helps if another node can do better. If the disks of all nodes are slow, every checkpoint
//! would disconnect the clients and move the leadership, and no call would ever finish. So the nodes
//! tell each other how long their checkpoints take. Unless a node that is twice as fast can take over, a
//! checkpoint only counts as stuck once its disk has stalled.

use super::io::Outbox;
use crate::config::Timeouts;
use crate::fsm::activity::CHECKPOINT;
use crate::fsm::shared::Shared;
use crate::proto::frame::Code;
use crate::proto::handshake::PeerInfo;
use crate::proto::status::CallSite;
use crate::time::Warning;
use std::mem::replace;
use std::time::Duration;

/// The most that one gap between ticks adds to a call's running time. It is far more than a tick
/// and, by default, far less than [`Timeouts::stuck`].
const MAX_TICK_GAP: Duration = Duration::from_secs(1);
/// How many writes to the disk we allow for in a checkpoint. A store usually needs two or three
/// fsyncs, and may have to wait for one of the WAL's.
const WRITES_PER_CHECKPOINT: u32 = 4;
/// How long we keep telling our peers about a slow checkpoint. That has to last until the next one,
/// which on a slow disk may only come after an election and a commit.
const SLOW_STORE_MEMORY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The serial number of the call that was running at the last tick.
    serial: u64,
    /// How long we have seen that call running.
    seen_for: Duration,
    ticked_at: Duration,
    /// The duration of the longest recent checkpoint, including the one that is running.
    checkpoint_time: Duration,
    /// When a checkpoint last took at least half of that.
    checkpoint_seen_at: Duration,
    stuck_in: Option<CallSite>,
    crashed_in: Option<CallSite>,
    warning: Warning,
}

impl Watchdog {
    pub(super) fn new(crashed_in: Option<CallSite>) -> Watchdog {
        if let Some(call) = &crashed_in {
            warn!(
                "the previous process died while running {call}. If that happens again, see \"A \
                 call that kills every node\" in the runbook"
            );
        }
        Watchdog { crashed_in, ..Watchdog::default() }
    }

    pub(super) fn stuck_in(&self) -> Option<&CallSite> {
        self.stuck_in.as_ref()
    }

    pub(super) fn crashed_in(&self) -> Option<&CallSite> {
        self.crashed_in.as_ref()
    }

    /// How long our recent checkpoints took, or `None` if that was less than a second. We round down to
    /// whole seconds, because each change is sent to all peers.
    pub(super) fn checkpoint_seconds(&self) -> Option<u64> {
        Some(self.checkpoint_time.as_secs()).filter(|seconds| *seconds > 0)
    }

    /// `alternative` is the node that could serve our clients instead, if there is one.
    pub(super) fn tick(
        &mut self, now: Duration, alternative: Option<&PeerInfo>, shared: &Shared,
        timeouts: &Timeouts, io: &mut Outbox,
    ) {
        self.crashed_in.take_if(|call| shared.progress.applied() > call.index);
        // A long gap between two ticks means that the whole process was paused, which is not the
        // call's fault. So one gap counts for at most `MAX_TICK_GAP`.
        let passed = (now - replace(&mut self.ticked_at, now)).min(MAX_TICK_GAP);
        let running = shared.activity.running();
        let serial = running.as_ref().map_or(0, |running| running.serial);
        if replace(&mut self.serial, serial) != serial {
            self.seen_for = Duration::ZERO;
            self.warning = Warning::default();
            if let Some(call) = self.stuck_in.take() {
                info!("{call} has returned");
            }
        }
        if now - self.checkpoint_seen_at > SLOW_STORE_MEMORY {
            self.checkpoint_time = Duration::ZERO;
        }
        let Some(running) = running else { return };
        self.seen_for += passed;
        let mut limit = timeouts.stuck;
        if running.site.method == CHECKPOINT {
            if self.seen_for >= self.checkpoint_time / 2 {
                self.checkpoint_time = self.checkpoint_time.max(self.seen_for);
                self.checkpoint_seen_at = now;
            }
            limit = limit.max(checkpoint_limit(alternative, timeouts));
        }
        if self.seen_for <= limit {
            return;
        }
        let text = format!("{} has not returned for {} s", running.site, self.seen_for.as_secs());
        self.warning.remind(now, &format!("{text}: see \"A call that is stuck\" in the runbook"));
        // The rest only happens once, when we first find that the call is stuck.
        if self.stuck_in.replace(running.site).is_some() {
            return;
        }
        // If the call is a query, refuse it. Otherwise its client would take it to the next node,
        // which would get stuck too.
        if let Some(origin) = running.origin {
            io.reply(
                origin,
                Code::Refused,
                format!("{text}: fix the method, or raise --stuck-after"),
            );
        }
        // The other clients' calls are queued behind this one. Disconnecting them makes them resend
        // those calls to another node.
        for client in io.clients() {
            io.close(client);
        }
    }
}

/// How long it is worth waiting for our own checkpoint, rather than turning to `alternative`.
fn checkpoint_limit(alternative: Option<&PeerInfo>, timeouts: &Timeouts) -> Duration {
    let stalled = WRITES_PER_CHECKPOINT * timeouts.stalled_disk;
    let Some(peer) = alternative else { return stalled };
    // The peer has rounded down, so we round up.
    let seconds = peer.checkpoint_seconds.map_or(0, |seconds| seconds.saturating_add(1));
    Duration::from_secs(seconds.saturating_mul(2)).min(stalled)
}
