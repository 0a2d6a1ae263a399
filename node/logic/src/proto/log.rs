//! What a node's log contains.
//!
//! Each Raft entry holds a [`Batch`], which has the cluster time, any number of [`Command`]s, and
//! sometimes a new roster. Most commands are calls from clients. The others are the leader's own,
//! and exist because anything that affects the outcome of a call has to go through the log in order
//! to be the same on every node.

use crate::codec::encoding::encoded;
use crate::config::NodeID;
use bytes::Bytes;
use little_raft::{Entry, Index, LogId, LogUpdate, Message, ReplicaID, Snapshot, Term};
use little_raft_sans_io::Protocol;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The maximum length of an idempotency key, in bytes. The value is arbitrary.
const MAX_KEY: usize = 256;
/// The longest that we remember an idempotency key. The value is arbitrary.
const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// A rough estimate of the memory that an entry takes on top of its commands. It keeps a log of
/// many small entries from looking cheaper than it is.
pub(crate) const ENTRY_OVERHEAD: u64 = 256;
/// How many predecessors a cluster remembers, so that we recognize their machines if they boot
/// again. The list is in every handshake, so it needs a bound. The value is arbitrary, but we don't
/// expect a machine to stay off through this many restores.
const MAX_PREDECESSORS: usize = 16;

/// The id of the entry that founds a cluster, or of its first snapshot if it is restored from a
/// backup.
pub const FOUNDING: LogId = LogId { term: 1, index: 1 };

/// The core, with the types that a node uses.
pub type NodeRaft = Protocol<Batch, SnapshotHeader>;
/// An entry of a node's log.
pub type NodeEntry = Entry<Batch>;
/// An update of a node's WAL.
pub type NodeUpdate = LogUpdate<Batch, SnapshotHeader>;
/// A snapshot, as the log and the messages refer to it.
pub type NodeSnapshot = Snapshot<SnapshotHeader>;
pub(crate) type RaftMessage = Message<Batch, SnapshotHeader>;

/// A random number that is drawn when a cluster is bootstrapped.
pub type ClusterID = u64;
/// A random number that is drawn when a data directory is created, and that its copies share. A
/// bootstrap in place derives a new one from it. It has 32 bits because it becomes a `ReplicaID`,
/// which is a `usize`. Bootstrapping and `add` refuse a replica whose ID collides with a member's.
pub(crate) type DirectoryID = u32;

/// A format version, which is the first byte of every batch and snapshot header. After an upgrade,
/// a log or even a single Append can hold entries from two releases, so each entry needs its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Layout {
    #[default]
    V1,
}

/// The content of a log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    pub(crate) layout: Layout,
    /// The cluster time at which the entry was proposed, in microseconds since 1970. It is 0 in a
    /// no-op, and in an entry that only carries a roster.
    pub(crate) time: u64,
    /// The encoded [`Command`]s, each prefixed with its length.
    pub(crate) commands: Bytes,
    /// If this entry changes the roster, the roster that applies from here on.
    pub(crate) roster: Option<Arc<Roster>>,
}

/// Who the replicas are and where to find them. It lists at least every replica in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Roster {
    pub(crate) cluster: ClusterID,
    /// The clusters whose data this one has taken over, from a backup or in place, oldest first.
    pub(crate) predecessors: Vec<ClusterID>,
    pub(crate) replicas: BTreeMap<ReplicaID, RosterEntry>,
    /// What the programs of all initial nodes supported. The first leader can enable these
    /// capabilities even if some founders are down.
    pub(crate) capabilities: BTreeSet<String>,
    /// How many times the cluster time has been reset.
    pub(crate) time_epoch: u32,
}

/// The node that runs a replica, its address, and its intended role.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct RosterEntry {
    pub(crate) node: NodeID,
    /// The address in the node's own list. It is part of the replica's ID, so it never changes
    /// within a cluster.
    pub(crate) address: String,
    /// If this is true and the replica is a learner, the leader promotes it once it has caught up.
    pub(crate) should_vote: bool,
}

/// The ID that a data directory has as a replica at `address`.
pub(crate) fn replica_id(directory: DirectoryID, address: &str) -> ReplicaID {
    (directory ^ hash_address(address)) as ReplicaID
}

/// The inverse of [`replica_id`].
pub(crate) fn directory_id(replica: ReplicaID, address: &str) -> DirectoryID {
    replica as DirectoryID ^ hash_address(address)
}

fn hash_address(address: &str) -> u32 {
    crc32fast::hash(address.to_ascii_lowercase().as_bytes())
}

/// The predecessors of a cluster that takes over from `cluster`.
pub(crate) fn predecessors_after(cluster: ClusterID, predecessors: &[ClusterID]) -> Vec<ClusterID> {
    let forgotten = (predecessors.len() + 1).saturating_sub(MAX_PREDECESSORS);
    [&predecessors[forgotten..], &[cluster]].concat()
}

/// The rosters in a stored log from its snapshot on, each with the index at which it takes effect.
pub(crate) fn rosters_in(log: &NodeUpdate) -> impl Iterator<Item = (Index, &Roster)> {
    let first = log.snapshot.as_ref().map(|it| (it.last_included_index, &*it.data.roster));
    let covered = first.map_or(0, |(index, _)| index);
    let entries = (log.first..=Index::MAX).zip(&log.entries);
    let later = entries
        .filter(move |(index, _)| *index > covered)
        .filter_map(|(index, entry)| Some((index, entry.transitions.first()?.roster.as_deref()?)));
    first.into_iter().chain(later)
}

/// One start of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Incarnation {
    /// How many starts came before this one.
    pub(crate) counter: usize,
    /// A random number. A directory that was rolled back repeats the counter, but not the token.
    pub(crate) token: u64,
}

/// What the log knows about a snapshot. The state itself is in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    layout: Layout,
    /// The file with the state. The checkpoint of a durable state has none until a peer needs one.
    pub file: Option<SnapshotFile>,
    pub(crate) roster: Arc<Roster>,
}

impl SnapshotHeader {
    pub(crate) fn new(file: Option<SnapshotFile>, roster: Arc<Roster>) -> SnapshotHeader {
        SnapshotHeader { layout: Layout::V1, file, roster }
    }

    /// The size of the file, or 0 if there is none.
    pub(crate) fn size(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.size)
    }
}

/// A reference to a file that contains a state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotFile {
    /// The file's name; see [`SnapshotFile::name`].
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// The CRC-32 at the end of the file.
    pub checksum: u32,
}

impl SnapshotFile {
    /// The name for a snapshot that ends with `last`. It includes a random `number`, because two
    /// nodes may write different bytes for the same state.
    pub fn name(last: LogId, number: u32) -> String {
        format!("{}-{}-{number:08x}.snapshot", last.index, last.term)
    }

    /// The last index of the snapshot with this name, or `None` if it is not a snapshot's name.
    pub fn index_in(name: &str) -> Option<Index> {
        let mut parts = name.strip_suffix(".snapshot")?.split('-');
        let index = parts.next()?.parse().ok()?;
        parts.next()?.parse::<Term>().ok()?;
        u32::from_str_radix(parts.next()?, 16).ok()?;
        parts.next().is_none().then_some(index)
    }
}

/// A change to the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a> {
    /// Opens a session. Its result is the ID of the session.
    Open,
    /// Calls a method.
    #[serde(borrow)]
    Call(SessionCall<'a>),
    /// Calls a method, unless some client has already called it with the same key.
    KeyedCall {
        /// The key.
        #[serde(borrow)]
        key: IdempotencyKey<'a>,
        /// The call.
        #[serde(borrow)]
        call: SessionCall<'a>,
    },
    /// Announces that every member's program has these capabilities, so they may be used from now
    /// on. If they raise the cluster version, the migration runs first.
    Enable {
        /// The names of methods, and one capability for each protocol version and each cluster
        /// [`version`](crate::fsm::context::version).
        capabilities: Vec<&'a str>,
    },
    /// A marker for the divergence check. Each node reports its [`Digest`] as of the end of this
    /// entry to the leader.
    Compare,
    /// A quorum reported this digest for an earlier marker. A node that had a different one stops.
    Confirm(Digest),
    /// Stands in for a call that the leader's program cannot decode, or whose method too many nodes
    /// lack after a rollback. The leader cannot simply refuse the call, because an earlier leader
    /// with a different program may already have proposed it. By going through the log, the client
    /// gets the stored result if there is one.
    Refuse {
        /// The call, without its method and arguments.
        #[serde(borrow)]
        call: SessionCall<'a>,
        /// Why the call cannot be decoded.
        reason: &'a str,
    },
    /// Sets the cluster time back, at the operator's request.
    ResetTime {
        /// The new time, in microseconds since 1970.
        to: u64,
    },
    /// Freezes the state, so that the leader can try the migration that these capabilities require.
    /// It is followed by an `Enable` or an `Abort`, possibly from a later leader.
    Prepare {
        /// The ID of the operator's request, or `None` if the leader started the attempt by itself.
        request: Option<u64>,
        /// What to enable if the trial succeeds.
        capabilities: Vec<&'a str>,
    },
    /// Abandons the pending migration, so that calls resume at the old version.
    Abort {
        /// The reason, for the operator.
        error: &'a str,
    },
}

/// A call within a client's session, which ensures that it is applied only once (thesis §6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCall<'a> {
    /// The ID of the session.
    pub session: u64,
    /// The call's sequence number within its session.
    pub number: u64,
    /// The client no longer needs the results of any calls before this number.
    pub answered: u64,
    /// The name of the method.
    pub method: &'a str,
    /// The method's arguments, encoded as a tuple.
    #[serde(with = "serde_bytes")]
    pub arguments: &'a [u8],
}

/// Identifies a call, no matter which client makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey<'a> {
    /// The key that the caller chose.
    pub text: &'a str,
    /// How long the result is remembered, in microseconds.
    pub ttl: u64,
    /// A digest of the arguments.
    pub arguments: u64,
    /// If true, the call is refused unless its key is already known. The leader sets this when keys
    /// take up too much memory. It has to be the leader's decision so that all nodes refuse the
    /// same calls, because the results may have different sizes on nodes with another program.
    pub must_be_known: bool,
}

/// A digest of the arguments and the results of the calls in the log, up to a marker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The index of the entry with the marker, which is a [`Command::Compare`].
    pub index: Index,
    /// The digest.
    pub value: u64,
}

impl<'a> Command<'a> {
    /// The call, if this command calls a method.
    pub fn call(&self) -> Option<SessionCall<'a>> {
        match self {
            Command::Call(call) | Command::KeyedCall { call, .. } => Some(*call),
            _ => None,
        }
    }

    /// Decodes a command, along with the number of the call in its session that must be applied
    /// before it. No call has the number 0, so that means that there is none.
    ///
    /// # Errors
    /// If the bytes are not a command, or have a field that we don't know. Unlike in other
    /// messages, we must not skip such a field: the nodes that do know it would act on it, and
    /// their states would diverge from ours.
    pub fn read(bytes: &'a [u8]) -> postcard::Result<(Command<'a>, u64)> {
        let (command, rest) = postcard::take_from_bytes(bytes)?;
        if rest.is_empty() {
            return Ok((command, 0));
        }
        match postcard::take_from_bytes(rest)? {
            (previous, []) => Ok((command, previous)),
            _ => Err(postcard::Error::DeserializeBadEncoding),
        }
    }

    /// The inverse of [`read`](Self::read).
    pub(crate) fn to_bytes(&self, previous: u64) -> Vec<u8> {
        encoded(&(self, previous))
    }
}

impl Batch {
    /// Appends an encoded command to the `commands` of a batch under construction.
    pub(crate) fn push(commands: &mut Vec<u8>, command: &[u8]) {
        commands.extend((command.len() as u32).to_le_bytes());
        commands.extend(command);
    }

    /// The cluster time at which the entry was proposed, in microseconds since 1970.
    pub fn time(&self) -> u64 {
        self.time
    }

    /// Iterates over the encoded commands.
    pub fn commands(&self) -> impl Iterator<Item = &[u8]> {
        let mut bytes = &self.commands[..];
        std::iter::from_fn(move || {
            let (length, rest) = bytes.split_first_chunk::<4>()?;
            let (command, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            bytes = rest;
            Some(command)
        })
    }
}

/// Checks that an idempotency key and its lifetime are within the limits.
pub fn check_key(key: &str, ttl: Duration) -> Result<(), String> {
    if key.is_empty() {
        return Err("the key is empty: all calls without a key would share it".into());
    }
    if key.len() > MAX_KEY {
        return Err(format!("the key is {} bytes long, but the limit is {MAX_KEY}", key.len()));
    }
    if ttl > MAX_TTL {
        let days = MAX_TTL.as_secs() / (24 * 3600);
        return Err(format!("the key's TTL is too long: the limit is {days} days"));
    }
    Ok(())
}
