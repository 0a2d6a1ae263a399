//! The replicated state: keys and their history, leases, users, and the nodes' addresses.
//!
//! Every node applies the same commands in the same order, and must get the same results. So
//! nothing in here may depend on the local configuration, on random numbers or on the machine's
//! clock. Whatever a command needs of those comes through the log: see [`Retention`], for example.
//!
//! Commands arrive in batches. The only clock that we use is the *cluster time*, with which the
//! leader stamps each entry of the log, so it is the same on all nodes.
//!
//! The apply thread owns the [`DurableStore`], and requests read from clones of its [`Store`]. A
//! clone is a consistent snapshot that shares its memory with the original, so reading needs no
//! lock.
//!
//! This file dispatches the commands and does the accounting for the quota. For the rest:
//!
//! * `index` has the current keys in memory, and `keys` answers reads from it.
//! * `transaction` makes all writes to keys.
//! * `history` has the changes and the values, which `disk` stores in a file.
//! * `durable` and `export` connect all this to the library, for checkpoints and snapshots.

mod access;
mod change;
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
pub use change::Change;
pub use disk::DiskError;
pub(crate) use disk::{EXPANSION, FILE, bytes_on_disk};
pub use durable::{DurableStore, RELEASE};
pub(crate) use durable::{NEWER_RELEASE, check_export_reserve};
pub(crate) use history::{ChangedKeys, History};
pub use index::Entry;
pub(crate) use index::Span;
pub(crate) use keys::Allowance;
pub use leases::Lease;
pub use transaction::check_transaction;
pub(crate) use transaction::{only_reads, puts};

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{
    Done, KeyValue, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, ResponseHeader,
};
use crate::proto::kv::caller::Credential;
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{
    Caller, Command, Expiry, Import, NodeRecord, Refusal, SpaceReport, Stamp, UnstartedMember,
};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use index::Keys;
use leases::Leases;
use old_keys::OldKeys;
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use tonic::Code;

/// What each key counts towards the quota, in addition to its own bytes and its value. This is
/// roughly the memory that it takes in the index.
const KEY_OVERHEAD: u64 = 200;
/// What each lease counts towards the quota, so that clients cannot create any number of them.
const LEASE_OVERHEAD: u64 = 200;
/// How many times a key's bytes count towards the quota. On disk, a long key can be in a leaf of
/// the B-tree, in a branch above it, and once more in the history when it is deleted.
const KEY_COPIES: u64 = 3;
/// The most that a deletion writes in addition to its key. Its [`Change`] has nine numbers, which
/// take up to ten bytes each, and a checksum.
const DELETION_BYTES: u64 = 95;
/// The shortest TTL of a lease, in seconds. Shorter ones are rounded up, as with etcd's defaults.
const MIN_TTL: i64 = 2;
/// The longest TTL of a lease, in seconds. This is etcd's limit.
const MAX_TTL: i64 = 9_000_000_000;

/// We compact by age this many milliseconds late. That lets one log entry cover a whole second of
/// changes, instead of waking up the cluster for each.
const COMPACTION_DELAY: u64 = 1000;

/// After a restore, clients of the old cluster may have seen later revisions than the backup
/// contains. If we reused those numbers, their watches would silently miss events. So the revision
/// jumps to this many times the seconds since [`REVISION_EPOCH`]. To get ahead of that, the
/// old cluster would have had to average 100,000 writes a second since it was created or last
/// restored.
///
/// We do not pick a larger factor because of clients written in Lua, whose cjson library writes
/// numbers with only 14 digits. With this one, revisions stay below 10^14 until the year 2056.
const REVISIONS_PER_SECOND: i64 = 100_000;
/// The beginning of 2025, in seconds since 1970.
const REVISION_EPOCH: i64 = 1_735_689_600;
/// If the clock is so wrong that it would not advance the revision, we jump by this much instead.
/// That is eleven days at a thousand writes a second.
const FALLBACK_REVISION_JUMP: i64 = 1_000_000_000;
/// The revision of a change that only serves to load a key which is older than the history. Real
/// revisions start at 1, so such a change counts as compacted, and no watch sees it.
const BEFORE_HISTORY: i64 = 0;

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
/// The error for a lease that expired, was revoked, or never existed.
pub const NO_LEASE: &str = "etcdserver: requested lease not found";
pub(crate) const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const TOO_LARGE: &str = "the response is too large (a transaction that writes may return up to \
                         4 MB), so nothing was done; read large ranges in separate requests";
const TOO_SLOW: &str = "this transaction would read too many values, keys or changes, so nothing \
                        was done; split it up, and read large ranges in separate requests";

/// A key that is cheap to clone.
pub type Key = Arc<[u8]>;
/// The position of a change in the history, counting from 0. It is the same on all nodes.
pub(crate) type Sequence = u64;

/// How much history to keep if no client compacts it. We pass this with every batch, so that all
/// nodes compact in the same way even while their configurations differ.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// How long a revision stays readable after it is superseded, in milliseconds, or
    /// [`Retention::ANY_AGE`].
    pub milliseconds: u64,
    /// The configured quota. Puts are refused once keys and leases take this many bytes, and history
    /// takes at most half of what they leave free. A small disk [lowers](Store::quota) it.
    pub quota_bytes: u64,
}

impl Retention {
    /// Never compact history because of its age.
    pub const ANY_AGE: u64 = u64::MAX;
}

/// The replicated state. Clones share their contents, so cloning is cheap.
#[derive(Clone)]
pub struct Store {
    keys: Keys,
    /// The number of puts that this node has applied since it opened its file. Only used for
    /// metrics.
    puts: u64,
    /// The revision of the latest write that changed a key. As in etcd, an empty store is at 1.
    revision: i64,
    history: History,
    old_keys: OldKeys,
    /// The cluster time of the latest stamp, in milliseconds.
    time: u64,
    /// The term of the latest stamp.
    term: u64,
    /// The version of the commands that the cluster has. See `durable.rs`.
    version: u32,
    /// [`Retention::milliseconds`] of the latest batch.
    history_milliseconds: u64,
    /// The store was restored from a backup, and no stamp has been applied since.
    is_restored: bool,
    leases: Leases,
    access: Access,
    nodes: OrdMap<u64, NodeRecord>,
    /// The members for which an operator has raised the NOSPACE alarm.
    alarms: OrdSet<u64>,
    /// The latest report from each member whose disk is close to full, or too small for the
    /// configured quota. See `space.rs`.
    space: OrdMap<u64, SpaceReport>,
}

/// Why the store could not answer a request.
#[derive(Debug)]
pub(crate) enum Error {
    Refused(Refusal),
    /// The response needs at least this many bytes, which exceeds its [`Allowance`].
    TooLarge(usize),
    /// The request would read more than its [`Allowance`] permits.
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
    /// Converts this to an error for the client. A disk error is this node's own problem, and must
    /// never become a command's outcome, so it is returned separately.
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

/// Shorthand for failing with a gRPC status code and a message.
pub(crate) fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal { code: code as i32, message: message.into() })
}

/// A command that a node issues on its own behalf, with root's permissions.
pub(crate) fn own_command(action: Action) -> Command {
    let caller = Caller { credential: Some(Credential::Root(true)), requires_user: false };
    Command { caller: Some(caller), action: Some(action), ..Command::default() }
}

/// The first revision of a cluster that was restored from a backup at `revision`.
///
/// It must depend on the time of the restore rather than on the backup, or restoring one backup twice
/// would use the same revisions twice.
fn revision_after_restore(revision: i64, unix_seconds: i64) -> i64 {
    let seconds = unix_seconds.saturating_sub(REVISION_EPOCH);
    let by_time = seconds.saturating_mul(REVISIONS_PER_SECOND);
    if by_time > revision { by_time } else { revision.saturating_add(FALLBACK_REVISION_JUMP) }
}

impl NodeRecord {
    /// Whether there is a plan to add this node, as opposed to moving it.
    fn is_being_added(&self) -> bool {
        self.unstarted.as_ref().is_some_and(|plan| !plan.is_move)
    }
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
            version: 1,
            history_milliseconds: Retention::ANY_AGE,
            is_restored: false,
            leases: Leases::default(),
            access: Access::default(),
            nodes: OrdMap::new(),
            alarms: OrdSet::new(),
            space: OrdMap::new(),
        }
    }

    /// Lets time pass.
    fn apply_stamp(&mut self, stamp: Stamp, term: u64) -> Result<(), DiskError> {
        // A new leader may stamp an entry before it has applied those of its predecessor.
        self.time = self.time.max(stamp.time);
        self.old_keys.expire(self.time);
        let is_restored = take(&mut self.is_restored);
        // A new term means that there may have been no leader for a while. Clients could not renew
        // their leases then, so we do not hold that time against them.
        if term != self.term || is_restored {
            self.term = term;
            self.leases.renew_all(self.time);
        }
        if is_restored {
            // This is the first stamp of a new cluster. We jump past every revision that the old
            // one can have used (see `REVISIONS_PER_SECOND`), and compact up to there, so that a
            // client that resumes an old watch gets an error instead of missing events.
            self.revision = revision_after_restore(self.revision, stamp.unix_seconds);
            self.history.compact(self.revision)?;
            // These describe the old cluster's members and their disks.
            self.nodes.clear();
            self.alarms.clear();
            self.space.clear();
        }
        if self.next_compaction().is_some_and(|due| due <= self.time) {
            self.history.compact_until(self.time - self.history_milliseconds)?;
        }
        Ok(())
    }

    /// Compacts as much history as is needed to stay within the quota.
    fn limit_history(&mut self, retention: Retention) -> Result<(), DiskError> {
        self.history_milliseconds = retention.milliseconds;
        // The history only gets half of what is free, because compacted changes stay on the disk
        // for a while, and new puts need room in the meantime.
        let limit = self.quota(retention.quota_bytes).saturating_sub(self.size()) / 2;
        self.history.compact_to_size(limit, self.revision)?;
        self.unpin_last_write(limit)
    }

    /// Gets a cluster with a full disk going again after a large delete.
    ///
    /// Say that a disk is full, and an operator deletes all keys in one request. The deleted values
    /// now belong to the changes of the current revision, which compaction always keeps, for
    /// watches that start there. Normally the next write would make them compactable, but puts are
    /// refused until the space is back. We break that cycle by advancing to a revision without any
    /// changes, and compacting up to it.
    fn unpin_last_write(&mut self, history_limit: u64) -> Result<(), DiskError> {
        // Garbage is collected in whole chunks, so less than one is not worth a revision.
        let is_too_large = self.history.bytes() > history_limit.max(disk::CHUNK_SPAN);
        if is_too_large && self.space.values().any(|report| report.is_full) {
            self.revision += 1;
            self.history.compact(self.revision)?;
        }
        Ok(())
    }

    /// Applies a command. `quota` is the configured quota, in bytes.
    fn apply_command(&mut self, command: Command, quota: u64) -> Result<CommandResult, Error> {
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
                    // Attaching a key to a lease needs write access to the lease's other keys.
                    // Otherwise a stranger could attach a key that the lease's holder may not
                    // delete, and the holder could no longer revoke its own lease.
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

    /// Applies a stamp and a command, without ever writing to the file.
    #[cfg(test)]
    pub(crate) fn simulate(&mut self, action: Action, time: u64, term: u64) -> CommandResult {
        self.apply_stamp(Stamp { time, unix_seconds: 0 }, term).unwrap();
        let command = Command { action: Some(action), response_limit: 1000, ..Command::default() };
        let result = self.apply_command(command, u64::MAX);
        result.unwrap_or_else(|error| CommandResult::Refusal(error.into_refusal().unwrap()))
    }

    /// Applies an action that only root may request.
    fn administer(&mut self, action: Action) -> Result<(), Error> {
        match action {
            Action::Compact(request) => self.compact(request.revision)?,
            // Overwrites a node's record. A running node sends this to publish its name and client
            // address. `MemberUpdate` sends it too, with a plan to move the member in `unstarted`.
            Action::Announce(mut node) => {
                let plan = self.nodes.remove(&node.id).and_then(|known| known.unstarted);
                node.unstarted = match (plan, node.unstarted) {
                    // An update only changes the address of a plan, which may be to add the node.
                    (Some(plan), Some(update)) => {
                        Some(UnstartedMember { raft: update.raft, ..plan })
                    }
                    // The node may not have seen the latest plan when it sent this, so a plan only ends
                    // once the node announces itself from the planned address, and with the planned vote.
                    (Some(plan), None) => {
                        let lacks_vote = node.is_learner && !plan.is_learner && !plan.is_move;
                        (plan.raft != node.raft || lacks_vote).then_some(plan)
                    }
                    (None, update) => update,
                };
                // If an operator has given a node another ID, its old record would shadow the new.
                let is_here =
                    |other: &&NodeRecord| !node.raft.is_empty() && other.raft == node.raft;
                let old = self.nodes.values().filter(is_here).find(|it| it.unstarted.is_none());
                if let Some(old) = old.map(|old| old.id) {
                    self.nodes.remove(&old);
                }
                self.nodes.insert(node.id, node);
            }
            // This only records a plan to add a node that is not running yet, which the leader
            // carries out later (see `api/cluster.rs`). Two concurrent requests may have picked the
            // same ID, so we refuse to overwrite another plan.
            Action::AddMember(node) => {
                if self.nodes.get(&node.id).is_some_and(NodeRecord::is_being_added) {
                    return refuse(Code::AlreadyExists, "etcdserver: member ID already exist")?;
                }
                self.nodes.insert(node.id, node);
            }
            Action::RaiseVersion(version) => self.version = self.version.max(version),
            Action::Forget(id) => {
                self.nodes.remove(&id);
                self.space.remove(&id);
            }
            // The leader may have decided on this cleanup before an operator added the ID again.
            Action::ForgetFormer(id) => {
                if self.nodes.get(&id).is_some_and(|node| !node.is_being_added()) {
                    self.nodes.remove(&id);
                }
                self.space.remove(&id);
            }
            Action::ActivateAlarm(member) => drop(self.alarms.insert(member)),
            Action::DeactivateAlarm(member) => {
                self.alarms.remove(&member);
                // A member also has an alarm while its space report says that its disk is full, so
                // we drop the report too. If the member is running and its disk is still full, it
                // will report that again.
                self.space.remove(&member);
            }
            Action::ReportSpace(report) => {
                self.history.is_collection_urgent |= report.is_tight;
                // A report without a quota means that the disk has plenty of space again.
                if report.quota_bytes.is_some() {
                    self.space.insert(report.member, report);
                } else {
                    self.space.remove(&report.member);
                }
            }
            Action::ExpireLeases(Expiry { time, term }) => {
                while term == self.term
                    && let Some(lease) = self.leases.take_expired(time)
                {
                    self.delete_leased_keys(&lease);
                }
            }
            Action::Import(import) => self.import(import)?,
            other => self.access.change(other)?,
        }
        Ok(())
    }

    /// Adds leases and keys from `kv import`, keeping their revisions. They must not exist yet.
    fn import(&mut self, import: Import) -> Result<(), DiskError> {
        self.revision = import.revision;
        for lease in import.leases {
            // The TTL only starts to run when the backup is restored.
            let waiting = Lease { ttl: lease.ttl, expires_at: u64::MAX, ..Lease::default() };
            self.leases.insert(lease.id, waiting);
        }
        for kv in import.keys {
            self.load_key(&kv.key.clone(), kv, BEFORE_HISTORY);
        }
        self.history.compact(import.revision)
    }

    /// Fails if there is no space for a put or a new lease. `quota` is the configured quota. The
    /// lower quota of a small disk is enforced too, because reaching it raises one of the
    /// [`alarms`](Self::alarms).
    pub(crate) fn check_space(&self, quota: u64) -> Result<(), Refusal> {
        if self.size() >= quota || !self.alarms().is_empty() {
            return refuse(Code::ResourceExhausted, NO_SPACE);
        }
        Ok(())
    }

    fn done(&self) -> CommandResult {
        CommandResult::Done(Done { header: self.header() })
    }

    /// A response header with only the revision. The node that sends the response fills in the
    /// rest.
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
        self.delete_leased_keys(&lease);
        Ok(())
    }

    /// Checks that the caller has the `needed` access to every key attached to these leases.
    pub(crate) fn check_leases(
        &self, caller: &Caller, ids: impl IntoIterator<Item = i64>, needed: Type,
    ) -> Result<(), Refusal> {
        let leases = ids.into_iter().filter_map(|id| self.leases.get(id));
        self.access.check_sets(caller, leases.map(|lease| &lease.keys), needed)
    }

    /// Deletes the keys of a lease that expired or was revoked.
    fn delete_leased_keys(&mut self, lease: &Lease) {
        let next = self.revision + 1;
        for key in &lease.keys {
            self.delete_keys(Span::new(key, &[]), next);
        }
        self.finish_write();
    }

    /// Sets a key's entry, and records the change under `revision`. If `value` is `None`, the entry
    /// keeps the value that it has.
    fn put_key(&mut self, key: Key, mut entry: Entry, value: Option<Bytes>, revision: i64) {
        if let Some(value) = &value {
            entry.value_id = self.history.end();
            entry.value_bytes = value.len();
            entry.value_checksum = crc32fast::hash(value);
        }
        let old = self.keys.insert(&key, entry);
        if let Some(old) = &old {
            self.leases.detach(old.lease, &key);
        }
        self.leases.attach(entry.lease, &key);
        let change = Change { revision, time: self.time, key, new: Some(entry), old, offset: 0 };
        self.history.add(change, value);
    }

    /// Puts a key that comes from an export or from `kv import`. The key keeps the revisions that
    /// it has in `kv`, and the history records the change under `revision`.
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

    /// Advances the revision, if the write changed any key.
    fn finish_write(&mut self) {
        self.revision = self.revision.max(self.history.latest());
    }
}

/// Methods that only read.
impl Store {
    /// Checks that no access to the file has failed, on any thread.
    ///
    /// # Errors
    /// Returns the first failure. After that, the store must not be served, and its node has to
    /// stop.
    pub fn check(&self) -> Result<(), DiskError> {
        self.history.disk().fuse.check()
    }

    /// Like [`check`](Self::check), but a file that was closed to load a snapshot does not count.
    pub(crate) fn damage(&self) -> Option<DiskError> {
        self.history.disk().fuse.damage()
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

    /// Whether the store was just restored from a backup. It then still has the old cluster's
    /// revision, and must not be served to clients yet.
    pub fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// The changes from revision `from` onwards that we still have. Shortly after a compaction,
    /// that includes some compacted ones.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt.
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

    /// The total length of all keys and values, in bytes.
    pub fn bytes(&self) -> u64 {
        self.keys.totals().key_bytes + self.keys.totals().value_bytes
    }

    /// How many bytes the keys, values and leases count towards the quota.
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

    /// The IDs of the nodes that have announced themselves or reported on their disks. An ID may
    /// appear twice.
    pub(crate) fn members_heard_from(&self) -> impl Iterator<Item = u64> {
        let announced = self.nodes.values().filter(|node| !node.is_being_added());
        announced.map(|node| node.id).chain(self.space.keys().copied())
    }

    /// What a member last reported about its disk, or `None` if the disk has plenty of space.
    pub(crate) fn space_report(&self, member: u64) -> Option<SpaceReport> {
        self.space.get(&member).copied()
    }

    /// How much the file would grow if all keys were deleted, in bytes. Each deletion is a change
    /// in the history, and we count it twice because its page may be half empty.
    pub(crate) fn deletion_bytes(&self) -> u64 {
        let mut keys = self.keys.totals();
        keys += self.history.unwritten_deletions();
        2 * (keys.key_bytes + keys.keys as u64 * DELETION_BYTES)
    }

    /// How many bytes of the file are in use. This reads all of it.
    pub(crate) fn used_file_bytes(&self) -> Result<u64, DiskError> {
        self.history.disk().used_bytes()
    }

    /// Like [`size`](Self::size), but including the history that has not been compacted.
    pub fn size_with_history(&self) -> u64 {
        self.size() + self.history.bytes()
    }

    /// Like [`size_with_history`](Self::size_with_history), but also including the compacted
    /// changes that this node has not collected yet.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.size_with_history() + self.history.garbage_bytes()
    }

    pub(crate) fn puts(&self) -> u64 {
        self.puts
    }

    /// The IDs of all leases.
    pub fn leases(&self) -> impl Iterator<Item = i64> {
        self.leases.iter().map(|(id, _)| *id)
    }

    /// The number of leases.
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// When the next lease expires, as a cluster time in milliseconds.
    pub fn next_expiry(&self) -> Option<u64> {
        self.leases.next_expiry()
    }

    /// Looks up a lease by its ID.
    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// The cluster time from which a stamp would compact some history because of its age.
    pub fn next_compaction(&self) -> Option<u64> {
        let superseded_at = self.history.superseded_at()?;
        superseded_at.checked_add(self.history_milliseconds)?.checked_add(COMPACTION_DELAY)
    }

    /// The cluster time of the latest stamp, in milliseconds.
    pub fn time(&self) -> u64 {
        self.time
    }

    /// The term of the latest stamp. The first one of a later term renews all leases.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The version of the commands that the cluster has.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// The members that have a NOSPACE alarm, because an operator raised it or their disk is full.
    pub fn alarms(&self) -> BTreeSet<u64> {
        let is_full = |report: &&SpaceReport| {
            report.is_full || report.quota_bytes.is_some_and(|quota| self.size() >= quota)
        };
        let full = self.space.values().filter(is_full).map(|report| report.member);
        full.chain(self.alarms.iter().copied()).collect()
    }

    /// The users, roles and permissions.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The names and addresses of the nodes by ID, along with any planned membership changes.
    pub fn nodes(&self) -> &OrdMap<u64, NodeRecord> {
        &self.nodes
    }
}
