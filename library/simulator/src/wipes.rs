//! Lets replicas lose their disks, as far as a cluster can survive that.

use crate::simulation::{Simulation, note};
use crate::subject::Subject;
use little_raft::{Body, Message, ReplicaID, Request};
use std::collections::BTreeSet;

impl<S: Subject> Simulation<S> {
    /// Crashes a replica, which will come back empty.
    pub(crate) fn wipe_one(&mut self) {
        let id = self.likely_leader();
        if !self.can_spare(id) {
            return;
        }
        if let Some(replica) = self.nodes[id].replica.take() {
            self.crash(id, replica, "and may lose its disk");
        }
        if !self.subject.wipe(id) {
            return;
        }
        note!(self, "{id} has lost its disk");
        self.counters.wipes += 1;
        self.invariants.loses_disk(id);
        // `Cluster::send_message` forbids delivering a `RequestVote` or a `Vote` after both its
        // sender and its receiver have lost their disks, so we drop such messages.
        let invariants = &self.invariants;
        let may_arrive = |message: &Message<_, _>| {
            let ends = [message.from_id, message.to_id];
            let is_ballot = matches!(message.body, Body::RequestVote { .. } | Body::Vote { .. });
            !is_ballot
                || !ends.contains(&id)
                || !ends.iter().all(|it| invariants.has_lost_data(*it))
        };
        self.network.retain(may_arrive);
        for replica in self.nodes.iter_mut().filter_map(|node| node.replica.as_mut()) {
            replica.messages.retain(may_arrive);
        }
    }

    /// Whether a replica would take part at once after a restart, without having to recover first.
    /// If not, we count it as down.
    pub(crate) fn has_recovered(&self, id: ReplicaID) -> bool {
        self.invariants.disk(id).term > 0
    }

    /// Whether lost disks leave the requested voters without a majority that has its data. A leader
    /// cannot refuse such a request if it has not heard of the lost disks yet.
    pub(crate) fn needs_lost_disks(&self, request: &Request) -> bool {
        let Request::ChangeMembers { voters, .. } = request else { return false };
        let is_lost =
            |id: &ReplicaID| self.invariants.has_lost_data(*id) && !self.has_recovered(*id);
        voters.iter().any(is_lost) && !self.has_whole_majority(voters, None)
    }

    fn has_whole_majority(&self, voters: &BTreeSet<ReplicaID>, without: Option<ReplicaID>) -> bool {
        let whole = voters.iter().filter(|id| Some(**id) != without && self.has_recovered(**id));
        2 * whole.count() > voters.len()
    }

    fn can_spare(&self, id: ReplicaID) -> bool {
        let mut running = self.nodes.iter().filter_map(|node| node.replica.as_ref());
        let is_changing =
            running.any(|it| !it.requests.is_empty() || !it.hosted.requests.is_empty());
        // If all initial voters were empty, they would found a second cluster, so one must keep its
        // log.
        let has_log = |other| other != id && self.invariants.disk(other).last().term > 0;
        let is_new = self.invariants.committed().next().is_none() && self.faults.voters > 1;
        let keeps_founder = is_new || (0..self.faults.voters).any(has_log);
        let configurations = self.possible_configurations();
        let is_pair = configurations.first().is_some_and(|first| {
            let is_settled = configurations.iter().all(|it| it.all_voters() == first.voters);
            let has_other = first.voters.iter().any(|it| *it != id && self.has_recovered(*it));
            is_settled && first.voters.len() == 2 && has_other
        }) && configurations.iter().all(|it| it.outgoing.is_empty());
        let mut groups = configurations.iter().flat_map(|it| [&it.voters, &it.outgoing]);
        let keeps_majority =
            groups.all(|it| !it.contains(&id) || self.has_whole_majority(it, Some(id)));
        !is_changing && keeps_founder && (is_pair || keeps_majority)
    }
}
