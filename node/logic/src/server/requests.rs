//! Decides where a command or a query goes: to the leader, into the log, or to the applier.
//!
//! | Where | A command | A query |
//! |---|---|---|
//! | a follower | `forwarder` | `forwarder` for `Consistency::Leader`, otherwise `reads` |
//! | the leader | `proposals` | `reads` |
//! | once a quorum has answered | `Task::Apply` | `Task::Query` |

use super::Server;
use super::calls::admission::Need;
use super::calls::proposals;
use super::calls::reads::Read;
use super::frames::{MAX_CALL_HEADER, Unhandled, malformed};
use super::io::{Action, Party};
use super::log::replication::last_queued;
use crate::budget::REQUEST_OVERHEAD;
use crate::error::{Error, ErrorKind};
use crate::fsm::tasks::{InProcessRead, PendingQuery, Task};
use crate::proto::frame::{Code, ConnectionID, Frame, Origin, check_length};
use crate::proto::log::{Command, check_key};
use crate::proto::message::{Consistency, Query, ReadPoint};
use std::collections::BTreeMap;
use std::time::Duration;

impl Server {
    pub(super) fn handle_command(
        &mut self, origin: Origin, party: Party, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        let read = Command::read(frame.body);
        let call = read.as_ref().ok().and_then(|(command, _)| command.call());
        // A small call can have a large result, so we budget for the result that we expect.
        let result_bytes =
            call.map_or(0, |call| self.shared.limits.result_sizes.expected(call.method));
        // Admission comes before any reply, because even an error takes memory until it is read.
        if party == Party::Client {
            self.admission.admit(origin.connection, Need::Command { result_bytes }, &self.io)?;
        }
        let (command, previous) = match read {
            Ok(read @ (Command::Open | Command::Call(_) | Command::KeyedCall { .. }, _)) => read,
            Err(_) => {
                self.refuse_unreadable(origin);
                return Ok(());
            }
            _ => return malformed("a command that only the leader may write"),
        };
        // We cannot pause a peer's connection as we would a client's. If peers forward more than
        // their share, we tell them to retry instead.
        let is_excess = party == Party::Peer && !self.shared.budget.replication.has_capacity();
        let mut checked = check_length(frame.body.len().saturating_sub(MAX_CALL_HEADER));
        if let Command::KeyedCall { key, .. } = &command {
            checked = checked.and(check_key(key.text, Duration::from_micros(key.ttl)));
        }
        if let Err(error) = checked {
            self.io.reply(origin, Code::Invalid, error);
        } else if !self.leads() {
            let mut reservations = Vec::new();
            let bytes = frame.body.len();
            proposals::reserve(&self.shared.budget, party, bytes, result_bytes, &mut reservations);
            self.forwarder.forward(origin, frame, reservations, &mut self.io);
        } else if !self.upgrade.has_begun_serving() || is_excess || self.refuses_writes() {
            // All of these are temporary. A new cluster is about to enable its methods, and the
            // applier, the divergence check and compaction will make room.
            self.io.retry([origin]);
        } else {
            let replacement = self.replacement_for(command, previous);
            let bytes = replacement.as_deref().unwrap_or(frame.body);
            if !self.proposals.has_capacity_for(bytes.len()) {
                self.propose();
            }
            self.proposals.add(origin, party, bytes, result_bytes);
        }
        Ok(())
    }

    /// What the leader logs in place of a client's command, or `None` if it logs that as it is.
    fn replacement_for(&self, command: Command<'_>, previous: u64) -> Option<Vec<u8>> {
        // If our program cannot decode the call, we log a `Refuse`. We cannot just reply, because
        // an earlier leader may have proposed this same call, and only the client's session knows
        // whether that one ran.
        let refusal = command.call().and_then(|call| self.upgrade.refusal(call, previous));
        if refusal.is_some() {
            return refusal;
        }
        let Command::KeyedCall { mut key, call } = command else { return None };
        key.must_be_known = self.shared.limits.keys_are_full();
        Some(Command::KeyedCall { key, call }.to_bytes(previous))
    }

    /// Whether the commands of clients have to wait for the divergence check or for compaction.
    pub(super) fn refuses_writes(&self) -> bool {
        self.divergence.blocks_commands() || self.compaction.is_full()
    }

    pub(super) fn handle_query(
        &mut self, origin: Origin, party: Party, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        if party == Party::Client {
            self.admission.admit(origin.connection, Need::Query, &self.io)?;
        }
        let Ok(Query { consistency, .. }) = frame.decode() else {
            self.refuse_unreadable(origin);
            return Ok(());
        };
        // A query that has to wait for a log index is charged to `parked`, so that it does not
        // crowd out the queries that can run right away.
        let waits =
            matches!(consistency, Consistency::AtLeast(index) if index > last_queued(&self.raft));
        let budget = &self.shared.budget;
        let share = if waits { &budget.parked } else { &budget.queries };
        let needs_leader = matches!(consistency, Consistency::Leader | Consistency::Local);
        // A follower forwards `Leader` reads, and any others that it cannot serve. If there is no
        // leader, the forwarder replies `NoLeader`, and the client moves on to another node.
        let cannot_serve_reads = !self.is_in_cluster()
            || self.watchdog.stuck_in().is_some()
            || (needs_leader && self.leader().is_none());
        if let Err(error) = check_length(frame.body.len().saturating_sub(MAX_CALL_HEADER)) {
            self.io.reply(origin, Code::Invalid, error);
        } else if !self.leads() && (consistency == Consistency::Leader || cannot_serve_reads) {
            self.forwarder.forward(origin, frame, Vec::new(), &mut self.io);
        } else if (waits || party == Party::Peer) && !share.has_capacity() {
            // Admission control only covers the `queries` share, and only for clients. So we have
            // to enforce the limit here for parked queries, and for those that a peer has
            // forwarded.
            self.io.retry([origin]);
        } else {
            let reservation = share.reserve(frame.body.len() + REQUEST_OVERHEAD);
            let query = PendingQuery::new(origin, frame.body, self.clock.latest());
            self.add_read(consistency, Read::Query(query, reservation));
        }
        Ok(())
    }

    /// Refuses a request that may come from a newer release. We keep the connection, because it may
    /// belong to a follower that has only forwarded the request.
    pub(super) fn refuse_unreadable(&mut self, origin: Origin) {
        let text = "the request cannot be read. If the client has a newer release of \
                    little_raft_node, upgrade all nodes first";
        self.io.reply(origin, Code::Invalid, text);
    }

    pub(super) fn handle_local_read(&mut self, consistency: Consistency, read: InProcessRead) {
        let refusal = match self.watchdog.stuck_in() {
            Some(call) => format!("this node is stuck in {call}"),
            None if consistency == Consistency::Leader && !self.leads() => {
                "this node is not the leader: read with `Consistency::Local`".into()
            }
            None => return self.add_read(consistency, Read::InProcess(read)),
        };
        (read.callback)(Err(Error::new(ErrorKind::NotCurrent, refusal)));
    }

    pub(super) fn handle_backup(&mut self, origin: Origin, needs_leader: bool) {
        if !self.leads() && !self.publisher.status().is_current {
            let text = "this node has not caught up since it started, so a backup could miss \
                        writes that are in its log. If the quorum is lost for good, stop the node \
                        and run `recover`";
            return self.io.reply(origin, Code::Refused, text);
        }
        if needs_leader && self.leader().is_none() {
            return self.io.reply(
                origin,
                Code::Refused,
                "this node has just lost its leader: try again",
            );
        }
        // If there is a leader, the backup is a linearizable read, so it contains everything that
        // was committed before the request. We use `Local` because a follower may be the only node
        // that the client can reach. Without a leader, we back up the state that we have.
        let consistency =
            if self.leader().is_some() { Consistency::Local } else { Consistency::Stale };
        self.add_read(consistency, Read::Backup(origin));
    }

    fn add_read(&mut self, consistency: Consistency, read: Read) {
        let now = self.now.monotonic;
        let index = match consistency {
            Consistency::Leader | Consistency::Local => {
                return self.reads.add_linearizable(now, read);
            }
            Consistency::Stale => 0,
            Consistency::AtLeast(index) => index,
        };
        self.reads.add_at(now, ReadPoint { index, time: self.clock.latest() }, read);
    }

    /// Sends the applier's replies. If a client is not reading them, we mark it as backlogged, and
    /// the applier holds back its queries until [`tick_clients`](Self::tick_clients) sees that it
    /// has caught up.
    pub(super) fn deliver_replies(&mut self, replies: BTreeMap<ConnectionID, Vec<u8>>) {
        for (connection, frames) in replies {
            let had_capacity = self.io.deliver(connection, frames);
            if !had_capacity || self.io.is_backlogged(connection) {
                self.shared.limits.backlogged.insert(connection);
            }
        }
    }

    pub(super) fn tick_clients(&mut self) {
        // A client gives up on a silent node, so tell the clients that we are throttling that we
        // are still alive. But the memory that they are waiting for is not freed while the applier
        // is in a long call or checkpoint, so then we let them try another node.
        if self.watchdog.running_for() <= self.config.timeouts.stuck
            && self.schedule.pings.fire_if_due(self.now.monotonic, self.config.timeouts.throttled)
        {
            for client in self.admission.waiting() {
                self.publisher.send_handshake(client, &mut self.io);
            }
        }
        let has_read = |connection| !self.io.is_backlogged(connection);
        for connection in self.shared.limits.backlogged.remove_if(has_read) {
            let is_open = self.io.is_open(connection);
            self.io.push(Action::Apply(Task::Resume { connection, is_open }));
        }
    }
}
