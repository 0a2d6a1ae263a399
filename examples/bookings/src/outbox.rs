//! Sends a confirmation to a webhook for each paid seat.
//!
//! Replicated methods cannot do I/O, so `pay` only puts the seat into an outbox in the state. A
//! thread on the leader then sends the confirmation, and removes it from the outbox afterwards. If
//! the leader crashes in between, its successor sends it again, so each confirmation arrives at
//! least once. We never give up on one, so if the webhook keeps rejecting it, later ones wait.

use crate::Bookings;
use little_raft_methods::{CallError, Consistency, Leadership, Replicated, StoreResult};
use std::thread;
use std::time::Duration;
use ureq::Agent;

/// How long we wait before retrying after a failure.
const BACKOFF: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends confirmations whenever this node is the leader.
///
/// # Errors
/// This only returns when the node has stopped.
pub fn run(node: &Replicated<Bookings>, url: &str) -> Result<(), CallError> {
    let agent = Agent::config_builder().timeout_global(Some(TIMEOUT)).build().new_agent();
    let deliver_next = |leadership: Leadership| -> StoreResult<()> {
        node.read_when(Consistency::Stale, |bookings| bookings.outbox.first().copied()).wait()?;
        if !leadership.has_ended() {
            deliver(node, &leadership, &agent, url)?;
        }
        Ok(())
    };
    loop {
        if let Err(error) = deliver_next(node.wait_for_leadership().wait()?) {
            log::warn!("confirmations are sent again: {error}");
            thread::sleep(BACKOFF);
        }
    }
}

/// Claims a batch of confirmations, sends them, and acknowledges them.
///
/// This node may be deposed at any moment without knowing it. So each request carries our
/// fencing token, and the receiver should reject any token below the highest that it has seen.
fn deliver(
    node: &Replicated<Bookings>, leadership: &Leadership, agent: &Agent, url: &str,
) -> StoreResult<()> {
    let bookings = node.client_as_leader(leadership);
    let (term, confirmations) = bookings.claim().wait()?;
    let mut acknowledgements = Vec::new();
    for confirmation in confirmations {
        agent
            .post(url)
            .header("Fencing-Token", leadership.fencing_token())
            .send_json(&confirmation)?;
        acknowledgements.push(bookings.acknowledge(confirmation.seat, term));
    }
    for acknowledgement in acknowledgements {
        acknowledgement.wait()?;
    }
    Ok(())
}
