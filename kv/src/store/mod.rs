//! The replicated state: keys, leases, users and the addresses of the nodes.
//!
//! Each node applies the same commands in the same order, and must get the same result. So nothing in here
//! may depend on the configuration, on random numbers, or on the clock of the machine. Clones share their
//! contents, so cloning takes no time.

mod access;
mod history;
mod keys;
mod leases;
mod snapshot;
mod transaction;

pub use access::Access;
pub(crate) use access::ROOT;
pub use history::Change;
pub use keys::{Entry, Key};
pub(crate) use keys::{Span, key_value};
pub use leases::Lease;
pub use transaction::check_transaction;

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{
    Done, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, RangeRequest,
    RangeResponse, ResponseHeader, TxnRequest,
};
use crate::proto::kv::command::{Action, Caller};
use crate::proto::kv::outcome::Result as Answer;
use crate::proto::kv::{Command, NodeRecord, Outcome, Refusal};
use bytes::Bytes;
use history::History;
use imbl::OrdMap;
use keys::{Keys, read_range};
use leases::Leases;
use little_raft_node::{replicated, version};
use prost::Message;
use std::mem::take;
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tonic::Code;
use transaction::MAX_ANSWER;

/// The clock for leases goes on by this much between two calls at most, in milliseconds. While leases exist, the
/// leader calls more often. So a time without a leader, in which no client can renew its lease, counts as this
/// much at most.
const LONGEST_STEP: u64 = 1000;
/// The shortest time of a lease, in seconds.
const SHORTEST_LEASE: i64 = 2;
/// The longest one.
const LONGEST_LEASE: i64 = 9_000_000_000;

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
pub(crate) const NO_LEASE: &str = "etcdserver: requested lease not found";

/// The replicated state.
#[derive(Clone, Debug)]
pub struct Store {
    keys: Keys,
    /// The bytes of all keys and values.
    bytes: u64,
    /// The number of the latest write that changed keys. The first one has the number 2.
    revision: i64,
    history: History,
    /// Grows with each call.
    calls: u64,
    /// The time of the latest call, in milliseconds since 1970.
    time: u64,
    /// The clock for leases, in milliseconds.
    clock: u64,
    /// The store comes from a backup, and there was no call since.
    is_restored: bool,
    leases: Leases,
    access: Access,
    nodes: OrdMap<u64, NodeRecord>,
}

/// A refusal with a code of gRPC.
pub(crate) fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal { code: code as i32, message: message.into() })
}

#[replicated(version = 3)]
impl Store {
    /// Carries out commands, one after the other. Each is a `Command`, and each result an `Outcome`. Before that, it
    /// ends the leases whose time is over.
    pub fn apply(&mut self, commands: Vec<Bytes>) -> Vec<Bytes> {
        let since = little_raft_node::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = since.as_millis() as u64;
        if take(&mut self.is_restored) {
            // Clients of the old cluster may know later revisions than the backup has. No cluster writes a thousand
            // times in each millisecond since 1970.
            self.revision = self.revision.max(now as i64 * 1000);
            self.history = History::new(self.revision);
        }
        self.calls += 1;
        self.clock += now.saturating_sub(self.time).min(LONGEST_STEP);
        self.time = self.time.max(now);
        for lease in self.leases.take_ended(self.clock) {
            self.delete_all(&lease);
        }
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let result = match Command::decode(command) {
                Ok(command) => self.carry_out(command),
                Err(error) => refuse(Code::Internal, format!("the log has no command: {error}")),
            };
            self.history.shrink();
            let result = Some(result.unwrap_or_else(Answer::Refusal));
            outcomes.push(Outcome { result }.encode_to_vec().into());
        }
        outcomes
    }

    /// Grows with each change. A store with this position or a higher one contains everything that this one
    /// contains.
    pub fn position(&self) -> u64 {
        self.calls
    }
}

impl Store {
    pub(crate) fn new() -> Store {
        Store {
            keys: Keys::new(),
            bytes: 0,
            revision: 1,
            history: History::default(),
            calls: 0,
            time: 0,
            clock: 0,
            is_restored: false,
            leases: Leases::default(),
            access: Access::default(),
            nodes: OrdMap::new(),
        }
    }

    fn carry_out(&mut self, command: Command) -> Result<Answer, Refusal> {
        let caller = command.caller.as_ref();
        let Some(action) = command.action else { return Ok(self.done()) };
        match action {
            Action::Txn(txn) => {
                self.access.check_transaction(caller, &txn)?;
                if version() >= 2 && self.access.check_root(caller).is_err() {
                    self.check_leases(caller, &txn)?;
                }
                let room = if version() >= 3 { MAX_ANSWER } else { usize::MAX };
                return Ok(Answer::Txn(self.transact(txn, room)?));
            }
            Action::Compact(request) => {
                self.access.check_root(caller)?;
                self.compact(request.revision)?;
            }
            Action::Grant(request) => return Ok(Answer::Grant(self.grant(request)?)),
            Action::Revoke(lease) => self.revoke(caller, lease.id)?,
            Action::KeepAlive(lease) => {
                let ttl = self.leases.keep_alive(lease.id, self.clock).unwrap_or(0);
                let header = self.header();
                return Ok(Answer::KeepAlive(LeaseKeepAliveResponse { header, id: lease.id, ttl }));
            }
            Action::Announce(node) => drop(self.nodes.insert(node.id, node)),
            Action::Forget(id) => drop(self.nodes.remove(&id)),
            other => {
                self.access.check_root(caller)?;
                self.access.change(other)?;
            }
        }
        Ok(self.done())
    }

    fn done(&self) -> Answer {
        Answer::Done(Done { header: self.header() })
    }

    /// The node that sends an answer adds the rest.
    pub(crate) fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() })
    }

    fn compact(&mut self, revision: i64) -> Result<(), Refusal> {
        if revision <= self.history.compacted() {
            return refuse(Code::OutOfRange, COMPACTED);
        }
        if revision > self.revision {
            return refuse(Code::OutOfRange, FUTURE);
        }
        self.history.compact(revision);
        Ok(())
    }

    fn grant(&mut self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Refusal> {
        if request.ttl > LONGEST_LEASE {
            return refuse(Code::OutOfRange, "etcdserver: too large lease TTL");
        }
        if self.leases.get(request.id).is_some() {
            return refuse(Code::FailedPrecondition, "etcdserver: lease already exists");
        }
        let ttl = request.ttl.max(SHORTEST_LEASE);
        let ends_at = leases::end(self.clock, ttl);
        self.leases.insert(request.id, Lease { ttl, ends_at, ..Lease::default() });
        Ok(LeaseGrantResponse { header: self.header(), id: request.id, ttl, error: String::new() })
    }

    fn revoke(&mut self, caller: Option<&Caller>, id: i64) -> Result<(), Refusal> {
        self.check_lease(caller, id)?;
        let Some(lease) = self.leases.remove(id) else { return refuse(Code::NotFound, NO_LEASE) };
        self.delete_all(&lease);
        Ok(())
    }

    /// Checks that the caller may write all keys that a lease has.
    fn check_lease(&self, caller: Option<&Caller>, id: i64) -> Result<(), Refusal> {
        let Some(Lease { keys, .. }) = self.leases.get(id) else { return Ok(()) };
        // Usually one permission covers all of them.
        if let Some((first, last)) = keys.get_min().zip(keys.get_max()) {
            let end = [&last[..], &[0]].concat();
            if self.access.check_keys(caller, Span::new(first, &end), Type::Write).is_ok() {
                return Ok(());
            }
        }
        for key in keys {
            self.access.check_keys(caller, Span::new(key, &[]), Type::Write)?;
        }
        Ok(())
    }

    /// The same for each lease to which a transaction adds a key. Its owner might not be able to revoke it afterwards.
    fn check_leases(&self, caller: Option<&Caller>, txn: &TxnRequest) -> Result<(), Refusal> {
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Op::RequestPut(put)) => self.check_lease(caller, put.lease)?,
                Some(Op::RequestTxn(inner)) => self.check_leases(caller, inner)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Deletes the keys of a lease that has ended.
    fn delete_all(&mut self, lease: &Lease) {
        let next = self.revision + 1;
        for key in &lease.keys {
            self.delete_key(key, next);
        }
        self.finish_write();
    }

    /// Gives a key an entry, and returns the old one.
    fn put_key(&mut self, key: Key, entry: Entry) -> Option<Arc<Entry>> {
        self.bytes += (key.len() + entry.value.len()) as u64;
        let entry = Arc::new(entry);
        let old = self.keys.insert(key.clone(), entry.clone());
        if let Some(old) = &old {
            self.remove_traces(&key, old);
        }
        self.leases.attach(entry.lease, key.clone());
        let revision = entry.modified;
        self.history.add(Change { revision, key, new: Some(entry), old: old.clone() });
        old
    }

    fn delete_key(&mut self, key: &[u8], revision: i64) -> Option<Arc<Entry>> {
        let (key, old) = self.keys.remove_with_key(key)?;
        self.remove_traces(&key, &old);
        self.history.add(Change { revision, key, new: None, old: Some(old.clone()) });
        Some(old)
    }

    /// Subtracts the bytes of an old entry, and detaches its key from its lease.
    fn remove_traces(&mut self, key: &[u8], old: &Entry) {
        self.bytes -= (key.len() + old.value.len()) as u64;
        self.leases.detach(old.lease, key);
    }

    /// The revision moves if a key was changed.
    fn finish_write(&mut self) {
        self.revision = self.revision.max(self.history.latest().unwrap_or_default());
    }
}

/// Methods that only read.
impl Store {
    /// Reads keys, also of an old revision.
    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Refusal> {
        if request.revision <= 0 {
            return Ok(read_range(&self.keys, request));
        }
        let keys = self.keys_at(request.revision, Span::new(&request.key, &request.range_end))?;
        Ok(read_range(&keys, request))
    }

    /// The keys as they were at a revision, if they are in this range.
    pub(crate) fn keys_at(&self, revision: i64, span: Span) -> Result<Keys, Refusal> {
        if revision > self.revision {
            return refuse(Code::OutOfRange, FUTURE);
        }
        if revision < self.history.compacted() {
            return refuse(Code::OutOfRange, COMPACTED);
        }
        let mut keys = self.keys.clone();
        self.history.undo(&mut keys, span, revision);
        Ok(keys)
    }

    /// The entry of a key.
    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key).map(Arc::as_ref)
    }

    /// The keys in a range, in order.
    pub(crate) fn span<'k>(
        &'k self, span: Span<'k>,
    ) -> impl Iterator<Item = (&'k Key, &'k Arc<Entry>)> {
        span.of(&self.keys)
    }

    /// The changes from a revision on, if they are all known.
    pub fn changes(&self, from: i64) -> impl Iterator<Item = &Change> {
        self.history.since(from)
    }

    /// The oldest revision that can be read and watched.
    pub fn compacted(&self) -> i64 {
        self.history.compacted()
    }

    /// The revision of the latest write.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The leases, by their ids.
    pub fn leases(&self) -> impl Iterator<Item = (&i64, &Lease)> {
        self.leases.iter()
    }

    /// A lease, and how much of its time is left, in seconds.
    pub fn lease(&self, id: i64) -> Option<(&Lease, i64)> {
        let lease = self.leases.get(id)?;
        Some((lease, (lease.ends_at.saturating_sub(self.clock) / 1000) as i64))
    }

    /// Whether the leader must call now and then, although no client does: so that leases end, and a restored store
    /// gets its new revision.
    pub fn needs_calls(&self) -> bool {
        self.leases.len() > 0 || self.is_restored
    }

    /// The users and their rights.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The names and addresses of the nodes, by their ids.
    pub fn nodes(&self) -> &OrdMap<u64, NodeRecord> {
        &self.nodes
    }
}
