//! The options: what the cluster is like, and how often each thing may happen.

use clap::{Args, ValueEnum};
use little_raft::{Membership, ReplicaID};
use std::collections::BTreeSet;

/// The greatest number of replicas.
const MAX_REPLICAS: usize = 5;

/// What the network may do to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Network {
    /// Messages arrive in any order. As many are lost as `--drops` says.
    Lossy,
    /// Messages from one replica to another arrive in order. As many are lost as `--drops` says.
    Ordered,
    /// Like `lossy`. In addition, as many messages arrive twice as `--duplicates` says.
    Duplicating,
    /// A message arrives before anything else happens, or never. This leaves few states, so it
    /// allows many timeouts.
    Instant,
}

/// The cluster, and how often each thing may happen to it.
#[derive(Clone, Debug, Args)]
pub struct Bounds {
    /// The number of replicas that vote at the beginning.
    #[arg(
        long,
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=MAX_REPLICAS as i64)
    )]
    pub servers: u8,
    /// What the network may do to messages.
    #[arg(long, value_enum, default_value_t = Network::Lossy)]
    pub network: Network,
    /// The greatest number of transitions in a message, and of entries in flight to a replica.
    #[arg(long, default_value_t = 100)]
    pub limit: usize,
    /// The number of entries between two snapshots; 0 for no snapshots.
    #[arg(long, default_value_t = 0)]
    pub snapshot_delta: usize,
    /// The voters after a change that a user asks for once, like 0,1,3. Those that do not vote at
    /// the beginning are learners until then.
    #[arg(long, value_delimiter = ',', value_parser = parse_replica)]
    pub change_to: Vec<ReplicaID>,
    /// How often each thing may happen.
    #[command(flatten)]
    pub budget: Budget,
}

/// How often each thing may happen on one path. This makes the number of states finite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Args)]
pub struct Budget {
    /// Timeouts: elections, and the heartbeats of leaders.
    #[arg(long, default_value_t = 1)]
    pub timeouts: u8,
    /// Additional heartbeats.
    #[arg(long, default_value_t = 0)]
    pub heartbeats: u8,
    /// Messages that are lost.
    #[arg(long, default_value_t = 0)]
    pub drops: u8,
    /// Messages that arrive twice, if the network is `duplicating`.
    #[arg(long, default_value_t = 1)]
    pub duplicates: u8,
    /// Messages that arrive at another replica than their receiver.
    #[arg(long, default_value_t = 0)]
    pub misdeliveries: u8,
    /// Crashes. Each one loses everything that is not persisted.
    #[arg(long, default_value_t = 1)]
    pub crashes: u8,
    /// Transitions that are proposed.
    #[arg(long, default_value_t = 1)]
    pub proposals: u8,
    /// Transfers of the leadership to another voter.
    #[arg(long, default_value_t = 0)]
    pub transfers: u8,
    /// Changes to the voters of `--change-to`.
    #[arg(skip = 1u8)]
    pub changes: u8,
}

impl Bounds {
    /// The number of replicas, including those that do not vote at the beginning.
    pub(crate) fn replicas(&self) -> usize {
        let greatest = self.change_to.iter().max().map_or(0, |id| id + 1);
        greatest.max(self.servers.into())
    }

    /// Whether a replica votes at the beginning, and whether it does after the change. Replicas for
    /// which both are the same can be exchanged for one another.
    pub(crate) fn part(&self, id: ReplicaID) -> (bool, bool) {
        (id < self.servers.into(), self.change_to.contains(&id))
    }

    /// The configuration that a replica starts with. It is empty if the replica does not vote yet.
    pub(crate) fn first_membership(&self, id: ReplicaID) -> Membership {
        if id >= self.servers.into() {
            return Membership::default();
        }
        let voters: BTreeSet<ReplicaID> = (0..self.servers.into()).collect();
        let next_voters = BTreeSet::from_iter(self.change_to.iter().copied());
        let mut membership = Membership::default();
        membership.learners = &next_voters - &voters;
        membership.voters = voters;
        membership
    }
}

fn parse_replica(text: &str) -> Result<ReplicaID, String> {
    match text.parse() {
        Ok(id) if id < MAX_REPLICAS => Ok(id),
        _ => Err(format!("replicas have the numbers 0 to {}", MAX_REPLICAS - 1)),
    }
}
