//! Notices when the event loop is stuck.
//!
//! The loop publishes the status, so it cannot report that about itself. And it does run code that
//! is not ours: a logger, a metrics recorder, `on_status`, a transport and the decoding of
//! arguments. If one of those blocked, the last status would stand for good, and probes would keep
//! finding a healthy leader. So another thread asks the loop for a sign of life, and overrules the
//! status for as long as none comes. That thread must not log, because the logger may be the very
//! thing that blocks.

use super::event_loop::{Inputs, Published};
use super::observed::Observed;
use super::threads::{PLAIN_STACK, spawn};
use crossbeam_channel::{Receiver, Sender, unbounded};
use little_raft_node_logic::config::Timeouts;
use little_raft_node_logic::metrics::Metrics;
use std::io;
use std::sync::Arc;

/// Starts the thread, which runs until the returned sender is dropped.
pub(super) fn supervise(
    inputs: Inputs, published: Arc<Observed<Published>>, metrics: Metrics,
) -> io::Result<Sender<()>> {
    let (is_running, until) = unbounded();
    spawn("supervisor", PLAIN_STACK, move || watch(&inputs, &published, &metrics, &until))?;
    Ok(is_running)
}

fn watch(
    inputs: &Inputs, published: &Observed<Published>, metrics: &Metrics, until: &Receiver<()>,
) {
    // These are also how often a peer hears from us, and how long `health` waits for our status.
    let Timeouts { keepalive, request, .. } = Timeouts::DEFAULT;
    while until.recv_timeout(keepalive).is_err_and(|error| error.is_timeout()) {
        let has_arrived = inputs.sync();
        if has_arrived.recv_timeout(request).is_err_and(|error| error.is_timeout()) {
            published.update(|published| published.is_stuck = true);
            // This comes second, because the loop may be stuck in the metrics recorder.
            metrics.set_stuck();
            let _ = has_arrived.recv();
            published.update(|published| published.is_stuck = false);
        }
    }
}
