//! How this node and the others are.

use super::Server;
use super::known_nodes::KnownNode;
use crate::wire::status::{Member, MemberState, NodeStatus};
use little_raft::{Progress, ReplicaID, Role};
use std::collections::BTreeMap;
use std::mem::replace;
use std::time::SystemTime;

impl Server {
    pub(super) fn report_status(&mut self) {
        self.forget_removed();
        let status = self.current_status();
        self.metrics.set_status(&status, self.network.len());
        self.metrics.backlog.set(self.backlog.bytes() as f64);
        let mut shared = self.status.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let before = replace(&mut *shared, status.clone());
        drop(shared);
        if !before.members.keys().eq(status.members.keys()) {
            self.say_hello_to_all();
        }
        if before.voters() != status.voters() {
            log::info!("these nodes vote: {:?}", status.voters());
        }
        if before.leader != status.leader {
            match status.leader {
                // The protocol has logged that already.
                Some(leader) if leader == status.id => {}
                Some(leader) => log::info!("node {leader} leads term {}", status.term),
                None => log::info!("there is no leader; waiting for an election"),
            }
        }
    }

    /// Nobody needs to know any more why a node has stopped that was removed.
    fn forget_removed(&mut self) {
        let members = self.raft.log.membership().members();
        for (id, node) in self.memory.known.iter_mut() {
            if !members.contains(&id)
                && let Some(problem) = node.stopped.take()
            {
                self.metrics.set_stopped(id, &problem, false);
            }
        }
    }

    pub(super) fn current_status(&self) -> NodeStatus {
        // If the nodes disagree about results, no snapshot counts either.
        let disagreement = self.memory.comparison.disagreement.as_ref();
        let snapshot_problem = self.memory.snapshot_problem.as_ref().or(disagreement);
        let stopped = |(id, node): (_, &KnownNode)| Some((id, node.stopped.clone()?));
        let mut status = NodeStatus {
            id: self.identity.id,
            leader: self.raft.leader,
            term: self.raft.term,
            committed: self.raft.commit,
            applied: self.loading.loaded(),
            snapshot_problem: snapshot_problem.cloned(),
            old_programs: self.memory.old_programs.clone(),
            stopped: self.memory.known.iter().filter_map(stopped).collect(),
            members: BTreeMap::new(),
        };
        let membership = self.raft.log.membership();
        let mut addresses = self.addresses();
        for id in membership.members() {
            let address = addresses.remove(&id).unwrap_or_default();
            let is_voter = membership.voters.contains(&id);
            let saved = match &self.raft.role {
                Role::Leader { .. } if id == self.identity.id => Some(self.raft.log.durable),
                Role::Leader { peers, .. } => peers.get(&id).map(|peer| peer.matched),
                _ => None,
            };
            let state = self.member_state(id);
            status.members.insert(id, Member { address, is_voter, state, saved });
        }
        status
    }

    pub(super) fn member_state(&self, id: ReplicaID) -> MemberState {
        let state = self.state_in_protocol(id);
        match self.percent_loaded(id) {
            Some(percent) if !matches!(state, MemberState::Unreachable { .. }) => {
                MemberState::LoadingState { percent }
            }
            _ => state,
        }
    }

    pub(super) fn is_reachable(&self, id: ReplicaID) -> bool {
        !matches!(self.state_in_protocol(id), MemberState::Unreachable { .. })
    }

    fn state_in_protocol(&self, id: ReplicaID) -> MemberState {
        if self.raft.leader == Some(id) {
            return MemberState::Leader;
        }
        if id == self.identity.id {
            return MemberState::Follower;
        }
        if let Some(since) = self.memory.known.silent_since(id) {
            return MemberState::Unreachable { since };
        }
        let Role::Leader { peers, .. } = &self.raft.role else { return MemberState::Follower };
        let Some(peer) = peers.get(&id) else { return MemberState::Follower };
        let silence = self.raft.now.saturating_sub(peer.active_at);
        if silence > *self.raft.election_timeout.end() {
            return MemberState::Unreachable { since: SystemTime::now() - silence };
        }
        if !self.raft.is_caught_up(id) {
            return MemberState::GettingData { percent: self.percent_of_data(id, peer) };
        }
        MemberState::Follower
    }

    /// The part of the data that a node has.
    fn percent_of_data(&self, id: ReplicaID, peer: &Progress) -> u8 {
        let mut part = peer.matched as u64;
        let mut whole = self.raft.commit as u64;
        // A snapshot comes first.
        if peer.matched < self.raft.log.base.index
            && let Some(snapshot) = &self.raft.log.snapshot
        {
            part = self.memory.known.get(id).fetched;
            whole = snapshot.data.size;
        }
        (100 * part / whole.max(1)).min(99) as u8
    }
}
