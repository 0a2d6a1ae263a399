//! Passes a client's request on to another node, and the reply back.
//!
//! That is usually the leader, so that a client can use any node (thesis §6.2). A request for the
//! status of a particular member goes to that member. Tags are only unique per client, so each
//! request gets a new tag for its trip, and the reply gets the old one back.
//!
//! Invariant: each request gets exactly one reply. If its connection closes, or the leader changes,
//! we cannot know what became of it, and tell the client to retry. Its session makes that safe.
//! The exception is a slow query that has [begun](Code::Running): we wait for it as long as its
//! connection lasts, and refuse it after that.

use crate::budget::Reservation;
use crate::proto::frame::{Code, ConnectionID, Frame, LOST_WHILE_RUNNING, Origin, write_frame};
use crate::server::io::{Outbox, Party, Requester};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    /// The connection to the leader.
    through: Option<ConnectionID>,
    /// The requests that are waiting for a reply, keyed by the tag that we gave them.
    in_flight: BTreeMap<u64, Forwarded>,
    requests: u64,
}

#[derive(Debug)]
struct Forwarded {
    origin: Origin,
    through: ConnectionID,
    /// What a command has reserved in the budget. This is empty for all other requests, because a
    /// blocking query that held on to the budget could keep out the very command that it is waiting
    /// for.
    reservations: Vec<Reservation>,
    /// True once the other node has replied with [`Code::Running`].
    is_running: bool,
}

impl Forwarder {
    pub(crate) fn leader_connection(&self) -> Option<ConnectionID> {
        self.through
    }

    pub(crate) fn set_leader(&mut self, through: Option<ConnectionID>, io: &mut Outbox) {
        self.through = through;
        let abandoned = self.in_flight.extract_if(.., |_, request| !request.is_running);
        io.retry(abandoned.map(|(_, request)| request.origin));
    }

    pub(crate) fn forward(
        &mut self, origin: Origin, frame: Frame<'_>, reservations: Vec<Reservation>,
        io: &mut Outbox,
    ) {
        self.forward_through(self.through, origin, frame, reservations, io);
    }

    pub(crate) fn forward_through(
        &mut self, through: Option<ConnectionID>, origin: Origin, frame: Frame<'_>,
        reservations: Vec<Reservation>, io: &mut Outbox,
    ) {
        // A request takes one hop at most. Two nodes that each believe the other to be the leader
        // would otherwise pass it back and forth forever.
        let is_from_client = io.party(origin.connection) == Party::Client;
        let through = match through {
            Some(through) if is_from_client && !io.is_congested(through) => through,
            _ => return io.reply(origin, Code::NoLeader, ""),
        };
        self.requests += 1;
        let tag = Requester::Forwarder.tag(self.requests);
        self.in_flight.insert(tag, Forwarded { origin, through, reservations, is_running: false });
        io.write(through, |to| write_frame(to, frame.kind, tag, |to| to.extend(frame.body)));
    }

    /// Whether we have forwarded a request with this tag through this connection.
    pub(crate) fn awaits(&self, reply: Origin) -> bool {
        self.in_flight.get(&reply.tag).is_some_and(|request| request.through == reply.connection)
    }

    /// Gives up on the requests whose connection has closed.
    pub(crate) fn tick(&mut self, io: &mut Outbox) {
        let lost = self.in_flight.extract_if(.., |_, request| !io.is_open(request.through));
        for (_, request) in lost.collect::<Vec<_>>() {
            if request.is_running {
                io.reply(request.origin, Code::Refused, LOST_WHILE_RUNNING);
            } else {
                io.retry([request.origin]);
            }
        }
    }

    pub(crate) fn handle_reply(&mut self, reply: Frame<'_>, io: &mut Outbox) {
        // We don't pass `Running` on. The query runs on another node, so if the client loses its
        // connection to us, the query is not to blame and may be resent.
        if let Some((_, Code::Running, _)) = reply.reply() {
            self.in_flight.entry(reply.tag).and_modify(|request| request.is_running = true);
            return;
        }
        let Some(Forwarded { origin, reservations, .. }) = self.in_flight.remove(&reply.tag) else {
            return;
        };
        // The leader cannot tell that this client is not reading, so its results would pile up
        // here. A command has reserved room for its result, but anything else has to be retried.
        if reservations.is_empty() && io.is_backlogged(origin.connection) {
            return io.reply(origin, Code::Retry, "");
        }
        let mut frame = Vec::new();
        write_frame(&mut frame, reply.kind, origin.tag, |to| to.extend(reply.body));
        io.deliver(origin.connection, frame);
    }
}
