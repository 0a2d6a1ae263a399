//! The replicated state: keys, leases, users and the addresses of the nodes.
//!
//! Each node applies the same commands in the same order, and must get the same result. So nothing
//! in here may depend on the configuration, on random numbers, or on the clock of the machine.
//! Clones share their contents, so cloning takes no time.

mod access;
mod history;
mod keys;
mod leases;
mod snapshot;
mod transaction;

pub use access::Access;
pub(crate) use access::{ROOT, WRONG_PASSWORD};
pub use history::Change;
pub(crate) use history::{History, Sequence};
pub use keys::{Entry, Key};
pub(crate) use keys::{Span, key_value};
pub use leases::Lease;
pub use transaction::check_transaction;
pub(crate) use transaction::{only_reads, puts};

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{
    Done, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, RangeRequest,
    RangeResponse, ResponseHeader, TxnRequest,
};
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as Answer;
use crate::proto::kv::{Caller, Command, Import, NodeRecord, Outcome, Refusal};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use keys::{Keys, read_range};
use leases::Leases;
use little_raft_node::{now, replicated, term};
use prost::Message;
use serde::{Deserialize, Serialize};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;

/// About how many bytes of memory a key needs beside its own and those of its value.
const KEY_OVERHEAD: u64 = 200;
/// About how many bytes of memory a lease needs.
const LEASE_OVERHEAD: u64 = 200;
/// History is compacted this many milliseconds late, so that an idle cluster rarely writes for it.
const COMPACTION_DELAY: u64 = 1000;
/// The shortest time of a lease, in seconds.
const SHORTEST_LEASE: i64 = 2;
/// The longest one.
const LONGEST_LEASE: i64 = 9_000_000_000;

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
pub(crate) const NO_LEASE: &str = "etcdserver: requested lease not found";
pub(crate) const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// How much history is kept if no client compacts it. It is an argument of each call, so that all
/// nodes compact alike even while their configurations differ.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Retention {
    /// How long a revision stays readable after the next one was written, in milliseconds.
    pub milliseconds: u64,
    /// History takes at most half of the bytes that keys and leases leave free of these.
    pub quota_bytes: u64,
}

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
    /// The cluster time of the latest call, in milliseconds since 1970.
    time: u64,
    /// The term of the latest call.
    term: u64,
    /// [`Retention::milliseconds`] of the latest call.
    history_milliseconds: u64,
    /// The store comes from a backup, and there was no call since.
    is_restored: bool,
    leases: Leases,
    access: Access,
    nodes: OrdMap<u64, NodeRecord>,
    /// The members for which an operator has raised the alarm NOSPACE.
    alarms: OrdSet<u64>,
}

/// A refusal with a code of gRPC.
pub(crate) fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal { code: code as i32, message: message.into() })
}

/// The cluster time, in milliseconds since 1970.
fn cluster_time() -> u64 {
    now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[replicated]
impl Store {
    /// Carries out commands in order. Each is a `Command`, and each result an `Outcome`.
    pub fn apply(&mut self, commands: Vec<Bytes>, retention: Retention) -> Vec<Bytes> {
        self.begin_call();
        self.history_milliseconds = retention.milliseconds;
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let result = match Command::decode(command) {
                Ok(command) => self.carry_out(command),
                Err(error) => refuse(Code::Internal, format!("the log has no command: {error}")),
            };
            let result = Some(result.unwrap_or_else(Answer::Refusal));
            outcomes.push(Outcome { result }.encode_to_vec().into());
        }
        let free = retention.quota_bytes.saturating_sub(self.size());
        self.history.compact_to_size(free / 2);
        self.history.release(self.time);
        outcomes
    }

    /// Grows with each change. A store with this position or a higher one contains everything that
    /// this one contains.
    pub fn position(&self) -> u64 {
        self.calls
    }

    /// The cluster time, in milliseconds since 1970.
    pub fn time(&self) -> u64 {
        cluster_time()
    }

    fn next_compaction(&self) -> Option<SystemTime> {
        if self.is_restored {
            return Some(UNIX_EPOCH);
        }
        let keep = self.history_milliseconds.saturating_add(COMPACTION_DELAY);
        let next = self.history.superseded_at()?.saturating_add(keep);
        UNIX_EPOCH.checked_add(Duration::from_millis(next))
    }

    /// Ends the history whose time is over, and that of a backup.
    #[call_at(next_compaction)]
    fn compact_by_age(&mut self) {
        self.begin_call();
        self.history.compact_until(self.time.saturating_sub(self.history_milliseconds));
        self.history.release(self.time);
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
            term: 0,
            history_milliseconds: 0,
            is_restored: false,
            leases: Leases::default(),
            access: Access::default(),
            nodes: OrdMap::new(),
            alarms: OrdSet::new(),
        }
    }

    fn begin_call(&mut self) {
        self.calls += 1;
        self.time = cluster_time();
        let term = term() as u64;
        let is_restored = take(&mut self.is_restored);
        // No client can renew its lease while there is no leader.
        if term != self.term || is_restored {
            self.term = term;
            self.leases.renew_all(self.time);
        }
        if is_restored {
            // Clients of the old cluster may know later revisions than the backup has. No cluster
            // writes a thousand times in each millisecond since 1970.
            self.revision = self.revision.max(self.time as i64 * 1000);
            // The gap in the sequence numbers cancels the watches that have begun already.
            self.history = History::new(self.revision, self.history.end() + 1);
            self.nodes.clear();
            self.alarms.clear();
        }
    }

    fn carry_out(&mut self, command: Command) -> Result<Answer, Refusal> {
        let caller = &command.caller.unwrap_or_default();
        let Some(action) = command.action else { return Ok(self.done()) };
        match action {
            Action::Txn(txn) => {
                self.access.check_transaction(caller, &txn)?;
                if self.access.check_root(caller).is_err() {
                    self.check_leases(caller, &txn)?;
                }
                if puts(&txn) {
                    self.check_alarms()?;
                }
                self.write(txn, command.answer_limit)
            }
            Action::Grant(request) => {
                self.access.check_user(caller)?;
                self.check_alarms()?;
                self.grant(request).map(Answer::Grant)
            }
            Action::Revoke(lease) => {
                self.revoke(caller, lease.id)?;
                Ok(self.done())
            }
            Action::KeepAlive(lease) => {
                self.check_lease(caller, lease.id, Type::Write)?;
                let ttl = self.leases.renew(lease.id, self.time).unwrap_or(0);
                let header = self.header();
                Ok(Answer::KeepAlive(LeaseKeepAliveResponse { header, id: lease.id, ttl }))
            }
            other => {
                self.access.check_root(caller)?;
                self.administer(other)?;
                Ok(self.done())
            }
        }
    }

    /// Carries out what only root may do.
    fn administer(&mut self, action: Action) -> Result<(), Refusal> {
        match action {
            Action::Compact(request) => self.compact(request.revision)?,
            Action::Announce(node) => drop(self.nodes.insert(node.id, node)),
            Action::Forget(id) => drop(self.nodes.remove(&id)),
            Action::ActivateAlarm(member) => drop(self.alarms.insert(member)),
            Action::DeactivateAlarm(member) => drop(self.alarms.remove(&member)),
            Action::ExpireLeases(time) => {
                while let Some(lease) = self.leases.take_expired(time) {
                    self.delete_all(&lease);
                }
            }
            Action::Import(import) => self.import(import),
            other => self.access.change(other)?,
        }
        Ok(())
    }

    /// Takes over keys with their revisions, and leases, that this store does not have yet.
    fn import(&mut self, import: Import) {
        self.revision = import.revision;
        self.history.compact(import.revision);
        for lease in import.leases {
            // Its time begins when the backup is restored.
            let waiting = Lease { ttl: lease.ttl, expires_at: u64::MAX, ..Lease::default() };
            self.leases.insert(lease.id, waiting);
        }
        for kv in import.keys {
            self.load_key(kv);
        }
    }

    fn check_alarms(&self) -> Result<(), Refusal> {
        if self.alarms.is_empty() { Ok(()) } else { refuse(Code::ResourceExhausted, NO_SPACE) }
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
        self.leases.insert(request.id, Lease::new(ttl, self.time));
        Ok(LeaseGrantResponse { header: self.header(), id: request.id, ttl, error: String::new() })
    }

    fn revoke(&mut self, caller: &Caller, id: i64) -> Result<(), Refusal> {
        self.check_lease(caller, id, Type::Write)?;
        let Some(lease) = self.leases.remove(id) else { return refuse(Code::NotFound, NO_LEASE) };
        self.delete_all(&lease);
        Ok(())
    }

    /// Checks that the caller is a user who may read, or write, all keys that a lease has.
    pub(crate) fn check_lease(
        &self, caller: &Caller, id: i64, needed: Type,
    ) -> Result<(), Refusal> {
        self.access.check_user(caller)?;
        let Some(Lease { keys, .. }) = self.leases.get(id) else { return Ok(()) };
        // Usually one permission covers all of them.
        if let Some((first, last)) = keys.get_min().zip(keys.get_max()) {
            let end = [&last[..], &[0]].concat();
            if self.access.check_keys(caller, Span::new(first, &end), needed).is_ok() {
                return Ok(());
            }
        }
        for key in keys {
            self.access.check_keys(caller, Span::new(key, &[]), needed)?;
        }
        Ok(())
    }

    /// The same for each lease to which a transaction adds a key. Its owner might not be able to
    /// revoke it afterwards.
    fn check_leases(&self, caller: &Caller, txn: &TxnRequest) -> Result<(), Refusal> {
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Op::RequestPut(put)) => self.check_lease(caller, put.lease, Type::Write)?,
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
        self.history.add(Change {
            revision,
            time: self.time,
            key,
            new: Some(entry),
            old: old.clone(),
        });
        old
    }

    fn delete_key(&mut self, key: &[u8], revision: i64) -> Option<Arc<Entry>> {
        let (key, old) = self.keys.remove_with_key(key)?;
        self.remove_traces(&key, &old);
        self.history.add(Change {
            revision,
            time: self.time,
            key,
            new: None,
            old: Some(old.clone()),
        });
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

    /// The known changes from a revision on. Shortly after a compaction, older ones are known too.
    pub fn changes(&self, from: i64) -> impl Iterator<Item = &Change> {
        let history = &self.history;
        history.slice(history.sequence_of(from)..history.end()).into_iter().flatten()
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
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

    /// About how many bytes of memory the keys and leases need. The quota limits this.
    pub fn size(&self) -> u64 {
        let keys = self.keys.len() as u64;
        let leases = self.leases.len() as u64;
        self.bytes + keys * KEY_OVERHEAD + leases * LEASE_OVERHEAD
    }

    /// The same with the history.
    pub fn size_with_history(&self) -> u64 {
        self.size() + self.history.bytes()
    }

    /// The ids of the leases.
    pub fn leases(&self) -> impl Iterator<Item = i64> {
        self.leases.iter().map(|(id, _)| *id)
    }

    /// The number of leases.
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// When the next lease expires: the cluster time, in milliseconds since 1970.
    pub fn next_expiry(&self) -> Option<u64> {
        self.leases.next_expiry()
    }

    /// A lease.
    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// The term of the latest call. The first call of a later term renews all leases.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The members for which an operator has raised the alarm NOSPACE.
    pub fn alarms(&self) -> &OrdSet<u64> {
        &self.alarms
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
