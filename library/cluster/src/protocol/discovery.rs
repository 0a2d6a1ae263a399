//! How replicas find out about each other. Anybody may send a discovery request to any address, and
//! a running replica responds even if it belongs to another group of the same name.

use super::meta::{Addresses, CommittedMembership, HighWaterMarks, Incarnation, Seats, Succession};
use super::nomination::Nominations;
use super::stats::PeerStats;
use super::trailing::or_default;
use crate::api::address::Address;
use crate::util::rollout::Rollout;
use little_raft::ReplicaID;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What comes before the message in every packet. Between busy replicas, most headers are *brief*:
/// they leave `stats` at its default to save work (see `replica/packer.rs`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) from: ReplicaID,
    /// The member that the sender expects at our address, if it expects one.
    pub(crate) to: Option<ReplicaID>,
    pub(crate) marks: HighWaterMarks,
    /// The addresses and the seats for the memberships in the message.
    pub(crate) addresses: Addresses,
    pub(crate) seats: Seats,
    pub(crate) stats: PeerStats,
    pub(crate) succession: Succession,
    /// Since when the group has kept its quorum, in milliseconds since 1970.
    pub(crate) quorum_since: Option<u64>,
    /// The nominees. They only accompany a snapshot, which may replace the entry that named them.
    pub(crate) nominations: Option<Nominations>,
    /// Our view of the upgrade to 0.5, and whether we are idle. Only appends and their responses
    /// have a trailer. It is encoded after the message, where release 0.4 ignores it.
    #[serde(skip)]
    pub(crate) trailer: Option<Trailer>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Trailer {
    pub(crate) rollout: Rollout,
    /// Whether the sender is a follower that may be a spare.
    pub(crate) is_idle: bool,
}

impl Header {
    /// Which run of the sender the packet comes from. `None` until the sender takes part in
    /// replication.
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        self.marks.get(&self.from).map(|mark| mark.incarnation)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DiscoveryRequest {
    /// A random number that the response repeats, so that we never take an old response for a new
    /// one.
    pub(crate) nonce: u64,
    /// The sender, if it wants to be added to the group.
    pub(crate) join: Option<Newcomer>,
    /// The sender's plan, if it wants to bootstrap the group.
    pub(crate) plan: Option<BootstrapPlan>,
    /// The sender's cluster token. Replicas only bootstrap together if their tokens are equal.
    #[serde(deserialize_with = "or_default")]
    pub(crate) token: Token,
}

/// The CRC-32 of a `Config::cluster_token`. Release 0.4 sends none, which counts as the empty token.
pub(crate) type Token = u32;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DiscoveryResponse {
    pub(crate) nonce: u64,
    /// The IDs that the sender's directory has had before, oldest first.
    pub(crate) former_ids: Vec<ReplicaID>,
    pub(crate) presence: Presence,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Presence {
    Joiner {
        plan: Option<BootstrapPlan>,
    },
    /// A member, with the latest committed membership that it knows.
    Member(CommittedMembership),
    /// A joiner that accepts the plan in the request.
    Consenting,
}

/// The terms on which an empty replica is willing to bootstrap the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapPlan {
    pub(crate) initial_members: BTreeSet<Address>,
    /// A hash of the initial state. The state's bytes would not do, because two equal `HashMap`s
    /// are encoded in different orders.
    pub(crate) digest: u64,
    pub(crate) is_restore: bool,
}

/// A replica that is to become a member or a voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Newcomer {
    pub(crate) id: ReplicaID,
    pub(crate) address: Address,
    /// The IDs that the newcomer's directory has had before, oldest first.
    pub(crate) former_ids: Vec<ReplicaID>,
    /// Whether the newcomer has been admitted before. If so, and it is no member now, it was
    /// removed.
    pub(crate) is_initialized: bool,
    pub(crate) may_replace: bool,
    /// The [seat](Seats) that the newcomer takes over, if it has asked to be added itself.
    pub(crate) seat: Option<ReplicaID>,
}

impl Newcomer {
    /// Whether the newcomer would take the place of `member`, because it has that member's address
    /// or directory.
    pub(crate) fn replaces(&self, member: ReplicaID, addresses: &Addresses) -> bool {
        let has_its_address = addresses.get(&member) == Some(&self.address);
        member != self.id && (has_its_address || self.former_ids.contains(&member))
    }

    /// Whether the newcomer would have to replace one of these members, but may not.
    pub(crate) fn is_blocked_by(
        &self, members: impl IntoIterator<Item = ReplicaID>, addresses: &Addresses,
    ) -> bool {
        !self.may_replace && members.into_iter().any(|member| self.replaces(member, addresses))
    }
}
