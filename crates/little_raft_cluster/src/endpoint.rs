//! The [`Cluster`] implementation behind all the networks in this package.
//!
//! It is a mailbox with two sides. The replica's thread owns the [`Endpoint`], from which it
//! collects messages, hints and requests, and to which it publishes its status. All other threads,
//! whether they belong to the transport or to callers, use a [`Remote`] to fill the mailbox and to
//! wait for a status.

use crate::Error;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use little_raft::{Cluster, Hint, Message, RejectionReason, ReplicaID, Request, Status};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::fmt;
use std::mem::{replace, take};
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Instant;

/// A replica that has this many unread messages is stuck, so we drop further ones, which Raft
/// allows. A healthy one gets a few thousand at most, because the leader limits what is in flight.
const MAX_UNREAD: usize = 10_000;

type RequestResult = Result<(), RejectionReason>;

/// One replica's end of a network. It implements [`Cluster`], and wakes the replica when something
/// arrives.
///
/// Pass it to [`Handle::start`](crate::Handle::start). You can also use it with a
/// [`Replica`](little_raft::Replica) of your own, by passing [`notifications`](Self::notifications)
/// as `recv_msg`. Dropping the endpoint disconnects the replica from the network.
///
/// ```
/// use little_raft::Message;
/// use little_raft_cluster::Endpoint;
/// use std::{sync::mpsc, thread};
///
/// // These channels stand in for your transport.
/// let (outgoing, _to_peers) = mpsc::channel::<Message<String>>();
/// let (_from_peers, incoming) = mpsc::channel::<Message<String>>();
///
/// let endpoint = Endpoint::new(1, |remote| {
///     thread::spawn(move || {
///         for message in incoming {
///             remote.deliver(message);
///         }
///     });
///     move |message| {
///         // Raft copes with lost messages.
///         let _ = outgoing.send(message);
///     }
/// });
/// ```
pub struct Endpoint<T, D = Vec<u8>> {
    id: ReplicaID,
    remote: Remote<T, D>,
    send: Box<dyn FnMut(Message<T, D>) + Send>,
    notifications: Receiver<()>,
    /// The hints that we took from the mailbox together with this iteration's messages. If we took
    /// them separately, a `Down` hint could overtake the last message from the dead replica, and
    /// that message would then make it look alive again.
    hints: Vec<Hint>,
    /// Where to send the result of each request that the replica picked up in this iteration, in
    /// order.
    requesters: VecDeque<Sender<RequestResult>>,
    /// The results of those requests. We hold them back until the status that shows their effect
    /// has been published.
    results: Vec<RequestResult>,
}

/// The side of an [`Endpoint`] that other threads use, to deliver messages and to look at the
/// replica's status. Clones refer to the same endpoint.
pub struct Remote<T, D = Vec<u8>> {
    shared: Arc<Shared<T, D>>,
}

struct Shared<T, D> {
    mailbox: Mutex<Mailbox<T, D>>,
    /// Signalled when there is a new status, and when the replica stops.
    changed: Condvar,
    notify: Sender<()>,
}

struct Mailbox<T, D> {
    messages: Vec<Message<T, D>>,
    hints: Vec<Hint>,
    requests: Vec<PendingRequest>,
    leader: Option<ReplicaID>,
    status: Option<Arc<Status>>,
    should_halt: bool,
    is_dropped: bool,
}

struct PendingRequest {
    request: Request,
    requester: Sender<RequestResult>,
    /// The thread that is waiting for the result. A thread only has one request at a time, so this
    /// identifies the request if it has to be withdrawn.
    thread: ThreadId,
}

impl<T, D> Endpoint<T, D> {
    /// Creates an endpoint for a transport of your own. `connect` receives the [`Remote`] to which
    /// your transport should deliver incoming messages. It returns a function that sends a message
    /// to its `to_id`, which must not block.
    pub fn new<F>(id: ReplicaID, connect: impl FnOnce(Remote<T, D>) -> F) -> Self
    where
        F: FnMut(Message<T, D>) + Send + 'static,
    {
        let (notify, notifications) = bounded(1);
        let mailbox = Mailbox {
            messages: Vec::new(),
            hints: Vec::new(),
            requests: Vec::new(),
            leader: None,
            status: None,
            should_halt: false,
            is_dropped: false,
        };
        let shared = Shared { mailbox: Mutex::new(mailbox), changed: Condvar::new(), notify };
        let remote = Remote { shared: Arc::new(shared) };
        Endpoint {
            id,
            send: Box::new(connect(remote.clone())),
            remote,
            notifications,
            hints: Vec::new(),
            requesters: VecDeque::new(),
            results: Vec::new(),
        }
    }

    /// Passes each message through a function before it is sent.
    pub(crate) fn map_messages(&mut self, map: fn(Message<T, D>) -> Message<T, D>)
    where
        T: 'static,
        D: 'static,
    {
        // `drop` is only a placeholder while we move the old function into the new one.
        let mut send = replace(&mut self.send, Box::new(drop));
        self.send = Box::new(move |message| send(map(message)));
    }

    /// The id of the replica that this endpoint belongs to.
    pub fn id(&self) -> ReplicaID {
        self.id
    }

    /// The channel to pass as `recv_msg` to [`Replica::start`](little_raft::Replica::start).
    pub fn notifications(&self) -> Receiver<()> {
        self.notifications.clone()
    }

    /// Returns a [`Remote`] through which other threads can reach this endpoint.
    pub fn remote(&self) -> Remote<T, D> {
        self.remote.clone()
    }
}

impl<T, D> Cluster<T, D> for Endpoint<T, D> {
    fn send_message(&mut self, _to_id: ReplicaID, message: Message<T, D>) {
        (self.send)(message);
    }

    fn receive_messages(&mut self) -> Vec<Message<T, D>> {
        let mut mailbox = self.remote.shared.mailbox.lock();
        self.hints.append(&mut mailbox.hints);
        take(&mut mailbox.messages)
    }

    fn halt(&self) -> bool {
        self.remote.shared.mailbox.lock().should_halt
    }

    fn register_leader(&mut self, leader_id: Option<ReplicaID>) {
        self.remote.shared.mailbox.lock().leader = leader_id;
    }

    fn register_status(&mut self, status: Status) {
        self.remote.shared.mailbox.lock().status = Some(Arc::new(status));
        self.remote.shared.changed.notify_all();
        for (result, requester) in self.results.drain(..).zip(self.requesters.drain(..)) {
            let _ = requester.send(result);
        }
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        take(&mut self.hints)
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        let mut requests = Vec::new();
        for pending in take(&mut self.remote.shared.mailbox.lock().requests) {
            requests.push(pending.request);
            self.requesters.push_back(pending.requester);
        }
        requests
    }

    fn register_request_result(&mut self, result: RequestResult) {
        self.results.push(result);
    }
}

impl<T, D> Drop for Endpoint<T, D> {
    fn drop(&mut self) {
        let mut mailbox = self.remote.shared.mailbox.lock();
        mailbox.is_dropped = true;
        mailbox.requests.clear();
        mailbox.leader = None;
        mailbox.status = None;
        self.remote.shared.changed.notify_all();
    }
}

impl<T, D> Remote<T, D> {
    /// Delivers a message to the replica, or drops it if the replica has too many unread ones.
    pub fn deliver(&self, message: Message<T, D>) {
        self.post(|mailbox| {
            if mailbox.messages.len() < MAX_UNREAD {
                mailbox.messages.push(message);
            }
        });
    }

    /// Gives the replica a hint.
    pub fn hint(&self, hint: Hint) {
        self.post(|mailbox| {
            if !mailbox.hints.contains(&hint) {
                mailbox.hints.push(hint);
            }
        });
    }

    /// Tells the replica to stop at the end of its current iteration.
    pub fn halt(&self) {
        self.post(|mailbox| mailbox.should_halt = true);
    }

    /// The current leader, or `None` if the replica does not know of one or has stopped.
    pub fn leader(&self) -> Option<ReplicaID> {
        self.shared.mailbox.lock().leader
    }

    /// The replica's latest status, or `None` if it has not reported one yet or has stopped.
    pub fn status(&self) -> Option<Status> {
        self.shared.mailbox.lock().status.as_deref().cloned()
    }

    /// Gives the replica a request, and waits for the result.
    pub(crate) fn request(
        &self, request: Request, deadline: Instant,
    ) -> Result<RequestResult, Error> {
        let (requester, result) = bounded(1);
        let thread = thread::current().id();
        self.post(|mailbox| mailbox.requests.push(PendingRequest { request, requester, thread }));
        let result = receive(&result, deadline);
        // Withdraw the request if it is still queued, or it could change the cluster long after we
        // reported a timeout.
        self.shared.mailbox.lock().requests.retain(|pending| pending.thread != thread);
        result
    }

    /// Waits for a status that satisfies `condition`. No lock is held while `condition` runs.
    pub(crate) fn wait_for(
        &self, deadline: Instant, condition: impl Fn(&Status) -> bool,
    ) -> Result<Status, Error> {
        let mut status = self.next_status(deadline, None)?;
        while !condition(&status) {
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
            status = self.next_status(deadline, Some(&status))?;
        }
        Ok(Arc::unwrap_or_clone(status))
    }

    /// Waits until there is a status, and it is a newer one than `seen`.
    fn next_status(
        &self, deadline: Instant, seen: Option<&Arc<Status>>,
    ) -> Result<Arc<Status>, Error> {
        let mut mailbox = self.shared.mailbox.lock();
        loop {
            if mailbox.is_dropped {
                return Err(Error::Stopped);
            }
            if let Some(status) = &mailbox.status
                && seen.is_none_or(|seen| !Arc::ptr_eq(seen, status))
            {
                return Ok(status.clone());
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
            self.shared.changed.wait_until(&mut mailbox, deadline);
        }
    }

    /// Puts something into the mailbox, and notifies the replica.
    fn post(&self, put: impl FnOnce(&mut Mailbox<T, D>)) {
        let mut mailbox = self.shared.mailbox.lock();
        if !mailbox.is_dropped {
            put(&mut mailbox);
        }
        drop(mailbox);
        let _ = self.shared.notify.try_send(());
    }
}

/// Waits for the outcome of a call. The replica drops the sender if it stops without one.
pub(crate) fn receive<R>(outcome: &Receiver<R>, deadline: Instant) -> Result<R, Error> {
    outcome.recv_deadline(deadline).map_err(|error| match error {
        RecvTimeoutError::Timeout => Error::Timeout,
        RecvTimeoutError::Disconnected => Error::Stopped,
    })
}

impl<T, D> Clone for Remote<T, D> {
    fn clone(&self) -> Self {
        Remote { shared: self.shared.clone() }
    }
}

impl<T, D> fmt::Debug for Endpoint<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("id", &self.id).finish_non_exhaustive()
    }
}

impl<T, D> fmt::Debug for Remote<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote").field("status", &self.status()).finish_non_exhaustive()
    }
}
