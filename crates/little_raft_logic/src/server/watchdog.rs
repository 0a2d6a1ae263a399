//! Watches the applier, and names a call that does not return.
//!
//! Time proves nothing, so a node that is stuck does not stop. It says so, and gets out of the way.

use super::io::Outbox;
use crate::config::Timeouts;
use crate::fsm::shared::Shared;
use crate::proto::frame::Code;
use crate::proto::status::CallSite;
use crate::time::Warning;
use std::mem::replace;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The call that ran at the latest tick, and for how long it has been seen.
    serial: u64,
    seen_for: Duration,
    ticked_at: Duration,
    stuck_in: Option<CallSite>,
    crashed_in: Option<CallSite>,
    warning: Warning,
}

impl Watchdog {
    pub(super) fn new(crashed_in: Option<CallSite>) -> Watchdog {
        if let Some(call) = &crashed_in {
            warn!(
                "the previous process has ended in {call}. If that happens again, see \"A call \
                 that kills every node\" in the runbook"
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

    pub(super) fn tick(
        &mut self, now: Duration, shared: &Shared, timeouts: &Timeouts, io: &mut Outbox,
    ) {
        self.crashed_in.take_if(|call| shared.progress.applied() > call.index);
        // If the whole process was paused, the call is not to blame.
        let passed = (now - replace(&mut self.ticked_at, now)).min(timeouts.keepalive);
        let running = shared.activity.running();
        let serial = running.as_ref().map_or(0, |running| running.serial);
        if replace(&mut self.serial, serial) != serial {
            self.seen_for = Duration::ZERO;
            self.warning = Warning::default();
            if let Some(call) = self.stuck_in.take() {
                info!("{call} has returned");
            }
        }
        let Some(running) = running else { return };
        self.seen_for += passed;
        if self.seen_for <= timeouts.stuck {
            return;
        }
        let text = format!("{} has not returned for {} s", running.site, self.seen_for.as_secs());
        self.warning.remind(now, &format!("{text}: see \"A call that is stuck\" in the runbook"));
        if self.stuck_in.replace(running.site).is_some() {
            return;
        }
        // Otherwise its client would ask the next node, which would be stuck too.
        if let Some(origin) = running.origin {
            io.reply(origin, Code::Refused, format!("{text}: correct it, or raise --stuck-after"));
        }
        // Their calls wait behind this one. They send them again, to whoever leads then.
        for client in io.clients() {
            io.close(client);
        }
    }
}
