//! Runs a [`Session`] with a connection and the clock.
//!
//! Each client has an I/O thread, which starts with its first call and ends when the client and all
//! its calls are dropped. The thread reads replies, runs the session's timers and reconnects. It
//! shares the session with the callers under one lock, so that a caller can write its request to
//! the connection itself, which saves a thread switch for each call.
//!
//! Writing at once is wasteful when many calls are in flight, though, because each write is a
//! system call. So a call is written right away only if it is the only one, and does not follow a
//! batch of results. Otherwise it is written when somebody waits for a call, or when the I/O thread
//! next wakes up, together with all the others that have piled up by then.

use super::slot::Slot;
use crate::net::connection::{Connection, Dialed, Stream, connect};
use crate::net::pipe::PipeDialer;
use crate::net::tls::Tls;
use crossbeam_channel::{Receiver, Sender, unbounded};
use little_raft_node_logic::error::CallError;
use little_raft_node_logic::proto::frame::append;
use little_raft_node_logic::session::{Request, Routing, Session};
use little_raft_node_logic::time::{Now, microseconds};
use mio::{Events, Poll, Registry, Token, Waker};
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

/// Once this much output has piled up, we send it even if no caller is waiting yet. The value is
/// arbitrary.
const LARGE_OUTPUT: usize = 64 << 10;

const WAKER: Token = Token(0);
const SOCKET: Token = Token(1);

/// How to reach a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Cluster {
    /// The name of the cluster, if we know it.
    pub(super) name: Option<String>,
    /// The addresses of its nodes. The list does not have to be complete.
    pub(super) addresses: Vec<String>,
    pub(super) tls: Option<Tls>,
    /// A node in this process. If this is set, all requests go there, and the single entry in
    /// `addresses` is only used to name the node in messages.
    pub(super) own_node: Option<PipeDialer>,
}

/// Shared by a client's clones and calls. When the last of them is dropped, this closes the
/// connection and stops the I/O thread.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) driver: Arc<Driver>,
}

impl Handle {
    pub(super) fn new(cluster: Cluster, routing: Routing) -> Arc<Handle> {
        let session = Session::new(routing, cluster.addresses.clone(), cluster.name.clone());
        Handle::with_session(cluster, session)
    }

    /// Creates a second connection for the same client. See [`Session::sibling`].
    pub(super) fn sibling(&self, routing: Routing) -> Arc<Handle> {
        let session = self.driver.lock().session.sibling(routing);
        Handle::with_session(self.driver.cluster.clone(), session)
    }

    fn with_session(cluster: Cluster, session: Session<Arc<Slot>>) -> Arc<Handle> {
        let (dial_sender, dials) = unbounded();
        let state = State {
            session,
            began: Instant::now(),
            waker: None,
            dial_sender,
            dials,
            connection: None,
            scout: None,
            thread_will_send: false,
            expects_burst: false,
            is_closed: false,
        };
        Arc::new(Handle { driver: Arc::new(Driver { cluster, state: Mutex::new(state) }) })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.driver.lock();
        state.is_closed = true;
        state.wake_thread();
    }
}

/// The part of a client that its callers share with its I/O thread.
#[derive(Debug)]
pub(super) struct Driver {
    pub(super) cluster: Cluster,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) session: Session<Arc<Slot>>,
    /// The session counts its time from here.
    began: Instant,
    /// Wakes the I/O thread. `None` until the thread has been started.
    waker: Option<Arc<Waker>>,
    /// The outcomes of our attempts to connect, with their addresses. Several may be under way.
    dials: Receiver<(String, io::Result<Dialed>)>,
    dial_sender: Sender<(String, io::Result<Dialed>)>,
    connection: Option<Connection>,
    /// Runs a [`Session::scout`] while our node is silent.
    scout: Option<Arc<Handle>>,
    /// True while the I/O thread is handing out several results, whose callers are likely to make
    /// new calls in response. The thread sends all of those in one write afterwards, so the callers
    /// don't have to.
    thread_will_send: bool,
    /// Several results have arrived together since the last call, so the next one is probably the
    /// first of several too.
    expects_burst: bool,
    /// The client and all its calls have been dropped.
    is_closed: bool,
}

impl Driver {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how to reach the cluster, including the name and addresses that the client has
    /// learned. An address may appear twice.
    pub(super) fn cluster(&self) -> Cluster {
        let session = &self.lock().session;
        let name = session.known().name();
        let mut addresses = session.addresses().to_vec();
        addresses.extend(session.known().members().into_values());
        Cluster { name, addresses, ..self.cluster.clone() }
    }

    /// Creates a connection to one node, which must belong to the cluster that the client knows. An
    /// earlier answer from `address` does not prove that, because it may be a load balancer.
    pub(super) fn connect(&self, address: &str) -> Arc<Handle> {
        let session = self.lock().session.direct_sibling(address);
        Handle::with_session(self.cluster.clone(), session)
    }

    /// Starts a call and returns its tag, or `None` if the call has already failed.
    pub(super) fn begin(self: &Arc<Self>, slot: &Arc<Slot>, request: Request) -> Option<u64> {
        let mut state = self.lock();
        if state.waker.is_none() {
            match self.start_thread() {
                Ok(waker) => state.waker = Some(waker),
                Err(error) => {
                    let reason = format!("the client cannot start its I/O thread: {error}");
                    slot.deliver(Err(CallError::NotDone(reason)));
                    return None;
                }
            }
        }
        // When there are no calls, the thread sleeps without a timeout, so we have to wake it.
        if state.session.deadline().is_none() {
            state.wake_thread();
        }
        let now = Now { monotonic: state.began.elapsed(), wall: microseconds(SystemTime::now()) };
        let tag = state.session.begin(now, slot.clone(), request);
        let starts_burst = take(&mut state.expects_burst);
        let is_only_call = state.session.calls() == 1 && !state.thread_will_send && !starts_burst;
        if is_only_call || state.session.output.len() > LARGE_OUTPUT {
            state.send();
        }
        Some(tag)
    }

    /// Starts the timeout for a caller that is about to wait, and sends any calls that have piled
    /// up.
    pub(super) fn wait(&self, tag: u64, timeout: Duration) {
        let mut state = self.lock();
        let now = state.began.elapsed();
        state.session.wait(now, tag, timeout);
        if !state.thread_will_send {
            state.send();
        }
    }

    fn start_thread(self: &Arc<Self>) -> io::Result<Arc<Waker>> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let driver = self.clone();
        let own_waker = waker.clone();
        thread::Builder::new().name("client".into()).spawn(move || driver.run(poll, &own_waker))?;
        Ok(waker)
    }

    /// The main loop of the I/O thread.
    fn run(&self, mut poll: Poll, waker: &Arc<Waker>) {
        let mut events = Events::with_capacity(2);
        loop {
            let mut state = self.lock();
            if state.is_closed {
                return;
            }
            if let Some(connection) = &mut state.connection {
                connection.is_closing |= events.iter().any(|event| event.is_read_closed());
            }
            self.work(&mut state, poll.registry(), waker);
            let ended = take(&mut state.session.ended);
            // If there was only one call, its caller can send the next one itself.
            state.thread_will_send = state.session.calls() + ended.len() > 1;
            state.expects_burst |= ended.len() > 1;
            let must_send = state.thread_will_send || state.may_have_output();
            let deadline = state.session.deadline().map(|due| state.began + due);
            drop(state);

            for (slot, outcome) in ended {
                slot.deliver(outcome);
            }
            if must_send {
                self.lock().send();
            }
            let timeout = deadline.map(|due| due.saturating_duration_since(Instant::now()));
            // This only fails when a signal interrupts it, and then we just look again.
            let _ = poll.poll(&mut events, timeout);
        }
    }

    /// Handles whatever has arrived, runs the session's timers, and reconnects if necessary.
    fn work(&self, state: &mut State, registry: &Registry, waker: &Arc<Waker>) {
        while let Ok((address, dialed)) = state.dials.try_recv() {
            // A dial that the session has stopped waiting for may only have had a slow lookup, and
            // the next would be no faster. So we take whichever succeeds first.
            match dialed {
                Ok(dialed) if !state.session.is_connected() => {
                    state.session.dial_succeeded(address, dialed.began - state.began);
                    state.dialed(Connection::open(dialed, registry, SOCKET));
                }
                Err(error) if state.session.is_dialing(&address) => state.dialed(Err(error)),
                _ => {}
            }
        }
        let now = state.began.elapsed();
        match state.receive(now) {
            // There may be more to read. Events are edge-triggered, so we won't get another one for
            // that data, and have to wake ourselves.
            Ok(true) => state.wake_thread(),
            Ok(false) => {}
            Err(error) => state.session.disconnected(now, &error.to_string()),
        }
        let address = state.session.poll(now);
        if !state.session.is_connected() {
            state.connection = None;
        }
        if let Some(address) = address {
            self.dial(address, state, waker.clone());
        }
        if !state.session.needs_scout(now) {
            state.scout = None;
        } else if state.scout.is_none() {
            let scout = Handle::with_session(self.cluster.clone(), state.session.scout());
            scout.driver.begin(&Arc::default(), Request::Status);
            state.scout = Some(scout);
        }
    }

    fn dial(&self, address: String, state: &mut State, waker: Arc<Waker>) {
        if let Some(node) = &self.cluster.own_node {
            let pipe = node.dial(waker);
            return state.dialed(pipe.map(|pipe| Connection::new(Stream::Pipe(pipe), None)));
        }
        // Dial on another thread. DNS and the other machine can take seconds to respond, and waits
        // still have to time out in the meantime.
        let sender = state.dial_sender.clone();
        let tls = self.cluster.tls.clone();
        let dial = move || {
            let dialed = connect(&address, tls.as_ref());
            let _ = sender.send((address, dialed));
            let _ = waker.wake();
        };
        if let Err(error) = thread::Builder::new().name("dial".into()).spawn(dial) {
            state.dialed(Err(error));
        }
    }
}

impl State {
    fn wake_thread(&self) {
        if let Some(Err(error)) = self.waker.as_ref().map(|waker| waker.wake()) {
            warn!("cannot wake the I/O thread of a client: {error}");
        }
    }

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

    /// Writes as much output as the connection accepts. We can ignore errors here, because the I/O
    /// thread gets an event when the connection fails, as well as when it has room again.
    fn send(&mut self) {
        self.thread_will_send = false;
        let Some(connection) = &mut self.connection else { return };
        append(&mut connection.output, take(&mut self.session.output));
        let before = connection.unsent();
        let _ = connection.send();
        // A large request takes a while to write, and the node cannot reply until it has all of it.
        // As long as it keeps accepting bytes, we know that it is alive.
        let is_long = before > LARGE_OUTPUT || connection.unsent() > 0;
        if is_long && connection.unsent() < before {
            self.session.heard(self.began.elapsed());
        }
        if connection.output.is_empty() {
            // Hand the buffer back to the session, so that its allocation is reused.
            self.session.output = take(&mut connection.output);
        }
    }

    fn may_have_output(&self) -> bool {
        !self.session.output.is_empty()
            || self.connection.as_ref().is_some_and(Connection::may_have_output)
    }

    /// Passes whatever has arrived to the session. Returns true if there may be more to read.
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
