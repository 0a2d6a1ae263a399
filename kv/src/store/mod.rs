//! The replicated state: keys, leases, users and the addresses of the nodes.
//!
//! Each node applies the same commands in the same order, and must get the same result. So nothing
//! in here may depend on the configuration, on random numbers, or on the clock of the machine.
//!
//! Values and history are on the disk (`disk`), and the index of the keys is in memory (`index`).
//! The apply thread has the [`DurableStore`], and requests read from clones of its [`Store`].

mod access;
mod deletion;
mod digest;
mod disk;
mod durable;
mod export;
mod history;
mod index;
mod keys;
mod leases;
mod old_keys;
mod transaction;

pub use access::Access;
pub(crate) use access::{ROOT, WRONG_PASSWORD};
pub use disk::DiskError;
pub(crate) use disk::bytes_on_disk;
pub use durable::{DurableStore, DurableStoreClient};
pub use history::Change;
pub(crate) use history::{History, Sequence};
pub use keys::Entry;
pub(crate) use keys::{Allowance, Span};
pub use leases::Lease;
pub use transaction::check_transaction;
pub(crate) use transaction::{only_reads, puts};

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{
    Done, KeyValue, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, ResponseHeader,
};
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{Caller, Command, Import, NodeRecord, Refusal, SpaceReport};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use index::Keys;
use leases::Leases;
use old_keys::OldKeys;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use tonic::Code;

/// What a key counts towards the quota beside its own bytes and those of its value: about the
/// memory that it takes in the index.
const KEY_OVERHEAD: u64 = 200;
/// The same for a lease.
const LEASE_OVERHEAD: u64 = 200;
/// How many times the bytes of a key count towards the quota. On the disk, a long key is in a leaf
/// of the B-tree, in a branch above it, and once more in the history when it is deleted.
const KEY_COPIES: u64 = 3;
/// What a deletion writes beside its key, in bytes: a [`Change`] with numbers of the greatest length.
const DELETION_BYTES: u64 = 90;
/// The shortest time of a lease, in seconds.
const MIN_TTL: i64 = 2;
/// The longest one.
const MAX_TTL: i64 = 9_000_000_000;

/// After a restore, clients of the old cluster may know later revisions than the backup has. If we
/// used those again, their watches would silently miss events. So the revision jumps to this many
/// for each millisecond since [`REVISION_EPOCH`], which is more than any cluster has written, even
/// one that began with a restore itself. It stays below 10^14 until the year 2056, which matters
/// because Lua's cjson writes numbers with 14 digits.
const REVISIONS_PER_MILLISECOND: i64 = 100;
/// The beginning of 2025, in milliseconds since 1970.
const REVISION_EPOCH: i64 = 1_735_689_600_000;
/// The revision jumps by at least this much, in case the clocks are wrong. That is eleven days at a
/// thousand writes a second.
const MIN_REVISION_JUMP: i64 = 1_000_000_000;

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
/// The error for a lease that expired, was revoked, or never existed.
pub const NO_LEASE: &str = "etcdserver: requested lease not found";
pub(crate) const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const TOO_LARGE: &str = "the response to this transaction is too large, so nothing was done: one \
                         that may write can have 4 MB. Read large ranges with requests of their \
                         own";
const TOO_SLOW: &str = "this transaction would read too many values, keys or changes, so nothing \
                        was done. Split it up, and read large ranges with requests of their own";

/// A key that is cheap to clone.
pub type Key = Arc<[u8]>;

/// How much history is kept if no client compacts it. It is an argument of each call, so that all
/// nodes compact alike even while their configurations differ.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Retention {
    /// How long a revision stays readable after the next one was written, in milliseconds, or
    /// [`Retention::ANY_AGE`].
    pub milliseconds: u64,
    /// The configured quota. Puts are refused once keys and leases take this many bytes, and history
    /// takes at most half of what they leave free. A small disk [lowers](Store::quota) it.
    pub quota_bytes: u64,
}

impl Retention {
    /// History does not end because of its age.
    pub const ANY_AGE: u64 = u64::MAX;
}

/// The replicated state. Clones share their contents, so cloning takes no time.
#[derive(Clone)]
pub struct Store {
    keys: Keys,
    /// The puts that this node applied since it opened its file. Only the metrics use this.
    puts: u64,
    /// The number of the latest write that changed keys. The first one has the number 2.
    revision: i64,
    history: History,
    old_keys: OldKeys,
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
    /// The latest reports of the members whose disks cannot hold the configured quota.
    space: OrdMap<u64, SpaceReport>,
}

/// Why the store has no response.
#[derive(Debug)]
pub(crate) enum Error {
    Refused(Refusal),
    /// The response needs at least so many bytes, which is more than its [`Allowance`].
    TooLarge(usize),
    /// It would read more from the disk than its [`Allowance`] allows.
    TooSlow,
    Disk(DiskError),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Refused(refusal)
    }
}

impl From<DiskError> for Error {
    fn from(error: DiskError) -> Error {
        Error::Disk(error)
    }
}

impl Error {
    /// What the client is told, unless it is this node that has failed.
    pub(crate) fn into_refusal(self) -> Result<Refusal, DiskError> {
        let message = match self {
            Error::Refused(refusal) => return Ok(refusal),
            Error::Disk(error) => return Err(error),
            Error::TooLarge(_) => TOO_LARGE,
            Error::TooSlow => TOO_SLOW,
        };
        Ok(Refusal { code: Code::ResourceExhausted as i32, message: message.into() })
    }
}

/// A refusal with a code of gRPC.
pub(crate) fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal { code: code as i32, message: message.into() })
}

impl Store {
    fn new(history: History) -> Store {
        Store {
            keys: Keys::default(),
            puts: 0,
            revision: 1,
            history,
            old_keys: OldKeys::default(),
            time: 0,
            term: 0,
            history_milliseconds: 0,
            is_restored: false,
            leases: Leases::default(),
            access: Access::default(),
            nodes: OrdMap::new(),
            alarms: OrdSet::new(),
            space: OrdMap::new(),
        }
    }

    /// A call begins, at this cluster time and in this term.
    fn begin_call(&mut self, time: u64, term: u64) -> Result<(), DiskError> {
        self.time = time;
        self.old_keys.expire(time);
        let is_restored = take(&mut self.is_restored);
        // No client can renew its lease while there is no leader.
        if term != self.term || is_restored {
            self.term = term;
            self.leases.renew_all(self.time);
        }
        if is_restored {
            let by_time = (self.time as i64 - REVISION_EPOCH) * REVISIONS_PER_MILLISECOND;
            self.revision = by_time.max(self.revision.saturating_add(MIN_REVISION_JUMP));
            self.history.compact(self.revision)?;
            self.nodes.clear();
            self.alarms.clear();
            self.space.clear();
        }
        Ok(())
    }

    /// Compacts the history for which there is no space.
    fn retain(&mut self, retention: Retention) -> Result<(), DiskError> {
        self.history_milliseconds = retention.milliseconds;
        let limit = self.quota(retention.quota_bytes).saturating_sub(self.size()) / 2;
        self.history.compact_to_size(limit, self.revision)?;
        // Compaction keeps the changes of the current revision, for watches that start there. If
        // that revision deleted everything, they hold all the space, and while a disk is full no put
        // can supersede them. So we move on to a revision without changes.
        let is_stuck = self.space.values().any(|report| report.is_full)
            && self.history.bytes() > limit.max(disk::CHUNK_SPAN);
        if is_stuck {
            self.revision += 1;
            self.history.compact(self.revision)?;
        }
        Ok(())
    }

    /// Carries out a command. `quota` is the configured one, in bytes.
    fn carry_out(&mut self, command: Command, quota: u64) -> Result<CommandResult, Error> {
        let caller = &command.caller.unwrap_or_default();
        let Some(action) = command.action else {
            return refuse(Code::Internal, "the command has no action")?;
        };
        match action {
            Action::Txn(txn) => {
                self.access.check_transaction(caller, &txn)?;
                let puts = puts(&txn);
                if !puts.is_empty() {
                    let leases: BTreeSet<i64> = puts.iter().map(|put| put.lease).collect();
                    // Otherwise the owner of a lease might not be able to revoke it afterwards.
                    self.check_leases(caller, leases, Type::Write)?;
                    self.check_space(quota)?;
                }
                self.write(txn, command.response_limit)
            }
            Action::Grant(request) => {
                self.access.check_user(caller)?;
                self.check_space(quota)?;
                Ok(CommandResult::Grant(self.grant(request)?))
            }
            Action::Revoke(lease) => {
                self.revoke(caller, lease.id)?;
                Ok(self.done())
            }
            Action::KeepAlive(lease) => {
                self.check_leases(caller, [lease.id], Type::Write)?;
                let ttl = self.leases.renew(lease.id, self.time).unwrap_or(0);
                let header = self.header();
                Ok(CommandResult::KeepAlive(LeaseKeepAliveResponse { header, id: lease.id, ttl }))
            }
            other => {
                self.access.check_root(caller)?;
                self.administer(other)?;
                Ok(self.done())
            }
        }
    }

    /// Carries out what only root may do.
    fn administer(&mut self, action: Action) -> Result<(), Error> {
        match action {
            Action::Compact(request) => self.compact(request.revision)?,
            Action::Announce(node) => drop(self.nodes.insert(node.id, node)),
            Action::AddMember(node) => {
                if self.nodes.get(&node.id).is_some_and(|known| known.unstarted.is_some()) {
                    return refuse(Code::AlreadyExists, "etcdserver: member ID already exist")?;
                }
                self.nodes.insert(node.id, node);
            }
            Action::RenewLeases(_) => self.leases.renew_all(self.time),
            Action::Forget(id) => {
                self.nodes.remove(&id);
                self.space.remove(&id);
            }
            Action::ActivateAlarm(member) => drop(self.alarms.insert(member)),
            Action::DeactivateAlarm(member) => {
                self.alarms.remove(&member);
                self.space.remove(&member);
            }
            Action::ReportSpace(report) => {
                self.history.is_collection_urgent |= report.is_tight;
                if report.quota_bytes.is_some() {
                    self.space.insert(report.member, report);
                } else {
                    self.space.remove(&report.member);
                }
            }
            Action::ExpireLeases(time) => {
                while let Some(lease) = self.leases.take_expired(time) {
                    self.delete_all(&lease);
                }
            }
            Action::Import(import) => self.import(import)?,
            other => self.access.change(other)?,
        }
        Ok(())
    }

    /// Takes over keys with their revisions, and leases, that this store does not have yet.
    fn import(&mut self, import: Import) -> Result<(), DiskError> {
        self.revision = import.revision;
        for lease in import.leases {
            // Its time begins when the backup is restored.
            let waiting = Lease { ttl: lease.ttl, expires_at: u64::MAX, ..Lease::default() };
            self.leases.insert(lease.id, waiting);
        }
        for kv in import.keys {
            self.load_key(&kv.key.clone(), kv, 0);
        }
        self.history.compact(import.revision)
    }

    /// Refuses a put or a new lease if there is no space for it. `quota` is the configured one.
    pub(crate) fn check_space(&self, quota: u64) -> Result<(), Refusal> {
        if self.size() >= quota || !self.alarms().is_empty() {
            return refuse(Code::ResourceExhausted, NO_SPACE);
        }
        Ok(())
    }

    fn done(&self) -> CommandResult {
        CommandResult::Done(Done { header: self.header() })
    }

    /// The node that sends a response adds the rest.
    pub(crate) fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() })
    }

    fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.history.compacted() {
            return refuse(Code::OutOfRange, COMPACTED)?;
        }
        if revision > self.revision {
            return refuse(Code::OutOfRange, FUTURE)?;
        }
        Ok(self.history.compact(revision)?)
    }

    fn grant(&mut self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Refusal> {
        if request.ttl > MAX_TTL {
            return refuse(Code::OutOfRange, "etcdserver: too large lease TTL");
        }
        if self.leases.get(request.id).is_some() {
            return refuse(Code::FailedPrecondition, "etcdserver: lease already exists");
        }
        let ttl = request.ttl.max(MIN_TTL);
        self.leases.insert(request.id, Lease::new(ttl, self.time));
        Ok(LeaseGrantResponse { header: self.header(), id: request.id, ttl, error: String::new() })
    }

    fn revoke(&mut self, caller: &Caller, id: i64) -> Result<(), Refusal> {
        self.check_leases(caller, [id], Type::Write)?;
        let Some(lease) = self.leases.remove(id) else { return refuse(Code::NotFound, NO_LEASE) };
        self.delete_all(&lease);
        Ok(())
    }

    /// Checks that the caller is a user who may read, or write, all keys that these leases have.
    pub(crate) fn check_leases(
        &self, caller: &Caller, ids: impl IntoIterator<Item = i64>, needed: Type,
    ) -> Result<(), Refusal> {
        let leases = ids.into_iter().filter_map(|id| self.leases.get(id));
        self.access.check_sets(caller, leases.map(|lease| &lease.keys), needed)
    }

    /// Deletes the keys of a lease that expired or was revoked.
    fn delete_all(&mut self, lease: &Lease) {
        let next = self.revision + 1;
        for key in &lease.keys {
            self.delete_keys(Span::new(key, &[]), next);
        }
        self.finish_write();
    }

    /// Gives a key an entry in a change of this revision. Without a value, the entry keeps its own.
    fn put_key(&mut self, key: Key, mut entry: Entry, value: Option<Bytes>, revision: i64) {
        if let Some(value) = &value {
            entry.value_id = self.history.end();
            entry.value_bytes = value.len();
        }
        let old = self.keys.insert(&key, entry);
        if let Some(old) = &old {
            self.leases.detach(old.lease, &key);
        }
        self.leases.attach(entry.lease, &key);
        let change = Change { revision, time: self.time, key, new: Some(entry), old, offset: 0 };
        self.history.add(change, value);
    }

    /// Puts a key whose revisions come from elsewhere.
    fn load_key(&mut self, key: &[u8], kv: KeyValue, revision: i64) {
        let KeyValue { create_revision: created, mod_revision: modified, version, lease, .. } = kv;
        let entry = Entry { created, modified, version, lease, ..Entry::default() };
        self.put_key(Key::from(key), entry, Some(kv.value), revision);
    }

    fn delete_keys(&mut self, span: Span, revision: i64) {
        let ranks = span.ranks(&self.keys);
        self.keys.visit_leased(ranks.clone(), |key, entry| self.leases.detach(entry.lease, key));
        self.history.add_deletion(revision, self.time, &self.keys, ranks.clone());
        self.keys.remove_ranks(ranks);
    }

    /// The revision moves if a key was changed.
    fn finish_write(&mut self) {
        self.revision = self.revision.max(self.history.latest());
    }
}

/// Methods that only read.
impl Store {
    /// Checks that no access to the file has failed, on any thread.
    ///
    /// # Errors
    /// The first failure. The store must not be shown any more, and its node has to stop.
    pub fn check(&self) -> Result<(), DiskError> {
        self.history.disk().fuse.check()
    }

    /// Makes the next access to the file panic, as redb may when it meets a damaged page.
    #[cfg(test)]
    pub(crate) fn inject_panic(&self) {
        self.history.disk().fuse.must_panic.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// The digest of all keys and leases.
    fn digest(&self) -> u64 {
        u64::from(self.keys.totals().digest).wrapping_add(self.leases.digest.into())
    }

    /// It comes from a backup, and still has the revision of the old cluster. It must not be shown.
    pub fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// The known changes from a revision on. Shortly after a compaction, older ones are known too.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn changes(&self, from: i64) -> Result<Vec<Change>, DiskError> {
        self.history.changes(self.history.sequence_of(from)?..self.history.end()).collect()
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
        self.len() == 0
    }

    /// The bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.keys.totals().key_bytes + self.keys.totals().value_bytes
    }

    /// The bytes that keys, values and leases count towards the quota.
    pub fn size(&self) -> u64 {
        let keys = self.keys.len() as u64;
        let leases = self.leases.len() as u64;
        let copies = (KEY_COPIES - 1) * self.keys.totals().key_bytes;
        self.bytes() + copies + keys * KEY_OVERHEAD + leases * LEASE_OVERHEAD
    }

    /// The quota in force, in bytes: the `configured` one, or what the smallest disk can hold.
    pub fn quota(&self, configured: u64) -> u64 {
        self.space.values().filter_map(|report| report.quota_bytes).fold(configured, u64::min)
    }

    /// The ids of the nodes that have announced themselves or reported on their disks, some twice.
    pub(crate) fn members_heard_from(&self) -> impl Iterator<Item = u64> {
        let announced = self.nodes.values().filter(|node| node.unstarted.is_none());
        announced.map(|node| node.id).chain(self.space.keys().copied())
    }

    /// What a member last reported about its disk. `None` if the configured quota fits on it.
    pub(crate) fn space_report(&self, member: u64) -> Option<SpaceReport> {
        self.space.get(&member).copied()
    }

    /// How much the file would grow if all keys were deleted, in bytes. Each deletion is a change
    /// in the history, on pages that may be half empty.
    pub(crate) fn deletion_bytes(&self) -> u64 {
        let mut keys = self.keys.totals();
        keys += self.history.unwritten_deletions();
        2 * (keys.key_bytes + keys.keys as u64 * DELETION_BYTES)
    }

    /// The bytes of the file that are in use. This reads all of it.
    pub(crate) fn used_file_bytes(&self) -> Result<u64, DiskError> {
        self.history.disk().used_bytes()
    }

    /// The same with the history.
    pub fn size_with_history(&self) -> u64 {
        self.size() + self.history.bytes()
    }

    pub(crate) fn puts(&self) -> u64 {
        self.puts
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

    /// The members with the alarm NOSPACE, because an operator raised it or their disk is full.
    pub fn alarms(&self) -> BTreeSet<u64> {
        let is_full = |report: &&SpaceReport| {
            report.is_full || report.quota_bytes.is_some_and(|quota| self.size() >= quota)
        };
        let full = self.space.values().filter(is_full).map(|report| report.member);
        full.chain(self.alarms.iter().copied()).collect()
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
