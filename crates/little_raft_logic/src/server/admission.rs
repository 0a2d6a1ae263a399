//! Admission control: which requests of clients are read, and which have to wait (backpressure).
//!
//! Invariant: a connection holds 64 KB in each direction for free. Anything more is charged to the
//! [`Budget`] before it is read. A request that has to wait holds up only its own connection.

use super::io::{Action, Outbox};
use crate::budget::{Budget, Reservation};
use crate::proto::frame::ConnectionID;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

/// A command whose result is expected to have more bytes needs capacity among the replies.
pub(super) const LARGE_RESULT: usize = 1 << 10;

/// While others wait for its capacity, an upload must bring so many bytes a second, after a grace time.
const MIN_UPLOAD_RATE: f64 = 100_000.0;
const UPLOAD_GRACE: Duration = Duration::from_secs(2);

/// What the next frame of a client needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need {
    /// Only that its client reads its replies.
    Nothing,
    /// Capacity to arrive.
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
struct Upload {
    _reservation: Reservation,
    admitted_at: Duration,
    /// How many bytes have arrived.
    arrived: usize,
}

#[derive(Debug)]
pub(super) struct Admission {
    budget: Budget,
    /// The large frames that may arrive. Each counts until it is handled.
    uploads: BTreeMap<ConnectionID, Upload>,
    paused: BTreeMap<ConnectionID, Need>,
    /// The connection that was last admitted after a pause. The one after it is next.
    latest: ConnectionID,
}

impl Admission {
    pub(super) fn new(budget: Budget) -> Admission {
        Admission {
            budget,
            uploads: BTreeMap::new(),
            paused: BTreeMap::new(),
            latest: ConnectionID(0),
        }
    }

    fn has_capacity(&self, connection: ConnectionID, need: Need, io: &Outbox) -> bool {
        let Budget { uploads, commands, queries, replies, .. } = &self.budget;
        let has_share = match need {
            Need::Nothing => true,
            Need::Upload => uploads.has_capacity(),
            Need::Command { result_bytes } if result_bytes > LARGE_RESULT => {
                // Other clients' replies hold up only a client that has some to read itself.
                let unsent = if io.unsent(connection) > 0 { io.unsent_to_clients() } else { 0 };
                commands.has_capacity() && replies.used() + unsent < replies.limit
            }
            Need::Command { .. } => commands.has_capacity(),
            Need::Query => queries.has_capacity(),
        };
        has_share && !io.is_backlogged(connection)
    }

    pub(super) fn admit(
        &mut self, connection: ConnectionID, need: Need, io: &Outbox,
    ) -> Result<(), Paused> {
        if !self.has_capacity(connection, need, io) {
            self.paused.insert(connection, need);
            return Err(Paused);
        }
        if !self.paused.is_empty() && self.paused.remove(&connection).is_some() {
            self.latest = connection;
        }
        Ok(())
    }

    /// Lets a large frame of this length arrive, of which so many bytes have.
    pub(super) fn admit_upload(
        &mut self, now: Duration, connection: ConnectionID, length: usize, arrived: usize,
        io: &Outbox,
    ) -> Result<(), Paused> {
        if let Some(upload) = self.uploads.get_mut(&connection) {
            upload.arrived = arrived;
            return Ok(());
        }
        self.admit(connection, Need::Upload, io)?;
        let _reservation = self.budget.uploads.reserve(length);
        self.uploads.insert(connection, Upload { _reservation, admitted_at: now, arrived });
        Ok(())
    }

    /// Closes connections whose uploads trickle while others wait.
    pub(super) fn tick(&self, now: Duration, io: &mut Outbox) {
        let is_awaited = self.paused.values().any(|need| matches!(need, Need::Upload));
        if !is_awaited || self.budget.uploads.has_capacity() {
            return;
        }
        for (connection, upload) in &self.uploads {
            let time = now.saturating_sub(upload.admitted_at + UPLOAD_GRACE);
            let is_slow = (upload.arrived as f64) < time.as_secs_f64() * MIN_UPLOAD_RATE;
            if is_slow && !self.paused.contains_key(connection) {
                io.close(*connection);
            }
        }
    }

    /// A frame was handled.
    pub(super) fn end_upload(&mut self, connection: ConnectionID) {
        self.uploads.remove(&connection);
    }

    /// The clients that wait for this node, or whose bytes are still on their way.
    pub(super) fn waiting(&self) -> impl Iterator<Item = ConnectionID> {
        self.paused.keys().chain(self.uploads.keys()).copied()
    }

    /// Resumes, in turn, the connections for which there is capacity. Returns whether there are
    /// any.
    pub(super) fn poll(&mut self, io: &mut Outbox) -> bool {
        self.uploads.retain(|connection, _| io.is_open(*connection));
        self.paused.retain(|connection, _| io.is_open(*connection));
        let mut has_resumed = false;
        let later = self.paused.range((Bound::Excluded(self.latest), Bound::Unbounded));
        for (&connection, &need) in later.chain(self.paused.range(..=self.latest)) {
            if self.has_capacity(connection, need, io) {
                io.push(Action::Resume(connection));
                has_resumed = true;
            }
        }
        has_resumed
    }
}
