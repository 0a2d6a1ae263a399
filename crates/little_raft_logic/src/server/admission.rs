//! Admission control: decides which client requests we read, and which have to wait (backpressure).
//!
//! Invariant: a connection holds 64 KB in each direction for free. Anything more is charged to the
//! [`Budget`] before it is read. A request that has to wait holds up only its own connection.

use super::io::{Action, Outbox};
use crate::budget::{Budget, Reservation};
use crate::proto::frame::ConnectionID;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

/// If we expect a command's result to be larger than this, we reserve room for it in the share for
/// replies. Smaller results are charged along with their command, so that ordinary writes never
/// wait for other clients' replies. The value is arbitrary.
pub(super) const LARGE_RESULT: usize = 1 << 10;

/// While other clients are waiting to upload, an upload has to average this many bytes per second,
/// or we close its connection. Otherwise a few stalled clients could hold the whole share. The
/// value is arbitrary, and lets the largest call take about 40 seconds.
const MIN_UPLOAD_RATE: f64 = 100_000.0;
/// We only enforce `MIN_UPLOAD_RATE` after this long, which gives TCP time to speed up.
const UPLOAD_GRACE: Duration = Duration::from_secs(2);

/// What a client's next frame needs from the memory budget.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need {
    /// No share of the budget. The client only has to be reading its replies.
    Nothing,
    /// Room to buffer a large frame while it arrives.
    Upload,
    Command {
        result_bytes: usize,
    },
    Query,
}

/// The frame has to wait for an [`Action::Resume`].
#[derive(Debug)]
pub(super) struct Paused;

/// A large request of any kind that is still arriving. Not to be confused with `upload.rs`, which
/// receives a backup.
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
    /// The large frames that we have admitted. Each is charged to the budget until we have handled
    /// it.
    uploads: BTreeMap<ConnectionID, Upload>,
    paused: BTreeMap<ConnectionID, Need>,
    /// The connection that we last admitted after a pause. We resume connections round-robin,
    /// starting after this one.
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
                // Unsent replies only count against a client that has some itself. Otherwise,
                // clients that never read could fill the share and lock out those that do.
                let unsent = if io.unsent(connection) > 0 { io.unsent_to_clients() } else { 0 };
                commands.has_capacity() && replies.used() + unsent < replies.limit
            }
            Need::Command { .. } => commands.has_capacity(),
            Need::Query => queries.has_capacity(),
        };
        has_share && !io.is_backlogged(connection)
    }

    /// Admits the next frame of a connection, or pauses the connection until there is room for it.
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

    /// Admits a large frame of `length` bytes, of which we have received `arrived` so far.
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

    /// Releases the reservation for a large frame, once we have handled it.
    pub(super) fn end_upload(&mut self, connection: ConnectionID) {
        self.uploads.remove(&connection);
    }

    /// The clients that are paused, or are in the middle of sending a large frame.
    pub(super) fn waiting(&self) -> impl Iterator<Item = ConnectionID> {
        self.paused.keys().chain(self.uploads.keys()).copied()
    }

    /// Resumes the paused connections for which there is room now. Returns true if there were any.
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
