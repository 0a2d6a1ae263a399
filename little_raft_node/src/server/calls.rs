//! The way of a call through the nodes.
//!
//! In the log, a command is an item, and the items of an entry are a transition. A request is everything that wants a
//! reply, such as a call or a change of the cluster.
//!
//! | where | a command, which changes the state | a query, which reads it |
//! |---|---|---|
//! | another node | [`relay`](Server::relay) | [`relay`](Server::relay) |
//! | the leader | [`take_command`](Server::take_command) | [`take_query`](Server::take_query) |
//! | after the latest save | [`propose`](Server::propose) | [`begin_reads`](Server::begin_reads) |
//! | when a majority has answered | [`apply`](Server::apply) | [`end_reads`](Server::end_reads) |
//!
//! Then the thread of the state does the call, and the reply goes back through the same nodes.

use super::{MAX_ENTRY, Server};
use crate::state::keys::check_key;
use crate::state::limits::{Backlog, Underway};
use crate::state::machine::{not_yet_callable, other_arguments};
use crate::state::service::NoResult;
use crate::state::tasks::{Origin, PendingQuery, Task};
use crate::state::transition::{CallKey, Item, SessionCall, Transition, encoded_call, write_item};
use crate::wire::encoding::encoded;
use crate::wire::frames::{Ending, Frame, Kind, write_frame, write_reply};
use crate::wire::nesting::with_new_arguments;
use crate::wire::network::MAX_UNREAD;
use bytes::Bytes;
use little_raft::{LogId, ReadIndex, ReadState};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Queries without an answer may have so many bytes more than the backlog, before further ones are refused.
const MORE_QUERIES: usize = 16 << 20;
/// A transport may lose a message without telling. A command that was passed on through it counts as lost after this time.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// The reason for a refusal may quote the arguments. It is cut off after this many characters.
const MAX_REASON: usize = 1000;

/// The calls that this node has taken in, and not answered yet.
#[derive(Default)]
pub(super) struct Calls {
    next_entry: NextEntry,
    /// Commands that are in the log, but not applied yet.
    proposed: BTreeMap<LogId, Proposed>,
    /// Tasks that must see everything that is complete: those that have arrived since the latest save began,
    new_reads: Vec<Task>,
    /// and those that wait until this node can be sure that it still leads.
    reads: BTreeMap<ReadIndex, Vec<Task>>,
    /// The bytes of all queries that have no answer yet.
    queries: Backlog,
    /// Requests that were passed on to the leader, by the tag that they have there.
    relayed: HashMap<u64, Relayed>,
    /// The tag of the latest one.
    pub(super) latest_tag: u64,
}

impl Calls {
    /// How many commands the next entry has.
    pub(super) fn unproposed(&self) -> usize {
        self.next_entry.origins.len()
    }

    pub(super) fn unproposed_bytes(&self) -> usize {
        self.next_entry.bytes()
    }
}

/// What this node, if it leads, writes into the log next.
#[derive(Default)]
struct NextEntry {
    items: Vec<u8>,
    /// Who waits for each of them.
    origins: Vec<Origin>,
    /// How many bytes their results are expected to have.
    result_bytes: usize,
    /// It is written even if it is empty.
    is_due: bool,
}

impl NextEntry {
    /// What it counts in the backlog.
    fn bytes(&self) -> usize {
        self.items.len() + self.result_bytes
    }

    fn add(&mut self, origin: Origin, item: &[u8]) {
        write_item(&mut self.items, item);
        self.origins.push(origin);
    }
}

/// Commands that were proposed together.
struct Proposed {
    at: Instant,
    origins: Vec<Origin>,
    /// They count in the backlog until this is dropped.
    underway: Underway,
}

/// A request that was passed on to the leader.
struct Relayed {
    origin: Origin,
    /// The connection to the leader.
    through: u64,
    /// Only for a command. A query may wait for a command, so it must not fill the backlog.
    underway: Option<Underway>,
    is_query: bool,
    at: Instant,
}

impl Server {
    /// How many bytes the result of an item is expected to have.
    pub(super) fn expected_result(&self, item: &Item<'_>) -> usize {
        item.call().map_or(0, |call| self.limits.result_sizes.expected(call.method))
    }

    /// Takes in an item that changes the state: it becomes part of the next entry of the log. In `bytes`, the
    /// number of the call that must be done first may follow the item.
    pub(super) fn take_command(
        &mut self, origin: Origin, bytes: &[u8], item: Item<'_>, previous: Option<u64>,
        result_bytes: usize,
    ) {
        // The first entries of a new cluster say which methods there are.
        if self.memory.directory.abilities.is_empty() {
            return self.reply(origin, Ending::Retry, b"");
        }
        if let Item::KeyedCall { key, .. } = &item
            && let Err(problem) = check_key(key.text, Duration::from_micros(key.keep))
        {
            return self.reply(origin, Ending::Invalid, problem.as_bytes());
        }
        if let Some(reason) = self.why_unreadable(&item) {
            // This may be a retry of a call that an earlier leader, with another program, has
            // proposed. Only a node that has applied all earlier terms knows that it is not.
            if self.memory.directory_known_in < self.raft.term {
                return self.reply(origin, Ending::Retry, b"");
            }
            return self.reply(origin, Ending::Refused, reason.as_bytes());
        }
        if self.memory.calls.next_entry.items.len() + bytes.len() > MAX_ENTRY {
            self.propose();
        }
        let next_entry = &mut self.memory.calls.next_entry;
        next_entry.result_bytes += result_bytes;
        if let Item::KeyedCall { key, call } = item {
            // Only the state knows which keys are new, and all nodes must refuse the same ones.
            let max_bytes = if self.limits.keys_are_full() { 0 } else { u64::MAX };
            let item = Item::KeyedCall { key: CallKey { max_bytes, ..key }, call };
            next_entry.add(origin, &encoded_call(&item, previous));
        } else {
            next_entry.add(origin, bytes);
        }
    }

    /// Why the program of this node cannot read a call. A node has to stop at such a call in its
    /// log, so it must not be proposed.
    fn why_unreadable(&self, item: &Item<'_>) -> Option<String> {
        let SessionCall { method, arguments, .. } = item.call()?;
        let check = || (self.settings.check)(method, arguments);
        // The types of users may panic at what they cannot read.
        let reason = match with_new_arguments(check) {
            Ok(Ok(())) => return None,
            Ok(Err(NoResult::Method)) => not_yet_callable(method),
            Ok(Err(NoResult::Arguments(error))) => other_arguments(method, &error),
            Ok(Err(NoResult::NotYet)) => other_arguments(method, "it waits"),
            Err(_) => other_arguments(method, "their type panicked"),
        };
        Some(reason.chars().take(MAX_REASON).collect())
    }

    /// Writes something into the log for which no client waits.
    pub(super) fn propose_item(&mut self, item: &Item<'_>) {
        // No connection has the number 0.
        let origin = Origin { connection: 0, tag: 0 };
        self.memory.calls.next_entry.add(origin, &encoded(item));
        // Comparisons may follow each other without a pause. Changes of the cluster must not wait for them.
        if !matches!(item, Item::Compare { .. }) {
            self.memory.proposed_at = Some(Instant::now());
        }
    }

    /// Writes an entry into the log even if there is nothing to write.
    pub(super) fn propose_soon(&mut self) {
        self.memory.calls.next_entry.is_due = true;
    }

    /// Proposes together all commands that have arrived since the latest save began.
    pub(super) fn propose(&mut self) {
        let entry = take(&mut self.memory.calls.next_entry);
        if entry.items.is_empty() && !entry.is_due {
            return;
        }
        let underway = self.backlog.add(entry.origins.len(), entry.bytes());
        let NextEntry { items, origins, .. } = entry;
        self.memory.comparison.new_bytes += items.len();
        self.memory.uploads.count(items.len());
        let time = self.time();
        let transition = Transition { id: rand::random(), time, items: items.into() };
        match self.raft.propose(Arc::new(vec![transition])) {
            Some(id) => {
                let proposed = Proposed { at: Instant::now(), origins, underway };
                self.memory.calls.proposed.insert(id, proposed);
            }
            None => self.retry(origins),
        }
    }

    /// Hands what is committed to the thread of the state.
    pub(super) fn apply(&mut self) {
        let is_loading = self.percent_loaded(self.identity.id).is_some();
        while let Some(entry) = self.raft.next_to_apply() {
            // An entry has one transition, or changes the members. Then the state gets an empty one, and counts it.
            let transition = entry.transitions.first().cloned().unwrap_or_default();
            let id = self.raft.entry_applied();
            // While the state is being loaded, entries count as 0 bytes: the cluster may need this node to save more.
            let size = if is_loading { 0 } else { transition.items.len() };
            let (origins, underway) = match self.memory.calls.proposed.remove(&id) {
                Some(proposed) => {
                    self.metrics.commit_seconds.record(proposed.at.elapsed());
                    (proposed.origins, proposed.underway)
                }
                // Another node has taken these calls in, but they wait for the state of this one as well.
                None => (Vec::new(), self.backlog.add(0, size)),
            };
            let underway = [underway, self.memory.unapplied.add(0, size)];
            let _ = self.applier.send(Task::Apply { id, transition, origins, underway });
            self.retry_replaced(id);
        }
    }

    /// Commands that belong before an entry, but are not in the log, were replaced by another leader.
    pub(super) fn retry_replaced(&mut self, last: LogId) {
        while let Some(first) = self.memory.calls.proposed.first_entry()
            && *first.key() <= last
        {
            let origins = first.remove().origins;
            self.retry(origins);
        }
    }

    pub(super) fn take_query(&mut self, origin: Origin, frame: Frame<'_>) {
        // Queries that wait for a change have left the backlog, and other nodes pass on theirs even if it is full.
        let queries = &self.memory.calls.queries;
        if queries.bytes().saturating_sub(MORE_QUERIES) > self.settings.max_backlog {
            let problem = b"too many questions wait at the leader: ask fewer at a time, or raise --max-backlog";
            return self.reply(origin, Ending::Refused, problem);
        }
        let _unanswered = queries.add(1, frame.body.len());
        let body = Bytes::copy_from_slice(frame.body);
        let underway = self.backlog.add(1, body.len());
        let query = PendingQuery { origin, body, time: 0, since: Instant::now(), _unanswered };
        self.take_read(Task::Query { query, underway });
    }

    /// Hands a task to the thread of the state when the state has everything that is complete now.
    pub(super) fn take_read(&mut self, task: Task) {
        self.memory.calls.new_reads.push(task);
    }

    /// Asks the other nodes whether this one still leads, for all reads that have arrived since the latest save began.
    pub(super) fn begin_reads(&mut self) {
        if self.memory.calls.new_reads.is_empty() {
            return;
        }
        let read = self.raft.read_index();
        // The messages for this read tell a majority the time, so no later leader begins before it.
        let now = self.time();
        let since = Instant::now();
        let mut new_reads = take(&mut self.memory.calls.new_reads);
        for task in &mut new_reads {
            if let Task::Query { query, .. } = task {
                query.time = now;
                query.since = since;
            }
        }
        self.memory.calls.reads.entry(read).or_default().extend(new_reads);
    }

    /// Hands reads to the thread of the state as soon as the state is certainly the latest.
    pub(super) fn end_reads(&mut self) {
        let is_loading = self.percent_loaded(self.identity.id).is_some();
        while let Some(entry) = self.memory.calls.reads.first_entry()
            && let Some(state) = self.raft.read_state(*entry.key())
        {
            // Another node may lead before the state is loaded. Then the clients must ask there.
            if state == ReadState::Ready && is_loading {
                return;
            }
            for task in entry.remove() {
                if state == ReadState::Ready {
                    let _ = self.applier.send(task);
                } else {
                    self.retry_read(task);
                }
            }
        }
    }

    /// This node cannot answer, because it does not lead any more.
    fn retry_read(&mut self, task: Task) {
        match task {
            Task::Query { query, .. } => self.reply(query.origin, Ending::Retry, b""),
            Task::Backup { done, .. } => {
                done(Err(io::Error::other("it has just lost the leadership: try again")));
            }
            _ => {}
        }
    }

    /// This node does not lead. Tells the clients whose requests wait here to send them again, to the next
    /// leader. Its log may already contain some, but the sessions make sure that each is done only once.
    pub(super) fn refer_to_leader(&mut self) {
        if take(&mut self.memory.has_led) {
            let _ = self.applier.send(Task::StopWaiting);
            self.memory.old_programs.clear();
        }
        for proposed in take(&mut self.memory.calls.proposed).into_values() {
            self.retry(proposed.origins);
        }
        // These have arrived during a save.
        let next_entry = take(&mut self.memory.calls.next_entry);
        self.retry(next_entry.origins);
        for task in take(&mut self.memory.calls.new_reads) {
            self.retry_read(task);
        }
        for pending in take(&mut self.memory.admin_commands) {
            self.reply(pending.origin, Ending::Retry, b"");
        }
    }

    /// Passes a request on to the leader, which answers it through this node. `result_bytes` is the expected size of
    /// its result.
    pub(super) fn relay(&mut self, origin: Origin, frame: Frame<'_>, result_bytes: usize) {
        let mut leader = self.raft.leader.and_then(|leader| self.memory.known.connection(leader));
        if self.memory.node_of.contains_key(&origin.connection) {
            // It was passed on already. Two nodes could do that for ever.
            leader = None;
        }
        let Some(through) = leader else {
            return self.reply(origin, Ending::Retry, b"");
        };
        let calls = &mut self.memory.calls;
        calls.latest_tag += 1;
        let is_command = frame.kind == Kind::Command;
        let underway = is_command.then(|| self.backlog.add(1, frame.body.len() + result_bytes));
        let is_query = frame.kind == Kind::Query;
        let relayed = Relayed { origin, through, underway, is_query, at: Instant::now() };
        calls.relayed.insert(calls.latest_tag, relayed);
        if let Some(output) = self.network.output(through) {
            write_frame(output, frame.kind, calls.latest_tag, |to| to.extend(frame.body));
        }
    }

    /// Passes the leader's reply back.
    pub(super) fn take_reply(&mut self, frame: Frame<'_>) {
        let relayed = &mut self.memory.calls.relayed;
        let Some(&Relayed { origin, is_query, .. }) = relayed.get(&frame.tag) else { return };
        // Another reply follows one that only says what the request waits for.
        if !matches!(Ending::read(frame.body), Some((Ending::Underway, _))) {
            relayed.remove(&frame.tag);
        }
        // The leader does not know that this client reads slowly. Its answers must not fill the memory here.
        if is_query && self.network.unsent(origin.connection) > MAX_UNREAD {
            return self.reply(origin, Ending::Retry, b"");
        }
        if let Some(output) = self.network.output(origin.connection) {
            write_frame(output, Kind::Reply, origin.tag, |to| to.extend(frame.body));
        }
    }

    /// Tells clients to ask again if their requests were passed on through such a connection.
    pub(super) fn retry_relayed(&mut self, is_lost: impl Fn(u64) -> bool) {
        let is_lost = |_: &u64, relayed: &mut Relayed| is_lost(relayed.through);
        let lost = self.memory.calls.relayed.extract_if(is_lost);
        let origins = lost.map(|(_, relayed)| relayed.origin).collect();
        self.retry(origins);
    }

    /// The same for commands that the transport seems to have lost. They would fill the backlog for ever. The leader may
    /// only be slow, so its reply is still passed on if it comes.
    pub(super) fn retry_unanswered(&mut self) {
        if self.network.transport.is_none() {
            return;
        }
        let mut origins = Vec::new();
        for relayed in self.memory.calls.relayed.values_mut() {
            if relayed.underway.is_some() && relayed.at.elapsed() > LOST_AFTER {
                relayed.underway = None;
                origins.push(relayed.origin);
            }
        }
        self.retry(origins);
    }

    /// Tells clients to send their requests again.
    fn retry(&mut self, origins: Vec<Origin>) {
        for origin in origins {
            self.reply(origin, Ending::Retry, b"");
        }
    }

    pub(super) fn reply(&mut self, origin: Origin, ending: Ending, text: &[u8]) {
        if let Some(output) = self.network.output(origin.connection) {
            write_reply(output, origin.tag, ending, text);
        }
    }
}
