//! Decides which states are the same. The checker visits only one of them.
//!
//! Two states are the same if the same can happen after both. So the fingerprint leaves out the
//! exact times and the names of the replicas.
//!
//! Of the history that the invariants keep, it includes only the leaders and the committed entries.
//! The rest, such as entries that no log holds any more, is checked along the one path on which the
//! checker reaches a state.
//!
//! # Times
//!
//! The clocks of different replicas are never compared. A replica uses its own clock for four
//! decisions:
//!
//! 1. *Has a timer run out?* This is up to the checker, so the random part of a timeout does not
//!    matter. What counts is how many heartbeats are left until then.
//! 2. *Does a peer still respond?* A leader needs a quorum that does. For each peer it knows when
//!    the latest response came, and when the message was sent that it responds to. What counts is
//!    how many heartbeats ago these were. After two, it is too long ago.
//! 3. *Is a response the latest one?* The time of an older one decides nothing any more. What
//!    counts is whether the peer has already responded to a later message, and if not, the order of
//!    the messages between the two.
//! 4. *Is a rejection news?* It is if the message was sent after the time [`Progress::updated_at`].
//!    What counts is whether that is so for the messages in flight.
//!
//! When a leadership is over, the times in its messages decide nothing, and are left out.
//!
//! # Names
//!
//! All replicas are equal, except for their part in a membership change. So two states are the same
//! if one becomes the other when replicas exchange their names. To find that out, a state is seen
//! as a graph. The replicas are its nodes, each with a label. Whatever mentions a replica is an
//! edge to it, from the replica that stores or sends it. The fingerprint is the least hash of this
//! graph in all orders of the replicas.
//!
//! Configurations mention replicas too, but each consists of whole groups that can be exchanged. So
//! it is the same under all names.

use crate::bounds::{Bounds, Network};
use crate::model::State;
use crate::replica::{Applied, HEARTBEAT, Log, Message, Packet, Replica, Running};
use foldhash::quality::FixedState;
use little_raft::{Body, LogId, Progress, ReplicaID, Role, Snapshot};
use std::hash::{BuildHasher, Hash};
use std::time::Duration;

/// Something that one replica knows about another one, or sends to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Edge {
    from: ReplicaID,
    to: ReplicaID,
    /// A hash of everything else.
    detail: u64,
}

/// A hash that is the same in every run.
fn hash(value: impl Hash) -> u64 {
    FixedState::with_seed(2026).hash_one(value)
}

/// A hash of everything that decides what can happen after a state.
pub(crate) fn fingerprint(state: &State, network: Network, orders: &[Vec<ReplicaID>]) -> u64 {
    let edges = all_edges(state, network);
    // With the details of their edges, labels differ more often. This leaves fewer orders to try.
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

/// A hash of the edges if the replicas are named by their positions in this order.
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

/// All orders in which the replicas can be named.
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

/// What the time in a message decides: its position among the messages between the same leader and
/// the same peer, whether a rejection is news, and how many heartbeats ago it was. Nothing if the
/// message has no time, or if the peer has already responded to a later one.
fn describe_time(state: &State, packet: &Packet) -> Option<(usize, bool, u128)> {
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
    Some((position, is_news, heartbeats_since(exchange.sent_at, raft.now)))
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

/// A hash of a message without its time, sender and receiver.
pub(crate) fn describe_packet(message: &Message) -> u64 {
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
        body => unreachable!("the fingerprint must cover {body:?}"),
    };
    hash((message.term, body))
}

fn describe_snapshot(snapshot: Option<&Snapshot<Applied>>) -> Option<(LogId, &Applied)> {
    snapshot.map(|snapshot| (snapshot.last(), &snapshot.data))
}

/// Computes label and edges of a replica.
pub(crate) fn describe_replica(replica: &mut Replica, bounds: &Bounds) {
    let disk = &replica.disk;
    let mut edges = Edges { from: replica.id, edges: Vec::new() };
    edges.add("persisted vote", disk.voted_for);
    let running = replica.running.as_ref().map(|running| describe_running(running, &mut edges));
    replica.label = hash((
        bounds.part(replica.id),
        replica.has_crashed,
        (disk.term, disk.base, &disk.membership, &disk.entries),
        describe_snapshot(disk.snapshot.as_ref()),
        running,
    ));
    replica.edges = edges.edges;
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

/// Everything that a crash destroys. Names all fields, so that a new one is not forgotten.
fn describe_running(running: &Running, edges: &mut Edges) -> u64 {
    let little_raft::__private::Raft {
        // These never change.
        id: _,
        noop: _,
        heartbeat_timeout: _,
        election_timeout: _,
        max_batch: _,
        max_inflight: _,
        // The checker decides when a timer runs out.
        random: _,
        // After an iteration, the first is the current vote, and the others are empty.
        prev_hard_state: _,
        before_persist: _,
        after_persist: _,
        // This only brings a heartbeat forward, and the checker decides when that comes.
        announce_commit_at: _,
        now,
        term,
        voted_for,
        leader,
        role,
        election_at,
        lease_until,
        transfer_until,
        heartbeat_at,
        log,
        new_snapshot,
        commit,
        applied,
    } = &*running.raft;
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
                edges.add(describe_peer(peer, *now), Some(*id));
            }
            "leader"
        }
        role => unreachable!("the fingerprint must cover {role:?}"),
    };
    let deadlines = [election_at, lease_until, heartbeat_at, transfer_until];
    let timers = deadlines.map(|deadline| heartbeats_until(*deadline, *now));
    let snapshot = describe_snapshot(new_snapshot.as_ref());
    let indices = (commit, applied, term_start);
    hash((role, term, timers, describe_log(log), snapshot, indices, &running.applied))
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
    // After many heartbeats, a snapshot is sent again.
    let waited = snapshot_sent_at.map(|at| (now - at).as_nanos() / HEARTBEAT.as_nanos());
    // Zero stands for no response yet. Its age would be that of the clock, which decides nothing.
    let acked = (!acked_at.is_zero()).then(|| heartbeats_since(acked_at, now));
    ("peer", matched, next, acked, heartbeats_since(active_at, now), waited)
}

/// How many heartbeats ago something was. More than two are as good as two.
fn heartbeats_since(time: Duration, now: Duration) -> u128 {
    let passed = now.saturating_sub(time).as_nanos() / HEARTBEAT.as_nanos();
    passed.min(2)
}

/// How many heartbeats it takes until a time has come.
fn heartbeats_until(time: Duration, now: Duration) -> u128 {
    time.saturating_sub(now).as_nanos().div_ceil(HEARTBEAT.as_nanos())
}
