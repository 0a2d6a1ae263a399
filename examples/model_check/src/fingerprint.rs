//! Decides which states are equivalent, so that the checker only has to visit one of them.
//!
//! Two states are equivalent if the same things can happen after both. Many states only differ in
//! their exact times or in which replica is called what, so the fingerprint leaves both of those
//! out. We have to be careful, though: if we leave out something that does matter, the checker
//! silently skips states.
//!
//! From the history that the invariants keep, we only include the leaders, the committed entries
//! and what clients were told. The rest, such as entries that are no longer in any log, is only
//! checked along the one path by which the checker reaches a state. We cannot see which proposals
//! and reads a [`little_raft::Replica`] holds, so we go by those that its clients are waiting for.
//!
//! # Times
//!
//! The clocks of different replicas are never compared. A replica uses its own clock for five
//! decisions:
//!
//! 1. *Has a timer expired?* That is up to the checker, so the random part of a timeout does not
//!    matter. All that counts is how many heartbeats are left until then.
//! 2. *Is a peer still responding?* A leader needs a quorum of peers that are. For each peer, it
//!    knows when the latest response arrived, and when the message that it answered was sent. All
//!    that counts is how many heartbeats ago those were, and anything from two on is too long ago.
//! 3. *Is a response the latest one?* The timestamp of an older one no longer affects anything. All
//!    that counts is whether the peer has already responded to a later message and, if not, the
//!    order of the messages between those two replicas.
//! 4. *Is a rejection still relevant?* It is if the rejected message was sent after
//!    [`Progress::updated_at`]. All that counts is whether that holds for each message in flight.
//! 5. *Does a response confirm a read?* It does if the message that it answers was sent after the
//!    read began. All that counts is how many of the open reads began before each message in
//!    flight, and before the latest one that each peer has responded to.
//!
//! Once a leader's term is over, the timestamps in its messages no longer matter, so we leave them
//! out.
//!
//! # Names
//!
//! All replicas are alike, apart from their roles in a membership change. So two states are
//! equivalent if renaming the replicas turns one into the other. To detect that, we treat a state
//! as a graph. The replicas are its nodes, and each has a label. Anything that mentions a replica
//! is an edge to that replica from the one that stores or sends it. The fingerprint is the smallest
//! hash of this graph over all orderings of the replicas.
//!
//! Memberships mention replicas too, but they always consist of whole groups of interchangeable
//! replicas, so renaming does not change them.

use crate::bounds::{Bounds, Network};
use crate::clients::Clients;
use crate::input::Packet;
use crate::replica::{Edge, Iteration, Replica, Running};
use crate::setup::{Applied, HEARTBEAT, Log, Message};
use crate::state::State;
use foldhash::quality::FixedState;
use little_raft::{Body, LogId, Progress, ReplicaID, Role, Snapshot, TransitionState};
use std::hash::{BuildHasher, Hash};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

/// A hash that is the same in every run.
fn hash(value: impl Hash) -> u64 {
    FixedState::with_seed(2026).hash_one(value)
}

/// A hash of everything that determines what can happen after a state.
pub(crate) fn fingerprint(state: &State, network: Network, orders: &[Vec<ReplicaID>]) -> u64 {
    let edges = all_edges(state, network);
    // Mixing the edges into the labels makes more labels distinct, which leaves fewer orderings to
    // try.
    let mut labels: Vec<u64> = state.replicas.iter().map(|replica| replica.label).collect();
    for edge in &edges {
        labels[edge.from] = labels[edge.from].wrapping_add(hash((edge.detail, "from")));
        labels[edge.to] = labels[edge.to].wrapping_add(hash((edge.detail, "to")));
    }
    let mut least = u64::MAX;
    for order in orders {
        if order.is_sorted_by_key(|id| labels[*id]) {
            least = least.min(hash_in_order(&edges, order));
        }
    }
    labels.sort_unstable();
    let mut committed = Vec::new();
    for entry in state.history.invariants.committed() {
        committed.push((entry.digest, entry.leader_term));
    }
    let violated = state.history.violation.as_ref().map(|violation| violation.invariant);
    hash((least, labels, state.left, committed, violated))
}

/// A hash of the edges, with each replica renamed to its position in `order`.
fn hash_in_order(edges: &[Edge], order: &[ReplicaID]) -> u64 {
    let mut names = [0; 8];
    for (name, id) in order.iter().enumerate() {
        names[*id] = name;
    }
    let mut sum = 0u64;
    for edge in edges {
        sum = sum.wrapping_add(hash((edge.detail, names[edge.from], names[edge.to])));
    }
    sum
}

/// All permutations of the replicas.
pub(crate) fn all_orders(replicas: usize) -> Vec<Vec<ReplicaID>> {
    let mut orders = vec![Vec::new()];
    for id in 0..replicas {
        let mut longer = Vec::new();
        for order in &orders {
            for position in 0..=order.len() {
                let mut with_id = order.clone();
                with_id.insert(position, id);
                longer.push(with_id);
            }
        }
        orders = longer;
    }
    orders
}

fn all_edges(state: &State, network: Network) -> Vec<Edge> {
    let mut edges = Vec::new();
    for replica in &state.replicas {
        edges.extend_from_slice(&replica.edges);
    }
    for (term, leader) in state.history.invariants.leaders() {
        edges.push(Edge { from: *leader, to: *leader, detail: hash(("led", term)) });
    }
    for (position, packet) in state.network.iter().enumerate() {
        let from = packet.message.from_id;
        let position = match network {
            Network::Lossy | Network::Duplicating => 0,
            Network::Ordered | Network::Instant => {
                let earlier = state.network[..position].iter();
                earlier.filter(|other| other.is_between(from, packet.message.to_id)).count()
            }
        };
        let detail = hash((packet.hash, position, describe_time(state, packet)));
        edges.push(Edge { from, to: packet.message.to_id, detail });
    }
    edges
}

/// Reduces a message's timestamp to what matters about it: its position among the messages between
/// the same leader and peer, whether a rejection would still be relevant, how many reads it
/// confirms, and how many heartbeats ago it was. Returns `None` if the message has no timestamp, or
/// if that no longer matters because the peer has responded to a later message or the term is over.
fn describe_time(state: &State, packet: &Packet) -> Option<impl Hash> {
    let exchange = packet.exchange()?;
    let raft = state.replicas[exchange.leader].leader()?;
    let Role::Leader { peers, .. } = &raft.role else { return None };
    let peer = peers.get(&exchange.follower)?;
    if raft.term != packet.message.term || exchange.sent_at < peer.acked_at {
        return None;
    }
    let mut position = 0;
    for other in &state.network {
        if other.message.term == raft.term
            && let Some(other) = other.exchange()
            && other.leader == exchange.leader
            && other.follower == exchange.follower
            && (peer.acked_at..exchange.sent_at).contains(&other.sent_at)
        {
            position += 1;
        }
    }
    let is_news = exchange.sent_at > peer.updated_at;
    let confirms = state.replicas[exchange.leader].clients.reads_before(exchange.sent_at);
    Some((position, is_news, confirms, heartbeats_since(exchange.sent_at, raft.now)))
}

/// The part of a message that a leader compares with its own times.
struct Exchange {
    leader: ReplicaID,
    follower: ReplicaID,
    sent_at: Duration,
}

impl Packet {
    fn exchange(&self) -> Option<Exchange> {
        let from = self.message.from_id;
        match self.message.body {
            Body::Append { sent_at, .. } | Body::InstallSnapshot { sent_at, .. } => {
                Some(Exchange { leader: from, follower: self.message.to_id, sent_at })
            }
            Body::AppendResponse { sent_at, .. } => {
                Some(Exchange { leader: self.message.to_id, follower: from, sent_at })
            }
            _ => None,
        }
    }

    pub(crate) fn is_between(&self, from: ReplicaID, to: ReplicaID) -> bool {
        self.message.from_id == from && self.message.to_id == to
    }
}

/// Hashes the replica and the messages that an iteration produced, once for all the states that
/// will share them.
pub(crate) fn describe_iteration(
    iteration: Iteration, bounds: &Bounds,
) -> (Arc<Replica>, Vec<Arc<Packet>>) {
    let Iteration { mut replica, sent } = iteration;
    describe_replica(&mut replica, bounds);
    let packet = |message| Arc::new(Packet { hash: describe_packet(&message), message });
    (Arc::new(replica), sent.into_iter().map(packet).collect())
}

/// A hash of a message without its time, sender and receiver.
fn describe_packet(message: &Message) -> u64 {
    let body = match &message.body {
        Body::RequestVote { last, pre_vote, early } => {
            hash(("request vote", last, pre_vote, early))
        }
        Body::Vote { pre_vote } => hash(("vote", pre_vote)),
        Body::Append { prev, entries, commit, .. } => hash(("append", prev, entries, commit)),
        Body::InstallSnapshot { snapshot, membership, .. } => {
            hash(("install", describe_snapshot(Some(snapshot)), membership))
        }
        Body::AppendResponse { success, last, commit, .. } => {
            hash(("response", success, last, commit))
        }
        Body::TimeoutNow => hash("timeout now"),
        Body::NewerTerm => hash("newer term"),
        Body::Recover { nonce } => hash(("recover", nonce)),
        Body::Recovered { nonce, floor } => hash(("recovered", nonce, floor)),
        body => unreachable!("the fingerprint must cover {body:?}"),
    };
    hash((message.term, body))
}

fn describe_snapshot(snapshot: Option<&Snapshot<Applied>>) -> Option<(LogId, &Applied)> {
    snapshot.map(|snapshot| (snapshot.last(), &snapshot.data))
}

/// Computes a replica's label and edges.
fn describe_replica(replica: &mut Replica, bounds: &Bounds) {
    let Replica { disk, running, clients, .. } = &*replica;
    let mut edges = Edges { from: replica.id, edges: Vec::new() };
    edges.add("persisted vote", disk.voted_for);
    let running = running.as_ref().map(|running| describe_running(running, clients, &mut edges));
    replica.label = hash((
        bounds.part(replica.id),
        (replica.has_crashed, replica.starts_since_wipe),
        (disk.term, disk.base, &disk.membership, &disk.entries),
        describe_snapshot(disk.snapshot.as_ref()),
        running,
        describe_clients(clients),
    ));
    replica.edges = edges.edges;
}

fn describe_clients(clients: &Clients) -> u64 {
    let Clients { outcomes, answers, open_proposals, open_reads } = clients;
    let mut parts = Vec::new();
    for (number, outcome) in outcomes {
        let reason = match outcome {
            TransitionState::Abandoned(reason) => Some(discriminant(reason)),
            _ => None,
        };
        parts.push(hash(("outcome", number, discriminant(outcome), reason)));
    }
    for (number, answer) in answers {
        parts.push(hash(("answer", number, discriminant(answer))));
    }
    for (number, read) in open_reads {
        parts.push(hash(("read", number, read.committed, read.local_commit)));
    }
    hash((parts, open_proposals))
}

/// Edges from one replica.
struct Edges {
    from: ReplicaID,
    edges: Vec<Edge>,
}

impl Edges {
    fn add(&mut self, detail: impl Hash, to: Option<ReplicaID>) {
        if let Some(to) = to {
            self.edges.push(Edge { from: self.from, to, detail: hash(detail) });
        }
    }
}

/// Hashes everything that a crash destroys. We name every field, so that adding one breaks the
/// build instead of being forgotten.
fn describe_running(running: &Running, clients: &Clients, edges: &mut Edges) -> u64 {
    let little_raft::raft::Raft {
        // These never change.
        id: _,
        name: _,
        noop: _,
        heartbeat_timeout: _,
        election_timeout: _,
        max_batch: _,
        max_inflight: _,
        // No replica has an initial state.
        initial: _,
        first_term: _,
        // The checker decides when a timer expires.
        random: _,
        // After an iteration, the first of these equals the current term and vote, and the others
        // are empty.
        prev_hard_state: _,
        before_persist: _,
        after_persist: _,
        // This only brings a heartbeat forward, and the checker decides when heartbeats happen.
        announce_commit_at: _,
        now,
        term,
        voted_for,
        floor,
        leader,
        role,
        election_at,
        lease_until,
        transfer_until,
        heartbeat_at,
        log,
        has_new_snapshot,
        commit,
        applied,
    } = running.raft();
    edges.add("vote", *voted_for);
    edges.add("leader", *leader);
    let mut term_start = None;
    let role = match role {
        Role::Follower => "follower",
        Role::Candidate { pre_vote, votes, .. } => {
            for id in votes {
                edges.add("has vote", Some(*id));
            }
            if *pre_vote { "pre-candidate" } else { "candidate" }
        }
        Role::Leader { peers, transferee, since, .. } => {
            term_start = Some(since);
            edges.add("transferee", *transferee);
            for (id, peer) in peers {
                let confirmed = clients.reads_before(peer.acked_at);
                edges.add((describe_peer(peer, *now), confirmed), Some(*id));
            }
            "leader"
        }
        // The nonce follows from the number of starts.
        Role::Recovering { awaited, spare, .. } => {
            for id in awaited {
                edges.add("awaits", Some(*id));
            }
            if spare.is_some() { "may found" } else { "recovering" }
        }
        role => unreachable!("the fingerprint must cover {role:?}"),
    };
    let deadlines = [election_at, lease_until, heartbeat_at, transfer_until];
    let timers = deadlines.map(|deadline| heartbeats_until(*deadline, *now));
    let snapshot = describe_snapshot(if *has_new_snapshot { log.snapshot.as_ref() } else { None });
    let indices = (commit, applied, term_start, floor);
    hash((role, term, timers, describe_log(log), snapshot, indices, running.applied()))
}

fn describe_log(log: &Log) -> u64 {
    let mut entries = Vec::new();
    for index in log.base.index + 1..=log.last().index {
        entries.push(log.entry(index));
    }
    let first_membership = log.membership_at(log.base.index);
    let snapshot = describe_snapshot(log.snapshot.as_ref());
    hash((log.base, first_membership, entries, log.durable, snapshot))
}

fn describe_peer(peer: &Progress, now: Duration) -> impl Hash {
    let Progress { matched, next, acked_at, active_at, snapshot_sent_at, .. } = *peer;
    // A snapshot is resent after many heartbeats, so here we need the exact count.
    let waited = snapshot_sent_at.map(|at| (now - at).as_nanos() / HEARTBEAT.as_nanos());
    // Zero means that there has been no response. Its age would just be the clock's, which is
    // irrelevant.
    let acked = (!acked_at.is_zero()).then(|| heartbeats_since(acked_at, now));
    ("peer", matched, next, acked, heartbeats_since(active_at, now), waited, hash(&peer.floors))
}

/// How many heartbeats ago something happened. Anything more than two is equivalent to two.
fn heartbeats_since(time: Duration, now: Duration) -> u128 {
    let passed = now.saturating_sub(time).as_nanos() / HEARTBEAT.as_nanos();
    passed.min(2)
}

/// How many heartbeats are left until `time`.
fn heartbeats_until(time: Duration, now: Duration) -> u128 {
    time.saturating_sub(now).as_nanos().div_ceil(HEARTBEAT.as_nanos())
}
