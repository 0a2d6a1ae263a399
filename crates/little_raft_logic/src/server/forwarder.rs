//! Requests that a follower forwards to the leader.
//!
//! Invariant: all requests in flight went through one connection. That delivers each reply, or
//! stops being the way to the leader, and then all clients are told to retry.

use super::io::{Outbox, Party};
use crate::budget::Reservation;
use crate::proto::frame::{Code, ConnectionID, Frame, Origin, write_frame};
use std::collections::BTreeMap;
use std::mem::take;

#[derive(Debug, Default)]
pub(super) struct Forwarder {
    /// The connection to the leader.
    through: Option<ConnectionID>,
    /// By the tag that they have there.
    in_flight: BTreeMap<u64, Forwarded>,
    latest_tag: u64,
}

#[derive(Debug)]
struct Forwarded {
    origin: Origin,
    /// Only a command has any. A query may wait for a command, so it must not keep that away.
    reservations: Vec<Reservation>,
}

impl Forwarder {
    pub(super) fn leader(&self) -> Option<ConnectionID> {
        self.through
    }

    pub(super) fn set_leader(&mut self, through: Option<ConnectionID>, io: &mut Outbox) {
        self.through = through;
        io.retry(take(&mut self.in_flight).into_values().map(|request| request.origin));
    }

    pub(super) fn forward(
        &mut self, origin: Origin, frame: Frame<'_>, reservations: Vec<Reservation>,
        io: &mut Outbox,
    ) {
        // What a peer has forwarded goes no further. Two nodes could do that for ever.
        let is_from_client = io.party(origin.connection) == Party::Client;
        let through = match self.through {
            Some(through) if is_from_client && !io.is_congested(through) => through,
            _ => return io.reply(origin, Code::NoLeader, ""),
        };
        self.latest_tag += 1;
        let tag = self.latest_tag;
        self.in_flight.insert(tag, Forwarded { origin, reservations });
        io.write(through, |to| write_frame(to, frame.kind, tag, |to| to.extend(frame.body)));
    }

    pub(super) fn handle_reply(&mut self, reply: Frame<'_>, io: &mut Outbox) {
        let Some(Forwarded { origin, reservations }) = self.in_flight.remove(&reply.tag) else {
            return;
        };
        // The leader does not know that this client reads slowly. Its results must not pile up.
        if reservations.is_empty() && io.is_backlogged(origin.connection) {
            return io.reply(origin, Code::Retry, "");
        }
        let mut frame = Vec::new();
        write_frame(&mut frame, reply.kind, origin.tag, |to| to.extend(reply.body));
        io.deliver(origin.connection, frame);
    }
}
