//! What the log of a node holds.

use crate::codec::encoding::encoded;
use crate::config::NodeID;
use bytes::Bytes;
use little_raft::{Entry, Index, LogId, LogUpdate, Message, ReplicaID, Snapshot, Term};
use little_raft_protocol::Protocol;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// An idempotency key has at most so many bytes.
const MAX_KEY: usize = 256;
/// No idempotency key is remembered for longer.
const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Roughly the memory that an entry takes beside its commands. It keeps a log of many small entries
/// from looking cheaper than it is.
pub(crate) const ENTRY_OVERHEAD: u64 = 256;
/// The longest DNS name has 253 bytes, and the rest is for the port.
const MAX_ADDRESS: usize = 260;

/// The entry with which a cluster is founded, or the snapshot if it is restored from a backup.
pub const FOUNDING: LogId = LogId { term: 1, index: 1 };

/// The core, as a node uses it.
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

/// The content of a log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// The cluster time when it was proposed, in microseconds since 1970.
    pub(crate) time: u64,
    /// [`Command`]s, each with its length in front.
    pub(crate) commands: Bytes,
    /// The roster from this entry on, if it changes here.
    pub(crate) roster: Option<Arc<Roster>>,
}

/// Who the replicas are, and where. It lists at least those of the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Roster {
    pub(crate) cluster: ClusterID,
    /// The clusters from whose backups this one descends.
    pub(crate) predecessors: Vec<ClusterID>,
    pub(crate) replicas: BTreeMap<ReplicaID, RosterEntry>,
    /// How often a member has changed its address. Old machines that boot after a move have a
    /// lower number.
    pub(crate) moves: u64,
    /// What the programs of all founders could do. The first leader enables it, whoever is down.
    pub(crate) capabilities: BTreeSet<String>,
    /// How often the cluster time has been reset.
    pub(crate) time_epoch: u32,
}

/// The node that runs a replica, and what it is meant to be.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct RosterEntry {
    pub(crate) node: NodeID,
    pub(crate) address: String,
    /// If the replica is a learner, whichever node leads promotes it once it has caught up.
    pub(crate) should_vote: bool,
}

/// What the log knows about a snapshot. The state itself is in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The file. There is none for the checkpoint of a durable state, until a peer needs one.
    pub file: Option<SnapshotFile>,
    pub(crate) roster: Arc<Roster>,
}

impl SnapshotHeader {
    /// The size of the file, or 0.
    pub(crate) fn size(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.size)
    }
}

/// A file with a state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotFile {
    /// Its name, see [`SnapshotFile::name`].
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// The CRC-32 with which it ends.
    pub checksum: u32,
}

impl SnapshotFile {
    /// The name of a snapshot that ends with `last`. Nodes may write different bytes for the same
    /// state, so it also has a random number.
    pub fn name(last: LogId, number: u32) -> String {
        format!("{}-{}-{number:08x}.snapshot", last.index, last.term)
    }

    /// The last index of the snapshot with this name. Nothing if it is no such name.
    pub fn index_in(name: &str) -> Option<Index> {
        let mut parts = name.strip_suffix(".snapshot")?.split('-');
        let index = parts.next()?.parse().ok()?;
        parts.next()?.parse::<Term>().ok()?;
        u32::from_str_radix(parts.next()?, 16).ok()?;
        parts.next().is_none().then_some(index)
    }
}

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a> {
    /// Opens a session. Its result is the ID of the session.
    Open,
    /// Calls a method.
    #[serde(borrow)]
    Call(SessionCall<'a>),
    /// Calls a method, unless any client has done so with the same key.
    KeyedCall {
        /// The key.
        #[serde(borrow)]
        key: IdempotencyKey<'a>,
        /// The call.
        #[serde(borrow)]
        call: SessionCall<'a>,
    },
    /// The program of every member has these capabilities, so they may be used from now on. If
    /// they raise the cluster version, the migration runs first.
    Enable {
        /// Names of methods, and each cluster [`version`](crate::fsm::context::version).
        capabilities: Vec<&'a str>,
    },
    /// A marker of the divergence check. Each node reports its [`Digest`] as of the end of this
    /// entry to the leader.
    Compare,
    /// A quorum has reported this digest for an earlier marker. A node that had another one stops.
    Agreed(Digest),
    /// Takes the place of a call that the leader's program cannot read. Another leader may have
    /// proposed that very call, so only its session can say that it is not done.
    Refuse {
        /// The call, without its method and arguments.
        #[serde(borrow)]
        call: SessionCall<'a>,
        /// Why it cannot be read.
        reason: &'a str,
    },
    /// Sets the cluster time back, at the request of the operator.
    ResetTime {
        /// The new time, in microseconds since 1970.
        to: u64,
    },
    /// Freezes the state, so that the leader can try the migration that these capabilities call
    /// for. An `Enable`, an `Abort` or a new term follows.
    Prepare {
        /// The ID of the operator's request, or `None` if the leader began by itself.
        request: Option<u64>,
        /// What is enabled if the trial succeeds.
        capabilities: Vec<&'a str>,
    },
    /// Gives up the migration that is pending, so that calls go on at the old version.
    Abort {
        /// Why, for the operator.
        error: &'a str,
    },
}

/// A call in the session of a client, so that it is applied once (thesis §6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCall<'a> {
    /// The session.
    pub session: u64,
    /// The number of the call in its session.
    pub number: u64,
    /// The client has the results of all calls before this number.
    pub answered: u64,
    /// The name of the method.
    pub method: &'a str,
    /// The tuple of its arguments.
    #[serde(with = "serde_bytes")]
    pub arguments: &'a [u8],
}

/// Identifies a call, whichever client makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey<'a> {
    /// The key, which the caller has chosen.
    pub text: &'a str,
    /// How long the result is remembered, in microseconds.
    pub ttl: u64,
    /// A digest of the arguments.
    pub arguments: u64,
    /// The call is refused if the key is new. The leader sets this when keys take too much memory.
    /// So all nodes refuse the same calls, although results may be larger with another program.
    pub must_be_known: bool,
}

/// A digest of everything that the calls in the log have returned, up to some entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The index of that entry, which has a [`Command::Compare`].
    pub index: Index,
    /// The digest.
    pub value: u64,
}

impl<'a> Command<'a> {
    /// The call, if this calls a method.
    pub fn call(&self) -> Option<SessionCall<'a>> {
        match self {
            Command::Call(call) | Command::KeyedCall { call, .. } => Some(*call),
            _ => None,
        }
    }

    /// Reads a command, and the number of the call of its session that must be applied before it.
    /// `None` and `Some(0)` both mean that there is none.
    ///
    /// # Errors
    /// If the bytes are no command.
    pub fn read(bytes: &'a [u8]) -> postcard::Result<(Command<'a>, Option<u64>)> {
        let (command, rest) = postcard::take_from_bytes(bytes)?;
        Ok((command, postcard::from_bytes(rest).ok()))
    }

    /// What [`read`](Self::read) reads. No call has the number 0, so that stands for none.
    pub(crate) fn to_bytes(&self, previous: Option<u64>) -> Vec<u8> {
        encoded(&(self, previous.unwrap_or(0)))
    }
}

impl Batch {
    /// Appends a command to those of a batch.
    pub(crate) fn push(commands: &mut Vec<u8>, command: &[u8]) {
        commands.extend((command.len() as u32).to_le_bytes());
        commands.extend(command);
    }

    /// The cluster time when it was proposed, in microseconds since 1970.
    pub fn time(&self) -> u64 {
        self.time
    }

    /// The bytes of each command.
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

/// Checks that an address is short enough for a roster, which has to fit into a handshake.
pub(crate) fn check_address(address: &str) -> Result<(), String> {
    if address.len() > MAX_ADDRESS {
        return Err(format!("an address has at most {MAX_ADDRESS} bytes"));
    }
    Ok(())
}

/// Checks that a call may have this idempotency key, for this long.
pub fn check_key(key: &str, ttl: Duration) -> Result<(), String> {
    if key.is_empty() {
        return Err("the key is empty: all calls without a key would share it".into());
    }
    if key.len() > MAX_KEY {
        return Err(format!("the key has {} bytes, and {MAX_KEY} are allowed", key.len()));
    }
    if ttl > MAX_TTL {
        let days = MAX_TTL.as_secs() / (24 * 3600);
        return Err(format!("the key is to be kept for too long: {days} days are allowed"));
    }
    Ok(())
}
