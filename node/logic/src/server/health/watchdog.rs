//! Watches the applier, and names a call that does not return.
//!
//! A slow call may still return, so a node that is stuck does not stop itself. It reports the call,
//! and disconnects its clients. If it is the leader, `resignation.rs` makes it resign.

use crate::config::Timeouts;
use crate::fsm::activity::CHECKPOINT;
use crate::fsm::shared::Shared;
use crate::proto::frame::Code;
use crate::proto::status::CallSite;
use crate::server::io::Outbox;
use crate::time::Warning;
use std::mem::replace;
use std::time::Duration;

/// The most that one gap between ticks adds to a call's running time. It is far more than a tick
/// and, by default, far less than [`Timeouts::stuck`].
const MAX_TICK_GAP: Duration = Duration::from_secs(1);
/// How many writes to the disk we allow for in a checkpoint. A store usually needs two or three
/// fsyncs, and may have to wait for one of the WAL's.
const WRITES_PER_CHECKPOINT: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// The serial number of the call that was running at the last tick.
    serial: u64,
    /// How long we have seen that call running.
    seen_for: Duration,
    ticked_at: Duration,
    is_in_long_call: bool,
    stuck_in: Option<CallSite>,
    crashed_in: Option<CallSite>,
    warning: Warning,
}

impl Watchdog {
    pub(crate) fn new(crashed_in: Option<CallSite>) -> Watchdog {
        if let Some(call) = &crashed_in {
            warn!(
                "the previous process died while running {call}. If that happens again, see \"A \
                 call that kills every node\" in the runbook"
            );
        }
        Watchdog { crashed_in, ..Watchdog::default() }
    }

    pub(crate) fn stuck_in(&self) -> Option<&CallSite> {
        self.stuck_in.as_ref()
    }

    pub(crate) fn crashed_in(&self) -> Option<&CallSite> {
        self.crashed_in.as_ref()
    }

    /// How long the applier has been in its current call, or zero if it is idle.
    pub(crate) fn running_for(&self) -> Duration {
        self.seen_for
    }

    /// Whether the call that was running at the previous tick is still running.
    pub(crate) fn is_in_long_call(&self) -> bool {
        self.is_in_long_call
    }

    pub(crate) fn tick(
        &mut self, now: Duration, has_begun_serving: bool, shared: &Shared, timeouts: &Timeouts,
        io: &mut Outbox,
    ) {
        self.crashed_in.take_if(|call| shared.progress.applied() > call.index);
        // A long gap between two ticks means that the whole process was paused, which is not the
        // call's fault. So one gap counts for at most `MAX_TICK_GAP`.
        let passed = (now - replace(&mut self.ticked_at, now)).min(MAX_TICK_GAP);
        let running = shared.activity.running();
        let serial = running.as_ref().map_or(0, |running| running.serial);
        let is_same_call = replace(&mut self.serial, serial) == serial;
        self.is_in_long_call = is_same_call && running.is_some();
        if !is_same_call {
            self.seen_for = Duration::ZERO;
            self.warning = Warning::default();
            if let Some(call) = self.stuck_in.take() {
                info!("{call} has returned");
            }
        }
        let Some(running) = running else { return };
        self.seen_for += passed;
        let mut limit = timeouts.stuck;
        if running.site.method == CHECKPOINT {
            limit = limit.max(WRITES_PER_CHECKPOINT * timeouts.stalled_disk);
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
        // those calls to another node. A new cluster's only client is `bootstrap`, which has to
        // wait for the first migration however long that takes.
        if !has_begun_serving {
            return;
        }
        for client in io.clients() {
            io.close(client);
        }
    }
}
