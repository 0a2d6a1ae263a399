//! Runs a [`Session`] with a socket and the clock.

use super::slot::Slot;
use crate::net::connection::Connection;
use crate::net::tls::Tls;
use crossbeam_channel::Sender;
use little_raft_logic::proto::frame::append;
use little_raft_logic::session::{Outcome, Request, Session};
use little_raft_logic::time::{Now, microseconds};
use mio::{Registry, Token, Waker};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

/// More output than this is sent at once, even if no caller waits yet.
const LARGE_OUTPUT: usize = 64 << 10;

/// How to reach a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Cluster {
    /// Its name, if that is known.
    pub(super) name: Option<String>,
    /// Where its nodes are reached. This need not be complete.
    pub(super) addresses: Vec<String>,
    pub(super) tls: Option<Tls>,
    /// For nodes that accept only the clients of their own process.
    pub(super) secret: String,
}

impl Cluster {
    pub(super) fn session(&self) -> Session<Arc<Slot>> {
        Session::new(self.addresses.clone(), self.name.clone(), self.secret.clone())
    }
}

/// The part of a client that its callers share with the thread of all clients.
#[derive(Debug)]
pub(super) struct Driver {
    /// No other client of this process has this number.
    pub(super) number: usize,
    pub(super) cluster: Cluster,
    thread: Arc<ClientThread>,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) session: Session<Arc<Slot>>,
    /// The session counts its time from here.
    began: Instant,
    connection: Option<Connection>,
    /// The thread of all clients is ending calls. Then it sends what their callers ask next.
    thread_will_send: bool,
    /// The client and its calls are gone.
    pub(super) is_closed: bool,
}

/// Ends the connection when the last clone and the last call are gone.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) driver: Arc<Driver>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.driver.close();
    }
}

/// What the thread of all clients does when it has looked at all clients that have news.
#[derive(Default)]
pub(super) struct Afterwards {
    /// The calls that have ended.
    pub(super) results: Vec<(Arc<Slot>, Outcome)>,
    /// The clients with something to send.
    pub(super) senders: Vec<Arc<Driver>>,
}

/// The way to the thread of all clients.
#[derive(Debug)]
pub(super) struct ClientThread {
    pub(super) registry: Registry,
    pub(super) waker: Waker,
    pub(super) clients: Sender<Arc<Driver>>,
}

impl ClientThread {
    /// Makes the thread look at a client: it has calls again, or another connection, or it is
    /// closed.
    fn look_at(&self, client: &Arc<Driver>) {
        let _ = self.clients.send(client.clone());
        if let Err(error) = self.waker.wake() {
            warn!("cannot wake the thread of all clients: {error}");
        }
    }
}

impl Driver {
    pub(super) fn new(
        cluster: Cluster, session: Session<Arc<Slot>>, thread: Arc<ClientThread>,
    ) -> Driver {
        static CLIENTS: AtomicUsize = AtomicUsize::new(0);
        let state = State {
            session,
            began: Instant::now(),
            connection: None,
            thread_will_send: false,
            is_closed: false,
        };
        Driver {
            number: CLIENTS.fetch_add(1, Ordering::Relaxed),
            cluster,
            thread,
            state: Mutex::new(state),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// How to reach the cluster, with all that the session has learned.
    pub(super) fn cluster(&self) -> Cluster {
        let session = &self.lock().session;
        let name = session.cluster_name().cloned();
        let addresses = session.addresses().to_vec();
        Cluster { name, addresses, ..self.cluster.clone() }
    }

    /// Begins a call, and returns its tag.
    pub(super) fn begin(
        self: &Arc<Self>, slot: Arc<Slot>, request: Request, timeout: Duration,
    ) -> u64 {
        let mut state = self.lock();
        self.wake_if_idle(&state);
        let now = Now { monotonic: state.began.elapsed(), wall: microseconds(SystemTime::now()) };
        let tag = state.session.begin(now, slot, request, timeout);
        // If a program makes many calls before it waits for one, they are sent with few writes. If
        // it does not wait at all, the thread of all clients sends them soon.
        let is_only_call = state.session.calls() == 1 && !state.thread_will_send;
        if is_only_call || state.session.output.len() > LARGE_OUTPUT {
            state.send();
        }
        tag
    }

    /// Asks again for a call whose time had run out. Returns false if it is forgotten.
    pub(super) fn renew(self: &Arc<Self>, tag: u64) -> bool {
        let mut state = self.lock();
        self.wake_if_idle(&state);
        let now = state.began.elapsed();
        state.session.renew(now, tag)
    }

    /// The thread of all clients has no timer for a client without calls.
    fn wake_if_idle(self: &Arc<Self>, state: &State) {
        if state.session.deadline().is_none() {
            self.thread.look_at(self);
        }
    }

    /// Sends all calls that were made, because a caller waits for a result.
    pub(super) fn flush(&self) {
        let mut state = self.lock();
        if !state.thread_will_send {
            state.send();
        }
    }

    /// The last clone of the client, and the last of its calls, are gone.
    fn close(self: &Arc<Self>) {
        let mut state = self.lock();
        // No caller waits for these calls. A node still does those that reach it.
        state.send();
        state.is_closed = true;
        drop(state);
        self.thread.look_at(self);
    }

    /// Takes in what has arrived, and does what is due. Returns when to do this again.
    pub(super) fn work(self: &Arc<Self>, afterwards: &mut Afterwards) -> Option<Instant> {
        let mut state = self.lock();
        let now = state.began.elapsed();
        match state.receive(now) {
            Ok(true) => self.thread.look_at(self),
            Ok(false) => {}
            Err(error) => state.session.disconnected(now, &error.to_string()),
        }
        let address = state.session.poll(now);
        if !state.session.is_connected() {
            state.connection = None;
        }
        if let Some(address) = address {
            self.dial(address, &mut state);
        }
        // A program that makes one call after the other sends the next one itself, which is faster.
        state.thread_will_send = state.session.calls() + state.session.ended.len() > 1;
        afterwards.results.append(&mut state.session.ended);
        if state.thread_will_send || state.unsent() > 0 {
            afterwards.senders.push(self.clone());
        }
        state.session.deadline().map(|due| state.began + due)
    }

    /// Connects in a thread, because names and addresses may take seconds to answer.
    fn dial(self: &Arc<Self>, address: String, state: &mut State) {
        let client = self.clone();
        let thread = thread::Builder::new().spawn(move || {
            let tls = client.cluster.tls.as_ref();
            let result =
                Connection::open(&address, tls, &client.thread.registry, Token(client.number));
            client.lock().dialed(result);
            client.thread.look_at(&client);
        });
        if let Err(error) = thread {
            state.dialed(Err(error));
        }
    }
}

impl State {
    fn dialed(&mut self, result: io::Result<Connection>) {
        let now = self.began.elapsed();
        match result {
            Ok(connection) => {
                self.session.connected(now, connection.session.is_some());
                self.connection = Some(connection);
            }
            Err(error) => self.session.disconnected(now, &error.to_string()),
        }
    }

    /// Sends as much as the node takes. There is an event when it takes more, or if this fails.
    pub(super) fn send(&mut self) {
        self.thread_will_send = false;
        let Some(connection) = &mut self.connection else { return };
        append(&mut connection.output, std::mem::take(&mut self.session.output));
        let before = connection.unsent();
        let _ = connection.send();
        // Much takes a while to write, and a node that takes it piece by piece cannot reply yet.
        let is_long = before > LARGE_OUTPUT || connection.unsent() > 0;
        if is_long && connection.unsent() < before {
            self.session.heard(self.began.elapsed());
        }
        if connection.output.is_empty() {
            // The buffer is used again.
            self.session.output = std::mem::take(&mut connection.output);
        }
    }

    /// The node sends no more.
    pub(super) fn mark_closing(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.is_closing = true;
        }
    }

    fn unsent(&self) -> usize {
        self.session.output.len() + self.connection.as_ref().map_or(0, Connection::unsent)
    }

    /// Takes in what has arrived. Returns whether there may be more.
    fn receive(&mut self, now: Duration) -> io::Result<bool> {
        let Some(connection) = &mut self.connection else { return Ok(false) };
        connection.is_known = self.session.is_up();
        let before = connection.input.len();
        let has_more = connection.receive()?;
        if connection.input.len() > before {
            let used = self.session.receive(now, &connection.input);
            connection.input.drain(..used);
        }
        Ok(has_more)
    }
}
