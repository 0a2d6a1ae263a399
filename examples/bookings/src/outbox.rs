//! Sends a confirmation for each paid seat to a webhook: from the leader only, at least once, and
//! fenced.

use crate::{Bookings, BookingsClient};
use little_raft_node::{Error, Leadership, Node};
use std::thread;
use std::time::Duration;
use ureq::Agent;

/// The pause after a failure.
const BACKOFF: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Works whenever this node leads.
///
/// # Errors
/// It ends only when the node has stopped.
pub fn run(node: &Node<Bookings>, url: &str) -> Result<(), Error> {
    let bookings = node.client();
    let agent = Agent::config_builder().timeout_global(Some(TIMEOUT)).build().new_agent();
    loop {
        let term = node.elected().wait()?;
        node.read_when(|bookings| bookings.outbox.first().copied()).wait()?;
        let id = node.status().id;
        if node.leadership() != (Leadership { term, leader: Some(id) }) {
            continue;
        }
        if let Err(error) = deliver(&bookings, term, &agent, url) {
            log::warn!("confirmations are sent again: {error}");
            thread::sleep(BACKOFF);
        }
    }
}

/// Claims, acts, and acknowledges. This node may be deposed at any moment without knowing it. So
/// each request carries the term, and the receiver refuses one below the greatest that it has seen.
fn deliver(
    bookings: &BookingsClient, term: usize, agent: &Agent, url: &str,
) -> Result<(), Box<dyn std::error::Error>> {
    let (claimed_in, confirmations) = bookings.claim().wait()?;
    if claimed_in != term {
        return Err("another node leads".into());
    }
    let mut acknowledgements = Vec::new();
    for confirmation in confirmations {
        agent.post(url).header("Fencing-Token", term).send_json(&confirmation)?;
        acknowledgements.push(bookings.acknowledge(confirmation.seat, term));
    }
    for acknowledgement in acknowledgements {
        acknowledgement.wait()?;
    }
    Ok(())
}
