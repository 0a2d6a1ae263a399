//! The endpoint's safeguards while its replica is empty, and might found (bootstrap) a cluster.
//!
//! The core founds a cluster once all initial members have answered that they are empty too. We
//! drop the answer of any member that has a different initial state. And if a packet that the core
//! never sees shows that the cluster is already running, we tell the core.

use super::Endpoint;
use super::wire::{Content, Envelope, read_trailer};
use crate::api::address::Address;
use crate::util::subjects::MEMBERS;
use little_raft::{Body, LogId, Message, Role, Status};

impl Endpoint {
    /// Sends a `Body::Recovered`, followed by the digest of our initial state.
    pub(super) fn send_floor<T, D>(&self, address: &Address, message: &Message<T, D>) {
        let Message { from_id, to_id, term, body: Body::Recovered { nonce, floor }, .. } = *message
        else {
            return;
        };
        let message = Message::new(from_id, to_id, term, Body::Recovered { nonce, floor });
        self.tell_with(to_id, address, Content::Raft(message), self.initial_state);
    }

    /// Whether this is the answer of an empty replica whose initial state differs from ours. We
    /// must not found a cluster with such a replica.
    pub(super) fn has_other_initial_state<T, D>(&self, body: &Body<T, D>, rest: &[u8]) -> bool {
        let is_empty = matches!(body, Body::Recovered { floor: LogId { term: 0, .. }, .. });
        // Only compare the states if we may bootstrap a cluster. A replica that is joining has no
        // initial state to compare.
        is_empty && self.may_found() && read_trailer(rest) != Some(self.initial_state)
    }

    /// Returns a message that keeps the core from bootstrapping a second cluster, if `envelope`
    /// shows that ours is already running. The core would miss two such packets. One is a
    /// confirmation that we were removed. The other is a message with a term above 0, which we drop
    /// if its sender has another list of initial members.
    pub(super) fn veto<T, D>(&self, envelope: &Envelope<&[u8]>) -> Option<Message<T, D>> {
        let is_running = match &envelope.content {
            Content::Raft(message) => message.term > 0,
            content => matches!(content, Content::RemovalConfirmation { .. }),
        };
        let is_due = is_running && envelope.to_id == self.id() && self.may_found();
        is_due.then(|| Message::new(envelope.from_id, self.id(), 0, Body::NewerTerm))
    }

    fn may_found(&self) -> bool {
        let latest = self.status.latest.lock();
        latest
            .status
            .as_ref()
            .is_some_and(|status| matches!(status.role, Role::Recovering { spare: Some(_), .. }))
    }

    /// Logs which peers an empty replica is waiting for.
    pub(super) fn explain_wait(&self, status: &Status) {
        let Role::Recovering { awaited, spare, .. } = &status.role else { return };
        let text = match spare {
            _ if status.term > 0 => "has no data, and waits until a majority of the others has a \
                leader. If a majority has lost its data, restore a backup"
                .to_string(),
            Some(_) if !awaited.is_empty() => format!(
                "has no data, and waits for the replicas {awaited:?}: a new cluster needs all its \
                 initial members at its first start"
            ),
            _ => return,
        };
        self.sender.mailbox.logger.warn_if_lasting(MEMBERS, &text);
    }
}
