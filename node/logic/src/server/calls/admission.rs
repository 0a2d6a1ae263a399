//! Admission control: decides which client requests we read, and which have to wait (backpressure).
//!
//! Invariant: a connection holds 64 KB in each direction for free. Anything more is charged to the
//! [`Budget`] before it is read. A request that has to wait holds up only its own connection.

use crate::budget::{Budget, Reservation};
use crate::proto::frame::ConnectionID;
use crate::server::io::{Action, Outbox};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

/// If we expect a command's result to be larger than this, we reserve room for it in the share for
/// replies. Smaller results are charged along with their command, so that ordinary writes never
/// wait for other clients' replies. The value is arbitrary.
pub(crate) const LARGE_RESULT: usize = 1 << 10;

/// While other clients are waiting for room, a large request has to average this many bytes per
/// second, or we close its connection. Otherwise a few stalled clients could hold the whole share.
/// The value is arbitrary, and lets the largest call take about 40 seconds.
const MIN_ARRIVAL_RATE: f64 = 100_000.0;
/// We only enforce `MIN_ARRIVAL_RATE` after this long, which gives TCP time to speed up.
const ARRIVAL_GRACE: Duration = Duration::from_secs(2);

/// What a client's next frame needs from the memory budget.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need {
    /// No share of the budget. The client only has to be reading its replies.
    Nothing,
    /// Room to buffer a large frame while it arrives.
    LargeRequest,
    Command {
        result_bytes: usize,
    },
    Query,
}

/// The frame has to wait for an [`Action::Resume`].
#[derive(Debug)]
pub(crate) struct Paused;

/// A large request of any kind that is still arriving.
#[derive(Debug)]
struct LargeRequest {
    _reservation: Reservation,
    admitted_at: Duration,
    /// How many bytes have arrived.
    arrived: usize,
}

#[derive(Debug)]
pub(crate) struct Admission {
    budget: Budget,
    /// The large frames that we have admitted. Each is charged to the budget until we have handled
    /// it.
    large_requests: BTreeMap<ConnectionID, LargeRequest>,
    paused: BTreeMap<ConnectionID, Need>,
    /// The connection that we last admitted after a pause. We resume connections round-robin,
    /// starting after this one.
    latest: ConnectionID,
}

impl Admission {
    pub(crate) fn new(budget: Budget) -> Admission {
        Admission {
            budget,
            large_requests: BTreeMap::new(),
            paused: BTreeMap::new(),
            latest: ConnectionID(0),
        }
    }

    fn has_capacity(&self, connection: ConnectionID, need: Need, io: &Outbox) -> bool {
        let Budget { large_requests, commands, queries, replies, .. } = &self.budget;
        let has_share = match need {
            Need::Nothing => true,
            Need::LargeRequest => large_requests.has_capacity(),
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
    pub(crate) fn admit(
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
    pub(crate) fn admit_large_request(
        &mut self, now: Duration, connection: ConnectionID, length: usize, arrived: usize,
        io: &Outbox,
    ) -> Result<(), Paused> {
        if let Some(request) = self.large_requests.get_mut(&connection) {
            request.arrived = arrived;
            return Ok(());
        }
        self.admit(connection, Need::LargeRequest, io)?;
        let _reservation = self.budget.large_requests.reserve(length);
        self.large_requests
            .insert(connection, LargeRequest { _reservation, admitted_at: now, arrived });
        Ok(())
    }

    /// Closes connections whose large requests trickle while others wait.
    pub(crate) fn tick(&self, now: Duration, io: &mut Outbox) {
        let is_awaited = self.paused.values().any(|need| matches!(need, Need::LargeRequest));
        if !is_awaited || self.budget.large_requests.has_capacity() {
            return;
        }
        for (connection, request) in &self.large_requests {
            let time = now.saturating_sub(request.admitted_at + ARRIVAL_GRACE);
            let is_slow = (request.arrived as f64) < time.as_secs_f64() * MIN_ARRIVAL_RATE;
            if is_slow && !self.paused.contains_key(connection) {
                io.close(*connection);
            }
        }
    }

    /// Releases the reservation for a large frame, once we have handled it.
    pub(crate) fn end_large_request(&mut self, connection: ConnectionID) {
        self.large_requests.remove(&connection);
    }

    /// The clients that are paused, or are in the middle of sending a large frame.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = ConnectionID> {
        self.paused.keys().chain(self.large_requests.keys()).copied()
    }

    /// Resumes the paused connections for which there is room now. Returns true if there were any.
    pub(crate) fn poll(&mut self, io: &mut Outbox) -> bool {
        self.large_requests.retain(|connection, _| io.is_open(*connection));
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
