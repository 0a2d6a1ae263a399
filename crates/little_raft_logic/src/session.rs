//! Everything that a client decides, without clocks, sockets or threads: it finds the leader, or a
//! node that can reach it, and sends each call until there is a reply (thesis §6.2, §6.3).
//!
//! Invariants: a command is only ever sent in one session, with one number, so it is applied at
//! most once. A call ends as `NotDone` only if nothing that was sent can still take effect.

use crate::config::{NodeID, Timeouts};
use crate::error::CallError;
use crate::proto::frame::{Code, Frame, Kind, Malformed, write_value};
use crate::proto::handshake::{Handshake, ServerInfo};
use crate::proto::log::{ClusterID, Command, IdempotencyKey, SessionCall, SnapshotFile};
use crate::proto::message::{AdminRequest, Chunk, Consistency, Fetch, Query};
use crate::time::{Interval, Now};
use little_raft::Index;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

/// Longer timeouts are shortened to this, some 30 years, because a later time may be impossible.
const MAX_TIMEOUT: Duration = Duration::from_secs(1_000_000_000);
/// The nodes keep the results of all calls after the oldest one about which the client may still
/// ask. So a call whose time has run out is given up after this many later ones.
const MAX_LATER_CALLS: u64 = 10_000;
/// The tag of the request that opens the session. Calls have greater ones.
const OPEN: u64 = 0;

/// How a call has ended.
pub type Outcome = Result<Response, CallError>;

/// What a call has returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The bytes of its result.
    pub result: Vec<u8>,
    /// The log index of the state that has answered. 0 if no state has.
    pub index: Index,
}

impl Response {
    /// If this answers a [`Request::Upload`], how many bytes of the file the node has.
    pub fn uploaded(&self) -> Option<u64> {
        postcard::from_bytes(&self.result).ok()
    }
}

/// A request to the cluster.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Request {
    /// Calls a method that changes the state.
    Command { method: String, arguments: Vec<u8>, key: Option<Key> },
    /// Calls a method that reads it.
    Query { method: String, arguments: Vec<u8>, consistency: Consistency },
    /// Changes the cluster.
    Admin(AdminRequest),
    /// Asks a node for its status. This and the following ones are for a [direct](Session::direct) session.
    Status,
    /// Has it write a backup.
    Backup,
    /// Fetches a chunk of that.
    Fetch { name: String, offset: u64 },
    /// Sends an empty node the next bytes of a backup. See [`Response::uploaded`].
    Upload { file: SnapshotFile, bytes: Vec<u8> },
}

/// A backup that is fetched from one node, chunk by chunk.
#[derive(Debug, Default)]
pub struct BackupDownload {
    /// The name of the file and its size, when the node has written it.
    file: Option<(String, u64)>,
    offset: u64,
}

impl BackupDownload {
    /// What to ask next. Nothing if the backup is complete.
    pub fn request(&self) -> Option<Request> {
        let Some((name, size)) = &self.file else { return Some(Request::Backup) };
        (self.offset < *size).then(|| Request::Fetch { name: name.clone(), offset: self.offset })
    }

    /// Takes the result of that request. Returns the next bytes of the backup.
    ///
    /// # Errors
    /// If the result makes no sense.
    pub fn advance(&mut self, result: Vec<u8>) -> Result<Vec<u8>, String> {
        if self.file.is_none() {
            self.file = Some(postcard::from_bytes(&result).map_err(|error| error.to_string())?);
            return Ok(Vec::new());
        }
        if result.is_empty() {
            return Err("the backup ends too early".into());
        }
        self.offset += result.len() as u64;
        Ok(result)
    }
}

/// An idempotency key that the caller has chosen.
#[derive(Clone, Debug)]
pub struct Key {
    /// The key.
    pub text: String,
    /// How long the cluster remembers the result.
    pub ttl: Duration,
    /// A digest of the arguments that is the same in all versions of the program.
    pub arguments: u64,
}

/// A client, as a state machine. The caller of each call is represented by a `T`.
///
/// After any method, send [`output`](Self::output), take [`ended`](Self::ended), and close the
/// connection unless it [`is_connected`](Self::is_connected).
#[derive(Debug)]
pub struct Session<T> {
    /// Frames to send.
    pub output: Vec<u8>,
    /// The calls that have ended.
    pub ended: Vec<(T, Outcome)>,
    /// It goes to the leader. Otherwise it stays with the first node that can help.
    pub seeks_leader: bool,
    /// It talks to one node only.
    is_direct: bool,
    addresses: Addresses,
    /// The name of the cluster, once it is known, and its ID.
    cluster_name: Option<String>,
    cluster: Option<ClusterID>,
    /// The newest cluster that we have talked to descends from these, and has seen this many moves.
    predecessors: Vec<ClusterID>,
    moves: u64,
    /// The greatest log index that has answered. No stale read goes back before it.
    seen: Index,
    secret: String,
    link: Link,
    /// When the node last sent or took bytes.
    heard_at: Duration,
    /// When it was dialed, and how long that has taken.
    dialed_at: Duration,
    round_trip: Duration,
    /// Since when the node cannot help.
    failing_since: Option<Duration>,
    /// Why the latest connection was given up.
    error: Option<String>,
    /// The ID that the cluster has given the session.
    id: Option<u64>,
    /// When that was, or the latest command, on the wall clock: the machine may be suspended.
    used_at: u64,
    opening: Interval,
    /// A node could not help with a command. Later ones must not overtake it, so they wait too.
    commands_wait: bool,
    calls: BTreeMap<u64, Pending<T>>,
    latest_tag: u64,
    /// How many calls were sent.
    sent: u64,
    /// When to poll the calls. Nothing if none is in flight.
    due: Option<Duration>,
    progress_logs: Interval,
    timeouts: Timeouts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down,
    Dialing,
    /// The handshake of the node is awaited. With TLS, that takes several round trips.
    Handshake {
        is_encrypted: bool,
    },
    Up,
}

/// Where the nodes are.
#[derive(Debug, Default)]
struct Addresses {
    /// Those that the nodes report, and the given ones.
    all: Vec<String>,
    given: Vec<String>,
    /// The members, as a leader has last reported them.
    members: BTreeMap<NodeID, String>,
    /// The position of the address to dial next.
    next: usize,
    /// The present or latest address.
    current: String,
    /// Where a node has said that the leader is, and the client has dialed since. If a node says so
    /// again, the leader cannot be reached from here, and that node forwards the calls.
    tried_leader: Option<String>,
}

/// A call in flight.
#[derive(Debug)]
struct Pending<T> {
    caller: T,
    request: Request,
    timeout: Duration,
    /// Nothing if the time has run out. The caller may still ask again.
    deadline: Option<Duration>,
    /// How often it was sent and may have taken effect.
    possible_effects: u32,
    /// How many calls the client had sent before it last sent this one.
    sent_after: u64,
    /// The present node has not got it, or could not help with it.
    must_be_sent: bool,
    /// The caller does not want the result any more.
    is_dropped: bool,
    obstacle: Option<Obstacle>,
}

/// Why a membership change is not complete.
#[derive(Debug)]
struct Obstacle {
    code: Code,
    since: Duration,
    reason: String,
}

impl<T> Pending<T> {
    fn is_command(&self) -> bool {
        matches!(self.request, Request::Command { .. })
    }
}

impl Addresses {
    /// Only a leader knows all members. What another node says adds addresses, and removes none.
    fn learn(&mut self, members: BTreeMap<NodeID, String>, is_from_leader: bool) {
        if is_from_leader {
            for (_, address) in self.members.iter().filter(|(id, _)| !members.contains_key(id)) {
                self.given.retain(|given| given != address);
            }
            self.members.clone_from(&members);
            self.all.clear();
        }
        // The given ones may be the only ones that can be reached from here.
        for address in members.values().chain(&self.given) {
            if !self.all.contains(address) {
                self.all.push(address.clone());
            }
        }
    }

    /// Another cluster answers. It may have been founded by mistake, so its leader cannot remove
    /// the addresses of the previous one.
    fn keep_all(&mut self) {
        self.given.clone_from(&self.all);
        self.members.clear();
    }

    /// Dials the leader next, unless that is the present node or was just tried. Returns if so.
    fn redirect(&mut self, info: &ServerInfo) -> bool {
        let leader = info.leader.filter(|leader| *leader != info.node);
        let address = leader.and_then(|leader| info.addresses.get(&leader));
        let untried = address.filter(|address| self.tried_leader.as_ref() != Some(address));
        self.tried_leader = untried.cloned();
        let position = self.all.iter().position(|known| Some(known) == untried);
        self.next = position.unwrap_or(self.next);
        position.is_some()
    }
}

impl<T: Clone> Session<T> {
    /// A client of the cluster with these nodes. It dials when there is a call.
    pub fn new(addresses: Vec<String>, cluster_name: Option<String>, secret: String) -> Session<T> {
        Session {
            output: Vec::new(),
            ended: Vec::new(),
            addresses: Addresses {
                all: addresses.clone(),
                given: addresses,
                ..Addresses::default()
            },
            seeks_leader: true,
            is_direct: false,
            cluster_name,
            cluster: None,
            predecessors: Vec::new(),
            moves: 0,
            seen: 0,
            dialed_at: Duration::ZERO,
            round_trip: Duration::ZERO,
            secret,
            link: Link::Down,
            heard_at: Duration::ZERO,
            failing_since: None,
            error: None,
            id: None,
            used_at: 0,
            opening: Interval::default(),
            commands_wait: false,
            calls: BTreeMap::new(),
            latest_tag: 0,
            sent: 0,
            due: None,
            progress_logs: Interval::default(),
            timeouts: Timeouts::DEFAULT,
        }
    }

    /// A client of one node, for what each node answers for itself. If the connection fails, or the
    /// node is silent for [`Timeouts::request`], the calls end as `NotDone`.
    pub fn direct(address: String, cluster_name: Option<String>, secret: String) -> Session<T> {
        let mut session = Session::new(vec![address], cluster_name, secret);
        session.seeks_leader = false;
        session.is_direct = true;
        session.timeouts.unhelpful = session.timeouts.request / 3;
        session
    }

    /// When [`poll`](Self::poll) must be called next. Nothing if no call is in flight.
    pub fn deadline(&self) -> Option<Duration> {
        self.due
    }

    /// Whether there is a connection.
    pub fn is_connected(&self) -> bool {
        matches!(self.link, Link::Handshake { .. } | Link::Up)
    }

    /// Whether a node has answered the handshake on the current connection.
    pub fn is_up(&self) -> bool {
        self.link == Link::Up
    }

    /// How many calls have not ended yet.
    pub fn calls(&self) -> usize {
        self.calls.len()
    }

    /// The name of the cluster, once it is known.
    pub fn cluster_name(&self) -> Option<&String> {
        self.cluster_name.as_ref()
    }

    /// Where the nodes may be.
    pub fn addresses(&self) -> &[String] {
        &self.addresses.all
    }

    /// Remembers where the members are, and forgets those that were removed.
    pub fn learn(&mut self, members: BTreeMap<NodeID, String>, is_from_leader: bool) {
        if !self.is_direct {
            self.addresses.learn(members, is_from_leader);
        }
    }

    /// Begins a call, and returns its tag.
    pub fn begin(&mut self, now: Now, caller: T, request: Request, timeout: Duration) -> u64 {
        if let Request::Command { .. } = request {
            // The cluster forgets a session after a day. If no call is in it, it is replaced in
            // time.
            let idle = Duration::from_micros(now.wall.saturating_sub(self.used_at));
            if idle > self.timeouts.idle_session && !self.calls.values().any(Pending::is_command) {
                self.id = None;
            }
            self.used_at = now.wall;
        }
        self.latest_tag += 1;
        let call = Pending {
            caller,
            request,
            timeout,
            deadline: None,
            possible_effects: 0,
            sent_after: 0,
            must_be_sent: true,
            is_dropped: false,
            obstacle: None,
        };
        self.calls.insert(self.latest_tag, call);
        self.renew(now.monotonic, self.latest_tag);
        self.latest_tag
    }

    /// Asks for the result of a call, from now until its time has run out again. Returns false if
    /// the client does not remember it.
    pub fn renew(&mut self, now: Duration, tag: u64) -> bool {
        let Some(call) = self.calls.get_mut(&tag) else { return false };
        call.deadline = Some(now + call.timeout.min(MAX_TIMEOUT));
        call.must_be_sent = true;
        call.obstacle = None;
        if self.due.is_none() {
            self.due = Some(now);
            // Before this, the node had nothing to say.
            self.heard_at = now;
        }
        self.write_call(now, tag);
        true
    }

    /// The caller does not want the result any more. A membership change takes no further step.
    pub fn forget(&mut self, tag: u64) {
        let Some(call) = self.calls.get_mut(&tag) else { return };
        call.is_dropped = true;
        if call.deadline.is_none() || matches!(call.request, Request::Admin(_)) {
            self.calls.remove(&tag);
        }
    }

    /// The address that [`poll`](Self::poll) has returned has accepted the connection.
    pub fn connected(&mut self, now: Duration, is_encrypted: bool) {
        self.link = Link::Handshake { is_encrypted };
        self.round_trip = now.saturating_sub(self.dialed_at);
        self.heard_at = now;
        self.failing_since = None;
        self.ping();
    }

    /// A connection has ended, or could not be opened. The next attempt follows after a pause.
    pub fn disconnected(&mut self, now: Duration, reason: &str) {
        let error = format!("{}: {reason}", self.addresses.current);
        log::debug!("left {error}");
        self.error = Some(error);
        self.link = Link::Down;
        self.output.clear();
        self.poll_soon(now);
        if self.is_direct {
            for call in take(&mut self.calls).into_values() {
                let error = match call.request {
                    Request::Admin(_) if call.possible_effects > 0 => CallError::Unknown,
                    _ => CallError::NotDone(reason.into()),
                };
                self.ended.push((call.caller, Err(error)));
            }
        }
    }

    /// The node has sent or taken bytes, so it is not silent.
    pub fn heard(&mut self, now: Duration) {
        self.heard_at = now;
    }

    fn ping(&mut self) {
        Handshake::Client { secret: self.secret.clone() }.write(&mut self.output);
    }

    fn poll_soon(&mut self, now: Duration) {
        let soon = now + self.timeouts.retry;
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
    }

    /// Handles the frames at the beginning of what has arrived. Returns how many bytes they have.
    pub fn receive(&mut self, now: Duration, input: &[u8]) -> usize {
        self.heard_at = now;
        let mut used = 0;
        if let Err(Malformed(what)) = self.handle_frames(now, input, &mut used) {
            self.disconnected(now, &format!("the node sent {what}"));
        }
        used
    }

    fn handle_frames(
        &mut self, now: Duration, input: &[u8], used: &mut usize,
    ) -> Result<(), Malformed> {
        while self.is_connected()
            && let Some(frame) = Frame::read(&input[*used..])?
        {
            *used += frame.length();
            match (frame.kind, frame.reply()) {
                (_, Some((index, code, body))) => {
                    self.seen = self.seen.max(index);
                    self.handle_reply(now, frame.tag, index, code, body);
                }
                (Kind::Handshake, _) => match Handshake::read(frame)? {
                    Handshake::Server(info) => self.handle_handshake(now, &info),
                    _ => return Err(Malformed("a handshake that is not for a client".into())),
                },
                _ => return Err(Malformed("something that is no reply".into())),
            }
        }
        Ok(())
    }

    fn handle_handshake(&mut self, now: Duration, info: &ServerInfo) {
        let name = self.cluster_name.get_or_insert_with(|| info.cluster_name.clone());
        if *name != info.cluster_name {
            let reason = format!("it belongs to the cluster {:?}, not {name:?}", info.cluster_name);
            return self.disconnected(now, &reason);
        }
        // Old machines may boot after a restore or a move, and even elect a leader. We must not go
        // back to them once we have seen the cluster that took their place.
        let is_superseded = info.cluster.is_some_and(|it| self.predecessors.contains(&it));
        if is_superseded || (info.cluster == self.cluster && info.moves < self.moves) {
            return self.disconnected(now, "it has the data from before a restore or a move");
        }
        if info.cluster.is_some() {
            self.predecessors.clone_from(&info.predecessors);
            self.moves = info.moves;
        }
        // The log of a restored cluster starts again at index 1.
        if self.cluster.zip(info.cluster).is_some_and(|(known, found)| known != found) {
            self.seen = 0;
            self.addresses.keep_all();
        }
        self.cluster = info.cluster.or(self.cluster);
        self.learn(info.addresses.clone(), info.leader == Some(info.node));
        self.failing_since = None;
        if self.link == Link::Up {
            return;
        }
        if self.seeks_leader && self.addresses.redirect(info) {
            return self.disconnected(now, "another node leads");
        }
        self.link = Link::Up;
        self.opening = Interval::default();
        for call in self.calls.values_mut() {
            call.must_be_sent = true;
        }
        self.write_calls(now);
    }

    fn handle_reply(&mut self, now: Duration, tag: u64, index: Index, code: Code, body: &[u8]) {
        if matches!(code, Code::Retry | Code::NoLeader) {
            self.failing_since.get_or_insert(now);
            self.poll_soon(now);
        } else {
            self.failing_since = None;
        }
        if tag == OPEN {
            self.opening = Interval::default();
            // Calls that were sent in one session must not be sent in another.
            if code == Code::Done && self.id.is_none() {
                self.id = postcard::from_bytes(body).ok();
                self.write_calls(now);
            }
            return;
        }
        let Some(call) = self.calls.get_mut(&tag) else { return };
        let reason = || String::from_utf8_lossy(body).into_owned();
        let is_admin = matches!(call.request, Request::Admin(_));
        if is_admin
            && matches!(code, Code::NoLeader | Code::Blocked | Code::Unavailable | Code::Refused)
        {
            // These replies prove that this attempt has done nothing.
            call.possible_effects = call.possible_effects.saturating_sub(1);
        }
        let outcome = match code {
            Code::Done => Ok(Response { result: body.to_vec(), index }),
            Code::Refused if is_admin && call.possible_effects > 0 => {
                call.obstacle = Some(Obstacle { code, since: now, reason: reason() });
                return self.time_out(tag);
            }
            Code::Refused => Err(CallError::NotDone(reason())),
            Code::Invalid => Err(CallError::Invalid(reason())),
            Code::Panicked => Err(CallError::Panicked),
            Code::Expired => return self.expire_session(now, tag),
            Code::Retry | Code::NoLeader if self.is_direct => Err(CallError::NotDone(
                "it is busy, or has just lost the leadership: try again".into(),
            )),
            Code::Retry | Code::NoLeader => {
                call.must_be_sent = true;
                self.commands_wait |= call.is_command();
                return;
            }
            Code::NotYet if call.is_dropped => return drop(self.calls.remove(&tag)),
            Code::NotYet if call.deadline.is_some() => return self.write_call(now, tag),
            Code::NotYet => return,
            Code::InProgress | Code::Blocked | Code::Unavailable => {
                return self.continue_change(now, tag, code, reason());
            }
        };
        if let Some(call) = self.calls.remove(&tag) {
            self.ended.push((call.caller, outcome));
        }
    }

    /// A membership change is not complete, so it is asked for again.
    fn continue_change(&mut self, now: Duration, tag: u64, code: Code, reason: String) {
        let Some(call) = self.calls.get_mut(&tag) else { return };
        let asked_at = call.deadline.map_or(now, |at| at - call.timeout.min(MAX_TIMEOUT));
        let period = self.timeouts.request;
        if now.saturating_sub(asked_at) > period && self.progress_logs.is_due(now, period) {
            info!("still waiting: {reason}");
        }
        let since = match call.obstacle.take() {
            Some(earlier) if earlier.code == code && code != Code::InProgress => earlier.since,
            _ => now,
        };
        call.obstacle = Some(Obstacle { code, since, reason });
        call.must_be_sent = true;
        let Timeouts { blocked, unavailable, .. } = self.timeouts;
        if now - since > if code == Code::Unavailable { unavailable } else { blocked } {
            self.time_out(tag);
        } else if now - since < self.timeouts.client_tick {
            self.poll_soon(now);
        }
    }

    /// The cluster has forgotten the session, and says so about the call with this tag.
    /// If that was sent only once, it was not applied, and neither were those sent after it. They
    /// go into a new session.
    fn expire_session(&mut self, now: Duration, expired: u64) {
        let is_first_try = |call: &Pending<T>| {
            call.possible_effects == 1 && !call.must_be_sent && call.deadline.is_some()
        };
        let expired = self.calls.get(&expired).filter(|call| is_first_try(call));
        let first_not_done = expired.map_or(u64::MAX, |call| call.sent_after);
        for (tag, mut call) in take(&mut self.calls) {
            if call.is_command() && call.possible_effects > 0 {
                if call.sent_after < first_not_done || !is_first_try(&call) {
                    self.ended.push((call.caller, Err(CallError::Expired)));
                    continue;
                }
                call.possible_effects = 0;
            }
            self.calls.insert(tag, call);
        }
        self.id = None;
        // Further replies about the old session must not count for the new one.
        self.disconnected(now, "the cluster has forgotten this client");
    }

    /// Ends calls whose time has run out, and sends others again. Returns an address to dial.
    pub fn poll(&mut self, now: Duration) -> Option<String> {
        self.due.take_if(|due| *due <= now)?;
        let oldest = self.latest_tag.saturating_sub(MAX_LATER_CALLS);
        for (_, call) in self.calls.extract_if(..oldest, |_, call| call.deadline.is_none()) {
            if call.possible_effects > 0 {
                self.ended.push((call.caller, Err(CallError::Expired)));
            }
        }
        let overdue =
            self.calls.iter().filter(|(_, call)| call.deadline.is_some_and(|at| at <= now));
        for tag in overdue.map(|(tag, _)| *tag).collect::<Vec<_>>() {
            self.time_out(tag);
        }
        if self.calls.values().all(|call| call.deadline.is_none()) {
            return None;
        }
        self.due = Some(now + self.timeouts.client_tick);
        self.check_health(now);
        self.write_calls(now);
        if self.link != Link::Down {
            return None;
        }
        let Some(position) = self.addresses.next.checked_rem(self.addresses.all.len()) else {
            self.error = Some("the client was given no addresses".into());
            return None;
        };
        self.addresses.next = position + 1;
        let address = self.addresses.all[position].clone();
        self.error.get_or_insert_with(|| format!("{address}: it has not answered yet"));
        self.addresses.current.clone_from(&address);
        self.link = Link::Dialing;
        self.dialed_at = now;
        Some(address)
    }

    /// Ends a call for now. The caller can ask again.
    fn time_out(&mut self, tag: u64) {
        let Some(call) = self.calls.get_mut(&tag).filter(|call| call.deadline.is_some()) else {
            return;
        };
        call.deadline = None;
        let error = match (call.obstacle.take(), &self.error) {
            (Some(Obstacle { reason, .. }), _) if call.possible_effects > 0 => {
                warn!("the change may still complete, so look at the status: {reason}");
                CallError::Unknown
            }
            _ if call.possible_effects > 0 => CallError::Unknown,
            (Some(Obstacle { reason, .. }), _) => CallError::NotDone(reason),
            (_, Some(error)) => CallError::NotDone(format!("no leader could be reached; {error}")),
            _ => CallError::NotDone("no leader could be reached".into()),
        };
        self.ended.push((call.caller.clone(), Err(error)));
        if call.is_dropped {
            self.calls.remove(&tag);
        }
    }

    /// Leaves a node that is silent, or that cannot help.
    fn check_health(&mut self, now: Duration) {
        let timeout = self.timeouts.unhelpful + 2 * self.round_trip;
        let max_silence = match self.link {
            Link::Down | Link::Dialing => return,
            Link::Handshake { is_encrypted: false } if !self.is_direct => timeout,
            Link::Handshake { .. } | Link::Up => 3 * timeout,
        };
        let silence = now.saturating_sub(self.heard_at);
        if silence > max_silence {
            self.disconnected(now, "the node does not answer");
        } else if self.failing_since.is_some_and(|since| now - since > timeout) {
            self.disconnected(now, "the node accepts no calls at the moment");
        } else if silence > timeout {
            self.ping();
        }
    }

    /// Writes the frames of all calls that the node has not got, or could not help with.
    fn write_calls(&mut self, now: Duration) {
        self.commands_wait = false;
        let due =
            self.calls.iter().filter(|(_, call)| call.must_be_sent && call.deadline.is_some());
        for tag in due.map(|(tag, _)| *tag).collect::<Vec<_>>() {
            self.write_call(now, tag);
        }
    }

    /// Writes the frame of a call, unless it has to wait.
    fn write_call(&mut self, now: Duration, tag: u64) {
        let Some(call) = self.calls.get(&tag).filter(|_| self.link == Link::Up) else { return };
        let output = &mut self.output;
        match (&call.request, self.id) {
            (Request::Command { .. }, None) => {
                if self.opening.is_due(now, self.timeouts.open_session) {
                    write_value(output, Kind::Command, OPEN, &Command::Open);
                }
                return;
            }
            (Request::Command { .. }, _) if self.commands_wait => return,
            (Request::Command { method, arguments, key }, Some(session)) => {
                let first = self.calls.iter().find(|(_, call)| call.is_command());
                let answered = first.map_or(tag, |(first, _)| *first);
                let mut earlier = self.calls.range(..tag).rev();
                let previous =
                    earlier.find(|(_, call)| call.is_command() && call.deadline.is_some());
                let previous = previous.map_or(0, |(previous, _)| *previous);
                let call = SessionCall { session, number: tag, answered, method, arguments };
                let command =
                    key.as_ref().map_or(Command::Call(call), |Key { text, ttl, arguments }| {
                        let ttl = ttl.as_micros() as u64;
                        let key = IdempotencyKey {
                            text,
                            ttl,
                            arguments: *arguments,
                            must_be_known: false,
                        };
                        Command::KeyedCall { key, call }
                    });
                write_value(output, Kind::Command, tag, &(command, previous));
            }
            (Request::Query { method, arguments, consistency }, _) => {
                let consistency = match *consistency {
                    Consistency::Stale => Consistency::AtLeast(self.seen),
                    Consistency::AtLeast(index) => Consistency::AtLeast(index.max(self.seen)),
                    linearizable => linearizable,
                };
                write_value(output, Kind::Query, tag, &Query { method, arguments, consistency });
            }
            (Request::Admin(request), _) => write_value(output, Kind::Admin, tag, request),
            (Request::Status, _) => write_value(output, Kind::Status, tag, &()),
            (Request::Upload { file, bytes }, _) => {
                write_value(output, Kind::Upload, tag, &Chunk { file: file.clone(), bytes });
            }
            (Request::Backup, _) => write_value(output, Kind::Backup, tag, &()),
            (Request::Fetch { name, offset }, _) => {
                write_value(output, Kind::Fetch, tag, &Fetch { name, offset: *offset });
            }
        }
        let Some(call) = self.calls.get_mut(&tag) else { return };
        call.possible_effects = call.possible_effects.saturating_add(1);
        call.must_be_sent = false;
        call.sent_after = self.sent;
        self.sent += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: Duration = Duration::ZERO;

    fn client() -> Session<()> {
        Session::new(vec!["one:1".into(), "two:1".into()], None, String::new())
    }

    fn command(client: &mut Session<()>, wall: u64) -> u64 {
        let request = Request::Command { method: "draw".into(), arguments: Vec::new(), key: None };
        client.begin(Now { monotonic: ZERO, wall }, (), request, Duration::MAX)
    }

    #[test]
    fn a_call_whose_time_has_run_out_is_given_up_after_many_others() {
        let mut client = client();
        let tag = command(&mut client, 0);
        client.time_out(tag);
        client.latest_tag += MAX_LATER_CALLS;
        client.poll(ZERO);
        assert!(client.calls.contains_key(&tag));
        assert_eq!(client.deadline(), None, "nothing is in flight");
        command(&mut client, 0);
        client.poll(ZERO);
        assert!(!client.calls.contains_key(&tag));
    }

    #[test]
    fn a_leader_that_cannot_be_reached_gets_the_calls_through_another_node() {
        let mut client = client();
        let addresses = (1..).zip(client.addresses.all.clone()).collect();
        let info = ServerInfo { node: 2, leader: Some(1), addresses, ..ServerInfo::default() };
        for was_tried in [false, true, false, true] {
            client.connected(ZERO, false);
            client.handle_handshake(ZERO, &info);
            assert_eq!(client.is_connected(), was_tried);
        }
    }

    #[test]
    fn only_a_leader_can_make_a_client_forget_an_address_that_it_was_given() {
        let mut client = client();
        client.learn((1..).zip(client.addresses.all.clone()).collect(), true);
        client.learn([(4, "joins:1".to_string())].into(), false);
        assert_eq!(client.addresses(), ["one:1", "two:1", "joins:1"]);
        client.learn([(1, "moved:1".to_string())].into(), true);
        assert_eq!(client.addresses(), ["moved:1", "one:1"]);
    }

    #[test]
    fn a_second_cluster_does_not_make_a_client_forget_the_first() {
        let mut client = client();
        let leader_of = |cluster, addresses: &[&str]| ServerInfo {
            cluster: Some(cluster),
            node: 1,
            leader: Some(1),
            addresses: (1..).zip(addresses.iter().map(|address| address.to_string())).collect(),
            ..ServerInfo::default()
        };
        client.handle_handshake(ZERO, &leader_of(1, &["one:1", "two:1", "three:1"]));
        client.handle_handshake(ZERO, &leader_of(2, &["one:1"]));
        assert_eq!(client.addresses(), ["one:1", "two:1", "three:1"]);
    }

    #[test]
    fn only_calls_that_were_certainly_not_done_go_into_a_new_session() {
        // For three calls: how often each was sent, and after how many others.
        for (sent, kept) in [
            ([(1, 0), (1, 1), (1, 2)], vec![2, 3]),
            ([(1, 0), (1, 2), (1, 1)], vec![2]),
            ([(0, 0), (1, 1), (2, 2)], vec![1, 2]),
            ([(1, 0), (2, 1), (1, 2)], vec![]),
        ] {
            let mut client = client();
            let tags = sent.map(|_| command(&mut client, 0));
            for (call, (possible_effects, sent_after)) in client.calls.values_mut().zip(sent) {
                call.possible_effects = possible_effects;
                call.sent_after = sent_after;
                call.must_be_sent = possible_effects == 0;
            }
            client.expire_session(ZERO, tags[1]);
            assert_eq!(client.calls.keys().copied().collect::<Vec<_>>(), kept, "{sent:?}");
        }
    }

    #[test]
    fn a_session_that_the_cluster_may_have_forgotten_is_replaced() {
        let day = 24 * 3600 * 1_000_000;
        let mut client = client();
        client.id = Some(7);
        command(&mut client, day);
        assert_eq!(client.id, None);
        client.id = Some(8);
        command(&mut client, 2 * day);
        assert_eq!(client.id, Some(8), "the first call may have been applied in it");
    }
}
