//! The mailbox of a replica, and the place where it publishes its status.

use crate::entries::size;
use crate::error::Error;
use crate::warnings::Warnings;
use crossbeam_channel::Sender;
use little_raft::{Hint, ReplicaID, Role, Status};
use parking_lot::{Condvar, Mutex};
use std::fmt;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A replica that has this many unread bytes is stuck or far too slow, so we drop further packets,
/// which Raft allows. It is twice what a sender queues, so that a burst from the leader fits.
const MAX_UNREAD_BYTES: usize = 16 << 20;

/// The side of an [`Endpoint`](crate::Endpoint) that other threads use, to deliver packets and to
/// look at the replica's status. Clones refer to the same endpoint.
#[derive(Clone)]
pub struct Remote {
    shared: Arc<Shared>,
}

struct Shared {
    /// What log lines call the replica.
    name: String,
    warnings: Warnings,
    mailbox: Mutex<Mailbox>,
    notify: Sender<()>,
    should_halt: AtomicBool,
    published: Mutex<Published>,
    /// Signalled when there is a new status, and when the replica stops.
    changed: Condvar,
}

/// Packets and hints are always taken together. Otherwise a `Down` hint could overtake the last
/// packet from the dead replica, and that packet would then make it look alive again.
#[derive(Default)]
pub(crate) struct Mailbox {
    pub(crate) packets: Vec<Received>,
    pub(crate) hints: Vec<Hint>,
    bytes: usize,
}

pub(crate) struct Received {
    pub(crate) from: ReplicaID,
    pub(crate) bytes: Vec<u8>,
}

struct Published {
    status: Option<Arc<Status>>,
    at: Instant,
    /// A replica that has not published a status for this long is stuck.
    stuck_after: Duration,
    has_stopped: bool,
}

impl Remote {
    /// `notify` is the sending end of the replica's `recv_msg`.
    pub(crate) fn new(name: String, notify: Sender<()>) -> Remote {
        let published = Published {
            status: None,
            at: Instant::now(),
            stuck_after: Duration::from_millis(500),
            has_stopped: false,
        };
        let shared = Shared {
            name,
            warnings: Warnings::default(),
            mailbox: Mutex::default(),
            notify,
            should_halt: AtomicBool::new(false),
            published: Mutex::new(published),
            changed: Condvar::new(),
        };
        Remote { shared: Arc::new(shared) }
    }

    /// Delivers a packet that the replica `from` has sent. If 16 MiB are waiting to be read, it is
    /// dropped with a warning instead.
    pub fn deliver(&self, from: ReplicaID, packet: Vec<u8>) {
        let mut mailbox = self.shared.mailbox.lock();
        if mailbox.bytes >= MAX_UNREAD_BYTES {
            drop(mailbox);
            return self.warn("is not keeping up, so packets are dropped and sent again later");
        }
        mailbox.bytes += size(&packet);
        mailbox.packets.push(Received { from, bytes: packet });
        drop(mailbox);
        self.notify();
    }

    /// Gives the replica a hint.
    pub fn hint(&self, hint: Hint) {
        let mut mailbox = self.shared.mailbox.lock();
        if !mailbox.hints.contains(&hint) {
            mailbox.hints.push(hint);
        }
        drop(mailbox);
        self.notify();
    }

    /// Tells the replica to stop at the end of its current iteration.
    pub fn halt(&self) {
        self.shared.should_halt.store(true, Ordering::Relaxed);
        self.notify();
    }

    /// The replica's latest status, or `None` if it has not reported one yet or has stopped.
    ///
    /// A replica that has been stuck for an election timeout, for example on its disk, may have
    /// been replaced. Its status then shows a follower without a leader.
    pub fn status(&self) -> Option<Status> {
        let published = self.shared.published.lock();
        published.status.as_ref().map(|status| published.as_of_now(status))
    }

    pub(crate) fn name(&self) -> &str {
        &self.shared.name
    }

    /// Logs a warning that begins with the replica's name, unless the same one was just logged.
    pub(crate) fn warn(&self, text: &str) {
        self.shared.warnings.warn(format!("{} {text}", self.name()));
    }

    /// Like [`warn`](Self::warn), for a problem that is normal if it passes quickly.
    pub(crate) fn warn_if_lasting(&self, text: &str) {
        self.shared.warnings.warn_if_lasting(format!("{} {text}", self.name()));
    }

    pub(crate) fn notify(&self) {
        // If the channel is full, the replica has been notified already.
        let _ = self.shared.notify.try_send(());
    }

    pub(crate) fn should_halt(&self) -> bool {
        self.shared.should_halt.load(Ordering::Relaxed)
    }

    pub(crate) fn take_mail(&self) -> Mailbox {
        take(&mut self.shared.mailbox.lock())
    }

    pub(crate) fn set_stuck_after(&self, time: Duration) {
        self.shared.published.lock().stuck_after = time;
    }

    pub(crate) fn is_stuck(&self, now: Instant) -> bool {
        let published = self.shared.published.lock();
        published.status.is_some() && published.is_old(now)
    }

    pub(crate) fn publish(&self, status: Arc<Status>, now: Instant) {
        let mut published = self.shared.published.lock();
        published.status = Some(status);
        published.at = now;
        self.shared.changed.notify_all();
    }

    pub(crate) fn publish_stop(&self) {
        let mut published = self.shared.published.lock();
        published.status = None;
        published.has_stopped = true;
        self.shared.changed.notify_all();
    }

    /// Waits for a status that satisfies `condition`. No lock is held while `condition` runs.
    pub(crate) fn wait_for(
        &self, deadline: Instant, condition: impl Fn(&Status) -> bool,
    ) -> Result<Status, Error> {
        loop {
            let seen_at = self.shared.published.lock().at;
            if let Some(status) = self.status().filter(&condition) {
                return Ok(status);
            }
            let mut published = self.shared.published.lock();
            if published.has_stopped {
                return Err(Error::Stopped);
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
            if published.at == seen_at {
                // The status also changes if the replica gets stuck, which nobody signals.
                let wake_at = Instant::now()
                    .checked_add(published.stuck_after)
                    .map_or(deadline, |at| at.min(deadline));
                self.shared.changed.wait_until(&mut published, wake_at);
            }
        }
    }
}

impl Published {
    fn is_old(&self, now: Instant) -> bool {
        now - self.at > self.stuck_after
    }

    fn as_of_now(&self, status: &Status) -> Status {
        let mut status = status.clone();
        if self.is_old(Instant::now()) {
            status.leader = None;
            status.role = Role::Follower;
        }
        status
    }
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Remote");
        fields.field("name", &self.name()).field("status", &self.status()).finish_non_exhaustive()
    }
}
