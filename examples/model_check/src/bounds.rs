//! The options that describe the cluster, and limit how often each kind of event may happen.

use clap::{Args, ValueEnum};
use little_raft::{Membership, ReplicaID};
use std::collections::BTreeSet;

/// The maximum number of replicas.
const MAX_REPLICAS: usize = 5;

/// What the network may do to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Network {
    /// Messages arrive in any order, and up to `--drops` of them are lost.
    Lossy,
    /// Messages from one replica to another arrive in order, and up to `--drops` of them are lost.
    Ordered,
    /// Like `lossy`, but up to `--duplicates` messages also arrive twice.
    Duplicating,
    /// A message either arrives before anything else happens, or never. This produces few states,
    /// so you can afford many timeouts.
    Instant,
}

/// The cluster, and how often each kind of event may happen to it.
#[derive(Clone, Debug, Args)]
pub struct Bounds {
    /// The initial number of voters.
    #[arg(
        long,
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=MAX_REPLICAS as i64)
    )]
    pub servers: u8,
    /// Run the iterations of `Replica` instead of driving `Raft`. This also checks the outcomes
    /// of proposals.
    #[arg(long)]
    pub replica: bool,
    /// What the network may do to messages.
    #[arg(long, value_enum, default_value_t = Network::Lossy)]
    pub network: Network,
    /// The maximum number of transitions in a message, and of entries in flight to a replica.
    #[arg(long, default_value_t = 100)]
    pub limit: usize,
    /// The number of entries between two snapshots; 0 for no snapshots.
    #[arg(long, default_value_t = 0)]
    pub snapshot_delta: usize,
    /// Request one membership change to these voters, such as 0,1,3. Those that are not voters from
    /// the start are learners until then.
    #[arg(long, value_delimiter = ',', value_parser = parse_replica)]
    pub change_to: Vec<ReplicaID>,
    /// How often each kind of event may happen.
    #[command(flatten)]
    pub budget: Budget,
}

/// How often each kind of event may happen on one path. This keeps the number of states finite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Args)]
pub struct Budget {
    /// Timeouts, which trigger either an election or a leader's heartbeat.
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
    /// Messages that arrive at the wrong replica.
    #[arg(long, default_value_t = 0)]
    pub misdeliveries: u8,
    /// Crashes. Each one loses everything that is not persisted.
    #[arg(long, default_value_t = 1)]
    pub crashes: u8,
    /// Lost disks. The replica comes back empty, and if it has to ask again after a silence, that
    /// takes one of the `--heartbeats`.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=1))]
    pub wipes: u8,
    /// Transitions that are proposed.
    #[arg(long, default_value_t = 1)]
    pub proposals: u8,
    /// Linearizable reads.
    #[arg(long, default_value_t = 0)]
    pub reads: u8,
    /// Leadership transfers to another voter.
    #[arg(long, default_value_t = 0)]
    pub transfers: u8,
    /// Membership changes to the voters in `--change-to`.
    #[arg(skip = 1u8)]
    pub changes: u8,
}

impl Bounds {
    /// The number of replicas, including those that start out as learners.
    pub(crate) fn replicas(&self) -> usize {
        let greatest = self.change_to.iter().max().map_or(0, |id| id + 1);
        greatest.max(self.servers.into())
    }

    /// Whether a replica votes at the start, and whether it votes after the change. Two replicas
    /// that agree in both are interchangeable.
    pub(crate) fn part(&self, id: ReplicaID) -> (bool, bool) {
        (id < self.servers.into(), self.change_to.contains(&id))
    }

    /// The membership that a replica starts with. It is empty if the replica is not a voter yet.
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
