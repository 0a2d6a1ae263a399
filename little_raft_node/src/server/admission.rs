//! Admission control: which requests of clients are read, and which have to wait (backpressure).
//!
//! Invariant: a connection holds a few kilobytes for free. Anything more is charged to the
//! [`Budget`] before it is read. A request that has to wait holds up only its own connection.

use super::io::{Action, Outbox};
use crate::budget::{Budget, Reservation};
use crate::proto::frame::ConnectionID;
use std::collections::BTreeMap;

/// A command whose result is expected to have more bytes needs room among the replies.
pub(super) const LARGE_RESULT: usize = 1 << 10;

/// What the next frame of a client needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need {
    /// Only that its client reads its replies.
    Nothing,
    /// Room to arrive.
    Upload,
    Command {
        result_bytes: usize,
    },
    Query,
}

/// The frame has to wait for an [`Action::Resume`].
#[derive(Debug)]
pub(super) struct Paused;

#[derive(Debug)]
pub(super) struct Admission {
    budget: Budget,
    /// The large frames that may arrive. Each counts until it is handled.
    uploads: BTreeMap<ConnectionID, Reservation>,
    paused: BTreeMap<ConnectionID, Need>,
    /// The connection that was last admitted after a pause. The one after it is next.
    latest: ConnectionID,
}

impl Admission {
    pub(super) fn new(budget: Budget) -> Admission {
        Admission { budget, uploads: BTreeMap::new(), paused: BTreeMap::new(), latest: 0 }
    }

    fn has_room(&self, connection: ConnectionID, need: Need, io: &Outbox) -> bool {
        let Budget { uploads, commands, queries, replies, .. } = &self.budget;
        let has_share = match need {
            Need::Nothing => true,
            Need::Upload => uploads.has_room(),
            Need::Command { result_bytes } if result_bytes > LARGE_RESULT => {
                commands.has_room() && replies.used() + io.unsent_to_clients() < replies.limit
            }
            Need::Command { .. } => commands.has_room(),
            Need::Query => queries.has_room(),
        };
        has_share && !io.is_backlogged(connection)
    }

    pub(super) fn admit(
        &mut self, connection: ConnectionID, need: Need, io: &Outbox,
    ) -> Result<(), Paused> {
        if !self.has_room(connection, need, io) {
            self.paused.insert(connection, need);
            return Err(Paused);
        }
        if !self.paused.is_empty() && self.paused.remove(&connection).is_some() {
            self.latest = connection;
        }
        Ok(())
    }

    /// Lets a large frame of this length arrive.
    pub(super) fn admit_upload(
        &mut self, connection: ConnectionID, length: usize, io: &Outbox,
    ) -> Result<(), Paused> {
        if !self.uploads.contains_key(&connection) {
            self.admit(connection, Need::Upload, io)?;
            self.uploads.insert(connection, self.budget.uploads.reserve(length));
        }
        Ok(())
    }

    /// A frame was handled.
    pub(super) fn end_upload(&mut self, connection: ConnectionID) {
        self.uploads.remove(&connection);
    }

    /// The clients that wait for this node, or whose bytes are still on their way.
    pub(super) fn waiting(&self) -> impl Iterator<Item = ConnectionID> {
        self.paused.keys().chain(self.uploads.keys()).copied()
    }

    /// Resumes, in turn, the connections for which there is room. Returns whether there are any.
    pub(super) fn poll(&mut self, io: &mut Outbox) -> bool {
        self.uploads.retain(|connection, _| io.is_open(*connection));
        self.paused.retain(|connection, _| io.is_open(*connection));
        let mut has_resumed = false;
        let later = self.paused.range(self.latest + 1..);
        for (&connection, &need) in later.chain(self.paused.range(..=self.latest)) {
            if self.has_room(connection, need, io) {
                io.push(Action::Resume(connection));
                has_resumed = true;
            }
        }
        has_resumed
    }
}
