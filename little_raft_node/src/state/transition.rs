//! What the log of a node holds.

use crate::state::results::Agreed;
use crate::state::service::Service;
use crate::wire::encoding::encoded;
use bytes::Bytes;
use little_raft::{Index, Log, Raft, ReplicaID, StateMachineTransition};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The protocol of a node.
pub(crate) type NodeRaft = Raft<Transition, SnapshotFile>;

/// Items that were proposed together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transition {
    /// Identifies it at the node that proposed it.
    pub(crate) id: u64,
    /// The time of the cluster when it was proposed, in microseconds since 1970.
    pub(crate) time: u64,
    /// The items, each with its length in front.
    pub(crate) items: Bytes,
}

impl StateMachineTransition for Transition {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item<'a> {
    /// Opens a session. Its result is the number of the session.
    Open,
    /// From now on, a node is reached at this address.
    Address {
        /// The node.
        id: ReplicaID,
        /// Its address.
        address: &'a str,
    },
    /// A node has left the cluster for good.
    Forget {
        /// The node.
        id: ReplicaID,
    },
    /// Every node can do this, so it may be used from now on.
    Enable {
        /// Names of methods, and each [`version`](crate::version) of the rules.
        abilities: Vec<&'a str>,
    },
    /// Calls a method.
    #[serde(borrow)]
    Call(SessionCall<'a>),
    /// All nodes compare what the calls up to here have returned.
    Compare {
        /// The calls after this place in the log are compared.
        since: Index,
        /// What a majority agrees on.
        #[serde(borrow)]
        agreed: Option<Agreed<'a>>,
    },
    /// Calls a method, unless another client has done the same call already.
    KeyedCall {
        /// Identifies the call, whichever client makes it.
        #[serde(borrow)]
        key: CallKey<'a>,
        /// The call.
        #[serde(borrow)]
        call: SessionCall<'a>,
    },
}

impl<'a> Item<'a> {
    /// The call, if this item calls a method.
    pub(crate) fn call(&self) -> Option<SessionCall<'a>> {
        match self {
            Item::Call(call) | Item::KeyedCall { call, .. } => Some(*call),
            _ => None,
        }
    }
}

/// A call in the session of a client, so that it is done once.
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

/// What identifies a call, whichever client makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallKey<'a> {
    /// The key, which the caller has chosen.
    pub text: &'a str,
    /// How long the result is remembered, in microseconds.
    pub keep: u64,
    /// A digest of the arguments.
    pub arguments: u64,
    /// New keys are refused while the known ones take so many bytes. The leader sets this to 0 or to the greatest
    /// number. So all nodes refuse the same calls, although the same result may be larger with another version of the
    /// program.
    pub max_bytes: u64,
}

/// The addresses and the methods of the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) addresses: BTreeMap<ReplicaID, String>,
    /// What the program of every node can do, so that it may be used: methods, and versions of
    /// the rules. Empty only until the first leader of a cluster has written its own.
    pub(crate) abilities: BTreeSet<String>,
}

/// The ability of a program that has this version of its rules.
fn version_ability(version: u32) -> String {
    format!("version {version} of the rules")
}

/// What a program can do: its methods, and the versions of its rules.
pub fn abilities<S: Service>() -> Vec<String> {
    let methods = S::COMMANDS.iter().map(ToString::to_string);
    let versions = (1..=S::VERSION).map(version_ability);
    methods.chain(versions).collect()
}

/// The version of the rules that a cluster follows whose nodes all have these abilities.
pub(crate) fn version_of(abilities: &BTreeSet<String>) -> u32 {
    let is_known = |version: &u32| abilities.contains(&version_ability(*version));
    (2..).take_while(is_known).last().unwrap_or(1)
}

/// Reads an item. If it is a call, the number of the call that must be done before follows it.
pub(crate) fn read_item(bytes: &[u8]) -> postcard::Result<(Item<'_>, Option<u64>)> {
    let (item, rest) = postcard::take_from_bytes(bytes)?;
    Ok((item, postcard::from_bytes(rest).ok()))
}

/// Writes a call as [`read_item`] reads it. No call has the number 0, so that stands for none.
pub(crate) fn encoded_call(item: &Item<'_>, previous: Option<u64>) -> Vec<u8> {
    encoded(&(item, previous.unwrap_or(0)))
}

/// Appends an item with its length in front.
pub(crate) fn write_item(to: &mut Vec<u8>, item: &[u8]) {
    to.extend((item.len() as u32).to_le_bytes());
    to.extend(item);
}

/// The items of a transition.
pub(crate) fn items(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let (item, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        bytes = rest;
        Some(item)
    })
}

/// A place up to which this log is certainly committed, although the protocol forgets that at a restart. A leader asks
/// to compare only what comes after a place that was applied.
pub(crate) fn committed_before(log: &Log<Transition, SnapshotFile>) -> Index {
    let entries =
        (log.base.index + 1..=log.last().index).rev().filter_map(|index| log.entry(index));
    for transition in entries.flat_map(|entry| entry.transitions.iter()) {
        for item in items(&transition.items) {
            if let Ok((Item::Compare { since, .. }, _)) = read_item(item) {
                return since;
            }
        }
    }
    0
}

/// Refers to a snapshot, which is a file of its own. The log and the messages only contain this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotFile {
    /// The name of the file.
    pub(crate) name: String,
    /// Its size in bytes.
    pub(crate) size: u64,
    /// The CRC-32 of its content.
    pub(crate) checksum: u32,
}
