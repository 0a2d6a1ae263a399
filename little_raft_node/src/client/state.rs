//! What a client does: it finds the leader, or a node that can reach it, and sends each call until there is an answer.

use super::ChosenKey;
use super::call::{CallError, Slot};
use super::direct::Cluster;
use super::thread::{Afterwards, ClientThread, Results};
use crate::state::transition::{CallKey, Item, SessionCall};
use crate::wire::connection::Connection;
use crate::wire::frames::{
    AdminCommand, AdminRequest, Ending, Frame, Hello, Kind, Malformed, Query, write_client_hello,
    write_value,
};
use crate::wire::network::frames;
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};
use std::{process, thread};

/// The pause before a call is sent again, or the next node is tried.
const TICK: Duration = Duration::from_millis(10);
/// The calls underway are looked after at least this often.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// A node that has not greeted, or could not help, for this long is left for another.
const PATIENCE: Duration = Duration::from_millis(300);
/// A caller waits no longer than this for a node to take in what it is sent.
const WRITE_PATIENCE: Duration = Duration::from_secs(3);
/// Longer timeouts are shortened to this, some 30 years, because a later time may be impossible.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(1_000_000_000);
/// More output than this is sent at once, even if no caller waits yet.
const LARGE_OUTPUT: usize = 64 << 10;
/// A session that was not used for this long is replaced. The cluster keeps it for a day.
const LONGEST_UNUSED: Duration = Duration::from_secs(12 * 3600);
/// If there is no session after this time, it is asked for again.
const LONGEST_OPENING: Duration = Duration::from_secs(1);
/// The nodes remember the results of all calls after the oldest one about which the client may still ask. So a call
/// whose time has run out is given up after this many later ones.
const MOST_LATER_CALLS: u64 = 10_000;
/// The tag of the request that opens the session. Calls have greater ones.
const OPEN: u64 = 0;

/// The part of a client that its callers share with the thread of all clients.
#[derive(Debug)]
pub(crate) struct Shared {
    /// No other client of this process has this number.
    pub(super) number: usize,
    thread: Arc<ClientThread>,
    state: Mutex<State>,
}

/// What a client knows.
#[derive(Debug, Default)]
pub(super) struct State {
    /// Its addresses are those that the nodes report, and then `given_addresses`.
    pub(super) cluster: Cluster,
    /// The addresses that the user has given.
    given_addresses: Vec<String>,
    /// The members and their addresses, as a leader has last reported them.
    members: BTreeMap<ReplicaID, String>,
    /// The place of the address to try next.
    next: usize,
    /// The present or latest address.
    address: String,
    /// Where another node has said that the leader is, and the client has tried to reach it since. If that node says so
    /// again, the leader cannot be reached from here, and the node passes the calls on to it.
    tried_leader: Option<String>,
    /// Why the latest connection was given up.
    problem: Option<String>,
    /// Its `is_known` is set when the node has greeted. From then on, the node gets the calls.
    connection: Option<Connection>,
    /// A thread connects to the address.
    is_dialing: bool,
    /// Since when the node cannot help.
    failing_since: Option<Instant>,
    session: Option<u64>,
    /// When the session was opened, or the latest call in it was made.
    command_at: Option<SystemTime>,
    /// When the request for a session counts as lost.
    open_at: Option<Instant>,
    /// A node could not help with a call that changes something. Later ones must not overtake it, so they wait too.
    commands_wait: bool,
    /// The calls underway, by their tags.
    calls: BTreeMap<u64, Pending>,
    /// The tag of the latest call.
    latest: u64,
    /// How many calls were sent.
    sent: u64,
    /// When to look after the calls. Nothing if there are none: then the thread of all clients must be told of the next.
    pub(super) due: Option<Instant>,
    /// The thread of all clients is ending calls. At the end of the same round, it sends what their callers ask next.
    thread_will_send: bool,
    /// The client and its calls are gone.
    pub(super) is_closed: bool,
}

/// A call that is underway.
#[derive(Debug)]
struct Pending {
    slot: Arc<Slot>,
    request: Request,
    timeout: Duration,
    /// Nothing if the time has run out. The caller may still ask again.
    deadline: Option<Instant>,
    /// How often it may have reached a node.
    times_sent: u32,
    /// How many calls the client had sent before it last sent this one.
    sent_after: u64,
    /// The present node has not got it, or could not help with it.
    must_be_sent: bool,
    /// The caller does not want the result any more.
    is_dropped: bool,
}

/// Where a call that changes something stands among those of its session.
struct PlaceInSession {
    session: u64,
    /// The client has the results of all calls before this number.
    answered: u64,
    /// The number of the latest call before it that has no answer yet, or 0.
    previous: u64,
}

/// A request to the cluster.
#[derive(Debug)]
pub(super) enum Request {
    Method(MethodCall),
    Admin(AdminCommand),
}

/// A method and its arguments.
#[derive(Debug)]
pub(super) struct MethodCall {
    pub(super) changes_state: bool,
    pub(super) method: String,
    pub(super) arguments: Vec<u8>,
    pub(super) key: Option<ChosenKey>,
    /// If there is a key: a digest that is the same when another client, perhaps of another version of the program,
    /// makes the same call.
    pub(super) digest: u64,
}

impl Pending {
    fn is_command(&self) -> bool {
        matches!(self.request, Request::Method(MethodCall { changes_state: true, .. }))
    }
}

impl Shared {
    pub(super) fn new(cluster: Cluster) -> Shared {
        static CLIENTS: AtomicUsize = AtomicUsize::new(0);
        let given_addresses = cluster.addresses.clone();
        let state = State { cluster, given_addresses, ..State::default() };
        Shared {
            number: CLIENTS.fetch_add(1, Ordering::Relaxed),
            thread: ClientThread::of(process::id()),
            state: Mutex::new(state),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Begins a call, and returns its tag.
    pub(super) fn begin(
        self: &Arc<Self>, slot: Arc<Slot>, request: Request, timeout: Duration,
    ) -> u64 {
        let mut state = self.lock();
        let call = Pending {
            slot,
            request,
            timeout,
            deadline: None,
            times_sent: 0,
            sent_after: 0,
            must_be_sent: true,
            is_dropped: false,
        };
        if call.is_command() {
            state.replace_old_session();
        }
        state.latest += 1;
        let tag = state.latest;
        state.calls.insert(tag, call);
        self.ask(&mut state, tag);
        // If a program makes many calls before it waits for one, they are sent with few writes. If it does not wait
        // at all, the thread of all clients sends them soon.
        if state.calls.len() == 1 {
            state.send_unless_thread_will();
        }
        let is_large = state.unsent() > LARGE_OUTPUT;
        drop(state);
        if is_large {
            self.send_until(LARGE_OUTPUT);
        }
        tag
    }

    /// Asks again for a call whose time had run out. Returns false if the client does not remember it.
    pub(super) fn renew(self: &Arc<Self>, tag: u64) -> bool {
        let mut state = self.lock();
        self.ask(&mut state, tag);
        state.calls.contains_key(&tag)
    }

    /// Asks the cluster for the result of a call, from now on until its time has run out.
    fn ask(self: &Arc<Self>, state: &mut State, tag: u64) {
        let now = Instant::now();
        let Some(call) = state.calls.get_mut(&tag) else { return };
        call.deadline = Some(now + call.timeout.min(LONGEST_TIMEOUT));
        call.must_be_sent = true;
        if state.due.is_none() {
            state.due = Some(now);
            if let Some(connection) = &mut state.connection {
                // Before this, the node had nothing to say.
                connection.heard_at = now;
            }
            self.thread.look_at(self);
        }
        state.write_call(tag);
    }

    /// The caller does not want the result any more.
    pub(super) fn forget(&self, tag: u64) {
        let mut state = self.lock();
        if let Some(call) = state.calls.get_mut(&tag) {
            call.is_dropped = true;
            if call.deadline.is_none() {
                state.calls.remove(&tag);
            }
        }
    }

    /// Sends all calls that were made, because a caller waits for a result.
    pub(super) fn flush(&self) {
        self.lock().send_unless_thread_will();
    }

    /// Sends all calls that were made. If the node does not take them in, waits until no more bytes than this are left.
    fn send_until(&self, most: usize) {
        let end = Instant::now() + WRITE_PATIENCE;
        loop {
            let mut state = self.lock();
            state.send();
            if state.unsent() <= most || Instant::now() > end {
                return;
            }
            drop(state);
            thread::sleep(TICK / 10);
        }
    }

    /// The last clone of the client, and the last of its calls, are gone.
    pub(super) fn close(self: &Arc<Self>) {
        // No caller waits for these calls. A node still does those for which it has room.
        self.send_until(0);
        self.lock().is_closed = true;
        self.thread.look_at(self);
    }

    /// Takes in what has arrived, and does what is due. Returns when to do this again at the latest, if there are calls.
    pub(super) fn work(self: &Arc<Self>, afterwards: &mut Afterwards) -> Option<Instant> {
        let mut state = self.lock();
        let results = &mut afterwards.results;
        let earlier_results = results.len();
        match state.receive(results) {
            Ok(true) => self.thread.look_at(self),
            Ok(false) => {}
            Err(error) => state.leave(&error),
        }
        if state.due.is_some_and(|due| due <= Instant::now()) {
            state.look_after_calls(results);
            self.dial(&mut state);
        }
        // A program that makes one call after the other sends the next one itself, which is faster.
        let calls = state.calls.len() + results.len() - earlier_results;
        state.thread_will_send = calls > 1;
        if state.thread_will_send || state.unsent() > 0 {
            afterwards.senders.push(self.clone());
        }
        state.due
    }

    /// If there are calls and no connection, opens one to the next address.
    fn dial(self: &Arc<Self>, state: &mut State) {
        if state.due.is_none() || state.connection.is_some() || state.is_dialing {
            return;
        }
        let Some(place) = state.next.checked_rem(state.cluster.addresses.len()) else {
            state.problem = Some("the client was given no addresses".into());
            return;
        };
        state.next += 1;
        let address = state.cluster.addresses[place].clone();
        state.problem.get_or_insert_with(|| format!("{address}: it has not answered yet"));
        state.address.clone_from(&address);
        state.is_dialing = true;
        let tls = state.cluster.tls.clone();
        let client = self.clone();
        // Names and addresses may take seconds to answer.
        let thread = thread::Builder::new().spawn(move || {
            let result = client.thread.connect(client.number, &address, tls.as_ref());
            client.lock().greet(result);
            client.thread.look_at(&client);
        });
        if let Err(error) = thread {
            state.greet(Err(error));
        }
    }
}

impl State {
    /// Sends what there is, as far as the node takes it in. There is an event when it takes in more.
    pub(super) fn send(&mut self) {
        self.thread_will_send = false;
        if let Some(connection) = &mut self.connection {
            let before = connection.unsent();
            let began = Instant::now();
            // If the connection is broken, there is an event for that, too.
            let _ = connection.send();
            // Much that is encrypted takes a while. The node is not silent meanwhile.
            connection.heard_at += began.elapsed();
            // A node that takes in a lot, piece by piece, can only answer later.
            let is_partly_sent = (1..before).contains(&connection.unsent());
            if is_partly_sent {
                connection.heard_at = Instant::now();
            }
        }
    }

    fn send_unless_thread_will(&mut self) {
        if !self.thread_will_send {
            self.send();
        }
    }

    /// The node sends no more.
    pub(super) fn mark_closing(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.is_closing = true;
        }
    }

    fn unsent(&self) -> usize {
        self.connection.as_ref().map_or(0, Connection::unsent)
    }

    /// The attempt to connect has ended. If there is a connection, it begins with a greeting.
    fn greet(&mut self, result: io::Result<Connection>) {
        self.is_dialing = false;
        match result {
            Ok(mut connection) => {
                write_client_hello(&mut connection.output, &self.cluster.password);
                self.connection = Some(connection);
                self.failing_since = None;
            }
            Err(error) => self.leave(&error),
        }
    }

    /// Gives up a connection, or the attempt to get one. The next attempt follows after a pause.
    fn leave(&mut self, error: &io::Error) {
        let problem = format!("{}: {error}", self.address);
        log::debug!("left {problem}");
        self.problem = Some(problem);
        self.connection = None;
        self.look_soon();
    }

    /// Looks after the calls after the shortest pause.
    fn look_soon(&mut self) {
        let soon = Instant::now() + TICK;
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
    }

    /// Takes in what has arrived. Returns whether there may be more.
    fn receive(&mut self, results: &mut Results) -> io::Result<bool> {
        let Some(connection) = &mut self.connection else { return Ok(false) };
        let has_more = connection.receive()?;
        let mut input = take(&mut connection.input);
        let mut used = 0;
        for frame in frames(&input) {
            let (frame, end) = frame.map_err(malformed)?;
            match frame.kind {
                Kind::Hello => self.take_hello(Hello::read(frame.body).map_err(malformed)?)?,
                Kind::Reply if self.take_reply(frame, results) => self.failing_since = None,
                Kind::Reply => {
                    self.failing_since.get_or_insert_with(Instant::now);
                    self.look_soon();
                }
                _ => {}
            }
            if self.connection.is_none() {
                return Ok(false);
            }
            used = end;
        }
        input.drain(..used);
        if let Some(connection) = &mut self.connection {
            connection.input = input;
        }
        Ok(has_more)
    }

    /// The node has greeted. If another one leads, the client connects to that one.
    fn take_hello(&mut self, hello: Hello) -> io::Result<()> {
        let Some(node) = hello.node else { return Ok(()) };
        let cluster = self.cluster.name.get_or_insert_with(|| hello.cluster.clone());
        if *cluster != hello.cluster {
            let problem = format!("it belongs to the cluster {:?}, not {cluster:?}", hello.cluster);
            return Err(io::Error::other(problem));
        }
        self.learn(node.nodes.clone(), node.leader == Some(node.id));
        self.failing_since = None;
        let Some(connection) = self.connection.as_mut().filter(|connection| !connection.is_known)
        else {
            return Ok(());
        };
        connection.is_known = true;
        if let Some(leader) = node.leader
            && leader != node.id
            && let Some(address) = node.nodes.get(&leader)
            && self.tried_leader.as_ref() != Some(address)
            && let Some(place) = self.cluster.addresses.iter().position(|known| known == address)
        {
            self.next = place;
            self.tried_leader = Some(address.clone());
            return Err(io::Error::other(format!("node {leader} leads")));
        }
        self.tried_leader = None;
        self.open_at = None;
        for call in self.calls.values_mut() {
            call.must_be_sent = true;
        }
        self.write_calls();
        Ok(())
    }

    /// Takes in a reply. Returns false if the node could not help.
    fn take_reply(&mut self, frame: Frame<'_>, results: &mut Results) -> bool {
        let Some((ending, text)) = Ending::read(frame.body) else { return false };
        if frame.tag == OPEN {
            return self.take_session(ending, text);
        }
        let Some(call) = self.calls.get_mut(&frame.tag) else { return ending != Ending::Retry };
        let reason = || String::from_utf8_lossy(text).into_owned();
        let result = match ending {
            Ending::Done => Ok(text.to_vec()),
            Ending::Refused => Err(CallError::NotDone(reason())),
            Ending::Invalid => Err(CallError::Invalid(reason())),
            Ending::Unknown => {
                log::warn!("the change may still complete, so look at the status: {}", reason());
                // The call stays, because the caller may ask again.
                if call.deadline.is_some() {
                    self.expire(frame.tag, results);
                }
                return true;
            }
            Ending::Panicked => Err(CallError::Panicked),
            Ending::Expired => {
                self.expire_session(frame.tag, results);
                return true;
            }
            Ending::Retry => {
                call.must_be_sent = true;
                self.commands_wait |= call.is_command();
                return false;
            }
            Ending::MethodWaits => {
                if call.is_dropped {
                    self.calls.remove(&frame.tag);
                } else if call.deadline.is_some() {
                    self.write_call(frame.tag);
                }
                return true;
            }
            Ending::Underway => {
                log::info!("still waiting: {}", reason());
                return true;
            }
        };
        results.push((call.slot.clone(), result));
        self.calls.remove(&frame.tag);
        true
    }

    /// Takes in the reply to a request for a session. Returns false if there is none.
    fn take_session(&mut self, ending: Ending, text: &[u8]) -> bool {
        self.open_at = None;
        // Calls that were sent in a session must not be sent in another one.
        if ending == Ending::Done && self.session.is_none() {
            self.session = postcard::from_bytes(text).ok();
            self.command_at = Some(SystemTime::now());
            self.write_calls();
        }
        self.session.is_some()
    }

    /// The cluster has answered a call that it has forgotten the session. If that call was sent only once, it was not
    /// done, and neither were those sent after it. They go into a new session. What became of others is unknown.
    fn expire_session(&mut self, answered: u64, results: &mut Results) {
        let is_first_try =
            |call: &Pending| call.times_sent == 1 && !call.must_be_sent && call.deadline.is_some();
        let answered = self.calls.get(&answered).filter(|call| is_first_try(call));
        let first_not_done = answered.map_or(u64::MAX, |call| call.sent_after);
        self.calls.retain(|_, call| {
            if !call.is_command() || call.times_sent == 0 {
                return true;
            }
            if call.sent_after >= first_not_done && is_first_try(call) {
                call.times_sent = 0;
                return true;
            }
            results.push((call.slot.clone(), Err(CallError::Expired)));
            false
        });
        self.session = None;
        // Further answers about the old session must not count for the new one.
        self.leave(&io::Error::other("the cluster has forgotten this client"));
    }

    /// Sends calls again that a node could not help with, and ends those whose time has run out.
    fn look_after_calls(&mut self, results: &mut Results) {
        let now = Instant::now();
        let latest = self.latest;
        self.calls.retain(|tag, call| {
            let is_given_up = call.deadline.is_none() && latest - tag > MOST_LATER_CALLS;
            if is_given_up && call.times_sent > 0 {
                results.push((call.slot.clone(), Err(CallError::Expired)));
            }
            !is_given_up
        });
        let overdue =
            self.calls.iter().filter(|(_, call)| call.deadline.is_some_and(|at| at <= now));
        for tag in overdue.map(|(tag, _)| *tag).collect::<Vec<_>>() {
            self.expire(tag, results);
        }
        self.due = None;
        if self.calls.values().all(|call| call.deadline.is_none()) {
            return;
        }
        self.due = Some(now + LONGEST_PAUSE);
        match self.check_health() {
            Ok(()) => self.write_calls(),
            Err(error) => self.leave(&error),
        }
    }

    /// Ends a call whose time has run out. If it may have been done, the caller can ask again.
    fn expire(&mut self, tag: u64, results: &mut Results) {
        let Some(call) = self.calls.get_mut(&tag) else { return };
        call.deadline = None;
        let mut error = CallError::Unknown;
        if call.times_sent == 0 {
            error = CallError::NotDone(match &self.problem {
                Some(problem) => format!("no leader could be reached; {problem}"),
                None => "no leader could be reached".into(),
            });
        }
        results.push((call.slot.clone(), Err(error)));
        if call.is_dropped {
            self.calls.remove(&tag);
        }
    }

    /// Leaves a node that is silent, or that cannot help.
    fn check_health(&mut self) -> io::Result<()> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let silence = connection.heard_at.elapsed();
        // Before the greeting of an encrypted connection, messages go back and forth several times.
        let is_patient = connection.is_known || connection.session.is_some();
        let longest_silence = if is_patient { 3 * PATIENCE } else { PATIENCE };
        if silence > longest_silence {
            return Err(io::Error::other("the node does not answer"));
        }
        if self.failing_since.is_some_and(|since| since.elapsed() > PATIENCE) {
            return Err(io::Error::other("the node accepts no calls at the moment"));
        }
        if silence > PATIENCE {
            write_client_hello(&mut connection.output, &self.cluster.password);
        }
        Ok(())
    }

    /// Remembers where the nodes of the cluster are reached, and forgets those that were removed.
    pub(super) fn learn(&mut self, members: BTreeMap<ReplicaID, String>, is_from_leader: bool) {
        self.cluster.addresses = members.values().cloned().collect();
        // Another node may not know all members.
        if is_from_leader {
            for (id, address) in &self.members {
                if !members.contains_key(id) {
                    self.given_addresses.retain(|given| given != address);
                }
            }
            self.members = members;
        }
        // These may be the only ones that can be reached from here.
        for address in &self.given_addresses {
            if !self.cluster.addresses.contains(address) {
                self.cluster.addresses.push(address.clone());
            }
        }
    }

    /// The cluster forgets a session that was not used for a day. If no call belongs to it, the next one gets a new
    /// session in time.
    fn replace_old_session(&mut self) {
        let unused = self.command_at.replace(SystemTime::now()).map(|latest| latest.elapsed());
        let is_old = matches!(unused, Some(Ok(unused)) if unused > LONGEST_UNUSED);
        if is_old && !self.calls.values().any(Pending::is_command) {
            self.session = None;
        }
    }

    /// Writes the frames of all calls that the node has not got, or could not help with.
    fn write_calls(&mut self) {
        self.commands_wait = false;
        let before = self.unsent();
        let is_due = |call: &Pending| call.must_be_sent && call.deadline.is_some();
        let due = self.calls.iter().filter(|(_, call)| is_due(call));
        for tag in due.map(|(tag, _)| *tag).collect::<Vec<_>>() {
            self.write_call(tag);
        }
        if let Some(connection) = &mut self.connection
            && connection.unsent() > before
        {
            // If there are many, this has taken a while, and the node could not answer yet.
            connection.heard_at = Instant::now();
        }
    }

    /// Writes the frame of a call, unless it has to wait.
    fn write_call(&mut self, tag: u64) {
        let is_command = self.calls.get(&tag).is_some_and(Pending::is_command);
        if is_command && self.session.is_none() {
            return self.open_session();
        }
        // This looks through the calls underway, and those that only read do not need it.
        let place = is_command.then(|| self.place_in_session(tag));
        let Some(call) = self.calls.get_mut(&tag) else { return };
        let Some(connection) = self.connection.as_mut().filter(|connection| connection.is_known)
        else {
            return;
        };
        let output = &mut connection.output;
        match &call.request {
            Request::Method(method_call) => {
                if is_command && self.commands_wait {
                    return;
                }
                let method = &method_call.method;
                let arguments = &method_call.arguments;
                if let Some(PlaceInSession { session, answered, previous }) = place {
                    let call = SessionCall { session, number: tag, answered, method, arguments };
                    let item = match &method_call.key {
                        Some(key) => {
                            let keep = key.keep.as_micros() as u64;
                            let arguments = method_call.digest;
                            let key = CallKey { text: &key.text, keep, arguments, max_bytes: 0 };
                            Item::KeyedCall { key, call }
                        }
                        None => Item::Call(call),
                    };
                    write_value(output, Kind::Command, tag, &(item, previous));
                } else {
                    write_value(output, Kind::Query, tag, &Query { method, arguments });
                }
            }
            Request::Admin(command) => {
                let rest = call.deadline.map(|at| at.saturating_duration_since(Instant::now()));
                // A little less, so that the leader can still say why it was not done.
                let timeout = rest.unwrap_or_default() * 9 / 10;
                let request = AdminRequest { command: command.clone(), timeout };
                write_value(output, Kind::Admin, tag, &request);
            }
        }
        call.times_sent = call.times_sent.saturating_add(1);
        call.must_be_sent = false;
        call.sent_after = self.sent;
        self.sent += 1;
    }

    /// Asks for a session, unless that was done just now.
    fn open_session(&mut self) {
        let now = Instant::now();
        if let Some(connection) = &mut self.connection
            && connection.is_known
            && self.open_at.is_none_or(|at| at <= now)
        {
            // The request may get lost on its way through another node.
            self.open_at = Some(now + LONGEST_OPENING);
            write_value(&mut connection.output, Kind::Command, OPEN, &Item::Open);
        }
    }

    fn place_in_session(&self, tag: u64) -> PlaceInSession {
        let first = self.calls.iter().find(|(_, call)| call.is_command());
        let mut earlier = self.calls.range(..tag).rev();
        let previous = earlier.find(|(_, call)| call.is_command() && call.deadline.is_some());
        PlaceInSession {
            session: self.session.unwrap_or_default(),
            answered: first.map_or(tag, |(first, _)| *first),
            previous: previous.map_or(0, |(previous, _)| *previous),
        }
    }
}

pub(super) fn malformed(malformed: Malformed) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the node sent {}", malformed.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frames::{NodeHello, Start, VERSION};
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    fn draw(client: &Arc<Shared>) -> u64 {
        let call = MethodCall {
            changes_state: true,
            method: "draw".into(),
            arguments: Vec::new(),
            key: None,
            digest: 0,
        };
        client.begin(Arc::default(), Request::Method(call), Duration::from_secs(10))
    }

    #[test]
    fn a_call_whose_time_has_run_out_is_given_up_after_many_others() {
        let client = Arc::new(Shared::new(Cluster::default()));
        let tag = draw(&client);
        let mut state = client.lock();
        state.calls.get_mut(&tag).unwrap().deadline = None;
        state.latest += MOST_LATER_CALLS;
        state.look_after_calls(&mut Results::new());
        assert!(state.calls.contains_key(&tag));
        assert_eq!(state.due, None, "nothing is underway");
        drop(state);
        draw(&client);
        let mut state = client.lock();
        state.look_after_calls(&mut Results::new());
        assert!(!state.calls.contains_key(&tag));
        assert!(state.due.is_some());
    }

    #[test]
    fn any_timeout_is_possible() {
        let client = Arc::new(Shared::new(Cluster::default()));
        let request = Request::Admin(AdminCommand::Transfer { to: 1 });
        let tag = client.begin(Arc::default(), request, Duration::MAX);
        assert!(client.lock().calls[&tag].deadline.is_some());
    }

    /// The greeting of node 2, which says that node 1 leads, at the first of the addresses.
    fn greeting(addresses: &[String]) -> Hello {
        let node = NodeHello {
            id: 2,
            address: addresses[1].clone(),
            beginning: None,
            disk: 0,
            your_disk: None,
            abilities: BTreeSet::new(),
            nodes: (1..).zip(addresses.iter().cloned()).collect(),
            leader: Some(1),
            loaded: 0,
            start: Start::default(),
            your_start: None,
            loading: None,
            process: 0,
        };
        Hello { version: VERSION, cluster: String::new(), wants_no_answer: true, node: Some(node) }
    }

    #[test]
    fn a_leader_that_cannot_be_reached_gets_the_calls_through_another_node() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let addresses = ["leader:1".to_string(), address.clone(), "dead:1".to_string()];
        let client = Arc::new(Shared::new(Cluster::default()));
        for _ in 0..2 {
            for is_tried in [false, true] {
                let connection = client.thread.connect(client.number, &address, None);
                let mut state = client.lock();
                state.greet(connection);
                let result = state.take_hello(greeting(&addresses));
                assert_eq!(result.is_ok(), is_tried, "{result:?}");
                // Neither of the others answers.
                for address in [&addresses[0], &addresses[2]] {
                    state.connection = None;
                    state.address.clone_from(address);
                    state.leave(&io::Error::other("it does not answer"));
                }
            }
        }
    }

    #[test]
    fn only_a_leader_can_make_a_client_forget_an_address_that_it_was_given() {
        let given_addresses = vec!["one:1".to_string(), "two:1".to_string()];
        let mut state = State { given_addresses: given_addresses.clone(), ..State::default() };
        state.learn((1..).zip(given_addresses).collect(), true);
        state.learn([(4, "joins:1".to_string())].into(), false);
        assert_eq!(state.cluster.addresses, ["joins:1", "one:1", "two:1"]);
        state.learn([(1, "moved:1".to_string())].into(), true);
        assert_eq!(state.cluster.addresses, ["moved:1", "one:1"]);
    }

    #[test]
    fn only_calls_that_were_certainly_not_done_go_into_a_new_session() {
        // For three calls: how often each was sent, and after how many others. The second one gets the answer.
        for (sent, kept) in [
            ([(1, 0), (1, 1), (1, 2)], vec![2, 3]),
            ([(1, 0), (1, 2), (1, 1)], vec![2]),
            ([(0, 0), (1, 1), (2, 2)], vec![1, 2]),
            ([(1, 0), (2, 1), (1, 2)], vec![]),
        ] {
            let client = Arc::new(Shared::new(Cluster::default()));
            let tags = sent.map(|_| draw(&client));
            let mut state = client.lock();
            for (call, (times_sent, sent_after)) in state.calls.values_mut().zip(sent) {
                call.times_sent = times_sent;
                call.sent_after = sent_after;
                call.must_be_sent = times_sent == 0;
            }
            state.expire_session(tags[1], &mut Results::new());
            assert_eq!(state.calls.keys().copied().collect::<Vec<_>>(), kept, "{sent:?}");
        }
    }

    #[test]
    fn a_session_that_the_cluster_may_have_forgotten_is_replaced() {
        let old = SystemTime::now() - 2 * LONGEST_UNUSED;
        let client = Arc::new(Shared::new(Cluster::default()));
        client.lock().session = Some(7);
        client.lock().command_at = Some(old);
        draw(&client);
        assert_eq!(client.lock().session, None);
        client.lock().session = Some(8);
        draw(&client);
        assert_eq!(client.lock().session, Some(8), "it was used just now");
        client.lock().command_at = Some(old);
        draw(&client);
        assert_eq!(client.lock().session, Some(8), "the first call may have been done in it");
    }
}
