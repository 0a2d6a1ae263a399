//! The rosters in the log: who the members are, where they are, and whether they should vote.
//!
//! A roster takes effect when it is appended, like a membership (§6), and is undone if that entry
//! is truncated. A new replica always appears in a roster before it appears in a membership.

use crate::config::NodeID;
use crate::proto::log::{Batch, Command, NodeRaft, Roster, RosterEntry};
use little_raft::{Index, LogId, ReplicaID};
use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Rosters {
    /// The rosters that we have seen since startup, keyed by the index at which each takes effect.
    by_index: BTreeMap<Index, Arc<Roster>>,
    /// The last entry that we have checked for a roster.
    scanned: LogId,
}

impl Rosters {
    pub(crate) fn of(raft: &NodeRaft) -> Rosters {
        let mut rosters = Rosters { by_index: BTreeMap::new(), scanned: raft.log.snapshot_last() };
        if let Some(snapshot) = &raft.log.snapshot {
            rosters.by_index.insert(snapshot.last_included_index, snapshot.data.roster.clone());
        }
        rosters.scan(raft);
        rosters
    }

    /// Brings the rosters up to date with the log.
    pub(crate) fn scan(&mut self, raft: &NodeRaft) {
        let log = &raft.log;
        if !log.contains(self.scanned) {
            // The log was truncated, or replaced by a snapshot.
            let earlier = replace(self, Rosters::of(raft)).by_index;
            // An export that we are still writing may be older than the snapshot, and will need
            // the roster that goes with it.
            let snapshot = log.snapshot_last().index;
            self.by_index.extend(earlier.into_iter().filter(|(index, _)| *index < snapshot));
        }
        for index in self.scanned.index + 1..=log.last().index {
            let batch = log.entry(index).and_then(|entry| entry.transitions.first());
            if let Some(roster) = batch.and_then(|batch| batch.roster.clone()) {
                self.by_index.insert(index, roster);
            }
        }
        self.scanned = log.last();
    }

    /// The roster that was in force at an index.
    pub(crate) fn at(&self, index: Index) -> Option<&Arc<Roster>> {
        self.by_index.range(..=index).next_back().map(|(_, roster)| roster)
    }

    pub(crate) fn latest(&self) -> Option<&Arc<Roster>> {
        self.at(Index::MAX)
    }

    /// The index from which the latest roster is in force.
    pub(crate) fn latest_index(&self) -> Index {
        self.by_index.last_key_value().map_or(0, |(index, _)| *index)
    }

    pub(crate) fn get(&self, replica: ReplicaID) -> Option<&RosterEntry> {
        self.latest()?.replicas.get(&replica)
    }

    /// The members of every membership from the commit index on. The latest one could still be
    /// truncated, so we have to stay in touch with the members of the earlier ones.
    pub(crate) fn members(&self, raft: &NodeRaft) -> BTreeMap<ReplicaID, RosterEntry> {
        let replicas = raft.log.memberships_from(raft.commit).flat_map(|one| one.members());
        replicas.filter_map(|replica| Some((replica, self.get(replica)?.clone()))).collect()
    }

    /// The voter or learner with this node ID. There is at most one.
    pub(crate) fn replica_of(&self, raft: &NodeRaft, node: NodeID) -> Option<ReplicaID> {
        let membership = raft.log.membership();
        let mut replicas = membership.voters.iter().chain(&membership.learners).copied();
        replicas.find(|replica| self.get(*replica).is_some_and(|member| member.node == node))
    }

    /// How many times the cluster time has been reset. See `clock.rs`.
    pub(crate) fn time_epoch(&self) -> u32 {
        self.latest().map_or(0, |roster| roster.time_epoch)
    }

    /// On the leader, appends an entry that sets the cluster time back to `to`.
    pub(crate) fn propose_time_reset(&mut self, raft: &mut NodeRaft, to: u64) {
        let Some(latest) = self.latest() else { return };
        let roster =
            Roster { time_epoch: latest.time_epoch.wrapping_add(1), ..Roster::clone(latest) };
        let mut commands = Vec::new();
        Batch::push(&mut commands, &Command::ResetTime { to }.to_bytes(0));
        let roster = Some(Arc::new(roster));
        let batch = Batch { time: to, commands: commands.into(), roster, ..Batch::default() };
        raft.propose(Arc::new(vec![batch]));
        self.scan(raft);
    }

    /// On the leader, appends a roster that sets the entry for `replica`, and drops the replicas
    /// that are no longer members.
    pub(crate) fn propose(&mut self, raft: &mut NodeRaft, replica: ReplicaID, entry: RosterEntry) {
        let Some(latest) = self.latest() else { return };
        let mut roster = Roster { replicas: self.members(raft), ..Roster::clone(latest) };
        roster.replicas.insert(replica, entry);
        raft.propose(Arc::new(vec![Batch { roster: Some(Arc::new(roster)), ..Batch::default() }]));
        self.scan(raft);
        debug_assert!(
            raft.log.membership().members().iter().all(|member| self.get(*member).is_some()),
            "the roster lists every member"
        );
    }
}
