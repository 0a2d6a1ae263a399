//! What a node reports about itself and the members.

use crate::codec::encoding::encoded_with_names;
use crate::config::NodeID;
use crate::meter::Meter;
use crate::metrics::Metrics;
use crate::proto::frame::{Code, ConnectionID, Frame, Origin};
use crate::proto::handshake::{Handshake, ServerInfo};
use crate::proto::status::{
    CallSite, CatchUpStep, Lineage, Member, MemberState, NodeStatus, describe_other_engine,
};
use crate::server::io::{Action, Outbox};
use crate::server::members::in_place;
use crate::server::{Phase, Server};
use crate::time::Warning;
use little_raft::{Membership, ReplicaID, Role};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

/// What was last published to the program and to the clients.
#[derive(Debug, Default)]
pub(crate) struct Publisher {
    status: NodeStatus,
    server_info: ServerInfo,
    /// Peers that have stopped, and why.
    stopped: BTreeMap<NodeID, String>,
    membership: Arc<Membership>,
    /// Rate-limits the warnings that this node is not serving, or that a peer runs another engine.
    notices: Warning,
}

impl Publisher {
    pub(crate) fn status(&self) -> &NodeStatus {
        &self.status
    }

    pub(crate) fn set_stopped(&mut self, node: NodeID, error: String, metrics: &Metrics) {
        error!("node {node} has stopped: {error}");
        metrics.set_stopped(node, true);
        self.stopped.insert(node, error);
    }

    pub(crate) fn clear_stopped(&mut self, node: NodeID, metrics: &Metrics) {
        if self.stopped.remove(&node).is_some() {
            metrics.set_stopped(node, false);
        }
    }

    pub(crate) fn send_handshake(&self, client: ConnectionID, io: &mut Outbox) {
        io.write(client, |to| Handshake::Server(self.server_info.clone()).write(to));
    }

    pub(crate) fn publish(
        &mut self, status: NodeStatus, info: ServerInfo, metrics: &Metrics, io: &mut Outbox,
    ) {
        // Push new addresses to the clients right away. Otherwise, once all the members that a
        // client knows had been replaced, it could no longer find the cluster.
        let has_new_addresses = self.server_info.addresses != info.addresses
            || self.server_info.lineage != info.lineage;
        // The scouts of clients whose leader has gone silent are waiting to hear of the next one.
        let has_new_leader = info.leader.is_some() && info.leader != self.server_info.leader;
        self.server_info = info;
        if has_new_addresses || has_new_leader {
            for client in io.clients() {
                self.send_handshake(client, io);
            }
        }
        metrics.set_status(&self.status, &status, io.len());
        if self.status == status {
            return;
        }
        for node in status.stopped.keys().filter(|node| !status.members.contains_key(node)) {
            self.clear_stopped(*node, metrics);
        }
        if self.status.voters() != status.voters() && !status.members.is_empty() {
            info!("these nodes vote: {:?}", status.voters());
        }
        match status.leader {
            leader if leader == self.status.leader => {}
            Some(leader) => info!("node {leader} is the leader for term {}", status.term),
            None => info!("there is no leader; waiting for an election"),
        }
        self.status = status.clone();
        io.push(Action::Publish(Box::new(status)));
    }
}

/// Measures the progress of long-running work, for the status.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    /// The export or the backup that this node is writing.
    writing: Option<Meter>,
    /// On the leader, the followers that are catching up.
    followers: BTreeMap<ReplicaID, FollowerMeter>,
}

#[derive(Debug)]
struct FollowerMeter {
    step: CatchUpStep,
    meter: Meter,
    /// The bytes that the follower had acknowledged when this step began.
    acknowledged: u64,
    /// When we noticed that the follower needs a snapshot, so that we can log how long it took to
    /// catch up. `None` if it only lacks entries, which is not worth logging.
    since: Option<Duration>,
}

impl Server {
    fn describe_members(&self) -> BTreeMap<NodeID, Member> {
        let membership = self.raft.log.membership();
        let committed = self.raft.log.membership_at(self.raft.commit);
        let mut members = BTreeMap::new();
        // During a replacement, two replicas have the same node ID. The new one comes later in this
        // order, so it overwrites the old one.
        for &replica in
            membership.outgoing.iter().chain(&membership.voters).chain(&membership.learners)
        {
            let Some(entry) = self.rosters.get(replica) else { continue };
            let address = entry.address.clone();
            let is_voter = membership.voters.contains(&replica);
            let durable_index = match &self.raft.role {
                Role::Leader { .. } if replica == self.raft.id => Some(self.raft.log.durable),
                Role::Leader { peers, .. } => peers.get(&replica).map(|peer| peer.matched),
                _ => None,
            };
            // While the joint membership is in force, the old voters need a quorum of their own, so
            // a new voter cannot stand in for one of them yet.
            let counts = committed.voters.contains(&replica)
                && (committed.outgoing.is_empty() || committed.outgoing.contains(&replica));
            let is_leaving = !is_voter && !membership.learners.contains(&replica);
            let awaits_vote = entry.should_vote && !counts && !is_leaving;
            let state = self.state(replica);
            let member = Member { replica, address, is_voter, awaits_vote, state, durable_index };
            members.insert(entry.node, member);
        }
        members
    }

    fn state(&self, replica: ReplicaID) -> MemberState {
        let raft = &self.raft;
        let progress = match &raft.role {
            Role::Leader { peers, .. } => peers.get(&replica),
            _ => None,
        };
        let silence = progress.map(|progress| raft.now.saturating_sub(progress.active_at));
        let silence = silence.filter(|silence| silence > raft.election_timeout.end());
        let outage = self.peers.down_since(replica).map(|since| self.now.monotonic - since);
        if let Some(duration) = outage.max(silence) {
            // Round down to whole seconds, so that the status does not change all the time.
            return MemberState::Unreachable { duration: Duration::from_secs(duration.as_secs()) };
        }
        let info =
            if replica == raft.id { Some(self.peers.own()) } else { self.peers.info(replica) };
        if let Some(progress) = info.and_then(|info| info.loading) {
            return MemberState::LoadingState { progress };
        }
        if raft.leader == Some(replica) {
            return MemberState::Leader;
        }
        if progress.is_none() || self.catch_up.has_caught_up(self.now.monotonic, raft, replica) {
            return MemberState::Follower;
        }
        let measured = self.meters.followers.get(&replica);
        MemberState::CatchingUp {
            step: measured.map_or(CatchUpStep::Log, |it| it.step),
            progress: measured.map(|it| it.meter.progress()).unwrap_or_default(),
        }
    }

    /// Samples the progress of loading, of exports and backups, and of followers that are behind.
    pub(crate) fn tick_meters(&mut self) {
        let now = self.now.monotonic;
        self.loader.measure(now, &self.raft);
        // The program may write a backup too, which we learn of only through the counter.
        let written = self.shared.disk.written();
        if self.transfers.is_exporting() || self.backups.is_writing() || written > 0 {
            let meter = self.meters.writing.get_or_insert_default();
            meter.record(now, written, None);
        } else {
            self.meters.writing = None;
        }

        let mut earlier = take(&mut self.meters.followers);
        let Role::Leader { peers, .. } = &self.raft.role else { return };
        for &replica in peers.keys() {
            let earlier = earlier.remove(&replica);
            let is_loading = self.peers.info(replica).is_some_and(|info| info.loading.is_some());
            if is_loading || !self.catch_up.has_caught_up(now, &self.raft, replica) {
                self.meters.followers.insert(replica, self.measure(replica, earlier));
            } else if let Some(since) = earlier.and_then(|it| it.since)
                && let Some(member) = self.rosters.get(replica)
            {
                info!("node {} has caught up after {:.1?}", member.node, now - since);
            }
        }
    }

    fn measure(&self, replica: ReplicaID, earlier: Option<FollowerMeter>) -> FollowerMeter {
        let now = self.now.monotonic;
        let matched = self.windows.matched(replica).unwrap_or(0);
        let acknowledged = self.windows.acknowledged(replica);
        let download = self.transfers.download(replica);
        let needs_snapshot = self.transfers.needs_snapshot(replica);
        let step = match download {
            Some(_) => CatchUpStep::Download,
            None if needs_snapshot => CatchUpStep::Export,
            None => CatchUpStep::Log,
        };
        let mut since = earlier.as_ref().and_then(|it| it.since);
        if since.is_none()
            && needs_snapshot
            && let Some(member) = self.rosters.get(replica)
        {
            info!("node {} needs a snapshot to catch up", member.node);
            since = Some(now);
        }
        let mut measured = match earlier {
            Some(earlier) if earlier.step == step => FollowerMeter { since, ..earlier },
            _ => FollowerMeter { step, meter: Meter::default(), acknowledged, since },
        };
        if !measured.meter.is_due(now) || self.peers.connection_to(replica).is_none() {
            return measured;
        }
        let log_after = |index| self.archive.bytes_after(index, &self.raft);
        if let Some((offer, offset)) = download {
            // Count the entries after the snapshot as remaining work too, because they have to go
            // over the same link.
            let rest = offer.data.size().saturating_sub(offset);
            measured.meter.record(now, offset, Some(rest + log_after(offer.last_included_index)));
        } else if needs_snapshot {
            measured.meter.record(now, self.shared.disk.written(), None);
        } else {
            let done = acknowledged.saturating_sub(measured.acknowledged);
            measured.meter.record(now, done, Some(log_after(matched)));
        }
        measured
    }

    /// Answers a request for the status of this node, or passes it on to the member that it names.
    /// A client behind NAT may be able to reach only one node.
    pub(crate) fn handle_status(&mut self, origin: Origin, frame: Frame<'_>, of: Option<NodeID>) {
        if let Some(node) = of.filter(|node| *node != self.config.node) {
            let replica = self.rosters.replica_of(&self.raft, node);
            let through = replica.and_then(|replica| self.peers.connection_to(replica));
            return self.forwarder.forward_through(
                through,
                origin,
                frame,
                Vec::new(),
                &mut self.io,
            );
        }
        self.publish();
        self.io.reply(origin, Code::Done, encoded_with_names(self.publisher.status()));
    }

    /// Tells peers, clients and the program what has changed.
    pub(crate) fn publish(&mut self) {
        self.peers.announce(self.handshake(), &mut self.io);
        let status = self.current_status();
        let info = ServerInfo {
            cluster_name: self.config.cluster.clone(),
            lineage: status.lineage.clone(),
            node: self.config.node,
            leader: status.leader,
            term: status.term,
            addresses: status.members.iter().map(|(id, it)| (*id, it.address.clone())).collect(),
        };
        self.publisher.publish(status, info, &self.shared.metrics, &mut self.io);
    }

    pub(crate) fn publish_new_membership(&mut self) {
        if !Arc::ptr_eq(&self.publisher.membership, self.raft.log.membership()) {
            self.publisher.membership = self.raft.log.membership().clone();
            self.publish();
        }
    }

    /// Why this node is not serving, if the operator has to act. The text completes "node 1 ...".
    fn notice(&self, leader: Option<NodeID>) -> Option<String> {
        let Server { raft, peers, .. } = self;
        // A removed node may never receive the entry that removes it, so we go by the leader's
        // handshake rather than our own log.
        let is_removed = peers.leader().is_some_and(|it| !it.members.contains_key(&raft.id));
        // We joined because a leader's roster listed us, but that entry may have been lost before
        // it was committed. In that case we have no log, and no peer lists us any more.
        let is_forgotten = self.is_in_cluster()
            && raft.log.last().index == 0
            && !peers.inbound().any(|peer| peer.members.contains_key(&raft.id));
        let moved = match leader {
            None => in_place::waiting_for(&self.config, raft, peers),
            Some(_) => None,
        };
        match &self.phase {
            Phase::Empty(notice) => Some(notice.clone()),
            Phase::Superseded(node) => Some(format!(
                "is not voting or serving clients, because node {node} belongs to a newer cluster \
                 that has taken over the data of this one. To join it, start this node with an empty \
                 data directory, and `add` it. If the newer cluster was a mistake, stop node {node}, \
                 and restart this one"
            )),
            _ if moved.is_some() => moved,
            // A node that is being added may also be missing from the leader's handshake for a
            // moment. So we don't report a removal while a leader is still replicating to us, or
            // before we have seen our first term.
            _ if is_removed && leader.is_none() && raft.term > 0 => {
                Some("was removed from the cluster, or replaced: stop it, or `add` it again".into())
            }
            _ if is_forgotten => Some(format!(
                "has no data yet, and no member is looking for it. If the cluster is running, run \
                 `add {}={}` again",
                self.config.node,
                self.config.address()
            )),
            _ => self.upgrade.notice(),
        }
    }

    fn current_status(&self) -> NodeStatus {
        let Server { raft, rosters, peers, catch_up, compaction, meters, .. } = self;
        let now = self.now.monotonic;
        let leader = self.leader().and_then(|leader| match rosters.get(leader) {
            Some(member) => Some(member.node),
            None => peers.info(leader).map(|peer| peer.identity.node),
        });
        let stalled_wal =
            self.wal.is_stalled(now).then(|| CallSite::thread("WAL", raft.log.durable + 1));
        let max_skew = self.config.timeouts.max_clock_skew;
        let time_ahead =
            if self.leads() { self.clock.ahead(self.now, raft, max_skew) } else { None };
        // A client that has seen a cluster refuses its predecessors from then on, and a bootstrap
        // in place may never get a quorum. So we name no cluster until we know that the founding
        // entry of ours is committed.
        let mut lineage = Lineage::default();
        if !self.has_predecessors_state() {
            lineage = self.metadata.identity().lineage();
        }
        NodeStatus {
            id: self.config.node,
            lineage,
            leader,
            term: raft.term,
            members: self.describe_members(),
            committed: raft.commit,
            applied: self.shared.progress.applied(),
            is_current: self.shared.is_current() && self.is_in_cluster(),
            // Until a new replica has the entry that adds it, `members` shows the one that it
            // replaces.
            is_caught_up: catch_up.is_close(now, raft.id) && rosters.get(raft.id).is_some(),
            notice: self.notice(leader),
            engine: self.upgrade.program.engine.map(String::from),
            // A stuck divergence check also blocks compaction, so we report it in the same field.
            snapshot_error: compaction.alert().or_else(|| self.divergence.alert()),
            transfer_error: self.transfers.error().or(self.download.error(raft)).cloned(),
            disk_alert: self.space.alert().cloned(),
            writing: meters.writing.as_ref().map(Meter::progress),
            stuck_in: self.watchdog.stuck_in().cloned().or(stalled_wal),
            crashed_in: self.watchdog.crashed_in().cloned(),
            stopped: self.publisher.stopped.clone(),
            time_ahead,
            version: self.upgrade.version(),
            is_migrating: self.upgrade.is_migration_pending()
                || self.shared.activity.is_migrating(),
            migration_error: self.upgrade.migration_error().cloned(),
            old_programs: self.upgrade.old_programs().clone(),
        }
    }

    /// Periodically logs why this node is not serving, unless it has only just started. Also warns
    /// if a peer runs a different engine.
    pub(crate) fn repeat_notice(&mut self) {
        let now = self.now.monotonic;
        if let Some(notice) = &self.publisher.status.notice
            && now > self.config.timeouts.peer_silence
        {
            self.publisher.notices.remind(now, &format!("this node {notice}"));
        }
        let status = &self.publisher.status;
        for peer in self.peers.inbound() {
            if let Some(text) =
                describe_other_engine(peer.identity.node, peer.engine.as_deref(), status)
            {
                self.publisher.notices.remind(now, &text);
            }
        }
    }
}
