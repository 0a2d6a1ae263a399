//! All the decisions that a client makes, without clocks, sockets or threads.
//!
//! A client has to find a node that can serve it, and get each call applied exactly once, even
//! though connections can break and leaders can change at any moment (thesis §6.2, §6.3). It does
//! that by resending a call until there is a reply. That is safe because each command carries the
//! ID of its session and a sequence number, and the cluster remembers the results under those.
//!
//! A call has no timeout. It continues until it has an outcome or is [cancelled](Session::cancel).
//! Only a [wait](Session::wait) for it can time out, and what we tell the caller then depends on
//! how far the call has got:
//!
//! ```text
//!             send           connection lost, or "retry"            send
//!   Unsent ─────────► Sent ───────────────────────────────► Lost ◄────────► Resent
//!      ▲                │                                          lost again
//!      └────────────────┘
//!    the reply proves that this attempt had no effect (an administrative request is turned
//!    away, or a session has expired)
//! ```
//!
//! An `Unsent` call is withdrawn, and ends as `NotDone`. In any other state it may have taken
//! effect, so the wait ends as `Unknown` and the call continues.
//!
//! One kind of call is not sent again: a slow query whose node was lost while it was running.
//!
//! A silent node may be dead or merely slow, and silence alone cannot tell us which. So we wait a
//! long time before we leave it, but meanwhile a [scout](Session::scout) listens to another member.
//! If that one reports a leader in a later term, the cluster has given up on our node, and so do
//! we.
//!
//! Invariants: a command is only ever sent in one session, with one number, so it is applied at
//! most once. A call ends as `NotDone` only if nothing that was sent can still take effect.

use crate::config::{NodeID, Timeouts};
use crate::error::CallError;
use crate::known_cluster::KnownCluster;
use crate::proto::frame::{Code, Frame, Kind, LOST_WHILE_RUNNING, Malformed, write_value};
use crate::proto::handshake::{Handshake, ServerInfo};
use crate::proto::log::{Command, IdempotencyKey, SessionCall, SnapshotFile};
use crate::proto::message::{AdminRequest, Chunk, Consistency, Fetch, Query};
use crate::proto::status::Lineage;
use crate::time::{Interval, Now, Warning};
use little_raft::{Index, Term};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

/// We cap timeouts at this, which is about 30 years, so that adding one to a time cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(1_000_000_000);
/// We leave a node that is silent for this many times our patience, which allows for a few pings.
const SILENCE_FACTOR: u32 = 3;
/// The tag of the request that opens the session. The tags of calls start at 1.
const OPEN: u64 = 0;

/// What we report about a node that has told us to retry. The reply does not say why.
const ACCEPTS_NO_CALLS: &str = "the node is not accepting calls at the moment, so check its status";

/// The outcome of a call. It is final, except for [`CallError::Unknown`], which only ends a wait.
pub type Outcome = Result<Response, CallError>;

/// The response to a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The encoded result.
    pub result: Vec<u8>,
    /// The log index of the state that produced the result, or 0 if it did not come from the state.
    pub index: Index,
}

impl Response {
    /// For the response to a [`Request::Upload`], how many bytes of the file the node has so far.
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
    /// Calls a method that only reads the state.
    Query { method: String, arguments: Vec<u8>, consistency: Consistency },
    /// Changes the cluster.
    Admin(AdminRequest),
    /// Asks a node for its status. This and all the following requests are meant for a
    /// [direct](Routing::Direct) session.
    Status,
    /// Asks a node to get the status of another member, which the client cannot reach itself.
    StatusOf(NodeID),
    /// Asks a node to write a backup. A node without a leader refuses if `needs_leader` is set, and
    /// otherwise backs up the state that it has.
    Backup { needs_leader: bool },
    /// Fetches one chunk of that backup.
    Fetch { name: String, offset: u64 },
    /// Sends an empty node the next bytes of a backup. See [`Response::uploaded`].
    Upload { file: SnapshotFile, bytes: Vec<u8> },
}

/// Tracks the download of a backup from one node, chunk by chunk.
#[derive(Debug, Default)]
pub struct BackupDownload {
    needs_leader: bool,
    /// The file's name and size, once the node has written it.
    file: Option<(String, u64)>,
    offset: u64,
}

impl BackupDownload {
    /// Starts a download. See [`Request::Backup`] for `needs_leader`.
    pub fn new(needs_leader: bool) -> BackupDownload {
        BackupDownload { needs_leader, ..BackupDownload::default() }
    }

    /// How many bytes have arrived and how many are left, or `None` while the node is still writing
    /// the file.
    pub fn position(&self) -> Option<(u64, u64)> {
        let (_, size) = self.file.as_ref()?;
        Some((self.offset, size.saturating_sub(self.offset)))
    }

    /// The next request to send, or `None` if the download is complete.
    pub fn request(&self) -> Option<Request> {
        let Some((name, size)) = &self.file else {
            return Some(Request::Backup { needs_leader: self.needs_leader });
        };
        (self.offset < *size).then(|| Request::Fetch { name: name.clone(), offset: self.offset })
    }

    /// Takes the result of the last [`request`](Self::request), and returns the next bytes of the
    /// backup.
    ///
    /// # Errors
    /// If the result is malformed, or the backup ends too early.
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
    /// A digest of the arguments, which is the same in all versions of the program.
    pub arguments: u64,
}

/// Which node a session talks to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// The leader if it can be reached, and otherwise a node that forwards calls to it.
    Leader,
    /// The first node that is able to answer. This is for reads that don't need the leader.
    Nearest,
    /// Always the given node, such as the one in the same process.
    Pinned,
    /// Always the given node, for requests that it answers itself, such as its status. A call ends
    /// as `NotDone` if the node replies `Retry` or `NoLeader`, if the connection fails, or if the
    /// node is silent for [`Timeouts::request`]. The exception is an administrative request that
    /// may have had an effect. We repeat that one, and it ends as `Unknown` if we lose the node.
    Direct,
}

impl Routing {
    /// How long we put up with a node that is of no use, on a fast link.
    fn patience(self, timeouts: &Timeouts) -> Duration {
        match self {
            Routing::Direct => timeouts.request / SILENCE_FACTOR,
            Routing::Leader | Routing::Nearest | Routing::Pinned => timeouts.unhelpful,
        }
    }
}

/// A client, as a state machine. `T` identifies the caller of each call.
///
/// After calling any method, send [`output`](Self::output), take [`ended`](Self::ended), and close
/// the connection unless [`is_connected`](Self::is_connected) is true.
#[derive(Debug)]
pub struct Session<T> {
    /// Frames to send.
    pub output: Vec<u8>,
    /// Outcomes to hand to their callers.
    pub ended: Vec<(T, Outcome)>,
    routing: Routing,
    addresses: Addresses,
    known: Arc<KnownCluster>,
    /// The lineage of the last node that we talked to, not counting empty ones.
    lineage: Lineage,
    /// The node that we are connected to, and its term, as of its latest handshake.
    node: NodeID,
    term: Term,
    /// The highest log index in any reply so far. Stale reads ask for at least this index, so they
    /// never go backwards.
    seen: Index,
    link: Link,
    /// When the node last sent us bytes or accepted some of ours.
    heard_at: Duration,
    /// When we last dialed. `round_trip` is how long it then took to connect.
    dialed_at: Duration,
    round_trip: Duration,
    /// How long we wait for a dial before we try another address. [`Session::check_health`] doubles
    /// this each time that it runs out.
    dial_patience: Duration,
    /// If the node has been telling us that it cannot serve our calls, when that started.
    failing_since: Option<Duration>,
    /// When we first met a restored cluster, unless our own has shown a leader since.
    met_successor_at: Option<Duration>,
    /// Why we gave up on the last connection.
    error: Option<String>,
    /// The ID that the cluster has assigned to this session. `None` until we have opened one.
    id: Option<u64>,
    /// When we last started a command. This is on the wall clock, because the monotonic clock may
    /// stand still while the machine is suspended.
    used_at: u64,
    /// The latest command that was cancelled after we had sent it. It may still be on its way,
    /// until a later one has been applied.
    abandoned: Option<u64>,
    /// Limits how often we repeat the request to open a session.
    opening: Interval,
    /// Set when a node has turned a command away. Later commands must not overtake that one, so we
    /// hold them back until we resend it.
    commands_wait: bool,
    calls: BTreeMap<u64, Pending<T>>,
    latest_tag: u64,
    /// How many times we have sent a call, counting resends.
    sent: u64,
    /// When to poll the calls next. `None` if no call is in flight.
    due: Option<Duration>,
    pings: Interval,
    progress_logs: Interval,
    malformed: Warning,
    timeouts: Timeouts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down,
    Dialing,
    /// We are waiting for the node's handshake. With TLS, that takes several round trips.
    Handshake {
        is_encrypted: bool,
    },
    Up,
}

/// Why we leave a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Departure {
    /// It may have crashed, and a slow query that it was running may be to blame.
    Lost,
    /// It is alive, but we cannot go on with this connection.
    Unusable,
    /// It has named the leader. We come back if we cannot reach that one.
    Redirected,
}

/// The addresses of the nodes, and which one to try next.
#[derive(Debug, Default)]
struct Addresses {
    /// The addresses that nodes have reported, plus those in `given`, which came from the user.
    all: Vec<String>,
    given: Vec<String>,
    /// The members, as last reported by a leader.
    members: BTreeMap<NodeID, String>,
    /// The position in `all` of the address to dial next.
    next: usize,
    /// The address that we are connected to, or that we tried last.
    current: String,
    /// The leader's address, if we have just been redirected there. If the next node redirects us
    /// to the same address, we evidently cannot reach the leader from here, so we stay and let that
    /// node forward our calls.
    tried_leader: Option<String>,
    /// The node that sent us to the address that we are dialing. If that dial fails we go back
    /// there, instead of trying the other members, which are probably just as unreachable.
    referrer: Option<String>,
}

/// A call in flight.
#[derive(Debug)]
struct Pending<T> {
    caller: T,
    request: Request,
    delivery: Delivery,
    began_at: Duration,
    /// When the caller's wait times out. `None` while nobody is waiting.
    wait_ends_at: Option<Duration>,
    obstacle: Option<Obstacle>,
    /// The latest reply on this connection was [`Code::Running`].
    is_running: bool,
}

/// How far a call has got. See the diagram at the top of this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Delivery {
    /// It has to be sent, and no earlier attempt can take effect.
    Unsent,
    /// It was sent once and is waiting for a reply. `position` is how many calls we had sent before
    /// it.
    Sent { position: u64 },
    /// It has to be resent, and an earlier attempt may have taken effect.
    Lost,
    /// It is waiting for a reply, and an earlier attempt may have taken effect.
    Resent,
}

impl Delivery {
    fn is_due(self) -> bool {
        matches!(self, Delivery::Unsent | Delivery::Lost)
    }

    /// Makes the next poll send the call again. If it was sent before, that may have had an effect.
    fn schedule_resend(&mut self) {
        if *self != Delivery::Unsent {
            *self = Delivery::Lost;
        }
    }

    /// Records that the latest attempt definitely had no effect.
    fn reject(&mut self) {
        match self {
            Delivery::Sent { .. } => *self = Delivery::Unsent,
            _ => self.schedule_resend(),
        }
    }
}

/// What is holding up a membership change.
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
    /// Only a leader knows the full membership, so other nodes can only add addresses and never
    /// remove any.
    fn learn(&mut self, members: BTreeMap<NodeID, String>, is_from_leader: bool) {
        if is_from_leader {
            for (_, address) in self.members.iter().filter(|(id, _)| !members.contains_key(id)) {
                self.given.retain(|given| given != address);
            }
            self.members.clone_from(&members);
            self.all.clear();
        }
        // Keep the addresses that the user gave us. They may be the only ones we can reach.
        for address in members.values().chain(&self.given) {
            if !self.all.contains(address) {
                self.all.push(address.clone());
            }
        }
    }

    /// Called when we find ourselves talking to a different cluster. It may have been restored by
    /// mistake, so we must not let its leader remove the addresses of the previous one.
    fn keep_all(&mut self) {
        self.given.clone_from(&self.all);
        self.members.clear();
    }

    /// Makes the leader the next node to dial, unless we are already talking to it or have just
    /// tried it. Returns true if we should go there.
    fn redirect(&mut self, info: &ServerInfo) -> bool {
        let leader = info.leader.filter(|leader| *leader != info.node);
        let address = leader.and_then(|leader| info.addresses.get(&leader));
        let untried = address.filter(|address| self.tried_leader.as_ref() != Some(address));
        self.tried_leader = untried.cloned();
        untried.is_some_and(|address| self.dial_next(address))
    }

    /// Makes this the next address to dial. Returns false if we don't know the address.
    fn dial_next(&mut self, address: &str) -> bool {
        let position = self.all.iter().position(|known| known == address);
        self.next = position.unwrap_or(self.next);
        position.is_some()
    }
}

impl<T: Clone> Session<T> {
    /// Creates a client for the cluster with these nodes. It does not dial until there is a call.
    pub fn new(
        routing: Routing, addresses: Vec<String>, cluster_name: Option<String>,
    ) -> Session<T> {
        Session::with_known(routing, addresses, Arc::new(KnownCluster::new(cluster_name)))
    }

    /// Creates another session for the same client. The two share what they learn about the
    /// cluster.
    pub fn sibling(&self, routing: Routing) -> Session<T> {
        Session::with_known(routing, self.addresses.given.clone(), self.known.clone())
    }

    /// Creates a [sibling](Self::sibling) that only talks to the node at `address`.
    pub fn direct_sibling(&self, address: &str) -> Session<T> {
        Session::with_known(Routing::Direct, vec![address.into()], self.known.clone())
    }

    /// Whether calls are waiting for a node that has not answered our ping. For as long as this is
    /// true, run a [scout](Self::scout).
    pub fn needs_scout(&self, now: Duration) -> bool {
        let answer_is_due = self.patience() / 2 + self.timeouts.client_tick + self.round_trip;
        self.routing == Routing::Leader
            && self.link == Link::Up
            && !self.calls.is_empty()
            && self.addresses.all.len() > 1
            && now.saturating_sub(self.heard_at) > answer_is_due
    }

    /// Creates a [sibling](Self::sibling) that tries the other members first. Begin a
    /// [`Request::Status`] in it, so that it connects to one of them, and ignore the outcome. Nodes
    /// tell their clients of each new leader, so it does not have to ask again.
    pub fn scout(&self) -> Session<T> {
        let mut others = self.addresses.all.clone();
        others.retain(|address| *address != self.addresses.current);
        Session::with_known(Routing::Nearest, others, self.known.clone())
    }

    fn with_known(
        routing: Routing, addresses: Vec<String>, known: Arc<KnownCluster>,
    ) -> Session<T> {
        let timeouts = Timeouts::DEFAULT;
        Session {
            output: Vec::new(),
            ended: Vec::new(),
            addresses: Addresses {
                all: addresses.clone(),
                given: addresses,
                ..Addresses::default()
            },
            routing,
            known,
            lineage: Lineage::default(),
            node: NodeID::default(),
            term: 0,
            seen: 0,
            dialed_at: Duration::ZERO,
            round_trip: Duration::ZERO,
            dial_patience: routing.patience(&timeouts),
            link: Link::Down,
            heard_at: Duration::ZERO,
            failing_since: None,
            met_successor_at: None,
            error: None,
            id: None,
            used_at: 0,
            abandoned: None,
            opening: Interval::default(),
            commands_wait: false,
            calls: BTreeMap::new(),
            latest_tag: 0,
            sent: 0,
            due: None,
            pings: Interval::default(),
            progress_logs: Interval::default(),
            malformed: Warning::default(),
            timeouts,
        }
    }

    /// When [`poll`](Self::poll) must be called next, or `None` if no call is in flight.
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

    /// What the client has learned about its cluster.
    pub fn known(&self) -> &Arc<KnownCluster> {
        &self.known
    }

    /// The addresses at which we may find a node.
    pub fn addresses(&self) -> &[String] {
        &self.addresses.all
    }

    /// Takes the user's addresses again, including any that we forgot when their member was
    /// removed.
    pub fn reset_given(&mut self, addresses: Vec<String>) {
        self.addresses.given = addresses;
        self.addresses.learn(BTreeMap::new(), false);
    }

    /// Records the addresses of the members. If the list comes from a leader, this also forgets
    /// members that were removed.
    pub fn learn(&mut self, members: BTreeMap<NodeID, String>, is_from_leader: bool) {
        if matches!(self.routing, Routing::Leader | Routing::Nearest) {
            self.known.learn(members.clone(), is_from_leader);
            self.addresses.learn(members, is_from_leader);
        }
    }

    /// Starts a call, and returns its tag.
    pub fn begin(&mut self, now: Now, caller: T, request: Request) -> u64 {
        if let Request::Command { .. } = request {
            // The cluster forgets an idle session after a day, so we replace ours well before then.
            // We can only do that if no command is still in flight in the old one, because the
            // cluster only deduplicates and orders the commands within a session.
            let idle = Duration::from_micros(now.wall.saturating_sub(self.used_at));
            if idle > self.timeouts.idle_session
                && self.abandoned.is_none()
                && !self.calls.values().any(Pending::is_command)
            {
                self.id = None;
            }
            self.used_at = now.wall;
        }
        self.latest_tag += 1;
        let now = now.monotonic;
        let call = Pending {
            caller,
            request,
            delivery: Delivery::Unsent,
            began_at: now,
            wait_ends_at: None,
            obstacle: None,
            is_running: false,
        };
        self.calls.insert(self.latest_tag, call);
        if self.due.is_none() {
            self.due = Some(now);
            // The node had nothing to say while we were idle, so its silence only counts from now.
            self.heard_at = now;
        }
        // Another connection of this client may have seen a restore since our handshake.
        if self.link == Link::Up
            && let Err(reason) = self.known.check_lineage(&self.lineage)
        {
            self.leave(now, Departure::Unusable, reason);
        }
        self.write_call(now, self.latest_tag);
        self.latest_tag
    }

    /// Starts a wait for a call. If the call has no outcome after `timeout`, the caller gets
    /// `NotDone` or `Unknown`, at most [`Timeouts::client_tick`] late.
    pub fn wait(&mut self, now: Duration, tag: u64, timeout: Duration) {
        if let Some(call) = self.calls.get_mut(&tag) {
            call.wait_ends_at = Some(now + timeout.min(MAX_TIMEOUT));
        }
    }

    /// Stops sending a call, and forgets it. Anything that was already sent may still take effect.
    pub fn cancel(&mut self, tag: u64) {
        let Some(call) = self.calls.remove(&tag) else { return };
        if call.is_command() && call.delivery != Delivery::Unsent {
            self.abandoned = self.abandoned.max(Some(tag));
        }
    }

    /// Whether we are waiting for a dial to this address.
    pub fn is_dialing(&self, address: &str) -> bool {
        self.link == Link::Dialing && self.addresses.current == address
    }

    /// Says which dial has succeeded, ahead of [`connected`](Self::connected). It may be an earlier
    /// one than the latest. `began` is when its lookup was over, which is no part of a round trip.
    pub fn dial_succeeded(&mut self, address: String, began: Duration) {
        self.addresses.current = address;
        self.dialed_at = began;
    }

    /// Reports that we have connected to the address that [`poll`](Self::poll) returned.
    pub fn connected(&mut self, now: Duration, is_encrypted: bool) {
        self.link = Link::Handshake { is_encrypted };
        self.round_trip = now.saturating_sub(self.dialed_at);
        // On a slow link, give the next dial a few times as long as this one took. The factor is an
        // arbitrary margin for jitter.
        self.dial_patience = self.routing.patience(&self.timeouts).max(3 * self.round_trip);
        self.heard_at = now;
        self.failing_since = None;
        self.ping();
    }

    /// Reports that the connection has closed or could not be opened. We try again after a short
    /// pause.
    pub fn disconnected(&mut self, now: Duration, reason: &str) {
        self.leave(now, Departure::Lost, reason);
    }

    /// Ends the connection, and prepares to dial again.
    fn leave(&mut self, now: Duration, departure: Departure, reason: &str) {
        if departure == Departure::Lost {
            for (_, call) in self.calls.extract_if(.., |_, call| call.is_running) {
                self.ended.push((call.caller, Err(CallError::NotDone(LOST_WHILE_RUNNING.into()))));
            }
        }
        for call in self.calls.values_mut() {
            call.is_running = false;
        }
        let error = format!("{}: {reason}", self.addresses.current);
        log::debug!("left {error}");
        self.error = Some(error);
        self.link = Link::Down;
        self.output.clear();
        self.poll_soon(now);
        if departure == Departure::Redirected {
            self.addresses.referrer = Some(self.addresses.current.clone());
        } else if let Some(referrer) = self.addresses.referrer.take() {
            self.addresses.dial_next(&referrer);
        }
        if self.routing == Routing::Direct {
            for call in take(&mut self.calls).into_values() {
                let error = match call.request {
                    Request::Admin(_) if call.delivery != Delivery::Unsent => CallError::Unknown,
                    _ => CallError::NotDone(reason.into()),
                };
                self.ended.push((call.caller, Err(error)));
            }
        }
    }

    /// Reports that the node has sent or accepted bytes, so it does not count as silent.
    pub fn heard(&mut self, now: Duration) {
        self.heard_at = now;
    }

    fn ping(&mut self) {
        Handshake::Client.write(&mut self.output);
    }

    fn poll_soon(&mut self, now: Duration) {
        let soon = now + self.timeouts.retry;
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
    }

    /// Handles the complete frames at the start of `input`, and returns how many bytes they took
    /// up.
    pub fn receive(&mut self, now: Duration, input: &[u8]) -> usize {
        self.heard_at = now;
        let mut used = 0;
        if let Err(Malformed(what)) = self.handle_frames(now, input, &mut used) {
            let node = &self.addresses.current;
            self.malformed.warn(now, &format!("closed a connection with {node} that sent {what}"));
            self.leave(now, Departure::Lost, &format!("the node sent {what}"));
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
                _ => return Err(Malformed("something that is not a reply".into())),
            }
        }
        Ok(())
    }

    /// Fails unless we may use this node. `known_cluster` explains the rules.
    fn accept(&mut self, now: Duration, info: &ServerInfo) -> Result<(), String> {
        let at = &self.addresses.current;
        let has_our_name = self.known.name().as_ref() == Some(&info.cluster_name);
        // `bootstrap --in-place` changes the cluster of the very node that it is waiting for.
        let is_same_node = self.routing == Routing::Direct && self.link == Link::Up;
        if has_our_name
            && !is_same_node
            && self.known.is_successor(&info.lineage, at, &info.addresses)?
        {
            let since = *self.met_successor_at.get_or_insert(now);
            if now - since < self.timeouts.request {
                return Err("it was restored from a backup, and the original may be running".into());
            }
        }
        self.known.accept(&info.cluster_name, &info.lineage)?;
        self.known.learn_place(at, info.node, &info.addresses);
        self.met_successor_at.take_if(|_| info.leader.is_some());
        Ok(())
    }

    fn handle_handshake(&mut self, now: Duration, info: &ServerInfo) {
        if let Err(reason) = self.accept(now, info) {
            return self.leave(now, Departure::Lost, &reason);
        }
        if let Some(found) = info.lineage.cluster {
            // The log of a restored cluster starts again at index 1. If we kept `seen`, our stale
            // reads would wait for an index that it may not reach for a long time.
            if self.lineage.cluster.is_some_and(|known| known != found) {
                self.seen = 0;
                self.addresses.keep_all();
            }
            self.lineage.clone_from(&info.lineage);
        }
        self.learn(info.addresses.clone(), info.leader == Some(info.node));
        // Only a new term gives a failing node another chance, because it may bring a leader. A
        // node that throttles us sends handshakes too, and those must not keep us here. Once it has
        // turned our oldest command away, it has to read and turn away all the later ones before it
        // gets to the one that we resent. A new connection skips that backlog.
        if info.term != self.term {
            self.failing_since = None;
        }
        self.node = info.node;
        self.term = info.term;
        if let Some(leader) = info.leader {
            self.known.learn_leader(leader, info.term);
        }
        if self.link == Link::Up {
            return;
        }
        self.addresses.referrer = None;
        if self.routing == Routing::Leader && self.addresses.redirect(info) {
            return self.leave(now, Departure::Redirected, "another node is the leader");
        }
        self.link = Link::Up;
        self.opening = Interval::default();
        for call in self.calls.values_mut() {
            call.delivery.schedule_resend();
        }
        self.write_calls(now);
    }

    fn handle_reply(&mut self, now: Duration, tag: u64, index: Index, code: Code, body: &[u8]) {
        self.track_failures(now, tag, code);
        match tag {
            OPEN => self.handle_open_reply(now, code, body),
            _ => self.handle_call_reply(now, tag, index, code, body),
        }
    }

    /// Notes whether the node is turning us away, so that `check_health` can move on from it.
    fn track_failures(&mut self, now: Duration, tag: u64, code: Code) {
        if matches!(code, Code::Retry | Code::NoLeader) {
            // If we left while the node is working on our oldest command, we would lose its result.
            // With a slow disk and a log that is often full, that could happen to every command.
            let oldest = self.calls.iter().find(|(_, call)| call.is_command());
            let is_holding_us_up = tag == OPEN || oldest.is_none_or(|(oldest, _)| *oldest == tag);
            if is_holding_us_up && self.failing_since.is_none() {
                self.failing_since = Some(now);
                self.error = Some(format!("{}: {ACCEPTS_NO_CALLS}", self.addresses.current));
            }
            self.poll_soon(now);
        } else {
            self.failing_since = None;
        }
    }

    fn handle_open_reply(&mut self, now: Duration, code: Code, body: &[u8]) {
        self.opening = Interval::default();
        // If we asked twice, the cluster has opened two sessions, and we keep the first. A call
        // that we resent in the second would not be recognized as a duplicate, and could run
        // twice.
        if code == Code::Done && self.id.is_none() {
            self.id = postcard::from_bytes(body).ok();
            self.write_calls(now);
        }
    }

    fn handle_call_reply(
        &mut self, now: Duration, tag: u64, index: Index, code: Code, body: &[u8],
    ) {
        let Some(call) = self.calls.get_mut(&tag) else { return };
        call.is_running = code == Code::Running && matches!(call.request, Request::Query { .. });
        let reason = || String::from_utf8_lossy(body).into_owned();
        let is_admin = matches!(call.request, Request::Admin(_));
        if is_admin
            && matches!(code, Code::NoLeader | Code::Blocked | Code::Unavailable | Code::Refused)
        {
            // These replies prove that this attempt had no effect. The call goes back to `Unsent`,
            // unless an earlier attempt may have had one.
            call.delivery.reject();
        }
        if code == Code::Done && call.is_command() {
            self.abandoned.take_if(|abandoned| *abandoned < tag);
        }
        // If some attempt may have taken a step, we must never report `NotDone`.
        let may_have_begun = is_admin && call.delivery != Delivery::Unsent;
        let outcome = match code {
            Code::Done => Ok(Response { result: body.to_vec(), index }),
            Code::Refused if may_have_begun => {
                call.obstacle = Some(Obstacle { code, since: now, reason: reason() });
                return self.end_wait(tag);
            }
            Code::Refused => Err(CallError::NotDone(reason())),
            Code::Invalid => Err(CallError::Invalid(reason())),
            Code::Panicked => Err(CallError::Panicked),
            Code::Expired => return self.expire_session(now, tag),
            Code::Retry | Code::NoLeader if self.routing == Routing::Direct && !may_have_begun => {
                Err(CallError::NotDone(
                    "it is busy, or has just lost the leadership: try again".into(),
                ))
            }
            Code::Retry | Code::NoLeader => {
                call.delivery.schedule_resend();
                self.commands_wait |= call.is_command();
                return;
            }
            Code::Running => return,
            Code::NotYet => return self.write_call(now, tag),
            Code::InProgress | Code::Blocked | Code::Unavailable => {
                return self.continue_change(now, tag, code, reason());
            }
        };
        if let Some(call) = self.calls.remove(&tag) {
            self.ended.push((call.caller, outcome));
        }
    }

    /// Handles a reply that says that a membership change is not complete. We ask again, unless it
    /// has been stuck on the same obstacle for too long.
    fn continue_change(&mut self, now: Duration, tag: u64, code: Code, reason: String) {
        let Some(call) = self.calls.get_mut(&tag) else { return };
        let period = self.timeouts.request;
        if now.saturating_sub(call.began_at) > period && self.progress_logs.fire_if_due(now, period)
        {
            info!("still waiting: {reason}");
        }
        let since = match call.obstacle.take() {
            Some(earlier) if earlier.code == code && code != Code::InProgress => earlier.since,
            _ => now,
        };
        call.obstacle = Some(Obstacle { code, since, reason });
        call.delivery.schedule_resend();
        let Timeouts { blocked, unavailable, .. } = self.timeouts;
        if now - since > if code == Code::Unavailable { unavailable } else { blocked } {
            self.end_wait(tag);
        } else if now - since < self.timeouts.client_tick {
            // The change is making progress, or the obstacle is new and may be gone in a moment,
            // so ask again soon. Once an obstacle has lasted, the regular tick is often enough.
            self.poll_soon(now);
        }
    }

    /// Handles the reply that the cluster has forgotten our session, which came for the call
    /// `expired`.
    ///
    /// If we only sent that call once, we know that it was not applied, and neither was any call
    /// that we first sent after it. Those can safely move to a new session. All other commands that
    /// we have sent may have been applied, so they end as `Expired`.
    fn expire_session(&mut self, now: Duration, expired: u64) {
        let first_not_done = match self.calls.get(&expired).map(|call| call.delivery) {
            Some(Delivery::Sent { position }) => position,
            _ => u64::MAX,
        };
        for (tag, mut call) in take(&mut self.calls) {
            match call.delivery {
                _ if !call.is_command() => {}
                Delivery::Unsent => {}
                Delivery::Sent { position } if position >= first_not_done => call.delivery.reject(),
                _ => {
                    self.ended.push((call.caller, Err(CallError::Expired)));
                    continue;
                }
            }
            self.calls.insert(tag, call);
        }
        self.id = None;
        // Reconnect, so that further replies about the old session are not taken for the new one.
        self.leave(now, Departure::Unusable, "the cluster has forgotten this client");
    }

    /// Ends the waits that have timed out, and resends calls. If this returns an address, dial it.
    /// You may abandon a dial that is still in progress, or let the two race.
    pub fn poll(&mut self, now: Duration) -> Option<String> {
        self.due.take_if(|due| *due <= now)?;
        let is_overdue = |call: &Pending<T>| call.wait_ends_at.is_some_and(|at| at <= now);
        let overdue = self.calls.iter().filter(|(_, call)| is_overdue(call));
        for tag in overdue.map(|(tag, _)| *tag).collect::<Vec<_>>() {
            self.end_wait(tag);
        }
        if self.calls.is_empty() {
            return None;
        }
        self.due = Some(now + self.timeouts.client_tick);
        self.check_health(now);
        self.report_outage(now);
        self.write_calls(now);
        if self.link != Link::Down {
            return None;
        }
        // A sibling session may know of members that we have never heard of.
        if self.routing != Routing::Direct {
            self.addresses.learn(self.known.members(), false);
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

    /// Ends the wait for a call that has no result. If the call cannot have had an effect, we
    /// report `NotDone`, and withdraw the call so that this stays true. Otherwise the call
    /// continues.
    fn end_wait(&mut self, tag: u64) {
        let Some(call) = self.calls.get_mut(&tag) else { return };
        let obstacle = call.obstacle.as_ref().map(|obstacle| obstacle.reason.clone());
        if call.delivery != Delivery::Unsent {
            if call.wait_ends_at.take().is_some() {
                if let Some(reason) = obstacle {
                    warn!("the change may still complete, so check the status: {reason}");
                }
                self.ended.push((call.caller.clone(), Err(CallError::Unknown)));
            }
            return;
        }
        let caller = call.caller.clone();
        let reason = obstacle.unwrap_or_else(|| self.describe_outage());
        self.ended.push((caller, Err(CallError::NotDone(reason))));
        self.calls.remove(&tag);
    }

    /// Explains why our calls are not getting through, as far as we know.
    fn describe_outage(&self) -> String {
        match &self.error {
            Some(error) => format!("no leader could be reached; {error}"),
            None => "no leader could be reached".into(),
        }
    }

    /// Logs why an administrative request is not getting through. Such a request may wait for many
    /// minutes, so an operator who has mistyped an address would otherwise see nothing at all.
    fn report_outage(&mut self, now: Duration) {
        if self.link == Link::Up && self.failing_since.is_none() {
            return;
        }
        let period = self.timeouts.request;
        let is_overdue = |call: &Pending<T>| {
            matches!(call.request, Request::Admin(_)) && now.saturating_sub(call.began_at) > period
        };
        if self.calls.values().any(is_overdue) && self.progress_logs.fire_if_due(now, period) {
            warn!("still waiting: {}", self.describe_outage());
        }
    }

    /// [`Routing::patience`], with an allowance for a slow link.
    fn patience(&self) -> Duration {
        self.routing.patience(&self.timeouts) + 2 * self.round_trip
    }

    /// Moves on from a node that is silent or cannot serve our calls.
    fn check_health(&mut self, now: Duration) {
        // If the cluster is behind NAT, dialing a member's internal address just hangs. So if there
        // is another address to try, we move on without waiting for the dial to time out.
        // `dial_patience` doubles each time, or we could never connect over a slow network.
        let is_overdue = now.saturating_sub(self.dialed_at) >= self.dial_patience;
        if self.link == Link::Dialing && is_overdue && self.addresses.all.len() > 1 {
            self.dial_patience *= 2;
            return self.leave(now, Departure::Lost, "it is not responding");
        }
        let timeout = self.patience();
        // A node answers a plain handshake in one round trip, so one `timeout` is enough for that.
        // We wait three times as long in the other cases: TLS needs more round trips, a direct
        // session has no other node to try, and on an established connection we first ping the node
        // and wait for its answer.
        let max_silence = match self.link {
            Link::Down | Link::Dialing => return,
            Link::Handshake { is_encrypted: false } if self.routing != Routing::Direct => timeout,
            Link::Handshake { .. } | Link::Up => SILENCE_FACTOR * timeout,
        };
        let silence = now.saturating_sub(self.heard_at);
        if silence > max_silence {
            self.leave(now, Departure::Lost, "the node is not responding");
        } else if let Some(since) = self.failing_since {
            if now - since > timeout {
                self.leave(now, Departure::Unusable, ACCEPTS_NO_CALLS);
            }
        } else if silence > timeout / 2 && self.pings.fire_if_due(now, self.timeouts.client_tick) {
            self.ping();
        }
        if self.needs_scout(now) {
            self.follow_scout(now);
        }
    }

    /// Leaves a silent node for the leader that has replaced it, if there is one.
    fn follow_scout(&mut self, now: Duration) {
        let successor = self.known.leader_after(self.term).filter(|leader| *leader != self.node);
        let Some(successor) = successor else {
            // The scout cannot wake us, so we have to keep looking.
            return self.poll_soon(now);
        };
        self.leave(
            now,
            Departure::Lost,
            "the node is not responding, and another one has been elected",
        );
        if let Some(address) = self.known.members().get(&successor) {
            self.addresses.dial_next(address);
        }
    }

    /// Writes the frames of all calls that have to be sent or resent.
    fn write_calls(&mut self, now: Duration) {
        self.commands_wait = false;
        let due = self.calls.iter().filter(|(_, call)| call.delivery.is_due());
        for tag in due.map(|(tag, _)| *tag).collect::<Vec<_>>() {
            self.write_call(now, tag);
        }
    }

    /// Writes the frame of one call, unless it has to wait for a connection, a session or an
    /// earlier command.
    fn write_call(&mut self, now: Duration, tag: u64) {
        let Some(call) = self.calls.get(&tag).filter(|_| self.link == Link::Up) else { return };
        let output = &mut self.output;
        match (&call.request, self.id) {
            (Request::Command { .. }, None) => {
                if self.opening.fire_if_due(now, self.timeouts.open_session) {
                    write_value(output, Kind::Command, OPEN, &Command::Open);
                }
                return;
            }
            (Request::Command { .. }, _) if self.commands_wait => return,
            (Request::Command { method, arguments, key }, Some(session)) => {
                // `answered` is our oldest command in flight, so the cluster can drop the results
                // of all earlier ones. `previous` is the command in flight just before this one, or
                // 0 if there is none. The cluster only runs this one after `previous`, which keeps
                // our writes in order even if one of them gets lost.
                let first = self.calls.iter().find(|(_, call)| call.is_command());
                let answered = first.map_or(tag, |(first, _)| *first);
                let mut earlier = self.calls.range(..tag).rev();
                let previous = earlier.find(|(_, call)| call.is_command());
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
            (Request::Status, _) => write_value(output, Kind::Status, tag, &None::<NodeID>),
            (Request::StatusOf(node), _) => write_value(output, Kind::Status, tag, &Some(node)),
            (Request::Upload { file, bytes }, _) => {
                write_value(output, Kind::Upload, tag, &Chunk { file: file.clone(), bytes });
            }
            (Request::Backup { needs_leader }, _) => {
                write_value(output, Kind::Backup, tag, needs_leader);
            }
            (Request::Fetch { name, offset }, _) => {
                write_value(output, Kind::Fetch, tag, &Fetch { name, offset: *offset });
            }
        }
        let Some(call) = self.calls.get_mut(&tag) else { return };
        call.delivery = match call.delivery {
            Delivery::Unsent => Delivery::Sent { position: self.sent },
            _ => Delivery::Resent,
        };
        self.sent += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: Duration = Duration::ZERO;

    fn client() -> Session<()> {
        Session::new(Routing::Leader, vec!["one:1".into(), "two:1".into()], None)
    }

    fn command(client: &mut Session<()>, wall: u64) -> u64 {
        let request = Request::Command { method: "draw".into(), arguments: Vec::new(), key: None };
        client.begin(Now { monotonic: ZERO, wall }, (), request)
    }

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Connects the client to a node, and opens its session.
    fn connect(client: &mut Session<()>, now: Duration) {
        client.connected(now, false);
        client.handle_handshake(now, &ServerInfo::default());
        client.handle_reply(now, OPEN, 0, Code::Done, &[7]);
    }

    /// Takes the tags of the calls that the client has sent.
    fn sent(client: &mut Session<()>) -> Vec<u64> {
        let output = take(&mut client.output);
        let mut rest = &output[..];
        let mut tags = Vec::new();
        while let Ok(Some(frame)) = Frame::read(rest) {
            rest = &rest[frame.length()..];
            tags.extend((frame.tag != OPEN).then_some(frame.tag));
        }
        tags
    }

    fn outcomes(client: &mut Session<()>) -> Vec<Outcome> {
        take(&mut client.ended).into_iter().map(|((), outcome)| outcome).collect()
    }

    #[test]
    fn a_client_asks_to_be_polled_every_tick_although_nobody_waits_for_its_calls() {
        // The driver sends the output after each poll, and nothing else sends such a call.
        let mut client = client();
        connect(&mut client, ZERO);
        command(&mut client, 0);
        client.poll(ZERO);
        sent(&mut client);
        let second = command(&mut client, 0);
        let tick = client.timeouts.client_tick;
        assert_eq!(client.deadline(), Some(tick));
        client.poll(tick);
        assert_eq!(sent(&mut client), [second]);
        assert_eq!(client.deadline(), Some(2 * tick));
    }

    #[test]
    fn a_call_goes_on_after_a_wait_has_run_out() {
        let mut client = client();
        let tag = command(&mut client, 0);
        connect(&mut client, ZERO);
        assert_eq!(sent(&mut client), [tag]);
        client.wait(ZERO, tag, millis(100));
        client.poll(millis(100));
        assert_eq!(outcomes(&mut client), [Err(CallError::Unknown)]);

        // Nobody is waiting now, but the next node still gets the call, ahead of a later one.
        client.disconnected(millis(150), "reset");
        let later = command(&mut client, 0);
        client.poll(millis(200));
        connect(&mut client, millis(200));
        assert_eq!(sent(&mut client), [tag, later]);
        assert_eq!(outcomes(&mut client), []);
        client.handle_reply(millis(200), tag, 5, Code::Done, b"result");
        assert_eq!(outcomes(&mut client), [Ok(Response { result: b"result".into(), index: 5 })]);
    }

    #[test]
    fn a_client_does_not_go_back_to_the_machines_from_before_a_restore() {
        let (old, new) = (1, 2);
        let node = |cluster| ServerInfo {
            lineage: Lineage { cluster: Some(cluster), predecessors: (old..cluster).collect() },
            ..ServerInfo::default()
        };
        let current = node(new);
        for (next, is_used) in [(node(old), false), (node(new), true)] {
            let mut client = client();
            client.connected(ZERO, false);
            client.handle_handshake(ZERO, &current);
            client.disconnected(ZERO, "reset");
            client.poll(millis(200));
            client.connected(millis(200), false);
            client.handle_handshake(millis(200), &next);
            assert_eq!(client.link == Link::Up, is_used, "{next:?}");
        }
    }

    #[test]
    fn a_call_that_has_ended_as_not_done_is_never_sent() {
        let mut client = client();
        let tag = command(&mut client, 0);
        client.poll(millis(60_000));
        assert_eq!(outcomes(&mut client), [], "only a wait can run out");
        client.wait(millis(60_000), tag, millis(100));
        client.poll(millis(60_100));
        assert!(matches!(outcomes(&mut client)[..], [Err(CallError::NotDone(_))]));
        client.wait(millis(60_100), tag, millis(100));
        connect(&mut client, millis(60_100));
        assert_eq!(sent(&mut client), []);
    }

    #[test]
    fn a_call_that_the_leader_turns_away_is_not_blamed_on_the_redirect() {
        let mut client = client();
        let tag = command(&mut client, 0);
        client.wait(ZERO, tag, millis(200));
        let addresses = (1..).map(NodeID).zip(client.addresses.all.clone()).collect();
        let leader = Some(NodeID(2));
        let mut info = ServerInfo { leader, addresses, ..ServerInfo::default() };
        for (node, now) in [(1, ZERO), (2, millis(100))] {
            info.node = NodeID(node);
            client.poll(now);
            client.connected(now, false);
            client.handle_handshake(now, &info);
        }
        client.handle_reply(millis(100), OPEN, 0, Code::Retry, b"");
        client.poll(millis(200));
        let reason = format!("no leader could be reached; two:1: {ACCEPTS_NO_CALLS}");
        assert_eq!(outcomes(&mut client), [Err(CallError::NotDone(reason))]);
    }

    #[test]
    fn a_bootstrap_that_may_have_reached_the_founder_never_ends_as_not_done() {
        use crate::proto::message::BootstrapRequest;
        for codes in [&[Code::Retry][..], &[Code::InProgress, Code::NoLeader]] {
            let mut client = Session::new(Routing::Direct, vec!["one:1".into()], None);
            let request = Request::Admin(AdminRequest::Bootstrap(BootstrapRequest::new(1)));
            let tag = client.begin(Now { monotonic: ZERO, wall: 0 }, (), request);
            connect(&mut client, ZERO);
            assert_eq!(sent(&mut client), [tag]);
            let mut now = ZERO;
            for code in codes {
                client.handle_reply(now, tag, 0, *code, b"");
                now += millis(100);
                client.poll(now);
                assert_eq!((outcomes(&mut client), sent(&mut client)), (vec![], vec![tag]));
            }
            client.disconnected(now, "reset");
            assert_eq!(outcomes(&mut client), [Err(CallError::Unknown)]);
        }
    }

    #[test]
    fn a_corrupt_reply_is_not_believed_and_its_call_is_sent_again() {
        let mut client = client();
        connect(&mut client, ZERO);
        let tag = command(&mut client, 0);
        let mut reply = Vec::new();
        write_value(&mut reply, Kind::Reply, tag, &[Code::Done as u8, 100]);
        *reply.last_mut().unwrap() ^= 1;
        client.receive(ZERO, &reply);
        assert_eq!(outcomes(&mut client), []);
        assert!(!client.is_connected());
        connect(&mut client, ZERO);
        assert_eq!(sent(&mut client), [tag]);
    }

    #[test]
    fn a_cancelled_call_is_not_sent_again() {
        let mut client = client();
        let [cancelled, kept] = [0, 0].map(|wall| command(&mut client, wall));
        connect(&mut client, ZERO);
        client.cancel(cancelled);
        client.disconnected(ZERO, "reset");
        connect(&mut client, ZERO);
        assert_eq!(sent(&mut client), [kept]);
    }

    #[test]
    fn an_idle_session_is_kept_until_a_cancelled_write_can_no_longer_be_applied() {
        let mut client = client();
        let long_pause = client.timeouts.idle_session.as_micros() as u64 + 1;
        connect(&mut client, ZERO);
        let cancelled = command(&mut client, 0);
        client.cancel(cancelled);
        let later = command(&mut client, long_pause);
        assert_eq!(client.id, Some(7));
        client.handle_reply(ZERO, later, 5, Code::Done, b"");
        command(&mut client, 2 * long_pause);
        assert_eq!(client.id, None);
    }

    fn query(client: &mut Session<()>) -> u64 {
        let consistency = Consistency::Leader;
        let request = Request::Query { method: "sum".into(), arguments: Vec::new(), consistency };
        client.begin(Now::default(), (), request)
    }

    #[test]
    fn a_slow_query_that_was_running_when_its_node_was_lost_is_not_sent_again() {
        let mut client = client();
        connect(&mut client, ZERO);
        let [quick, running, turned_away] = [(); 3].map(|()| query(&mut client));
        client.handle_reply(ZERO, running, 0, Code::Running, b"");
        client.handle_reply(ZERO, turned_away, 0, Code::Running, b"");
        client.handle_reply(ZERO, turned_away, 0, Code::Retry, b"");
        assert_eq!(outcomes(&mut client), []);
        client.disconnected(ZERO, "reset");
        assert!(matches!(outcomes(&mut client)[..], [Err(CallError::NotDone(_))]));
        connect(&mut client, ZERO);
        assert_eq!(sent(&mut client), [quick, turned_away]);
    }

    #[test]
    fn a_client_stays_with_a_node_that_has_accepted_its_oldest_command() {
        let mut client = client();
        connect(&mut client, ZERO);
        let read = query(&mut client);
        command(&mut client, 0);
        let later = command(&mut client, 0);
        for tag in [read, later] {
            client.handle_reply(ZERO, tag, 0, Code::Retry, b"");
        }
        client.poll(millis(400));
        assert!(client.is_connected());
    }

    #[test]
    fn signs_of_life_do_not_keep_a_client_whose_oldest_command_was_turned_away() {
        for (term, stays) in [(0, false), (1, true)] {
            let mut client = client();
            connect(&mut client, ZERO);
            let oldest = command(&mut client, 0);
            client.handle_reply(ZERO, oldest, 0, Code::Retry, b"");
            client.handle_handshake(millis(200), &ServerInfo { term, ..ServerInfo::default() });
            client.poll(millis(400));
            assert_eq!(client.is_connected(), stays);
        }
    }

    #[test]
    fn a_slow_query_goes_along_when_the_client_leaves_a_node_that_is_alive() {
        let mut client = client();
        connect(&mut client, ZERO);
        let slow = query(&mut client);
        let write = command(&mut client, 0);
        client.handle_reply(ZERO, slow, 0, Code::Running, b"");
        client.handle_reply(ZERO, write, 0, Code::NoLeader, b"");
        client.poll(millis(400));
        assert!(!client.is_connected());
        client.disconnected(millis(400), "the next node is down");
        connect(&mut client, millis(500));
        assert_eq!(sent(&mut client), [slow, write]);
    }

    #[test]
    fn a_refused_change_is_not_done_only_if_no_earlier_attempt_can_take_effect() {
        for loses_an_attempt in [false, true] {
            let mut client = client();
            let request = Request::Admin(AdminRequest::Remove { node: NodeID(1) });
            let tag = client.begin(Now::default(), (), request);
            client.wait(ZERO, tag, Duration::MAX);
            connect(&mut client, ZERO);
            if loses_an_attempt {
                connect(&mut client, ZERO);
            }
            client.handle_reply(ZERO, tag, 0, Code::Refused, b"no");
            let error = match loses_an_attempt {
                true => CallError::Unknown,
                false => CallError::NotDone("no".into()),
            };
            assert_eq!(outcomes(&mut client), [Err(error)]);
        }
    }

    #[test]
    fn a_client_behind_nat_soon_goes_back_to_the_node_that_it_can_reach() {
        let mut client = Session::new(Routing::Leader, vec!["mapped:1".into()], None);
        let tag = command(&mut client, 0);
        let addresses = (1..=3).map(|node| (NodeID(node), format!("inside:{node}"))).collect();
        let info = ServerInfo {
            node: NodeID(3),
            leader: Some(NodeID(1)),
            addresses,
            ..ServerInfo::default()
        };
        assert_eq!(client.poll(ZERO).as_deref(), Some("mapped:1"));
        client.connected(ZERO, false);
        client.handle_handshake(ZERO, &info);
        assert_eq!(client.poll(millis(100)).as_deref(), Some("inside:1"));
        assert_eq!(client.poll(millis(300)), None);
        assert_eq!(client.poll(millis(400)).as_deref(), Some("mapped:1"));
        client.connected(millis(400), false);
        client.handle_handshake(millis(400), &info);
        client.handle_reply(millis(400), OPEN, 0, Code::Done, &[7]);
        assert_eq!(sent(&mut client), [tag]);
    }

    /// The handshake of a member of a cluster of three.
    fn member(node: u64, leader: u64, term: Term) -> ServerInfo {
        ServerInfo {
            lineage: Lineage { cluster: Some(1), ..Lineage::default() },
            node: NodeID(node),
            leader: Some(NodeID(leader)),
            term,
            addresses: (1..)
                .map(NodeID)
                .zip(["one:1", "two:1", "three:1"].map(Into::into))
                .collect(),
            ..ServerInfo::default()
        }
    }

    /// A client that has sent a command to node 1, which leads term 5.
    fn waiting_client() -> Session<()> {
        let mut client = client();
        command(&mut client, 0);
        assert_eq!(client.poll(ZERO).as_deref(), Some("one:1"));
        client.connected(ZERO, false);
        client.handle_handshake(ZERO, &member(1, 1, 5));
        client.handle_reply(ZERO, OPEN, 0, Code::Done, &[7]);
        client.output.clear();
        client
    }

    #[test]
    fn a_client_leaves_a_silent_leader_as_soon_as_its_scout_hears_of_a_successor() {
        let mut client = waiting_client();
        client.poll(millis(200));
        assert!(!client.needs_scout(millis(200)));
        client.poll(millis(300));
        assert!(client.needs_scout(millis(300)));

        let mut scout = client.scout();
        scout.begin(Now::default(), (), Request::Status);
        assert_eq!(scout.poll(ZERO).as_deref(), Some("two:1"));
        scout.handle_handshake(ZERO, &member(2, 3, 6));
        assert_eq!(client.poll(millis(310)).as_deref(), Some("three:1"));
        assert!(!client.needs_scout(millis(310)));
    }

    #[test]
    fn a_client_stays_with_a_slow_leader_that_has_not_been_replaced() {
        let has_not_changed = member(2, 1, 5);
        let is_out_of_date = member(2, 3, 4);
        let was_elected_again = member(2, 1, 6);
        let is_campaigning = ServerInfo { leader: None, ..member(2, 2, 6) };
        for news in [has_not_changed, is_out_of_date, was_elected_again, is_campaigning] {
            let mut client = waiting_client();
            client.scout().handle_handshake(ZERO, &news);
            client.poll(millis(800));
            assert!(client.is_up(), "{news:?}");
        }
    }

    #[test]
    fn a_client_stays_with_a_slow_follower_while_the_leader_is_the_same() {
        let mut client = waiting_client();
        client.handle_handshake(ZERO, &member(2, 1, 5));
        client.poll(millis(800));
        assert!(client.is_up());
    }

    #[test]
    fn a_client_whose_pings_are_answered_needs_no_scout() {
        let mut client = waiting_client();
        for now in (100..3_000).step_by(100).map(millis) {
            assert!(!client.needs_scout(now), "{now:?}");
            client.poll(now);
            if !take(&mut client.output).is_empty() {
                client.heard(now);
            }
        }
    }

    #[test]
    fn a_term_from_before_a_restore_does_not_make_a_client_leave() {
        let mut client = waiting_client();
        client.scout().handle_handshake(ZERO, &member(2, 3, 6));
        let lineage = Lineage { cluster: Some(2), predecessors: vec![1] };
        client.known.expect_restore();
        client.handle_handshake(ZERO, &ServerInfo { lineage, ..member(1, 1, 2) });
        client.poll(millis(800));
        assert!(client.is_up());
    }

    /// The handshake of the leader of a cluster with these members. Cluster 2 was restored from 1.
    fn leader_of(cluster: u8, members: &[&str]) -> ServerInfo {
        let mut info = ServerInfo { node: NodeID(1), leader: Some(NodeID(1)), ..member(1, 1, 1) };
        info.addresses = (1..).map(NodeID).zip(members.iter().map(ToString::to_string)).collect();
        info.lineage.cluster = Some(cluster.into());
        info.lineage.predecessors = (1..cluster).map(Into::into).collect();
        info
    }

    /// Whether the client stays with the node that it finds at an address after this many seconds.
    fn uses(client: &mut Session<()>, seconds: u64, at: &str, info: &ServerInfo) -> bool {
        let now = Duration::from_secs(seconds);
        client.dial_succeeded(at.into(), now);
        client.connected(now, false);
        client.handle_handshake(now, info);
        client.is_up()
    }

    #[test]
    fn a_client_ignores_a_test_of_a_backup_on_a_former_member_even_during_an_outage() {
        let mut client = client();
        assert!(uses(&mut client, 0, "b:1", &leader_of(1, &["b:1", "a:1"])));
        assert!(uses(&mut client, 1, "a:1", &leader_of(1, &["a:1"])));
        for seconds in [2, 100] {
            assert!(!uses(&mut client, seconds, "b:1", &leader_of(2, &["b:1"])));
        }
        assert!(uses(&mut client, 101, "a:1", &leader_of(1, &["a:1"])));
    }

    #[test]
    fn a_client_follows_a_restore_at_one_of_its_addresses_once_its_cluster_is_gone() {
        // It has either the address of a member, or the one that we dial.
        for (at, member) in [("other:1", "a:1"), ("balancer:1", "b:1")] {
            let mut client = client();
            let restored = leader_of(2, &[member]);
            for seconds in [0, 10] {
                assert!(uses(&mut client, seconds, "balancer:1", &leader_of(1, &["a:1"])));
                assert!(!uses(&mut client, seconds + 1, at, &restored), "ours is running");
            }
            assert!(uses(&mut client, 14, at, &restored));
        }
    }

    #[test]
    fn a_slow_lookup_does_not_make_a_client_more_patient_with_its_node() {
        let mut client = client();
        command(&mut client, 0);
        assert_eq!(client.poll(ZERO).as_deref(), Some("one:1"));
        assert_eq!(client.poll(millis(300)).as_deref(), Some("two:1"));
        client.dial_succeeded("one:1".into(), millis(10_000));
        connect(&mut client, millis(10_001));
        client.poll(millis(11_000));
        assert!(client.is_dialing("one:1"), "the node was silent for a second");
    }

    #[test]
    fn each_dial_that_is_given_up_doubles_the_time_for_the_next() {
        let mut client = client();
        command(&mut client, 0);
        let times = (0..=2200).step_by(100);
        let dials: Vec<_> = times.filter(|time| client.poll(millis(*time)).is_some()).collect();
        assert_eq!(dials, [0, 300, 900, 2100]);
    }

    #[test]
    fn a_leader_that_cannot_be_reached_gets_the_calls_through_another_node() {
        let mut client = client();
        let addresses = (1..).map(NodeID).zip(client.addresses.all.clone()).collect();
        let info = ServerInfo {
            node: NodeID(2),
            leader: Some(NodeID(1)),
            addresses,
            ..ServerInfo::default()
        };
        for was_tried in [false, true, false, true] {
            client.connected(ZERO, false);
            client.handle_handshake(ZERO, &info);
            assert_eq!(client.is_connected(), was_tried);
        }
    }

    #[test]
    fn only_a_leader_can_make_a_client_forget_an_address_that_it_was_given() {
        let mut client = client();
        client.learn((1..).map(NodeID).zip(client.addresses.all.clone()).collect(), true);
        client.learn([(NodeID(4), "joins:1".to_string())].into(), false);
        assert_eq!(client.addresses(), ["one:1", "two:1", "joins:1"]);
        client.learn([(NodeID(1), "moved:1".to_string())].into(), true);
        assert_eq!(client.addresses(), ["moved:1", "one:1"]);
    }

    #[test]
    fn a_client_stays_with_the_first_cluster_that_it_reaches() {
        let mut client = client();
        let leader_of = |cluster, addresses: &[&str]| ServerInfo {
            lineage: Lineage { cluster: Some(cluster), ..Lineage::default() },
            node: NodeID(1),
            leader: Some(NodeID(1)),
            addresses: (1..)
                .map(NodeID)
                .zip(addresses.iter().map(|address| address.to_string()))
                .collect(),
            ..ServerInfo::default()
        };
        client.handle_handshake(ZERO, &leader_of(1, &["one:1", "two:1", "three:1"]));
        assert!(client.is_up());
        client.handle_handshake(ZERO, &leader_of(2, &["one:1"]));
        assert!(!client.is_up());
        assert_eq!(client.addresses(), ["one:1", "two:1", "three:1"]);
    }

    #[test]
    fn a_session_follows_its_sibling_to_the_new_machines() {
        let leader_at = |address: &str, cluster| ServerInfo {
            lineage: Lineage { cluster: Some(cluster), predecessors: (0..cluster).collect() },
            node: NodeID(1),
            leader: Some(NodeID(1)),
            addresses: [(NodeID(1), address.to_string())].into(),
            ..ServerInfo::default()
        };
        let mut writer = client();
        let mut reader = writer.sibling(Routing::Nearest);
        reader.handle_handshake(ZERO, &leader_at("one:1", 0));
        assert!(reader.is_up());
        // The writer first gives the old cluster time to show that it is running.
        for now in [ZERO, writer.timeouts.request] {
            writer.handle_handshake(now, &leader_at("moved:1", 1));
        }

        let consistency = Consistency::Local;
        let query = Request::Query { method: "get".into(), arguments: Vec::new(), consistency };
        let tag = reader.begin(Now { monotonic: ZERO, wall: 0 }, (), query);
        assert!(sent(&mut reader).is_empty());
        reader.poll(ZERO);
        assert!(reader.addresses().contains(&"moved:1".into()));
        reader.handle_handshake(ZERO, &leader_at("one:1", 0));
        assert!(sent(&mut reader).is_empty());
        reader.handle_handshake(ZERO, &leader_at("moved:1", 1));
        assert_eq!(sent(&mut reader), [tag]);

        // The session for a backup refuses the old machines too, but it stays with its one address.
        let mut direct = writer.direct_sibling("balancer:1");
        direct.begin(Now { monotonic: ZERO, wall: 0 }, (), Request::Backup { needs_leader: true });
        direct.poll(ZERO);
        direct.handle_handshake(ZERO, &leader_at("one:1", 0));
        assert!(!direct.is_up());
        assert_eq!(direct.addresses(), ["balancer:1"]);
    }

    #[test]
    fn only_calls_that_were_certainly_not_done_go_into_a_new_session() {
        use Delivery::{Lost, Resent, Unsent};
        let sent = |position| Delivery::Sent { position };
        for (deliveries, kept) in [
            ([sent(0), sent(1), sent(2)], vec![2, 3]),
            ([sent(0), sent(2), sent(1)], vec![2]),
            ([Unsent, sent(1), Resent], vec![1, 2]),
            ([Lost, Resent, sent(2)], vec![]),
        ] {
            let mut client = client();
            let tags = deliveries.map(|_| command(&mut client, 0));
            for (call, delivery) in client.calls.values_mut().zip(deliveries) {
                call.delivery = delivery;
            }
            client.expire_session(ZERO, tags[1]);
            assert_eq!(client.calls.keys().copied().collect::<Vec<_>>(), kept, "{deliveries:?}");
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
